//! The leader's admission of namespaces' commands: rights, rate, JSON Schema, and a fair share of the log.
//!
//! Flow: a command waits in one queue of its namespace until the rate allows it, is checked against the schema, and
//! waits for room among the entries in flight. Writes outside of namespaces do not pass here.
//! Invariant: nothing here is replicated; a new leader starts with empty queues. Quotas and rights are decided again
//! when the entry is applied.

mod schema;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::ClientId;
use cinnabar_kv_api::limits::BATCH_OPS_MAX;
use cinnabar_kv_api::namespace::{Action, Edit, NamespaceCommand, Rejection, Settings};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Clock, NodeName, Role};
use metrics::Histogram;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;

pub use self::schema::Schema;
use crate::limits::{RATE_WAIT_MS_MAX, SERVICE_CLIENTS_MAX, SERVICE_CLIENTS_MS};
use crate::local::Local;
use crate::raft::{RaftProblem, Voter};
use crate::state::namespace::Namespace;
use crate::state::{self, Outcome};

/// The code of a refusal that only asks the caller to wait.
pub const RATE_LIMITED: &str = "rate-limited";
/// Time by which writers may be ahead of their rate without waiting.
const BURST: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_millis(RATE_WAIT_MS_MAX);
/// Share of a second that a service's command without edits costs.
const STEP_COST: Duration = Duration::from_millis(10);
/// Weight of a full batch: an entry weighs 1 for each key, or for each KiB if that is more. A queue has this much in
/// flight; all large entries together twice as much, and all small ones too.
const WEIGHT_MAX: usize = BATCH_OPS_MAX;
/// Weight up to which an entry does not wait behind the large ones of other namespaces.
const SMALL_WEIGHT_MAX: usize = 16;

/// Reason why a command has no outcome.
#[derive(Debug)]
pub enum Refusal {
    /// Raft did not commit it; another voter may lead.
    Raft(RaftProblem),
    /// It was not proposed.
    Gate(Status),
}

/// The leader's queues of all namespaces.
pub struct Gate {
    clock: Arc<dyn Clock>,
    throttled: Histogram,
    /// The last term in which this leader has applied the entries of its predecessors.
    term: AtomicU64,
    limiters: Mutex<BTreeMap<NodeName, Arc<Limiter>>>,
    clients: Mutex<Clients>,
    small: Semaphore,
    large: Semaphore,
}

/// The queues of one namespace, for as long as its settings stay the same.
#[derive(Default)]
struct Limiter {
    configured: u64,
    schema: OnceLock<Result<Schema, Status>>,
    /// Arrival of the last load of an open publish, also of one that was refused.
    loaded: Mutex<Option<Instant>>,
    writes: Queue,
    loads: Queue,
    steps: Queue,
    operators: Queue,
}

struct Queue {
    rate: Mutex<Rate>,
    /// Locked by the first command in the queue; the others get it in the order of their arrival.
    head: tokio::sync::Mutex<()>,
    in_flight: Semaphore,
}

impl Default for Queue {
    fn default() -> Self {
        Self { rate: Mutex::default(), head: tokio::sync::Mutex::new(()), in_flight: Semaphore::new(WEIGHT_MAX) }
    }
}

/// The time until which the accepted commands have used up a rate.
#[derive(Default)]
struct Rate(Option<Instant>);

impl Rate {
    /// Counts a command and returns its wait; none if that is too long. Its cost delays only the commands after it.
    fn take(&mut self, now: Instant, cost: Duration) -> Option<Duration> {
        let used = self.0.map_or(now, |used| used.max(now));
        let wait = used.duration_since(now).saturating_sub(BURST);
        (wait <= WAIT_MAX).then(|| {
            self.0 = Some(used + cost);
            wait
        })
    }
}

/// The client ids that each service has used in the current period. Each takes, or renews, one of the store's sessions.
#[derive(Default)]
struct Clients {
    since: Option<Instant>,
    used: HashMap<NodeName, BTreeSet<ClientId>>,
}

impl Clients {
    fn admit(&mut self, service: &NodeName, client: ClientId, now: Instant) -> bool {
        if self.since.is_none_or(|since| now >= since + Duration::from_millis(SERVICE_CLIENTS_MS)) {
            *self = Self { since: Some(now), used: HashMap::new() };
        }
        let used = self.used.entry(service.clone()).or_default();
        used.contains(&client) || used.len() < SERVICE_CLIENTS_MAX && used.insert(client)
    }
}

impl Gate {
    /// Creates a gate that records the waits for a rate in `throttled`.
    pub fn new(clock: Arc<dyn Clock>, throttled: Histogram) -> Self {
        Self {
            clock,
            throttled,
            term: AtomicU64::new(0),
            limiters: Mutex::default(),
            clients: Mutex::default(),
            small: Semaphore::new(2 * WEIGHT_MAX),
            large: Semaphore::new(2 * WEIGHT_MAX),
        }
    }

