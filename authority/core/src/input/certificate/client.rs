//! The certificate of a Keyless client. Edge nodes know it by its fingerprint, so its issuer and names do not matter.

use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use super::pem;
use crate::digest::sha256;
use crate::problem::{Code, Problem};

/// The SHA-256 fingerprint of the first certificate of a PEM text, and its last valid second.
///
/// # Errors
/// The problems of a PEM text; `invalid-field` for a certificate that no edge node would accept at `now_s`.
pub fn of_client(text: &str, now_s: u64) -> Result<([u8; 32], u64), Problem> {
    let refused = |detail: &str| Problem::new(Code::InvalidField, detail).at("/certificate");
    let chain = pem::certificates(text).map_err(|error| error.problem())?;
    let der = chain.first().map_or(&[][..], Vec::as_slice);
    let Ok(([], certificate)) = X509Certificate::from_der(der) else {
        return Err(refused("`certificate` is not an X.509 certificate."));
    };
    if certificate.version() != X509Version::V3 {
        return Err(refused("`certificate` is not of X.509 version 3.").hint("Issue it again, with any extension."));
    }
    let not_after_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    if not_after_s < now_s {
        return Err(refused("`certificate` has expired."));
    }
    Ok((sha256(der), not_after_s))
}
