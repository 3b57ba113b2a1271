//! Certificates, other secrets, and which certificate serves a name.

use std::collections::BTreeSet;

use bytes::Bytes;
use cinnabar_abe::envelope::{Context, Kind as SecretKind, WrappedSecret};
use cinnabar_runtime::id::ClusterId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CompiledPolicy, Content, PolicyIdField, bounded};
use crate::limits::{
    CERT_HOSTNAMES_MAX, CHAIN_BYTES_MAX, CHAIN_CERTIFICATES_MAX, EARLIER_POLICIES_MAX, POLICY_TEXT_BYTES_MAX,
    SNI_CERTS_MAX,
};
use crate::names::{CertId, Hostname, PolicyKeyVersion, SecretName, ZoneId};

/// The kind of a certificate's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
pub enum KeyType {
    /// RSA, with its bits.
    #[display("RSA-{_0}")]
    Rsa(u16),
    /// ECDSA on P-256.
    #[display("P-256")]
    P256,
    /// ECDSA on P-384.
    #[display("P-384")]
    P384,
    /// Ed25519.
    #[display("Ed25519")]
    Ed25519,
}

impl KeyType {
    /// RSA, ECDSA or Ed25519.
    pub fn kind(self) -> KeyKind {
        match self {
            Self::Rsa(_) => KeyKind::Rsa,
            Self::P256 | Self::P384 => KeyKind::Ecdsa,
            Self::Ed25519 => KeyKind::Ed25519,
        }
    }
}

/// The policy key that a secret is wrapped to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PolicyRef {
    /// The policy.
    pub id: PolicyIdField,
    /// Version of its key.
    pub version: PolicyKeyVersion,
}

/// A certificate, and its private key under a policy.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Cert({}, {:?}, {})", self.key(), self.hostnames, self.key_type)]
pub struct Cert {
    /// The zone that owns its names.
    pub zone: ZoneId,
    /// Its id; kept when it is replaced.
    pub id: CertId,
    /// DER, the leaf first.
    pub chain: Vec<Bytes>,
    /// Names of the leaf.
    pub hostnames: Vec<Hostname>,
    /// Kind of its key.
    pub key_type: KeyType,
    /// SHA-256 of the leaf's SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// The policy key that the private key is wrapped to.
    pub policy: PolicyRef,
    /// The policy's text as this customer wrote it; empty for "everywhere".
    pub policy_text: String,
    /// The private key, PKCS #8, wrapped.
    pub wrapped_key: Bytes,
    /// Policy that limits which machines may request signatures; without one, every machine may.
    pub served_by: Option<CompiledPolicy>,
    /// First upload, in milliseconds since 1970.
    pub created_ms: u64,
    /// Upload of this chain, in milliseconds since 1970; of two certificates for one name, the later has the higher
    /// one.
    pub uploaded_ms: u64,
    /// Options that are returned as they were sent.
    pub sent: EchoedOptions,
    /// Policy keys that the private key was wrapped to before: see [`wrapped_before`].
    pub earlier: Vec<PolicyRef>,
    /// TLS settings of its names.
    pub tls: TlsOptions,
}

/// A customer's TLS settings for the names of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct TlsOptions {
    /// Do terminators offer HTTP/2, if their upstream speaks it?
    pub http2: bool,
    /// The oldest TLS version that visitors may use.
    pub min_tls_version: TlsVersion,
}

/// A version of TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema, derive_more::Display)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    #[serde(rename = "1.2")]
    #[display("1.2")]
    Tls12,
    /// TLS 1.3.
    #[serde(rename = "1.3")]
    #[display("1.3")]
    Tls13,
}

/// Options of a customer that change nothing here: they are returned as they were sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EchoedOptions {
    /// The requested way to complete the chain.
    pub bundle_method: BundleMethod,
    /// Was the policy sent as a label?
    pub policy_by_label: bool,
}

/// Chain bundling method of Cloudflare's API; it has no effect here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BundleMethod {
    /// The chain that most clients know.
    #[default]
    Ubiquitous,
    /// The shortest chain.
    Optimal,
    /// The chain as it was sent. The authority always does this, whatever the request says.
    Force,
}

