//! The process behind a [`Helper`](cinnabar_harness::helper::Helper): it contains replicas, as an edge agent does.
//!
//! They are the store's own [`Replica`]s: each one connects to its upstream over TLS, verifies every frame's signature
//! and chain, and applies it; only the servers of a node are missing. Requests: `open` starts replicas, `reach` waits
//! until all have applied an entry, `fill` and `reads` read one of them, `begin` and `end` limit the time in which lags
//! are recorded, `point` returns their position, `close` ends them.

use std::collections::BTreeSet;
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cinnabar_harness::closed_loop::{histogram, scatter};
use cinnabar_harness::machine::{rss_mib, thread_ns};
use cinnabar_harness::report::{hundredths, row};
use cinnabar_kv::changes::After;
use cinnabar_kv::limits::{FLUSH_INTERVAL_MS, LOG_KEEP_BYTES_DEFAULT};
use cinnabar_kv::local::{CheckpointFile, Local, LocalOptions};
use cinnabar_kv::log::Log;
use cinnabar_kv::metrics::Metrics;
use cinnabar_kv::milestones::Milestones;
use cinnabar_kv::node::log_options;
use cinnabar_kv::replica::{Reader, Replica, ReplicaParams};
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Env, Shutdown, Tls, TlsFiles};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use crate::Fallible;
use crate::data::{VALUE_BYTES, age, is_value, key};

/// Maximum number of entries whose changes are read at once.
const ENTRIES_MAX: usize = 4096;

/// Arguments of `open`.
#[derive(serde::Deserialize)]
struct Open {
    /// Directory of the cluster's CA. Each replica gets its own certificate, because a node limits the open streams of
    /// one identity.
    authority: PathBuf,
    name: String,
    directory: PathBuf,
    /// Each replica prefers the upstream at its own position, modulo their number.
    upstreams: Vec<String>,
    count: usize,
    in_memory: bool,
    cache_bytes: u64,
}

struct Copy {
    local: Arc<Local>,
    reader: Reader,
}

/// The replicas of this process.
#[derive(Default)]
struct Copies {
    copies: Vec<Copy>,
    shutdown: Shutdown,
    lags: Arc<Mutex<Lags>>,
}

/// Recorded lags, in nanoseconds.
struct Lags {
    noting: bool,
    times: Histogram<u64>,
}

impl Default for Lags {
    fn default() -> Self {
        Self { noting: false, times: histogram() }
    }
}

/// Text that identifies a state, for comparisons with other nodes.
pub fn state_name(index: u64, hash: &[u8]) -> String {
    format!("{index}:{}", hex::encode(hash))
}

/// Answers requests until the end of the input.
pub fn serve() -> Fallible<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let mut copies = Copies::default();
    for line in std::io::stdin().lock().lines() {
        let question: Value = serde_json::from_str(&line?)?;
        let answer = copies.answer(&runtime, &question).unwrap_or_else(|error| json!({ "error": error.to_string() }));
        let mut stdout = std::io::stdout().lock();
        writeln!(stdout, "{answer}")?;
        stdout.flush()?;
    }
    Ok(())
}

impl Copies {
    fn answer(&mut self, runtime: &Runtime, question: &Value) -> Fallible<Value> {
        let number = |field: &str| question[field].as_u64().ok_or(format!("{field} is no number"));
        match question["do"].as_str() {
            Some("open") => runtime.block_on(self.open(serde_json::from_value(question["with"].clone())?))?,
            Some("reach") => {
                for copy in &self.copies {
                    runtime.block_on(copy.local.wait_for(number("index")?, Duration::from_millis(number("ms")?)))?;
                }
            }
            Some("fill") => self.copies[0].fill(number("keys")?)?,
            Some("reads") => {
                let length = Duration::from_millis(number("ms")?);
                return self.copies[0].read_for(number("keys")?, number("seed")?, length, &question["what"]);
            }
            Some("begin") => *self.lags()? = Lags { noting: true, times: histogram() },
            Some("end") => {
                let mut lags = self.lags()?;
                lags.noting = false;
                let counts: Vec<_> =
                    lags.times.iter_recorded().map(|step| (step.value_iterated_to(), step.count_at_value())).collect();
                return Ok(json!({ "lags": counts }));
            }
            Some("point") => {}
            Some("close") => {
                self.copies.clear();
                runtime.block_on(self.shutdown.drain());
                *self = Self::default();
            }
            _ => return Err("what to do?".into()),
        }
        self.point()
    }

