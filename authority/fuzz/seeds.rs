//! Seeds of the fuzzers: valid inputs of each kind, made by the code that reads them or stored next to it. The example
//! `authority_corpus` writes them to files; the regression test passes them to the bodies.

use std::fs;
use std::path::{Path, PathBuf};

use cinnabar_abe::Policy;
use cinnabar_abe::signature::SIGNATURE_BYTES;
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::records::{FORMAT, FORMAT_OLDEST, PolicyIdField, PolicyRef, TokenScope};
use cinnabar_authority_api::{Generation, PolicyKeyVersion};
use cinnabar_authority_core::customers::tokens::mint;
use cinnabar_key_storage::audit::mirror::Position;
use cinnabar_key_storage::calls::{CaAction, Call, Exported, VERSION};
use cinnabar_runtime::{Env, codec};

use crate::bodies;

const SCHEMA: &str = "[labels.security]\nvalues = [\"high\", \"normal\"]\ndefault = \"normal\"\n\
    [labels.standard]\nmembers = [\"pci\", \"fedramp_moderate\"]\n";

const POLICIES: [&str; 4] = [
    "",
    "(country: US) or (region: EU)",
    "region: EU and (not country: FR)",
    "not (dc: fra or dc: ams) and tier: highest or not not Country: de",
];

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

/// The golden records of every format, without their signatures.
fn records() -> Vec<Vec<u8>> {
    let golden = directory().join("api/testdata/records");
    let files = (FORMAT_OLDEST..=FORMAT)
        .flat_map(|format| fs::read_dir(golden.join(format.to_string())).expect("golden records"));
    let mut seeds = Vec::new();
    for file in files {
        let path = file.expect("a file").path();
        let text = fs::read_to_string(path).expect("text");
        let (key, record) = text.split_once('\n').expect("two lines");
        let record = hex::decode(record.trim_end()).expect("hexadecimal digits");
        seeds.push([key.as_bytes(), b"\n", &record[..record.len() - SIGNATURE_BYTES]].concat());
    }
    seeds
}

fn keys() -> Vec<Vec<u8>> {
    let key = |record: Vec<u8>| record.split(|byte| *byte == b'\n').next().map(<[u8]>::to_vec);
    records().into_iter().filter_map(key).collect()
}

fn uploads() -> Vec<Vec<u8>> {
    let read = |name: &str| fs::read(directory().join("testdata").join(name)).expect("a test certificate");
    let pair =
        |name: &str| [read(&format!("{name}.pem")), vec![bodies::BETWEEN], read(&format!("{name}.key"))].concat();
    vec![pair("rsa2048"), pair("p256"), pair("p384")]
}

fn tokens() -> Vec<Vec<u8>> {
    let rng = Env::system().rng;
    let scope = TokenScope::Zone("acme".parse().expect("a zone"));
    let (text, _) = mint(&*rng, scope, "", 0).expect("randomness");
    let enrolment = EnrolmentToken {
        cluster: bodies::CLUSTER.parse().expect("a name"),
        machine: "fra-1".parse().expect("an id"),
        secret: text.expose().to_owned().into(),
        ca_sha256: [9; 32],
        record_key: bodies::authority().verifying_key(),
    };
    vec![text.expose().into(), enrolment.to_text().as_bytes().to_vec()]
}

/// Every call of the issuer's process.
fn calls() -> Vec<Vec<u8>> {
    let (generation, public_key) = (Generation::FIRST, [7; 32]);
    let policy: Policy = "country: DE".parse().expect("a policy");
    let policy = PolicyRef { id: PolicyIdField(policy.id(b"acme")), version: PolicyKeyVersion::FIRST };
    let machine = || "fra-1".parse().expect("an id");
    let attributes = vec![("country".to_owned(), "DE".to_owned())];
    let calls = [
        Call::State,
        Call::MakeGeneration { last: generation, public_key, after: generation },
        Call::MachineKey { machine: machine(), generation, public_key, attributes },
        Call::PolicyKey { generation, policy, public_key, ciphertext: vec![1; 9], why: "rotation".to_owned() },
        Call::DestroyGeneration { generation },
        Call::CertifyMachine { machine: machine(), request: vec![2; 9], previous: vec![3; 9] },
        Call::RenewCertificate { certificate: vec![3; 9], request: vec![4; 9] },
        Call::TakeStore { store: "000102030405060708090a0b0c0d0e0f".parse().expect("a store's id") },
        Call::MakeCa { fresh: true },
        Call::UseCa { certificate_pem: "CERTIFICATE".to_owned(), action: CaAction::Use { keep_last: true } },
        Call::PublicKey { generation },
        Call::Export(Exported::Generation(generation)),
        Call::Import { wrapped: vec![6; 9], keep_next_ca: true, named: vec![(generation, public_key)] },
        Call::ReadAudit(Position { segment: 1, offset: 9, tail: vec![7; 9] }),
        Call::Login { id_token: "a.b.c".to_owned(), request: vec![5; 9] },
    ];
    assert!(calls.iter().map(Call::name).eq(Call::NAMES), "all of them");
    calls.iter().map(|call| codec::encode(VERSION, call)).collect()
}

/// A target, its body, which says whether an input is sound, and its first inputs, which are.
pub type Seeds = (&'static str, fn(&[u8]) -> bool, Vec<Vec<u8>>);

/// Every target.
pub fn all() -> Vec<Seeds> {
    vec![
        ("record", bodies::record, records()),
        ("record_key", bodies::record_key, keys()),
        ("upload_pem", bodies::upload_pem, uploads()),
        ("schema", bodies::schema, vec![SCHEMA.into(), Vec::new()]),
        ("policy_text", bodies::policy_text, POLICIES.map(Vec::from).to_vec()),
        ("token", bodies::token, tokens()),
        ("issuer_call", bodies::issuer_call, calls()),
    ]
}
