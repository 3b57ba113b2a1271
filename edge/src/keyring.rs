//! The keys that this machine's attributes open. Each policy key is decrypted once; customers' keys are then cheap to
//! open.
//!
//! Flow: a policy's ciphertext arrives -> is the policy satisfied? (no group operation) -> one decryption, on one of a
//! few blocking threads -> the policy key stays in memory. A certificate's key is unwrapped with it, compared with the
//! certificate, parsed, and stays in memory, too. Invariant: decrypted keys are in memory only, limited in number, and
//! wiped when they are dropped. A key that does not match its certificate is never used. A machine that a
//! restriction excludes opens no key, whatever its attributes could decrypt.
//!
//! A policy key belongs to one generation, and is opened with the attribute key of that generation. It is dropped when
//! the generation is destroyed. `proof` shows that the attribute key of the active generation works.

mod machine;
mod proof;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use cinnabar_abe::envelope::{PolicySecretKey, WrappedSecret};
use cinnabar_abe::{AttributeKey, Ciphertext, SecretBytes};
use cinnabar_authority_api::records::{KeyServer, PolicyRef};
use cinnabar_authority_api::schema::CLUSTER;
use cinnabar_authority_api::{CertId, Generation, SecretName, ZoneId};
use cinnabar_runtime::Shutdown;
use cinnabar_runtime::threads::{self, blocking};
use quick_cache::sync::Cache;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::Semaphore;

pub use self::machine::{KeyRefused, MachineKeys};
use self::proof::Proof;
use crate::limits::{CUSTOMER_KEYS_MAX, DECRYPTIONS_WAITING_MAX, KEYS_WAITING_MAX, POLICY_KEYS_MAX, SCAN_INTERVAL_MIN};
use crate::metrics;
use crate::record_index::{CertRef, PolicyView, RecordIndex, Unusable};
use crate::signer::SigningKey;

/// Maximum time between two searches for policies that this machine can open.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Time between two checks at the start for records and keys.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reason why this machine does not have a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyUnavailable {
    /// This machine's attributes do not satisfy the policy.
    #[error("this machine's attributes do not satisfy the policy")]
    NotSatisfied,
    /// A restriction excludes this machine.
    #[error("a restriction forbids the use of keys on this machine")]
    Restricted,
    /// This machine has no usable attribute key, or was revoked.
    #[error("this machine has no attribute key that may be used")]
    NoKey,
    /// The ciphertext of the policy's key is not on this machine. Other machines may have it.
    #[error("this machine has no ciphertext of the policy's key")]
    NoCiphertext,
    /// This machine's attribute key should open the policy's key, and does not. Those of other machines may.
    #[error("the policy's key does not open with this machine's attribute key: {0}")]
    Undecryptable(String),
    /// The key cannot be decrypted, or does not match the certificate.
    #[error("the key is refused: {0}")]
    Rejected(String),
    /// A required record is not usable.
    #[error(transparent)]
    Record(#[from] Unusable),
    /// Too many keys are being opened.
    #[error("too many keys are being opened at once")]
    Busy,
}

impl From<KeyUnavailable> for cinnabar_edge_api::Rejection {
    fn from(error: KeyUnavailable) -> Self {
        use cinnabar_edge_api::rejection::RejectionCode;
        let code = match error {
            KeyUnavailable::NotSatisfied
            | KeyUnavailable::Restricted
            | KeyUnavailable::NoKey
            | KeyUnavailable::NoCiphertext
            | KeyUnavailable::Undecryptable(_) => RejectionCode::NotPermitted,
            KeyUnavailable::Rejected(_) => RejectionCode::UnknownCertificate,
            KeyUnavailable::Record(error) => return error.into(),
            KeyUnavailable::Busy => RejectionCode::Overloaded,
        };
        Self::new(code, error.to_string())
    }
}

/// Identifies a policy's key by its record: after a restore the same version may have another key.
type PolicyKey = (PolicyRef, [u8; 32]);

/// Identifies a customer's key by its record: a changed record means another key.
type CustomerKey = (ZoneId, CertId, u64, [u8; 32]);

