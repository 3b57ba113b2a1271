//! Requests signatures from other machines: first from the nearest data center that holds the key, with up to three
//! attempts within one deadline.
//!
//! Flow: [`Router::sign`] runs in its caller's task. [`candidates`] chooses the machines, [`pool`] has the connections,
//! [`latency`] the distances, and a [`breaker`] for each machine ejects it after failures. [`Router::run`] sends
//! probes. In a [`pod`], `relay` sends an attempt through one of the `owners`. `hedge` adds a second request to a late
//! first one.
//! Invariant: no queue contains a slow remote request in front of other requests. A request makes one hop between data
//! centers. A request that no other machine can answer differently is not repeated on another machine.
//! Retries never multiply the load of overloaded peers: [`retries`] limits them, and a request that an overloaded peer
//! refused is tried once more at most.

pub mod breaker;
pub mod candidates;
mod hedge;
pub mod latency;
pub mod metrics;
mod owners;
pub mod pod;
pub mod pool;
mod relay;
pub mod retries;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::proto::relay::Hop;
use cinnabar_edge_api::rejection::{Attempt, RejectionCode};
use cinnabar_edge_api::trace::Kind;
use cinnabar_edge_api::{Rejection, SignRequest, micros};
use cinnabar_runtime::admission::Admission;
use cinnabar_runtime::random::{SPLIT_MIX_STEP, split_mix};
use cinnabar_runtime::{Env, Shutdown, Tls};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::candidates::Ranked;
use self::hedge::Hedges;
use self::latency::Latency;
use self::metrics::{ATTEMPTS, Metrics, count};
use self::owners::Owners;
use self::pool::{AttemptLimit, Contact, Pool, Probed, Target, Verdict};
use self::relay::{Forward, Way, relayed};
use self::retries::RetryBudget;
use crate::limits::{
    ATTEMPT_ROUND_TRIPS, ATTEMPT_TIMEOUT, COLD_ROUND_TRIPS, NEAR_DATA_CENTERS, PROBE_INTERVAL, RELAYS_OPEN_MAX,
    RELAYS_OPEN_PER_MACHINE_MAX, ROUTE_ATTEMPTS_MAX, ROUTE_DEADLINE, SURVEY_AGAIN, SURVEY_INTERVAL, SURVEYED_AT_ONCE,
    WAY_MAX,
};
use crate::record_index::{Holder, Holders};
use crate::signer::SignMetrics;
use crate::signer::metrics::SIGNED;

/// All known peers.
pub trait Peers: Send + Sync + 'static {
    /// Every machine with an address that is not revoked, by data center.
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
    pub probe_interval: Duration,
    /// Most machines in a pod; none for the default, which depends on the number of data centers.
    pub pod_size: Option<usize>,
}

impl Default for RouterConfig {
    fn default() -> Self {
        Self {
            deadline: ROUTE_DEADLINE,
            attempt_timeout: ATTEMPT_TIMEOUT,
            probe_interval: PROBE_INTERVAL,
            pod_size: None,
        }
    }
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
    hedges: Hedges,
    owners: Owners,
    /// Requests that this node relays for the members of its pod.
    open_relays: Admission<MachineId>,
    counts: Metrics,
    /// Time of the next measurement for each data center without a connection.
    surveys: Mutex<HashMap<DataCenterId, Instant>>,
    random: AtomicU64,
    metrics: SignMetrics,
}

