//! Admission: bounds on open connections, requests or streams, in total and per source.
//!
//! Flow: a server takes a [`Permit`] for everything that it accepts and drops it at the end. [`Admission::try_admit`]
//! refuses when the source or the total is at its bound; use it where the caller can get an error. [`Admission::admit`]
//! never refuses: it revokes the source's oldest permit, or else the oldest of all. Use it while waiting for an unknown
//! peer's bytes, where the oldest is the least likely to be honest. The holder of a revoked permit must stop
//! ([`Permit::revoked`]). [`Permit::renew`] makes a permit the youngest again: if holders renew at each sign of life,
//! silent ones are revoked first.
//! Invariant: no caller waits for a permit, and no source has more than its share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The source of a connection: an IPv4 address, or the /64 network of an IPv6 address, which one host can fill at will.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Source(IpAddr);

impl From<IpAddr> for Source {
    fn from(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
            address @ IpAddr::V4(_) => address,
        })
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            IpAddr::V4(address) => address.fmt(f),
            IpAddr::V6(network) => write!(f, "{network}/64"),
        }
    }
}

/// The bound that was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    /// This source has its share.
    #[error("too many at once from this source")]
    Source,
    /// All sources together have reached the total.
    #[error("too many at once")]
    Total,
}

/// A bound on the number of open things. `K` is the source: a [`Source`], a certificate's identity, a customer's zone.
#[derive(derive_more::Debug)]
#[debug("Admission {{ total_max: {}, per_source_max: {} }}", self.0.total_max, self.0.per_source_max)]
pub struct Admission<K>(Arc<Shared<K>>);

impl<K> Clone for Admission<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

struct Shared<K> {
    total_max: usize,
    per_source_max: usize,
    open: Mutex<Open<K>>,
}

/// Permits by age; numbers only grow.
struct Open<K> {
    next: u64,
    permits: BTreeMap<u64, (K, CancellationToken)>,
    sources: HashMap<K, BTreeSet<u64>>,
}

/// Permission for one connection, request or stream. Dropping it makes room.
#[derive(derive_more::Debug)]
#[debug("Permit {{ number: {number:?}, .. }}")]
pub struct Permit<K: Eq + Hash> {
    shared: Arc<Shared<K>>,
    /// Changed under the lock of `shared` only.
    number: AtomicU64,
    revoked: CancellationToken,
}

impl<K: Clone + Eq + Hash> Admission<K> {
    /// Allows at most `total_max` permits at once, and `per_source_max` for one source. Both are at least 1.
    #[must_use]
    pub fn new(total_max: usize, per_source_max: usize) -> Self {
        let open = Open { next: 0, permits: BTreeMap::new(), sources: HashMap::new() };
        Self(Arc::new(Shared {
            total_max: total_max.max(1),
            per_source_max: per_source_max.max(1),
            open: Mutex::new(open),
        }))
    }

    /// A permit, if there is room.
    ///
    /// # Errors
    /// [`Full`] names the bound that was reached.
    pub fn try_admit(&self, source: K) -> Result<Permit<K>, Full> {
        let mut open = self.0.open.lock();
        if open.of(&source) >= self.0.per_source_max {
            return Err(Full::Source);
        }
        if open.permits.len() >= self.0.total_max {
            return Err(Full::Total);
        }
        Ok(self.issue(&mut open, source))
    }

    /// As [`Admission::try_admit`], but a source gets no permit while it has as many as are free. So each greedy source
    /// leaves at least half of the room that it found.
    ///
    /// # Errors
    /// [`Full`] names the bound that was reached.
    pub fn try_admit_fairly(&self, source: K) -> Result<Permit<K>, Full> {
        let mut open = self.0.open.lock();
        let (held, free) = (open.of(&source), self.0.total_max.saturating_sub(open.permits.len()));
        if held >= free.min(self.0.per_source_max) {
            return Err(if held == 0 { Full::Total } else { Full::Source });
        }
        Ok(self.issue(&mut open, source))
    }

    /// A permit in any case. Without room, the source's own oldest permit is revoked, or else the oldest of all.
    #[must_use]
    pub fn admit(&self, source: K) -> Permit<K> {
        let mut open = self.0.open.lock();
        if open.of(&source) >= self.0.per_source_max {
            let oldest = open.sources.get(&source).and_then(BTreeSet::first).copied();
            open.revoke(oldest);
        } else if open.permits.len() >= self.0.total_max {
            let oldest = open.permits.keys().next().copied();
            open.revoke(oldest);
        }
        self.issue(&mut open, source)
    }

    /// Revokes the oldest permit of all, to free another scarce resource that its holder uses. False if there is none.
    pub fn revoke_oldest(&self) -> bool {
        let mut open = self.0.open.lock();
        let oldest = open.permits.keys().next().copied();
        open.revoke(oldest);
        oldest.is_some()
    }

