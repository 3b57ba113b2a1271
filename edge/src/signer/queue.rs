//! Queues of signatures. RSA and elliptic curves have separate queues, and requests of this machine come before those
//! of peers.
//!
//! Flow: [`Signer::sign`] checks the deadline. A P-256 signature takes 14 us, and handing it to another thread and back
//! costs a third of that. So it is made on the caller's thread, but for peers on at most half of the cores, and only if
//! no local request waits. Everything else waits in a lane; each core has a worker for RSA and one for elliptic curves.
//!
//! Invariant: a full lane refuses at once. Requests whose deadline has passed or whose caller has disconnected are
//! dropped without a signature. RSA signatures are never made on the runtime's threads.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Input, Rejection, Scheme};
use cinnabar_runtime::Clock;
use cinnabar_runtime::threads::{Turn, Worker};
use metrics::Histogram;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use super::metrics::SignMetrics;
use super::{KeyError, SigningKey};
use crate::limits::{EC_QUEUE_PER_CORE, RSA_QUEUE_PER_CORE, SIGNER_CORES_MAX};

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
    fn sign(&self) -> Result<Vec<u8>, Rejection> {
        self.key.sign(self.scheme, &self.input).map_err(|error| match error {
            KeyError::Scheme => Rejection::new(RejectionCode::BadScheme, error.to_string()),
            // Its owner can cause this. With `Internal`, requesters would eject this machine for all zones.
            KeyError::Inconsistent => Rejection::new(RejectionCode::UnknownCertificate, error.to_string()),
            KeyError::Library => Rejection::new(RejectionCode::Internal, error.to_string()),
        })
    }

    /// Is the signature cheap enough for the caller's thread?
    fn is_cheap(&self) -> bool {
        matches!(*self.key, SigningKey::P256(_))
    }
}

/// Makes signatures. When it is dropped, the workers finish their current signatures and end, and waiting requests are
/// refused.
#[derive(derive_more::Debug)]
#[debug("Signer {{ .. }}")]
pub struct Signer {
    clock: Arc<dyn Clock>,
    rsa: Arc<Pool>,
    ec: Arc<Pool>,
    /// Threads of callers that may sign for peers at the same time.
    for_peers: Semaphore,
    /// Dropped after both pools are closed.
    workers: Vec<Worker>,
}

impl Signer {
    /// Starts the workers: two for each core (1 to 64), one for RSA and one for elliptic curves.
    ///
    /// # Errors
    /// An error of the system if a thread cannot be started.
    pub fn start(cores: usize, clock: Arc<dyn Clock>, metrics: &SignMetrics) -> io::Result<Self> {
        let cores = cores.clamp(1, SIGNER_CORES_MAX);
        let rsa = Pool::new(cores * RSA_QUEUE_PER_CORE, clock.clone(), metrics.rsa_queued.clone());
        let ec = Pool::new(cores * EC_QUEUE_PER_CORE, clock.clone(), metrics.ec_queued.clone());
        // Created before any thread: if one does not start, dropping this value ends the others.
        let mut signer = Self { clock, rsa, ec, for_peers: Semaphore::new(cores.div_ceil(2)), workers: Vec::new() };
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
    pub async fn sign(&self, work: Work) -> Result<Vec<u8>, Rejection> {
        let now = self.clock.now();
        if now >= work.deadline {
            return Err(late());
        }
        let pool = if work.key.is_rsa() { &self.rsa } else { &self.ec };
        if work.is_cheap() && work.lane == Lane::Local {
            return work.sign();
        }
        if work.is_cheap()
            && pool.lanes.lock().local.is_empty()
            && let Ok(_permit) = self.for_peers.try_acquire()
        {
            return work.sign();
        }
        let (answer, answered) = oneshot::channel();
        pool.push(Job { work, queued: now, answer })?;
        answered.await.unwrap_or_else(|_| Err(Rejection::new(RejectionCode::Overloaded, "the signer is stopping")))
    }
}

impl Drop for Signer {
    fn drop(&mut self) {
        self.rsa.close();
        self.ec.close();
    }
}

fn late() -> Rejection {
    Rejection::new(RejectionCode::Deadline, "deadline exceeded before signing")
}

struct Job {
    work: Work,
    queued: Instant,
    answer: oneshot::Sender<Result<Vec<u8>, Rejection>>,
}

// === impl Pool ===

/// Two lanes and their workers.
struct Pool {
    lanes: Mutex<Lanes>,
    more: Condvar,
    lane_max: usize,
    clock: Arc<dyn Clock>,
    waited: Histogram,
}

#[derive(Default)]
struct Lanes {
    local: VecDeque<Job>,
    forwarded: VecDeque<Job>,
    closed: bool,
}

impl Pool {
    fn new(lane_max: usize, clock: Arc<dyn Clock>, waited: Histogram) -> Arc<Self> {
        Arc::new(Self { lanes: Mutex::default(), more: Condvar::new(), lane_max, clock, waited })
    }

    fn start(self: &Arc<Self>, name: &str) -> io::Result<Worker> {
        let pool = self.clone();
        Worker::start(name, move |wait| pool.turn(wait))
    }

    fn push(&self, job: Job) -> Result<(), Rejection> {
        let mut lanes = self.lanes.lock();
        let lane = match job.work.lane {
            Lane::Local => &mut lanes.local,
            Lane::Forwarded => &mut lanes.forwarded,
        };
        if lane.len() >= self.lane_max {
            return Err(Rejection::new(RejectionCode::Overloaded, format!("{} signatures are queued", self.lane_max)));
        }
        lane.push_back(job);
        drop(lanes);
        self.more.notify_one();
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

    /// Answers the next request; if there is none, waits for one only if `wait` is set.
    fn turn(&self, wait: bool) -> Turn {
        let mut lanes = self.lanes.lock();
        let job = loop {
            match lanes.local.pop_front().or_else(|| lanes.forwarded.pop_front()) {
                Some(job) => break job,
                None if lanes.closed => return Turn::Ended,
                None if wait => self.more.wait(&mut lanes),
                None => return Turn::Idle,
            }
        };
        drop(lanes);
        if !job.answer.is_closed() {
            let now = self.clock.now();
            self.waited.record(now.saturating_duration_since(job.queued).as_secs_f64());
            // The caller may have disconnected meanwhile.
            let _ = job.answer.send(if now >= job.work.deadline { Err(late()) } else { job.work.sign() });
        }
        Turn::Done
    }
}
