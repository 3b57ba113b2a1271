//! Use of the system secret keys, in this process or through the issuer's process.

use std::fmt;
use std::sync::Arc;

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_abe::seal::OperatorSecretKey;
use cinnabar_abe::{Ciphertext, PublicKey, SecretBytes, SystemSecretKey};
use cinnabar_authority_api::records::PolicyRef;
use cinnabar_authority_api::{Generation, MachineId};
use cinnabar_kv_api::StoreId;
use cinnabar_runtime::Env;
use cinnabar_runtime::random::generator;
use cinnabar_runtime::threads::blocking;
use tokio::sync::Semaphore;

use super::Access;
use super::calls::{PublicKeyDigest, State};
use super::remote::Remote;
use crate::custody::{Custody, CustodyError, Opener, Status};
use crate::digest::sha256;
use crate::issuer::attributes::make_key;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::Publisher;

/// Location of the system secret keys.
pub enum Keys {
    /// In this process.
    Here(LocalKeys),
    /// In the issuer's process.
    Elsewhere(Arc<Remote>),
}

/// The system secret keys of this process.
pub struct LocalKeys {
    /// Has the keys while they are unsealed.
    pub custody: Arc<Custody>,
    /// Randomness.
    pub env: Env,
    /// One permit for each piece of work that keeps a core busy.
    pub cores: Arc<Semaphore>,
}

impl Keys {
    /// State of the keys: the present one, or the one that the issuer's process reported within the last second.
    ///
    /// # Errors
    /// `unavailable` when that process does not answer.
    pub fn state(&self) -> Result<State, Problem> {
        match self {
            Self::Here(local) => Ok(local.state()),
            Self::Elsewhere(remote) => remote.state(),
        }
    }

    /// Asks the issuer's process again, to find keys that were unsealed a moment ago.
    pub async fn refresh(&self) {
        if let Self::Elsewhere(remote) = self {
            remote.refresh().await;
        }
    }

    /// Refreshes [`Keys::state`] every second, until the future is dropped.
    pub async fn watch(&self) {
        match self {
            Self::Here(_) => std::future::pending().await,
            Self::Elsewhere(remote) => remote.watch().await,
        }
    }

    /// Access to the secret key of a generation that has this public key.
    pub fn access(&self, generation: Generation, public_key: &[u8]) -> Access {
        match self {
            Self::Here(local) if local.custody.opens(generation, public_key) => Access::Open,
            // It is unknown whether a process that does not answer has the key. It does not count as missing.
            _ => self.state().map_or(Access::Sealed, |state| state.access(generation, &sha256(public_key))),
        }
    }

    /// Can machines get keys of a generation with this public key? True if it is open, or if keys are made unattended.
    pub fn serves_machines(&self, generation: Generation, public_key: &[u8]) -> bool {
        let wanted = (generation, sha256(public_key));
        let unattended = || self.state().is_ok_and(|state| state.unattended.contains(&wanted));
        self.access(generation, public_key) == Access::Open || unattended()
    }

    /// Opens a policy's ciphertext of a generation. The result belongs to `public_key`.
    ///
    /// # Errors
    /// `sealed`, `unavailable`; `internal` when the ciphertext does not open, or contains another key.
    pub async fn policy_key(
        &self,
        generation: Generation,
        policy: &PolicyRef,
        public_key: [u8; 32],
        ciphertext: &[u8],
        why: &str,
    ) -> Result<PolicySecretKey, Problem> {
        match self {
            Self::Here(local) => local.policy_key(generation, *policy, public_key, ciphertext.to_vec()).await,
            Self::Elsewhere(remote) => remote.policy_key(generation, policy, public_key, ciphertext, why).await,
        }
    }