/// The policy keys that a secret was wrapped to before `now`; `earlier` are those before `last`. Of each policy the
/// first version is kept: a machine that could open that one may know the secret for as long as it is in use.
pub fn wrapped_before(earlier: &[PolicyRef], last: PolicyRef, now: PolicyRef) -> Vec<PolicyRef> {
    let mut all = earlier.to_vec();
    match all.iter_mut().find(|policy| policy.id == last.id) {
        _ if last == now => {}
        Some(first) => first.version = first.version.min(last.version),
        None => all.push(last),
    }
    all
}

/// Context that a wrapped secret is bound to. Only a certificate's key has `spki_sha256`.
fn context<'a>(
    cluster: &'a ClusterId,
    zone: &'a ZoneId,
    name: &'a str,
    spki_sha256: Option<[u8; 32]>,
    policy: PolicyRef,
) -> Context<'a> {
    let kind = if spki_sha256.is_some() { SecretKind::Certificate } else { SecretKind::Secret };
    let (cluster, zone) = (cluster.as_str().as_bytes(), zone.as_str());
    Context { cluster, kind, zone, name, spki_sha256, policy: policy.id.0, policy_key_version: policy.version.0 }
}

impl Cert {
    /// Context that its private key is bound to.
    pub fn context<'a>(&'a self, cluster: &'a ClusterId) -> Context<'a> {
        context(cluster, &self.zone, self.id.as_str(), Some(self.spki_sha256), self.policy)
    }
}

impl Content for Cert {
    stored_as!(ends: true, |this| Cert(this.zone.clone(), this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("chain", 1, CHAIN_CERTIFICATES_MAX, self.chain.len())?;
        bounded("chain bytes", 1, CHAIN_BYTES_MAX, self.chain.iter().map(Bytes::len).sum())?;
        check_earlier(&self.earlier)?;
        check_key(&self.hostnames, &self.policy_text, self.served_by.as_ref(), &self.wrapped_key)
    }
}

/// A key pair that waits for its certificate: the signing request, and the private key under a policy.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("CertRequest({}, {:?}, {})", self.key(), self.hostnames, self.key_type)]
pub struct CertRequest {
    /// The zone that owns its names.
    pub zone: ZoneId,
    /// The id that the certificate will have.
    pub id: CertId,
    /// The request, PKCS #10 in DER.
    pub csr: Bytes,
    /// The names that it asks for.
    pub hostnames: Vec<Hostname>,
    /// Kind of its key.
    pub key_type: KeyType,
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// The policy key that the private key is wrapped to.
    pub policy: PolicyRef,
    /// The policy's text as the customer wrote it; empty for "everywhere".
    pub policy_text: String,
    /// The private key, PKCS #8, wrapped as the certificate's will be: [`Cert::context`] does not change.
    pub wrapped_key: Bytes,
    /// Policy that limits which machines may request signatures; without one, every machine may.
    pub served_by: Option<CompiledPolicy>,
    /// Time of its creation, in milliseconds since 1970.
    pub created_ms: u64,
    /// Policy keys that the private key was wrapped to before.
    pub earlier: Vec<PolicyRef>,
}

impl CertRequest {
    /// Context that its private key is bound to: the same as the certificate's will be.
    pub fn context<'a>(&'a self, cluster: &'a ClusterId) -> Context<'a> {
        context(cluster, &self.zone, self.id.as_str(), Some(self.spki_sha256), self.policy)
    }
}

impl Content for CertRequest {
    stored_as!(ends: true, |this| Request(this.zone.clone(), this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("request bytes", 1, CHAIN_BYTES_MAX, self.csr.len())?;
        check_earlier(&self.earlier)?;
        check_key(&self.hostnames, &self.policy_text, self.served_by.as_ref(), &self.wrapped_key)
    }
}

/// A certificate as it was before it was replaced, kept for some days so that its owner can go back to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undo {
    /// The certificate; its private key is still wrapped. An undo does not restore its TLS settings.
    pub cert: Cert,
    /// Last moment to go back, in milliseconds since 1970.
    pub until_ms: u64,
}

impl Content for Undo {
    stored_as!(ends: true, |this| Undo(this.cert.zone.clone(), this.cert.id.clone()));

