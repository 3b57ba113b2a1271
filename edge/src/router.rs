//! Requests signatures from other machines: first from the nearest data centre that holds the key, with up to three
//! attempts within one deadline.
//!
//! Flow: [`Router::sign`] runs in its caller's task. [`candidates`] chooses the machines, [`pool`] has the connections,
//! [`latency`] the distances, and a [`breaker`] for each machine ejects it after failures. [`Router::run`] sends
//! probes. Invariant: no queue contains a slow remote request in front of other requests. A request is forwarded once,
//! and never by a peer. A request that no other machine can answer differently is not repeated on another machine.
//! Retries never multiply the load of overloaded peers: [`retries`] limits them, and a request that an overloaded peer
//! refused is tried once more at most.

pub mod breaker;
pub mod candidates;
pub mod latency;
pub mod pool;
pub mod retries;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_daemon::random::{SPLIT_MIX_STEP, split_mix};
use cinnabar_daemon::{Env, Shutdown, Tls};
use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::refusal::{Attempt, RefusalCode};
use cinnabar_edge_api::{Refusal, SignRequest, micros};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::candidates::Ranked;
use self::latency::Latency;
use self::pool::{AttemptLimit, Pool, Probed, Target, Verdict};
use self::retries::RetryBudget;
use crate::directory::{Holder, Holders};
use crate::limits::{
    ATTEMPT_ROUND_TRIPS, ATTEMPT_TIMEOUT, COLD_ROUND_TRIPS, NEAR_DATA_CENTERS, PROBE_EVERY, ROUTE_ATTEMPTS_MAX,
    ROUTE_DEADLINE, SURVEY_AGAIN, SURVEY_EVERY, SURVEYED_AT_ONCE, WAY_MAX,
};
use crate::signer::SignMetrics;
use crate::signer::metrics::SIGNED;

/// All known peers.
pub trait Peers: Send + Sync + 'static {
    /// Every machine with an address that is not revoked, by data centre.
    fn all_peers(&self) -> Arc<Holders>;
}

/// Settings of the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouterConfig {
    /// Maximum time for a request, all attempts together.
    pub deadline: Duration,
    /// Maximum time for one attempt, unless the peer is so distant that it needs more.
    pub attempt_timeout: Duration,
    /// Average time between two probes.
    pub probe_every: Duration,
}

impl Default for RouterConfig {
    fn default() -> Self {
        Self { deadline: ROUTE_DEADLINE, attempt_timeout: ATTEMPT_TIMEOUT, probe_every: PROBE_EVERY }
    }
}

/// Health of a data centre, as seen by this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Health {
    /// Number of connected machines.
    pub connected: usize,
    /// Number of connected machines that accept requests.
    pub healthy: usize,
}

/// Requests signatures from other machines.
#[derive(derive_more::Debug)]
#[debug("Router {{ me: {me:?}, .. }}")]
pub struct Router {
    config: RouterConfig,
    me: MachineId,
    data_center: DataCenterId,
    env: Env,
    peers: Arc<dyn Peers>,
    pool: Pool,
    latency: Latency,
    retries: RetryBudget,
    /// Time of the next measurement for each data centre without a connection.
    surveys: Mutex<HashMap<DataCenterId, Instant>>,
    random: AtomicU64,
    metrics: SignMetrics,
}

impl Router {
    /// Creates the router of the machine `me` in `data_center`; [`Router::run`] starts its measurements.
    pub fn new(
        config: RouterConfig,
        (me, data_center): (MachineId, DataCenterId),
        tls: Arc<Tls>,
        env: Env,
        peers: Arc<dyn Peers>,
        metrics: SignMetrics,
    ) -> Arc<Self> {
        let mut seed = [0; 8];
        // These random choices need no secrecy. Without random bytes all routers start with the same choices, which
        // does no harm.
        let _ = env.rng.fill(&mut seed);
        let pool = Pool::new(tls, env.net.clone(), me.clone(), metrics.clone());
        let random = AtomicU64::new(u64::from_le_bytes(seed));
        let (retries, latency, surveys) = (RetryBudget::new(env.clock.now()), Latency::default(), Mutex::default());
        Arc::new(Self { config, me, data_center, env, peers, pool, latency, retries, surveys, random, metrics })
    }

