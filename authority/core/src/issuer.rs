//! Requests to the issuer: all work that uses the system secret keys and the key of the cluster's CA.
//!
//! Flow: machines get their attribute keys ([`Issuer::machine_key`]); a new wrapping gets the private
//! half of a policy's key for a moment ([`Issuer::policy_key`]); a rotation makes the next generation and destroys the
//! old one. The issuer's process does the work; [`Remote`] is its client.
//! Invariant: no caller gets a system secret key. Before a key is opened, made or destroyed, the audit log has a line
//! about it.

pub mod certifier;

use std::sync::Arc;

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_abe::{PublicKey, SecretBytes};
use cinnabar_authority_api::proto::OfferRequest;
use cinnabar_authority_api::records::{Content, PolicyCiphertext, PolicyRef, State};
use cinnabar_authority_api::{Checked, Generation, MachineId, RecordKey};
pub use cinnabar_key_storage::calls::Access;
use cinnabar_key_storage::calls::{Exported, PublicKeyDigest};
use cinnabar_key_storage::directory::{KeyStorageError, of_key_storage};
use cinnabar_key_storage::remote::Remote;
use cinnabar_runtime::Env;

use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::digest::sha256;
use crate::metrics::policy_keys_opened;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::Publisher;
use crate::records::record_index::RecordIndex;

/// Actor in the audit log for work that no person requested.
pub const OURSELVES: &str = "authority";

/// Service for all work that needs a system secret key.
pub struct Issuer {
    /// Has the ciphertexts of policy keys, and signs new public keys.
    pub publisher: Arc<Publisher>,
    /// Client of the issuer's process, which has the system secret keys.
    pub keys: Arc<Remote>,
    /// Gets a line before each action.
    pub audit: Arc<Audit>,
    /// Clocks and randomness.
    pub env: Env,
}

impl Issuer {
    /// Are the system secret keys open?
    ///
    /// # Errors
    /// `sealed`, with the command for operators; `unavailable` when the issuer's process does not answer.
    pub fn check_open(&self) -> Result<(), Problem> {
        if self.keys.state()?.remaining_ms > 0 { Ok(()) } else { Err(of_key_storage(&KeyStorageError::Sealed)) }
    }

    /// Updates the state of the keys, unless all generations in use are known to be open.
    pub async fn refresh(&self) {
        let is_open = {
            let record_index = self.publisher.record_index().read();
            let mut in_use = record_index.systems().values().filter(|system| system.state != State::Destroyed);
            in_use.all(|system| self.is_open(&record_index, system.generation))
        };
        if !is_open {
            self.keys.refresh().await;
        }
    }

    /// Is the secret key of a generation open, and does it belong to the public key in the records?
    pub fn is_open(&self, record_index: &RecordIndex, generation: Generation) -> bool {
        self.access(record_index, generation) == Access::Open
    }

    /// Can machines get keys of a generation? True if it is open, or if the issuer's process makes their keys
    /// unattended.
    pub fn serves_machines(&self, record_index: &RecordIndex, generation: Generation) -> bool {
        let system = record_index.systems().get(&generation);
        system.is_some_and(|system| self.keys.serves_machines(generation, &system.public_key))
    }

    /// Access to the secret key of a generation that is in use.
    pub fn access(&self, record_index: &RecordIndex, generation: Generation) -> Access {
        let system = record_index.systems().get(&generation);
        system.map_or(Access::Missing, |system| self.keys.access(generation, &system.public_key))
    }

    /// The generations in use whose secret keys this process does not have.
    pub fn missing(&self) -> Vec<Generation> {
        let record_index = self.publisher.record_index().read();
        let in_use = record_index.systems().values().filter(|system| system.state != State::Destroyed);
        let missing = in_use.map(|system| system.generation);
        missing.filter(|generation| self.access(&record_index, *generation) == Access::Missing).collect()
    }

    /// The generations whose secret keys the issuer has, open or sealed; empty while that is not known.
    pub fn generations(&self) -> Vec<Generation> {
        self.keys.state().map(|state| state.here).unwrap_or_default()
    }

    /// Generations whose secret keys are destroyed only after operators have approved it.
    pub fn kept(&self) -> Vec<Generation> {
        self.keys.state().map(|state| state.kept).unwrap_or_default()
    }

