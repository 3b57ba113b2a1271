//! Refused certificates in an operator's words: the owner, the reason, and both times where the clock decides.
//!
//! Flow: [`Tls::channel`] explains a server's certificate that is refused here, and each [`ClientIo`](super::ClientIo)
//! the alert of a server that refuses ours. [`certificate_rejection`] finds either text in the error of a call.
//! Invariant: a text contains nothing that the peer wrote.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError};
use tonic::Status;

use super::Tls;
use super::verify::VerifyError;
use crate::env::Clock;
use crate::timestamp::rfc3339;

/// The message for the owner of a revoked certificate.
pub const REVOKED: &str = "this certificate was revoked: issue another one";
/// Begins every explanation. HTTP/2 keeps only the text of an error that ended its connection.
const MARK: &str = "certificate refused: ";

/// The error of a handshake with its explanation.
#[derive(Debug, thiserror::Error)]
#[error("{MARK}{text}")]
struct Explained {
    text: String,
    source: rustls::Error,
}

/// Reason why one side's certificate ended a call; none when the call failed for another reason. A status that the peer
/// sent has no source, so it never gives a reason here.
#[must_use]
pub fn certificate_rejection(status: &Status) -> Option<String> {
    let mut texts = successors(status.source(), |error: &&dyn Error| (*error).source()).map(ToString::to_string);
    texts.find_map(|text| text.split_once(MARK).map(|(_, explained)| explained.to_owned()))
}

/// Reason why the certificate of the server at an address is refused; none when the handshake failed for another
/// reason. `trusted` names the file of the authorities that are trusted.
#[must_use]
pub fn server_rejection(error: &io::Error, address: &str, trusted: &str) -> Option<String> {
    let error = tls_error(error)?;
    let rustls::Error::InvalidCertificate(fault) = error else { return None };
    Some(match (fault, VerifyError::of_handshake(error)) {
        // An invalid signature: the CA has the same name but a different key.
        (CertificateError::UnknownIssuer | CertificateError::BadSignature, _) => {
            format!("{address} has a certificate not issued by a CA in {trusted}: is it the right CA?")
        }
        (_, Some(fault)) => format!("{address}: {}", text(&fault)),
        // The library's own name of the fault, which it gives in no other way.
        (CertificateError::Other(fault), None) if format!("{fault:?}").contains("CaUsedAsEndEntity") => format!(
            "{address} has a CA certificate instead of a server certificate: make another one; `openssl req -x509` \
             needs `-addext basicConstraints=critical,CA:FALSE`"
        ),
        (fault, None) => format!("{address}: {fault}"),
    })
}

/// Do two texts describe the same fault at two times? A persistent fault is logged once.
#[must_use]
pub fn is_same_fault(one: &str, other: &str) -> bool {
    let words = |text| str::split(text, |letter: char| letter.is_ascii_digit()).filter(|part| !part.is_empty());
    words(one).eq(words(other))
}

/// The TLS error inside a connection's error.
pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    let inner = error.get_ref()?;
    inner.downcast_ref().or_else(|| inner.downcast_ref::<Explained>().map(|explained| &explained.source))
}

/// The text for a refused certificate: times are by this machine's clock.
pub(super) fn text(fault: &VerifyError) -> String {
    match fault {
        VerifyError::Expired { .. } | VerifyError::NotYetValid { .. } => format!("{fault} by this machine's clock"),
        other => other.to_string(),
    }
}

fn explained(error: io::Error, text: String) -> io::Error {
    match tls_error(&error).cloned() {
        Some(source) => io::Error::new(error.kind(), Explained { text, source }),
        None => error,
    }
}

impl Tls {
    /// Explains why a server's certificate is refused.
    pub(super) fn explain(&self, address: &str, error: io::Error) -> io::Error {
        match server_rejection(&error, address, &self.files.ca.display().to_string()) {
            Some(text) => explained(error, text),
            None => error,
        }
    }

    /// Our certificate, as this server may refuse it.
    pub(super) fn presented(&self, address: &str) -> Presented {
        Presented {
            to: address.to_owned(),
            path: self.files.cert.clone(),
            not_after_s: self.not_after_s(),
            clock: Arc::clone(&self.clock),
        }
    }
}

/// Our certificate, as it was presented to one server.
#[derive(derive_more::Debug)]
#[debug("Presented({} to {})", self.path.display(), self.to)]
pub(super) struct Presented {
    to: String,
    path: PathBuf,
    not_after_s: u64,
    clock: Arc<dyn Clock>,
}

impl Presented {
    /// Explains an alert by which the server refused it: in TLS 1.3 that is an error of the first read.
    pub(super) fn explain(&self, error: io::Error) -> io::Error {
        use AlertDescription as Alert;
        let Some(rustls::Error::AlertReceived(alert)) = tls_error(&error) else { return error };
        let (to, path) = (&self.to, self.path.display());
        let text = match alert {
            Alert::CertificateRevoked => REVOKED.to_owned(),
            Alert::CertificateExpired => {
                let (end, now) = (rfc3339(self.not_after_s), rfc3339(self.clock.unix_ms() / 1000));
                format!(
                    "{to} says that {path} is not valid now. It is valid until {end}; this machine's clock says {now}"
                )
            }
            Alert::UnknownCA => format!("{to} does not trust the authority that issued {path}"),
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::UnsupportedCertificate => {
                format!("{to} does not accept {path}; its log says why")
            }
            _ => return error,
        };
        explained(error, text)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::OtherError;

    use super::*;

    #[test]
    fn the_error_for_serving_a_ca_certificate_explains_the_fix() {
        let fault = CertificateError::Other(OtherError(Arc::new(webpki::Error::CaUsedAsEndEntity)));
        let error = io::Error::new(io::ErrorKind::InvalidData, rustls::Error::InvalidCertificate(fault));
        let rejection = server_rejection(&error, "keys.example:443", "web.pem").unwrap();
        assert!(rejection.contains("basicConstraints=critical,CA:FALSE"), "{rejection}");
    }
}