    /// The data centres that hold a key, in the order of requests.
    pub fn order(&self, holders: &Holders) -> Vec<Ranked> {
        let now = self.env.clock.now();
        candidates::order(holders, &self.me, &self.data_center, &self.pool, &self.latency, now)
    }

    /// Measured round trips to other data centres, in microseconds, at least 1.
    pub fn round_trips(&self) -> BTreeMap<DataCenterId, u32> {
        let peers = self.peers.all_peers();
        let others = peers.data_centers.keys().filter(|data_center| **data_center != self.data_center);
        let measured = |name: &DataCenterId| Some((name.clone(), micros(self.latency.round_trip(name)?).max(1)));
        others.filter_map(measured).collect()
    }

    /// Health of a data centre.
    pub fn health(&self, data_center: &DataCenterId) -> Health {
        let now = self.env.clock.now();
        let mut health = Health::default();
        for target in self.pool.all().iter().filter(|target| target.data_center == *data_center) {
            health.connected += 1;
            health.healthy += usize::from(target.is_usable(now));
        }
        health
    }

    /// Requests a signature from another machine, until `deadline` or the configured deadline.
    ///
    /// # Errors
    /// `NO_HOLDER` or `DEADLINE` with the attempts, or the refusal of a peer if no other machine could answer
    /// differently.
    pub async fn sign(
        &self,
        request: &SignRequest,
        holders: &Holders,
        deadline: Instant,
    ) -> Result<Signature, Refusal> {
        let deadline = deadline.min(self.env.clock.now() + self.config.deadline);
        let order = self.order(holders);
        let (mut asked, mut tried) = (Vec::with_capacity(ROUTE_ATTEMPTS_MAX), Vec::new());
        let mut last: Option<Refusal> = None;
        self.retries.earn(self.env.clock.now());
        for turn in 0..ROUTE_ATTEMPTS_MAX {
            let now = self.env.clock.now();
            let left = deadline.saturating_duration_since(now);
            let Some(target) = self.next(&order, holders, turn, &asked).filter(|_| !left.is_zero()) else { break };
            if let Some(refusal) = last.take().filter(|refusal| is_costly(refusal.code)) {
                // Retries are limited: none is used for a machine that is known to be down.
                if !target.is_usable(now) {
                    break;
                }
                if !self.retries.take(now) {
                    self.metrics.retries_withheld.increment(1);
                    return Err(Refusal { tried, ..refusal });
                }
            }
            asked.push(target.machine.clone());
            let (answer, took) = self.attempt(&target, request, left).await;
            match answer {
                Ok(signature) => {
                    let (machine, data_center) = (target.machine.to_string(), target.data_center.to_string());
                    return Ok(Signature { machine, data_center, remote: true, ..signature });
                }
                Err(refusal) => {
                    let goes_on = may_retry(refusal.code, &tried);
                    tried.push(Attempt {
                        machine: target.machine.to_string(),
                        data_center: target.data_center.to_string(),
                        code: refusal.code.into(),
                        message: refusal.message.clone(),
                        elapsed_us: micros(took),
                    });
                    if !goes_on {
                        return Err(Refusal { tried, ..refusal });
                    }
                    last = Some(refusal);
                }
            }
        }
        let late = self.env.clock.now() >= deadline;
        let (code, message) = match (tried.is_empty(), late) {
            (_, true) => (RefusalCode::Deadline, "no machine that holds the key answered in time"),
            (true, false) => (RefusalCode::NoHolder, "no machine that holds the key is known here"),
            (false, false) => (RefusalCode::NoHolder, "no machine that holds the key signed"),
        };
        Err(Refusal { code, message: message.to_owned(), tried })
    }

