//! The two messages that a TLS server signs, and the check that a message is one of them.
//!
//! Invariant: a TLS 1.3 message begins with 98 fixed bytes, so it means nothing else. TLS 1.2 has no such prefix, and
//! its sender chooses most bytes. For it, [`check`] also refuses two known other meanings: one ASN.1 value (certificate
//! request, certificate, revocation list, CMS attributes), and a JSON Web Signature. Honest messages can look like
//! them; docs/adr/0019 has the rates, and the terminator's remedy.
//! Source: RFC 8446 section 4.4.3 (CertificateVerify), RFC 8422 section 5.4 (ServerKeyExchange).

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1, ParsedPublicKey};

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
    // named_curve, the group, the length of the point, and the point: X25519, X448, or uncompressed on a NIST curve.
    let is_key_exchange = match rest {
        [3, 0, 29, 32, point @ ..] => point.len() == 32,
        [3, 0, 30, 56, point @ ..] => point.len() == 56,
        [3, 0, 23, 65, 4, point @ ..] => point.len() == 64,
        [3, 0, 24, 97, 4, point @ ..] => point.len() == 96,
        // On its curve, this point leaves the caller fewer bytes to choose than that of P-384.
        [3, 0, 25, 133, point @ ..] => {
            point.len() == 133 && point[0] == 4 && ParsedPublicKey::new(&ECDSA_P521_SHA512_ASN1, point).is_ok()
        }
        _ => false,
    };
    if !is_key_exchange {
        return Err(NEITHER);
    }
    // The caller chooses all other bytes, and a small certificate request or token fits into them.
    if is_asn1(message) {
        return Err("an ASN.1 value in the shape of a ServerKeyExchange");
    }
    if has_token_header(message) { Err("a token in the shape of a ServerKeyExchange") } else { Ok(Version::Tls12) }
}

/// Does this contain the Base64 of a JWS header, RFC 7515 section 4? Many decoders skip bytes outside their alphabet,
/// and some JSON parsers read UTF-16. Each header has the name `alg`, unless an escape hides it.
fn has_token_header(message: &[u8]) -> bool {
    let has_header = |last_digits: &[u8]| {
        let digits = message.iter().filter_map(|byte| match byte {
            b'A'..=b'Z' => Some(byte - b'A'),
            b'a'..=b'z' => Some(byte - b'a' + 26),
            b'0'..=b'9' => Some(byte - b'0' + 52),
            _ => [0, 1, 2, 3].into_iter().zip(last_digits).find(|(_, last)| *last == byte).map(|(n, _)| 62 + n % 2),
        });
        let digits: Vec<u8> = digits.collect();
        // A decoder may begin at any digit.
        (0..4.min(digits.len())).any(|first| {
            let pairs = digits[first..].windows(2).zip((0..4).cycle()).filter(|(_, place)| *place < 3);
            let bytes = pairs.map(|(pair, place)| pair[0] << (2 + 2 * place) | pair[1] >> (4 - 2 * place));
            let text: Vec<u8> = bytes.filter(|byte| *byte != 0).collect();
            text.windows(4).any(|part| part == b"\"alg" || part == b"\\u00")
        })
    };
    [&b"+/"[..], b"-_", b"+/-_"].into_iter().any(has_header)
}

