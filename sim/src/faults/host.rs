//! Simulated machines: each with a runtime, a clock, a disk and a network interface, all on one thread.
//!
//! Flow: [`Hosts::run`] gives every host a slice of simulated time, one after the other. A runtime's clock advances
//! only then, and jumps to the next timer when no task is ready (tokio's paused clock).
//! Invariant: code of a host runs only inside [`Hosts::on`], so that it uses the host's own files and threads, and can
//! end only its own process.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cinnabar_harness::random::Random;
use cinnabar_runtime::disk::Disk;
use cinnabar_runtime::env::RngError;
use cinnabar_runtime::simulation::{self, Machine, SimulationGuard};
use cinnabar_runtime::{Clock, Env, Rng};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use super::disk::HostDisk;
use super::network::{HostId, Interface, Network};
use super::planted::Defect;

/// Wall time at which every simulation begins: 2026-01-01, in milliseconds since 1970.
const START_UNIX_MS: u64 = 1_767_225_600_000;
/// Simulated time that a host runs before the next one does.
pub const SLICE: Duration = Duration::from_millis(2);
/// Time for which a log's writer leaves work waiting if the disk is not slow.
const WORKER_PAUSE: Duration = Duration::from_millis(4);

/// A host's clock. Its wall time can be wrong.
#[derive(Debug, Default)]
struct HostClock {
    /// Simulated time at the beginning of the slice, in microseconds.
    slice_us: AtomicU64,
    /// The runtime's time at the beginning of the slice.
    slice: Mutex<Option<Instant>>,
    skew_ms: AtomicI64,
}

impl Clock for HostClock {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_ms(&self) -> u64 {
        let begun = *self.slice.lock().unwrap_or_else(PoisonError::into_inner);
        let into = begun.map_or(Duration::ZERO, |begun| Instant::now().saturating_duration_since(begun));
        // Outside a runtime there is no such time; no code runs there.
        let into = into.min(SLICE);
        let elapsed_ms = self.slice_us.load(Ordering::Relaxed) / 1_000 + into.as_millis() as u64;
        (START_UNIX_MS + elapsed_ms).saturating_add_signed(self.skew_ms.load(Ordering::Relaxed))
    }
}

/// Random bytes that are the same for the same seed.
struct HostRng(Mutex<Random>);

impl Rng for HostRng {
    fn fill(&self, out: &mut [u8]) -> Result<(), RngError> {
        let mut random = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        out.iter_mut().for_each(|byte| *byte = random.bits() as u8);
        Ok(())
    }
}

/// The machine that production code uses: that of the host whose turn it is.
struct Current {
    host: Cell<HostId>,
    disks: Vec<HostDisk>,
    pauses: Vec<Cell<Duration>>,
    crashing: Cell<bool>,
    exits: RefCell<Vec<(HostId, i32)>>,
    /// Points at which a host's process ends.
    ends: RefCell<BTreeSet<(HostId, String)>>,
    planted: Option<Defect>,
}

impl Machine for Current {
    fn host(&self) -> usize {
        self.host.get()
    }

    fn disk(&self) -> &dyn Disk {
        &self.disks[self.host.get()]
    }

    fn is_crashing(&self) -> bool {
        self.crashing.get()
    }

    fn worker_pause(&self) -> Duration {
        self.pauses[self.host.get()].get()
    }

    fn ends_at(&self, point: &str) -> bool {
        let mut ends = self.ends.borrow_mut();
        !ends.is_empty() && ends.remove(&(self.host.get(), point.to_owned()))
    }

    fn is_planted(&self, defect: &str) -> bool {
        self.planted.is_some_and(|planted| planted.name() == defect)
    }

    fn exited(&self, code: i32) {
        self.exits.borrow_mut().push((self.host.get(), code));
    }
}

struct Host {
    name: String,
    runtime: Option<Runtime>,
    clock: Arc<HostClock>,
    env: Env,
    /// Time that passed while it was stopped.
    missed: Duration,
    stopped: bool,
}

/// Ways in which a host ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Its process is killed: the kernel keeps what was written, and closes the connections.
    Killed,
    /// Its power is cut: unsynced data may be lost, and its connections are not closed.
    Dark,
}

/// All machines.
pub struct Hosts {
    hosts: Vec<Host>,
    current: Rc<Current>,
    network: Network,
    random: Random,
    now_us: u64,
    _entered: SimulationGuard,
}

impl Hosts {
    /// Creates machines with these names on a network. All random bytes come from `random`.
    pub fn new(names: &[String], network: &Network, mut random: Random, planted: Option<Defect>) -> Self {
        let current = Rc::new(Current {
            host: Cell::new(0),
            disks: names.iter().map(|_| HostDisk::default()).collect(),
            pauses: names.iter().map(|_| Cell::new(WORKER_PAUSE)).collect(),
            crashing: Cell::new(false),
            exits: RefCell::default(),
            ends: RefCell::default(),
            planted,
        });
        current.disks.iter().for_each(|disk| disk.set_forgetful(planted.and_then(Defect::forgetful)));
        let entered = simulation::enter(current.clone());
        cinnabar_kv::store::simulate_with(super::journal::open);
        let host = |(id, name): (HostId, &String)| {
            let clock = Arc::new(HostClock::default());
            let rng = Arc::new(HostRng(Mutex::new(Random::from_seed(random.bits()))));
            let net = Arc::new(Interface::new(network.clone(), id));
            let env = Env { clock: clock.clone(), rng, net };
            Host { name: name.clone(), runtime: None, clock, env, missed: Duration::ZERO, stopped: false }
        };
        let hosts = names.iter().enumerate().map(host).collect();
        Self { hosts, current, network: network.clone(), random, now_us: 0, _entered: entered }
    }

