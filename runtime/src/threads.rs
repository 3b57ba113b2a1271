//! Work that must not delay other tasks: on separate threads, or in turns on the simulator's only thread.
//!
//! Flow: work that waits for the disk or computes for long goes through [`blocking`]; if it lasts as long as the
//! process, it is a [`Worker`]. Invariant: in a simulation nothing here starts a thread, waits, or ends the process.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

use crate::simulation;

/// Processors that a simulated host has.
const SIMULATED_CORES: usize = 2;

/// Runs work that waits for the disk or computes for long, on a thread for such work.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> tokio::task::JoinHandle<T> {
    if simulation::is_on() { tokio::spawn(async move { work() }) } else { tokio::task::spawn_blocking(work) }
}

/// Processors of this machine.
#[must_use]
pub fn cores() -> usize {
    if simulation::is_on() { SIMULATED_CORES } else { std::thread::available_parallelism().map_or(1, usize::from) }
}

/// Maps items on this thread and others, together at most `threads_max` and one for each processor. The results have
/// the order of the items. Blocks.
pub fn map_in_parallel<I: Sync, T: Send>(items: &[I], threads_max: usize, map: impl Fn(&I) -> T + Sync) -> Vec<T> {
    if simulation::is_on() || items.len() < 2 {
        return items.iter().map(map).collect();
    }
    let (next, results) = (AtomicUsize::new(0), Mutex::new(Vec::with_capacity(items.len())));
    let work = || {
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(at) else { return };
            let result = map(item);
            results.lock().push((at, result));
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..cores().min(threads_max).min(items.len()) {
            // If the system has no thread, the others do the work.
            let _ = std::thread::Builder::new().spawn_scoped(scope, work);
        }
        work();
    });
    let mut results = results.into_inner();
    results.sort_unstable_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Blocks this thread. A simulation does not wait: no other thread could change anything.
pub fn pause(time: Duration) {
    if !simulation::is_on() {
        std::thread::sleep(time);
    }
}

/// Ends this process at once. In a simulation it ends the task; the simulator crashes the host.
pub fn exit(code: i32) -> ! {
    if let Some(machine) = simulation::machine() {
        simulation::exit(&*machine, code);
    }
    std::process::exit(code)
}

/// Result of a worker's turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// Something was done; there may be more.
    Done,
    /// Nothing waits.
    Idle,
    /// There will be no more work.
    Ended,
}

/// One turn of a worker. It may wait for work only if its argument is `true`.
type Work = dyn FnMut(bool) -> Turn + Send;

/// A thread that works in turns until no work is left. Dropping it waits for that end, but not in the thread itself.
#[derive(derive_more::Debug)]
#[debug("Worker {{ .. }}")]
pub struct Worker(Kind);

enum Kind {
    /// Taken when it is joined.
    Thread(Option<JoinHandle<()>>),
    /// Taken when it has ended.
    Simulated(Arc<Mutex<Option<Box<Work>>>>),
}

impl Worker {
    /// Starts a worker. The argument of `turn` tells whether it may wait for work.
    ///
    /// # Errors
    /// If the system has no thread for it.
    pub fn start(name: &str, mut turn: impl FnMut(bool) -> Turn + Send + 'static) -> io::Result<Self> {
        if !simulation::is_on() {
            let thread = std::thread::Builder::new().name(name.to_owned());
            return Ok(Self(Kind::Thread(Some(thread.spawn(move || while turn(true) != Turn::Ended {})?))));
        }
        let work: Arc<Mutex<Option<Box<Work>>>> = Arc::new(Mutex::new(Some(Box::new(turn))));
        let working = work.clone();
        tokio::spawn(async move {
            while work_off(&working) != Turn::Ended {
                let pause = simulation::machine().map_or(Duration::ZERO, |machine| machine.worker_pause());
                tokio::time::sleep(pause).await;
            }
        });
        Ok(Self(Kind::Simulated(work)))
    }

    /// Is there a thread to wait for? Otherwise a caller that needs the work done calls [`Worker::help`].
    #[must_use]
    pub const fn is_thread(&self) -> bool {
        matches!(self.0, Kind::Thread(_))
    }

