//! Many concurrent clients that read, write, remove and swap under conditions; every operation is recorded.
//!
//! Flow: [`Load::start`] starts the clients in the clients' network; faults happen meanwhile; [`Load::stop`] lets each
//! client finish its current operation. [`read_back`] then reads every key from every copy, which makes a lost write
//! visible.
//!
//! Invariants: a value is written only once per key. A key is replaced by a new one after some operations, so that a
//! checker's work on one key has a limit. Reads of a copy are not compared with reads from before a restart of its
//! process, which starts from the disk.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::{Store, StoreRequest};
use super::cluster::{Cluster, Credentials, NODE_MAX};
use super::deadline::eventually;
use super::history::{Outcome, Recorder};
use super::random::Random;

/// The short timeout of a client; an election takes longer, so its writes stay without an answer.
const HASTY_MAX: Duration = Duration::from_millis(700);
/// Maximum wait of a client of one voter: a voter that is cut off must not answer from its old state.
const PINNED_MAX: Duration = Duration::from_millis(1_500);
/// Maximum wait of a reader of one copy; it is short, so that a stopped node costs little time.
const LOCAL_MAX: Duration = Duration::from_millis(300);
/// Maximum wait for one answer in [`read_back`]: all faults are over by then.
const BACK_MAX: Duration = Duration::from_secs(30);
/// Keys that [`read_back`] reads at once.
const BACK_CLIENTS: u32 = 8;
/// Maximum number of runs of one process; each run's copy has a number, and a process has this many numbers.
const LIVES_MAX: u32 = 10_000;

/// Prefixes of the keys, for watches that see half of them each.
pub const PREFIXES: [&str; 2] = ["left/", "right/"];

/// One node's copy, for reads on this machine. Clones are the same copy.
#[derive(Debug, Clone)]
pub struct LocalCopy {
    /// Path of the node's socket.
    pub socket: PathBuf,
    number: u32,
    life: Arc<AtomicU32>,
}

impl LocalCopy {
    /// The copy of the node with this number.
    pub fn new(socket: PathBuf, number: u32) -> Self {
        Self { socket, number, life: Arc::default() }
    }

    /// Its number in a history, until the process is restarted.
    pub fn now(&self) -> u32 {
        self.number * LIVES_MAX + self.life.load(Ordering::SeqCst)
    }

    /// Call it before the process is started.
    pub fn begin_life(&self) {
        let before = self.life.fetch_add(1, Ordering::SeqCst);
        assert!(before + 1 < LIVES_MAX, "a process was started {LIVES_MAX} times");
    }
}

/// Options of the load.
#[derive(Debug, Clone)]
pub struct Mix {
    /// Number of clients.
    pub clients: u32,
    /// Keys in use at once.
    pub slots: usize,
    /// Number of operations after which a key is replaced by a new one.
    pub turnover: u64,
    /// Sizes of values, in bytes; each write picks one.
    pub sizes: &'static [usize],
    /// Maximum pause of a client after an operation.
    pub pause: Duration,
    /// The long timeout of a client.
    pub deadline: Duration,
    /// Do half of the clients have short timeouts? Every fourth client gives up early, and every fourth client uses
    /// only one voter.
    pub short_timeouts: bool,
}

impl Mix {
    /// Small values, with some large ones; some clients give up early.
    pub const SMALL: Self = Self {
        clients: 20,
        slots: 48,
        turnover: 150,
        sizes: &[16, 16, 100, 100, 100, 100, 1_000, 1_000, 4_000, 20_480],
        pause: Duration::from_millis(20),
        deadline: Duration::from_secs(30),
        short_timeouts: true,
    };
}

struct Shared {
    tape: Recorder,
    mix: Mix,
    seed: u64,
    stop: AtomicBool,
    written: AtomicU64,
    /// Operations on each slot so far.
    uses: Vec<AtomicU64>,
}

impl Shared {
    fn key(&self, random: &mut Random) -> String {
        let slot = random.below(self.uses.len());
        let turn = self.uses[slot].fetch_add(1, Ordering::Relaxed) / self.mix.turnover;
        format!("{}{slot}-{turn}", PREFIXES[slot % PREFIXES.len()])
    }
}

/// Running clients. When it is dropped, they stop, and nothing waits for them.
pub struct Load {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Load {
    /// Starts clients of the voters, and of the copies of all nodes that the cluster has now.
    pub fn start(cluster: &Cluster, tape: &Recorder, mix: Mix, seed: u64) -> Self {
        let uses = (0..mix.slots).map(|_| AtomicU64::new(0)).collect();
        let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
        let shared = Arc::new(Shared { tape: tape.clone(), mix, seed, stop, written, uses });
        let (voters, copies) = (cluster.voter_addresses(), cluster.copies());
        let (working, credentials) = (shared.clone(), cluster.credentials("authority", "load"));
        let thread = cluster.as_client(move || {
            runtime().block_on(async {
                let mut clients = JoinSet::new();
                for number in 0..working.mix.clients {
                    let store = client(&working.mix, number, &voters, &credentials);
                    clients.spawn(work(working.clone(), number, store, copies.clone()));
                }
                while let Some(ended) = clients.join_next().await {
                    ended.expect("a client does not panic");
                }
            });
        });
        Self { shared, thread: Some(thread) }
    }

