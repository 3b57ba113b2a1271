//! Queues of signatures. RSA and elliptic curves have separate queues, and requests of this machine come before those
//! of peers.
//!
//! Flow: [`Signer::sign`] checks the deadline. A P-256 signature is made on the caller's thread while a core is free
//! for it (it takes 20 us, and handing it to another thread and back costs a third of that). For a peer's request, half
//! of the cores must be free. A caller that signs for a peer in this way also makes a few of the waiting signatures, in
//! their order. Everything else waits in a lane for a worker; each core has one worker for RSA and one for elliptic
//! curves. Invariant: a full lane refuses at once. Requests whose deadline has passed or whose caller has gone are
//! dropped without a signature. RSA signatures are never made on the runtime's threads.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cinnabar_daemon::Clock;
use cinnabar_daemon::threads::{Turn, Worker};
use cinnabar_edge_api::refusal::RefusalCode;
use cinnabar_edge_api::{Input, Refusal, Scheme};
use metrics::Histogram;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::key::{KeyError, SigningKey};
use super::metrics::SignMetrics;
use crate::limits::{
    ANSWERS_AT_ONCE, ANSWERS_HELD_ABOVE, EC_BATCH, EC_QUEUE_PER_CORE, RSA_QUEUE_PER_CORE, SIGNER_CORES_MAX,
};

/// Origin of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// A request of this machine.
    Local,
    /// A peer's request: signed after all local ones.
    Forwarded,
}

/// A signature to be made.
#[derive(Debug)]
pub struct Work {
    /// The key.
    pub key: Arc<SigningKey>,
    /// The scheme.
    pub scheme: Scheme,
    /// The data to sign.
    pub input: Input,
    /// Time after which the signature is no longer needed.
    pub deadline: Instant,
    /// The origin of the request.
    pub lane: Lane,
}

impl Work {
    fn sign(&self) -> Result<Vec<u8>, Refusal> {
        self.key.sign(self.scheme, &self.input).map_err(|error| match error {
            KeyError::Scheme => Refusal::new(RefusalCode::BadScheme, error.to_string()),
            KeyError::Malformed | KeyError::Library => Refusal::new(RefusalCode::Internal, error.to_string()),
        })
    }

    /// Is the signature cheap enough for the caller's thread?
    fn is_cheap(&self) -> bool {
        matches!(*self.key, SigningKey::P256(_))
    }
}

/// Makes signatures. When it is dropped, the workers finish their current signatures and end, and waiting requests are
/// refused.
pub struct Signer {
    clock: Arc<dyn Clock>,
    rsa: Arc<Pool>,
    ec: Arc<Pool>,
    on_the_spot: AtomicUsize,
    cores: usize,
    /// Dropped after both pools are closed.
    workers: Vec<Worker>,
}

impl std::fmt::Debug for Signer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Signer")
            .field("rsa_waiting", &self.rsa.waiting())
            .field("ec_waiting", &self.ec.waiting())
            .finish()
    }
}

impl Signer {
    /// Starts the workers: two for each core (1 to 64), one for RSA and one for elliptic curves.
    ///
    /// # Errors
    /// An error of the system if a thread cannot be started.
    pub fn start(cores: usize, clock: Arc<dyn Clock>, metrics: &SignMetrics) -> io::Result<Self> {
        let cores = cores.clamp(1, SIGNER_CORES_MAX);
        let rsa = Pool::new(cores * RSA_QUEUE_PER_CORE, 1, clock.clone(), metrics.rsa_queued.clone());
        let ec = Pool::new(cores * EC_QUEUE_PER_CORE, EC_BATCH, clock.clone(), metrics.ec_queued.clone());
        // Created before any thread: if one does not start, dropping this value ends the others.
        let mut signer = Self { clock, rsa, ec, on_the_spot: AtomicUsize::new(0), cores, workers: Vec::new() };
        for n in 0..cores {
            signer.workers.push(signer.rsa.start(&format!("sign-rsa-{n}"))?);
            signer.workers.push(signer.ec.start(&format!("sign-ec-{n}"))?);
        }
        Ok(signer)
    }

