//! Connections to other machines: those of the nearest data centers are kept, others are made on demand.
//!
//! Invariant: every data center can be reached at any time. The number of connected machines is limited, and a new one
//! replaces the one that has had no request for the longest time. In each data center a node uses few machines, and
//! each node uses different ones (rendezvous hashing), so that a large system does not fill a small data center with
//! connections. A connection is for one machine by name and accepts no other; if it stalls, the machine's other
//! connection is used.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::limits::MESSAGE_BYTES_MAX;
use cinnabar_edge_api::proto::peer_client::PeerClient;
use cinnabar_edge_api::proto::{ProbeRequest, ProbeResponse, Route, SignRequest, Signature};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::{Clock, Net, Role, Tls};
use metrics::{Histogram, histogram};
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::breaker::Breaker;
use super::metrics::FORWARD_SECONDS;
use super::pod::{NameHash, Pod};
use crate::limits::{
    CONNECTION_LOADED, CONNECTIONS_PER_MACHINE, DIRECT_IDLE, NEAR_DATA_CENTERS, PROBE_FAILURES, PROBE_TIMEOUT,
    TARGET_IDLE, TARGETS_MAX, TARGETS_PER_DATA_CENTER, TARGETS_PROBED_MAX,
};
use crate::record_index::{Holder, Holders};

/// One connection with its stream.
struct Connection {
    client: EdgeClient,
    channel: Channel,
    /// Each open request holds a clone.
    pending: Arc<()>,
    answered: AtomicU64,
    stalled: AtomicBool,
    /// Has it received an answer, and not failed since?
    open: AtomicBool,
}

/// A connected machine.
#[derive(derive_more::Debug)]
#[debug("Target({}, {}, {})", self.machine, self.data_center, self.address)]
pub struct Target {
    /// The machine.
    pub machine: MachineId,
    /// Its data center.
    pub data_center: DataCenterId,
    address: String,
    connections: [Connection; CONNECTIONS_PER_MACHINE],
    breaker: Mutex<Breaker>,
    probes_failed: AtomicU32,
    signs: AtomicBool,
    probing: AtomicBool,
    /// Time of the last request; none if there were only probes.
    asked: Mutex<Option<Instant>>,
    seconds: Histogram,
}

/// Releases the trial slot of the breaker if the request is cancelled.
struct TrialGuard<'a> {
    target: &'a Target,
    looked: bool,
    now: Instant,
    settled: bool,
}

impl Drop for TrialGuard<'_> {
    fn drop(&mut self) {
        if !self.settled {
            self.target.breaker.lock().abandoned(self.looked, self.now);
        }
    }
}

/// Time limit of an attempt.
#[derive(Debug, Clone, Copy)]
pub struct AttemptLimit {
    /// The time limit.
    pub timeout: Duration,
    /// Does silence for this time mean that the peer has failed? Not if a visitor left very little time.
    pub is_full: bool,
}

/// Conclusion from an attempt about the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It answers, even if with a rejection. A machine that reports a missed deadline is overloaded, not broken.
    Answers,
    /// It does not answer, or has an internal error.
    Fault,
    /// No conclusion: the time was too short.
    Nothing,
}

impl Verdict {
    /// `answer` is none if the attempt timed out.
    fn new(answer: Option<Result<(), RejectionCode>>, is_full: bool) -> Self {
        match answer {
            None if is_full => Self::Fault,
            None => Self::Nothing,
            // No machine sends `NO_HOLDER`: the connection failed.
            Some(Err(RejectionCode::NoHolder | RejectionCode::Internal)) => Self::Fault,
            Some(_) => Self::Answers,
        }
    }
}

/// Conclusion from the probes of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// It answers, and signs for other machines.
    Signs,
    /// It answers, but signs for no other machine: its data is too old.
    Refuses,
    /// Its last probes failed.
    Unreachable,
    /// No conclusion yet.
    Unknown,
}

/// Result of an attempt.
pub struct Attempted {
    /// The answer.
    pub answer: Result<Signature, Rejection>,
    /// Its duration.
    pub took: Duration,
    /// The conclusion about the machine.
    pub verdict: Verdict,
    /// Was the machine ejected after this attempt?
    pub ejected: bool,
}

impl Target {
    fn was_asked(&self, now: Instant, within: Duration) -> bool {
        self.asked.lock().is_some_and(|asked| now.saturating_duration_since(asked) < within)
    }

    /// Number of open requests.
    pub fn pending(&self) -> usize {
        self.connections.iter().map(Connection::pending).sum()
    }

    /// Number of open connections.
    pub fn open_connections(&self) -> usize {
        self.connections.iter().filter(|connection| connection.open.load(Ordering::Relaxed)).count()
    }