struct Shared {
    record_index: RecordIndex,
    machine: MachineKeys,
    policies: Cache<PolicyKey, Arc<PolicySecretKey>>,
    /// Failures are kept, too: a customer can prewrap any bytes, and must not occupy the threads with them.
    customers: Cache<CustomerKey, (PolicyRef, Result<Arc<SigningKey>, KeyUnavailable>)>,
    /// Threads for the decryption of policy keys.
    decrypting: Threads,
    /// Threads for customers' keys, so that a first handshake does not wait for new policies.
    parsing: Threads,
    /// Number of attribute-based decryptions since the start; tests read it.
    decryptions: AtomicU64,
    looked: AtomicBool,
    proof: Proof,
}

/// The decrypted keys of this machine. Clones share everything.
#[derive(Clone, derive_more::Debug)]
#[debug("Keyring {{ policies: {:?}, .. }}", self.shared.policies.len())]
pub struct Keyring {
    shared: Arc<Shared>,
}

fn policy_key(policy: &PolicyView) -> PolicyKey {
    (policy.reference(), policy.record.public_key)
}

impl Keyring {
    /// An empty keyring.
    pub fn new(record_index: RecordIndex, machine: MachineKeys) -> Self {
        Self {
            shared: Arc::new(Shared {
                record_index,
                machine,
                policies: Cache::new(POLICY_KEYS_MAX),
                customers: Cache::new(CUSTOMER_KEYS_MAX),
                decrypting: Threads::new(DECRYPTIONS_WAITING_MAX),
                parsing: Threads::new(KEYS_WAITING_MAX),
                decryptions: AtomicU64::new(0),
                looked: AtomicBool::new(false),
                proof: Proof::default(),
            }),
        }
    }

    /// The key of a certificate, ready to sign. It is taken from memory, or decrypted now.
    ///
    /// # Errors
    /// [`KeyUnavailable`].
    pub async fn key(&self, cert: &CertRef) -> Result<Arc<SigningKey>, KeyUnavailable> {
        let record = &cert.cert;
        let policy = self.openable(&record.policy)?;
        let name = (record.zone.clone(), record.id.clone(), record.version(), record.spki_sha256);
        let opened = self.shared.customers.get_or_insert_async(&name, async {
            let secret = self.policy_key(&policy).await?;
            let (cert, cluster) = (cert.clone(), self.shared.record_index.cluster().clone());
            let opened = self.shared.parsing.run(move || unwrap(&cert, &cluster, &secret)).await?;
            Ok::<_, KeyUnavailable>((policy.reference(), opened))
        });
        opened.await?.1
    }

    /// A secret that is not the key of a certificate.
    ///
    /// # Errors
    /// [`KeyUnavailable`].
    pub async fn secret(&self, zone: &ZoneId, name: &SecretName) -> Result<SecretBytes, KeyUnavailable> {
        let record = self.shared.record_index.secret(zone, name)?;
        let policy = self.openable(&record.policy)?;
        let secret = self.policy_key(&policy).await?;
        let wrapped = WrappedSecret::from_bytes(&record.wrapped).map_err(rejected)?;
        secret.unwrap(&record.context(self.shared.record_index.cluster()), &wrapped).map_err(rejected)
    }

    /// The TLS configuration for connections to a certificate's key server.
    ///
    /// Invariant: the client key leaves the keyring only inside a configuration that trusts the CA of the same record.
    ///
    /// # Errors
    /// [`KeyUnavailable`]; `Rejected` if the wrapped key is not that of the client certificate.
    pub async fn client_tls(&self, cert: CertRef) -> Result<ClientConfig, KeyUnavailable> {
        let server = cert.key_server.clone().ok_or(Unusable::Missing("key server's record"))?;
        let policy = self.openable(&cert.cert.policy)?;
        let (secret, cluster) = (self.policy_key(&policy).await?, self.shared.record_index.cluster().clone());
        let opened = self.shared.parsing.run(move || {
            let wrapped = WrappedSecret::from_bytes(&cert.cert.wrapped_key).map_err(rejected)?;
            let pkcs8 = secret.unwrap(&cert.cert.context(&cluster), &wrapped).map_err(rejected)?;
            client_config(&server.record, pkcs8.expose()).map_err(rejected)
        });
        opened.await?
    }

