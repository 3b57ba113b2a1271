//! Writes golden records: one of each kind in the format's directory, and in `bad` some that are refused, named after
//! their reason.
//!
//! The test writes to a temporary directory. With `UPDATE_GOLDEN=1` it rewrites `testdata/records`: do that only for a
//! new format or a new kind.

use std::fs;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use base64ct::{Base64, Encoding};
use bytes::Bytes;
use cinnabar_abe::envelope::{PolicySecretKey, wrap};
use cinnabar_abe::signature::{RecordSigningKey, SIGNATURE_BYTES};
use cinnabar_abe::{Policy, PolicyId, setup};
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::id::ClusterId;
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use getrandom::SysRng;
use getrandom::rand_core::UnwrapErr;

use crate::records::*;
use crate::{CertId, Generation, PolicyKeyVersion, RecordKey, Schema, SchemaVersion};

const TIME_MS: u64 = 1_800_000_000_000;

struct Golden {
    dir: PathBuf,
    cluster: ClusterId,
    key: RecordSigningKey,
}

impl Golden {
    fn write(&self, name: &str, key: &RecordKey, record: &[u8]) {
        let text = format!("{key}\n{}\n", hex::encode(record));
        fs::write(self.dir.join(format!("{name}.record")), text).expect("the directory is there");
    }

    fn good<T: Content>(&self, content: T) -> Bytes {
        let signer = Signer { cluster: &self.cluster, key: &self.key };
        let (key, name) = (content.key(), format!("{FORMAT}/{}", T::KIND.as_str()));
        let record = signer.sign(content, 2, TIME_MS).expect("it is within its bounds");
        self.write(&name, &key, &record);
        record
    }

    /// Signs any body.
    fn forge(&self, body: &[u8]) -> Vec<u8> {
        [body, &self.key.sign(DOMAIN, body).expect("it is short")].concat()
    }
}

fn keys(golden: &Golden) -> (PolicyRef, PolicySecretKey) {
    let mut rng = UnwrapErr(SysRng);
    let (public, _) = setup(&mut rng).expect("randomness");
    let policy = Policy::parse("region_EU: 1 and not country: FR").expect("a policy");
    let id = PolicyIdField(policy.id(golden.cluster.as_str().as_bytes()));
    let secret = PolicySecretKey::generate(&mut rng);
    let version = PolicyKeyVersion::FIRST;
    let cluster = golden.cluster.as_str().as_bytes();
    let ciphertext = secret.encrypt(&public, &mut rng, &policy, cluster, version.0).expect("it fits");
    let (mode, state, generation) = (Mode::Production, State::Active, Generation::FIRST);
    golden.good(System { generation, public_key: public.to_bytes().into(), state, mode });
    golden.good(PolicyRecord {
        id,
        version,
        text: "(region: EU) and (not country: FR)".to_owned(),
        canonical: "region: EU and not country: FR".to_owned(),
        schema: SchemaVersion::FIRST,
        compiled: (&policy).into(),
        public_key: *secret.public_key().as_bytes(),
        state,
        generation,
        created_ms: 1_800_000_000_000,
    });
    golden.good(PolicyCiphertext {
        id,
        version,
        generation,
        ciphertext: Bytes::copy_from_slice(ciphertext.as_bytes()),
    });
    (PolicyRef { id, version }, secret)
}

