//! Records with a secret that is wrapped to a policy key, and the replacement of that policy key.

use bytes::Bytes;
use cinnabar_abe::envelope::{Context, PolicyPublicKey, PolicySecretKey, WrappedSecret, wrap};
use cinnabar_authority_api::records::{Cert, CertRequest, Content, PolicyRef, Secret, Undo};
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{Checked, RecordKey};
use cinnabar_runtime::ClusterId;
use rand_core::CryptoRng;

use crate::records::publisher::Plan;

/// The fields of a record that change when its secret is wrapped again.
struct Fields<'a> {
    /// The policy key to which the secret is wrapped.
    policy: &'a mut PolicyRef,
    /// The secret, wrapped.
    wrapped: &'a mut Bytes,
    /// Earlier policy keys.
    earlier: &'a mut Vec<PolicyRef>,
}

/// A record with a wrapped secret.
trait Wrapped: Content {
    /// Can a customer have wrapped the secret? Then it may never have opened.
    const MAY_BE_SEALED: bool;

    fn fields(&mut self) -> Fields<'_>;
    fn bound_to<'a>(&'a self, cluster: &'a ClusterId) -> Context<'a>;
}

macro_rules! wrapped {
    ($($content:ty: $wrapped:ident, $may_be_sealed:literal;)*) => {$(
        impl Wrapped for $content {
            const MAY_BE_SEALED: bool = $may_be_sealed;

            fn fields(&mut self) -> Fields<'_> {
                Fields { policy: &mut self.policy, wrapped: &mut self.$wrapped, earlier: &mut self.earlier }
            }

            fn bound_to<'a>(&'a self, cluster: &'a ClusterId) -> Context<'a> {
                self.context(cluster)
            }
        }
    )*};
}

wrapped! {
    Cert: wrapped_key, true;
    CertRequest: wrapped_key, false;
    Secret: wrapped, false;
}

impl Wrapped for Undo {
    const MAY_BE_SEALED: bool = true;

    fn fields(&mut self) -> Fields<'_> {
        self.cert.fields()
    }

    fn bound_to<'a>(&'a self, cluster: &'a ClusterId) -> Context<'a> {
        self.cert.context(cluster)
    }
}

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

/// A record whose secret was wrapped again, not in the store yet.
pub struct Rewrapped {
    /// Its key.
    pub key: RecordKey,
    /// Version that was read: a newer one is not overwritten.
    pub version: u64,
    /// Approximate size of the record in bytes.
    pub bytes: usize,
    put: Put,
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
        let (key, version) = (found.key().clone(), found.version());
        let put = match found.into_content() {
            Some(AnyContent::Cert(cert)) => again(cert, under, exchange, earlier, random)?,
            Some(AnyContent::Request(request)) => again(request, under, exchange, earlier, random)?,
            Some(AnyContent::Secret(secret)) => again(secret, under, exchange, earlier, random)?,
            Some(AnyContent::Undo(undo)) => again(undo, under, exchange, earlier, random)?,
            _ => None,
        };
        Ok(put.map(|put| Self { key, version, bytes, put }))
    }

    /// Adds the record to a plan.
    pub fn put(&self, plan: &mut Plan) {
        (self.put)(plan);
    }
}

type Put = Box<dyn Fn(&mut Plan) + Send + Sync>;

fn again<T: Wrapped>(
    mut record: T,
    under: &PolicyRef,
    exchange: &Exchange<'_>,
    earlier: impl Fn(&[PolicyRef]) -> Vec<PolicyRef>,
    random: &mut impl CryptoRng,
) -> Result<Option<Put>, cinnabar_abe::Error> {
    let Fields { policy, wrapped, .. } = record.fields();
    if *policy != *under {
        return Ok(None);
    }
    let wrapped = WrappedSecret::from_bytes(wrapped)?;
    let secret = exchange.from.unwrap(&record.bound_to(exchange.cluster), &wrapped);
    *record.fields().policy = exchange.to;
    let wrapped = match secret {
        Ok(secret) => wrap(random, exchange.public, &record.bound_to(exchange.cluster), secret.expose())?,
        Err(cinnabar_abe::Error::Rejected) if T::MAY_BE_SEALED => {
            tracing::warn!(key = %record.key(), "a certificate's key does not open: its owner must upload it again");
            wrapped
        }
        Err(error) => return Err(error),
    };
    let next = record.fields();
    *next.wrapped = Bytes::copy_from_slice(wrapped.as_bytes());
    *next.earlier = earlier(next.earlier);
    Ok(Some(Box::new(move |plan| {
        plan.put(record.clone());
    })))
}