    /// Checks whether this machine may open a policy with its attributes; the error is the reason if not.
    ///
    /// # Errors
    /// [`KeyUnavailable`].
    pub fn could_open(&self, policy: &PolicyRef) -> Result<(), KeyUnavailable> {
        self.openable(policy).map(drop)
    }

    /// Why this machine cannot open a policy, for people; none if it can.
    pub fn why_not(&self, policy: &PolicyRef) -> Option<String> {
        let error = self.could_open(policy).err()?;
        Some(if error == KeyUnavailable::NotSatisfied && self.satisfies_own(policy) == Some(true) {
            "the key is still under the policy that a restriction narrowed, until it is wrapped again".to_owned()
        } else {
            error.to_string()
        })
    }

    /// Does this machine satisfy the customer's side of a policy that a restriction narrowed? None for other policies.
    fn satisfies_own(&self, policy: &PolicyRef) -> Option<bool> {
        let view = self.shared.record_index.policy(policy)?;
        // The authority writes `OWN and (not cluster:narrowed_ID and RESTRICTION)`; customers cannot name this label.
        view.policy.attribute_value_pairs().get(CLUSTER)?.iter().find(|value| value.starts_with("narrowed_"))?;
        let (_, [own, _]) = view.policy.sides(view.policy.conditions().checked_sub(2)?)?;
        Some(view.policy.truth(self.machine_key(view.record.generation).ok()?.attributes()).of(own))
    }

    /// The newest generation of which this machine has a usable key; 0 for none.
    pub fn generation(&self) -> u32 {
        let usable = |generation: &Generation| self.machine_key(*generation).is_ok();
        self.shared.record_index.generations().into_iter().rev().find(usable).map_or(0, Generation::get)
    }

    /// The oldest generation of which this machine has a key, in memory or on disk; 0 while that is not known.
    pub fn oldest_generation(&self) -> u32 {
        self.shared.machine.oldest()
    }

    /// Waits until a restriction excludes this machine.
    pub async fn until_restricted(&self) {
        let record_index = &self.shared.record_index;
        // The sender lives as long as the record index.
        let _ = record_index.watch().wait_for(|_| record_index.is_restricted()).await;
    }

    /// Number of policy keys in memory.
    pub fn open_policies(&self) -> usize {
        self.shared.policies.len()
    }

    /// The policies whose keys are in memory.
    pub fn opened(&self) -> Vec<PolicyRef> {
        self.shared.policies.iter().map(|((policy, _), _)| policy).collect()
    }

    /// The record of a policy whose key still decrypts, and which this machine satisfies.
    fn openable(&self, policy: &PolicyRef) -> Result<Arc<PolicyView>, KeyUnavailable> {
        let view = self.shared.record_index.policy(policy).ok_or(Unusable::Missing("policy's record"))?;
        if !view.record.state.decrypts() {
            return Err(Unusable::Missing("policy's key").into());
        }
        self.opening(&view).map(|_| view)
    }

    /// This machine's key of a generation, if its own signed record allows it.
    fn machine_key(&self, generation: Generation) -> Result<Arc<AttributeKey>, KeyUnavailable> {
        let record_index = &self.shared.record_index;
        let me = record_index.machine(record_index.me()).ok_or(KeyUnavailable::NoKey)?;
        self.shared.machine.usable(generation, &me).map_err(|_| KeyUnavailable::NoKey)
    }

    /// The attribute key that opens a policy's key. Costs no group operation.
    fn opening(&self, policy: &PolicyView) -> Result<Arc<AttributeKey>, KeyUnavailable> {
        if self.shared.record_index.is_restricted() {
            return Err(KeyUnavailable::Restricted);
        }
        let generation = policy.record.generation;
        if !self.shared.record_index.live_generations().contains(&generation) {
            return Err(KeyUnavailable::NoKey);
        }
        let key = self.machine_key(generation)?;
        if policy.policy.is_satisfied_by(key.attributes()) { Ok(key) } else { Err(KeyUnavailable::NotSatisfied) }
    }

