//! The certificates that serve a name, in the form that rustls needs. All names with the same certificates share one.
//!
//! Invariant: a site has no private key. Its keys only pass the message to sign to `replay.rs`.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use cinnabar_edge_api::Scheme;
use cinnabar_edge_api::proto::{Certificate, KeyKind};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::{ProtocolVersion, SignatureAlgorithm, SignatureScheme};

use crate::error::HandshakeError;
use crate::limits::{CERTIFICATES_MAX, CHAIN_MAX, SITE_BYTES};
use crate::replay::{self, Wanted};

/// The name of HTTP/2 in ALPN, RFC 9113 section 3.2.
pub const HTTP2: &[u8] = b"h2";

/// AlgorithmIdentifier of a key on P-384: id-ecPublicKey, secp384r1; RFC 5480 section 2.1.1.
const P384: &[u8] =
    &[0x30, 0x10, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22];

/// Schemes of an RSA key, the preferred one first.
const RSA: &[Scheme] = &[
    Scheme::RsaPssRsaeSha256,
    Scheme::RsaPssRsaeSha384,
    Scheme::RsaPssRsaeSha512,
    Scheme::RsaPkcs1Sha256,
    Scheme::RsaPkcs1Sha384,
    Scheme::RsaPkcs1Sha512,
];

/// SHA-256 of everything in a site: zones, ids, versions, chains and options. The chains are included because versions
/// can be used again after a restore of the store.
pub type SiteId = [u8; 32];

/// The certificates of a name, and its options.
#[derive(Debug)]
pub struct Site {
    /// Session tickets are bound to this value.
    pub id: SiteId,
    /// The certificates, the preferred one first.
    pub certificates: Vec<SiteCertificate>,
    /// Does it ask for HTTP/2?
    pub wants_http2: bool,
    /// Is TLS 1.2 refused?
    pub needs_tls13: bool,
    /// May other machines of the data center resume its sessions?
    pub shares_tickets: bool,
    /// Approximate memory, in bytes.
    pub bytes: u64,
}

/// A certificate, and its names in a request for a signature.
#[derive(Debug)]
pub struct SiteCertificate {
    /// The certificate's zone.
    pub zone: String,
    /// Its id.
    pub id: String,
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    certified: Arc<CertifiedKey>,
}

impl Site {
    /// The id of the site with these certificates.
    pub fn id_of(certificates: &[Certificate]) -> SiteId {
        let mut hash = Context::new(&SHA256);
        let mut add = |bytes: &[u8]| {
            hash.update(&(bytes.len() as u64).to_be_bytes());
            hash.update(bytes);
        };
        for certificate in certificates {
            let Certificate { zone, id, version, chain, alpn, min_tls_version, .. } = certificate;
            let numbers = [*version, (*min_tls_version).into(), chain.len() as u64, alpn.len() as u64];
            numbers.iter().for_each(|number| add(&number.to_be_bytes()));
            [zone, id].into_iter().chain(alpn).for_each(|text| add(text.as_bytes()));
            add(&[certificate.shares_tickets.into()]);
            chain.iter().for_each(|der| add(der));
        }
        hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Checks the edge node's answer.
    ///
    /// # Errors
    /// [`HandshakeError::Edge`], [`HandshakeError::Certificate`].
    pub fn new(id: SiteId, mut found: Vec<Certificate>) -> Result<Self, HandshakeError> {
        if found.len() > CERTIFICATES_MAX {
            return Err(HandshakeError::Edge(format!("{} certificates for one name", found.len())));
        }
        // Elliptic keys sign faster.
        found.sort_by_key(|certificate| certificate.kind() == KeyKind::Rsa);
        let checked = found.iter().enumerate().map(|(position, certificate)| {
            let bad = |problem| HandshakeError::Certificate { id: certificate.id.clone(), problem };
            SiteCertificate::new(position, certificate).map_err(bad)
        });
        let tls13 = u32::from(u16::from(ProtocolVersion::TLSv1_3));
        let chains = found.iter().flat_map(|certificate| &certificate.chain);
        Ok(Self {
            id,
            certificates: checked.collect::<Result<_, _>>()?,
            wants_http2: found.iter().flat_map(|certificate| &certificate.alpn).any(|name| name.as_bytes() == HTTP2),
            needs_tls13: found.iter().any(|certificate| certificate.min_tls_version >= tls13),
            shares_tickets: found.iter().all(|certificate| certificate.shares_tickets),
            bytes: SITE_BYTES + chains.map(|der| der.len() as u64).sum::<u64>(),
        })
    }
}

impl ResolvesServerCert for Site {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut all = self.certificates.iter().map(|certificate| &certificate.certified);
        let first = all.clone().next();
        // If no key fits, the handshake fails later with the right alert, unless it resumes.
        all.find(|certified| certified.key.choose_scheme(hello.signature_schemes()).is_some()).or(first).cloned()
    }
}

impl SiteCertificate {
    fn new(position: usize, certificate: &Certificate) -> Result<Self, String> {
        let leaf = certificate.chain.first().filter(|_| certificate.chain.len() <= CHAIN_MAX);
        let leaf = leaf.ok_or_else(|| format!("a chain of {} certificates", certificate.chain.len()))?;
        let spki_sha256 = certificate.spki_sha256.as_ref().try_into().map_err(|_| "SPKI: not 32 bytes")?;
        let is_p384 = leaf.windows(P384.len()).any(|window| window == P384);
        let (algorithm, schemes): (_, &[Scheme]) = match certificate.kind() {
            KeyKind::Rsa => (SignatureAlgorithm::RSA, RSA),
            KeyKind::Ecdsa if is_p384 => (SignatureAlgorithm::ECDSA, &[Scheme::EcdsaSecp384r1Sha384]),
            KeyKind::Ecdsa => (SignatureAlgorithm::ECDSA, &[Scheme::EcdsaSecp256r1Sha256]),
            KeyKind::Ed25519 => (SignatureAlgorithm::ED25519, &[Scheme::Ed25519]),
            KeyKind::Unspecified => return Err("an unknown kind of key; upgrade this server".to_owned()),
        };
        let chain = certificate.chain.iter().map(|der| der.to_vec().into()).collect();
        let certified = Arc::new(CertifiedKey::new(chain, Arc::new(RemoteKey { position, algorithm, schemes })));
        Ok(Self { zone: certificate.zone.clone(), id: certificate.id.clone(), spki_sha256, certified })
    }
}

/// A key that only an edge node has.
#[derive(Debug)]
struct RemoteKey {
    position: usize,
    algorithm: SignatureAlgorithm,
    schemes: &'static [Scheme],
}

impl SigningKey for RemoteKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let scheme = self.schemes.iter().map(|scheme| scheme.code().into()).find(|scheme| offered.contains(scheme))?;
        Some(Box::new(RemoteSigner { position: self.position, scheme }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }
}

#[derive(Debug)]
struct RemoteSigner {
    position: usize,
    scheme: SignatureScheme,
}

impl Signer for RemoteSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        replay::sign(Wanted { certificate: self.position, scheme: self.scheme, message: message.to_vec() })
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}
