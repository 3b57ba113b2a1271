//! Calls for the keys of session tickets: by siblings over mutual TLS, and by this machine's terminators.
//!
//! Invariant: only machines of this data center that are not revoked, and users that may request signatures, get keys.
//! Nothing is queued for a slow reader: its next message has the keys of that moment.

use std::sync::Arc;

use cinnabar_authority_api::MachineId;
use cinnabar_edge_api::limits::{MESSAGE_BYTES_MAX, TICKET_KEYS_INTERVAL};
use cinnabar_edge_api::proto::tickets_server::{Tickets as TicketsRpc, TicketsServer};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, proto};
use cinnabar_runtime::{Admission, PeerInfo, Role, Shutdown};
use futures::stream::{BoxStream, unfold};
use tonic::{Request, Response, Status};

use super::local::check_user;
use crate::limits::{LOCAL_STREAMS_MAX, LOCAL_STREAMS_PER_USER_MAX};
use crate::tickets::Tickets;

/// Serves the keys of session tickets.
pub struct TicketService {
    tickets: Arc<Tickets>,
    uids: Vec<u32>,
    streams: Admission<u32>,
    shutdown: Shutdown,
}

impl TicketService {
    /// The service with its limits. `uids` are the users of this machine who get keys.
    pub fn server(tickets: Arc<Tickets>, uids: Vec<u32>, shutdown: Shutdown) -> TicketsServer<Self> {
        let streams = Admission::new(LOCAL_STREAMS_MAX, LOCAL_STREAMS_PER_USER_MAX);
        TicketsServer::new(Self { tickets, uids, streams, shutdown }).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

/// The machine in the caller's certificate.
fn machine<T>(request: &Request<T>) -> Option<MachineId> {
    let identity = request.extensions().get::<PeerInfo>()?.require(&[Role::Edge]).ok()?;
    identity.name.as_str().parse().ok()
}

#[tonic::async_trait]
impl TicketsRpc for TicketService {
    async fn fetch(
        &self,
        request: Request<proto::FetchTicketKeysRequest>,
    ) -> Result<Response<proto::TicketKeys>, Status> {
        let not_permitted = || Rejection::new(RejectionCode::NotPermitted, "only edge nodes may fetch ticket keys");
        let caller = machine(&request).ok_or_else(not_permitted)?;
        let roster_sha256 = &request.get_ref().roster_sha256;
        if roster_sha256.len() != aws_lc_rs::digest::SHA256_OUTPUT_LEN {
            let problem = format!("roster_sha256: {} bytes, expected 32", roster_sha256.len());
            return Err(Rejection::new(RejectionCode::Malformed, problem).into());
        }
        Ok(Response::new(self.tickets.keys_for(&caller, roster_sha256)?))
    }

    type WatchStream = BoxStream<'static, Result<proto::TicketKeys, Status>>;

    async fn watch(
        &self,
        request: Request<proto::WatchTicketKeysRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let user = check_user(&request, &self.uids)?;
        let busy = |full| Rejection::new(RejectionCode::Overloaded, format!("streams of ticket keys: {full}"));
        let permit = self.streams.try_admit(user).map_err(busy)?;
        let mut state = self.tickets.watch();
        state.mark_changed();
        let messages = unfold((state, self.shutdown.clone(), permit), |(mut state, shutdown, permit)| async move {
            let waited = shutdown.run_or_stop(tokio::time::timeout(TICKET_KEYS_INTERVAL, state.changed())).await?;
            waited.unwrap_or(Ok(())).ok()?;
            let keys = state.borrow_and_update().keys();
            Some((Ok(keys), (state, shutdown, permit)))
        });
        Ok(Response::new(Box::pin(messages)))
    }
}
