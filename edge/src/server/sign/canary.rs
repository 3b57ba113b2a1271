//! Signatures for this node's own probes of canaries.
//!
//! Invariant: a probe passes the same checks, queues and router as the request of a local service. It is not counted as
//! one, so a failing canary raises no alert about visitors.

use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::{Refusal, SignRequest};

use super::{Caller, SignService};
use crate::signer::metrics::SignPath;

impl SignService {
    /// Signs for a probe, on this machine or on another one.
    ///
    /// # Errors
    /// The refusal that a terminator would get.
    pub async fn sign_canary(&self, request: SignRequest) -> Result<Signature, Refusal> {
        let (arrived, us) = (self.params.clock.now(), Caller::Local(rustix::process::getuid().as_raw()));
        let mut permit = self.permit(&us, None, request.scheme.code().into())?;
        self.sign_local(request.into(), arrived, &mut SignPath::Local, &mut permit).await
    }
}
