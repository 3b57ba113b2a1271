//! Simulated distance between data centers on one machine. For demonstrations only.
//!
//! Flow: a connection that [`DistantNet`] dials goes through two pipes. Each pipe delays data by half of the round trip
//! to the data center at that address. Invariant: the order is kept, the data in transit is limited, and there is no
//! delay for unknown addresses. A changed round trip applies to open connections from the next byte on.
//!
//! A proxy outside the process cannot do this simply. A delay belongs to a pair of data centers, but all nodes dial
//! the one address in a peer's signed record, and `SetDistance` changes delays through the node's own socket.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::DataCenterId;
use cinnabar_edge_api::limits::DISTANCE_MAX;
use cinnabar_runtime::env::{BoxIo, BoxListener};
use cinnabar_runtime::{Clock, Net, file};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;

use crate::limits::{DISTANCE_FILE_BYTES_MAX, DISTANCES_MAX, DISTANT_BYTES_MAX, DISTANT_PIECE_BYTES};

/// Maximum number of pieces in transit in one direction.
const PIECES_MAX: usize = 4096;
/// Maximum time for which one direction stays open after the other was closed.
const LINGER: Duration = Duration::from_secs(5);
/// Timers have a resolution of one millisecond and fire late. Waking this much earlier keeps the average right.
const TIMERS_LATE: Duration = Duration::from_micros(700);

const _: () = assert!(DISTANT_PIECE_BYTES <= DISTANT_BYTES_MAX);

/// Reason why distances cannot be loaded or set.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DistanceError {
    /// The file cannot be read, or is too large.
    #[error("cannot read the distances: {0}")]
    Read(#[from] io::Error),
    /// The file has invalid content.
    #[error("invalid distances: {0}")]
    Malformed(String),
    /// A round trip above the maximum.
    #[error("round trip to {data_center}: {micros} us, at most {}", DISTANCE_MAX.as_micros())]
    TooFar {
        /// The data center.
        data_center: DataCenterId,
        /// The round trip, in microseconds.
        micros: u32,
    },
    /// Too many data centers or addresses.
    #[error("more than {DISTANCES_MAX} data centers or addresses")]
    TooMany,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    /// Round trips from this data center, in microseconds.
    #[serde(default)]
    round_trip_us: BTreeMap<DataCenterId, u32>,
    /// Data center of each address (`host:port`).
    #[serde(default)]
    addresses: HashMap<String, DataCenterId>,
}

/// Simulated round trips by address. This node's own data center has no entry.
#[derive(Debug, Default)]
pub struct Distances {
    table: RwLock<Table>,
}

impl Distances {
    /// Reads a TOML file: `[round_trip_us]` by data center, `[addresses]` with a data center for each `host:port`.
    ///
    /// # Errors
    /// [`DistanceError`].
    pub fn load(path: &Path) -> Result<Self, DistanceError> {
        let bytes = file::read_bounded(path, DISTANCE_FILE_BYTES_MAX)?;
        let text = std::str::from_utf8(&bytes).map_err(|error| DistanceError::Malformed(error.to_string()))?;
        let table: Table = toml::from_str(text).map_err(|error| DistanceError::Malformed(error.to_string()))?;
        let distances = Self::default();
        table.round_trip_us.into_iter().try_for_each(|(data_center, micros)| distances.set(data_center, micros))?;
        table.addresses.into_iter().try_for_each(|(address, data_center)| distances.place(&address, data_center))?;
        Ok(distances)
    }

    /// Sets the round trip to a data center, in microseconds; also applies to open connections.
    ///
    /// # Errors
    /// [`DistanceError::TooFar`], [`DistanceError::TooMany`].
    pub fn set(&self, data_center: DataCenterId, micros: u32) -> Result<(), DistanceError> {
        if Duration::from_micros(u64::from(micros)) > DISTANCE_MAX {
            return Err(DistanceError::TooFar { data_center, micros });
        }
        let mut table = self.table.write();
        if table.round_trip_us.len() >= DISTANCES_MAX && !table.round_trip_us.contains_key(&data_center) {
            return Err(DistanceError::TooMany);
        }
        table.round_trip_us.insert(data_center, micros);
        Ok(())
    }

