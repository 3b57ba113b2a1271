//! The lease in the store whose holder is the leader of the authorities.
//!
//! Flow: the leader writes the lease again every `RENEW_AFTER`. Another authority takes it when it has seen no write
//! for `EXPIRED_AFTER`, or at once if it has more system secret keys open: a rotation needs them. Each write is a
//! compare-and-swap, and each process measures only with its own clock.
//! Invariant: the lease avoids duplicate work; safety does not depend on it. A takeover may overlap by a second, and
//! every write of a leader is conditional on the records that it has read. Layout: `docs/formats.md#lease`.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::{Client, ClientError, Condition, Key, Op, WriteOutcome};
use cinnabar_runtime::{Clock, codec};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::digest::sha256;

const KEY: &str = "lease/authority";
const FORMAT: u8 = 1;
const VALUE_BYTES_MAX: usize = 64;
/// Interval between two reads of the lease.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Age of its last write at which the leader writes again.
const RENEW_AFTER: Duration = Duration::from_secs(3);
/// Age of its last write at which the leader stops to lead.
const HELD_FOR: Duration = Duration::from_secs(8);
/// Time without a write after which another authority takes the lease.
const EXPIRED_AFTER: Duration = Duration::from_secs(9);
const _: () = assert!(2 * RENEW_AFTER.as_secs() < HELD_FOR.as_secs() && HELD_FOR.as_secs() < EXPIRED_AFTER.as_secs());
/// Interval at which waiting tasks check whether they lead.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    /// SHA-256 of the process's name.
    process: [u8; 32],
    /// Generations in use whose secret keys are open there.
    open: u32,
}

#[derive(Default)]
struct State {
    /// Log index of the newest write that was seen, and the time at which it was first seen.
    seen: Option<(u64, Instant)>,
    /// Start of this process's write, if that is the newest one.
    written: Option<Instant>,
}

/// This process's view of the lease.
pub struct Lease {
    process: [u8; 32],
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

impl Lease {
    pub(super) fn new(process: &str, clock: Arc<dyn Clock>) -> Self {
        Self { process: sha256(process.as_bytes()), clock, state: Mutex::default() }
    }

    pub(super) fn is_held(&self) -> bool {
        self.state.lock().written.is_some_and(|written| self.clock.now().duration_since(written) < HELD_FOR)
    }

    pub(super) async fn until(&self, is_held: bool) {
        while self.is_held() != is_held {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Reads the lease, and renews or takes it if that is due. `open` is the number of generations in use whose secret
    /// keys are open here. Call it every [`POLL_INTERVAL`].
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn look(&self, client: &Client, open: u32) -> Result<(), ClientError> {
        let found = client.get(Client::get_request(KEY)).await?;
        let holder = codec::decode::<Holder, VALUE_BYTES_MAX>("lease", FORMAT, &found.value).ok();
        let (us, now) = (Holder { process: self.process, open }, self.clock.now());
        if !self.is_due(found.mod_index, holder, us, now) {
            return Ok(());
        }
        let key = Key::new(KEY.as_bytes().to_vec()).expect("it is short");
        let unchanged = Condition { key: key.clone(), mod_index: found.mod_index };
        let put = Op::Put { key, value: codec::encode(FORMAT, &us).into() };
        if let WriteOutcome::Written { index } = client.write(vec![unchanged], vec![put]).await? {
            *self.state.lock() = State { seen: Some((index, now)), written: Some(now) };
        }
        Ok(())
    }

    /// Notes the write at `index`. Should this process write the lease now?
    fn is_due(&self, index: u64, holder: Option<Holder>, us: Holder, now: Instant) -> bool {
        let mut state = self.state.lock();
        let since = match state.seen {
            Some((seen, since)) if seen == index => since,
            // A voter that lags behind. After a restore, in contrast, the indexes stay lower.
            Some((seen, since)) if seen > index && now.duration_since(since) < EXPIRED_AFTER => return false,
            _ => {
                state.written = state.written.filter(|_| holder.is_some_and(|holder| holder.process == us.process));
                state.seen.insert((index, now)).1
            }
        };
        match holder {
            None => true,
            Some(holder) if holder.process == us.process => {
                holder != us || state.written.is_none_or(|written| now.duration_since(written) >= RENEW_AFTER)
            }
            Some(holder) => us.open > holder.open || now.duration_since(since) >= EXPIRED_AFTER,
        }
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::Env;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_taken_only_from_a_silent_or_sealed_leader() {
        let lease = Lease::new("standby", Env::system().clock);
        let (us, leader) = (Holder { process: lease.process, open: 1 }, Holder { process: [0; 32], open: 1 });
        let is_due = |index, holder| lease.is_due(index, Some(holder), us, Instant::now());
        for index in 1..10 {
            assert!(!is_due(index, leader));
            sleep(EXPIRED_AFTER - POLL_INTERVAL).await;
            assert!(!is_due(index, leader));
        }
        sleep(POLL_INTERVAL).await;
        assert!(is_due(9, leader), "it is silent");
        assert!(is_due(10, Holder { open: 0, ..leader }), "it is sealed");
        *lease.state.lock() = State { seen: Some((11, Instant::now())), written: Some(Instant::now()) };
        assert!(!is_due(10, leader) && lease.is_held(), "a voter that lags behind changes nothing");
        assert!(!is_due(12, leader) && !lease.is_held(), "another authority has taken it");
    }
}