    /// Error for a generation whose secret key cannot be used here.
    pub fn closed(&self, generation: Generation) -> Problem {
        let state = match self.keys.state() {
            Ok(state) => state,
            Err(problem) => return problem,
        };
        let is_open = state.open.iter().any(|(open, _)| *open == generation);
        of_key_storage(&match state.remaining_ms {
            0 => KeyStorageError::Sealed,
            _ if state.here.contains(&generation) && !is_open => KeyStorageError::GenerationSealed(generation),
            _ => KeyStorageError::NoGeneration(generation),
        })
    }

    /// Opens the private half of a policy's key, only for a new wrapping: drop it immediately after use. It belongs to
    /// the public half in the signed record. `why` is written to the audit log.
    ///
    /// # Errors
    /// `sealed`, `not-found`, `unavailable`; `internal` when its ciphertext does not open.
    pub async fn policy_key(&self, policy: &PolicyRef, why: &'static str) -> Result<PolicySecretKey, Problem> {
        self.refresh().await;
        let record = {
            let record_index = self.publisher.record_index().read();
            let unknown = || Problem::new(Code::NotFound, format!("There is no key of policy {}.", policy.id.0));
            let record = record_index.policy(policy).ok_or_else(unknown)?.record.clone();
            if !self.is_open(&record_index, record.generation) {
                return Err(self.closed(record.generation));
            }
            record
        };
        record_action(&self.audit, OURSELVES, "open policy key", &record.key(), &[("why", why)]).await?;
        let key = RecordKey::PolicyCiphertext(policy.id.0, policy.version, record.generation);
        let found = self.publisher.read::<PolicyCiphertext>(&key).await?.and_then(Checked::into_content);
        let found = found.ok_or_else(|| internal("a policy key", &"its ciphertext is missing"))?;
        let secret = self.keys.policy_key(record.generation, policy, record.public_key, &found.ciphertext, why).await?;
        policy_keys_opened().increment(1);
        Ok(secret)
    }

    /// Makes a machine's attribute key of a generation. The caller must have written the machine to the audit log
    /// before.
    ///
    /// # Errors
    /// `sealed`, `internal`.
    pub async fn machine_key(
        &self,
        machine: &MachineId,
        generation: Generation,
        pairs: &[(String, String)],
    ) -> Result<SecretBytes, Problem> {
        let public_key = self.public_key(generation)?;
        self.keys.machine_key(machine, (generation, public_key), pairs).await
    }

    /// The public key of a generation, as the records have it.
    fn public_key(&self, generation: Generation) -> Result<PublicKeyDigest, Problem> {
        let record_index = self.publisher.record_index().read();
        let system = record_index.systems().get(&generation);
        let system = system.ok_or_else(|| of_key_storage(&KeyStorageError::NoGeneration(generation)))?;
        Ok(sha256(&system.public_key))
    }

    /// Makes the next system key pair, sealed to the recipients of the active one. No record refers to it yet.
    ///
    /// # Errors
    /// `sealed`, also when the active one has a passphrase that nobody has entered since it was unsealed;
    /// `unavailable`, `internal`.
    pub async fn new_generation(&self) -> Result<(Generation, PublicKey), Problem> {
        self.refresh().await;
        let (active, after) = {
            let record_index = self.publisher.record_index().read();
            let unready = || Problem::new(Code::Unavailable, "The system has no generation yet.");
            let active = record_index.active_system().ok_or_else(unready)?.generation;
            if !self.is_open(&record_index, active) {
                return Err(self.closed(active));
            }
            // A later one may have been cancelled, with its files in a directory that is lost.
            (active, record_index.systems().last_key_value().map_or(active, |(last, _)| *last))
        };
        record_action(&self.audit, OURSELVES, "make system key pair", &format!("after generation {active}"), &[])
            .await?;
        self.keys.new_generation((active, self.public_key(active)?), after).await
    }

    /// Encrypts a key for the issuers of other authorities.
    ///
    /// # Errors
    /// `sealed` if it is not here; `unavailable`, `internal`.
    pub async fn export(&self, key: Exported) -> Result<OfferRequest, Problem> {
        Ok(OfferRequest { is_record_key: false, wrapped: self.keys.export(key).await? })
    }

    /// Destroys a generation's secret key permanently. A missing one is no error.
    ///
    /// # Errors
    /// `unavailable`, `internal`.
    pub async fn destroy_generation(&self, generation: Generation) -> Result<(), Problem> {
        self.keys.refresh().await;
        if !self.keys.state()?.here.contains(&generation) {
            return Ok(());
        }
        record_action(&self.audit, OURSELVES, "destroy system secret key", &format!("generation {generation}"), &[])
            .await?;
        self.keys.destroy_generation(generation).await
    }
}
