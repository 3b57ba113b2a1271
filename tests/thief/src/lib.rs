//! A thief that forgets nothing: it keeps attribute keys, and every version of every record that it ever saw.
//!
//! Flow: [`Thief::take_key`] and [`Thief::read`] collect; [`Thief::opened`] tries every attribute key on every
//! ciphertext, and every policy key that results on every wrapped secret; [`check`] compares that with the promises.
//! Invariant: signatures, versions, tombstones, generations and states are never consulted.
//! Source: docs/formats.md; docs/threat-model.md#what-a-thief-opens.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cinnabar_abe::envelope::{Context, PolicySecretKey, WrappedSecret, X25519_BYTES};
use cinnabar_abe::{AttributeKey, Ciphertext, SecretBytes, danger};
use cinnabar_authority_api::limits::RECORD_BYTES_MAX;
use cinnabar_authority_api::records::{Cert, CertRequest, Content, PolicyCiphertext, Secret, Undo};
use cinnabar_authority_api::{Kind, RecordKey};
use cinnabar_runtime::{ClusterId, codec};

/// Customers' keys, each as the SHA-256 of its SubjectPublicKeyInfo in hexadecimal, and other secrets, each as
/// `secret/ZONE/NAME`.
pub type Names = BTreeSet<String>;

/// Collects keys and records, and opens what it can.
pub struct Thief {
    cluster: ClusterId,
    attribute_keys: Vec<AttributeKey>,
    policy_keys: Vec<PolicySecretKey>,
    /// Each with the number of attribute keys that were tried on it; `usize::MAX` once it is open.
    ciphertexts: BTreeMap<Vec<u8>, usize>,
    /// By their wrapped bytes, each with the number of policy keys that were tried on it.
    wrapped: BTreeMap<Vec<u8>, (Wrapped, usize)>,
    opened: Names,
}

/// A record with a wrapped secret.
enum Wrapped {
    Cert(Box<Cert>),
    Request(Box<CertRequest>),
    Secret(Box<Secret>),
}

impl Thief {
    /// A thief in this cluster that has nothing yet.
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            attribute_keys: Vec::new(),
            policy_keys: Vec::new(),
            ciphertexts: BTreeMap::new(),
            wrapped: BTreeMap::new(),
            opened: Names::new(),
        }
    }

    /// Keeps an attribute key.
    pub fn take_key(&mut self, key: AttributeKey) {
        self.attribute_keys.push(key);
    }

    /// Keeps every record that is anywhere in these bytes: of a log, a value file, a snapshot or a backup.
    pub fn read(&mut self, bytes: &[u8]) {
        // After its format byte, every record has the cluster's id with its length.
        let cluster = self.cluster.as_str().as_bytes();
        let mark = [&(cluster.len() as u64).to_le_bytes()[..], cluster].concat();
        for (start, window) in bytes.windows(1 + mark.len()).enumerate() {
            if window[1] == mark[0] && window[1..] == mark[..] {
                self.keep(&bytes[start..bytes.len().min(start + RECORD_BYTES_MAX)]);
            }
        }
    }

    /// Reads a file, or all files below a directory. Files that a running node deletes meanwhile are skipped.
    pub fn read_files(&mut self, path: &Path) {
        if path.is_file() {
            self.read(&fs::read(path).unwrap_or_default());
        }
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            self.read_files(&entry.path());
        }
    }

    /// Keeps the record at the start of these bytes, if it has a ciphertext.
    fn keep(&mut self, record: &[u8]) -> Option<()> {
        let (_, key) = codec::decode_start::<(String, String), RECORD_BYTES_MAX>("record", record[0], record).ok()?;
        let wrapped = match RecordKey::parse(key.as_bytes()).ok()?.kind() {
            Kind::PolicyCiphertext => {
                self.ciphertexts.entry(content::<PolicyCiphertext>(record)?.ciphertext.to_vec()).or_default();
                return Some(());
            }
            Kind::Cert => Wrapped::Cert(Box::new(content(record)?)),
            Kind::Undo => Wrapped::Cert(Box::new(content::<Undo>(record)?.cert)),
            Kind::Request => Wrapped::Request(Box::new(content(record)?)),
            Kind::Secret => Wrapped::Secret(Box::new(content(record)?)),
            _ => return None,
        };
        self.wrapped.entry(wrapped.bytes().to_vec()).or_insert((wrapped, 0));
        Some(())
    }

    /// Everything that it can open. No pair of key and ciphertext is tried twice.
    pub fn opened(&mut self) -> Names {
        for (bytes, tried) in self.ciphertexts.iter_mut().filter(|(_, tried)| **tried < self.attribute_keys.len()) {
            let found = self.attribute_keys[*tried..].iter().find_map(|key| policy_key(key, bytes));
            *tried = if found.is_some() { usize::MAX } else { self.attribute_keys.len() };
            self.policy_keys.extend(found);
        }
        for (wrapped, tried) in self.wrapped.values_mut() {
            let (name, context) = (wrapped.name(), wrapped.context(&self.cluster));
            let Ok(secret) = WrappedSecret::from_bytes(wrapped.bytes()) else { continue };
            let opens = |key: &PolicySecretKey| key.unwrap(&context, &secret).is_ok();
            if !self.opened.contains(&name) && self.policy_keys[*tried..].iter().any(opens) {
                self.opened.insert(name);
            }
            *tried = self.policy_keys.len();
        }
        self.opened.clone()
    }

    /// Everything of which it has seen a ciphertext.
    pub fn seen(&self) -> Names {
        self.wrapped.values().map(|(wrapped, _)| wrapped.name()).collect()
    }
}

