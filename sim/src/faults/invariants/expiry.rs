//! A record never vanishes before the time to live of its last write has passed, as far as clocks are right. Source:
//! docs/namespaces.md, "Expiry". Finds: a renewed record that expires.

use std::collections::BTreeMap;

use super::Invariant;
use crate::faults::namespaces::seen::Seen;

/// Hosts read the time up to a slice apart.
const MARGIN_MS: u64 = 10;

/// The records after the furthest entry seen so far.
#[derive(Default)]
pub struct Expiry {
    index: u64,
    leases: BTreeMap<String, u64>,
}

impl Invariant for Expiry {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn check_namespaces(&mut self, seen: &Seen) -> Result<(), String> {
        for node in &seen.nodes {
            if node.index <= self.index {
                continue;
            }
            for (key, until_ms) in &self.leases {
                let early_ms = until_ms.saturating_sub(seen.unix_ms);
                if !node.leases.contains_key(key) && early_ms > seen.skew_ms + MARGIN_MS {
                    return Err(format!("{key} is gone at entry {}, {early_ms} ms too early", node.index));
                }
            }
            self.index = node.index;
            self.leases.clone_from(&node.leases);
        }
        Ok(())
    }
}