    /// The next machine to try: one of the next data centre and, after the last data centre, another one of the first
    /// data centres. A machine that is known to be down is chosen only if all are down.
    fn next(&self, order: &[Ranked], holders: &Holders, turn: usize, asked: &[MachineId]) -> Option<Arc<Target>> {
        let now = self.env.clock.now();
        let turns = (0..order.len()).map(|n| &order[(turn + n) % order.len()].data_center);
        let mut found =
            turns.filter_map(|name| candidates::pick(holders, name, &self.me, asked, &self.pool, (self.draw(), now)));
        let first = found.next()?;
        if first.is_usable(now) {
            return Some(first);
        }
        Some(found.find(|target| target.is_usable(now)).unwrap_or(first))
    }

    /// Time limit of an attempt: as configured, or longer if the round trips to the peer need it, but at most the
    /// remaining time.
    fn patience(&self, target: &Target, round_trip: Duration, left: Duration) -> AttemptLimit {
        let trips = if target.is_connected() { ATTEMPT_ROUND_TRIPS } else { COLD_ROUND_TRIPS };
        let full = self.config.attempt_timeout.max(round_trip * trips);
        AttemptLimit { timeout: left.min(full), is_full: left >= full }
    }

    async fn attempt(
        &self,
        target: &Target,
        request: &SignRequest,
        left: Duration,
    ) -> (Result<Signature, Refusal>, Duration) {
        let round_trip = self.latency.round_trip(&target.data_center).unwrap_or_default();
        let patience = self.patience(target, round_trip, left);
        // An answer after our time limit is useless. So the peer gets this limit, less the round trip.
        let budget = patience.timeout.saturating_sub(round_trip.min(WAY_MAX)).max(Duration::from_millis(1));
        let traceparent = self.next_span(&request.traceparent);
        let request = SignRequest { budget, traceparent, ..request.clone() };
        let attempted = target.attempt(request, patience, &*self.env.clock).await;
        let result = attempted.answer.as_ref().map_or_else(|refusal| refusal.word(), |_| SIGNED);
        self.metrics.attempt(result);
        let code = attempted.answer.as_ref().err().map(|refusal| refusal.code);
        // Neither a failed connection nor a visitor's short time limit measures the distance.
        // Nor does the time of a customer's key server.
        let is_own = !attempted.answer.as_ref().is_ok_and(|signature| !signature.key_server.is_empty());
        if is_own && matches!(code, None | Some(RefusalCode::Deadline)) && attempted.verdict != Verdict::Nothing {
            self.latency.requested(&target.data_center, attempted.took, self.env.clock.now());
        }
        if code == Some(RefusalCode::NotPermitted) {
            tracing::warn!(peer = %target.machine, "a machine that should hold a key refused to sign");
        }
        if attempted.ejected {
            self.metrics.ejections.increment(1);
            tracing::warn!(peer = %target.machine, data_center = %target.data_center, result, "ejected a failing peer");
        }
        (attempted.answer, attempted.took)
    }

    /// Keeps connections open and measures them, until the shutdown.
    pub async fn run(self: Arc<Self>, shutdown: Shutdown) {
        loop {
            let peers = self.peers.all_peers();
            self.refresh(&peers);
            self.survey(&peers);
            for target in self.pool.all() {
                // Each probe has its own task, so that a machine that does not answer delays no other.
                tokio::spawn(self.clone().probe(target));
            }
            let share = f64::from(u32::try_from(self.draw() >> 32).unwrap_or(0)) / f64::from(u32::MAX);
            let pause = self.config.probe_every.mul_f64(0.75 + 0.5 * share);
            let Some(()) = shutdown.run_or_stop(tokio::time::sleep(pause)).await else { return };
        }
    }

    /// Updates the connections to match the directory.
    fn refresh(&self, peers: &Holders) {
        self.pool.refresh(peers, &self.near(peers), self.env.clock.now());
        self.latency.retain(|data_center| peers.data_centers.contains_key(data_center));
        self.surveys.lock().retain(|data_center, _| peers.data_centers.contains_key(data_center));
    }