impl Router {
    /// Creates the router of the machine `me` in `data_center`; [`Router::run`] starts its measurements.
    pub fn new(
        config: RouterConfig,
        me: MachineId,
        data_center: DataCenterId,
        tls: Arc<Tls>,
        env: Env,
        peers: Arc<dyn Peers>,
        metrics: SignMetrics,
    ) -> Arc<Self> {
        let mut seed = [0; 8];
        // These random choices need no secrecy. Without random bytes all routers start with the same choices, which
        // does no harm.
        let _ = env.rng.fill(&mut seed);
        let pool = Pool::new(tls, env.net.clone(), me.clone());
        let random = AtomicU64::new(u64::from_le_bytes(seed));
        let (retries, latency, surveys) = (RetryBudget::new(env.clock.now()), Latency::default(), Mutex::default());
        Arc::new(Self {
            config,
            me,
            data_center,
            env,
            peers,
            pool,
            latency,
            retries,
            hedges: Hedges::default(),
            owners: Owners::default(),
            open_relays: Admission::new(RELAYS_OPEN_MAX, RELAYS_OPEN_PER_MACHINE_MAX),
            counts: Metrics::new(),
            surveys,
            random,
            metrics,
        })
    }

    /// Round trips to other data centers that this node measures itself, in microseconds, at least 1.
    pub fn round_trips(&self) -> BTreeMap<DataCenterId, u32> {
        let (peers, shared) = (self.peers.all_peers(), self.shared());
        let others = peers.data_centers.keys().filter(|name| **name != self.data_center && !shared.contains(*name));
        let measured = |name: &DataCenterId| Some((name.clone(), micros(self.latency.round_trip(name)?).max(1)));
        others.filter_map(measured).collect()
    }

    /// The machines that this node probes, in an order that differs from node to node.
    pub fn contacts(&self) -> Vec<(MachineId, Contact)> {
        let mut targets = self.pool.all();
        targets.sort_by_cached_key(|target| self.pool.draw(&target.machine));
        targets.iter().map(|target| (target.machine.clone(), target.contact())).collect()
    }

    /// Requests a signature from another machine, until `deadline` or the configured deadline.
    ///
    /// # Errors
    /// `NO_HOLDER` or `DEADLINE` with the attempts, or the rejection of a peer if no other machine could answer
    /// differently.
    pub async fn sign(
        &self,
        request: &SignRequest,
        holders: &Holders,
        deadline: Instant,
    ) -> Result<Signature, Rejection> {
        self.forward(request, holders, deadline, true).await
    }

    /// As [`Router::sign`], for a request whose time depends on a customer's key server. It would always be late, so it
    /// would use up the hedges of other zones, and make its data center look slow.
    ///
    /// # Errors
    /// As [`Router::sign`].
    pub async fn sign_unhedged(
        &self,
        request: &SignRequest,
        holders: &Holders,
        deadline: Instant,
    ) -> Result<Signature, Rejection> {
        self.forward(request, holders, deadline, false).await
    }

    async fn forward(
        &self,
        request: &SignRequest,
        holders: &Holders,
        deadline: Instant,
        may_hedge: bool,
    ) -> Result<Signature, Rejection> {
        let deadline = deadline.min(self.env.clock.now() + self.config.deadline);
        let order = self.order(holders);
        let forward = Forward { request, holders, order: &order, deadline };
        let (mut turn, mut tried) = (0, Vec::new());
        let mut last: Option<Rejection> = None;
        self.retries.earn(self.env.clock.now());
        while turn < ROUTE_ATTEMPTS_MAX {
            let now = self.env.clock.now();
            let Some(way) = self.next(&order, holders, turn, &tried).filter(|_| now < deadline) else { break };
            if let Some(rejection) = last.take().filter(|rejection| is_costly(rejection.code)) {
                // Retries are limited: none is used for a machine that is known to be down.
                if !way.is_usable {
                    break;
                }
                if !self.retries.take(now) {
                    self.counts.retries_withheld.increment(1);
                    return Err(Rejection { tried, ..rejection });
                }
            }
            let answer = match turn {
                0 if may_hedge => self.hedged(&forward, way).await,
                _ => self.ask(&forward, way, &tried).await.map_err(|rejection| vec![rejection]),
            };
            let rejections = match answer {
                Ok(signature) => return Ok(signature),
                Err(rejections) => rejections,
            };
            // A hedge is one of the attempts.
            turn += rejections.len();
            for mut rejection in rejections {
                let goes_on = may_retry(rejection.code, &tried);
                tried.append(&mut rejection.tried);
                if !goes_on {
                    return Err(Rejection { tried, ..rejection });
                }
                last = Some(rejection);
            }
        }
        let late = self.env.clock.now() >= deadline;
        let (code, message) = match (tried.is_empty(), late) {
            (_, true) => (RejectionCode::Deadline, "no machine that holds the key answered in time"),
            (true, false) => (RejectionCode::NoHolder, "no machine that holds the key is known here"),
            (false, false) => (RejectionCode::NoHolder, "no machine that holds the key signed"),
        };
        Err(Rejection { code, message: message.to_owned(), tried })
    }

