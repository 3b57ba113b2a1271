//! The hashes of partitions in a checkpoint, for nodes that omit namespaces and so cannot compute the state hash.
//!
//! Flow: a voter signs a [`sample`] of its partitions; a node checks with [`agrees`] those that it keeps.
//! Invariant: every sample has the core, and consecutive turns together have every namespace.

use std::cmp::Reverse;

use bytes::Bytes;
use cinnabar_kv_api::limits::{CHECKPOINT_PARTITIONS_MAX, RECORD_BYTES_MAX};
use cinnabar_kv_api::{Checkpoint, StateHash, codec};

use crate::limits::TICK_MS;
use crate::state::hash::{CORE, SESSIONS};
use crate::state::namespace::Namespaces;
use crate::state::{Point, Selection};

/// Length of a turn, in milliseconds: long enough that every node receives a checkpoint in each.
pub const TURN_MS: u64 = 2 * TICK_MS;
/// Namespaces of a sample that changed last.
const RECENT: usize = 3;
/// Namespaces of a sample whose turn it is.
const ROTATING: usize = CHECKPOINT_PARTITIONS_MAX - RECENT - 1;
const MILESTONE_FORMAT: u8 = 2;

/// Names and hashes of some partitions.
pub type Sample = Vec<(Bytes, StateHash)>;

/// The partitions of a point that a checkpoint has: all but the sessions, if they fit. `namespaces` may be newer than
/// the point, because they only decide the choice.
pub fn sample(point: &Point, namespaces: &Namespaces, turn: u64) -> Sample {
    let all = &point.partitions;
    let others = all.keys().map(|name| &name[..]).filter(|name| *name != CORE && *name != SESSIONS);
    let count = all.len() - [CORE, SESSIONS].into_iter().filter(|name| all.contains_key(*name)).count();
    let mut names = vec![CORE];
    if count < CHECKPOINT_PARTITIONS_MAX {
        names.extend(others);
    } else {
        let start = (turn % count.div_ceil(ROTATING) as u64) as usize * ROTATING;
        names.extend(others.skip(start).take(ROTATING));
        let mut recent: Vec<_> = namespaces.stored().collect();
        if recent.len() > RECENT {
            recent.select_nth_unstable_by_key(RECENT, |space| Reverse(space.status.changed));
        }
        names.extend(recent.into_iter().take(RECENT).map(|space| space.name.as_str().as_bytes()));
    }
    names.sort_unstable();
    names.dedup();
    names.into_iter().filter_map(|name| all.get_key_value(name)).map(|(name, hash)| (name.clone(), *hash)).collect()
}

/// Does a state with this selection have the signed hashes?
pub fn agrees(point: &Point, selection: &Selection, checkpoint: &Checkpoint) -> bool {
    if selection.kept.is_none() {
        return point.state_hash == checkpoint.state_hash;
    }
    let signed = &checkpoint.partitions;
    let core = signed.iter().find(|(name, _)| name[..] == *CORE).map(|(_, hash)| hash);
    let mut verified = signed.iter().filter(|(name, _)| selection.verifies(name));
    core == point.partitions.get(CORE) && verified.all(|(name, hash)| point.partitions.get(name) == Some(hash))
}

/// The payload of a voter's milestone. A node that catches up receives milestones in order, so the index is the turn.
pub fn milestone(point: &Point, namespaces: &Namespaces) -> Bytes {
    codec::encode(MILESTONE_FORMAT, &(point.state_hash, sample(point, namespaces, point.applied.index))).into()
}

/// Decodes the output of [`milestone`].
pub fn of_milestone(payload: &[u8]) -> Option<(StateHash, Sample)> {
    codec::decode::<(StateHash, Sample), RECORD_BYTES_MAX>("milestone", MILESTONE_FORMAT, payload).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use cinnabar_kv_api::limits::NAMESPACES_MAX;

    use super::*;

    #[test]
    fn samples_stay_small_and_have_every_namespace_in_turn() {
        for count in [0, 7, 8, 9, NAMESPACES_MAX] {
            let names =
                (0..count).map(|n| Bytes::from(format!("n{n}"))).chain([CORE, SESSIONS].map(Bytes::from_static));
            let partitions = names.map(|name| (name, StateHash::default())).collect();
            let point = Point {
                applied: Default::default(),
                state_hash: StateHash::default(),
                partitions: std::sync::Arc::new(partitions),
                records: 0,
                record_bytes: 0,
                store: None,
                membership: None,
            };
            let mut seen = BTreeSet::new();
            for turn in 0..count.div_ceil(ROTATING).max(1) {
                let sample = sample(&point, &Namespaces::default(), 1_000 + turn as u64);
                assert!(sample.len() <= CHECKPOINT_PARTITIONS_MAX && sample.iter().any(|(name, _)| name[..] == *CORE));
                seen.extend(sample.into_iter().map(|(name, _)| name));
            }
            assert_eq!(seen.len(), count + 1);
        }
    }
}