    /// Proposes a command, encoded as `payload`, once its namespace's limits allow it. A rejection that did not enter
    /// the log has the index 0.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn propose(
        &self,
        voter: &Voter,
        local: &Local,
        command: &NamespaceCommand,
        payload: Bytes,
    ) -> Result<Outcome, Refusal> {
        let is_service = command.author.role == Role::Service;
        if !is_service && command.edits().is_empty() {
            return voter.propose(payload).await.map_err(Refusal::Raft);
        }
        let term = voter.leading_term().ok_or_else(|| Refusal::Raft(RaftProblem::NotLeader(voter.leader())))?;
        // A new leader, or a deposed one, may not know the newest settings.
        if self.term.load(Ordering::Acquire) != term || writable(local, command).is_err() {
            voter.read_index().await.map_err(Refusal::Raft)?;
            self.term.store(term, Ordering::Release);
        }
        let space = match writable(local, command) {
            Ok(space) => space,
            Err(why) => return Ok(Outcome::Refused { index: 0, rejection: state::Rejection::Namespace(why) }),
        };
        let (limiter, now) = (self.limiter(local, &space), self.clock.now());
        let open = space.status.open.as_ref();
        let loaded = open.filter(|open| {
            matches!(command.action, Action::Load { publish, .. } if publish == open.began.index)
                && open.author == command.author
        });
        if loaded.is_some() {
            *limiter.loaded.lock() = Some(now);
        }
        let is_rollback = loaded.is_some_and(|open| open.rollback_to != 0);
        let queue = match command.action {
            _ if !is_service => &limiter.operators,
            Action::Write { .. } => &limiter.writes,
            Action::Load { .. } => &limiter.loads,
            _ => &limiter.steps,
        };
        let wait = if is_rollback && !is_service { Duration::ZERO } else { self.count(queue, &space, command, now)? };
        let deadline = now + wait + WAIT_MAX;
        let busy = |_| limited(&space, "has more writes waiting than the leader commits in time");
        let head = timeout_at(deadline, queue.head.lock()).await.map_err(busy)?;
        if self.clock.now() < now + wait {
            sleep_until(now + wait).await;
        }
        if is_service && matches!(command.action, Action::Write { .. } | Action::Begin { .. }) {
            let behind = |_| limited(&space, "has more than twice its history_bytes, and is being trimmed");
            timeout_at(deadline, trimmed(local, &space.name)).await.map_err(behind)?;
        }
        if !is_rollback {
            self.check_schema(local, command).await.map_err(Refusal::Gate)?;
        }
        let weight = weight(command);
        let shared = if weight <= SMALL_WEIGHT_MAX { &self.small } else { &self.large };
        let _own = timeout_at(deadline, queue.in_flight.acquire_many(weight as u32)).await.map_err(busy)?;
        let _shared = timeout_at(deadline, shared.acquire_many(weight as u32)).await.map_err(busy)?;
        drop(head);
        voter.propose(payload).await.map_err(Refusal::Raft)
    }

    /// The last time at which the author of a namespace's open publish tried to load it.
    pub fn last_load(&self, name: &NodeName) -> Option<Instant> {
        self.limiters.lock().get(name).and_then(|limiter| *limiter.loaded.lock())
    }

    /// Counts a command against its author's client ids and its queue's rate; returns its wait.
    fn count(
        &self,
        queue: &Queue,
        space: &Namespace,
        command: &NamespaceCommand,
        now: Instant,
    ) -> Result<Duration, Refusal> {
        let (author, settings) = (&command.author, &space.settings);
        let session = command.session.filter(|_| author.role == Role::Service);
        if session.is_some_and(|session| !self.clients.lock().admit(&author.name, session.client, now)) {
            let seconds = SERVICE_CLIENTS_MS / 1000;
            let problem = format!("allows a service {SERVICE_CLIENTS_MAX} client ids in {seconds} s: reuse a client");
            return Err(limited(space, &problem));
        }
        let wait = queue.rate.lock().take(now, cost(command, settings)).ok_or_else(|| {
            let (records, bytes) = (settings.records_per_second, settings.bytes_per_second);
            limited(space, &format!("is over its records_per_second ({records}) or bytes_per_second ({bytes})"))
        })?;
        if !wait.is_zero() {
            self.throttled.record(wait.as_secs_f64());
        }
        Ok(wait)
    }

    fn limiter(&self, local: &Local, space: &Namespace) -> Arc<Limiter> {
        let (mut limiters, configured) = (self.limiters.lock(), space.status.configured);
        if let Some(limiter) = limiters.get(&space.name).filter(|limiter| limiter.configured == configured) {
            return limiter.clone();
        }
        let (limiter, namespaces) = (Arc::new(Limiter { configured, ..Limiter::default() }), local.view().namespaces());
        limiters.retain(|name, _| namespaces.named(name).is_some());
        limiters.insert(space.name.clone(), limiter.clone());
        limiter
    }

    /// Checks new values against the schema that the namespace has now, after the command's wait.
    async fn check_schema(&self, local: &Local, command: &NamespaceCommand) -> Result<(), Status> {
        let Ok(space) = writable(local, command) else { return Ok(()) };
        if space.settings.schema.is_empty() || command.edits().is_empty() {
            return Ok(());
        }
        let (limiter, edits) = (self.limiter(local, &space), command.edits().to_vec());
        let checked = blocking(move || {
            let schema = limiter.schema.get_or_init(|| Schema::compile(&space.settings.schema));
            schema.as_ref().map_err(Status::clone)?.check(&space.name, &edits)
        });
        checked.await.map_err(|error| Status::internal(error.to_string()))?
    }
}