    fn lags(&self) -> Fallible<std::sync::MutexGuard<'_, Lags>> {
        self.lags.lock().map_err(|_| "a replica's task failed".into())
    }

    /// The replicas' position, and whether their states agree.
    fn point(&self) -> Fallible<Value> {
        let points: Vec<_> = self.copies.iter().map(|copy| copy.local.point()).collect();
        let serving = self.copies.iter().filter(|copy| copy.local.check_serving().is_ok()).count();
        let states: BTreeSet<_> =
            points.iter().map(|point| state_name(point.applied.index, &point.state_hash.to_bytes())).collect();
        Ok(json!({
            "serving": serving,
            "applied": points.iter().map(|point| point.applied.index).min(),
            "records": points.iter().map(|point| point.records).min(),
            "states": states,
            "rss_mib": rss_mib(std::process::id()),
        }))
    }

    async fn open(&mut self, open: Open) -> Fallible<()> {
        let env = Env::system();
        let ca = open.authority.join("ca.pem");
        let authority = CertificateAuthority::load(&ca, &open.authority.join("ca.key"))?;
        for n in 0..open.count {
            let mut upstreams = open.upstreams.clone();
            upstreams.rotate_left(n % open.upstreams.len());
            let directory = open.directory.join(n.to_string());
            std::fs::create_dir_all(&directory)?;
            let files = TlsFiles { ca: ca.clone(), cert: directory.join("node.pem"), key: directory.join("node.key") };
            let identity = format!("spiffe://{}/edge/{}-{n}", authority.cluster(), open.name).parse()?;
            let validity = Validity::days(1, env.clock.unix_ms());
            authority.issue(&identity, &[], validity, &*env.rng)?.write(&files.cert, &files.key, true)?;
            let tls = Tls::load(&files, authority.cluster(), env.clock.clone())?;
            let copy = Copy::open(&open, &directory, upstreams, &env, &tls, &self.shutdown)?;
            self.shutdown.spawn(note_lags(copy.local.clone(), self.lags.clone(), self.shutdown.clone()));
            self.copies.push(copy);
        }
        Ok(())
    }
}

impl Copy {
    fn open(
        open: &Open,
        directory: &Path,
        upstreams: Vec<String>,
        env: &Env,
        tls: &Arc<Tls>,
        shutdown: &Shutdown,
    ) -> Fallible<Self> {
        let metrics = Metrics::new();
        let on_disk = !open.in_memory;
        let local = Local::open(LocalOptions {
            dir: on_disk.then(|| directory.join("state")),
            cache_bytes: open.cache_bytes,
            ..LocalOptions::default()
        })?;
        let log_dir = directory.join("log");
        let log = Log::open(&log_dir, log_options(&metrics, false))?;
        let milestones = Arc::new(Milestones::open(Some(&log_dir), log.last().index)?);
        let replica = Replica::open(ReplicaParams {
            local: local.clone(),
            log,
            milestones,
            fetch_dir: directory.join("fetch"),
            checkpoint_file: CheckpointFile::new(on_disk.then(|| directory.to_owned())),
            follow: None,
            upstreams,
            discovery: Default::default(),
            env: env.clone(),
            tls: tls.clone(),
            metrics,
        })?;
        shutdown.spawn(replica.clone().run(shutdown.clone()));
        if on_disk {
            shutdown.spawn(keep(local.clone(), replica.clone(), shutdown.clone()));
        }
        Ok(Self { reader: Reader::new(local.clone(), env.clock.clone()), local })
    }

    /// Reads every key, so that its page is in memory.
    fn fill(&self, keys: u64) -> Fallible<()> {
        for n in 0..keys {
            self.reader.get(key(n).as_bytes())?;
        }
        Ok(())
    }

    /// Reads random keys one after the other, and checks every value. Each seed gives different keys.
    fn read_for(&self, keys: u64, seed: u64, length: Duration, what: &Value) -> Fallible<Value> {
        let (mut times, mut n) = (histogram(), 0u64);
        let (start, cpu) = (Instant::now(), thread_ns());
        while start.elapsed() < length {
            let record = scatter((seed << 40) + n) % keys;
            let key = key(record);
            let asked = Instant::now();
            let read = self.reader.get(key.as_bytes())?;
            times.saturating_record(u64::try_from(asked.elapsed().as_nanos())?);
            if !read.record.is_some_and(|found| is_value(record, &found.value)) {
                return Err(format!("{key} has another value than was put").into());
            }
            n += 1;
        }
        let cpu = (thread_ns() - cpu) as f64 / 1e3 / n as f64;
        let more = json!({
            "clients": 1,
            "value_bytes": VALUE_BYTES,
            "cpu_us_per_op": hundredths(cpu),
            "rss_mib": rss_mib(std::process::id()),
        });
        Ok(row(what, &times, &more))
    }
}

/// Writes a copy's state to disk and keeps its log short, as a node's process does.
async fn keep(local: Arc<Local>, replica: Arc<Replica>, shutdown: Shutdown) {
    let mut tick = tokio::time::interval(Duration::from_millis(FLUSH_INTERVAL_MS));
    while !shutdown.is_triggered() {
        tokio::select! {
            () = shutdown.wait() => return,
            _ = tick.tick() => {}
        }
        let (state, kept) = (local.state(), replica.clone());
        let done = tokio::task::spawn_blocking(move || {
            kept.purge(LOG_KEEP_BYTES_DEFAULT);
            state.make_durable()
        });
        if !matches!(done.await, Ok(Ok(_))) {
            eprintln!("bench-kv: a replica's state cannot be written");
        }
    }
}

/// Records the age of each applied change's value, from the time at the value's beginning.
async fn note_lags(local: Arc<Local>, lags: Arc<Mutex<Lags>>, shutdown: Shutdown) {
    let mut applied = local.watch_applied();
    let mut position = *applied.borrow_and_update();
    loop {
        tokio::select! {
            biased;
            () = shutdown.wait() => return,
            _ = applied.changed() => {}
        }
        let reached = *applied.borrow_and_update();
        if let After::Changes { changes, .. } = local.changes().after(position, ENTRIES_MAX)
            && let Ok(mut lags) = lags.lock()
            && lags.noting
        {
            let values = changes.iter().flat_map(|entry| &entry.changes).filter_map(|change| change.value.as_ref());
            values.filter_map(|value| age(value)).for_each(|age| lags.times.saturating_record(age));
        }
        position = reached;
    }
}
