//! Attribute keys for machines while no operator is present, such as at night: the issuer makes them with a credential
//! from the system, within limits.
//!
//! Invariant: the credential makes machines' attribute keys and nothing else. It is used for one key at a time, only
//! while no operator has opened the system secret keys, and never opens these for other calls. It belongs to no person,
//! so it cannot approve anything.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cinnabar_abe::seal::{OperatorPublicKey, OperatorSecretKey};
use cinnabar_authority_api::Generation;
use cinnabar_key_storage::calls::PublicKeyDigest;
use cinnabar_key_storage::passphrase::{CREDENTIALS, Source};
use cinnabar_runtime::process::config;
use cinnabar_runtime::{Clock, ProcessError};

use super::Hourly;
use crate::config::UnattendedConfig;
use crate::digest::sha256;
use crate::key_storage::KeyStorage;
use crate::problem::Problem;

/// The issuer's credential, with its limits.
pub struct Unattended {
    key: Arc<OperatorSecretKey>,
    issued: Hourly,
    alarm: u32,
}

impl Unattended {
    /// Reads the credential, if one is configured.
    ///
    /// # Errors
    /// [`ProcessError`] if the file is missing, if others can read it, or if it is not an operator's key.
    pub fn read(conf: &UnattendedConfig, clock: &dyn Clock) -> Result<Option<Self>, ProcessError> {
        if conf.credential.as_os_str().is_empty() {
            return Ok(None);
        }
        let wrong = |error: String| config(format!("unattended.credential: {error}"));
        let directory = std::env::var_os(CREDENTIALS).map(PathBuf::from);
        let path = place(&conf.credential, directory.as_deref()).map_err(wrong)?;
        let text = Source::File(path).read("the credential").map_err(|error| wrong(error.to_string()))?;
        let key = OperatorSecretKey::from_text(&text).map_err(|error| wrong(error.to_string()))?;
        Ok(Some(Self::new(key, conf, clock)))
    }

    /// Issues keys with this credential, within the configured limits.
    pub fn new(key: OperatorSecretKey, conf: &UnattendedConfig, clock: &dyn Clock) -> Self {
        let issued = Hourly::new("unattended.machine_keys", conf.machine_keys, clock);
        Self { key: Arc::new(key), issued, alarm: conf.alarm }
    }

    /// The credential.
    pub fn key(&self) -> Arc<OperatorSecretKey> {
        self.key.clone()
    }

    /// Its public half.
    pub fn public_key(&self) -> OperatorPublicKey {
        self.key.public_key()
    }

    /// The generations for which it can issue keys. Reads the directory.
    pub fn generations(&self, key_storage: &KeyStorage) -> Vec<(Generation, PublicKeyDigest)> {
        key_storage.sealed_to(self.public_key(), sha256)
    }

    /// Counts an issued key.
    ///
    /// # Errors
    /// `rate-limited` above the hour's limit.
    pub fn count(&self, clock: &dyn Clock) -> Result<(), Problem> {
        let issued = self.issued.count(clock)?;
        if issued == self.alarm.saturating_add(1) {
            tracing::error!(
                issued,
                "more machines than expected got keys while no operator had opened the system keys"
            );
        }
        Ok(())
    }

    /// Were more keys issued within the hour than the operator expects?
    pub fn is_above(&self, clock: &dyn Clock) -> bool {
        self.issued.so_far(clock) > self.alarm
    }
}

/// Path of the credential. A name without a directory means one of the credentials that systemd provides.
fn place(credential: &Path, directory: Option<&Path>) -> Result<PathBuf, String> {
    if credential.components().count() > 1 {
        return Ok(credential.to_owned());
    }
    let name = credential.display();
    let directory =
        directory.ok_or_else(|| format!("`{name}`: ${CREDENTIALS} is not set: write a path, or start it by systemd"));
    directory.map(|directory| directory.join(credential))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_the_systems_and_a_path_is_a_path() {
        let directory = Path::new("/run/credentials/issuer");
        assert_eq!(place("night".as_ref(), Some(directory)).unwrap(), directory.join("night"));
        assert_eq!(place("/etc/night".as_ref(), Some(directory)).unwrap(), Path::new("/etc/night"));
        assert!(place("night".as_ref(), None).unwrap_err().contains(CREDENTIALS));
    }
}