    /// Number of answered writes so far.
    pub fn written(&self) -> u64 {
        self.shared.written.load(Ordering::Relaxed)
    }

    /// Waits until this many more writes are answered.
    ///
    /// # Panics
    /// If that takes longer than an election may take.
    pub fn await_writes(&self, more: u64) {
        let goal = self.written() + more;
        eventually(NODE_MAX, "answered writes", || (self.written() >= goal).then_some(()));
    }

    /// Lets every client finish its operation.
    ///
    /// # Panics
    /// If a client panicked.
    pub fn stop(mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        let ended = self.thread.take().expect("it is stopped once").join();
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime starts")
}

/// The connections of a client; each client begins at another voter.
fn client(mix: &Mix, number: u32, voters: &[SocketAddr], credentials: &Credentials) -> Store {
    let mut voters = voters.to_vec();
    let (turn, kind) = (number as usize / 4 % voters.len(), number % 4);
    voters.rotate_left(turn);
    match kind {
        1 if mix.short_timeouts => Store::over_tls(&voters, credentials, HASTY_MAX),
        2 if mix.short_timeouts => Store::over_tls(&voters[..1], credentials, PINNED_MAX),
        _ => Store::over_tls(&voters, credentials, mix.deadline),
    }
}

/// The loop of a client.
async fn work(shared: Arc<Shared>, number: u32, store: Store, copies: Vec<LocalCopy>) {
    let mut random = Random::from_seed(shared.seed ^ (u64::from(number) << 32));
    let copies: Vec<(Store, LocalCopy)> =
        copies.into_iter().map(|copy| (Store::over_socket(&copy.socket, LOCAL_MAX), copy)).collect();
    let mut seen: HashMap<String, u64> = HashMap::new();
    let mut writes = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        let key = shared.key(&mut random);
        let choice = random.below(100);
        let mut value = || {
            writes += 1;
            let bytes = *random.pick(shared.mix.sizes);
            format!("{number}-{writes}-{:.>bytes$}", "").into_bytes()
        };
        let ask = match choice {
            0..30 => StoreRequest::Get,
            30..50 => StoreRequest::GetLocal { copy: 0 },
            50..78 => StoreRequest::Write { expected: None, value: Some(value()) },
            78..84 => StoreRequest::Write { expected: None, value: None },
            84..98 => {
                StoreRequest::Write { expected: Some(seen.get(&key).copied().unwrap_or(0)), value: Some(value()) }
            }
            _ => StoreRequest::Write { expected: Some(seen.get(&key).copied().unwrap_or(0)), value: None },
        };
        let outcome = if let StoreRequest::GetLocal { .. } = ask {
            let (store, copy) = random.pick(&copies);
            store.recorded_local(&shared.tape, number, &key, copy).await
        } else {
            store.recorded(&shared.tape, number, &key, &ask).await
        };
        match outcome {
            Outcome::Written { index } => {
                shared.written.fetch_add(1, Ordering::Relaxed);
                let there = matches!(ask, StoreRequest::Write { value: Some(_), .. });
                seen.insert(key, if there { index } else { 0 });
            }
            Outcome::Read { record, .. } => drop(seen.insert(key, record.map_or(0, |record| record.mod_index))),
            Outcome::Refused { actual, .. } => drop(seen.insert(key, actual)),
            Outcome::Failed | Outcome::Unknown => {}
        }
        sleep(shared.mix.pause.mul_f64(random.below(1_000) as f64 / 1_000.0)).await;
    }
}

/// Reads every recorded key through the log and from every copy, and records these reads as well.
///
/// # Panics
/// If a node does not answer.
pub fn read_back(cluster: &Cluster, tape: &Recorder) {
    let keys = Arc::new(tape.finish().keys);
    let (voters, copies) = (cluster.voter_addresses(), cluster.copies());
    let (tape, credentials) = (tape.clone(), cluster.credentials("authority", "back"));
    let thread = cluster.as_client(move || {
        runtime().block_on(async {
            let mut clients = JoinSet::new();
            for number in 0..BACK_CLIENTS {
                let (keys, tape, copies) = (keys.clone(), tape.clone(), copies.clone());
                let store = Store::over_tls(&voters, &credentials, BACK_MAX);
                clients.spawn(async move {
                    // Clients of the load have the lower numbers.
                    let client = 1_000_000 + number;
                    let locals: Vec<Store> =
                        copies.iter().map(|copy| Store::over_socket(&copy.socket, BACK_MAX)).collect();
                    for key in keys.iter().skip(number as usize).step_by(BACK_CLIENTS as usize) {
                        let read = store.recorded(&tape, client, key, &StoreRequest::Get).await;
                        assert!(matches!(read, Outcome::Read { .. }), "{key}: {read:?}");
                        for (store, copy) in locals.iter().zip(&copies) {
                            let read = store.recorded_local(&tape, client, key, copy).await;
                            assert!(matches!(read, Outcome::Read { .. }), "{key} of {copy:?}: {read:?}");
                        }
                    }
                });
            }
            while let Some(ended) = clients.join_next().await {
                ended.expect("every key is read");
            }
        });
    });
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}
