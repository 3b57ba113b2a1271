//! A checked request for a signature.
//!
//! Invariant: this is the only conversion from a message to a [`SignRequest`]. It checks that the digest has the length
//! that the scheme requires, before any key is looked up.

use std::time::Duration;

use bytes::Bytes;

use crate::limits::{BUDGET_DEFAULT, BUDGET_MAX, INPUT_BYTES_MAX, SPKI_SHA256_BYTES, TRACEPARENT_BYTES};
pub use crate::proto::sign_request::Input;
use crate::rejection::{Rejection, RejectionCode};
use crate::scheme::Scheme;
use crate::{handshake, proto};

impl Input {
    /// The message that a TLS 1.3 server signs for a transcript hash of 32 or 48 bytes.
    pub fn certificate_verify(transcript_hash: &[u8]) -> Self {
        Self::Message(handshake::certificate_verify(transcript_hash).into())
    }
}

/// A checked request. Only the length of names is checked here; the code that looks them up parses them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignRequest {
    /// Id that the answer repeats.
    pub id: u64,
    /// The certificate's zone.
    pub zone: String,
    /// The certificate's id.
    pub certificate: String,
    /// SHA-256 of the SubjectPublicKeyInfo that the TLS client received.
    pub spki_sha256: [u8; SPKI_SHA256_BYTES],
    /// The signature scheme.
    pub scheme: Scheme,
    /// The data to sign: a digest with the length of the scheme's hash, or a message of at most 16 KiB. Nodes sign a
    /// digest only for a Keyless client, and a message if it passes [`handshake::check`].
    pub input: Input,
    /// Id of the Keyless client for which an edge node asks. Local services must leave it out.
    pub client: Option<String>,
    /// Time that remains until the caller's deadline.
    pub budget: Duration,
    /// W3C Trace Context; empty for none.
    pub traceparent: String,
}

impl SignRequest {
    /// A request with the default budget, without a client and a trace.
    pub fn new(zone: String, certificate: String, spki_sha256: [u8; 32], scheme: Scheme, input: Input) -> Self {
        let (budget, traceparent) = (BUDGET_DEFAULT, String::new());
        Self { id: 0, zone, certificate, spki_sha256, scheme, input, client: None, budget, traceparent }
    }
}

/// Maximum length of a zone's name, in bytes.
const ZONE_BYTES_MAX: usize = 63;
/// Length of a certificate's id, in bytes.
const CERTIFICATE_BYTES: usize = 32;

fn malformed(message: impl Into<String>) -> Rejection {
    Rejection::new(RejectionCode::Malformed, message)
}

fn bad_scheme(message: impl Into<String>) -> Rejection {
    Rejection::new(RejectionCode::BadScheme, message)
}

fn input(scheme: Scheme, input: Option<Input>) -> Result<Input, Rejection> {
    match input.ok_or_else(|| malformed("neither digest nor message"))? {
        Input::Digest(digest) => match scheme.hash().bytes() {
            Some(bytes) if bytes == digest.len() => Ok(Input::Digest(digest)),
            Some(bytes) => Err(bad_scheme(format!("digest: {} bytes, {scheme} takes {bytes}", digest.len()))),
            None => Err(bad_scheme(format!("digest: {scheme} signs the message itself"))),
        },
        Input::Message(message) if message.len() <= INPUT_BYTES_MAX => Ok(Input::Message(message)),
        Input::Message(message) => {
            Err(malformed(format!("message: {} bytes, at most {INPUT_BYTES_MAX}", message.len())))
        }
    }
}

impl TryFrom<proto::SignRequest> for SignRequest {
    type Error = Rejection;

    fn try_from(message: proto::SignRequest) -> Result<Self, Rejection> {
        let scheme = Scheme::from_code(message.scheme)
            .ok_or_else(|| bad_scheme(format!("scheme: {:#06x} is not supported", message.scheme)))?;
        if message.zone.is_empty() || message.zone.len() > ZONE_BYTES_MAX {
            return Err(malformed("zone: 1 to 63 characters"));
        }
        if message.certificate.len() != CERTIFICATE_BYTES {
            return Err(malformed("certificate: 32 hexadecimal digits"));
        }
        if ![0, CERTIFICATE_BYTES].contains(&message.client.len()) {
            return Err(malformed("client: 32 hexadecimal digits"));
        }
        let spki_sha256 = message.spki_sha256.as_ref().try_into().map_err(|_| malformed("spki_sha256: 32 bytes"))?;
        let traceparent = message.traceparent;
        if !traceparent.is_empty() && !is_traceparent(&traceparent) {
            return Err(malformed("traceparent: not valid W3C Trace Context"));
        }
        let budget = match message.budget_ms {
            0 => BUDGET_DEFAULT,
            ms => Duration::from_millis(ms.into()).min(BUDGET_MAX),
        };
        Ok(Self {
            id: message.id,
            zone: message.zone,
            certificate: message.certificate,
            spki_sha256,
            scheme,
            input: input(scheme, message.input)?,
            client: Some(message.client).filter(|client| !client.is_empty()),
            budget,
            traceparent,
        })
    }
}

