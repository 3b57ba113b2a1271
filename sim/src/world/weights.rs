//! Sizes of keys and records: production code creates one of each, and its bytes are counted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cinnabar_abe::envelope::{PolicySecretKey, wrap};
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_abe::{Attributes, setup};
use cinnabar_authority_api::compile::{Vocabulary, compile};
use cinnabar_authority_api::records::{
    Cert, Content, EchoedOptions, Issued, KeyType, Machine, MachineState, PolicyCiphertext, PolicyIdField,
    PolicyRecord, PolicyRef, Signer, State,
};
use cinnabar_authority_api::schema::{Facts, REGION};
use cinnabar_authority_api::{Generation, PolicyKeyVersion, Schema, SchemaVersion};
use cinnabar_runtime::random::generator;
use cinnabar_runtime::{ClusterId, Env};

/// A usual policy. Its text determines the size of its ciphertext.
pub const POLICY: &str = "region: EU and not country: FR";
/// Bytes of a usual certificate, DER: a chain contains it and its issuer's.
const CERTIFICATE_BYTES: usize = 1_200;

/// Bytes of one item of each kind; records include their keys in the store.
pub struct Weights {
    /// A customer's key wrapped to a public key.
    pub wrapped_key: f64,
    /// The same key encrypted under the policy itself.
    pub encrypted_key: f64,
    /// A policy key's private half, encrypted under the policy.
    pub policy_key: f64,
    /// A machine's attribute key, which only that machine has.
    pub machine_key: f64,
    /// The record of a machine with its issued attributes.
    pub machine_record: f64,
    /// The record of a certificate with its chain and its wrapped key.
    pub certificate_record: f64,
    /// The record of a policy key's public half.
    pub policy_record: f64,
    /// The record of its encrypted private half.
    pub ciphertext_record: f64,
}

impl Weights {
    /// Creates one item of each kind, with customers' keys of this many bytes.
    ///
    /// # Errors
    /// No randomness, or a key that is too long.
    pub fn weigh(key_bytes: u16) -> anyhow::Result<Self> {
        let (cluster, schema, env): (ClusterId, _, _) = ("simulated".parse()?, Schema::default(), Env::system());
        let mut random = generator(&*env.rng)?;
        let (public, secret) = setup(&mut random)?;
        let signing_key = RecordSigningKey::generate(&mut random);
        let weigh = Scale(Signer { cluster: &cluster, key: &signing_key });
        let words = Vocabulary { schema: &schema, data_centers: &BTreeSet::new(), held: &|_| true };
        let compiled = compile(POLICY, &cluster, &words)?;
        let (id, version) = (PolicyIdField(compiled.id(&cluster)), PolicyKeyVersion::FIRST);

        let key = PolicySecretKey::generate(&mut random);
        let ciphertext = key.encrypt(&public, &mut random, &compiled.policy, cluster.as_str().as_bytes(), version.0)?;
        let ciphertext = Bytes::copy_from_slice(ciphertext.as_bytes());
        let customer_key = vec![7; usize::from(key_bytes)];
        let mut certificate = Cert {
            zone: "shop".parse()?,
            id: "0123456789abcdef0123456789abcdef".parse()?,
            chain: vec![vec![7; CERTIFICATE_BYTES].into(); 2],
            hostnames: vec!["www.shop.example".parse()?],
            key_type: KeyType::Rsa(2048),
            spki_sha256: [7; 32],
            policy: PolicyRef { id, version },
            policy_text: compiled.text.clone(),
            wrapped_key: Bytes::new(),
            served_by: None,
            created_ms: 1_800_000_000_000,
            uploaded_ms: 1_800_000_000_000,
            sent: EchoedOptions::default(),
            tls: Default::default(),
            earlier: Vec::new(),
        };
        let wrapped = wrap(&mut random, &key.public_key(), &certificate.context(&cluster), &customer_key)?;
        certificate.wrapped_key = Bytes::copy_from_slice(wrapped.as_bytes());
        let attributes = schema.attributes(&cluster, &facts()?)?;
        let carried = Attributes::new(attributes.iter().map(|(label, value)| (label, value)))?;
        // During a rotation a machine has keys of two generations.
        let generations = [Some(Generation::FIRST), Generation::FIRST.next()].into_iter().flatten();
        Ok(Self {
            wrapped_key: wrapped.as_bytes().len() as f64,
            encrypted_key: public.encrypt(&mut random, &compiled.policy, &customer_key)?.as_bytes().len() as f64,
            policy_key: ciphertext.len() as f64,
            machine_key: secret.keygen(&mut random, &carried)?.to_bytes().expose().len() as f64,
            machine_record: weigh.record(Machine {
                id: "fra-17".parse()?,
                data_center: "fra".parse()?,
                issued: generations.map(|generation| Issued { generation, attributes: attributes.clone() }).collect(),
                address: "fra-17.example.net:7443".to_owned(),
                state: MachineState::Live,
            })?,
            certificate_record: weigh.record(certificate)?,
            policy_record: weigh.record(PolicyRecord {
                id,
                version,
                text: compiled.text.clone(),
                canonical: compiled.canonical.clone(),
                schema: SchemaVersion::FIRST,
                compiled: (&compiled.policy).into(),
                public_key: *key.public_key().as_bytes(),
                state: State::Active,
                generation: Generation::FIRST,
                created_ms: 1_800_000_000_000,
            })?,
            ciphertext_record: weigh.record(PolicyCiphertext {
                id,
                version,
                generation: Generation::FIRST,
                ciphertext,
            })?,
        })
    }
}

/// Attributes of the sample machine.
fn facts() -> anyhow::Result<Facts> {
    Ok(Facts {
        country: "DE".to_owned(),
        data_center: "fra".parse()?,
        values: BTreeMap::new(),
        sets: BTreeMap::from([(REGION.to_owned(), ["EU", "WEUR"].map(str::to_owned).into())]),
    })
}

/// Signs records to measure their sizes.
struct Scale<'a>(Signer<'a>);

impl Scale<'_> {
    fn record<T: Content>(&self, content: T) -> anyhow::Result<f64> {
        let key = content.key().to_bytes().len();
        Ok((key + self.0.sign(content, 0, 1_800_000_000_000)?.len()) as f64)
    }
}
