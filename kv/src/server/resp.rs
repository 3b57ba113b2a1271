//! The Redis protocol, RESP2 and RESP3, read-only: every Redis client can read this node's copy.
//!
//! Flow of a `GET`: `connection.rs` reads bytes, `parser.rs` finds the command in them, `session.rs` answers it from a
//! [`Source`] through `reply.rs`, and `connection.rs` sends the answer. `greeting.rs` and `info.rs` answer the first
//! requests of client libraries; `cursors.rs` and `glob.rs` serve `SCAN`; `notices.rs` brings changes to `tracking.rs`
//! and `subscriptions.rs`; `limits.rs` has every limit. docs/redis.md lists the commands.
//!
//! Invariant: clients cannot write; a client's requests cost bounded memory and work; each read checks the rights of
//! the caller's local user. All reads are counted; one of 16 is timed, because reading a clock twice costs about as
//! much as a read.

mod commands;
mod connection;
mod cursors;
mod failure;
mod glob;
mod greeting;
mod info;
pub mod limits;
mod notices;
mod parser;
mod reply;
mod session;
mod source;
mod subscriptions;
mod tracking;
mod transaction;

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::{BoxIo, BoxListener};
use cinnabar_runtime::local::{LocalPeer, Slots};
use cinnabar_runtime::{Clock, Shutdown};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::connection::Connection;
use self::cursors::Cursors;
pub use self::info::Info;
use self::limits::REFUSAL_MS_MAX;
use self::notices::Notices;
pub use self::notices::{Change, Notice};
pub use self::parser::{Args, Parser, ProtocolError};
use self::session::Session;
pub use self::source::LocalSource;
use crate::local::ReadError;
use crate::metrics::Metrics;
use crate::namespaces::ViewError;
use crate::state::Read;
use crate::state::scan::ScanError;

/// The version of Redis whose commands these are, for clients that look at it: redis-py's cache needs 7.4.
pub const REDIS_VERSION: &str = "7.4.0";
/// An id that no user or group has. TCP callers count as this user, so that they evict nobody as another one.
const NO_ID: u32 = u32::MAX;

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
    /// Error of a namespace.
    #[error(transparent)]
    View(#[from] ViewError),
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

/// Result of reading a key without its value.
#[derive(Debug, Clone, Copy)]
pub struct Summary {
    /// Bytes of the value; none without a record.
    pub length: Option<usize>,
    /// Time of its expiry in milliseconds since 1970; 0 is never.
    pub expires_ms: u64,
    /// The index at which this was the result.
    pub index: u64,
}

impl From<(Read, u64)> for Summary {
    fn from((read, expires_ms): (Read, u64)) -> Self {
        Self { length: read.record.map(|record| record.value.len()), expires_ms, index: read.applied_index }
    }
}

/// Source of the endpoint's answers. Cheap to clone.
pub trait Source: Clone + Send + Sync + 'static {
    /// The same source for another reader.
    fn for_peer(&self, peer: LocalPeer) -> Self;

    /// May the reader see this key now?
    fn may_read(&self, key: &[u8]) -> bool;

    /// Checks that a key is not in a namespace that this node omits.
    ///
    /// # Errors
    /// [`ReadError::NotKept`].
    fn check_kept(&self, _key: &[u8]) -> Result<(), ReadError> {
        Ok(())
    }

    /// Announces that these keys are read next.
    fn prefetch(&self, _keys: &[&[u8]]) {}

    /// The applied index.
    ///
    /// # Errors
    /// [`ReadError`] without a state.
    fn applied(&self) -> Result<u64, ReadError>;

    /// Reads a key, whoever the reader is: in a namespace, as it was served at index `at`. Also returns the time of its
    /// expiry in milliseconds since 1970; 0 is never. Seldom waits for the disk.
    ///
    /// # Errors
    /// [`SourceError`].
    fn get(&self, key: &[u8], at: Option<u64>) -> Result<(Read, u64), SourceError>;

    /// As [`Source::get`], for a command that needs no value: a node in cache mode fetches nothing.
    ///
    /// # Errors
    /// [`SourceError`].
    fn summary(&self, key: &[u8], at: Option<u64>) -> Result<Summary, SourceError> {
        self.get(key, at).map(Summary::from)
    }

    /// As [`Source::get`], after that has found the value absent: fetches it.
    fn fetch<'a>(&'a self, key: &'a [u8], at: Option<u64>) -> BoxFuture<'a, Result<Read, SourceError>> {
        Box::pin(async move { self.get(key, at).map(|(read, _)| read) })
    }

    /// Waits until an index is applied.
    ///
    /// # Errors
    /// [`ReadError::Behind`] when that takes longer than `wait`.
    fn wait(&self, index: u64, wait: Duration) -> impl Future<Output = Result<(), ReadError>> + Send;

    /// Counts the reader's records. May wait for the disk.
    ///
    /// # Errors
    /// [`SourceError`].
    fn count(&self) -> Result<u64, SourceError>;

    /// Returns at most `keys_max` of the reader's keys after `after` that begin with `prefix`; `at` as for
    /// [`Source::get`]. May wait for the disk.
    ///
    /// # Errors
    /// [`SourceError`].
    fn page(&self, prefix: &[u8], after: &Bytes, keys_max: usize, at: Option<u64>) -> Result<Keys, SourceError>;

    /// All changes after this call, whoever the reader is. Never ends.
    fn watch(&self) -> BoxStream<'static, Notice>;

    /// Information about the source, with or without a state.
    fn info(&self) -> Info;

    /// The clock for timing reads and expiring cursors.
    fn clock(&self) -> &dyn Clock;
}