    /// Does it accept requests, as far as is known?
    pub fn is_usable(&self, now: Instant) -> bool {
        self.is_reachable() && self.signs.load(Ordering::Relaxed) && self.breaker.lock().is_usable(now)
    }

    /// Is a connection open, so that the next request needs no handshake?
    pub fn is_connected(&self) -> bool {
        self.connection().open.load(Ordering::Relaxed)
    }

    /// The conclusion from its probes.
    pub fn contact(&self) -> Contact {
        match () {
            () if !self.is_reachable() => Contact::Unreachable,
            () if !self.signs.load(Ordering::Relaxed) => Contact::Refuses,
            () if self.open_connections() > 0 => Contact::Signs,
            () => Contact::Unknown,
        }
    }

    fn is_reachable(&self) -> bool {
        self.probes_failed.load(Ordering::Relaxed) < PROBE_FAILURES
    }

    /// The first connection that works and is not loaded. The next one is opened only when it is needed, since the
    /// number of connections to the peer's port is limited.
    fn connection(&self) -> &Connection {
        let [first, rest @ ..] = &self.connections;
        let burden = |of: &Connection| (of.stalled.load(Ordering::Relaxed), of.pending() / CONNECTION_LOADED);
        rest.iter().fold(first, |best, other| if burden(other) < burden(best) { other } else { best })
    }

    /// Requests a signature from the machine.
    pub async fn attempt(&self, request: SignRequest, attempt_limit: AttemptLimit, clock: &dyn Clock) -> Attempted {
        let start = clock.now();
        *self.asked.lock() = Some(start);
        let looked = self.breaker.lock().enter(start);
        let mut entered = TrialGuard { target: self, looked, now: start, settled: false };
        let connection = self.connection();
        let _pending = connection.pending.clone();
        let answered = connection.answered.load(Ordering::Relaxed);
        let answer = tokio::time::timeout(attempt_limit.timeout, connection.client.sign_message(request)).await.ok();
        let now = clock.now();
        let took = now.saturating_duration_since(start);
        self.seconds.record(took.as_secs_f64());
        let code = answer.as_ref().map(|answer| answer.as_ref().map(drop).map_err(|rejection| rejection.code));
        // A rejection with an attempt is an owner's report about a holder.
        let is_report = matches!(&answer, Some(Err(rejection)) if !rejection.tried.is_empty());
        let verdict = if is_report { Verdict::Answers } else { Verdict::new(code, attempt_limit.is_full) };
        let ejected = match verdict {
            Verdict::Answers => {
                connection.answered.fetch_add(1, Ordering::Relaxed);
                connection.stalled.store(false, Ordering::Relaxed);
                connection.open.store(true, Ordering::Relaxed);
                self.breaker.lock().succeeded();
                false
            }
            Verdict::Fault => {
                if connection.answered.load(Ordering::Relaxed) == answered {
                    connection.stalled.store(true, Ordering::Relaxed);
                    connection.open.store(false, Ordering::Relaxed);
                }
                self.breaker.lock().failed(looked, now)
            }
            Verdict::Nothing => false,
        };
        // If a trial has no conclusion, the next request is the trial.
        entered.settled = verdict != Verdict::Nothing;
        let silent = || {
            Rejection::new(RejectionCode::Deadline, format!("no answer in {} ms", attempt_limit.timeout.as_millis()))
        };
        Attempted { answer: answer.unwrap_or_else(|| Err(silent())), took, verdict, ejected }
    }

    /// Measures every connection that is open or needed, and opens its stream. Returns the shortest round trip.
    /// `expected` is the known round trip: a much longer time is measured again, since it may include the handshake of
    /// a new connection.
    pub async fn probe(&self, expected: Option<Duration>, clock: &dyn Clock) -> Probed {
        if self.probing.swap(true, Ordering::AcqRel) {
            return Probed::UnderWay;
        }
        let [first, rest @ ..] = &self.connections;
        let needed = first.stalled.load(Ordering::Relaxed);
        let (open, closed): (Vec<_>, Vec<_>) = rest.iter().partition(|other| other.open.load(Ordering::Relaxed));
        let mut answered = Connection::fastest(&[vec![first], open].concat(), expected, clock).await;
        if answered.is_none() {
            self.probes_failed.fetch_add(1, Ordering::Relaxed);
            // Only now: otherwise every restart of a peer would leave two connections to it.
            if needed {
                answered = Connection::fastest(&closed, expected, clock).await;
            }
        }
        self.probing.store(false, Ordering::Release);
        match answered {
            Some((took, ProbeResponse { signs, routes })) => {
                self.signs.store(signs, Ordering::Relaxed);
                if self.probes_failed.swap(0, Ordering::Relaxed) >= PROBE_FAILURES {
                    self.breaker.lock().came_back(clock.now());
                }
                Probed::Answered(took, routes)
            }
            None => Probed::Failed,
        }
    }
}

