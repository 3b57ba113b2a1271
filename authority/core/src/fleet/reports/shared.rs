//! Several processes of the authority: a machine reports to one of them, and this module shares the report with the
//! others.
//!
//! Flow: each process writes a sign of life under `reports/` and, while another process runs, the recent reports of
//! machines ([`Sharing::look`]). [`Reports`] receives those of the other processes: without them, each process would
//! count the others' machines as silent.
//! Invariant: these values are not signed, and no key is issued or destroyed because of them. A process that writes
//! nothing for a minute has ended.
//!
//! Layout: `docs/formats.md#reports`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::MachineId;
use cinnabar_authority_api::limits::ID_BYTES_MAX;
use cinnabar_kv_api::limits::{BATCH_BYTES_MAX, RECORD_BYTES_MAX};
use cinnabar_kv_api::proto::{Record, ScanRequest};
use cinnabar_kv_api::{ClientError, Key, Op};
use cinnabar_runtime::{Clock, codec};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Reports, SILENT_MS};
use crate::digest::sha256;
use crate::records::publisher::Publisher;

/// Prefix of the keys; the name of the process follows, and for a page of machines `/` and its number.
const PREFIX: &str = "reports/";
/// Length of a process's name in its keys, in bytes.
const NAME_BYTES: usize = 16;
/// The first byte of a value.
const FORMAT: u8 = 2;
/// Interval between two rounds: the same as between two reports of a machine.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a process collects reports before it shares them: by then, each machine has reported to it. Until
/// then, the reports that it shared before a restart count.
const LISTEN_FOR: Duration = Duration::from_secs(25);
// A process writes in every other round, and the others read as often.
const _: () = assert!(4 * POLL_INTERVAL.as_millis() < SILENT_MS as u128);
const _: () = assert!(LISTEN_FOR.as_millis() + 3 * POLL_INTERVAL.as_millis() < SILENT_MS as u128);
/// Time without a sign of life after which a process's values are deleted.
const GONE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum size of one machine in a value, in bytes: the length of its id, the id, and four numbers.
const MACHINE_BYTES_MAX: usize = 8 + ID_BYTES_MAX + 4 + 4 + 4 + 1;
/// Maximum number of machines in one value.
const MACHINES_PER_PAGE: usize = 700;
/// Maximum size of a value in bytes: the format, the number of machines, and the machines.
const PAGE_BYTES_MAX: usize = 1 + 8 + MACHINES_PER_PAGE * MACHINE_BYTES_MAX;
const _: () = assert!(PAGE_BYTES_MAX + 128 < RECORD_BYTES_MAX);
/// Maximum number of values in one write.
const PAGES_AT_ONCE: usize = 15;
const _: () = assert!(PAGES_AT_ONCE * RECORD_BYTES_MAX < BATCH_BYTES_MAX);

/// A machine's last report to a process of the authority, as it is shared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedReport {
    /// The machine.
    pub machine: MachineId,
    /// Newest generation of which it has a key; 0 for none.
    pub generation: u32,
    /// Newest generation with which it has opened all its policy keys, using no other; 0 for none.
    pub proven: u32,
    /// Oldest generation of which it has a key; 0 while it does not know.
    pub oldest: u32,
    /// Newest format of records that it can read.
    pub record_format: u8,
}

impl SharedReport {
    /// If a machine recently reported to two processes, the lower numbers count until the older report is a minute old.
    fn lower_to(&mut self, other: &Self) {
        self.generation = self.generation.min(other.generation);
        self.proven = self.proven.min(other.proven);
        self.oldest = self.oldest.min(other.oldest);
        self.record_format = self.record_format.min(other.record_format);
    }
}

/// The values under `reports/`, each with the entry that wrote it, by the rest of their keys.
type StoredReports = BTreeMap<String, (u64, Bytes)>;

/// A process of the authority, as this one sees it.
#[derive(Clone, Copy)]
struct Process {
    /// The last entry that wrote its record.
    entry: u64,
    /// Time at which this process first saw that entry. The other process's time is not used, because clocks of two
    /// hosts may differ.
    since: Instant,
    /// Has it written since this process first read the values? Older values may be from a process that ended long ago.
    has_written: bool,
}

impl Process {
    /// Can it still be running?
    fn is_new(&self, now: Instant) -> bool {
        now.duration_since(self.since) < Duration::from_millis(SILENT_MS)
    }
}

/// Shares what machines report with the other processes of the authority.
pub struct Sharing {
    publisher: Arc<Publisher>,
    reports: Arc<Reports>,
    clock: Arc<dyn Clock>,
    started: Instant,
    name: String,
    /// The processes by name, including this one; `None` before the first round.
    processes: Mutex<Option<HashMap<String, Process>>>,
}

impl Sharing {
    /// Creates it for the process with this name, which must be unique and the same after a restart.
    pub fn new(process: &str, publisher: Arc<Publisher>, reports: Arc<Reports>, clock: Arc<dyn Clock>) -> Self {
        let name = hex::encode(&sha256(process.as_bytes())[..NAME_BYTES]);
        Self { publisher, reports, started: clock.now(), clock, name, processes: Mutex::default() }
    }

