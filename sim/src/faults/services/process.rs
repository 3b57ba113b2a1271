//! A process on a simulated host, and the supervisor that restarts it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cinnabar_runtime::ProcessError;

use crate::faults::host::Crash;
use crate::faults::network::HostId;
use crate::faults::system::System;

/// State of one start of a process: its parts while it runs, and the reason of its end.
struct Incarnation<R> {
    running: Option<R>,
    ended: Option<String>,
}

impl<R> Default for Incarnation<R> {
    fn default() -> Self {
        Self { running: None, ended: None }
    }
}

/// A process that is restarted whenever it ends. `R` is its visible state while it runs.
pub struct Process<R> {
    /// Host that it runs on.
    pub host: HostId,
    /// Its name in traces.
    pub name: String,
    /// Number of its starts.
    pub lives: u32,
    life: Arc<Mutex<Incarnation<R>>>,
    /// Time of the next start, in milliseconds of simulated time.
    restart_ms: Option<u64>,
}

/// Lets the process itself publish its state.
pub struct Window<R>(Arc<Mutex<Incarnation<R>>>);

fn lock<R>(life: &Mutex<Incarnation<R>>) -> MutexGuard<'_, Incarnation<R>> {
    life.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<R> Window<R> {
    /// Publishes the state of the running process.
    pub fn show(&self, running: R) {
        lock(&self.0).running = Some(running);
    }

    /// Records that the process ended by itself.
    pub fn end(&self, ended: Result<(), ProcessError>) {
        lock(&self.0).ended = Some(ended.err().map_or("without an error".to_owned(), |error| error.message));
    }
}

impl<R> Clone for Window<R> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<R: Clone> Process<R> {
    /// Creates a process that has not started yet.
    pub fn new(host: HostId, name: impl Into<String>) -> Self {
        Self { host, name: name.into(), lives: 0, life: Arc::default(), restart_ms: None }
    }

    /// Records a new start of the process. The caller starts the host.
    pub fn begin(&mut self) -> Window<R> {
        (self.restart_ms, self.lives, self.life) = (None, self.lives + 1, Arc::default());
        Window(self.life.clone())
    }

    /// Visible state of the process; none while it starts, or is down.
    pub fn running(&self) -> Option<R> {
        lock(&self.life).running.clone()
    }

    /// Returns a function that tells whether the current process still runs.
    pub fn still_runs(&self) -> impl Fn() -> bool + use<R> {
        let life = Arc::downgrade(&self.life);
        move || life.strong_count() > 0
    }

    /// The reason why it ended by itself, if it did.
    pub fn ended(&self) -> Option<String> {
        lock(&self.life).ended.clone()
    }

    /// Ends the process, and schedules its restart after this time. False if it is down already.
    pub fn crash(&mut self, system: &mut System, how: Crash, down_ms: u64) -> bool {
        let is_up = system.hosts.is_up(self.host);
        if is_up {
            system.trace.note(format_args!("{} is down: {how:?}", self.name));
            system.hosts.crash(self.host, how, std::mem::take(&mut self.life));
            self.restart_ms = Some(system.now_ms() + down_ms);
        }
        is_up
    }

    /// If the process is down, it starts at this time at the latest.
    pub fn hurry(&mut self, by_ms: u64) {
        self.restart_ms = self.restart_ms.map(|at| at.min(by_ms));
    }

    /// Is the restart due?
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.restart_ms.is_some_and(|at| at <= now_ms)
    }
}
