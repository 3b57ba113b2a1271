//! Admission of local connections: a limit for each user and one for all, and idle connections make way.
//!
//! Flow: a server takes a [`Slot`] for each connection, and closes the connection when the slot is evicted. A
//! connection is idle unless it has a [`Busy`] guard, such as that of a watch. At a limit the user with the most
//! connections loses one: the one that has been idle longest, or a busy one if none is idle.
//! Invariant: a user never loses a connection to a user who has as many. Root and this process's user are outside the
//! total: they are always admitted, and lose connections only to themselves.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::admission::Full;
use crate::users::is_privileged;

/// At most one log line about reached limits in this time; the counters see all of them.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Limits of [`Slots`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotLimits {
    /// Connections of all users, except root and this process's user.
    pub total_max: usize,
    /// Connections of one user.
    pub per_user_max: usize,
}

/// Metrics of [`Slots`].
#[derive(Debug, Clone)]
pub struct SlotMetrics {
    /// Open connections.
    pub open: Gauge,
    /// Connections that were closed for a newer one.
    pub evicted: Counter,
    /// Connections that were not admitted.
    pub refused: Counter,
}

/// The open connections of one or more sockets. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Slots(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: SlotLimits,
    metrics: SlotMetrics,
    /// Numbers the uses of all connections.
    uses: AtomicU64,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    users: HashMap<u32, Vec<Arc<Usage>>>,
    logged: Option<Instant>,
}

#[derive(Debug)]
struct Usage {
    user: u32,
    last_use: AtomicU64,
    busy: AtomicUsize,
    evicted: CancellationToken,
}

/// The permit of one connection. Dropping it makes room.
#[derive(Debug)]
pub struct Slot {
    shared: Arc<Shared>,
    usage: Arc<Usage>,
}

/// A request, watch or subscription in progress: its connection is not idle.
#[derive(Debug)]
pub struct Busy(Arc<Slot>);

impl Slots {
    /// Nothing is open yet.
    #[must_use]
    pub fn new(limits: SlotLimits, metrics: SlotMetrics) -> Self {
        Self(Arc::new(Shared { limits, metrics, uses: AtomicU64::new(0), open: Mutex::default() }))
    }

    /// A slot for a new connection of this user; at a limit, another one is evicted.
    ///
    /// # Errors
    /// [`Full`] if no user has more connections than this one, and all of this user's are busy.
    pub fn admit(&self, user: u32) -> Result<Arc<Slot>, Full> {
        let Shared { limits, metrics, uses, open } = &*self.0;
        let mut open = open.lock();
        if let Some(full) = open.limit_reached(user, *limits) {
            let victim = open.victim(user, full);
            open.log(user, full, victim.as_deref());
            let Some(victim) = victim else {
                metrics.refused.increment(1);
                return Err(full);
            };
            open.remove(&victim);
            victim.evicted.cancel();
            metrics.evicted.increment(1);
        }
        let last_use = AtomicU64::new(uses.fetch_add(1, Relaxed));
        let usage = Arc::new(Usage { user, last_use, busy: AtomicUsize::new(0), evicted: CancellationToken::new() });
        open.users.entry(user).or_default().push(usage.clone());
        metrics.open.increment(1.0);
        Ok(Arc::new(Slot { shared: self.0.clone(), usage }))
    }
}

impl Open {
    fn count(&self, user: u32) -> usize {
        self.users.get(&user).map_or(0, Vec::len)
    }

    /// The connections that count towards the total, by user.
    fn counted(&self) -> impl Iterator<Item = &Vec<Arc<Usage>>> {
        self.users.iter().filter(|(user, _)| !is_privileged(**user)).map(|(_, all)| all)
    }

    fn limit_reached(&self, user: u32, limits: SlotLimits) -> Option<Full> {
        if self.count(user) >= limits.per_user_max {
            return Some(Full::Source);
        }
        (!is_privileged(user) && self.counted().map(Vec::len).sum::<usize>() >= limits.total_max).then_some(Full::Total)
    }

    /// The connection that makes way for a new one of this user.
    fn victim(&self, user: u32, full: Full) -> Option<Arc<Usage>> {
        let own = self.count(user);
        let candidates = self.users.values().flat_map(|all| all.iter().map(move |usage| (all.len(), usage)));
        let candidates = candidates.map(|(count, usage)| (count, usage.busy.load(Relaxed) > 0, usage));
        let candidates = candidates.filter(|(count, is_busy, usage)| {
            if usage.user == user {
                return !*is_busy || is_privileged(user);
            }
            // With a difference of one, two users would end each other's watches in turn.
            full == Full::Total && *count > own + usize::from(*is_busy) && !is_privileged(usage.user)
        });
        let first =
            candidates.min_by_key(|(count, is_busy, usage)| (Reverse(*count), *is_busy, usage.last_use.load(Relaxed)));
        first.map(|(_, _, usage)| usage.clone())
    }

