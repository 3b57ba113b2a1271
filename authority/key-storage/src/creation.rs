//! The request for a new system, which `cinnabar-authority bootstrap` sends to `cinnabar-issuer create`.
//!
//! Flow: one JSON value on the child process's standard input, and one on its standard output: the certificates, in
//! the order of the request. Invariant: the new system's keys exist only in the child. Both values contain secrets, so
//! they are written without a buffer, and read into one that never grows and is wiped.

use std::io::{self, Read};
use std::path::PathBuf;

use cinnabar_runtime::ClusterId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::control::CertificateSpec;
use crate::opening::EncodedSecret;

/// Largest request or response in bytes: some thousand certificates with their keys.
const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A production system with a new CA, and its first certificates.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Creation {
    /// The cluster.
    pub cluster: ClusterId,
    /// The directory for the sealed keys; new or empty.
    pub dir: PathBuf,
    /// The passphrase of the record-signing key and the CA's key.
    pub passphrase: EncodedSecret,
    /// The passphrase of the system secret keys; by default the same.
    pub system_passphrase: Option<EncodedSecret>,
    /// Texts of operators' public keys that open all of them.
    pub operators: Vec<String>,
    /// The certificates to issue.
    pub certificates: Vec<CertificateSpec>,
}

/// Reads a request or a response, up to the end of the input.
///
/// # Errors
/// Errors of the operating system; `InvalidData` or `UnexpectedEof` for a malformed or oversized message.
pub fn read<T: DeserializeOwned>(input: impl Read) -> io::Result<T> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(MESSAGE_BYTES_MAX + 1));
    input.take(MESSAGE_BYTES_MAX as u64).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}
