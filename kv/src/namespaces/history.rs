//! Committed versions of a key, and the difference between two committed states.

use bytes::Bytes;
use cinnabar_kv_api::limits::{SCAN_BYTES_MAX, SCAN_RECORDS_MAX};
use cinnabar_kv_api::namespace::Edit;
use serde::{Deserialize, Serialize};

use super::{At, View, ViewError, version_in};
use crate::state::namespace::{Cause, Change, End, Kind, Namespace, Version};

/// Changes that are examined for one page of a difference.
const CHANGES_AT_ONCE: usize = 64;

/// A key with different values in two states; each edit would create that state of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The older state.
    pub before: Edit,
    /// The newer state.
    pub after: Edit,
}

/// The position of a page of differences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DiffPosition {
    /// Changes up to this index are done.
    after: u64,
    /// Keys of the next change that are done.
    keys: usize,
}

/// One page of differences, in no order; may be empty although more follow.
#[derive(Debug, Default)]
pub struct DiffPage {
    /// The differences.
    pub differences: Vec<Difference>,
    /// None at the end.
    pub next: Option<DiffPosition>,
}

impl View {
    /// Does the history of this namespace still reach back to an index?
    ///
    /// # Errors
    /// [`ViewError::Gone`].
    pub fn check_history(&self, space: &Namespace, index: u64) -> Result<(), ViewError> {
        let namespaces = self.namespaces();
        let now = namespaces.of(&space.prefix).filter(|now| now.status.created == space.status.created);
        if now.is_some_and(|now| now.status.history_from <= index) { Ok(()) } else { Err(self.gone(space)) }
    }

    /// The version of a relative key that was committed after an entry; may be a deletion. [`View::written`] finds
    /// those before it.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn committed(&self, space: &Namespace, key: &[u8], index: u64) -> Result<Option<Version>, ViewError> {
        let (full, tip) = (space.key(key), self.state.tip());
        let reading = self.reading(&tip, &full, At::Committed(index))?.1.ok_or_else(|| self.gone(space))?;
        reading.resolve(key, version_in(&tip, &full)?)
    }

    /// The change of one entry, if it is stored.
    ///
    /// # Errors
    /// [`ViewError::Store`].
    pub fn change(&self, space: &Namespace, index: u64) -> Result<Option<Change>, ViewError> {
        Ok(self.stored(&space.internal(Kind::Change, &[index], b""))?)
    }

    /// One page of the keys that differ between the committed states after `from` and `to`, which is not lower. Its
    /// cost depends on the changes between them, not on the size of the table. `position` is none for the first page.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn diff(
        &self,
        space: &Namespace,
        (from, to): (u64, u64),
        position: Option<DiffPosition>,
    ) -> Result<DiffPage, ViewError> {
        let applied = self.state.applied_index();
        if from.max(to) > applied {
            return Err(ViewError::Behind { applied, needed: from.max(to) });
        }
        // A publish that was open at `from` has loaded its keys before that.
        let start = || match self.changes(space, from, 1)?.first().map(|(_, change)| change.cause) {
            Some(Cause::Load(publish) | Cause::Switch(publish)) => Ok(from.min(publish)),
            _ => Ok::<_, ViewError>(from),
        };
        let mut at = position.map_or_else(|| start().map(|after| DiffPosition { after, keys: 0 }), Ok)?;
        let changes = self.changes(space, at.after, CHANGES_AT_ONCE)?;
        self.check_history(space, from)?;
        let mut is_last = changes.len() < CHANGES_AT_ONCE;
        let (mut differences, mut bytes, mut examined) = (Vec::new(), 0, 0);
        for (index, change) in changes {
            is_last |= index > to;
            let keys = if index > to || self.is_aborted(space, &change)? {
                Vec::new()
            } else {
                self.keys_of(space, index, &change)?
            };
            for key in keys.into_iter().skip(at.keys) {
                if examined >= SCAN_RECORDS_MAX || bytes >= SCAN_BYTES_MAX {
                    return Ok(DiffPage { differences, next: Some(at) });
                }
                (at.keys, examined) = (at.keys + 1, examined + 1);
                // Each key counts once, at its last change.
                let Some(after) = self.committed(space, &key, to)?.filter(|it| it.written == index) else { continue };
                let before = self.edit(space, &key, self.committed(space, &key, from)?)?;
                let after = self.edit(space, &key, Some(after))?;
                // Equal values count, too: a node in cache mode holds all that it compares.
                bytes += before.bytes() + after.bytes();
                if before != after {
                    differences.push(Difference { before, after });
                }
            }
            at = DiffPosition { after: index, keys: 0 };
        }
        Ok(DiffPage { differences, next: (!is_last).then_some(at) })
    }

    fn is_aborted(&self, space: &Namespace, change: &Change) -> Result<bool, ViewError> {
        let Cause::Load(id) = change.cause else { return Ok(false) };
        Ok(self.publish(space, id)?.is_some_and(|publish| matches!(publish.end, Some(End::Aborted(_)))))
    }

    fn edit(&self, space: &Namespace, key: &Bytes, version: Option<Version>) -> Result<Edit, ViewError> {
        let value = version.as_ref().map(|version| self.value(space, key, version)).transpose()?.flatten();
        Ok(Edit { key: key.clone(), value, expires_ms: version.map_or(0, |version| version.expires_ms) })
    }
}