    /// Simulated time since the beginning.
    pub fn now(&self) -> Duration {
        Duration::from_micros(self.now_us)
    }

    /// The environment of a host: clock, random bytes, disk and network.
    pub fn env(&self, host: HostId) -> &Env {
        &self.hosts[host].env
    }

    /// The disk of a host.
    pub fn disk(&self, host: HostId) -> &HostDisk {
        &self.current.disks[host]
    }

    /// All hosts.
    pub fn all(&self) -> std::ops::Range<HostId> {
        0..self.hosts.len()
    }

    /// Is the host's process running?
    pub fn is_up(&self, host: HostId) -> bool {
        self.hosts[host].runtime.is_some()
    }

    /// Runs a function as a host, inside its runtime if it runs.
    pub fn on<T>(&self, host: HostId, action: impl FnOnce() -> T) -> T {
        let before = self.current.host.replace(host);
        let _inside = self.hosts[host].runtime.as_ref().map(Runtime::enter);
        let result = action();
        self.current.host.set(before);
        result
    }

    /// Starts a host's process.
    pub fn start(&mut self, host: HostId, main: impl Future<Output = ()> + Send + 'static) {
        assert!(!self.is_up(host), "{} runs already", self.hosts[host].name);
        let built = Builder::new_current_thread().enable_time().start_paused(true).build();
        self.network.set_dark(host, false);
        self.disk(host).begin();
        (self.hosts[host].missed, self.hosts[host].stopped) = (Duration::ZERO, false);
        self.hosts[host].runtime = Some(built.expect("a runtime without sockets always starts"));
        self.on(host, || drop(tokio::spawn(main)));
    }

    /// Ends a host's process, if it runs. `handles` are references to it that others still have.
    pub fn crash<T>(&mut self, host: HostId, how: Crash, handles: T) {
        if how == Crash::Dark {
            self.network.set_dark(host, true);
            self.disk(host).cut_power();
        }
        let runtime = self.hosts[host].runtime.take();
        self.current.crashing.set(true);
        self.on(host, || {
            drop(runtime);
            drop(handles);
        });
        self.current.crashing.set(false);
        self.current.exits.borrow_mut().retain(|(exited, _)| *exited != host);
        if how == Crash::Dark {
            let random = &mut self.random;
            self.current.disks[host].lose_unsynced(random);
        }
    }

    /// Pauses a host as SIGSTOP does: it continues later from the same point.
    pub fn stop(&mut self, host: HostId) {
        self.hosts[host].stopped = true;
    }

    /// Continues a paused host: its code sees all the missed time pass at once.
    pub fn go_on(&mut self, host: HostId) {
        self.hosts[host].stopped = false;
    }

    /// Changes a host's wall time.
    pub fn set_skew(&self, host: HostId, ms: i64) {
        self.hosts[host].clock.skew_ms.store(ms, Ordering::Relaxed);
    }

    /// Ends a host's process when it reaches this point of its work; false if that was already planned.
    pub fn end_at(&self, host: HostId, point: &str) -> bool {
        self.current.ends.borrow_mut().insert((host, point.to_owned()))
    }

    /// Cancels all planned ends of processes; returns the number of points that no process reached.
    pub fn end_nowhere(&self) -> usize {
        self.current.ends.take().len()
    }

    /// Delays a host's disk by this time.
    pub fn set_disk_pause(&self, host: HostId, pause: Option<Duration>) {
        self.current.pauses[host].set(pause.unwrap_or(WORKER_PAUSE));
    }

    /// Gives every host its slice of time, in an order that changes; returns processes that ended themselves.
    pub fn run(&mut self) -> Vec<(HostId, i32)> {
        super::log::set_now_us(self.now_us);
        self.network.advance(self.now_us);
        let mut order: Vec<HostId> = (0..self.hosts.len()).collect();
        for last in (1..order.len()).rev() {
            order.swap(last, self.random.below(last + 1));
        }
        for id in order {
            let host = &mut self.hosts[id];
            let Some(runtime) = &host.runtime else { continue };
            if host.stopped {
                host.missed += SLICE;
                continue;
            }
            let missed = std::mem::take(&mut host.missed);
            let _span = tracing::info_span!("host", name = %host.name).entered();
            self.current.host.set(id);
            host.clock.slice_us.store(self.now_us, Ordering::Relaxed);
            runtime.block_on(async {
                if !missed.is_zero() {
                    tokio::time::advance(missed).await;
                }
                *host.clock.slice.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
                tokio::time::sleep(SLICE).await;
            });
        }
        self.now_us += SLICE.as_micros() as u64;
        std::mem::take(&mut *self.current.exits.borrow_mut())
    }
}
