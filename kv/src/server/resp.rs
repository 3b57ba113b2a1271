//! The Redis protocol, RESP2 and RESP3, read-only: every Redis client can read this node's copy.
//!
//! Flow of a `GET`: `connection.rs` reads bytes, `parser.rs` finds the command in them, `session.rs` answers it from a
//! [`Source`] through `reply.rs`, and `connection.rs` sends the answer. Nothing in this flow takes a lock or, once the
//! buffers are warm, allocates memory. `greeting.rs` and `info.rs` answer the first requests of client libraries;
//! `cursors.rs` and `glob.rs` serve `SCAN`; `limits.rs` has every limit.
//!
//! Invariant: clients cannot write; a client's requests cost bounded memory and work. The socket's file permissions
//! alone decide who may connect: every password of the user `default` is accepted. All reads are counted; one of 16 is
//! timed, because reading a clock twice costs about as much as a read.
//!
//! Differences from Redis: `MGET` reads each key at its own index; `SCAN` returns keys in order, each once; an empty
//! key, or one of more than 512 bytes, is an error; `CINNABAR.GET key [ATLEAST index]` also returns the index of the
//! record's last write and the index at which it was read, and waits up to a second for an index.

mod commands;
mod connection;
mod cursors;
mod failure;
mod glob;
mod greeting;
mod info;
pub mod limits;
mod parser;
mod reply;
mod session;

#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::SCAN_BYTES_MAX;
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::local::{LocalPeer, Slots};
use cinnabar_runtime::{Clock, Shutdown};
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::connection::Connection;
use self::cursors::Cursors;
pub use self::info::Info;
pub use self::parser::{Args, Parser, ProtocolError};
use self::session::Session;
use crate::local::{Local, ReadError};
use crate::metrics::Metrics;
use crate::state::Read;
use crate::state::scan::ScanError;

/// The version of Redis whose commands these are, for clients that look at it.
pub const REDIS_VERSION: &str = "7.2.0";
/// Attempts to read a page when too many writes end its scan.
const PAGE_TRIES: usize = 3;

/// Reason why a source does not answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// Error of a record, or of the state as a whole.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Error of a page.
    #[error(transparent)]
    Scan(#[from] ScanError),
    /// The process is ending.
    #[error("shutting down")]
    Ended,
}

/// Some keys, in their order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Keys {
    /// The keys, all with the requested prefix.
    pub keys: Vec<Bytes>,
    /// The key after which the next page begins; none if there are no more.
    pub next: Option<Bytes>,
}

/// Source of the endpoint's answers. Cheap to clone.
pub trait Source: Clone + Send + Sync + 'static {
    /// Reads a key. Seldom waits for the disk.
    ///
    /// # Errors
    /// [`ReadError`].
    fn get(&self, key: &[u8]) -> Result<Read, ReadError>;

    /// Waits until an index is applied.
    ///
    /// # Errors
    /// [`ReadError::Behind`] when that takes longer than `wait`.
    fn wait(&self, index: u64, wait: Duration) -> impl Future<Output = Result<(), ReadError>> + Send;

    /// Counts the live records.
    ///
    /// # Errors
    /// [`ReadError`] without a state.
    fn count(&self) -> Result<u64, ReadError>;

    /// Returns keys after `after` that begin with `prefix`: at most `keys_max`, fewer if they or their values are long,
    /// but at least one if there is any. May wait for the disk.
    ///
    /// # Errors
    /// [`SourceError`].
    fn page(&self, prefix: &[u8], after: &Bytes, keys_max: usize) -> Result<Keys, SourceError>;

    /// Information about the source, with or without a state.
    fn info(&self) -> Info;

    /// The clock for timing reads and expiring cursors.
    fn clock(&self) -> &dyn Clock;
}

