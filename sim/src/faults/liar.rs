//! A relay that lies: it follows a voter, and sends its downstreams what no honest relay sends.
//!
//! It has a relay's certificate and speaks the relays' protocol, so its downstreams can detect the lies only by the
//! signatures and the chain. Finds: a chain that is not checked. Source: the attacks in docs/threat-model.md, "Relays".

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use cinnabar_harness::random::Random;
use cinnabar_kv_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_kv_api::proto::replication_server::{Replication, ReplicationServer};
use cinnabar_kv_api::proto::{
    HistoryRequest, HistoryResponse, ReadRecordRequest, ReadRecordResponse, SnapshotChunk, SnapshotRequest,
    TailRequest, TailResponse,
};
use cinnabar_kv_api::{Entry, Frame, VOTER_ROLES};
use cinnabar_runtime::{Acceptor, AcceptorLimits, Env, Tls, grpc};
use futures::{Stream, StreamExt};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// Number of old frames that it keeps, to send them again.
const OLD_FRAMES: usize = 16;
/// Frames of 1,000 that are manipulated.
const LIES_PER_MILLE: usize = 200;

/// Source of manipulated frames.
struct Lies {
    random: Random,
    old: VecDeque<Bytes>,
}

impl Lies {
    /// Returns the frame to send in place of this one; none to send nothing.
    fn alter(&mut self, honest: Bytes) -> Option<Bytes> {
        let before = self.old.back().cloned();
        self.old.push_back(honest.clone());
        if self.old.len() > OLD_FRAMES {
            self.old.pop_front();
        }
        if !self.random.chance(LIES_PER_MILLE) {
            return Some(honest);
        }
        let Ok(mut frame) = Frame::decode(&honest) else { return Some(honest) };
        match self.random.below(8) {
            0 => return None,
            1 => return self.old.get(self.random.below(self.old.len())).cloned(),
            2 => frame.checkpoint = Frame::decode(&before?).ok()?.checkpoint,
            3 => drop(frame.entries.pop()),
            4 => frame.entries.reverse(),
            5 => frame.after_index += 1,
            // The term is not part of the state, so only the chain reveals this change.
            6 => frame.entries.iter_mut().for_each(|entry| entry.term += 1),
            _ => self.change(&mut frame.entries),
        }
        Some(frame.encode())
    }

    /// Changes a byte of an entry.
    fn change(&mut self, entries: &mut [Entry]) {
        if let Some(entry) = entries.last_mut() {
            let mut payload = entry.payload.to_vec();
            let at = self.random.below(payload.len());
            payload[at] ^= 1 << self.random.below(8);
            entry.payload = payload.into();
        }
    }
}

/// The relay's service.
struct Liar {
    upstream: Channel,
    lies: Arc<Mutex<Lies>>,
}

impl Liar {
    fn client(&self) -> ReplicationClient<Channel> {
        ReplicationClient::new(self.upstream.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

type Messages<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Replication for Liar {
    type TailStream = Messages<TailResponse>;

    async fn tail(&self, request: Request<TailRequest>) -> Result<Response<Self::TailStream>, Status> {
        let honest = self.client().tail(request.into_inner()).await?.into_inner();
        let lies = self.lies.clone();
        let forged = honest.filter_map(move |message| {
            let forged = message.map(|message| {
                let frame = lies.lock().unwrap_or_else(PoisonError::into_inner).alter(message.frame.clone());
                frame.map(|frame| TailResponse { frame, ..message })
            });
            std::future::ready(forged.transpose())
        });
        Ok(Response::new(Box::pin(forged)))
    }

    type SnapshotStream = Messages<SnapshotChunk>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let honest = self.client().snapshot(request.into_inner()).await?.into_inner();
        let at = self.lies.lock().unwrap_or_else(PoisonError::into_inner).random.below(4096);
        let mut hasher = blake3::Hasher::new();
        let forged = honest.map(move |chunk| {
            let mut chunk = chunk?;
            let mut data = chunk.data.to_vec();
            if let Some(byte) = at.checked_sub(usize::try_from(chunk.offset).unwrap_or(usize::MAX)) {
                data.get_mut(byte).into_iter().for_each(|byte| *byte ^= 4);
            }
            // The running hash is not signed: a liar can compute it for the changed file.
            hasher.update(&data);
            chunk.running_hash = Bytes::copy_from_slice(hasher.finalize().as_bytes());
            chunk.data = data.into();
            Ok(chunk)
        });
        Ok(Response::new(Box::pin(forged)))
    }

    async fn read_record(&self, request: Request<ReadRecordRequest>) -> Result<Response<ReadRecordResponse>, Status> {
        let honest = self.client().read_record(request.into_inner()).await?.into_inner();
        let mut value = honest.value.to_vec();
        value.last_mut().into_iter().for_each(|byte| *byte ^= 1);
        Ok(Response::new(ReadRecordResponse { mod_index: honest.mod_index + 1, value: value.into() }))
    }

    async fn history(&self, request: Request<HistoryRequest>) -> Result<Response<HistoryResponse>, Status> {
        self.client().history(request.into_inner()).await
    }
}

/// Follows this voter, and serves manipulated copies of its frames and snapshots.
pub async fn lie(env: Env, tls: Arc<Tls>, port: u16, voter: String, random: Random) {
    let upstream = tls.channel(&voter, VOTER_ROLES, None, env.net.clone());
    let lies = Arc::new(Mutex::new(Lies { random, old: VecDeque::new() }));
    let listener = env.net.listen(([0, 0, 0, 0], port).into()).expect("nobody else has this host's port");
    let incoming = Acceptor::new(listener, tls, AcceptorLimits::default());
    let server = ReplicationServer::new(Liar { upstream, lies }).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let serving = grpc::server().add_service(server).serve_with_incoming(incoming);
    if let Err(error) = serving.await {
        tracing::error!(%error, "the liar fell silent");
    }
}
