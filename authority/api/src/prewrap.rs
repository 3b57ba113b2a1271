//! Keys that a customer prewraps on its own machine: the authority's offer, and the message that proves possession.
//!
//! Flow: the authority makes an [`Offer`]; the customer calls [`Offer::wrap`] and signs [`Offer::message`] with the
//! same key; the authority verifies this signature with the certificate.
//! Invariant: the message begins like that of TLS 1.3, with another context text. So a proof is no handshake, and no
//! handshake is a proof. Layout: `docs/formats.md#prewrapped-upload`. Source: RFC 8446 section 4.4.3.

use cinnabar_abe::PolicyId;
use cinnabar_abe::envelope::{Context, Kind, PolicyPublicKey, WrappedSecret, wrap};
use cinnabar_runtime::Rng;
use cinnabar_runtime::random::generator;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{CertId, ZoneId};

/// The text after the 64 spaces of a proof's message.
const CONTEXT: &[u8] = b"cinnabar sealed key v1\0";

/// The public key of a policy, and the certificate to which a key that is wrapped to it is bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "PrewrapOffer")]
pub struct Offer {
    /// The cluster.
    pub cluster: String,
    /// The zone.
    pub zone: ZoneId,
    /// The id that the certificate has, or will have.
    pub id: CertId,
    /// SHA-256 of the certificate's SubjectPublicKeyInfo, hexadecimal.
    pub key_fingerprint: String,
    /// The policy's id, hexadecimal.
    pub policy_id: String,
    /// Version of the policy's key.
    pub policy_key_version: std::num::NonZeroU32,
    /// The public half of the policy's key: X25519, hexadecimal.
    pub policy_key: String,
    /// A text that the upload repeats. It is valid for one change of the certificate.
    pub ticket: String,
}

/// The reason why a key cannot be wrapped for an offer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OfferError {
    /// A field is not 32 bytes in hexadecimal.
    #[error("the offer's `{0}` is not 64 hexadecimal digits")]
    Malformed(&'static str),
    /// The policy's key is unsafe, or a name or the key is too long.
    #[error(transparent)]
    Envelope(#[from] cinnabar_abe::Error),
    /// The random source failed.
    #[error(transparent)]
    Random(#[from] cinnabar_runtime::env::RngError),
}

impl Offer {
    /// Wraps a private key, PKCS #8 in DER, as the authority would for this certificate.
    ///
    /// # Errors
    /// [`OfferError`].
    pub fn wrap(&self, rng: &dyn Rng, pkcs8: &[u8]) -> Result<WrappedSecret, OfferError> {
        let decoded = |name, text: &str| {
            let mut bytes = [0; 32];
            hex::decode_to_slice(text, &mut bytes).map(|()| bytes).map_err(|_| OfferError::Malformed(name))
        };
        let context = Context {
            cluster: self.cluster.as_bytes(),
            kind: Kind::Certificate,
            zone: self.zone.as_str(),
            name: self.id.as_str(),
            spki_sha256: Some(decoded("key_fingerprint", &self.key_fingerprint)?),
            policy: PolicyId::from_bytes(decoded("policy_id", &self.policy_id)?),
            policy_key_version: self.policy_key_version,
        };
        let public = PolicyPublicKey::from_bytes(decoded("policy_key", &self.policy_key)?)?;
        Ok(wrap(&mut generator(rng)?, &public, &context, pkcs8)?)
    }

    /// The message that the private key signs: it covers the whole offer and the wrapped bytes.
    pub fn message(&self, wrapped: &WrappedSecret) -> Vec<u8> {
        let Self { cluster, zone, id, key_fingerprint, policy_id, policy_key_version, policy_key, ticket } = self;
        let version = policy_key_version.to_string();
        let texts: [&str; 8] =
            [cluster, zone.as_str(), id.as_str(), key_fingerprint, policy_id, &version, policy_key, ticket];
        let mut message = [&[b' '; 64][..], CONTEXT].concat();
        for part in texts.map(str::as_bytes).into_iter().chain([wrapped.as_bytes()]) {
            let length = u32::try_from(part.len()).expect("requests and answers are far below 4 GiB");
            message.extend_from_slice(&length.to_le_bytes());
            message.extend_from_slice(part);
        }
        message
    }
}