/// A node's own copy.
#[derive(Clone)]
pub struct LocalSource {
    /// The copy.
    pub local: Arc<Local>,
    /// Clock of the endpoint.
    pub clock: Arc<dyn Clock>,
    /// Age of the copy's data, in milliseconds; the largest number while it is not known.
    pub behind_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl Source for LocalSource {
    fn get(&self, key: &[u8]) -> Result<Read, ReadError> {
        self.local.get(key)
    }

    async fn wait(&self, index: u64, wait: Duration) -> Result<(), ReadError> {
        self.local.wait_for(index, wait).await
    }

    fn count(&self) -> Result<u64, ReadError> {
        self.local.check_serving()?;
        Ok(self.local.point().records)
    }

    /// Each page is its own scan, so nothing stays open for a client that disconnects. A key that exists during all
    /// pages is in one of them, because pages follow the key order and skip none.
    fn page(&self, prefix: &[u8], after: &Bytes, keys_max: usize) -> Result<Keys, SourceError> {
        self.local.check_serving()?;
        // A position before the prefix means its first key.
        let after = if after[..] < *prefix { Bytes::new() } else { after.clone() };
        let state = self.local.state();
        let mut tries = PAGE_TRIES;
        let page = loop {
            let now_ms = self.clock.unix_ms();
            let scan = state.open_scan(now_ms)?;
            let page = state.scan_keys(scan, now_ms, prefix, &after, keys_max, SCAN_BYTES_MAX);
            state.close_scan(scan);
            tries -= 1;
            match page {
                Err(ScanError::Lost) if tries > 0 => {}
                page => break page?,
            }
        };
        let keys: Vec<Bytes> = page.records.into_iter().map(|(key, _)| key).collect();
        let next = if page.done { None } else { keys.last().cloned() };
        Ok(Keys { keys, next })
    }

    fn info(&self) -> Info {
        let point = self.local.point();
        Info {
            applied_index: point.applied.index,
            committed_index: self.local.committed(),
            behind_ms: Some((self.behind_ms)()).filter(|behind| *behind < u64::MAX),
            records: point.records,
            record_bytes: point.record_bytes,
            stale: self.local.is_stale(),
            serving: self.local.check_serving().is_ok(),
        }
    }

    fn clock(&self) -> &dyn Clock {
        &*self.clock
    }
}

/// Data that all connections share.
struct Endpoint<S> {
    source: S,
    metrics: Metrics,
    cursors: Mutex<Cursors>,
    begun: Instant,
    connections: AtomicUsize,
}

impl<S: Source> Endpoint<S> {
    fn new(source: S, metrics: Metrics) -> Self {
        let (begun, unix_ms) = (source.clock().now(), source.clock().unix_ms());
        let cursors = Mutex::new(Cursors::new(unix_ms));
        Self { source, metrics, cursors, begun, connections: AtomicUsize::new(0) }
    }
}

/// Serves clients until shutdown, as many at once as `slots` admits; idle ones may stay until their slot is needed.
///
/// At shutdown, every connection ends where it waits for its client: an answer is either sent or not, and the client's
/// library asks another node.
pub async fn serve<S: Source>(listener: UnixListener, slots: Slots, source: S, metrics: Metrics, shutdown: Shutdown) {
    let endpoint = Arc::new(Endpoint::new(source, metrics));
    let mut connections = JoinSet::new();
    let mut id = 0;
    loop {
        let (stream, _) = tokio::select! {
            biased;
            () = shutdown.wait() => break,
            Some(_) = connections.join_next() => {
                endpoint.connections.store(connections.len(), Ordering::Relaxed);
                continue;
            }
            accepted = next_connection("redis", || listener.accept()) => accepted,
        };
        let Ok(peer) = LocalPeer::of(&stream) else { continue };
        let Ok(slot) = slots.admit(peer.user) else {
            refuse(stream);
            continue;
        };
        id += 1;
        let connection = Connection::new(stream, Session::new(endpoint.clone(), id));
        connections.spawn(async move {
            let ended = tokio::select! {
                ended = connection.run() => ended,
                () = slot.evicted() => Ok(()),
            };
            if let Err(error) = ended {
                tracing::debug!(%error, client = id, "a Redis client's connection ended");
            }
        });
        endpoint.connections.store(connections.len(), Ordering::Relaxed);
    }
    drop(listener);
    connections.shutdown().await;
}

/// Tells a client that there are too many connections, as far as possible without waiting for it.
fn refuse(stream: UnixStream) {
    if let Ok(mut stream) = stream.into_std() {
        let _ = stream.write_all(b"-ERR max number of clients reached\r\n");
    }
}
