//! Rate limits for signatures: for each peer, and for all peers together by zone and by key.
//!
//! Invariant: the number of counts is limited. Only requests of peers are counted, not those of this machine. For a
//! zone that an operator throttles, both are counted. A peer can use the whole rate of a zone or key, but only the part
//! that other peers within their shares leave.

use std::hash::Hash;
use std::sync::Arc;

use cinnabar_authority_api::{CertId, MachineId, ZoneId};
use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::rates::{Limiter, LimiterClock, Rate, VariableLimiter};

use crate::limits::{
    COUNTED_MAX, KEY_PER_SECOND, PEER_PER_SECOND, PEER_SHARES, REJECTIONS_LOGGED_PER_SECOND, RELAYS_PER_SECOND,
    THROTTLES_MAX, ZONE_PER_SECOND, ZONE_WARNINGS_PER_SECOND,
};

/// Signatures per second; those of a whole second may be requested at once. 0 allows none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignRates {
    /// For one peer.
    pub peer_per_second: u32,
    /// For one zone, for all peers together.
    pub zone_per_second: u32,
    /// For one key, for all peers together.
    pub key_per_second: u32,
}

impl Default for SignRates {
    fn default() -> Self {
        Self { peer_per_second: PEER_PER_SECOND, zone_per_second: ZONE_PER_SECOND, key_per_second: KEY_PER_SECOND }
    }
}

/// A limit per second for each peer, zone or key.
pub(crate) fn per_second<K: Hash + Eq + Clone>(limit: u32, clock: &LimiterClock) -> Limiter<K> {
    Limiter::new(Rate::per_second(limit), COUNTED_MAX, clock)
}

/// Counts a request; the rejection names the limit as `what`.
pub(crate) fn take<K: Hash + Eq + Clone>(limiter: &Limiter<K>, what: &str, key: &K) -> Result<(), Rejection> {
    limiter.take(key).map_err(|_| exceeded(limiter.rate(), what))
}

/// The same for a peer that may be above its share: it then leaves the reserve to the others.
fn take_shared<K: Hash + Eq + Clone>(
    limiter: &Limiter<K>,
    what: &str,
    key: &K,
    in_share: bool,
) -> Result<(), Rejection> {
    let taken = if in_share { limiter.take(key) } else { limiter.take_above_reserve(key) };
    taken.map_err(|_| exceeded(limiter.rate(), what))
}

fn exceeded(rate: Rate, what: &str) -> Rejection {
    Rejection::new(RejectionCode::Overloaded, format!("{what} limit for peers: {} signatures a second", rate.burst))
}

/// Rate limits for signatures.
#[derive(derive_more::Debug)]
#[debug("Rates")]
pub struct Rates {
    peers: Limiter<MachineId>,
    relays: Limiter<MachineId>,
    zones: Limiter<ZoneId>,
    keys: Limiter<(ZoneId, CertId)>,
    shares: Limiter<(MachineId, ZoneId)>,
    rejections: Limiter<MachineId>,
    warnings: Limiter<ZoneId>,
    throttled: VariableLimiter<ZoneId>,
}

impl Rates {
    /// Starts all counts; `clock` measures the time.
    pub fn new(rates: SignRates, clock: Arc<dyn cinnabar_runtime::Clock>) -> Self {
        let clock = LimiterClock::new(clock);
        Self {
            peers: per_second(rates.peer_per_second, &clock),
            relays: per_second(RELAYS_PER_SECOND, &clock),
            zones: per_second(rates.zone_per_second, &clock),
            keys: per_second(rates.key_per_second, &clock),
            shares: per_second(rates.key_per_second.div_ceil(PEER_SHARES), &clock),
            rejections: per_second(REJECTIONS_LOGGED_PER_SECOND, &clock),
            warnings: per_second(ZONE_WARNINGS_PER_SECOND, &clock),
            throttled: VariableLimiter::new(THROTTLES_MAX, &clock),
        }
    }

