//! The records that the parts read and write, and functions that write them to a cluster: in full batches, or at a
//! steady rate.
//!
//! A value begins with a mark that belongs to its key, so that a test can check whether a read returns the right value.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_harness::closed_loop::{histogram, scatter};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::machine::now_ns;
use cinnabar_kv_api::{Client, Key, Op, WriteOutcome};
use hdrhistogram::Histogram;
use tokio::sync::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::Fallible;

/// Prefix of the keys: clients with the role `operator` may write there.
pub const PREFIX: &str = "operator/bench/";
/// Size of a key, in bytes.
pub const KEY_BYTES: usize = PREFIX.len() + 8;
/// Size of a value, in bytes.
pub const VALUE_BYTES: usize = 256;
/// Number of records in one batch, below the limit of operations in one write.
const BATCH: u64 = 250;
/// Number of concurrent batches.
pub const LOADERS: usize = 8;

/// The key with this number.
pub fn key(n: u64) -> String {
    format!("{PREFIX}{n:08}")
}

/// The key's value; each generation has a different one.
pub fn value(n: u64, generation: u64) -> Vec<u8> {
    let words = (2..VALUE_BYTES as u64 / 8).map(|word| scatter(n ^ (word << 40) ^ (generation << 50)));
    [scatter(n), generation].into_iter().chain(words).flat_map(u64::to_le_bytes).collect()
}

/// Is this a value of this key, of any generation?
pub fn is_value(n: u64, bytes: &[u8]) -> bool {
    bytes.len() == VALUE_BYTES && bytes[..8] == scatter(n).to_le_bytes()
}

/// Size of the keys and values of this many records, in bytes.
pub fn live_bytes(keys: u64) -> u64 {
    keys * (KEY_BYTES + VALUE_BYTES) as u64
}

/// A put of one record.
pub fn put(n: u64, value: Vec<u8>) -> Fallible<Op> {
    Ok(Op::Put { key: Key::new(key(n).into_bytes())?, value: value.into() })
}

/// Writes without conditions; returns the log index.
pub async fn write(client: &Client, ops: Vec<Op>) -> Fallible<u64> {
    match client.write(Vec::new(), ops).await? {
        WriteOutcome::Written { index } => Ok(index),
        WriteOutcome::Unmet { .. } => Err("a write without conditions was not done".into()),
    }
}

/// Results of a series of writes.
pub struct Written {
    /// Nanoseconds from each write's start to its answer.
    pub times: Histogram<u64>,
    /// Highest log index.
    pub index: u64,
    /// Time from the first write to the last answer, in seconds.
    pub seconds: f64,
}

/// Writes every key once, in batches, at the leader.
pub async fn load(cluster: &Cluster, keys: u64, generation: u64) -> Fallible<Written> {
    let leader = cluster.await_leader(None);
    let (next, start) = (Arc::new(AtomicU64::new(0)), Instant::now());
    let mut loaders = Vec::new();
    for _ in 0..LOADERS {
        let (client, next) = (cluster.client(&leader), next.clone());
        loaders.push(tokio::spawn(async move {
            let (mut times, mut index) = (histogram(), 0);
            loop {
                let first = next.fetch_add(BATCH, Ordering::Relaxed);
                if first >= keys {
                    return Fallible::Ok((times, index));
                }
                let records = first..(first + BATCH).min(keys);
                let ops = records.map(|n| put(n, value(n, generation))).collect::<Fallible<Vec<_>>>()?;
                let asked = now_ns();
                index = write(&client, ops).await?.max(index);
                times.saturating_record(now_ns() - asked);
            }
        }));
    }
    let mut all = Written { times: histogram(), index: 0, seconds: 0.0 };
    for loader in loaders {
        let (times, index) = loader.await??;
        all.times.add(&times)?;
        all.index = all.index.max(index);
    }
    all.seconds = start.elapsed().as_secs_f64();
    Ok(all)
}

/// Writes at a steady rate, whether or not earlier writes are answered; `ops` returns the operations of the n-th write.
pub async fn paced(
    clients: &[Client],
    per_second: u32,
    length: Duration,
    ops: impl Fn(u64) -> Fallible<Vec<Op>>,
) -> Fallible<Written> {
    let all = Arc::new(Mutex::new(Written { times: histogram(), index: 0, seconds: 0.0 }));
    let mut tick = interval(Duration::from_secs(1) / per_second);
    // Late writes are sent at once, so that the rate stays the same.
    tick.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let (start, mut writes) = (Instant::now(), tokio::task::JoinSet::new());
    let mut n = 0;
    while start.elapsed() < length {
        tick.tick().await;
        let (ops, all) = (ops(n)?, all.clone());
        let client = clients[usize::try_from(n)? % clients.len()].clone();
        n += 1;
        writes.spawn(async move {
            let asked = now_ns();
            let index = write(&client, ops).await?;
            let took = now_ns() - asked;
            let mut all = all.lock().await;
            all.times.saturating_record(took);
            all.index = all.index.max(index);
            Fallible::Ok(())
        });
        while let Some(done) = writes.try_join_next() {
            done??;
        }
    }
    while let Some(done) = writes.join_next().await {
        done??;
    }
    let seconds = start.elapsed().as_secs_f64();
    let mut all = all.lock().await;
    Ok(Written { times: all.times.clone(), index: std::mem::take(&mut all.index), seconds })
}

/// A value that begins with the current time, so that a reader can compute its age.
pub fn stamped(bytes: usize) -> Bytes {
    let mut value = vec![0x5a; bytes];
    value[..8].copy_from_slice(&now_ns().to_le_bytes());
    value.into()
}

/// Age of such a value, in nanoseconds.
pub fn age(value: &[u8]) -> Option<u64> {
    let stamp = value.get(..8)?.try_into().ok()?;
    Some(now_ns().saturating_sub(u64::from_le_bytes(stamp)))
}
