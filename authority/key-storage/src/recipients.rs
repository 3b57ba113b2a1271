//! Recipients of the sealed keys: lists them, and changes them without a rotation, for example when an operator leaves.

use cinnabar_abe::seal::{OperatorPublicKey, PassphraseCost, Recipient};
use serde::{Deserialize, Serialize};

use crate::audit::{Audit, Entry};
use crate::directory::{KeyDirectory, KeyStorageError, Opener, Secret};
use crate::opening::{Credential, EncodedSecret};

/// Selection of sealed keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum KeySelection {
    /// The key of the cluster's CA.
    Ca,
    /// The key that signs records.
    Records,
    /// The system secret keys, of all generations.
    System,
}

/// New recipients of keys, which replace all present ones.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewRecipients {
    /// The keys.
    pub which: KeySelection,
    /// Texts of operators' public keys.
    pub operators: Vec<String>,
    /// A passphrase.
    pub passphrase: Option<EncodedSecret>,
}

/// The keys in this directory, each with its recipients.
///
/// # Errors
/// Message for the operator.
pub fn list(key_storage: &KeyDirectory) -> Result<Vec<(Secret, String)>, String> {
    let all = [KeySelection::Ca, KeySelection::Records, KeySelection::System].map(|which| secrets(key_storage, which));
    let all = all.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    let known = all.into_iter().filter(|secret| key_storage.has(*secret)).map(|secret| {
        let recipients = key_storage.recipients(secret).map_err(|error| error.to_string())?;
        Ok((secret, recipients.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")))
    });
    known.collect()
}

/// Seals keys to other recipients with `seal`, after writing that to the audit log. Copies of the old files still open
/// for the old recipients. Blocks.
///
/// # Errors
/// Message for the operator; files after the failed one are unchanged.
pub fn change(
    key_storage: &KeyDirectory,
    audit: &Audit,
    actor: &str,
    with: &Credential,
    wanted: &NewRecipients,
    seal: impl Fn(Secret, Opener<'_>, &[Recipient<'_>]) -> Result<(), KeyStorageError>,
) -> Result<(), String> {
    let operators = wanted.operators.iter().map(|text| text.parse::<OperatorPublicKey>());
    let operators = operators.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
    let passphrase = wanted.passphrase.as_ref().map(EncodedSecret::to_secret);
    let mut names: Vec<String> = operators.iter().map(|key| format!("operator key {}", key.fingerprint())).collect();
    names.extend(passphrase.as_ref().map(|_| "passphrase".to_owned()));
    if names.is_empty() {
        return Err("specify the recipients: --to-operator-key or --to-passphrase-file".to_owned());
    }
    let cost = PassphraseCost::default();
    let recipients: Vec<Recipient<'_>> = operators.iter().map(|key| Recipient::Operator(*key)).collect();
    let passphrase = passphrase.iter().map(|passphrase| Recipient::Passphrase { passphrase, cost });
    let recipients: Vec<Recipient<'_>> = recipients.into_iter().chain(passphrase).collect();
    let secrets = secrets(key_storage, wanted.which)?;
    with.open(|opener| {
        for secret in secrets {
            let (subject, to) = (secret.to_string(), names.join(", "));
            let entry = Entry { actor, action: "seal to others", subject: &subject, details: &[("to", to.as_str())] };
            audit.append(&entry).map_err(|error| error.to_string())?;
            seal(secret, opener, &recipients).map_err(|error| error.to_string())?;
        }
        Ok(())
    })
}

fn secrets(key_storage: &KeyDirectory, which: KeySelection) -> Result<Vec<Secret>, String> {
    Ok(match which {
        KeySelection::Ca => vec![Secret::Ca],
        KeySelection::Records => vec![Secret::Records],
        KeySelection::System => {
            let generations = key_storage.generations().map_err(|error| error.to_string())?;
            generations.into_iter().map(Secret::System).collect()
        }
    })
}