    fn remove(&mut self, usage: &Arc<Usage>) {
        let Some(all) = self.users.get_mut(&usage.user) else { return };
        all.retain(|other| !Arc::ptr_eq(other, usage));
        if all.is_empty() {
            self.users.remove(&usage.user);
        }
    }

    fn log(&mut self, user: u32, full: Full, victim: Option<&Usage>) {
        let now = Instant::now();
        if self.logged.is_some_and(|last| now.duration_since(last) < LOG_INTERVAL) {
            return;
        }
        self.logged = Some(now);
        let limit = if full == Full::Source { "connections_per_user_max" } else { "connections_max" };
        match victim {
            Some(victim) => tracing::warn!(user = victim.user, limit, "too many local connections: closed one"),
            None => tracing::warn!(user, limit, "too many local connections: refused one"),
        }
    }
}

impl Slot {
    /// Notes a use of the connection: it is now the last of the idle ones to be evicted. Takes no lock.
    pub fn touch(&self) {
        self.usage.last_use.store(self.shared.uses.fetch_add(1, Relaxed), Relaxed);
    }

    /// Marks the connection as busy until the guard is dropped.
    #[must_use]
    pub fn busy(self: &Arc<Self>) -> Busy {
        self.usage.busy.fetch_add(1, Relaxed);
        self.touch();
        Busy(self.clone())
    }

    /// Completes when the connection must be closed.
    pub fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.usage.evicted.clone().cancelled_owned()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.shared.open.lock().remove(&self.usage);
        self.shared.metrics.open.decrement(1.0);
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.touch();
        self.0.usage.busy.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users that no test runs as.
    const USERS: [u32; 3] = [3_000_001, 3_000_002, 3_000_003];

    fn slots(total_max: usize, per_user_max: usize) -> Slots {
        let metrics = SlotMetrics { open: Gauge::noop(), evicted: Counter::noop(), refused: Counter::noop() };
        Slots::new(SlotLimits { total_max, per_user_max }, metrics)
    }

    fn evicted<const N: usize>(slots: &[Arc<Slot>; N]) -> [bool; N] {
        slots.each_ref().map(|slot| slot.usage.evicted.is_cancelled())
    }

    #[test]
    fn a_user_at_the_limit_loses_the_longest_idle_connection_and_no_watch() {
        let slots = slots(9, 3);
        let held = [USERS[0]; 3].map(|user| slots.admit(user).unwrap());
        let _watch = held[0].busy();
        held[2].touch();
        held[1].touch();
        let new = slots.admit(USERS[0]).unwrap();
        assert_eq!(evicted(&held), [false, false, true]);
        let watches = (held[1].busy(), new.busy());
        assert_eq!(slots.admit(USERS[0]).unwrap_err(), Full::Source);
        drop(watches);
        assert!(slots.admit(USERS[0]).is_ok());
    }

    #[test]
    fn two_users_with_busy_connections_lock_out_nobody() {
        let ([first, second, reader], slots) = (USERS, slots(6, 3));
        let held = [first, first, first, second, second, second].map(|user| slots.admit(user).unwrap());
        let _watches = held.each_ref().map(Slot::busy);
        let idle = [reader; 2].map(|user| slots.admit(user).unwrap());
        assert_eq!(evicted(&held), [true, false, false, true, false, false]);
        assert_eq!(slots.admit(first).unwrap_err(), Full::Total);
        assert_eq!(evicted(&idle), [false; 2]);
    }

    #[test]
    fn root_is_always_admitted_at_the_cost_of_no_other_user() {
        let slots = slots(1, 2);
        let held = [USERS[0], 0, 0].map(|user| slots.admit(user).unwrap());
        let watches = held.each_ref().map(Slot::busy);
        let new = slots.admit(0).unwrap();
        assert_eq!(evicted(&held), [false, true, false]);
        assert_eq!(slots.admit(USERS[1]).unwrap_err(), Full::Total);
        drop((held, watches, new));
        assert!(slots.0.open.lock().users.is_empty());
    }
}
