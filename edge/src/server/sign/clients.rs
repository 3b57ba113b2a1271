//! Signatures for clients of the Keyless listener: the one exception to the rule that only handshakes are signed.
//!
//! Flow: the listener has identified the client, and the request names it. If the key is elsewhere, the request is
//! forwarded with that name, and the holder decides again by its own copy of the records.
//! Invariant: a digest is signed only if a live, signed `client/` record names the key's zone and the data center of
//! the machine that asks. A service on the local socket cannot name a client. A client gets no more than a peer: the
//! same limits on the age of the copy, `served_by`, rates and queue apply.

#[cfg(test)]
mod tests;

use cinnabar_authority_api::{CertId, DataCenterId};
use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, SignRequest};
use tokio::time::Instant;

use super::{SignService, check_shape, named, refuse};
use crate::record_index::CertView;
use crate::signer::Lane;

impl SignService {
    /// Signs for the client that the request names, which the listener of this machine has identified.
    ///
    /// # Errors
    /// [`Rejection`].
    pub(crate) async fn sign_for_client(&self, request: SignRequest, arrived: Instant) -> Result<Signature, Rejection> {
        let params = &self.params;
        params.records.may_sign_for_others()?;
        self.check_serves(&params.me)?;
        let (zone, id) = named(&request)?;
        let cert = params.records.cert(&zone, &id)?;
        if !Self::may_ask(&*self.admitted(&params.me)?, &cert) {
            return refuse(RejectionCode::NotPermitted, format!("`served_by` leaves {} out", params.me));
        }
        check_shape(&cert, &request)?;
        self.check_input(&cert, &request, Some(&params.data_center))?;
        self.check_throttle(&zone)?;
        params.rates.take_key(&params.me, &zone, &id)?;
        match params.keys.key(&cert).await {
            Ok(key) => self.sign_here(&zone, key, request, arrived, Lane::Forwarded).await,
            Err(rejection) if rejection.code == RejectionCode::NotPermitted => {
                params.router.sign(&request, &params.records.holders(&cert), arrived + request.budget).await
            }
            Err(rejection) => Err(rejection),
        }
    }

    /// Checks the client that a request names. `listener` is the data center of the edge node that names it; none if a
    /// local service does.
    pub(super) fn check_client(
        &self,
        client: &str,
        cert: &CertView,
        listener: Option<&DataCenterId>,
    ) -> Result<(), Rejection> {
        let Some(listener) = listener else {
            return refuse(RejectionCode::NotPermitted, "client: only the Keyless listener may name one");
        };
        let Some(record) = client.parse::<CertId>().ok().and_then(|id| self.params.records.client(&id)) else {
            return refuse(RejectionCode::NotPermitted, "client: it has no record, or has expired");
        };
        if !record.zones.contains(&cert.cert.zone) {
            return refuse(RejectionCode::NotPermitted, "client: its record does not name this zone");
        }
        if !record.data_centers.contains(listener) {
            return refuse(
                RejectionCode::NotPermitted,
                format!("client: its record does not name data center {listener}"),
            );
        }
        // Its owner kept the key at home, and cannot see what a digest is: no operator may widen its use.
        if cert.key_server.is_some() {
            return refuse(
                RejectionCode::NotPermitted,
                "client: a key on its owner's key server signs only handshakes",
            );
        }
        Ok(())
    }
}