    /// Makes a signature.
    ///
    /// # Errors
    /// `OVERLOADED` if its lane is full, `DEADLINE` if its deadline passed before a worker was free, `BAD_SCHEME`,
    /// `INTERNAL`.
    pub async fn sign(&self, work: Work) -> Result<Vec<u8>, Refusal> {
        let now = self.clock.now();
        if now >= work.deadline {
            return Err(late());
        }
        let place = if work.is_cheap() { self.place_on_the_spot(work.lane) } else { None };
        if place.is_some() && work.lane == Lane::Local {
            return work.sign();
        }
        let pool = if work.key.is_rsa() { &self.rsa } else { &self.ec };
        let draining = place.as_ref().map(|_| pool.drain());
        // A peer's request is signed at once only if no other request waits.
        if let Some((draining, 0)) = &draining {
            let signature = work.sign();
            draining.sign();
            return signature;
        }
        let (answer, answered) = oneshot::channel();
        pool.push(Job { work, queued: now, answer })?;
        if let Some((draining, _)) = draining {
            draining.sign();
        }
        drop(place);
        answered.await.unwrap_or_else(|_| Err(Refusal::new(RefusalCode::Overloaded, "the signer is stopping")))
    }

    fn place_on_the_spot(&self, lane: Lane) -> Option<Place<'_>> {
        let most = if lane == Lane::Local { self.cores } else { self.cores.div_ceil(2) };
        let place = Place(&self.on_the_spot);
        // The count is raised before it is compared; if it is too high, dropping `place` lowers it again.
        (self.on_the_spot.fetch_add(1, Ordering::Relaxed) < most).then_some(place)
    }
}

impl Drop for Signer {
    fn drop(&mut self) {
        self.rsa.close();
        self.ec.close();
    }
}

struct Place<'a>(&'a AtomicUsize);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn late() -> Refusal {
    Refusal::new(RefusalCode::Deadline, "deadline exceeded before signing")
}

struct Job {
    work: Work,
    queued: Instant,
    answer: oneshot::Sender<Result<Vec<u8>, Refusal>>,
}

/// A finished signature that is not sent yet.
struct Made {
    answer: Result<Vec<u8>, Refusal>,
    to: oneshot::Sender<Result<Vec<u8>, Refusal>>,
}

impl Made {
    fn send(self) {
        // The caller may have gone.
        let _ = self.to.send(self.answer);
    }
}

// === impl Pool ===

/// Two lanes and their workers.
struct Pool {
    lanes: Mutex<Lanes>,
    more: Condvar,
    lane_max: usize,
    batch: usize,
    clock: Arc<dyn Clock>,
    waited: Histogram,
}

#[derive(Default)]
struct Lanes {
    local: VecDeque<Job>,
    forwarded: VecDeque<Job>,
    idle: usize,
    /// Number of callers that will check the lanes before they leave.
    draining: usize,
    closed: bool,
}

/// A caller that also makes waiting signatures.
struct Draining<'a>(&'a Pool);

impl Draining<'_> {
    /// Makes waiting signatures, up to the number that a worker takes at once, but no expensive ones.
    fn sign(&self) {
        for _ in 0..self.0.batch {
            let Some(job) = self.0.lanes.lock().next_cheap() else { return };
            self.0.make(job).into_iter().for_each(Made::send);
        }
    }
}

impl Drop for Draining<'_> {
    fn drop(&mut self) {
        let mut lanes = self.0.lanes.lock();
        lanes.draining -= 1;
        // Callers that added a request in the meantime relied on this one and woke no worker.
        let wake = lanes.idle > 0 && lanes.waiting() > 0;
        drop(lanes);
        if wake {
            self.0.more.notify_one();
        }
    }
}

impl Pool {
    fn new(lane_max: usize, batch: usize, clock: Arc<dyn Clock>, waited: Histogram) -> Arc<Self> {
        Arc::new(Self { lanes: Mutex::default(), more: Condvar::new(), lane_max, batch, clock, waited })
    }