    /// Counts a request for a signature in a throttled zone with this limit per second.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub fn take_throttled(&self, zone: &ZoneId, per_second: u32) -> Result<(), Rejection> {
        self.throttled.take(zone, Rate::per_second(per_second)).map_err(|_| {
            let message = format!("an operator limits zone {zone} to {per_second} signatures a second on each machine");
            let rejection = Rejection::new(RejectionCode::Overloaded, message);
            self.warn(zone, &rejection);
            rejection
        })
    }

    /// Counts a request of a peer.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub fn take_peer(&self, peer: &MachineId) -> Result<(), Rejection> {
        take(&self.peers, "peer", peer)
    }

    /// Counts a request that a peer wants relayed.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub fn take_relay(&self, peer: &MachineId) -> Result<(), Rejection> {
        take(&self.relays, "relay", peer)
    }

    /// May one more rejection of this peer be logged?
    pub fn may_log_rejection(&self, peer: &MachineId) -> bool {
        self.rejections.take(peer).is_ok()
    }

    /// Counts a peer's permitted request for a signature with this key.
    ///
    /// # Errors
    /// `OVERLOADED`.
    pub fn take_key(&self, peer: &MachineId, zone: &ZoneId, certificate: &CertId) -> Result<(), Rejection> {
        let in_share = self.shares.take(&(peer.clone(), zone.clone())).is_ok();
        let taken = take_shared(&self.zones, "zone", zone, in_share)
            .and_then(|()| take_shared(&self.keys, "key", &(zone.clone(), certificate.clone()), in_share));
        taken.inspect_err(|rejection| self.warn(zone, rejection))
    }

    /// Names the zone in the log if the rejection is `OVERLOADED`.
    pub(crate) fn warn(&self, zone: &ZoneId, rejection: &Rejection) {
        if rejection.code == RejectionCode::Overloaded && self.may_warn(zone) {
            tracing::warn!(%zone, reason = %rejection.message, "a zone reached its rate limit");
        }
    }

    /// May another warning about this zone be logged?
    fn may_warn(&self, zone: &ZoneId) -> bool {
        self.warnings.take(zone).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cinnabar_runtime::env::SystemClock;

    use super::*;

    fn take(rates: &Rates, peer: &MachineId, zone: &ZoneId, key: &CertId) -> Result<(), Rejection> {
        rates.take_peer(peer)?;
        rates.take_key(peer, zone, key)
    }

    #[tokio::test(start_paused = true)]
    async fn a_throttle_holds_for_its_zone_and_follows_the_operator() {
        let rates = Rates::new(SignRates::default(), Arc::new(SystemClock));
        let (shop, other) = ("shop".parse().unwrap(), "other".parse().unwrap());
        let taken = |zone, per_second| (0..100).filter(|_| rates.take_throttled(zone, per_second).is_ok()).count();
        assert_eq!((taken(&shop, 5), taken(&shop, 5), taken(&other, 7)), (5, 0, 7));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(taken(&shop, 5), 5);
        assert_eq!((taken(&shop, 20), taken(&shop, 0)), (20, 0), "another number begins at once");
    }

    #[tokio::test(start_paused = true)]
    async fn a_zone_that_uses_up_its_signatures_is_named_once_a_second() {
        let rates = Rates::new(SignRates { zone_per_second: 5, ..SignRates::default() }, Arc::new(SystemClock));
        let [shop, throttled, quiet] = ["shop", "throttled", "quiet"].map(|zone| zone.parse::<ZoneId>().unwrap());
        let key = "0123456789abcdef0123456789abcdef".parse().unwrap();
        assert_eq!((0..100).filter(|_| rates.take_key(&"a".parse().unwrap(), &shop, &key).is_ok()).count(), 5);
        assert!(rates.take_throttled(&throttled, 0).is_err());
        assert_eq!([&shop, &throttled, &quiet].map(|zone| rates.may_warn(zone)), [false, false, true]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(rates.may_warn(&shop));
    }

    #[tokio::test(start_paused = true)]
    async fn greedy_peers_get_only_the_rate_that_the_others_leave() {
        let rates = SignRates { zone_per_second: 2000, key_per_second: 1000, ..SignRates::default() };
        let rates = Rates::new(rates, Arc::new(SystemClock));
        let (zone, key) = ("shop".parse::<ZoneId>().unwrap(), "1".repeat(32).parse::<CertId>().unwrap());
        let taken = |peer: &str, count: usize| {
            let peer = peer.parse::<MachineId>().unwrap();
            (0..count).filter(|_| rates.take_key(&peer, &zone, &key).is_ok()).count()
        };
        assert_eq!(taken("greedy", 3000), 750, "a quarter of the burst is the reserve");
        let (mut greedy, mut modest) = (0, 0);
        for _ in 0..100 {
            tokio::time::advance(Duration::from_millis(10)).await;
            greedy += taken("greedy", 100);
            modest += taken("modest", 1);
        }
        // The greedy peer has not yet made up for the last request of the other.
        assert_eq!((greedy, modest), (901, 100));
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_are_logged_up_to_a_bound_for_each_peer() {
        let rates = Rates::new(SignRates::default(), Arc::new(SystemClock));
        let (one, other) = ("a".parse().unwrap(), "b".parse().unwrap());
        let logged = (0..1000).filter(|_| rates.may_log_rejection(&one)).count();
        assert_eq!(logged, usize::try_from(REJECTIONS_LOGGED_PER_SECOND).unwrap());
        assert!(rates.may_log_rejection(&other));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(rates.may_log_rejection(&one));
    }

    #[tokio::test(start_paused = true)]
    async fn peers_zones_and_keys_have_separate_limits_per_second() {
        let rates = SignRates { peer_per_second: 3, zone_per_second: 4, key_per_second: 2 };
        let rates = Rates::new(rates, Arc::new(SystemClock));
        let peer = |name: &str| name.parse::<MachineId>().unwrap();
        let zone = |name: &str| name.parse::<ZoneId>().unwrap();
        let key = |digit: char| digit.to_string().repeat(32).parse::<CertId>().unwrap();
        let refused = |peer: &MachineId, at: &ZoneId, by: &CertId| {
            let rejection = take(&rates, peer, at, by).unwrap_err();
            assert_eq!(rejection.code, RejectionCode::Overloaded);
            rejection.message
        };
        for _ in 0..2 {
            take(&rates, &peer("a"), &zone("shop"), &key('1')).unwrap();
        }
        assert!(refused(&peer("b"), &zone("shop"), &key('1')).contains("key"));
        take(&rates, &peer("a"), &zone("other"), &key('2')).unwrap();
        take(&rates, &peer("d"), &zone("shop"), &key('2')).unwrap();
        assert!(refused(&peer("a"), &zone("other"), &key('3')).contains("peer"));
        // The request that was refused because of its key was also counted for the zone.
        assert!(refused(&peer("c"), &zone("shop"), &key('2')).contains("zone"));
        take(&rates, &peer("c"), &zone("other"), &key('3')).unwrap();
        tokio::time::advance(Duration::from_millis(600)).await;
        take(&rates, &peer("a"), &zone("shop"), &key('1')).unwrap();
        let none = Rates::new(SignRates { peer_per_second: 0, ..SignRates::default() }, Arc::new(SystemClock));
        assert!(take(&none, &peer("a"), &zone("shop"), &key('1')).is_err());
    }
}