    /// Makes a machine's attribute key of a generation with this public key.
    ///
    /// # Errors
    /// `sealed`, `unavailable`, `internal`.
    pub async fn machine_key(
        &self,
        machine: &MachineId,
        (generation, public_key): (Generation, PublicKeyDigest),
        pairs: &[(String, String)],
    ) -> Result<SecretBytes, Problem> {
        match self {
            Self::Here(local) => local.machine_key_by(None, generation, pairs.to_vec()).await,
            Self::Elsewhere(remote) => remote.machine_key(machine, (generation, public_key), pairs).await,
        }
    }

    /// Makes the key pair of the next generation after `after`, sealed to the recipients of `last`.
    ///
    /// # Errors
    /// As [`Custody::add_generation`].
    pub async fn new_generation(
        &self,
        (last, public_key): (Generation, PublicKeyDigest),
        after: Generation,
        publisher: &Arc<Publisher>,
    ) -> Result<(Generation, PublicKey), Problem> {
        match self {
            Self::Here(local) => local.new_generation(last, after, Some(publisher.clone())).await,
            Self::Elsewhere(remote) => remote.new_generation((last, public_key), after).await,
        }
    }

    /// Destroys a generation's secret key permanently. A missing one is no error.
    ///
    /// # Errors
    /// `unavailable`, `internal`.
    pub async fn destroy_generation(&self, generation: Generation) -> Result<(), Problem> {
        match self {
            Self::Here(local) => local.destroy_generation(generation).await,
            Self::Elsewhere(remote) => remote.destroy_generation(generation).await,
        }
    }

    /// Asks the issuer's process whether the authority may continue with a restored store. Without such a process, no
    /// approval is needed.
    ///
    /// # Errors
    /// `approval-needed`, `unavailable`.
    pub async fn take_store(&self, store: StoreId) -> Result<(), Problem> {
        match self {
            Self::Here(_) => Ok(()),
            Self::Elsewhere(remote) => remote.take_store(store).await,
        }
    }
}

impl State {
    /// State of the keys in this process. Reads the folder.
    pub fn of(custody: &Custody) -> Self {
        let here = custody.generations().unwrap_or_default();
        let remaining_ms = match custody.status() {
            Status::Sealed => 0,
            // Less than a millisecond still counts as open.
            Status::Unsealed { remaining, .. } => u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX).max(1),
        };
        Self { remaining_ms, open: custody.open_keys(sha256), here, ..Self::default() }
    }

    /// Access to the secret key of a generation that has this public key.
    pub fn access(&self, generation: Generation, public_key: &PublicKeyDigest) -> Access {
        match self.open.iter().find(|(open, _)| *open == generation) {
            Some((_, found)) if found == public_key => Access::Open,
            // The open key is not the one in the records.
            Some(_) => Access::Missing,
            None if self.here.contains(&generation) => Access::Sealed,
            None => Access::Missing,
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.remaining_ms {
            0 => f.write_str("sealed"),
            left => write!(f, "unsealed for another {} s", left / 1000),
        }
    }
}

impl LocalKeys {
    /// State of the keys. Reads the folder.
    pub fn state(&self) -> State {
        State::of(&self.custody)
    }

    /// As [`Keys::policy_key`].
    pub async fn policy_key(
        &self,
        generation: Generation,
        policy: PolicyRef,
        public_key: [u8; 32],
        ciphertext: Vec<u8>,
    ) -> Result<PolicySecretKey, Problem> {
        let custody = self.custody.clone();
        let open = move || -> Result<PolicySecretKey, CustodyError> {
            let ciphertext = Ciphertext::from_bytes(&ciphertext)?;
            let (cluster, id, version) = (custody.cluster().as_str().as_bytes(), policy.id.0, policy.version.0);
            let opened = custody
                .with_system_key(generation, |system| system.open_policy_key(&ciphertext, cluster, &id, version))??;
            let is_right = *opened.public_key().as_bytes() == public_key;
            if is_right { Ok(opened) } else { Err(cinnabar_abe::Error::Rejected.into()) }
        };
        on_core(&self.cores, open).await?.map_err(|error| of_custody(&error))
    }

