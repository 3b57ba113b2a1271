//! Zones that operators throttle.
//!
//! An operator writes the allowed signatures per second, as decimal digits, under `operator/throttle/<zone>`. The limit
//! applies on every edge node as soon as its copy of the store has the key; deleting the key removes the limit. The
//! authority does not sign these keys, because it may be unavailable during an incident. Invariant: these keys can only
//! restrict. A value that is not a number changes nothing and is logged.

use std::collections::BTreeMap;
use std::sync::Arc;

use cinnabar_authority_api::ZoneId;

use crate::limits::THROTTLES_MAX;

/// Prefix of the keys.
const PREFIX: &[u8] = b"operator/throttle/";
/// Maximum number of throttled zones in the list for operators.
const SHOWN_MAX: usize = 8;

/// Allowed signatures per second, by zone. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Throttles(Arc<BTreeMap<ZoneId, u32>>);

impl Throttles {
    /// Is this the key of a throttled zone?
    pub(super) fn has_key(key: &[u8]) -> bool {
        key.starts_with(PREFIX)
    }

    /// Applies the new value of a key; none if the key was deleted.
    pub(super) fn take(&mut self, key: &[u8], value: Option<&[u8]>) {
        let zone = key.strip_prefix(PREFIX).and_then(|zone| std::str::from_utf8(zone).ok()?.parse::<ZoneId>().ok());
        let Some(zone) = zone else {
            tracing::warn!(key = %String::from_utf8_lossy(key), "ignoring a throttle: its key has no valid zone name");
            return;
        };
        let Some(value) = value else {
            if Arc::make_mut(&mut self.0).remove(&zone).is_some() {
                tracing::info!(%zone, "a zone is not throttled any more");
            }
            return;
        };
        match std::str::from_utf8(value).ok().and_then(|text| text.trim().parse::<u32>().ok()) {
            Some(_) if self.0.len() >= THROTTLES_MAX && !self.0.contains_key(&zone) => {
                tracing::warn!(%zone, "a zone is not throttled: {THROTTLES_MAX} others are");
            }
            Some(per_second) => {
                tracing::info!(%zone, per_second, "a zone is throttled");
                Arc::make_mut(&mut self.0).insert(zone, per_second);
            }
            None => tracing::warn!(%zone, "ignoring a throttle: its value is not a valid rate"),
        }
    }

    pub(super) fn get(&self, zone: &ZoneId) -> Option<u32> {
        self.0.get(zone).copied()
    }

    /// Descriptions of some throttled zones, for operators.
    pub(super) fn alarms(&self) -> impl Iterator<Item = String> {
        self.0.iter().take(SHOWN_MAX).map(|(zone, per_second)| {
            format!("an operator throttles zone {zone} to {per_second} signatures a second on each machine")
        })
    }
}