    async fn policy_key(&self, policy: &PolicyView) -> Result<Arc<PolicySecretKey>, KeyUnavailable> {
        self.shared.policies.get_or_insert_async(&policy_key(policy), self.decrypt(policy)).await
    }

    /// Decrypts a policy's key.
    async fn decrypt(&self, policy: &PolicyView) -> Result<Arc<PolicySecretKey>, KeyUnavailable> {
        let (shared, name, key) = (&self.shared, policy.reference(), self.opening(policy)?);
        let record = match shared.record_index.ciphertext(&name, policy.record.generation) {
            Err(Unusable::Unknown | Unusable::Ended | Unusable::Missing(_)) => {
                return Err(KeyUnavailable::NoCiphertext);
            }
            found => found?,
        };
        let cluster = shared.record_index.cluster().clone();
        let opening = shared.decrypting.run(move || {
            let ciphertext = Ciphertext::from_bytes(&record.ciphertext)?;
            let cluster = cluster.as_str().as_bytes();
            PolicySecretKey::decrypt(&key, &ciphertext, cluster, &name.id.0, name.version.0)
        });
        let opened = opening.await?;
        shared.decryptions.fetch_add(1, Ordering::Relaxed);
        metrics::policies_opened(opened.is_ok()).increment(1);
        let opened = opened.map_err(|error| KeyUnavailable::Undecryptable(error.to_string()))?;
        if opened.public_key().as_bytes() != &policy.record.public_key {
            return Err(KeyUnavailable::Rejected(
                "the policy's ciphertext holds another key than its record".to_owned(),
            ));
        }
        Ok(Arc::new(opened))
    }

