//! Use of the system secret keys.

use std::sync::Arc;

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_abe::seal::OperatorSecretKey;
use cinnabar_abe::{AttributeKey, Attributes, Ciphertext, PublicKey, SecretBytes, SystemSecretKey};
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::PolicyRef;
use cinnabar_key_storage::directory::of_key_storage;
use cinnabar_key_storage::start::on_core;
use cinnabar_runtime::Env;
use cinnabar_runtime::random::generator;
use tokio::sync::Semaphore;

use crate::key_storage::{KeyStorage, KeyStorageError, Opener};
use crate::problem::{Problem, internal};

/// The system secret keys of this process.
pub struct LocalKeys {
    /// Has the keys while they are unsealed.
    pub key_storage: Arc<KeyStorage>,
    /// Randomness.
    pub env: Env,
    /// One permit for each piece of work that keeps a core busy.
    pub cores: Arc<Semaphore>,
}

impl LocalKeys {
    /// Opens a policy's ciphertext of a generation. The result belongs to `public_key`.
    ///
    /// # Errors
    /// `sealed`; `internal` when the ciphertext does not open, or contains another key.
    pub async fn policy_key(
        &self,
        generation: Generation,
        policy: PolicyRef,
        public_key: [u8; 32],
        ciphertext: Vec<u8>,
    ) -> Result<PolicySecretKey, Problem> {
        let key_storage = self.key_storage.clone();
        let open = move || -> Result<PolicySecretKey, KeyStorageError> {
            let ciphertext = Ciphertext::from_bytes(&ciphertext)?;
            let (cluster, id, version) = (key_storage.cluster().as_str().as_bytes(), policy.id.0, policy.version.0);
            let opened = key_storage
                .with_system_key(generation, |system| system.open_policy_key(&ciphertext, cluster, &id, version))??;
            let is_right = *opened.public_key().as_bytes() == public_key;
            if is_right { Ok(opened) } else { Err(cinnabar_abe::Error::Rejected.into()) }
        };
        on_core(&self.cores, open).await?.map_err(|error| of_key_storage(&error))
    }

    /// Makes a machine's attribute key. With `by`, that key opens the system secret key only for this call.
    ///
    /// # Errors
    /// `sealed`, `internal`.
    pub async fn machine_key_by(
        &self,
        by: Option<Arc<OperatorSecretKey>>,
        generation: Generation,
        pairs: Vec<(String, String)>,
    ) -> Result<SecretBytes, Problem> {
        let (key_storage, rng) = (self.key_storage.clone(), self.env.rng.clone());
        let make = move || -> Result<SecretBytes, Problem> {
            let key = make_key(&pairs, |attributes| {
                let mut random = generator(&*rng).map_err(|error| internal("no randomness", &error))?;
                let keygen = |system: &SystemSecretKey| system.keygen(&mut random, attributes);
                let made = match &by {
                    Some(key) => key_storage.with_sealed_key(generation, Opener::Operator(key), keygen),
                    None => key_storage.with_system_key(generation, keygen),
                };
                made.map_err(|error| of_key_storage(&error))?.map_err(|error| internal("a machine's key", &error))
            })?;
            Ok(key.to_bytes())
        };
        on_core(&self.cores, make).await?
    }

    /// Makes the key pair of the next generation after `after`, sealed to the recipients of `last`.
    ///
    /// # Errors
    /// As [`KeyStorage::add_generation`].
    pub async fn new_generation(
        &self,
        last: Generation,
        after: Generation,
    ) -> Result<(Generation, PublicKey), Problem> {
        let (key_storage, rng) = (self.key_storage.clone(), self.env.rng.clone());
        let make = move || key_storage.add_generation(last, after, &*rng);
        on_core(&self.cores, make).await?.map_err(|error| of_key_storage(&error))
    }

    /// Destroys a generation's secret key permanently. A missing one is no error.
    ///
    /// # Errors
    /// `internal`.
    pub async fn destroy_generation(&self, generation: Generation) -> Result<(), Problem> {
        let key_storage = self.key_storage.clone();
        match on_core(&self.cores, move || key_storage.destroy_generation(generation)).await? {
            Ok(()) | Err(KeyStorageError::NoGeneration(_)) => Ok(()),
            Err(error) => Err(of_key_storage(&error)),
        }
    }
}

/// Makes the key of one generation through `keygen`, and checks that it has the requested attributes.
///
/// # Errors
/// Errors of `keygen`; `internal` for a key with a wildcard or with other attributes.
pub fn make_key(
    pairs: &[(String, String)],
    keygen: impl FnOnce(&Attributes) -> Result<AttributeKey, Problem>,
) -> Result<AttributeKey, Problem> {
    let attributes = Attributes::new(pairs.iter().map(|(label, value)| (label, value)))
        .map_err(|error| internal("a machine's attributes", &error))?;
    let key = keygen(&attributes)?;
    if *key.attributes() != attributes || key.attributes().wildcard_labels().next().is_some() {
        return Err(internal("a machine's key", &"its attributes differ from those requested"));
    }
    Ok(key)
}
