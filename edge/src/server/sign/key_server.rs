//! Requests that have passed all checks, for a certificate whose private key is on its owner's key server.
//!
//! Invariant: a request that waits for a key server holds no permit that local keys need. A peer gets its answer before
//! its own time limit, so it never takes a silent key server for a silent machine.

use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, SignRequest};
use tokio::time::Instant;

use super::{RequestPermit, SignService, refuse};
use crate::record_index::CertRef;

impl SignService {
    /// Asks the key server for a local service. If this machine does not dial it, or gets no signature, the router asks
    /// machines that do: they may have another way to it.
    pub(super) async fn ask_key_server_or_peers(
        &self,
        cert: &CertRef,
        request: &SignRequest,
        arrived: Instant,
        permit: &mut RequestPermit,
    ) -> Result<Signature, Rejection> {
        *permit = RequestPermit::Remote(self.open_remote.admit(cert.cert.zone.clone()));
        let asking = async {
            let own = match self.ask_key_server(cert, request, arrived).await {
                Err(rejection) if rejection.code == RejectionCode::NotPermitted => None,
                Err(rejection) if rejection.code == RejectionCode::KeyServer => Some(rejection.message),
                answer => return answer,
            };
            let holders = self.params.records.holders(cert);
            self.params.router.sign_unhedged(request, &holders, arrived + request.budget).await.map_err(|rejection| {
                let reported = rejection.tried.iter().find(|attempt| attempt.code() == RejectionCode::KeyServer);
                match own.or_else(|| reported.map(|attempt| attempt.message.clone())) {
                    Some(message) => Rejection { code: RejectionCode::KeyServer, message, ..rejection },
                    None => rejection,
                }
            })
        };
        tokio::select! {
            biased;
            answer = asking => answer,
            () = permit.revoked() => refuse(RejectionCode::Overloaded, "too many requests wait for other machines"),
        }
    }

    /// Asks the key server over this machine's own connections.
    pub(super) async fn ask_key_server(
        &self,
        cert: &CertRef,
        request: &SignRequest,
        arrived: Instant,
    ) -> Result<Signature, Rejection> {
        // The last third is for the way back to a peer, or for other machines' attempts.
        let deadline = arrived + request.budget * 2 / 3;
        let signed = self.params.keys.ask_key_server(cert, request, deadline).await?;
        Ok(Signature {
            signature: signed.signature,
            machine: self.params.me.to_string(),
            data_center: self.params.data_center.to_string(),
            key_server: signed.address,
            ..Signature::default()
        })
    }
}