    /// Opens the policies that this machine's attributes satisfy as they arrive, until the shutdown.
    pub async fn run(self, shutdown: Shutdown) {
        let mut changes = self.shared.record_index.watch();
        let mut keys = self.shared.machine.watch();
        loop {
            changes.mark_unchanged();
            keys.mark_unchanged();
            let could_look = self.could_look();
            let Some(()) = shutdown.run_or_stop(self.open_all()).await else { return };
            self.shared.looked.fetch_or(could_look, Ordering::AcqRel);
            // Many records arrive during a change of generations: they are checked together.
            let pause = if self.initial_scan_done() { SCAN_INTERVAL_MIN } else { Duration::ZERO };
            tokio::select! {
                () = shutdown.wait() => return,
                () = tokio::time::sleep(pause) => {}
            }
            tokio::select! {
                () = shutdown.wait() => return,
                () = self.until_it_could_look(), if !self.initial_scan_done() => {}
                changed = changes.changed() => if changed.is_err() { return },
                changed = keys.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Were all policies that this machine may open with its keys and records at the start opened once? Before that, a
    /// handshake may have to wait for its policy.
    pub fn initial_scan_done(&self) -> bool {
        self.shared.looked.load(Ordering::Acquire)
    }

    /// Are the attribute keys of an earlier process loaded, or known to be unusable? Before that, this machine may seem
    /// not to have a key that it has.
    pub fn is_settled(&self) -> bool {
        self.shared.machine.is_settled()
    }

    fn could_look(&self) -> bool {
        self.is_settled() && self.shared.record_index.trust().is_trusted()
    }

    async fn until_it_could_look(&self) {
        while !self.could_look() {
            tokio::time::sleep(FIRST_POLL_INTERVAL).await;
        }
    }

    /// Opens every policy that this machine may open and has not opened yet. Drops policy keys that it may no longer
    /// use, with the customers' keys under them, and the keys of replaced and deleted certificates.
    pub(crate) async fn open_all(&self) {
        let (proving, policies) = (self.provable(), self.shared.record_index.policies());
        self.shared.policies.retain(|(held, key), _| {
            let current = self.shared.record_index.policy(held).is_some_and(|policy| policy.record.public_key == *key);
            current && self.could_open(held).is_ok()
        });
        self.shared.customers.retain(|(zone, id, version, _), (policy, _)| {
            let current = self.shared.record_index.cert(zone, id).is_ok_and(|cert| cert.cert.version() == *version);
            current && self.could_open(policy).is_ok()
        });
        let (mut open, mut failed) = (tokio::task::JoinSet::<Option<Generation>>::new(), Vec::<Generation>::new());
        for policy in policies.into_iter().take(POLICY_KEYS_MAX) {
            if self.shared.policies.contains_key(&policy_key(&policy)) {
                continue;
            }
            if self.opening(&policy).is_err() {
                continue;
            }
            // Uses only a part of the queue, so that it is not full for requests.
            while open.len() >= DECRYPTIONS_WAITING_MAX / 4 {
                failed.extend(open.join_next().await.and_then(Result::ok).flatten());
            }
            let keyring = self.clone();
            open.spawn(async move {
                match keyring.policy_key(&policy).await {
                    // The ciphertext may still arrive.
                    Ok(_) | Err(KeyUnavailable::NoCiphertext) => None,
                    Err(error) => {
                        tracing::warn!(%error, policy = %policy.record.id.0, "cannot open a policy's key");
                        matches!(error, KeyUnavailable::Undecryptable(_)).then_some(policy.record.generation)
                    }
                }
            });
        }
        while let Some(opened) = open.join_next().await {
            failed.extend(opened.ok().flatten());
        }
        if let Some(generation) = proving {
            self.shared.proof.end(generation, failed.iter().filter(|of| **of == generation).count());
        }
    }
}

/// Threads for work that takes a processor for a millisecond or more. There are half as many as processors, because
/// signatures must not wait for the opening of keys.
struct Threads {
    free: Arc<Semaphore>,
    /// A permit for each caller, until it gets its answer or cancels its request.
    waiting: Semaphore,
}

impl Threads {
    fn new(waiting_max: usize) -> Self {
        let count = threads::cores().div_ceil(2);
        Self { free: Arc::new(Semaphore::new(count)), waiting: Semaphore::new(waiting_max) }
    }

    /// Runs `work` on one of the threads.
    ///
    /// # Errors
    /// [`KeyUnavailable::Busy`] if the queue is full.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, KeyUnavailable> {
        let _waiting = self.waiting.try_acquire().map_err(|_| KeyUnavailable::Busy)?;
        let thread = self.free.clone().acquire_owned().await.map_err(|_| KeyUnavailable::Busy)?;
        let done = blocking(move || {
            let _thread = thread;
            work()
        });
        done.await.map_err(|_| KeyUnavailable::Rejected("opening it failed".to_owned()))
    }
}

fn rejected(error: impl std::fmt::Display) -> KeyUnavailable {
    KeyUnavailable::Rejected(error.to_string())
}

/// Unwraps a customer's key and compares it with its certificate.
fn unwrap(
    cert: &CertRef,
    cluster: &cinnabar_runtime::ClusterId,
    secret: &PolicySecretKey,
) -> Result<Arc<SigningKey>, KeyUnavailable> {
    let record = &cert.cert;
    let wrapped = WrappedSecret::from_bytes(&record.wrapped_key).map_err(rejected)?;
    let pkcs8 = secret.unwrap(&record.context(cluster), &wrapped).map_err(rejected)?;
    let key = SigningKey::from_pkcs8(pkcs8.expose()).map_err(rejected)?;
    let spki = key.public_key_der().map_err(rejected)?;
    if digest(&SHA256, &spki).as_ref() != record.spki_sha256 {
        return Err(KeyUnavailable::Rejected("it does not match the certificate".to_owned()));
    }
    Ok(Arc::new(key))
}

fn client_config(record: &KeyServer, pkcs8: &[u8]) -> Result<ClientConfig, rustls::Error> {
    let mut roots = RootCertStore::empty();
    record.ca.iter().try_for_each(|der| roots.add(CertificateDer::from(&der[..])))?;
    let chain = record.client_chain.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    // Key servers of other makers may stop at TLS 1.2.
    let builder = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions()?;
    let key = PrivatePkcs8KeyDer::from(pkcs8.to_vec()).into();
    let mut config = builder.with_root_certificates(roots).with_client_auth_cert(chain, key)?;
    config.resumption = Resumption::disabled();
    Ok(config)
}
