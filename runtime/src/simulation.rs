//! The choice between the machine's disk and threads and those of a simulator.
//!
//! Clocks, random bytes and sockets are arguments ([`Env`](crate::Env)). Files and threads are not: a path already
//! names the directory of one process, and nobody would pass two disks or two sets of threads to one host
//! (docs/adr/0017).
//!
//! Flow: a simulator calls [`enter`] on its only thread before it starts a host. On that thread [`fs`](crate::fs) works
//! on the simulator's disk, and [`threads`](crate::threads) starts none. Other threads never notice.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::disk::{Disk, SystemDisk};

/// Exit code of a process that a simulator ends at a point of its work: as after SIGABRT.
pub const EXIT_ABORTED: i32 = 134;
/// Bytes that a simulated Unix socket holds in one direction.
const SOCKET_BYTES: usize = 64 * 1024;

/// Simulated Unix sockets that listen, by host and path.
type Sockets = BTreeMap<(usize, PathBuf), UnboundedSender<DuplexStream>>;

thread_local! {
    static MACHINE: RefCell<Option<Rc<dyn Machine>>> = const { RefCell::new(None) };
    static PLANTED: Cell<&'static str> = const { Cell::new("") };
    static SOCKETS: RefCell<Sockets> = const { RefCell::new(BTreeMap::new()) };
}

/// The simulator's replacement for the machine. Each method refers to the host whose code runs.
pub trait Machine: 'static {
    /// Its disk; the real one unless the simulator has its own.
    fn disk(&self) -> &dyn Disk {
        &SystemDisk
    }

    /// Its number: Unix sockets of one path are different ones on different hosts.
    fn host(&self) -> usize {
        0
    }

    /// Is it being crashed? Values dropped then do no more work.
    fn is_crashing(&self) -> bool {
        false
    }

    /// Longest that its workers, such as the writer of a log, leave work waiting: a slow disk takes longer.
    fn worker_pause(&self) -> Duration {
        Duration::from_millis(1)
    }

    /// Does its process end at this point of its work, such as `before switch`? The authority has names for them.
    fn ends_at(&self, _point: &str) -> bool {
        false
    }

    /// Is this defect planted? Only builds with debug assertions ask.
    fn is_planted(&self, _defect: &str) -> bool {
        false
    }

    /// Its process ends itself with this exit code. Only the task that asks for it stops at once: crash the host before
    /// its next step.
    fn exited(&self, code: i32);
}

/// Ends the simulation of this thread when it is dropped.
#[must_use = "the simulation ends when this is dropped"]
#[derive(Debug)]
pub struct SimulationGuard(());

impl Drop for SimulationGuard {
    fn drop(&mut self) {
        // A thread that ends has dropped the machine already.
        let _ = MACHINE.try_with(|machine| machine.take());
    }
}

/// Puts a simulated machine under everything that runs on this thread.
///
/// # Panics
/// If this thread has one.
pub fn enter(machine: Rc<dyn Machine>) -> SimulationGuard {
    let before = MACHINE.with(|current| current.replace(Some(machine)));
    assert!(before.is_none(), "this thread simulates already");
    SimulationGuard(())
}

/// The simulated machine under this thread.
pub(crate) fn machine() -> Option<Rc<dyn Machine>> {
    MACHINE.try_with(|machine| machine.borrow().clone()).ok().flatten()
}

/// Listens on a Unix socket of the host whose code runs, in place of one that an earlier process left.
pub(crate) fn listen(machine: &dyn Machine, path: &Path) -> UnboundedReceiver<DuplexStream> {
    let (sender, calls) = unbounded_channel();
    SOCKETS.with_borrow_mut(|sockets| sockets.insert((machine.host(), path.to_owned()), sender));
    calls
}

/// Connects to a Unix socket of the host whose code runs.
pub(crate) fn dial(machine: &dyn Machine, path: &Path) -> io::Result<DuplexStream> {
    let (ours, theirs) = duplex(SOCKET_BYTES);
    let key = (machine.host(), path.to_owned());
    let called = SOCKETS.with_borrow(|sockets| sockets.get(&key).map(|socket| socket.send(theirs)));
    match called {
        Some(Ok(())) => Ok(ours),
        Some(Err(_)) => Err(io::ErrorKind::ConnectionRefused.into()),
        None => Err(io::ErrorKind::NotFound.into()),
    }
}

/// Ends the process of the host whose code runs, if the simulator wants that at this point.
pub fn reach(point: &str) {
    if let Some(machine) = machine().filter(|machine| machine.ends_at(point)) {
        exit(&*machine, EXIT_ABORTED);
    }
}

/// Ends the running task; the simulator then crashes its host.
pub(crate) fn exit(machine: &dyn Machine, code: i32) -> ! {
    machine.exited(code);
    // Not a panic: there is nothing to report.
    std::panic::resume_unwind(Box::new(code))
}

/// Does this thread simulate?
#[must_use]
pub fn is_on() -> bool {
    machine().is_some()
}

/// Plants a defect on this thread, for a test without a simulator. It has no effect in a release.
pub fn plant(defect: &'static str) {
    PLANTED.set(defect);
}

/// Is a defect planted, to see that the simulator or a test finds it? Never in a release.
#[must_use]
pub fn is_planted(defect: &str) -> bool {
    cfg!(debug_assertions) && (PLANTED.get() == defect || machine().is_some_and(|machine| machine.is_planted(defect)))
}