    fn check(&self, cluster: &ClusterId) -> Result<(), String> {
        self.cert.check(cluster)
    }
}

fn check_earlier(earlier: &[PolicyRef]) -> Result<(), String> {
    bounded("earlier policies", 0, EARLIER_POLICIES_MAX, earlier.len())
}

/// Checks the fields that a certificate and a request for one have in common.
fn check_key(
    hostnames: &[Hostname],
    policy_text: &str,
    served_by: Option<&CompiledPolicy>,
    wrapped_key: &[u8],
) -> Result<(), String> {
    bounded("hostnames", 1, CERT_HOSTNAMES_MAX, hostnames.len())?;
    bounded("policy text", 0, POLICY_TEXT_BYTES_MAX, policy_text.len())?;
    if let Some(served_by) = served_by {
        bounded("served_by", 1, POLICY_TEXT_BYTES_MAX, served_by.len())?;
        served_by.policy().map_err(|error| format!("served_by: {error}"))?;
    }
    WrappedSecret::from_bytes(wrapped_key).map(drop).map_err(|error| format!("wrapped key: {error}"))
}

/// A secret other than a TLS key, under a policy.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Secret({}, {} bytes)", self.key(), self.wrapped.len())]
pub struct Secret {
    /// The zone that owns it.
    pub zone: ZoneId,
    /// Its name there.
    pub name: SecretName,
    /// The policy key that it is wrapped to.
    pub policy: PolicyRef,
    /// The policy's text as this customer wrote it; empty for "everywhere".
    pub policy_text: String,
    /// The secret, wrapped.
    pub wrapped: Bytes,
    /// Time of its upload, in milliseconds since 1970.
    pub created_ms: u64,
    /// Policy keys that it was wrapped to before.
    pub earlier: Vec<PolicyRef>,
}

impl Secret {
    /// Context that the secret is bound to.
    pub fn context<'a>(&'a self, cluster: &'a ClusterId) -> Context<'a> {
        context(cluster, &self.zone, self.name.as_str(), None, self.policy)
    }
}

impl Content for Secret {
    stored_as!(ends: true, |this| Secret(this.zone.clone(), this.name.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("policy text", 0, POLICY_TEXT_BYTES_MAX, self.policy_text.len())?;
        check_earlier(&self.earlier)?;
        WrappedSecret::from_bytes(&self.wrapped).map(drop).map_err(|error| format!("wrapped: {error}"))
    }
}

/// The certificates that may serve a hostname.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sni {
    /// The name.
    pub hostname: Hostname,
    /// In the order of [`KeyKind`], then the latest upload first. Of each kind, readers serve the first that is valid.
    pub certs: Vec<SniCert>,
}

/// Kinds of keys that TLS clients distinguish: of each kind, one certificate at a time serves a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyKind {
    /// ECDSA on any curve.
    Ecdsa,
    /// RSA.
    Rsa,
    /// Ed25519.
    Ed25519,
}

/// A certificate that may serve a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SniCert {
    /// The kind of its key.
    pub kind: KeyKind,
    /// Its zone.
    pub zone: ZoneId,
    /// Its id.
    pub id: CertId,
}

impl Content for Sni {
    stored_as!(ends: true, |this| Sni(this.hostname.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("certificates", 1, SNI_CERTS_MAX, self.certs.len())?;
        if !self.certs.windows(2).all(|pair| pair[0].kind <= pair[1].kind) {
            return Err("certificates: their order is ECDSA, RSA, Ed25519".to_owned());
        }
        let ids: BTreeSet<&CertId> = self.certs.iter().map(|cert| &cert.id).collect();
        if ids.len() < self.certs.len() {
            return Err("certificates: duplicate entry".to_owned());
        }
        Ok(())
    }
}
