//! The file of one certificate: its chain, and a stub in place of its private key. docs/formats.md has the format.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use base64ct::{Base64, Encoding};
use cinnabar_authority_api::{CertId, Hostname, ZoneId};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use pkcs8::SubjectPublicKeyInfoRef;
use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{self, Decode, Encode, Tag};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Bytes of a path that are percent-encoded in a URI.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
/// Bytes of DER in one line of PEM, RFC 7468 section 2.
const LINE_BYTES: usize = 48;
/// Signatures with MD2, MD5 and SHA-1.
const WEAK: [&str; 6] = [
    "1.2.840.113549.1.1.2",
    "1.2.840.113549.1.1.4",
    "1.2.840.113549.1.1.5",
    "1.3.14.3.2.29",
    "1.2.840.10040.4.3",
    "1.2.840.10045.4.1",
];

/// The chain and the stub, in PEM. The error is the reason why the leaf cannot be read.
pub fn pem(zone: &ZoneId, id: &CertId, chain: &[impl AsRef<[u8]>], socket: &Path) -> Result<String, String> {
    let leaf = chain.first().ok_or("the chain is empty")?;
    let (_, leaf) = X509Certificate::from_der(leaf.as_ref()).map_err(|error| error.to_string())?;
    let uri = format!("cinnabar:{zone}/{id}?socket={}", percent_encode(socket.as_os_str().as_bytes(), RESERVED));
    let stub = stub(&uri, leaf.public_key().raw).map_err(|error| error.to_string())?;
    // OpenSSL would refuse the whole chain for an old cross-certificate at its end, which no client needs.
    let chain = match chain {
        [needed @ .., last] if !needed.is_empty() && has_weak_signature(last.as_ref()) => needed,
        _ => chain,
    };
    let chain: String = chain.iter().map(|certificate| block("CERTIFICATE", certificate.as_ref())).collect();
    Ok(chain + &block("PRIVATE KEY", &stub))
}

fn has_weak_signature(certificate: &[u8]) -> bool {
    X509Certificate::from_der(certificate)
        .is_ok_and(|(_, found)| WEAK.contains(&found.signature_algorithm.algorithm.to_id_string().as_str()))
}

/// The DNS names of a chain's leaf.
pub fn hostnames(chain: &[impl AsRef<[u8]>]) -> Option<Vec<Hostname>> {
    let (_, leaf) = X509Certificate::from_der(chain.first()?.as_ref()).ok()?;
    let names = leaf.subject_alternative_name().ok()??.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => name.to_ascii_lowercase().parse().ok(),
        _ => None,
    });
    Some(names.collect())
}

/// PKCS #8 with the URI and the public key where the secret would be.
fn stub(uri: &str, spki: &[u8]) -> der::Result<Vec<u8>> {
    let value = |tag: Tag, content: &[u8]| AnyRef::new(tag, content)?.to_der();
    let algorithm = SubjectPublicKeyInfoRef::from_der(spki)?.algorithm.to_der()?;
    let reference = value(Tag::Sequence, &[value(Tag::Utf8String, uri.as_bytes())?, spki.to_vec()].concat())?;
    value(Tag::Sequence, &[value(Tag::Integer, &[0])?, algorithm, value(Tag::OctetString, &reference)?].concat())
}

fn block(label: &str, bytes: &[u8]) -> String {
    let lines: String = bytes.chunks(LINE_BYTES).map(|line| Base64::encode_string(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