    /// Assigns an address (`host:port`) to a data center.
    ///
    /// # Errors
    /// [`DistanceError::TooMany`].
    pub fn place(&self, address: &str, data_center: DataCenterId) -> Result<(), DistanceError> {
        let mut table = self.table.write();
        if table.addresses.len() >= DISTANCES_MAX && !table.addresses.contains_key(address) {
            return Err(DistanceError::TooMany);
        }
        table.addresses.insert(address.to_owned(), data_center);
        Ok(())
    }

    /// Half of the round trip to an address.
    pub fn one_way(&self, address: &str) -> Duration {
        let table = self.table.read();
        let micros = table.addresses.get(address).and_then(|data_center| table.round_trip_us.get(data_center));
        Duration::from_micros(micros.copied().unwrap_or(0).into()) / 2
    }
}

/// A network with simulated distances for outgoing connections; incoming ones are not delayed.
#[derive(Clone)]
pub struct DistantNet {
    inner: Arc<dyn Net>,
    distances: Arc<Distances>,
    clock: Arc<dyn Clock>,
}

impl DistantNet {
    /// Wraps `inner`.
    pub fn new(inner: Arc<dyn Net>, distances: Arc<Distances>, clock: Arc<dyn Clock>) -> Self {
        Self { inner, distances, clock }
    }
}

impl Net for DistantNet {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            let stream = self.inner.dial(address).await?;
            // The TCP handshake takes one round trip, too.
            tokio::time::sleep(self.distances.one_way(address) * 2).await;
            let (near, far) = tokio::io::duplex(DISTANT_PIECE_BYTES);
            let (net, address) = (self.clone(), address.to_owned());
            let ((far_in, far_out), (stream_in, stream_out)) = (tokio::io::split(far), tokio::io::split(stream));
            tokio::spawn(async move {
                let mut back = pin!(net.carry(&address, stream_in, far_out));
                tokio::select! {
                    // The other side may still send data after this side has finished.
                    () = net.carry(&address, far_in, stream_out) => drop(tokio::time::timeout(LINGER, back).await),
                    () = &mut back => {}
                }
            });
            Ok(Box::new(near) as BoxIo)
        })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener> {
        self.inner.listen(address)
    }
}

/// Data in transit, with its share of the limit.
struct Piece {
    due: Instant,
    bytes: Vec<u8>,
    _room: OwnedSemaphorePermit,
}

impl DistantNet {
    /// Copies one direction of a connection to `address`, until the end of the data.
    async fn carry(&self, address: &str, from: impl AsyncRead + Unpin, to: impl AsyncWrite + Unpin) {
        let (pieces, arriving) = mpsc::channel(PIECES_MAX);
        tokio::join!(self.take(address, from, pieces), deliver(arriving, to));
    }

    async fn take(&self, address: &str, mut from: impl AsyncRead + Unpin, pieces: mpsc::Sender<Piece>) {
        let in_transit = Arc::new(Semaphore::new(DISTANT_BYTES_MAX));
        let mut buffer = vec![0; DISTANT_PIECE_BYTES];
        let mut last = self.clock.now();
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            // A piece is smaller than 4 GiB, and the semaphore is never closed.
            let count_u32 = u32::try_from(count).unwrap_or(u32::MAX);
            let Ok(room) = in_transit.clone().acquire_many_owned(count_u32).await else { return };
            // Never earlier than the previous piece, even if the round trip became shorter.
            last = last.max(self.clock.now() + self.distances.one_way(address));
            let piece = Piece { due: last, bytes: buffer[..count].to_vec(), _room: room };
            if pieces.send(piece).await.is_err() {
                return;
            }
        }
    }
}

