//! Bytes of writes in flight: a bound on all of them together, and a share for each caller.
//!
//! Flow: a server takes a [`Hold`] before it proposes a write and keeps it until the write is answered, even if the
//! caller disconnects: the bytes stay in memory until then.
//! Invariant: nobody waits for room, and no caller has more than its share.

use std::collections::HashMap;
use std::sync::Arc;

use cinnabar_runtime::Identity;
use cinnabar_runtime::admission::Full;
use parking_lot::Mutex;

use crate::limits::WRITE_OVERHEAD_BYTES;

/// Limit on the bytes of all writes in flight.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    total_max: usize,
    per_caller_max: usize,
    held: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    callers: HashMap<Identity, usize>,
}

/// Room reserved for one write, released on drop.
#[derive(Debug)]
pub struct Hold {
    shared: Arc<Shared>,
    caller: Identity,
    bytes: usize,
}

impl Budget {
    /// Creates a budget of `total_max` bytes in all and `per_caller_max` bytes for each caller.
    pub fn new(total_max: usize, per_caller_max: usize) -> Self {
        Self(Arc::new(Shared { total_max, per_caller_max, held: Mutex::default() }))
    }

    /// Reserves room for a write of `bytes`, if there is any. Each write counts [`WRITE_OVERHEAD_BYTES`] more.
    ///
    /// # Errors
    /// [`Full`] names the bound that was reached.
    pub fn try_hold(&self, caller: &Identity, bytes: usize) -> Result<Hold, Full> {
        let bytes = bytes.saturating_add(WRITE_OVERHEAD_BYTES);
        let mut held = self.0.held.lock();
        let of_caller = held.callers.get(caller).copied().unwrap_or(0);
        if of_caller.saturating_add(bytes) > self.0.per_caller_max {
            return Err(Full::Source);
        }
        if held.total.saturating_add(bytes) > self.0.total_max {
            return Err(Full::Total);
        }
        held.total += bytes;
        held.callers.insert(caller.clone(), of_caller + bytes);
        Ok(Hold { shared: self.0.clone(), caller: caller.clone(), bytes })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut held = self.shared.held.lock();
        held.total -= self.bytes;
        if let Some(bytes) = held.callers.get_mut(&self.caller) {
            *bytes -= self.bytes;
            if *bytes == 0 {
                held.callers.remove(&self.caller);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> Identity {
        format!("spiffe://prod/authority/{name}").parse().unwrap()
    }

    #[test]
    fn one_caller_cannot_take_the_share_of_others_and_all_together_keep_the_total() {
        let write = 10 * WRITE_OVERHEAD_BYTES;
        let budget = Budget::new(3 * write, 2 * write);
        let hold = |caller| budget.try_hold(&named(caller), write - WRITE_OVERHEAD_BYTES);
        let (first, second) = (hold("a").unwrap(), hold("a").unwrap());
        assert_eq!(hold("a").unwrap_err(), Full::Source);
        let other = hold("b").unwrap();
        assert_eq!(hold("b").unwrap_err(), Full::Total);
        drop(first);
        assert!(hold("a").is_ok());
        drop(other);
        assert_eq!(budget.try_hold(&named("b"), usize::MAX).unwrap_err(), Full::Source);
        drop(second);
        let held = budget.0.held.lock();
        assert!(held.total == 0 && held.callers.is_empty(), "nothing is kept of callers that left: {held:?}");
    }

    #[test]
    fn small_writes_have_a_bound_too() {
        let budget = Budget::new(100 * WRITE_OVERHEAD_BYTES, 10 * WRITE_OVERHEAD_BYTES);
        let holds: Vec<_> = (0..11).map(|_| budget.try_hold(&named("a"), 0)).collect();
        assert_eq!(holds.iter().filter(|hold| hold.is_ok()).count(), 10);
    }
}