    /// The next machine to try: one of the next data center and, after the last data center, another one of the first
    /// data centers. A machine that is known to be down is chosen only if all are down.
    fn next(&self, order: &[Ranked], holders: &Holders, turn: usize, tried: &[Attempt]) -> Option<Way> {
        let turns = (0..order.len()).map(|n| &order[(turn + n) % order.len()].data_center);
        let mut found = turns.filter_map(|name| self.way(holders, name, tried));
        let first = found.next()?;
        if first.is_usable {
            return Some(first);
        }
        Some(found.find(|way| way.is_usable).unwrap_or(first))
    }

    /// Time limit of an attempt: as configured, or longer if the round trips to the peer need it, but at most the
    /// remaining time.
    fn attempt_limit(&self, is_connected: bool, round_trip: Duration, left: Duration) -> AttemptLimit {
        let trips = if is_connected { ATTEMPT_ROUND_TRIPS } else { COLD_ROUND_TRIPS };
        let full = self.config.attempt_timeout.max(round_trip * trips);
        AttemptLimit { timeout: left.min(full), is_full: left >= full }
    }

    async fn attempt(
        &self,
        target: &Target,
        request: &SignRequest,
        left: Duration,
        requester: Option<&MachineId>,
    ) -> (Result<Signature, Rejection>, Duration) {
        let round_trip = self.latency.round_trip(&target.data_center).unwrap_or_default();
        let attempt_limit = self.attempt_limit(target.is_connected(), round_trip, left);
        // An answer after our time limit is useless. So the peer gets this limit, less the round trip.
        let budget = attempt_limit.timeout.saturating_sub(round_trip.min(WAY_MAX)).max(Duration::from_millis(1));
        let mut request = SignRequest { budget, ..request.clone() };
        let source = requester.map_or("", MachineId::as_str);
        let span = self.metrics.tracer.child("attempt", Kind::Client, &mut request.traceparent, source);
        let message = match requester {
            Some(requester) => relayed(request, Hop::Requester(requester.to_string())),
            None => request.into(),
        };
        let attempted = target.attempt(message, attempt_limit, &*self.env.clock).await;
        let result = attempted.answer.as_ref().map_or_else(|rejection| rejection.word(), |_| SIGNED);
        count(ATTEMPTS, result).increment(1);
        span.end(if attempted.answer.is_ok() { Ok(result) } else { Err(result) });
        let code = attempted.answer.as_ref().err().map(|rejection| rejection.code);
        // Neither a failed connection nor a visitor's short time limit measures the distance.
        // Nor does the time of a customer's key server.
        let is_own = !attempted.answer.as_ref().is_ok_and(|signature| !signature.key_server.is_empty());
        if is_own && matches!(code, None | Some(RejectionCode::Deadline)) && attempted.verdict != Verdict::Nothing {
            self.latency.requested(&target.data_center, attempted.took, self.env.clock.now());
        }
        if code == Some(RejectionCode::NotPermitted) {
            tracing::warn!(peer = %target.machine, "a machine that should hold a key refused to sign");
        }
        if attempted.ejected {
            self.counts.ejections.increment(1);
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
            self.show_connections();
            for target in self.pool.all() {
                // Each probe has its own task, so that a machine that does not answer delays no other.
                tokio::spawn(self.clone().probe(target));
            }
            let share = f64::from(u32::try_from(self.draw() >> 32).unwrap_or(0)) / f64::from(u32::MAX);
            let pause = self.config.probe_interval.mul_f64(0.75 + 0.5 * share);
            let Some(()) = shutdown.run_or_stop(tokio::time::sleep(pause)).await else { return };
        }
    }