    /// Permits in use.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.open.lock().permits.len()
    }

    /// Is no permit in use?
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn issue(&self, open: &mut Open<K>, source: K) -> Permit<K> {
        let revoked = CancellationToken::new();
        let number = AtomicU64::new(open.insert(source, revoked.clone()));
        Permit { shared: Arc::clone(&self.0), number, revoked }
    }
}

impl<K: Clone + Eq + Hash> Open<K> {
    fn insert(&mut self, source: K, revoked: CancellationToken) -> u64 {
        let number = self.next;
        self.next += 1;
        self.sources.entry(source.clone()).or_default().insert(number);
        self.permits.insert(number, (source, revoked));
        number
    }
}

impl<K: Eq + Hash> Open<K> {
    fn of(&self, source: &K) -> usize {
        self.sources.get(source).map_or(0, BTreeSet::len)
    }

    fn revoke(&mut self, number: Option<u64>) {
        if let Some((_, revoked)) = number.and_then(|number| self.remove(number)) {
            revoked.cancel();
        }
    }

    fn remove(&mut self, number: u64) -> Option<(K, CancellationToken)> {
        let (source, revoked) = self.permits.remove(&number)?;
        if let Some(numbers) = self.sources.get_mut(&source) {
            numbers.remove(&number);
            if numbers.is_empty() {
                self.sources.remove(&source);
            }
        }
        Some((source, revoked))
    }
}

impl<K: Clone + Eq + Hash> Permit<K> {
    /// Makes this the youngest permit. A revoked one stays revoked.
    pub fn renew(&self) {
        let mut open = self.shared.open.lock();
        if let Some((source, revoked)) = open.remove(self.number.load(Ordering::Relaxed)) {
            self.number.store(open.insert(source, revoked), Ordering::Relaxed);
        }
    }
}

impl<K: Eq + Hash> Permit<K> {
    /// Waits until the permit is revoked in favour of a newer one; for ever if it never is.
    pub async fn revoked(&self) {
        self.revoked.cancelled().await;
    }
}

impl<K: Eq + Hash> Drop for Permit<K> {
    fn drop(&mut self) {
        self.shared.open.lock().remove(self.number.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn is_revoked(permit: &Permit<u8>) -> bool {
        permit.revoked().now_or_never().is_some()
    }

    #[test]
    fn one_source_cannot_take_the_share_of_others() {
        let admission = Admission::new(3, 2);
        let (_first, second) = (admission.try_admit(1).unwrap(), admission.try_admit(1).unwrap());
        assert_eq!(admission.try_admit(1).unwrap_err(), Full::Source);
        let _other = admission.try_admit(2).unwrap();
        assert_eq!(admission.try_admit(3).unwrap_err(), Full::Total);
        drop(second);
        assert!(admission.try_admit(1).is_ok(), "a dropped permit makes room for its source and for all");
        assert_eq!(admission.len(), 2);
    }

    #[test]
    fn a_newcomer_replaces_the_oldest_of_its_source_and_else_the_oldest_of_all() {
        let admission = Admission::new(3, 2);
        let (other, first, second) = (admission.admit(2), admission.admit(1), admission.admit(1));
        let third = admission.admit(1);
        assert!(is_revoked(&first) && !is_revoked(&second) && !is_revoked(&third) && !is_revoked(&other));
        let newcomer = admission.admit(3);
        assert!(is_revoked(&other) && !is_revoked(&second) && !is_revoked(&newcomer));
        drop((first, other));
        assert_eq!(admission.len(), 3, "a revoked permit frees its room once");
        drop((second, third, newcomer));
        assert!(
            admission.is_empty() && admission.0.open.lock().sources.is_empty(),
            "nothing is kept of sources that left"
        );
    }

    #[test]
    fn active_connections_outlast_silent_ones() {
        let admission = Admission::new(3, 3);
        let (busy, silent, late) = (admission.admit(1), admission.admit(2), admission.admit(3));
        busy.renew();
        let newcomer = admission.admit(4);
        assert!(is_revoked(&silent) && !is_revoked(&busy) && !is_revoked(&late));
        silent.renew();
        assert_eq!(admission.len(), 3, "a revoked permit does not come back");
        assert!(admission.revoke_oldest() && is_revoked(&late) && !is_revoked(&busy));
        drop((busy, silent, late, newcomer));
        assert!(admission.is_empty() && !admission.revoke_oldest());
    }

    #[test]
    fn an_ipv6_source_is_its_network_and_a_mapped_address_its_ipv4_address() {
        let source = |text: &str| Source::from(text.parse::<IpAddr>().unwrap());
        assert_eq!(source("2001:db8:1:2:3::4"), source("2001:db8:1:2:ffff::1"));
        assert_ne!(source("2001:db8:1:2::1"), source("2001:db8:1:3::1"));
        assert_eq!(source("::ffff:192.0.2.1"), source("192.0.2.1"));
        assert_ne!(source("192.0.2.1"), source("192.0.2.2"));
        assert_eq!(source("2001:db8:1:2:3::4").to_string(), "2001:db8:1:2::/64");
    }
}
