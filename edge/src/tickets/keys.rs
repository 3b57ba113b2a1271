//! The ticket keys of the previous, the current and the next hour.
//!
//! Invariant: the result of a merge depends only on the keys, not on their order of arrival. So nodes that have
//! exchanged their keys have the same ones, and encrypt with the same one: the oldest of the current hour. A node that
//! restarts creates a newer key, which replaces none.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use cinnabar_edge_api::limits::{TICKET_KEY_BYTES, TICKET_KEYS_MAX};
use cinnabar_edge_api::proto;
use cinnabar_runtime::Rng;
use cinnabar_runtime::env::RngError;
use zeroize::Zeroizing;

use crate::limits::{TICKET_AHEAD_MS, TICKET_HOUR_MS, TICKET_KEYS_PER_HOUR_MAX};

type Secret = Zeroizing<[u8; TICKET_KEY_BYTES]>;
/// Position of a key within its hour: its time of creation, then its hash.
type Rank = (u64, Vec<u8>);

/// Keys by hour. It has no `Debug`, so that no log can contain a key.
#[derive(Default)]
pub struct KeySet {
    /// The current hour, since 1970.
    hour: u64,
    keys: BTreeMap<u64, BTreeMap<Rank, Secret>>,
}

impl KeySet {
    /// Drops the keys whose time is over, and creates those that are due. True if anything has changed.
    ///
    /// # Errors
    /// An error if no random bytes are available.
    pub fn advance(&mut self, now_ms: u64, rng: &dyn Rng) -> Result<bool, RngError> {
        let hour = now_ms / TICKET_HOUR_MS;
        let mut changed = std::mem::replace(&mut self.hour, hour) != hour;
        self.keys.retain(|of, _| of.abs_diff(hour) <= 1);
        for due in [hour, now_ms.saturating_add(TICKET_AHEAD_MS) / TICKET_HOUR_MS] {
            if !self.keys.contains_key(&due) {
                let mut secret = Secret::default();
                rng.fill(&mut *secret)?;
                changed |= self.insert(due, now_ms, secret);
            }
        }
        Ok(changed)
    }

    /// Adds a sibling's keys, except those of another length or another time. True if one is new.
    pub fn merge(&mut self, message: &proto::TicketKeys) -> bool {
        let mut changed = false;
        for key in message.keys.iter().take(TICKET_KEYS_MAX) {
            if let Ok(secret) = key.secret[..].try_into()
                && key.hour.abs_diff(self.hour) <= 1
            {
                changed |= self.insert(key.hour, key.made_ms, Zeroizing::new(secret));
            }
        }
        changed
    }

    fn insert(&mut self, hour: u64, made_ms: u64, secret: Secret) -> bool {
        let rank = (made_ms, digest(&SHA256, &*secret).as_ref().to_vec());
        let keys = self.keys.entry(hour).or_default();
        let is_new = keys.insert(rank.clone(), secret).is_none();
        if keys.len() > TICKET_KEYS_PER_HOUR_MAX {
            keys.pop_last();
        }
        is_new && keys.contains_key(&rank)
    }

    /// All keys; the first one encrypts.
    pub fn message(&self) -> proto::TicketKeys {
        let hours = self.keys.range(self.hour..).chain(self.keys.range(..self.hour));
        let keys = hours.flat_map(|(&hour, keys)| {
            keys.iter().map(move |(&(made_ms, _), secret)| {
                let secret = bytes::Bytes::from_owner(Zeroizing::new(secret.to_vec()));
                proto::TicketKey { secret, hour, made_ms }
            })
        });
        proto::TicketKeys { keys: keys.collect() }
    }
}