async fn deliver(mut arriving: mpsc::Receiver<Piece>, mut to: impl AsyncWrite + Unpin) {
    while let Some(piece) = arriving.recv().await {
        tokio::time::sleep_until(piece.due.checked_sub(TIMERS_LATE).unwrap_or(piece.due)).await;
        if to.write_all(&piece.bytes).await.is_err() || to.flush().await.is_err() {
            return;
        }
    }
    // The other side may be closed already.
    let _ = to.shutdown().await;
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::env::{SystemClock, SystemNet};

    use super::*;

    fn dc(name: &str) -> DataCenterId {
        name.parse().unwrap()
    }

    /// Connects to an echo server with a simulated distance.
    async fn echo(distances: &Arc<Distances>) -> (String, BoxIo) {
        let listener = SystemNet.listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let (mut read, mut write) = tokio::io::split(stream);
            let _ = tokio::io::copy(&mut read, &mut write).await;
        });
        distances.place(&address, dc("iad")).unwrap();
        let net = DistantNet::new(Arc::new(SystemNet), distances.clone(), Arc::new(SystemClock));
        let stream = net.dial(&address).await.unwrap();
        (address, stream)
    }

    async fn round_trip(stream: &mut BoxIo) -> Duration {
        let start = SystemClock.now();
        stream.write_all(b"x").await.unwrap();
        stream.read_exact(&mut [0]).await.unwrap();
        SystemClock.now() - start
    }

    #[tokio::test]
    async fn a_round_trip_takes_its_time_and_follows_the_table() {
        let distances = Arc::new(Distances::default());
        let (_, mut stream) = echo(&distances).await;
        assert!(round_trip(&mut stream).await < Duration::from_millis(100), "no entry, no delay");
        distances.set(dc("iad"), 300_000).unwrap();
        assert!(round_trip(&mut stream).await >= Duration::from_millis(295));
        distances.set(dc("iad"), 0).unwrap();
        assert!(round_trip(&mut stream).await < Duration::from_millis(250));
    }

    #[tokio::test]
    async fn everything_arrives_in_order_while_the_distance_changes() {
        let distances = Arc::new(Distances::default());
        distances.set(dc("iad"), 20_000).unwrap();
        let (_, stream) = echo(&distances).await;
        let (mut read, mut write) = tokio::io::split(stream);
        let sent: Vec<u8> = (0..3 * DISTANT_BYTES_MAX / 2).map(|n| (n % 251) as u8).collect();
        let expected = sent.clone();
        let writing = tokio::spawn(async move {
            for (n, piece) in sent.chunks(100_000).enumerate() {
                distances.set(dc("iad"), if n % 2 == 0 { 1_000 } else { 20_000 }).unwrap();
                write.write_all(piece).await.unwrap();
            }
            write.shutdown().await.unwrap();
        });
        let mut received = vec![0; expected.len()];
        read.read_exact(&mut received).await.unwrap();
        writing.await.unwrap();
        assert!(received == expected);
    }

    #[test]
    fn a_file_is_read_whole_or_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("distances.toml");
        let load = |text: &str| {
            std::fs::write(&path, text).unwrap();
            Distances::load(&path)
        };
        let good = "[round_trip_us]\niad = 90000\n[addresses]\n\"127.0.0.1:7001\" = \"iad\"\n";
        let distances = load(good).unwrap();
        assert_eq!(distances.one_way("127.0.0.1:7001"), Duration::from_millis(45));
        assert_eq!(distances.one_way("127.0.0.1:7002"), Duration::ZERO);
        assert!(distances.set(dc("iad"), 2_000_000).is_ok() && distances.set(dc("iad"), 2_000_001).is_err());
        for bad in ["[round_trip_us]\niad = 2000001\n", "[round_trip_us]\nIAD = 1\n", "[roundtrip]\n", "x", "\u{0}"] {
            assert!(load(bad).is_err(), "{bad}");
        }
    }
}