    /// Updates the connections to match the record index.
    fn refresh(&self, peers: &Holders) {
        let pod = self.refresh_pod(peers);
        self.pool.refresh(peers, &self.near(peers), &pod, &self.shared(), self.env.clock.now());
        self.hedges.retain(|data_center| peers.data_centers.contains_key(data_center));
        self.latency.retain(|data_center| peers.data_centers.contains_key(data_center));
        self.surveys.lock().retain(|data_center, _| peers.data_centers.contains_key(data_center));
    }

    /// Sets the gauges of the connections and the pod.
    fn show_connections(&self) {
        let (mut local, mut remote, mut second) = (0.0, 0.0, 0.0);
        for target in self.pool.all().iter().filter(|target| target.open_connections() > 0) {
            *(if target.data_center == self.data_center { &mut local } else { &mut remote }) += 1.0;
            second += f64::from(target.open_connections() > 1);
        }
        self.counts.connections_local.set(local);
        self.counts.connections_remote.set(remote);
        self.counts.connections_second.set(second);
        self.counts.pod_machines.set(self.owners.pod.load().members().len().max(1) as f64);
    }

    /// Data centers by distance, twice as many as are connected. Data centers that were not measured yet are included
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

    /// Measures some data centers without a connection or owner, so that their order is right when one is needed.
    fn survey(self: &Arc<Self>, peers: &Holders) {
        let now = self.env.clock.now();
        let connected: HashSet<DataCenterId> =
            self.pool.all().into_iter().map(|target| target.data_center.clone()).chain(self.shared()).collect();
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
            surveys.insert(name.clone(), now + SURVEY_INTERVAL);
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
            Probed::Answered(took, routes) => {
                self.counts.probes_answered.increment(1);
                self.latency.probed(&target.data_center, took, self.env.clock.now());
                self.learn(&target.machine, Some((took, routes)));
            }
            Probed::Failed => {
                self.counts.probes_failed.increment(1);
                self.learn(&target.machine, None);
            }
            Probed::UnderWay => {}
        }
    }

    /// A uniformly distributed random number, not secret: SplitMix64.
    fn draw(&self) -> u64 {
        split_mix(self.random.fetch_add(SPLIT_MIX_STEP, Ordering::Relaxed))
    }
}

/// Does another attempt after this rejection count against the retry budget?
const fn is_costly(code: RejectionCode) -> bool {
    matches!(code, RejectionCode::Overloaded | RejectionCode::Deadline | RejectionCode::NoHolder)
}

/// May a request go to another machine after this rejection? `tried` are the earlier rejections.
fn may_retry(code: RejectionCode, tried: &[Attempt]) -> bool {
    let is_repeated = tried.iter().any(|attempt| attempt.code() == code);
    another_may_differ(code) && !(matches!(code, RejectionCode::Overloaded | RejectionCode::KeyServer) && is_repeated)
}

/// Could another machine answer differently?
const fn another_may_differ(code: RejectionCode) -> bool {
    match code {
        RejectionCode::NoHolder
        | RejectionCode::Deadline
        | RejectionCode::Overloaded
        | RejectionCode::UnknownCertificate
        | RejectionCode::Stale
        | RejectionCode::KeyServer
        | RejectionCode::NotPermitted => true,
        RejectionCode::Unspecified | RejectionCode::BadScheme | RejectionCode::Malformed | RejectionCode::Internal => {
            false
        }
    }
}