fn writable(local: &Local, command: &NamespaceCommand) -> Result<Arc<Namespace>, Rejection> {
    let space = local.state().namespaces().named(&command.name).cloned().ok_or(Rejection::Missing)?;
    if space.is_writer(&command.author) { Ok(space) } else { Err(Rejection::Denied) }
}

/// Waits until trimming has caught up. The loads of an open publish cannot be trimmed.
async fn trimmed(local: &Local, name: &NodeName) {
    loop {
        let space = local.state().namespaces().named(name).cloned();
        let space = space.filter(|space| space.status.open.is_none());
        if space.is_none_or(|space| space.status.history_bytes / 2 <= space.settings.history_bytes) {
            return;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// The conditions of a command, and the bytes of all its keys and values.
fn size(command: &NamespaceCommand) -> (usize, usize) {
    let conditions: &[(Bytes, u64)] = match &command.action {
        Action::Write { conditions, .. } => conditions,
        _ => &[],
    };
    let keys: usize = conditions.iter().map(|(key, _)| key.len()).sum();
    (conditions.len(), keys + command.edits().iter().map(Edit::bytes).sum::<usize>())
}

fn weight(command: &NamespaceCommand) -> usize {
    let (conditions, bytes) = size(command);
    (command.edits().len() + conditions).max(bytes / 1024).clamp(1, WEIGHT_MAX)
}

/// The time for which a command uses up its namespace's rate.
fn cost(command: &NamespaceCommand, settings: &Settings) -> Duration {
    let time = |count: usize, per_second: u64| Duration::from_nanos(count as u64 * 1_000_000_000 / per_second.max(1));
    match command.edits().len() {
        0 => STEP_COST,
        records => time(records, settings.records_per_second).max(time(size(command).1, settings.bytes_per_second)),
    }
}

fn limited(space: &Namespace, problem: &str) -> Refusal {
    let message = format!("{RATE_LIMITED}: namespace {} {problem}; try again later", space.name);
    Refusal::Gate(Status::resource_exhausted(message))
}

#[cfg(test)]
mod tests {
    use cinnabar_kv_api::limits::SESSIONS_MAX;

    use super::*;

    #[tokio::test]
    async fn writes_wait_for_their_rate_and_a_refused_one_costs_nothing() {
        let (mut rate, now, second) = (Rate::default(), Instant::now(), Duration::from_secs(1));
        let waits: Vec<_> = (0..7).map(|_| rate.take(now, second).map(|wait| wait.as_secs())).collect();
        assert_eq!(waits, [Some(0), Some(0), Some(1), Some(2), Some(3), None, None]);
        assert_eq!(rate.take(now + second, second), Some(WAIT_MAX));
        let later = now + 100 * second;
        assert_eq!(rate.take(later, 60 * second), Some(Duration::ZERO), "a large batch passes");
        assert_eq!(rate.take(later, second), None, "idle time is not saved up");
    }

    #[tokio::test]
    async fn a_service_cannot_use_all_sessions_within_30_seconds() {
        let (mut clients, start) = (Clients::default(), Instant::now());
        let [greedy, other] = ["greedy", "other"].map(|name| name.parse::<NodeName>().unwrap());
        let id = |n: u64| ClientId(u128::from(n).to_le_bytes());
        let admitted = (0..30_000).filter(|n| clients.admit(&greedy, id(*n), start + Duration::from_millis(*n)));
        assert!(admitted.count() + SERVICE_CLIENTS_MAX < SESSIONS_MAX);
        let now = start + Duration::from_millis(29_999);
        assert!(clients.admit(&greedy, id(20_000), now) && clients.admit(&other, id(1), now));
    }
}
