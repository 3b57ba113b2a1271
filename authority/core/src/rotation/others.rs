//! Counts that several processes of the authority exchange: each machine reports to one process, and no process decides
//! for machines that report to another.
//!
//! Flow: while a rotation is under way, each process writes under `hearing/` how many of its machines are not ready
//! ([`PeerTallies::exchange`]), and reads the others' counts before it switches or destroys a generation. A change of
//! the cluster's CA does the same under `hearing-ca/`.
//! Invariant: these counts can only make other processes wait. They are not signed: an attacker who could change them
//! could also delete them, and the only effect is that some machines fetch their keys late. A process that writes
//! nothing for a minute counts as ended.
//!
//! Layout: `docs/formats.md#hearing`.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::proto::ScanRequest;
use cinnabar_kv_api::{Client, ClientError, Key, Op, WriteOutcome};
use cinnabar_runtime::codec;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::digest::sha256;
use crate::fleet::reports::SILENT_MS;

/// Prefix of the keys for a rotation; the rest names the process.
pub const ROTATION: &str = "hearing/";
/// Prefix of the keys for a change of the cluster's CA.
pub const CA: &str = "hearing-ca/";
/// Bytes of a process's name in its key.
const NAME_BYTES: usize = 16;
/// Version of the format, the first byte of a value.
const FORMAT: u8 = 1;
/// Largest value in bytes: the format and four numbers.
const TALLY_BYTES_MAX: usize = 1 + 4 * 4;
/// Longest time between two writes of a process whose counts do not change.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(20);
const _: () = assert!(2 * PUBLISH_INTERVAL.as_millis() < SILENT_MS as u128);
/// Longest wait, in milliseconds, until a node of the store has this process's last write.
const READ_WAIT_MS: u32 = 1_000;

/// Number of machines that report to a process, and of those among them that a rotation has to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tally {
    /// The rotation's new generation; for a change of the CA, a number that stands for the change and its step.
    pub generation: u32,
    /// Machines that report to the process.
    pub machines: u32,
    /// Those of them without a key of the new generation.
    pub keyless: u32,
    /// Those of them without a proof that they work without the old one.
    pub unproven: u32,
}

/// Last value that another process wrote.
struct PeerValue {
    tally: Tally,
    /// Log index of the entry that wrote it.
    entry: u64,
    /// Time at which this process first read it: clocks of two hosts may differ.
    since: Instant,
}

#[derive(Default)]
struct State {
    /// Last value that this process wrote, its time and its log index.
    published: Option<(Tally, Instant, u64)>,
    others: HashMap<Bytes, PeerValue>,
}

/// Counts that this process exchanges with the other processes of the authority.
pub struct PeerTallies {
    prefix: &'static str,
    key: Key,
    state: Mutex<State>,
}

impl PeerTallies {
    /// For the process of this name, which must be unique and the same after a restart. `prefix` is [`ROTATION`] or
    /// [`CA`].
    pub fn new(prefix: &'static str, process: &str) -> Self {
        let name = hex::encode(&sha256(process.as_bytes())[..NAME_BYTES]);
        let key = Key::new(format!("{prefix}{name}").into_bytes()).expect("a key has room for a short name");
        Self { prefix, key, state: Mutex::default() }
    }

    /// Sum of the other processes' counts for a rotation.
    pub fn tally(&self, generation: u32, now: Instant) -> Tally {
        let state = self.state.lock();
        let runs = |word: &&PeerValue| now.duration_since(word.since) < Duration::from_millis(SILENT_MS);
        let found = state.others.values().filter(runs).filter(|word| word.tally.generation == generation);
        let add = |sum: Tally, PeerValue { tally, .. }: &PeerValue| Tally {
            generation,
            machines: sum.machines.saturating_add(tally.machines),
            keyless: sum.keyless.saturating_add(tally.keyless),
            unproven: sum.unproven.saturating_add(tally.unproven),
        };
        found.fold(Tally { generation, ..Tally::default() }, add)
    }

    /// Writes this process's counts if they changed, if the last write is old or if `is_deciding`, and reads those of
    /// the others.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn exchange(
        &self,
        client: &Client,
        own: Tally,
        is_deciding: bool,
        now: Instant,
    ) -> Result<(), ClientError> {
        let is_published = |(published, at, _): &(Tally, Instant, u64)| {
            *published == own && now.duration_since(*at) < PUBLISH_INTERVAL
        };
        let published = self.state.lock().published.filter(|published| !is_deciding && is_published(published));
        let published = match published {
            Some(published) => published,
            None => {
                let put = Op::Put { key: self.key.clone(), value: codec::encode(FORMAT, &own).into() };
                match client.write(Vec::new(), vec![put]).await? {
                    WriteOutcome::Written { index } | WriteOutcome::Unmet { index, .. } => (own, now, index),
                }
            }
        };
        let prefix = Bytes::from_static(self.prefix.as_bytes());
        // One page is enough: nobody runs a thousand processes of an authority.
        let request = ScanRequest { prefix, at_least: published.2, wait_ms: READ_WAIT_MS, ..ScanRequest::default() };
        let found = client.scan(request).await?.records;
        let mut state = self.state.lock();
        state.published = Some(published);
        let before = std::mem::take(&mut state.others);
        for record in found.into_iter().filter(|record| record.key != self.key.as_bytes()) {
            let tally = match codec::decode::<Tally, TALLY_BYTES_MAX>("hearing", FORMAT, &record.value) {
                Ok(tally) => tally,
                Err(error) => {
                    tracing::warn!(%error, "cannot read the reports shared by another authority process");
                    continue;
                }
            };
            let known = before.get(&record.key).filter(|word| word.entry == record.mod_index);
            let since = known.map_or(now, |word| word.since);
            state.others.insert(record.key, PeerValue { tally, entry: record.mod_index, since });
        }
        Ok(())
    }

    /// Deletes the counts of all processes, after the end of a rotation.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn end(&self, client: &Client) -> Result<(), ClientError> {
        let others = std::mem::take(&mut *self.state.lock()).others;
        let others = others.into_keys().filter_map(|key| Key::new(key).ok());
        let all = others.chain([self.key.clone()]).map(|key| Op::Delete { key });
        client.write(Vec::new(), all.collect()).await.map(drop)
    }
}
