//! Queues of signatures. RSA and elliptic curves have separate queues, each with a lane for this machine and one for
//! peers. In a lane, zones get equal shares of the workers' time.
//!
//! Flow: [`Signer::sign`] checks the deadline. A P-256 signature takes 14 us, and handing it to another thread and back
//! costs a third of that. So it is made on the caller's thread, but for peers on at most half of the cores, and only if
//! no local request waits. Everything else waits in a lane; each core has a worker for RSA and one for elliptic curves.
//!
//! Invariant: local requests come first, but cannot starve those of peers ([`LOCAL_WEIGHT`]). A full lane refuses a
//! request of the zone with the most work, at once. Requests whose deadline has passed or whose caller has disconnected
//! are dropped without a signature. RSA signatures are never made on the runtime's threads.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use cinnabar_authority_api::ZoneId;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Input, Rejection, Scheme};
use cinnabar_runtime::Clock;
use cinnabar_runtime::threads::{Turn, Worker};
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use super::fair::{Capacity, FairQueue};
use super::metrics::{QueueMetrics, SignMetrics};
use super::{KeyError, SigningKey};
use crate::limits::{
    EC_QUEUE_PER_CORE, LOCAL_WEIGHT, RSA_QUEUE_PER_CORE, SIGNER_CORES_MAX, ZONE_BACKLOG_LANES, ZONE_QUEUE_MAX,
};

/// Origin of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// A request of this machine.
    Local,
    /// A peer's request: it has a lower priority.
    Forwarded,
}

/// A signature to be made.
#[derive(Debug)]
pub struct Work {
    /// The zone of the key.
    pub zone: ZoneId,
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

    /// Estimated processor time, as a multiple of that of the cheapest key in the same queue.
    fn cost(&self) -> u64 {
        match &*self.key {
            // Modular exponentiation takes cubic time; RSA-2048 has 256 bytes.
            SigningKey::Rsa(key) => (key.public_modulus_len() as u64).pow(3).div_ceil(256 * 256 * 256),
            SigningKey::P384(_) => 8,
            SigningKey::P256(_) | SigningKey::Ed25519(_) => 1,
        }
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
        let rsa = Pool::new(cores * RSA_QUEUE_PER_CORE, clock.clone(), metrics.rsa_queue.clone());
        let ec = Pool::new(cores * EC_QUEUE_PER_CORE, clock.clone(), metrics.ec_queue.clone());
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
    /// `OVERLOADED` if its zone has too much work queued, `DEADLINE` if it was not signed in time, `BAD_SCHEME`,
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
        let left = work.deadline - now;
        // A peer must get the rejection in time: after silence it would eject this machine for all zones.
        let wait = if work.lane == Lane::Forwarded { left - left / 8 } else { left };
        let (answer, answered) = oneshot::channel();
        pool.push(Job { work, queued: now, answer });
        let answer = timeout(wait, answered).await.map_err(|_| late())?;
        answer.unwrap_or_else(|_| Err(Rejection::new(RejectionCode::Overloaded, "the signer is stopping")))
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
    clock: Arc<dyn Clock>,
    metrics: QueueMetrics,
}

struct Lanes {
    local: FairQueue<Job>,
    forwarded: FairQueue<Job>,
    /// Cost of the local work since both lanes have requests, less [`LOCAL_WEIGHT`] times that of the peers' work.
    local_lead: i64,
    closed: bool,
}

impl Lanes {
    fn pop(&mut self) -> Option<Job> {
        let is_contended = !self.local.is_empty() && !self.forwarded.is_empty();
        let for_peers = self.local.is_empty() || (is_contended && self.local_lead >= LOCAL_WEIGHT);
        let (lane, weight) = if for_peers { (&mut self.forwarded, -LOCAL_WEIGHT) } else { (&mut self.local, 1) };
        let (cost, job) = lane.pop(|job| job.answer.is_closed())?;
        self.local_lead = if is_contended { self.local_lead + weight * cost as i64 } else { 0 };
        Some(job)
    }
}

impl Pool {
    fn new(items: usize, clock: Arc<dyn Clock>, metrics: QueueMetrics) -> Arc<Self> {
        let capacity = Capacity { items, zone_items: ZONE_QUEUE_MAX, zone_backlog: ZONE_BACKLOG_LANES * items as u64 };
        let (local, forwarded) = (FairQueue::new(capacity), FairQueue::new(capacity));
        let lanes = Mutex::new(Lanes { local, forwarded, local_lead: 0, closed: false });
        Arc::new(Self { lanes, more: Condvar::new(), clock, metrics })
    }

    fn start(self: &Arc<Self>, name: &str) -> io::Result<Worker> {
        let pool = self.clone();
        Worker::start(name, move |wait| pool.turn(wait))
    }

    /// Queues a job. If there is no room, this job or another one is refused.
    fn push(&self, job: Job) {
        let (zone, cost) = (job.work.zone.clone(), job.work.cost());
        let mut lanes = self.lanes.lock();
        let dropped = match job.work.lane {
            Lane::Local => lanes.local.push(&zone, cost, job),
            Lane::Forwarded => lanes.forwarded.push(&zone, cost, job),
        };
        drop(lanes);
        if let Some(Job { work, answer, .. }) = dropped {
            self.metrics.dropped.increment(1);
            let message = format!("the signer's queue has no more room for zone {}", work.zone);
            let _ = answer.send(Err(Rejection::new(RejectionCode::Overloaded, message)));
        } else {
            self.more.notify_one();
        }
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
            match lanes.pop() {
                Some(job) => break job,
                None if lanes.closed => return Turn::Ended,
                None if wait => self.more.wait(&mut lanes),
                None => return Turn::Idle,
            }
        };
        drop(lanes);
        if !job.answer.is_closed() {
            let now = self.clock.now();
            self.metrics.waited.record(now.saturating_duration_since(job.queued).as_secs_f64());
            // The caller may have disconnected meanwhile.
            let _ = job.answer.send(if now >= job.work.deadline { Err(late()) } else { job.work.sign() });
        }
        Turn::Done
    }
}