    /// As [`Keys::machine_key`]. With `by`, that key opens the system secret key only for this call.
    pub async fn machine_key_by(
        &self,
        by: Option<Arc<OperatorSecretKey>>,
        generation: Generation,
        pairs: Vec<(String, String)>,
    ) -> Result<SecretBytes, Problem> {
        let (custody, rng) = (self.custody.clone(), self.env.rng.clone());
        let make = move || -> Result<SecretBytes, Problem> {
            let key = make_key(&pairs, |attributes| {
                let mut random = generator(&*rng).map_err(|error| internal("no randomness", &error))?;
                let keygen = |system: &SystemSecretKey| system.keygen(&mut random, attributes);
                let made = match &by {
                    Some(key) => custody.with_sealed_key(generation, Opener::Operator(key), keygen),
                    None => custody.with_system_key(generation, keygen),
                };
                made.map_err(|error| of_custody(&error))?.map_err(|error| internal("a machine's key", &error))
            })?;
            Ok(key.to_bytes())
        };
        on_core(&self.cores, make).await?
    }

    /// As [`Keys::new_generation`]; the publisher's key, if there is a publisher, signs the new public key.
    pub async fn new_generation(
        &self,
        last: Generation,
        after: Generation,
        publisher: Option<Arc<Publisher>>,
    ) -> Result<(Generation, PublicKey), Problem> {
        let (custody, rng) = (self.custody.clone(), self.env.rng.clone());
        let make = move || {
            let records = publisher.as_ref().map(|publisher| publisher.record_key());
            custody.add_generation(last, after, records.as_deref(), &*rng)
        };
        on_core(&self.cores, make).await?.map_err(|error| of_custody(&error))
    }

    /// As [`Keys::destroy_generation`].
    pub async fn destroy_generation(&self, generation: Generation) -> Result<(), Problem> {
        let custody = self.custody.clone();
        match on_core(&self.cores, move || custody.destroy_generation(generation)).await? {
            Ok(()) | Err(CustodyError::NoGeneration(_)) => Ok(()),
            Err(error) => Err(of_custody(&error)),
        }
    }
}

/// Runs work that keeps a core busy outside the asynchronous threads. Its result is wiped if the caller no longer
/// waits.
pub async fn on_core<T: Send + 'static>(
    cores: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    let permit = cores.clone().acquire_owned().await.map_err(|error| internal("no core", &error))?;
    let done = blocking(move || {
        let _permit = permit;
        work()
    });
    done.await.map_err(|error| internal("a blocking task was aborted", &error))
}

/// Error for a system secret key that cannot be used, with advice for operators.
pub fn of_custody(error: &CustodyError) -> Problem {
    let sealed = |hint: String| Problem::new(Code::Sealed, format!("No key can be issued: {error}.")).hint(hint);
    match error {
        CustodyError::Sealed => {
            sealed("An operator runs `cinnabar-authority unseal --dir DIR --for 15m`; then ask again.".to_owned())
        }
        CustodyError::GenerationSealed(generation) => sealed(format!(
            "An operator runs `cinnabar-authority unseal --dir DIR --generation {generation} --for 15m`; then ask again."
        )),
        CustodyError::NoGeneration(generation) => sealed(format!(
            "Copy `system.{generation}.sealed` and `system.{generation}.public` into this process's data folder from that \
             of the process that made them, then run `cinnabar-authority unseal --dir DIR`."
        )),
        CustodyError::Passphrases { wanted, known, .. } => {
            let detail = format!(
                "The next system secret key is sealed to the {wanted} passphrases of the last one, and {known} of them \
                 are known here."
            );
            let hint =
                "Run `cinnabar-authority unseal --dir DIR` with each of them, one after the other; then ask again.";
            Problem::new(Code::Sealed, detail).hint(hint)
        }
        other => internal("a system secret key", other),
    }
}