/// Result of a probe.
#[derive(Debug, Clone, PartialEq)]
pub enum Probed {
    /// The round trip, and the routes of a member of the pod.
    Answered(Duration, Vec<Route>),
    /// Nothing answered.
    Failed,
    /// Another probe is in progress.
    UnderWay,
}

impl Connection {
    fn new(channel: Channel) -> Self {
        Self {
            client: EdgeClient::over(channel.clone()),
            channel,
            pending: Arc::new(()),
            answered: AtomicU64::new(0),
            stalled: AtomicBool::new(false),
            open: AtomicBool::new(false),
        }
    }

    fn pending(&self) -> usize {
        Arc::strong_count(&self.pending) - 1
    }

    /// Probes these connections at once; returns the fastest answer.
    async fn fastest(
        connections: &[&Self],
        expected: Option<Duration>,
        clock: &dyn Clock,
    ) -> Option<(Duration, ProbeResponse)> {
        let probes: Vec<_> = connections.iter().map(|connection| connection.probe(expected, clock)).collect();
        futures::future::join_all(probes).await.into_iter().flatten().min_by_key(|(took, _)| *took)
    }

    async fn probe(&self, expected: Option<Duration>, clock: &dyn Clock) -> Option<(Duration, ProbeResponse)> {
        let (first, answer) = self.once(clock).await?;
        // The stream is opened here, if it is new or broken, so that the next request does not have to wait for it.
        let opened = tokio::time::timeout(PROBE_TIMEOUT, self.client.open()).await;
        self.stalled.store(false, Ordering::Relaxed);
        self.open.store(matches!(opened, Ok(Ok(()))), Ordering::Relaxed);
        let took = match expected {
            Some(expected) if first <= expected * 3 / 2 => first,
            _ => self.once(clock).await.map_or(first, |(second, _)| first.min(second)),
        };
        Some((took, answer))
    }

    async fn once(&self, clock: &dyn Clock) -> Option<(Duration, ProbeResponse)> {
        let mut client = PeerClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let start = clock.now();
        let answer = tokio::time::timeout(PROBE_TIMEOUT, client.probe(ProbeRequest {})).await;
        let took = clock.now().saturating_duration_since(start);
        match answer {
            Ok(Ok(answer)) => Some((took, answer.into_inner())),
            Ok(Err(_)) | Err(_) => {
                self.stalled.store(true, Ordering::Relaxed);
                self.open.store(false, Ordering::Relaxed);
                None
            }
        }
    }
}

/// Connections to other machines.
pub struct Pool {
    tls: Arc<Tls>,
    net: Arc<dyn Net>,
    me: MachineId,
    targets: RwLock<HashMap<MachineId, Arc<Target>>>,
}

impl Pool {
    /// An empty pool, whose connections use these certificates.
    pub fn new(tls: Arc<Tls>, net: Arc<dyn Net>, me: MachineId) -> Self {
        Self { tls, net, me, targets: RwLock::default() }
    }

    /// A machine, if it is connected.
    pub fn get(&self, holder: &Holder) -> Option<Arc<Target>> {
        let found = self.targets.read().get(&holder.machine).cloned();
        found.filter(|target| target.address == holder.address)
    }

    /// All connected machines.
    pub fn all(&self) -> Vec<Arc<Target>> {
        self.targets.read().values().cloned().collect()
    }

    /// A machine, which is connected if necessary; none if its name is invalid. If the maximum number of machines is
    /// reached, the one that has had no request for the longest time is removed; its open requests continue.
    pub fn connect(&self, data_center: &DataCenterId, holder: &Holder) -> Option<Arc<Target>> {
        if let Some(found) = self.get(holder) {
            return Some(found);
        }
        let target = Arc::new(Target {
            machine: holder.machine.clone(),
            data_center: data_center.clone(),
            address: holder.address.clone(),
            connections: [self.connection(holder)?, self.connection(holder)?],
            breaker: Mutex::default(),
            probes_failed: AtomicU32::new(0),
            signs: AtomicBool::new(true),
            probing: AtomicBool::new(false),
            asked: Mutex::default(),
            seconds: histogram!(FORWARD_SECONDS, "to_data_center" => data_center.as_str().to_owned()),
        });
        let mut targets = self.targets.write();
        if targets.len() >= TARGETS_MAX && !targets.contains_key(&holder.machine) {
            let oldest = targets.values().min_by_key(|target| *target.asked.lock());
            if let Some(oldest) = oldest.map(|target| target.machine.clone()) {
                targets.remove(&oldest);
            }
        }
        targets.insert(holder.machine.clone(), target.clone());
        Some(target)
    }