    /// Data centres by distance, twice as many as are connected. Data centres that were not measured yet are included
    /// only while all can be connected.
    fn near(&self, peers: &Holders) -> Vec<DataCenterId> {
        let are_few = peers.data_centers.len() <= NEAR_DATA_CENTERS;
        let distance = |name: &DataCenterId| match self.latency.round_trip(name) {
            _ if *name == self.data_center => Some(Duration::ZERO),
            None if are_few => Some(Duration::MAX),
            measured => measured,
        };
        let found = peers.data_centers.keys().filter_map(|name| Some((distance(name)?, name)));
        let mut found: Vec<_> = found.collect();
        found.sort_unstable();
        found.into_iter().take(2 * NEAR_DATA_CENTERS).map(|(_, name)| name.clone()).collect()
    }

    /// Measures some data centres without a connection, so that their order is right when one is needed.
    fn survey(self: &Arc<Self>, peers: &Holders) {
        let now = self.env.clock.now();
        let connected: HashSet<DataCenterId> =
            self.pool.all().into_iter().map(|target| target.data_center.clone()).collect();
        let mut surveys = self.surveys.lock();
        let due = peers.data_centers.iter().filter_map(|(name, machines)| {
            let due = surveys.get(name).copied();
            let wanted = *name != self.data_center && !connected.contains(name) && due.is_none_or(|due| now >= due);
            wanted.then_some((due, name, machines))
        });
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|(due, _, _)| *due);
        for (_, name, machines) in due.into_iter().take(SURVEYED_AT_ONCE) {
            // A different machine each time: the previous one may be down.
            let drawn = usize::try_from(self.draw() % machines.len().max(1) as u64).unwrap_or(0);
            let Some(holder) = machines.get(drawn) else { continue };
            surveys.insert(name.clone(), now + SURVEY_EVERY);
            tokio::spawn(self.clone().measure(name.clone(), holder.clone()));
        }
    }

    async fn measure(self: Arc<Self>, data_center: DataCenterId, holder: Holder) {
        let measured = self.pool.measure(&holder, &*self.env.clock).await;
        let now = self.env.clock.now();
        match measured {
            Some(took) => self.latency.probed(&data_center, took, now),
            None => drop(self.surveys.lock().insert(data_center, now + SURVEY_AGAIN)),
        }
    }

    async fn probe(self: Arc<Self>, target: Arc<Target>) {
        let expected = self.latency.round_trip(&target.data_center);
        match target.probe(expected, &*self.env.clock).await {
            Probed::Answered(took) => {
                self.metrics.probes_answered.increment(1);
                self.latency.probed(&target.data_center, took, self.env.clock.now());
            }
            Probed::Failed => self.metrics.probes_failed.increment(1),
            Probed::UnderWay => {}
        }
    }

    /// A uniformly distributed random number, not secret: SplitMix64.
    fn draw(&self) -> u64 {
        split_mix(self.random.fetch_add(SPLIT_MIX_STEP, Ordering::Relaxed))
    }

    /// The same trace with a new span: W3C Trace Context section 3.2.2.4.
    fn next_span(&self, traceparent: &str) -> String {
        match (traceparent.get(..36), traceparent.get(52..)) {
            // An id of zeros is invalid.
            (Some(trace), Some(flags)) => format!("{trace}{:016x}{flags}", self.draw().max(1)),
            _ => String::new(),
        }
    }
}

/// Does another attempt after this refusal count against the retry budget?
const fn is_costly(code: RefusalCode) -> bool {
    matches!(code, RefusalCode::Overloaded | RefusalCode::Deadline | RefusalCode::NoHolder)
}

/// May a request go to another machine after this refusal? `tried` are the earlier refusals.
fn may_retry(code: RefusalCode, tried: &[Attempt]) -> bool {
    let is_repeated = tried.iter().any(|attempt| attempt.code() == code);
    another_may_differ(code) && !(matches!(code, RefusalCode::Overloaded | RefusalCode::KeyServer) && is_repeated)
}

/// Could another machine answer differently?
const fn another_may_differ(code: RefusalCode) -> bool {
    match code {
        RefusalCode::NoHolder
        | RefusalCode::Deadline
        | RefusalCode::Overloaded
        | RefusalCode::UnknownCertificate
        | RefusalCode::Stale
        | RefusalCode::KeyServer
        | RefusalCode::NotPermitted => true,
        RefusalCode::Unspecified | RefusalCode::BadScheme | RefusalCode::Malformed | RefusalCode::Internal => false,
    }
}