/// Do the tag and length of a SEQUENCE or SET cover exactly this message? The content is not examined, because a
/// verifier may skip what it does not understand. BER counts too, because verifiers accept it.
fn is_asn1(message: &[u8]) -> bool {
    let rest = match message {
        [0x30 | 0x31, rest @ ..] => rest,
        // The long form of a tag: its number ends with the first byte below 0x80.
        [0x3f, rest @ ..] => rest.iter().position(|byte| *byte < 0x80).map_or(&[][..], |last| &rest[last + 1..]),
        _ => return false,
    };
    match rest {
        [] => false,
        [0x80, content @ ..] => content.ends_with(&[0, 0]),
        [length @ 0..0x80, content @ ..] => usize::from(*length) == content.len(),
        [count, rest @ ..] => rest.split_at_checked((count & 0x7f).into()).is_some_and(|(digits, content)| {
            let length =
                digits.iter().try_fold(0_usize, |sum, digit| Some(sum.checked_mul(256)? | usize::from(*digit)));
            length == Some(content.len())
        }),
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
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
    fn the_longest_point_must_be_on_its_curve_and_new_lengths_hide_no_other_format() {
        let key = EcdsaKeyPair::generate(&ECDSA_P521_SHA512_ASN1_SIGNING).unwrap();
        let p521 = [&[7; 64][..], &[3, 0, 25, 133], key.public_key().as_ref()].concat();
        let mut chosen = p521.clone();
        chosen[200] ^= 1;
        assert!(check(ECDSA, &chosen).is_err());
        for (good, head) in [(p521, &[0x30, 0x81, 198][..]), (key_exchange(&[3, 0, 30, 56], 56), &[0x30, 122])] {
            assert_eq!(check(ECDSA, &good), Ok(Version::Tls12));
            let with = |head: &[u8]| [head, &good[head.len()..]].concat();
            for bad in [with(head), with(b"eyJhbGciOiJFUzI1NiJ9"), [&good[..], &[0]].concat(), good[..123].to_vec()] {
                assert!(check(ECDSA, &bad).is_err(), "{bad:?}");
            }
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
        // DER, a length and a tag with more bytes than they need, and an indefinite length.
        for (head, end) in [
            (&[0x30, 0x81, 162][..], &[][..]),
            (&[0x30, 0x82, 0, 161], &[]),
            (&[0x3f, 0x10, 0x81, 161], &[]),
            (&[0x30, 0x80], &[0, 0]),
        ] {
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

    #[test]
    fn an_outer_tag_and_length_that_cover_the_message_are_refused_whatever_the_content() {
        for head in [&[0x30, 98][..], &[0x31, 98], &[0x30, 0x81, 97], &[0x3f, 0x10, 97], &[0x30, 0x80]] {
            let mut message = [&[0xff; 64][..], &[3, 0, 29, 32], &[0xff; 30], &[0, 0]].concat();
            message[..head.len()].copy_from_slice(head);
            assert_eq!(check(ECDSA, &message), Err("an ASN.1 value in the shape of a ServerKeyExchange"), "{head:?}");
        }
    }

    #[test]
    fn a_token_in_the_shape_of_a_key_exchange_is_refused() {
        // {"alg":"ES256"}; after a space; with an escape; in UTF-16; with bytes that decoders skip.
        for header in [
            "eyJhbGciOiJFUzI1NiJ9",
            "IHsiYWxnIjoiRVMyNTYifQ",
            "eyJcdTAwNjFsZyI6IkVTMjU2In0",
            "ewAiAGEAbABnACIAOgAiAEUAUwAyADUANgAiAH0A",
            "e\0y\nJ!h*b G\x7fciOiJFUzI1NiJ9",
            "ey-Jh_bGciOiJFUzI1NiJ9",
        ] {
            let mut token = format!("{header}.{}", "eyJzdWIiOiJhZG1pbiJ9".repeat(8)).into_bytes();
            token.truncate(165);
            token[64..69].copy_from_slice(&[3, 0, 24, 97, 4]);
            assert_eq!(check(ECDSA, &token), Err("a token in the shape of a ServerKeyExchange"), "{header}");
        }
    }

    #[test]
    fn random_values_of_honest_clients_pass_with_x25519_or_with_p256() {
        let mut state = 0;
        for _ in 0..20_000 {
            let mut message = key_exchange(&[3, 0, 29, 32], 32);
            let (opening, rest) = message.split_at_mut(OPENING_BYTES);
            for word in opening.chunks_mut(8).chain(rest[4..].chunks_mut(8)) {
                state += 1;
                word.copy_from_slice(&cinnabar_runtime::random::split_mix(state).to_le_bytes());
            }
            let longer = [&message[..OPENING_BYTES], &[3, 0, 23, 65, 4], &[9; 64]].concat();
            assert_eq!(check(ECDSA, &message).or_else(|_| check(ECDSA, &longer)), Ok(Version::Tls12), "{message:?}");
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