/// The listeners of an endpoint, and its settings.
pub struct Listeners {
    /// The Unix socket.
    pub unix: Option<UnixListener>,
    /// The TCP listener, and the id of the user whose rights its callers have.
    pub tcp: Option<(BoxListener, u32)>,
    /// The admission of connections.
    pub slots: Slots,
    /// Keys that are tracked for one connection.
    pub tracked_keys_max: usize,
}

impl Listeners {
    /// The next connection, its reader, and the user whose slot it takes.
    async fn accept(&self) -> io::Result<(BoxIo, LocalPeer, u32)> {
        let unix = async {
            let Some(listener) = &self.unix else { return std::future::pending().await };
            let (stream, _) = listener.accept().await?;
            let peer = LocalPeer::of(&stream)?;
            Ok::<_, io::Error>((Box::new(stream) as BoxIo, peer, peer.user))
        };
        let tcp = async {
            let Some((listener, user)) = &self.tcp else { return std::future::pending().await };
            let (stream, _) = listener.accept().await?;
            Ok::<_, io::Error>((stream, LocalPeer { user: *user, group: NO_ID }, NO_ID))
        };
        // Not biased: a flood at one listener must not starve the other.
        tokio::select! {
            accepted = unix => accepted,
            accepted = tcp => accepted,
        }
    }
}

/// Data that all connections share.
struct Endpoint<S> {
    source: S,
    metrics: Metrics,
    cursors: Mutex<Cursors>,
    notices: Notices,
    tracked_keys_max: usize,
    begun: Instant,
    connections: AtomicUsize,
}

impl<S: Source> Endpoint<S> {
    fn new(source: S, metrics: Metrics, tracked_keys_max: usize) -> Self {
        let (begun, unix_ms) = (source.clock().now(), source.clock().unix_ms());
        let (cursors, notices) = (Mutex::new(Cursors::new(unix_ms)), Notices::default());
        Self { source, metrics, cursors, notices, tracked_keys_max, begun, connections: AtomicUsize::new(0) }
    }
}

/// Serves clients until shutdown, as many at once as the slots admit; idle ones may stay until their slot is needed.
///
/// At shutdown, every connection ends where it waits for its client: an answer is either sent or not, and the client's
/// library asks another node.
pub async fn serve<S: Source>(listeners: Listeners, source: S, metrics: Metrics, shutdown: Shutdown) {
    let endpoint = Arc::new(Endpoint::new(source, metrics, listeners.tracked_keys_max));
    let mut connections = JoinSet::new();
    let mut id = 0;
    loop {
        let (mut stream, peer, user) = tokio::select! {
            biased;
            () = shutdown.wait() => break,
            Some(_) = connections.join_next() => {
                endpoint.connections.store(connections.len(), Ordering::Relaxed);
                continue;
            }
            accepted = next_connection("redis", || listeners.accept()) => accepted,
        };
        let Ok(slot) = listeners.slots.admit(user) else {
            let refusal = stream.write_all(b"-ERR max number of clients reached\r\n");
            let _ = tokio::time::timeout(Duration::from_millis(REFUSAL_MS_MAX), refusal).await;
            continue;
        };
        id += 1;
        let evicted = slot.evicted();
        let connection = Connection::new(stream, Session::new(endpoint.clone(), peer, slot, id));
        connections.spawn(async move {
            let ended = tokio::select! {
                biased;
                () = evicted => Ok(()),
                ended = connection.run() => ended,
            };
            if let Err(error) = ended {
                tracing::debug!(%error, client = id, "a Redis client's connection ended");
            }
        });
        endpoint.connections.store(connections.len(), Ordering::Relaxed);
    }
    drop(listeners);
    connections.shutdown().await;
}
