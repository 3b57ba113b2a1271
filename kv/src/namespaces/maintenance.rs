//! Plans the leader's work on a namespace: purge after a removal, restore after an abort, expiry, trimming.
//!
//! Invariant: a plan names the turn that it was made in, so a plan of a former leader, or a repeated one, is refused.

use bytes::Bytes;
use cinnabar_kv_api::limits::BATCH_OPS_MAX;
use cinnabar_kv_api::namespace::{Action, Trimmed, Work};

use super::{View, ViewError, number};
use crate::state::namespace::{Cause, End, Kind, Namespace};

/// Changes that are trimmed by one entry.
const TRIMMED_MAX: usize = 256;

impl View {
    /// The next piece of work on a namespace at this time, if there is any.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn maintenance(&self, space: &Namespace, unix_ms: u64) -> Result<Option<Action>, ViewError> {
        let status = &space.status;
        let work = if status.is_removed {
            Some(Work::Purge(self.leftovers(space)?))
        } else if let Some(aborted) = status.aborted.first() {
            let (load, change) = self.changes(space, aborted.restored, 1)?.pop().ok_or_else(|| self.gone(space))?;
            Some(Work::Restore { load, keys: self.keys_of(space, load, &change)? })
        } else if status.turns.is_multiple_of(2) {
            // They take turns, so that neither waits for the end of the other.
            self.expiry(space, unix_ms)?.map_or_else(|| self.trimming(space, unix_ms), |work| Ok(Some(work)))?
        } else {
            self.trimming(space, unix_ms)?.map_or_else(|| self.expiry(space, unix_ms), |work| Ok(Some(work)))?
        };
        Ok(work.map(|work| Action::Maintain { turn: status.turns, work }))
    }

    fn leftovers(&self, space: &Namespace) -> Result<Vec<Bytes>, ViewError> {
        for prefix in space.prefixes() {
            let keys = self.state.tip().keys_from(&prefix, &prefix, BATCH_OPS_MAX)?;
            if !keys.is_empty() {
                return Ok(keys);
            }
        }
        Ok(Vec::new())
    }

    fn expiry(&self, space: &Namespace, unix_ms: u64) -> Result<Option<Work>, ViewError> {
        let prefix = space.internal(Kind::Expiry, &[], b"");
        let due = |limit| {
            let keys = self.state.tip().keys_from(&prefix, &prefix, limit)?;
            let parts = keys.into_iter().map(|key| key.slice(prefix.len()..));
            let parts = parts.map(|rest| (number(&rest), number(&rest[8..]), rest.slice(16..)));
            Ok::<Vec<_>, ViewError>(parts.take_while(|(expires_ms, _, _)| *expires_ms <= unix_ms).collect())
        };
        if space.status.open.is_some() || due(1)?.is_empty() {
            return Ok(None);
        }
        Ok(Some(due(BATCH_OPS_MAX)?).filter(|due| !due.is_empty()).map(Work::Expire))
    }

    fn trimming(&self, space: &Namespace, unix_ms: u64) -> Result<Option<Work>, ViewError> {
        let (mut trimmed, mut keys, mut history_bytes) = (Vec::<Trimmed>::new(), 0, space.status.history_bytes);
        while trimmed.len() < TRIMMED_MAX
            && let Some((index, change)) = self.changes(space, trimmed.last().map_or(0, |last| last.index), 1)?.pop()
            // Later changes may belong to a publish that `space` does not know.
            && index <= space.status.changed
        {
            let (mut history_from, mut since_ms, mut is_aborted, mut ended) = (index, change.unix_ms, false, 0);
            if let Cause::Load(id) | Cause::Switch(id) = change.cause {
                let Some(publish) = self.publish(space, id)?.filter(|publish| publish.end.is_some()) else { break };
                (history_from, since_ms) = (publish.changed.index, publish.changed.unix_ms);
                is_aborted = publish.end != Some(End::Committed);
                ended = if index == history_from { id } else { 0 };
            }
            let is_old = unix_ms.saturating_sub(since_ms) >= space.settings.history_ms;
            // A publish that has begun to leave the history can no longer be read.
            let is_due = is_old || history_bytes > space.settings.history_bytes || index <= space.status.history_from;
            keys += change.count;
            if !is_due || keys > BATCH_OPS_MAX as u64 {
                break;
            }
            history_bytes = history_bytes.saturating_sub(change.bytes);
            let (keys, parts, bytes) = (self.keys_of(space, index, &change)?, change.keys.parts(), change.bytes);
            trimmed.push(Trimmed { index, keys, parts, bytes, history_from, is_aborted, ended });
        }
        Ok((!trimmed.is_empty()).then_some(Work::Trim(trimmed)))
    }
}
