//! The other authorities of the cluster: new keys are sent to them, and one of all is the leader ([`lease`]).
//!
//! Invariant: no record names a new key before other authorities have it on disk: one of them for a generation, which
//! the rest get later; all of them for a CA or a record-signing key, since each is the key that encrypts its successor.
//! Keys are only sent to the configured addresses, and never handed out on request.

pub mod lease;

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::client::MESSAGE_BYTES_MAX;
use cinnabar_authority_api::proto::peer_client::PeerClient;
use cinnabar_authority_api::proto::{HoldingsRequest, HoldingsResponse, OfferRequest, ReadAuditRequest};
use cinnabar_key_storage::audit::mirror::{Lines, Position};
use cinnabar_runtime::{Env, Role, Tls};
use futures::future::join_all;
use tonic::Status;
use tonic::transport::Channel;

use self::lease::Lease;
use crate::problem::{Code, Problem};

/// The purpose for which a record-signing key encrypts its successor.
pub const RECORD_KEY_PURPOSE: &str = "cinnabar authority replicated record-signing key v1";
/// Deadline of a request to another authority.
const CALL_MAX: Duration = Duration::from_secs(10);

/// Another authority. Its errors are texts for operators.
pub struct Peer {
    /// `host:port`.
    pub address: String,
    channel: Channel,
}

impl Peer {
    fn grpc(&self) -> PeerClient<Channel> {
        PeerClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// What it has.
    ///
    /// # Errors
    /// Its rejection, or the reason why it does not answer.
    pub async fn holdings(&self) -> Result<HoldingsResponse, String> {
        in_time(self.grpc().holdings(HoldingsRequest {})).await
    }

    /// Sends a key; it is on the peer's disk when this returns.
    ///
    /// # Errors
    /// As [`Peer::holdings`].
    pub async fn offer(&self, key: OfferRequest) -> Result<(), String> {
        in_time(self.grpc().offer(key)).await.map(drop)
    }

    /// The next lines of its issuer's audit log, or of that of its `serve`.
    ///
    /// # Errors
    /// As [`Peer::holdings`].
    pub async fn audit_lines(&self, of_issuer: bool, after: Position) -> Result<Lines, String> {
        let Position { segment, offset, tail } = after;
        let read = in_time(self.grpc().read_audit(ReadAuditRequest { of_issuer, segment, offset, tail })).await?;
        Ok(Lines { segment: read.segment, bytes: read.lines })
    }
}

async fn in_time<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, String> {
    let answer = tokio::time::timeout(CALL_MAX, call).await.map_err(|_| "no answer in time".to_owned())?;
    answer.map(tonic::Response::into_inner).map_err(|status| status.message().trim_end_matches('.').to_owned())
}

/// All other authorities. The default is an authority without any, which always leads.
#[derive(Default)]
pub struct Peers {
    /// Those of the configuration.
    pub all: Vec<Peer>,
    /// The lease of the leader; none without peers.
    pub lease: Option<Lease>,
    /// Held while this authority makes a CA and proposes it: another one's must not replace it meanwhile.
    pub proposing: tokio::sync::Mutex<()>,
}

impl Peers {
    /// Connects to these addresses (`host:port`) on first use. `process` is the name of this process of the authority:
    /// unique, and the same after a restart.
    pub fn new(addresses: &[String], process: &str, tls: &Arc<Tls>, env: &Env) -> Self {
        let peer = |address: &String| Peer {
            address: address.clone(),
            channel: tls.channel(address, &[Role::Authority], None, env.net.clone()),
        };
        let lease = (!addresses.is_empty()).then(|| Lease::new(process, env.clock.clone()));
        Self { all: addresses.iter().map(peer).collect(), lease, proposing: tokio::sync::Mutex::default() }
    }

    /// Does this authority do the work that happens once?
    pub fn is_leader(&self) -> bool {
        self.lease.as_ref().is_none_or(Lease::is_held)
    }

    /// Runs a task whenever this authority is the leader, and drops it when it no longer is.
    pub async fn while_leader<F: Future<Output = ()>>(self: Arc<Self>, mut task: impl FnMut() -> F) {
        let Some(lease) = &self.lease else { return task().await };
        loop {
            lease.until(true).await;
            tokio::select! {
                () = task() => return,
                () = lease.until(false) => {}
            }
        }
    }

    /// Sends a new key to all peers, of which at least `needed` must store it, or all if there are fewer. `export`
    /// encrypts the key; it is not awaited without peers.
    ///
    /// # Errors
    /// `conflict`, which names the peers that failed; those of `export`.
    pub async fn replicate(
        &self,
        what: &str,
        needed: usize,
        export: impl Future<Output = Result<OfferRequest, Problem>>,
    ) -> Result<(), Problem> {
        if self.all.is_empty() {
            return Ok(());
        }
        let (key, mut offers) = (export.await?, Vec::new());
        for peer in &self.all {
            offers.push(peer.offer(key.clone()));
        }
        let answers = self.all.iter().zip(join_all(offers).await);
        let failed: Vec<String> =
            answers.filter_map(|(peer, answer)| Some(format!("{}: {}", peer.address, answer.err()?))).collect();
        if self.all.len() - failed.len() >= needed.min(self.all.len()) {
            return Ok(());
        }
        let detail = format!("Nothing was changed: other authorities must store {what} first. {}.", failed.join("; "));
        let hint =
            "Start them. If one is lost, replace it or take its role out of the plan: `cinnabar-authority apply`.";
        Err(Problem::new(Code::Conflict, detail).hint(hint))
    }
}