impl From<SignRequest> for proto::SignRequest {
    fn from(request: SignRequest) -> Self {
        Self {
            id: request.id,
            zone: request.zone,
            certificate: request.certificate,
            spki_sha256: Bytes::copy_from_slice(&request.spki_sha256),
            scheme: request.scheme.code().into(),
            input: Some(request.input),
            relay: None,
            client: request.client.unwrap_or_default(),
            // At least 1: 0 would mean the default budget.
            budget_ms: u32::try_from(request.budget.as_millis()).unwrap_or(u32::MAX).max(1),
            traceparent: request.traceparent,
        }
    }
}

/// Is this a `traceparent`: `00-<32 hex>-<16 hex>-<2 hex>`, W3C Trace Context section 3.2.2? Later versions may be
/// longer and are not accepted.
pub(crate) fn is_traceparent(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.len() == TRACEPARENT_BYTES
        && bytes.iter().enumerate().all(|(n, byte)| match n {
            2 | 35 | 52 => *byte == b'-',
            _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
        })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message() -> proto::SignRequest {
        proto::SignRequest {
            id: 7,
            zone: "shop".to_owned(),
            certificate: "00112233445566778899aabbccddeeff".to_owned(),
            spki_sha256: Bytes::from_static(&[1; 32]),
            scheme: Scheme::RsaPssRsaeSha384.code().into(),
            input: Some(proto::sign_request::Input::Digest(Bytes::from_static(&[2; 48]))),
            relay: None,
            client: "ffeeddccbbaa99887766554433221100".to_owned(),
            budget_ms: 1500,
            traceparent: "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned(),
        }
    }

    #[test]
    fn a_request_within_its_bounds_reads_back() {
        let request = SignRequest::try_from(message()).unwrap();
        assert_eq!(request.budget, Duration::from_millis(1500));
        assert_eq!(proto::SignRequest::from(request), message());
        let none = SignRequest::try_from(proto::SignRequest { budget_ms: 0, ..message() }).unwrap();
        assert_eq!(none.budget, BUDGET_DEFAULT);
    }

    #[test]
    fn a_request_out_of_bounds_is_refused_and_the_field_named() {
        use proto::sign_request::Input::{Digest, Message};
        let code = |change: &dyn Fn(&mut proto::SignRequest)| {
            let mut changed = message();
            change(&mut changed);
            SignRequest::try_from(changed).unwrap_err().code
        };
        for bytes in [0, 32, 47, 49, 64] {
            let digest = Bytes::from(vec![0; bytes]);
            assert_eq!(code(&|m| m.input = Some(Digest(digest.clone()))), RejectionCode::BadScheme, "{bytes}");
        }
        assert_eq!(code(&|m| m.scheme = Scheme::Ed25519.code().into()), RejectionCode::BadScheme);
        assert_eq!(code(&|m| m.scheme = 0x0201), RejectionCode::BadScheme);
        assert_eq!(code(&|m| m.input = None), RejectionCode::Malformed);
        assert_eq!(code(&|m| m.input = Some(Message(vec![0; INPUT_BYTES_MAX + 1].into()))), RejectionCode::Malformed);
        assert_eq!(code(&|m| m.zone.clear()), RejectionCode::Malformed);
        assert_eq!(code(&|m| m.certificate.push('0')), RejectionCode::Malformed);
        assert_eq!(code(&|m| m.spki_sha256 = Bytes::from_static(&[0; 31])), RejectionCode::Malformed);
        assert_eq!(code(&|m| m.traceparent.push('0')), RejectionCode::Malformed);
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_request_or_a_rejection(bytes: Vec<u8>) {
            if let Ok(message) = <proto::SignRequest as prost::Message>::decode(bytes.as_slice()) {
                let _ = SignRequest::try_from(message);
            }
        }
    }
}
