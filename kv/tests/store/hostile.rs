//! An upstream with a valid replica's certificate and any answers to a tail and a snapshot. It forges every record.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_kv_api::proto::replication_server::{Replication, ReplicationServer};
use cinnabar_kv_api::proto::{
    HistoryRequest, HistoryResponse, ReadRecordRequest, ReadRecordResponse, SnapshotChunk, SnapshotRequest,
    TailRequest, TailResponse,
};
use cinnabar_runtime::{Acceptor, AcceptorLimits, Role, Shutdown, Tls};
use futures::{Stream, StreamExt, stream};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::fixture::Pki;

/// A stream of answers, each at any time.
pub type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type Tail = dyn Fn(TailRequest) -> Result<Answers<TailResponse>, Status> + Send + Sync;
type Snapshot = dyn Fn(SnapshotRequest) -> Result<Answers<SnapshotChunk>, Status> + Send + Sync;

/// The answers of a hostile upstream.
#[derive(Clone)]
pub struct Script {
    pub tail: Arc<Tail>,
    pub snapshot: Arc<Snapshot>,
    pub history: Bytes,
}

impl Script {
    /// Answers only tails.
    pub fn tail(tail: impl Fn(TailRequest) -> Result<Answers<TailResponse>, Status> + Send + Sync + 'static) -> Self {
        let none = |_| Err(Status::not_found("no snapshot here"));
        Self { tail: Arc::new(tail), snapshot: Arc::new(none), history: Bytes::new() }
    }

    /// Follows another store than all callers, and offers a history for it.
    pub fn history(history: Vec<u8>) -> Self {
        let other = |_| Err(Status::failed_precondition("this node follows store 00"));
        Self { history: history.into(), ..Self::tail(other) }
    }

    /// Reports that it has no log, and answers snapshots.
    pub fn snapshot(
        snapshot: impl Fn(SnapshotRequest) -> Result<Answers<SnapshotChunk>, Status> + Send + Sync + 'static,
    ) -> Self {
        let purged = |_| Err(Status::out_of_range("the log is gone: take a snapshot"));
        Self { tail: Arc::new(purged), snapshot: Arc::new(snapshot), history: Bytes::new() }
    }
}

/// Sends these answers, then nothing more, but keeps the stream open.
pub fn open<T: Send + 'static>(answers: Vec<Result<T, Status>>) -> Answers<T> {
    Box::pin(stream::iter(answers).chain(stream::pending()))
}

/// Sends these answers, then ends the stream.
pub fn ended<T: Send + 'static>(answers: Vec<Result<T, Status>>) -> Answers<T> {
    Box::pin(stream::iter(answers))
}

/// The message of a frame.
pub fn message(frame: Bytes) -> TailResponse {
    TailResponse { frame, path: vec!["v1".to_owned(), "relay".to_owned()], missed: Vec::new() }
}

#[tonic::async_trait]
impl Replication for Script {
    type TailStream = Answers<TailResponse>;

    async fn tail(&self, request: Request<TailRequest>) -> Result<Response<Self::TailStream>, Status> {
        (self.tail)(request.into_inner()).map(Response::new)
    }

    type SnapshotStream = Answers<SnapshotChunk>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        (self.snapshot)(request.into_inner()).map(Response::new)
    }

    async fn read_record(&self, _: Request<ReadRecordRequest>) -> Result<Response<ReadRecordResponse>, Status> {
        Ok(Response::new(ReadRecordResponse { mod_index: 4, value: vec![b'x'; 2_000].into() }))
    }

    async fn history(&self, _: Request<HistoryRequest>) -> Result<Response<HistoryResponse>, Status> {
        Ok(Response::new(HistoryResponse { history: self.history.clone() }))
    }
}

/// A running hostile upstream.
pub struct Hostile {
    pub address: String,
    shutdown: Shutdown,
}

impl Drop for Hostile {
    fn drop(&mut self) {
        self.shutdown.trigger();
    }
}

impl Hostile {
    /// Starts one with a replica's certificate.
    pub fn start(pki: &Pki, script: Script) -> Self {
        Self::start_as(pki.tls(Role::Replica, "relay"), pki, script)
    }

    pub fn start_as(tls: Arc<Tls>, pki: &Pki, script: Script) -> Self {
        let listener = pki.env.net.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = Acceptor::new(listener, tls, AcceptorLimits::default());
        let shutdown = Shutdown::new();
        let stop = shutdown.clone();
        let service = ReplicationServer::new(script).max_encoding_message_size(2 * MESSAGE_BYTES_MAX);
        tokio::spawn(async move {
            Server::builder()
                .add_service(service)
                .serve_with_incoming_shutdown(incoming, async move { stop.wait().await })
                .await
        });
        Self { address, shutdown }
    }
}