fn secrets(golden: &Golden) {
    let mut rng = UnwrapErr(SysRng);
    let (policy, secret) = keys(golden);
    let public = secret.public_key();
    let mut cert = Cert {
        zone: "acme".parse().expect("a zone"),
        id: "00112233445566778899aabbccddeeff".parse().expect("an id"),
        chain: vec![Bytes::from_static(b"the leaf"), Bytes::from_static(b"its issuer")],
        hostnames: vec!["shop.example".parse().expect("a name"), "*.shop.example".parse().expect("a name")],
        key_type: KeyType::Ed25519,
        spki_sha256: [3; 32],
        policy,
        policy_text: "(region: EU) and (not country: FR)".to_owned(),
        wrapped_key: Bytes::new(),
        served_by: Some((&Policy::parse("region_EU: 1").expect("a policy")).into()),
        created_ms: TIME_MS,
        uploaded_ms: TIME_MS + 1,
        sent: EchoedOptions { bundle_method: BundleMethod::Force, policy_by_label: false },
        tls: TlsOptions { http2: true, min_tls_version: TlsVersion::Tls13 },
        earlier: vec![PolicyRef { id: PolicyIdField(PolicyId::from_bytes([4; 32])), version: policy.version }],
    };
    let key = b"a private key";
    let wrapped = wrap(&mut rng, &public, &cert.context(&golden.cluster), key).expect("it is short");
    cert.wrapped_key = Bytes::copy_from_slice(wrapped.as_bytes());
    golden.good(cert.clone());
    let mut other = Secret {
        zone: cert.zone.clone(),
        name: "ticket-key".parse().expect("a name"),
        policy,
        policy_text: String::new(),
        wrapped: Bytes::new(),
        created_ms: TIME_MS,
        earlier: cert.earlier.clone(),
    };
    let wrapped = wrap(&mut rng, &public, &other.context(&golden.cluster), key).expect("it is short");
    other.wrapped = Bytes::copy_from_slice(wrapped.as_bytes());
    golden.good(other);
    golden.good(CertRequest {
        zone: cert.zone.clone(),
        id: cert.id.clone(),
        csr: Bytes::from_static(b"the request"),
        hostnames: cert.hostnames.clone(),
        key_type: cert.key_type,
        spki_sha256: cert.spki_sha256,
        policy,
        policy_text: String::new(),
        wrapped_key: cert.wrapped_key.clone(),
        served_by: None,
        created_ms: TIME_MS,
        earlier: Vec::new(),
    });
    golden.good(Undo { cert: cert.clone(), until_ms: TIME_MS + 1 });
    former(golden, &cert);
    let older = "00112233445566778899aabbccddee00".parse().expect("an id");
    let may_serve = |id: &CertId| SniCert { kind: KeyKind::Ed25519, zone: cert.zone.clone(), id: id.clone() };
    golden.good(Sni { hostname: cert.hostnames[0].clone(), certs: vec![may_serve(&cert.id), may_serve(&older)] });
    let signer = Signer { cluster: &golden.cluster, key: &golden.key };
    let end = signer.sign_in::<Cert>(FORMAT, cert.key(), None, 3, TIME_MS).expect("a certificate ends");
    golden.write(&format!("{FORMAT}/cert-end"), &cert.key(), &end);
}

fn former(golden: &Golden, cert: &Cert) {
    let (directory, leaf) = ("https://ca.example/".to_owned(), cert.chain[0].clone());
    let subject = FormerKey::Cert(Box::new(FormerCert {
        id: cert.id.clone(),
        spki_sha256: cert.spki_sha256,
        leaf_sha256: [5; 32],
        issuer: "its issuer".to_owned(),
        serial: "01".to_owned(),
        hostnames: cert.hostnames.clone(),
        not_after_s: TIME_MS / 1000,
        is_remote: false,
        acme: Some(AcmeIssued {
            directory,
            leaf,
            attempts: 1,
            next_ms: TIME_MS,
            problem: String::new(),
            revoked_ms: 0,
        }),
    }));
    let history = KeyHistory { policies: vec![cert.policy], generation: Generation::FIRST };
    let (zone, slot) = (cert.zone.clone(), cert.id.clone());
    golden.good(Former { zone, slot, subject, history, removed_ms: TIME_MS, until_ms: TIME_MS + 1, is_orphan: false });
}

fn acme(golden: &Golden) {
    golden.good(Order {
        zone: "acme".parse().expect("a zone"),
        id: "00112233445566778899aabbccddeeff".parse().expect("an id"),
        is_requested: true,
        is_running: false,
        next_ms: TIME_MS,
        failures: 2,
        problem: "refused".to_owned(),
        issued_sha256: Some([5; 32]),
    });
    golden.good(Challenge { hostname: "shop.example".parse().expect("a name"), digest: [9; 32], until_ms: TIME_MS });
}

fn key_server(golden: &Golden) {
    golden.good(KeyServer {
        zone: "acme".parse().expect("a zone"),
        id: "00112233445566778899aabbccddeeff".parse().expect("an id"),
        addresses: vec!["keys.shop.example:2407".to_owned(), "[2001:db8::1]:2407".to_owned()],
        ca: vec![Bytes::from_static(b"the CA")],
        client_chain: vec![Bytes::from_static(b"the client")],
    });
}