impl Wrapped {
    fn name(&self) -> String {
        match self {
            Self::Cert(cert) => hex::encode(cert.spki_sha256),
            Self::Request(request) => hex::encode(request.spki_sha256),
            Self::Secret(secret) => secret.key().to_string(),
        }
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Cert(cert) => &cert.wrapped_key,
            Self::Request(request) => &request.wrapped_key,
            Self::Secret(secret) => &secret.wrapped,
        }
    }

    fn context<'a>(&'a self, cluster: &'a ClusterId) -> Context<'a> {
        match self {
            Self::Cert(cert) => cert.context(cluster),
            Self::Request(request) => request.context(cluster),
            Self::Secret(secret) => secret.context(cluster),
        }
    }
}

/// Checks both promises: everything that a thief opened is reported as exposed, and nothing of it is called safe.
///
/// # Errors
/// The first name that breaks one.
pub fn check(opened: &Names, reported: &Names, safe: &Names) -> Result<(), String> {
    match (opened.intersection(safe).next(), opened.difference(reported).next()) {
        (Some(name), _) => Err(format!("the thief opens {name}, which is called safe")),
        (_, Some(name)) => Err(format!("the thief opens {name}, which is not reported as exposed")),
        _ => Ok(()),
    }
}

/// Cluster, key, version, previous version, time and content of a record.
type Body<T> = (String, String, u64, u64, u64, Option<T>);

fn content<T: Content>(record: &[u8]) -> Option<T> {
    codec::decode_start::<Body<T>, RECORD_BYTES_MAX>("record", record[0], record).ok()?.5
}

/// Decrypts the private half of a policy key. A key that does not satisfy the policy is tried with all wires.
fn policy_key(key: &AttributeKey, ciphertext: &[u8]) -> Option<PolicySecretKey> {
    let ciphertext = Ciphertext::from_bytes(ciphertext).ok()?;
    let plaintext = if key.could_decrypt(&ciphertext) {
        key.decrypt(&ciphertext).ok()?
    } else {
        let wires: Vec<usize> = (0..=ciphertext.policy().conditions()).collect();
        danger::open_with_wires(key, &ciphertext, &wires).ok()?
    };
    let half = plaintext.expose().last_chunk::<X25519_BYTES>()?;
    PolicySecretKey::from_bytes(&SecretBytes::new(half.to_vec())).ok()
}
