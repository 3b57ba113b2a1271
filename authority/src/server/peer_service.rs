//! The calls of other authorities over gRPC.
//!
//! Invariant: no call returns a key. An offered key is stored only if its sender has the key that it replaces.

use std::sync::Arc;

use cinnabar_authority_api::proto::peer_server::{Peer, PeerServer};
use cinnabar_authority_api::proto::{
    HoldingsRequest, HoldingsResponse, OfferRequest, OfferResponse, ReadAuditRequest, ReadAuditResponse,
};
use cinnabar_authority_api::records::CaStep;
use cinnabar_key_storage::calls::CALL_BYTES_MAX;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{PeerInfo, Role};
use tonic::{Request, Response, Status};

use crate::app::App;
use crate::app::replication::{holdings, named};
use crate::audit::mirror::{Lines, Position};
use crate::problem::{Code, Problem, internal};
use crate::records::signers::Signers;
use crate::server::machine_service::status;

/// The gRPC service for other authorities.
pub struct PeerService {
    app: Arc<App>,
    signers: Arc<Signers>,
}

impl PeerService {
    /// The service with its limits; put [`crate::server::access::guard`] before it.
    pub fn server(app: Arc<App>, signers: Arc<Signers>) -> PeerServer<Self> {
        // The issuer's call has a few bytes more than the key.
        PeerServer::new(Self { app, signers }).max_decoding_message_size(CALL_BYTES_MAX - 1024)
    }

    /// The calling authority, as an actor of the audit log.
    fn caller<T>(&self, request: &Request<T>) -> Result<String, Status> {
        let peer = request.extensions().get::<PeerInfo>().and_then(|peer| peer.require(&[Role::Authority]).ok());
        let peer = peer.ok_or_else(|| Status::permission_denied("only an authority may call this"))?;
        if self.app.peers.all.is_empty() {
            return Err(Status::failed_precondition("its configuration has no `peers`"));
        }
        Ok(format!("authority {}", peer.name))
    }

    /// Passes a key to the issuer. It may be a CA, which must not replace one that this authority proposes.
    async fn import(&self, wrapped: Vec<u8>) -> Result<(), Problem> {
        let busy = |_| Problem::new(Code::Conflict, "It is making a new CA itself.");
        let _not_proposing = self.app.peers.proposing.try_lock().map_err(busy)?;
        let is_ca_named = self.app.publisher.record_index().read().ca().is_some_and(|ca| ca.step() == CaStep::Trust);
        self.app.issuer.keys.import(wrapped, is_ca_named, named(&self.app)).await?;
        self.app.replication.compare_keys(&self.app).await;
        Ok(())
    }

    async fn lines(&self, of_issuer: bool, after: Position) -> Result<Lines, Problem> {
        if of_issuer {
            return self.app.issuer.keys.audit_lines(after).await;
        }
        let (audit, failed) = (self.app.audit.clone(), "the audit log cannot be read");
        let lines = blocking(move || audit.lines_after(&after)).await;
        lines.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn holdings(&self, request: Request<HoldingsRequest>) -> Result<Response<HoldingsResponse>, Status> {
        self.caller(&request).map(|_| Response::new(holdings(&self.app)))
    }

    async fn offer(&self, request: Request<OfferRequest>) -> Result<Response<OfferResponse>, Status> {
        let actor = self.caller(&request)?;
        let stored = match request.into_inner() {
            OfferRequest { is_record_key: true, wrapped } => self.signers.accept(&actor, &wrapped).await,
            OfferRequest { wrapped, .. } => self.import(wrapped).await,
        };
        stored.map(|()| Response::new(OfferResponse {})).map_err(|problem| status(&problem))
    }

    async fn read_audit(&self, request: Request<ReadAuditRequest>) -> Result<Response<ReadAuditResponse>, Status> {
        self.caller(&request)?;
        let ReadAuditRequest { of_issuer, segment, offset, tail } = request.into_inner();
        let lines = self.lines(of_issuer, Position { segment, offset, tail }).await;
        let Lines { segment, bytes } = lines.map_err(|problem| status(&problem))?;
        Ok(Response::new(ReadAuditResponse { segment, lines: bytes }))
    }
}