fn ca_change(cluster: &ClusterId) -> CaChange {
    let der = |pem: &str| {
        let text: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
        Bytes::from(Base64::decode_vec(&text).expect("PEM is base64"))
    };
    let validity = Validity::days(3650, TIME_MS);
    let last = CertificateAuthority::create(cluster, validity, &SystemRng).expect("a CA");
    let (next, link) = last.successor(validity, &SystemRng).expect("a CA");
    CaChange {
        next: der(next.certificate_pem()),
        last: der(last.certificate_pem()),
        link: der(&link),
        started_ms: TIME_MS,
        issues_since_ms: TIME_MS + 1,
        ended_ms: 0,
        hurried: true,
        stolen: false,
    }
}

fn client() -> Client {
    Client {
        fingerprint: [8; 32],
        name: "legacy".parse().expect("a name"),
        zones: ["acme".parse().expect("a zone")].into(),
        data_centers: ["ams", "fra"].map(|name| name.parse().expect("a name")).into(),
        not_after_s: TIME_MS / 1000,
    }
}

fn machine() -> Machine {
    let attributes = [("cluster", "acme"), ("country", "DE"), ("dc", "fra"), ("region_EU", "1")];
    let attributes = attributes.map(|(label, value)| (label.to_owned(), value.to_owned())).to_vec();
    Machine {
        id: "fra-1".parse().expect("an id"),
        data_center: "fra".parse().expect("a name"),
        issued: vec![Issued { generation: Generation(NonZeroU32::MIN), attributes }],
        address: "192.0.2.1:8443".to_owned(),
        state: MachineState::Live,
    }
}

fn bad(golden: &Golden, record: &[u8], key: &RecordKey) {
    let body = &record[..record.len() - SIGNATURE_BYTES];
    let write = |name: &str, record: &[u8]| golden.write(&format!("bad/{name}"), key, record);
    let mut flipped = record.to_vec();
    flipped[20] ^= 1;
    write("flipped.signature", &flipped);
    write("no_signature.signature", &[body, &[0; SIGNATURE_BYTES]].concat());
    write("left_over.malformed", &golden.forge(&[body, &[0]].concat()));
    write("cut.malformed", &golden.forge(&body[..body.len() - 1]));
    write("other_format.malformed", &golden.forge(&[&[u8::MAX], &body[1..]].concat()));
    write("empty.malformed", &[]);
    let signer =
        |cluster: &ClusterId| Signer { cluster, key: &golden.key }.sign(machine(), 2, TIME_MS).expect("a record");
    write("other_cluster.cluster", &signer(&"other".parse().expect("a cluster")));
    golden.write("bad/other_key.moved", &RecordKey::Machine("fra-2".parse().expect("an id")), record);
    // `version` follows format, cluster and key, each text after its length of eight bytes.
    let at = 1 + 8 + golden.cluster.as_str().len() + 8 + key.to_string().len();
    let mut version = body.to_vec();
    version[at] = 9;
    write("jump.version", &golden.forge(&version));
    // Without content, only the head of the body and a zero remain.
    let revoked = Revoked { id: machine().id, at_ms: TIME_MS, reason: "lost".to_owned() };
    let record =
        Signer { cluster: &golden.cluster, key: &golden.key }.sign(revoked.clone(), 2, TIME_MS).expect("a record");
    let at = 1 + 8 + golden.cluster.as_str().len() + 8 + revoked.key().to_string().len() + 24;
    let end = [&record[..at], &[0]].concat();
    golden.write("bad/revoked_end.ended", &revoked.key(), &golden.forge(&end));
}

#[test]
fn golden_records_can_be_written_again() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = match std::env::var_os("UPDATE_GOLDEN") {
        Some(_) => Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/records"),
        None => temporary.path().to_owned(),
    };
    let (good, bad) = (dir.join(FORMAT.to_string()), dir.join("bad"));
    for dir in [&good, &bad] {
        fs::create_dir_all(dir).unwrap();
    }
    write_all(dir);
    super::check_every_kind(&good, FORMAT);
    super::check_every_reason(&bad);
}

