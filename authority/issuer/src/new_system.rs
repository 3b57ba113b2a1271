//! Creation of a new system: its secrets, sealed separately, in one directory for each process of the authority.

use std::path::Path;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::{OperatorPublicKey, PassphraseCost, Recipient};
use cinnabar_authority_api::records::Mode;
use cinnabar_key_storage::control::IssuedPem;
use cinnabar_key_storage::creation::Creation;
use cinnabar_key_storage::directories;
use cinnabar_key_storage::opening::EncodedSecret;
use cinnabar_runtime::pki::Validity;
use cinnabar_runtime::{ClusterId, Env};

use crate::approvals::Approvals;
use crate::audit::{AUDIT_FILE, Audit};
use crate::issue::issue_by;
use crate::key_storage::{CaSource, KeyStorage, KeyStorageError, NewKeyStorage, NewSystem};
use crate::limits::CA_DAYS;

/// The passphrases and operators' keys that open the secrets of a new system.
pub struct Openers<'a> {
    /// The passphrase of the record-signing key.
    pub records: &'a SecretBytes,
    /// The passphrase of the CA key.
    pub ca: &'a SecretBytes,
    /// The passphrase of the system secret keys.
    pub system: &'a SecretBytes,
    /// Operators' keys that open all of them.
    pub operators: &'a [OperatorPublicKey],
}

/// Creates the secrets of a new system in the directories `issuer` and `serve` of `dir`, which is new or empty. Without
/// an `existing` CA, the cluster gets a new one.
///
/// # Errors
/// As [`KeyStorage::init`].
pub fn make(
    dir: &Path,
    cluster: &ClusterId,
    mode: Mode,
    existing: Option<CaSource<'_>>,
    openers: &Openers<'_>,
    env: &Env,
) -> Result<NewKeyStorage, KeyStorageError> {
    // A demonstration protects nothing, and tests create many of them.
    let cost = if mode == Mode::Demo { PassphraseCost::LEAST } else { PassphraseCost::default() };
    let recipients = |passphrase| {
        let operators = openers.operators.iter().map(|key| Recipient::Operator(*key));
        std::iter::once(Recipient::Passphrase { passphrase, cost }).chain(operators).collect::<Vec<_>>()
    };
    let [records, ca, system] = [openers.records, openers.ca, openers.system].map(recipients);
    let fresh_ca = CaSource::New(Validity::days(CA_DAYS, env.clock.unix_ms()));
    let ca_source = existing.unwrap_or(fresh_ca);
    let new = NewSystem { cluster, mode, ca_source, ca: &ca, records: &records, system: &system };
    let fresh = KeyStorage::init(dir, &new, &*env.rng, env.clock.clone())?;
    let issuer = directories::issuer(dir);
    let settled = Approvals::default().over(&issuer);
    settled.map_err(|source| KeyStorageError::File { path: issuer, source })?;
    Ok(fresh)
}

/// Creates a production system, and issues its first certificates while the CA's key is in memory.
///
/// # Errors
/// Message for the operator.
pub fn create(creation: &Creation, env: &Env) -> Result<Vec<IssuedPem>, String> {
    let Creation { cluster, dir, .. } = creation;
    let operators = creation.operators.iter().map(|text| text.parse::<OperatorPublicKey>());
    let operators = operators.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
    let (first, other) =
        (creation.passphrase.to_secret(), creation.system_passphrase.as_ref().map(EncodedSecret::to_secret));
    let openers =
        Openers { records: &first, ca: &first, system: other.as_ref().unwrap_or(&first), operators: &operators };
    let fresh = make(dir, cluster, Mode::Production, None, &openers, env).map_err(|error| error.to_string())?;
    let audit = Audit::open(&directories::issuer(dir).join(AUDIT_FILE), cluster, env.clock.clone());
    let audit = audit.map_err(|error| error.to_string())?;
    creation.certificates.iter().map(|wanted| issue_by(&fresh.ca, &audit, "local user", wanted, env)).collect()
}