    fn start(self: &Arc<Self>, name: &str) -> io::Result<Worker> {
        let pool = self.clone();
        let (mut batch, mut made) = (Vec::with_capacity(self.batch), Vec::with_capacity(ANSWERS_AT_ONCE));
        Worker::start(name, move |wait| pool.turn(&mut batch, &mut made, wait))
    }

    fn waiting(&self) -> usize {
        self.lanes.lock().waiting()
    }

    /// Registers a caller that helps the workers; returns the number of waiting requests.
    fn drain(&self) -> (Draining<'_>, usize) {
        let mut lanes = self.lanes.lock();
        lanes.draining += 1;
        (Draining(self), lanes.waiting())
    }

    fn push(&self, job: Job) -> Result<(), Refusal> {
        let mut lanes = self.lanes.lock();
        let lane = match job.work.lane {
            Lane::Local => &mut lanes.local,
            Lane::Forwarded => &mut lanes.forwarded,
        };
        if lane.len() >= self.lane_max {
            return Err(Refusal::new(RefusalCode::Overloaded, format!("{} signatures are queued", self.lane_max)));
        }
        let left_to_callers = job.work.lane == Lane::Forwarded && job.work.is_cheap() && lane.len() < self.batch;
        lane.push_back(job);
        let wake = lanes.idle > 0 && !(left_to_callers && lanes.draining > 0);
        drop(lanes);
        // An active worker checks the lanes again before it sleeps. A wake-up costs more than an elliptic-curve
        // signature.
        if wake {
            self.more.notify_one();
        }
        Ok(())
    }

    fn close(&self) {
        let mut lanes = self.lanes.lock();
        lanes.closed = true;
        // Dropping their senders refuses the requests.
        lanes.local.clear();
        lanes.forwarded.clear();
        drop(lanes);
        self.more.notify_all();
    }

    /// Makes one batch of waiting signatures. `made` contains earlier signatures that were not sent yet.
    fn turn(&self, batch: &mut Vec<Job>, made: &mut Vec<Made>, wait: bool) -> Turn {
        let goes_on = self.take(batch, wait && made.is_empty());
        let nothing = batch.is_empty();
        made.extend(batch.drain(..).filter_map(|job| self.make(job)));
        // Each wake-up of a caller uses this thread's core for a while: if many wait, several are woken together.
        if nothing || made.len() >= ANSWERS_AT_ONCE || self.waiting() < ANSWERS_HELD_ABOVE {
            made.drain(..).for_each(Made::send);
        }
        match (goes_on, nothing) {
            (false, _) => Turn::Ended,
            (true, true) => Turn::Idle,
            (true, false) => Turn::Done,
        }
    }

    /// Makes a signature, unless the caller has gone or the deadline has passed.
    fn make(&self, job: Job) -> Option<Made> {
        if job.answer.is_closed() {
            return None;
        }
        let now = self.clock.now();
        self.waited.record(now.saturating_duration_since(job.queued).as_secs_f64());
        let answer = if now >= job.work.deadline { Err(late()) } else { job.work.sign() };
        Some(Made { answer, to: job.answer })
    }

    /// Takes a batch of requests; if there are none, waits for them only if `wait` is set. False after the pool was
    /// closed.
    fn take(&self, batch: &mut Vec<Job>, wait: bool) -> bool {
        let mut lanes = self.lanes.lock();
        loop {
            if lanes.closed {
                return false;
            }
            while batch.len() < self.batch
                && let Some(job) = lanes.next()
            {
                batch.push(job);
            }
            if !batch.is_empty() || !wait {
                return true;
            }
            lanes.idle += 1;
            self.more.wait(&mut lanes);
            lanes.idle -= 1;
        }
    }
}

impl Lanes {
    fn waiting(&self) -> usize {
        self.local.len() + self.forwarded.len()
    }

    /// The next request, unless it is expensive: those are left to a worker.
    fn next_cheap(&mut self) -> Option<Job> {
        let first = self.local.front().or_else(|| self.forwarded.front())?;
        if first.work.is_cheap() { self.next() } else { None }
    }

    fn next(&mut self) -> Option<Job> {
        self.local.pop_front().or_else(|| self.forwarded.pop_front())
    }
}