    /// Does the work of a simulated worker that waits now. Call it without any lock that the worker takes.
    pub fn help(&self) {
        if let Kind::Simulated(work) = &self.0 {
            work_off(work);
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        match &mut self.0 {
            Kind::Thread(thread) => {
                let others = thread.take().filter(|thread| thread.thread().id() != std::thread::current().id());
                let _ = others.map(JoinHandle::join);
            }
            // A host that crashes finishes nothing.
            Kind::Simulated(_) if simulation::machine().is_some_and(|machine| machine.is_crashing()) => {}
            Kind::Simulated(work) => {
                work_off(work);
            }
        }
    }
}

/// Works until nothing waits. A worker that is at work already, further up the stack, goes on by itself.
fn work_off(work: &Mutex<Option<Box<Work>>>) -> Turn {
    loop {
        let Some(mut working) = work.try_lock() else { return Turn::Idle };
        let Some(turn) = working.as_mut() else { return Turn::Ended };
        match turn(false) {
            Turn::Done => {}
            Turn::Idle => return Turn::Idle,
            Turn::Ended => {
                let ended = working.take();
                drop(working);
                drop(ended);
                return Turn::Ended;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::rc::Rc;
    use std::sync::mpsc::{Receiver, TryRecvError, channel};

    use super::*;
    use crate::simulation::{Machine, enter};

    #[derive(Default)]
    struct Simulated {
        crashing: Cell<bool>,
        exits: RefCell<Vec<i32>>,
    }

    impl Machine for Simulated {
        fn is_crashing(&self) -> bool {
            self.crashing.get()
        }

        fn exited(&self, code: i32) {
            self.exits.borrow_mut().push(code);
        }
    }

    /// Adds up what it is sent.
    fn adder(numbers: Receiver<u64>, sum: Arc<Mutex<u64>>) -> Worker {
        let turn = move |wait| {
            let next = if wait { numbers.recv().map_err(|_| TryRecvError::Disconnected) } else { numbers.try_recv() };
            match next {
                Ok(number) => *sum.lock() += number,
                Err(TryRecvError::Empty) => return Turn::Idle,
                Err(TryRecvError::Disconnected) => return Turn::Ended,
            }
            Turn::Done
        };
        Worker::start("adder", turn).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_does_the_same_on_a_thread_and_in_a_simulation() {
        for simulated in [false, true] {
            let _entered = simulated.then(|| enter(Rc::new(Simulated::default())));
            let (send, numbers) = channel();
            let sum = Arc::<Mutex<u64>>::default();
            let worker = adder(numbers, sum.clone());
            assert_eq!(worker.is_thread(), !simulated);
            (1..=10).for_each(|number| send.send(number).unwrap());
            drop(send);
            drop(worker);
            assert_eq!(*sum.lock(), 55, "what was sent before the end is done");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_simulated_worker_takes_its_turns_and_a_crash_ends_them() {
        let machine = Rc::new(Simulated::default());
        let _entered = enter(machine.clone());
        let (send, numbers) = channel();
        let sum = Arc::<Mutex<u64>>::default();
        let worker = adder(numbers, sum.clone());
        send.send(1).unwrap();
        assert_eq!(*sum.lock(), 0, "whoever sends goes on at once");
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(*sum.lock(), 1);
        send.send(2).unwrap();
        worker.help();
        assert_eq!(*sum.lock(), 3, "whoever would wait does it");
        send.send(4).unwrap();
        machine.crashing.set(true);
        drop(worker);
        assert_eq!(*sum.lock(), 3, "a crashed host finishes nothing");
    }

    #[tokio::test]
    async fn the_end_of_a_simulated_process_ends_no_other() {
        let machine = Rc::new(Simulated::default());
        let _entered = enter(machine.clone());
        let ended = blocking(|| exit(74));
        let other = blocking(|| 7);
        assert!(ended.await.is_err_and(|error| error.is_panic()));
        assert_eq!(other.await.unwrap(), 7);
        assert_eq!(*machine.exits.borrow(), [74]);
    }
}