    /// Shares until it is dropped.
    pub async fn run(self) {
        loop {
            // Nothing is written to a store that is not ours.
            let shared = match self.publisher.guard().check() {
                Ok(()) => self.look().await,
                Err(_) => Ok(()),
            };
            if let Err(error) = shared {
                tracing::debug!(%error, "cannot share machines' reports with other processes of the authority");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the values of the other processes, and writes the changes of this one.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn look(&self) -> Result<(), ClientError> {
        let written = self.read().await?;
        let now = self.clock.now();
        let mut others = self.see(&written, now);
        let own = others.remove(&self.name);
        let running = others.iter().filter(|(_, other)| other.has_written && other.is_new(now));
        self.hear(&written, running.map(|(name, _)| name.as_str()));

        let is_gone = |name: &str| {
            let process = others.get(name.split('/').next().unwrap_or(name));
            process.is_some_and(|process| now.duration_since(process.since) >= GONE_AFTER)
        };
        // In reverse order, so that the record of a process is deleted after its pages.
        let gone = written.keys().rev().filter(|name| is_gone(name)).take(PAGES_AT_ONCE);
        let mut ops: Vec<Op> = gone.map(|name| Op::Delete { key: key(name) }).collect();
        if now.duration_since(self.started) >= LISTEN_FOR {
            let is_alone = !others.values().any(|other| other.is_new(now));
            let machines = if is_alone { Vec::new() } else { self.reports.lately() };
            let is_due = own.is_none_or(|own| now.duration_since(own.since) >= POLL_INTERVAL);
            ops.extend(self.news(&written, &machines, is_due));
        }
        for ops in ops.chunks(PAGES_AT_ONCE) {
            self.publisher.client().write(Vec::new(), ops.to_vec()).await?;
        }
        Ok(())
    }

    /// Notes which processes have written since the last round.
    fn see(&self, written: &StoredReports, now: Instant) -> HashMap<String, Process> {
        let mut processes = self.processes.lock();
        let see = |(name, (entry, _)): (&String, &(u64, Bytes))| {
            let known = processes.as_ref().and_then(|known| known.get(name)).filter(|known| known.entry == *entry);
            let new = Process { entry: *entry, since: now, has_written: processes.is_some() };
            (name.clone(), known.copied().unwrap_or(new))
        };
        let seen: HashMap<_, _> = written.iter().filter(|(name, _)| !name.contains('/')).map(see).collect();
        *processes = Some(seen.clone());
        seen
    }

    /// The operations after which the store has these reports; none if it already has them, unless a sign of life is
    /// due.
    fn news(&self, written: &StoredReports, machines: &[SharedReport], is_due: bool) -> Vec<Op> {
        let pages = machines.chunks(MACHINES_PER_PAGE).enumerate();
        let pages: StoredReports =
            pages.map(|(n, page)| (format!("{}/{n}", self.name), (0, codec::encode(FORMAT, &page).into()))).collect();
        let is_written = |name: &str, value: &Bytes| written.get(name).is_some_and(|(_, message)| message == value);
        let changed = pages.iter().filter(|(name, (_, value))| !is_written(name, value));
        let mut ops: Vec<Op> =
            changed.map(|(name, (_, value))| Op::Put { key: key(name), value: value.clone() }).collect();
        let is_left = |name: &&String| name.split_once('/').is_some_and(|(process, _)| process == self.name);
        let left = written.keys().filter(is_left).filter(|name| !pages.contains_key(*name));
        ops.extend(left.map(|name| Op::Delete { key: key(name) }));
        if is_due || !ops.is_empty() {
            // Written last, because it contains the number of valid pages.
            let count = u32::try_from(pages.len()).unwrap_or(u32::MAX);
            ops.push(Op::Put { key: key(&self.name), value: codec::encode(FORMAT, &count).into() });
        }
        ops
    }

    async fn read(&self) -> Result<StoredReports, ClientError> {
        let (mut written, mut token) = (StoredReports::new(), Bytes::new());
        loop {
            let prefix = Bytes::from_static(PREFIX.as_bytes());
            let page = self.publisher.client().scan(ScanRequest { prefix, token, ..ScanRequest::default() }).await?;
            for Record { key, value, mod_index } in page.records {
                if let Some(name) = std::str::from_utf8(&key).ok().and_then(|key| key.strip_prefix(PREFIX)) {
                    written.insert(name.to_owned(), (mod_index, value));
                }
            }
            token = page.next_token;
            if token.is_empty() {
                return Ok(written);
            }
        }
    }

    fn hear<'a>(&self, written: &StoredReports, running: impl Iterator<Item = &'a str>) {
        let mut said: HashMap<MachineId, SharedReport> = HashMap::new();
        for name in running {
            let machines = machines_of(name, written).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the reports shared by another authority process");
                Vec::new()
            });
            for one in machines {
                said.entry(one.machine.clone()).and_modify(|known| known.lower_to(&one)).or_insert(one);
            }
        }
        let centers: HashSet<_> = {
            let record_index = self.publisher.record_index().read();
            let machines = said.keys().filter_map(|machine| record_index.machines().get(machine));
            machines.map(|machine| machine.data_center.clone()).collect()
        };
        self.reports.hear_elsewhere(said, centers);
    }
}

fn key(name: &str) -> Key {
    Key::new(format!("{PREFIX}{name}").into_bytes()).expect("a name of our own, or one that the store has")
}

/// The reports to a process, from its pages. A missing page is being written.
fn machines_of(process: &str, written: &StoredReports) -> Result<Vec<SharedReport>, codec::CodecError> {
    let Some((_, count)) = written.get(process) else { return Ok(Vec::new()) };
    let count = codec::decode::<u32, 5>("reports", FORMAT, count)?;
    let mut machines = Vec::new();
    for n in 0..usize::try_from(count).unwrap_or(usize::MAX).min(written.len()) {
        if let Some((_, page)) = written.get(&format!("{process}/{n}")) {
            machines.extend(codec::decode::<Vec<SharedReport>, PAGE_BYTES_MAX>("reports", FORMAT, page)?);
        }
    }
    Ok(machines)
}