fn write_all(dir: PathBuf) {
    let golden = Golden { dir, cluster: super::cluster(), key: super::authority() };
    secrets(&golden);
    key_server(&golden);
    acme(&golden);
    let keys = [8, 7].map(|byte| RecordSigningKey::from_bytes(&[byte; 32]));
    let signers = Signers::first(&keys[0].verifying_key());
    let signers = signers.with_next(&golden.cluster, &keys[0], &keys[1].verifying_key(), TIME_MS);
    let mut signers = signers.expect("it is short");
    signers.keys[0].end = End::After { index: 12, at_ms: TIME_MS + 1 };
    golden.good(signers);
    golden.good(ca_change(&golden.cluster));
    golden.good(SchemaRecord { version: SchemaVersion::FIRST, schema: Schema::default() });
    let limits = ZoneLimits { data_centers_min: 3, keys_max: 10_000, changes_per_minute: 600 };
    let domains = vec!["shop.example".parse().expect("a name")];
    golden.good(Zone { id: "acme".parse().expect("a zone"), domains, limits });
    golden.good(Revoked { id: "fra-2".parse().expect("an id"), at_ms: TIME_MS, reason: "stolen".to_owned() });
    golden.good(RevokedKey { id: "fra-2".parse().expect("an id"), key_sha256: [3; 32] });
    golden.good(Enrolled { id: "fra-2".parse().expect("an id"), key_sha256: [4; 32], at_ms: TIME_MS });
    golden.good(Token {
        id: "ffeeddccbbaa99887766554433221100".parse().expect("an id"),
        digest: [5; 32],
        scope: TokenScope::Zone("acme".parse().expect("a zone")),
        name: "ci".to_owned(),
        expires_ms: 0,
    });
    golden.good(Maker {
        token: "ffeeddccbbaa99887766554433221100".parse().expect("an id"),
        operator: "carol".parse().expect("a name"),
        issued_ms: TIME_MS,
    });
    golden.good(client());
    golden.good(KeyGroup { zone: "acme".parse().expect("a zone"), number: NonZeroU32::MIN });
    golden.good(Minted { zone: "acme".parse().expect("a zone"), free_ms: TIME_MS, kept_bytes: 4096 });
    let waits_ms = vec![("APAC".to_owned(), 240), ("ENAM".to_owned(), 90)];
    let policy = PolicyIdField(PolicyId::from_bytes([6; 32]));
    golden.good(Accepted { zone: "acme".parse().expect("a zone"), policy, holders: 7, waits_ms });
    rotation(&golden);
    golden.good(Head { index: 12, chain_head: [1; 32], state_hash: [2; 32], time_ms: TIME_MS });
    golden.good(History {
        number: TIME_MS / 1000,
        replaced: [3; 16],
        store_id: [4; 16],
        index: 12,
        chain_head: [1; 32],
        state_hash: [2; 32],
        lost_wrappings: vec![Generation::FIRST],
    });
    let record = golden.good(machine());
    golden.good(PastIssued { machine: machine().id, issued: machine().issued[0].clone() });
    bad(&golden, &record, &machine().key());
}

fn rotation(golden: &Golden) {
    let second = Generation(NonZeroU32::new(2).expect("two"));
    let not_france = Policy::parse("not country: FR").expect("a policy");
    golden.good(Rotation {
        generation: second,
        replaces: Generation::FIRST,
        because: Because::Machines(vec!["fra-2".parse().expect("an id")]),
        started_ms: TIME_MS,
        paused: false,
        excluded: vec!["fra-3".parse().expect("an id")],
        forced: false,
        ended_ms: 0,
        restriction: Some(RestrictionAtStart { compiled: (&not_france).into(), since_ms: TIME_MS }),
    });
    let (text, canonical) = ("not country: FR".to_owned(), "not country: FR".to_owned());
    let compiled = CompiledPolicy::from(&not_france);
    let moved = vec!["fra-4".parse().expect("an id")];
    golden.good(Restriction { text, canonical, compiled, since_ms: TIME_MS, no_serving: true, moved });
    let eu = Policy::parse("region_EU: 1").expect("a policy");
    let (text, canonical) = ("region: EU".to_owned(), "region: EU".to_owned());
    let [id, by] = [6, 7].map(|byte| PolicyIdField(PolicyId::from_bytes([byte; 32])));
    golden.good(Narrowed { id, by, text, canonical, compiled: (&eu).into() });
}
