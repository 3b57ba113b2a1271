//! Records with a secret that is wrapped to a policy key, and the replacement of that policy key.

use bytes::Bytes;
use cinnabar_abe::envelope::{Context, PolicyPublicKey, PolicySecretKey, WrappedSecret, wrap};
use cinnabar_authority_api::records::{Cert, CertRequest, PolicyRef, Secret, Undo};
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{Checked, Kind, RecordKey};
use cinnabar_runtime::ClusterId;
use rand_core::CryptoRng;

use crate::records::publisher::{Deferred, Plan, deferred};

/// A policy key and its replacement.
pub struct Exchange<'a> {
    /// Private half of the old policy key, which opens the secret.
    pub from: &'a PolicySecretKey,
    /// The new policy key.
    pub to: PolicyRef,
    /// Public half of the new policy key.
    pub public: &'a PolicyPublicKey,
    /// The cluster.
    pub cluster: &'a ClusterId,
}

impl Exchange<'_> {
    /// Opens the secret of the record `key`, which is bound to `context`, and wraps it to the new policy key.
    fn rewrap(
        &self,
        key: &RecordKey,
        context: Context<'_>,
        wrapped: &[u8],
        random: &mut impl CryptoRng,
    ) -> Result<Bytes, cinnabar_abe::Error> {
        let wrapped = WrappedSecret::from_bytes(wrapped)?;
        let next = Context { policy: self.to.id.0, policy_key_version: self.to.version.0, ..context };
        let wrapped = match self.from.unwrap(&context, &wrapped) {
            Ok(secret) => wrap(random, self.public, &next, secret.expose())?,
            // A customer may have prewrapped a certificate's key. Then it may never have opened.
            Err(cinnabar_abe::Error::Rejected) if matches!(key.kind(), Kind::Cert | Kind::Undo) => {
                tracing::warn!(%key, "a certificate's key does not open: its owner must upload it again");
                wrapped
            }
            Err(error) => return Err(error),
        };
        Ok(Bytes::copy_from_slice(wrapped.as_bytes()))
    }
}

/// A record whose secret was wrapped again, not in the store yet.
pub struct Rewrapped {
    /// Its key.
    pub key: RecordKey,
    /// Version that was read: a newer one is not overwritten.
    pub version: u64,
    /// Approximate size of the record in bytes.
    pub bytes: usize,
    put: Deferred,
}

impl Rewrapped {
    /// Wraps the secret of a record again. Returns none for a record that has no secret, or whose secret is under
    /// another policy key meanwhile. A certificate whose key does not open moves to the new policy key with the same
    /// bytes: otherwise one customer could make every rotation wait.
    ///
    /// # Errors
    /// [`cinnabar_abe::Error::Rejected`] when another secret does not open.
    pub fn of(
        found: Checked<Option<AnyContent>>,
        bytes: usize,
        under: &PolicyRef,
        exchange: &Exchange<'_>,
        earlier: impl Fn(&[PolicyRef]) -> Vec<PolicyRef>,
        random: &mut impl CryptoRng,
    ) -> Result<Option<Self>, cinnabar_abe::Error> {
        let (key, version, policy) = (found.key().clone(), found.version(), exchange.to);
        let mut rewrap = |context: Context<'_>, wrapped: &[u8]| exchange.rewrap(&key, context, wrapped, random);
        let put = match found.into_content() {
            Some(AnyContent::Cert(cert)) if cert.policy == *under => {
                let wrapped_key = rewrap(cert.context(exchange.cluster), &cert.wrapped_key)?;
                deferred(Cert { policy, wrapped_key, earlier: earlier(&cert.earlier), ..cert })
            }
            Some(AnyContent::Undo(Undo { cert, until_ms })) if cert.policy == *under => {
                let wrapped_key = rewrap(cert.context(exchange.cluster), &cert.wrapped_key)?;
                deferred(Undo { cert: Cert { policy, wrapped_key, earlier: earlier(&cert.earlier), ..cert }, until_ms })
            }
            Some(AnyContent::Request(request)) if request.policy == *under => {
                let wrapped_key = rewrap(request.context(exchange.cluster), &request.wrapped_key)?;
                deferred(CertRequest { policy, wrapped_key, earlier: earlier(&request.earlier), ..request })
            }
            Some(AnyContent::Secret(secret)) if secret.policy == *under => {
                let wrapped = rewrap(secret.context(exchange.cluster), &secret.wrapped)?;
                deferred(Secret { policy, wrapped, earlier: earlier(&secret.earlier), ..secret })
            }
            _ => return Ok(None),
        };
        Ok(Some(Self { key, version, bytes, put }))
    }

    /// Adds the record to a plan.
    pub fn put(&self, plan: &mut Plan) {
        (self.put)(plan);
    }
}
