//! The two messages that a TLS server signs, and the check that a message is one of them.
//!
//! Invariant: a message that passes [`check`] is no token in text form, no ASN.1 value (certificate request,
//! certificate, revocation list, CMS attributes), and no message of a TLS client.
//! Source: RFC 8446 section 4.4.3 (CertificateVerify), RFC 8422 section 5.4 (ServerKeyExchange).

use crate::scheme::Scheme;

/// The text between the 64 spaces and the transcript hash of a TLS 1.3 server.
const CONTEXT: &[u8] = b"TLS 1.3, server CertificateVerify\0";
/// Length of the spaces in TLS 1.3, and of both random values in TLS 1.2, in bytes.
const OPENING_BYTES: usize = 64;

/// The TLS version of a signed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// A ServerKeyExchange.
    Tls12,
    /// A CertificateVerify.
    Tls13,
}

/// The message that a TLS 1.3 server signs for a transcript hash of 32 or 48 bytes.
pub fn certificate_verify(transcript_hash: &[u8]) -> Vec<u8> {
    [&[b' '; OPENING_BYTES][..], CONTEXT, transcript_hash].concat()
}

/// Checks that a TLS server would sign this message with this scheme.
///
/// # Errors
/// The reason why it would not.
pub fn check(scheme: Scheme, message: &[u8]) -> Result<Version, &'static str> {
    const NEITHER: &str = "neither a TLS 1.3 CertificateVerify nor a TLS 1.2 ServerKeyExchange of a server";
    let (opening, rest) = message.split_at_checked(OPENING_BYTES).ok_or(NEITHER)?;
    if let Some(hash) = rest.strip_prefix(CONTEXT) {
        if opening.iter().any(|byte| *byte != b' ') || !matches!(hash.len(), 32 | 48) {
            return Err(NEITHER);
        }
        let is_pkcs1 = matches!(scheme, Scheme::RsaPkcs1Sha256 | Scheme::RsaPkcs1Sha384 | Scheme::RsaPkcs1Sha512);
        return if is_pkcs1 { Err("TLS 1.3 does not sign with PKCS #1 v1.5") } else { Ok(Version::Tls13) };
    }
    // named_curve, the group, the length of the point, and the point: X25519, or uncompressed on P-256 or P-384.
    let is_key_exchange = match rest {
        [3, 0, 29, 32, point @ ..] => point.len() == 32,
        [3, 0, 23, 65, 4, point @ ..] => point.len() == 64,
        [3, 0, 24, 97, 4, point @ ..] => point.len() == 96,
        _ => false,
    };
    if !is_key_exchange {
        return Err(NEITHER);
    }
    // The caller chooses all other bytes, and a small certificate request fits into them.
    if is_asn1(message) { Err("an ASN.1 value in the shape of a ServerKeyExchange") } else { Ok(Version::Tls12) }
}

/// Is this exactly one SEQUENCE or SET, filled with values? BER counts too, because verifiers accept it. About one in
/// ten million random values of honest TLS 1.2 clients gives such a message.
fn is_asn1(message: &[u8]) -> bool {
    let Some((mut content, [])) = value(message).filter(|_| matches!(message[0], 0x30 | 0x31)) else { return false };
    while let Some((_, rest)) = value(content) {
        content = rest;
    }
    content.is_empty()
}

/// The content of the first BER value, and the bytes after this value. The length of a ServerKeyExchange, at most 165
/// bytes, limits the recursion.
fn value(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (tag, mut rest) = bytes.split_first()?;
    if tag & 0x1f == 0x1f {
        // The number of the tag continues in the next bytes.
        rest = &rest[rest.iter().position(|byte| byte & 0x80 == 0)? + 1..];
    }
    match rest.split_first()? {
        (0x80, content) => {
            let mut rest = content;
            while !rest.starts_with(&[0, 0]) {
                rest = value(rest)?.1;
            }
            Some((&content[..content.len() - rest.len()], &rest[2..]))
        }
        (&length @ ..0x80, rest) => rest.split_at_checked(length.into()),
        (count, rest) => {
            let (digits, rest) = rest.split_at_checked((count & 0x7f).into())?;
            let length =
                digits.iter().try_fold(0_usize, |sum, digit| Some(sum.checked_mul(256)? | usize::from(*digit)));
            rest.split_at_checked(length?)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ECDSA: Scheme = Scheme::EcdsaSecp256r1Sha256;

    fn key_exchange(params: &[u8], point_bytes: usize) -> Vec<u8> {
        [&[7; 64][..], params, &vec![9; point_bytes]].concat()
    }

    #[test]
    fn messages_of_a_server_pass() {
        for bytes in [32, 48] {
            assert_eq!(check(Scheme::RsaPssRsaeSha256, &certificate_verify(&vec![1; bytes])), Ok(Version::Tls13));
        }
        for (params, bytes) in [(&[3, 0, 29, 32][..], 32), (&[3, 0, 23, 65, 4], 64), (&[3, 0, 24, 97, 4], 96)] {
            assert_eq!(check(Scheme::RsaPkcs1Sha256, &key_exchange(params, bytes)), Ok(Version::Tls12));
        }
    }

    #[test]
    fn similar_messages_are_refused() {
        let good = certificate_verify(&[1; 32]);
        let client = [&[b' '; 64][..], b"TLS 1.3, client CertificateVerify\0", &[1; 32]].concat();
        let delegation = [&[b' '; 64][..], b"TLS, server delegated credentials\0", &[1; 32]].concat();
        let opening = [b"x", &good[1..]].concat();
        let (long, explicit) = (key_exchange(&[3, 0, 29, 32], 33), key_exchange(&[1, 0, 29, 32], 32));
        let compressed = key_exchange(&[3, 0, 23, 65, 2], 64);
        for bad in [vec![], client, delegation, opening, certificate_verify(&[1; 64]), long, explicit, compressed] {
            assert!(check(ECDSA, &bad).is_err(), "{bad:?}");
        }
        assert!(check(Scheme::RsaPkcs1Sha256, &good).is_err());
    }

    #[test]
    fn a_certificate_request_in_the_shape_of_a_key_exchange_is_refused() {
        // DER, a length with more bytes than it needs, and an indefinite length.
        for (head, end) in [(&[0x30, 0x81, 162][..], &[][..]), (&[0x30, 0x82, 0, 161], &[]), (&[0x30, 0x80], &[0, 0])] {
            // Version, a name that contains the bytes of the group, a P-256 public key of 91 bytes, no attributes.
            let name = u8::try_from(165 - head.len() - 3 - 2 - 91 - 2 - end.len()).unwrap();
            let mut request =
                [head, &[2, 1, 0, 0x30, name], &vec![b'a'; name.into()], &[0x30, 89], &[5; 89], &[0xa0, 0], end]
                    .concat();
            request[64..69].copy_from_slice(&[3, 0, 24, 97, 4]);
            assert_eq!(check(ECDSA, &request), Err("an ASN.1 value in the shape of a ServerKeyExchange"));
            request[0] = 0x29;
            assert_eq!(check(ECDSA, &request), Ok(Version::Tls12), "only its first byte gives it away");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_cause_a_panic(mut message in prop::collection::vec(prop_oneof![Just(0x80), Just(0), any::<u8>()], 100)) {
            message[0] = 0x30;
            message[64..68].copy_from_slice(&[3, 0, 29, 32]);
            let _ = check(ECDSA, &message);
        }
    }
}