    fn connection(&self, holder: &Holder) -> Option<Connection> {
        let name = holder.machine.as_str().parse().ok()?;
        Some(Connection::new(self.tls.channel(&holder.address, &[Role::Edge], Some(name), self.net.clone())))
    }

    /// The round trip to a machine, over a temporary connection.
    pub async fn measure(&self, holder: &Holder, clock: &dyn Clock) -> Option<Duration> {
        let connection = self.connection(holder)?;
        // The first time includes the handshakes.
        connection.once(clock).await?;
        connection.once(clock).await.map(|(took, _)| took)
    }

    /// Drops machines that have left, moved, or are no longer needed. Connects some machines in the nearest data
    /// centers and in those that had requests recently. `near` are data centers by distance: the first
    /// [`NEAR_DATA_CENTERS`] are connected, and existing connections to the others are kept, so that a small change of
    /// a distance changes nothing. The members of the pod are connected, too; `shared` are the data centers that are
    /// left to them.
    pub fn refresh(
        &self,
        peers: &Holders,
        near: &[DataCenterId],
        pod: &Pod,
        shared: &BTreeSet<DataCenterId>,
        now: Instant,
    ) {
        let was_asked = |target: &Target| {
            target.was_asked(now, if shared.contains(&target.data_center) { DIRECT_IDLE } else { TARGET_IDLE })
        };
        let asked: HashSet<DataCenterId> = {
            let targets = self.targets.read();
            let asked = targets.values().filter(|target| was_asked(target));
            asked.map(|target| target.data_center.clone()).collect()
        };
        let mut wanted: HashMap<&MachineId, (&DataCenterId, &Holder, bool)> = HashMap::new();
        let mut known: HashMap<&MachineId, &str> = HashMap::new();
        for (data_center, machines) in &peers.data_centers {
            known.extend(machines.iter().map(|holder| (&holder.machine, holder.address.as_str())));
            let rank = near.iter().position(|near| near == data_center).filter(|_| !shared.contains(data_center));
            let connects = asked.contains(data_center) || rank.is_some_and(|rank| rank < NEAR_DATA_CENTERS);
            if connects || rank.is_some() {
                wanted.extend(self.drawn(machines).map(|holder| (&holder.machine, (data_center, holder, connects))));
            }
            if pod.members().first().is_some_and(|member| machines.contains(member)) {
                let members = machines.iter().filter(|holder| holder.machine != self.me && pod.has(&holder.machine));
                wanted.extend(members.map(|holder| (&holder.machine, (data_center, holder, true))));
            }
        }
        self.targets.write().retain(|machine, target| {
            let is_there = known.get(machine).is_some_and(|address| *address == target.address);
            is_there && (wanted.contains_key(machine) || was_asked(target) || target.pending() > 0)
        });
        for (data_center, holder, _) in wanted.into_values().filter(|(_, _, connects)| *connects) {
            self.connect(data_center, holder);
        }
    }

    /// The machines of a data center that this node uses: the first ones in its own order, and more of them while some
    /// cannot be reached.
    fn drawn<'a>(&self, machines: &'a [Holder]) -> impl Iterator<Item = &'a Holder> {
        let mut drawn: Vec<&Holder> = machines.iter().filter(|holder| holder.machine != self.me).collect();
        drawn.sort_by_cached_key(|holder| self.draw(&holder.machine));
        drawn.truncate(TARGETS_PROBED_MAX);
        let reachable = |holder: &Holder| self.get(holder).is_none_or(|target| target.is_reachable());
        let mut found = 0;
        let enough = drawn.iter().position(|holder| {
            found += usize::from(reachable(holder));
            found == TARGETS_PER_DATA_CENTER
        });
        drawn.truncate(enough.map_or(drawn.len(), |last| last + 1));
        drawn.into_iter()
    }

    /// A machine's position in this node's own order.
    pub fn draw(&self, machine: &MachineId) -> u64 {
        NameHash::of(self.me.as_str()).draw(NameHash::of(machine.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_real_timeouts_and_broken_connections_count_as_faults() {
        use RejectionCode::{Deadline, Internal, NoHolder, NotPermitted, Overloaded};
        assert_eq!(Verdict::new(None, true), Verdict::Fault);
        assert_eq!(Verdict::new(None, false), Verdict::Nothing, "a visitor left it no time");
        for is_full in [true, false] {
            for code in [NoHolder, Internal] {
                assert_eq!(Verdict::new(Some(Err(code)), is_full), Verdict::Fault, "{code:?}");
            }
            // A deadline that the peer reports means overload.
            for answer in [Ok(()), Err(Deadline), Err(Overloaded), Err(NotPermitted)] {
                assert_eq!(Verdict::new(Some(answer), is_full), Verdict::Answers, "{answer:?}");
            }
        }
    }
}
