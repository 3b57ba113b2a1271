//! Machines' records that must be written again after a restore.
//!
//! Invariant: all attributes that a machine ever had stay on record, in every generation and also after the machine is
//! revoked: reports of lost keys list the keys that it could open.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_authority_api::records::{Enrolled, Issued, Machine, PastIssued, RevokedKey, State};
use cinnabar_authority_api::{Generation, MachineId};
use cinnabar_key_storage::calls::Pairs;

use super::actions::Actions;
use crate::machines::issue::World;
use crate::records::record_index::RecordIndex;

/// Records that a backup does not have.
#[derive(Debug, Default)]
pub struct Missing {
    /// Records of machines that enrolled or got other attributes after the backup.
    pub machines: Vec<Machine>,
    /// Attributes that machines had in generations that these records do not contain.
    pub past: Vec<PastIssued>,
}

/// Finds the missing records. An edge node uses its attribute keys only while its record has the same attributes.
pub fn missing(world: World<'_>, actions: &Actions) -> Missing {
    let record_index = world.record_index;
    let is_in_use = |generation: &Generation| {
        record_index.systems().get(generation).is_some_and(|system| system.state != State::Destroyed)
    };
    let ids: BTreeSet<&MachineId> = actions.enrolled.keys().chain(actions.issued.keys()).collect();
    let mut missing = Missing::default();
    for id in ids {
        let known = record_index.machines().get(id).map(|info| info.record(id));
        let said = known.iter().flat_map(|known| &known.issued);
        let mut had: BTreeMap<Generation, Pairs> =
            said.map(|issued| (issued.generation, issued.attributes.clone())).collect();
        had.extend(
            actions.issued.get(id).into_iter().flatten().map(|(generation, pairs)| (*generation, pairs.clone())),
        );
        let had: Vec<Issued> =
            had.into_iter().map(|(generation, attributes)| Issued { generation, attributes }).collect();
        // A machine that was revoked or has left the inventory gets no new record: the old one stays as it is.
        let mut record = world.enrolled_again(id);
        if let Some(record) = record.as_mut().filter(|_| actions.issued.contains_key(id)) {
            record.issued = had.iter().filter(|issued| is_in_use(&issued.generation)).cloned().collect();
        }
        let says = record.as_ref().or(known.as_ref()).map(|record| record.issued.clone()).unwrap_or_default();
        let past = had.into_iter().filter(|issued| !says.contains(issued));
        let past = past.map(|issued| PastIssued { machine: id.clone(), issued });
        missing.past.extend(past.filter(|past| is_new(record_index, past)));
        let has_new_key = actions.enrolled.get(id).is_some_and(|one| is_new_key(record_index, one));
        missing.machines.extend(record.filter(|record| has_new_key || known.as_ref() != Some(record)));
    }
    missing
}

/// Is this record missing in the store?
pub fn is_new(record_index: &RecordIndex, past: &PastIssued) -> bool {
    record_index.past_issued(&past.machine, past.issued.generation).as_ref() != Some(past)
}

/// Did the machine enrol with a key that the store does not know? A key that the store has revoked is an older one.
pub fn is_new_key(record_index: &RecordIndex, enrolled: &Enrolled) -> bool {
    record_index.enrolled(&enrolled.id).is_none_or(|known| known.key_sha256 != enrolled.key_sha256)
        && record_index.revoked_key(&enrolled.id, enrolled.key_sha256).is_none()
}

/// Keys that enrolments after the backup have replaced, and that the store has not revoked: the key in the backup, and
/// those of enrolments in between.
pub fn replaced_keys(record_index: &RecordIndex, actions: &Actions) -> Vec<RevokedKey> {
    let again = actions.enrolled.values().filter(|newest| is_new_key(record_index, newest));
    let in_backup = again.filter_map(|newest| record_index.enrolled(&newest.id));
    let mut keys = actions.replaced_keys.clone();
    keys.extend(in_backup.map(|old| RevokedKey { id: old.id.clone(), key_sha256: old.key_sha256 }));
    keys.into_iter().filter(|key| record_index.revoked_key(&key.id, key.key_sha256).is_none()).collect()
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::records::Revoked;

    use super::*;
    use crate::machines::tests::{Fixture, generation, id};

    fn said(fixture: &Fixture, id: &MachineId) -> Vec<Issued> {
        fixture.record_index.machines()[id].record(id).issued
    }

    #[test]
    fn every_key_but_the_newest_is_revoked_after_a_restore() {
        let (mut fixture, mut actions) = (Fixture::issued(), Actions::default());
        let enrolled = |key: u8| Enrolled { id: id("fra-1"), key_sha256: [key; 32], at_ms: 1 };
        fixture.put(enrolled(1));
        // The last enrolment needed two attempts.
        for key in [2, 3, 4, 4] {
            actions.enrol(enrolled(key));
        }
        let keys = replaced_keys(&fixture.record_index, &actions);
        assert_eq!(keys.iter().map(|key| key.key_sha256[0]).collect::<Vec<_>>(), [1, 2, 3]);
        for key in keys {
            fixture.put(key);
        }
        assert!(replaced_keys(&fixture.record_index, &actions).is_empty());
        assert!(!is_new_key(&fixture.record_index, &enrolled(3)), "a revoked key does not return");
    }

    #[test]
    fn attributes_of_a_destroyed_generation_stay_recorded_after_a_restore() {
        let mut fixture = Fixture::issued();
        let (moved, lost) = (id("fra-1"), id("fra-2"));
        let [moved_had, lost_had] = [&moved, &lost].map(|id| said(&fixture, id));
        fixture.put_generation(1, State::Destroyed);
        fixture.put_generation(2, State::Active);
        fixture.put(Revoked { id: lost.clone(), at_ms: 1, reason: "stolen".to_owned() });
        // After the backup, both got keys of the second generation, with other attributes.
        let there = vec![("country".to_owned(), "NL".to_owned())];
        let mut actions = Actions::default();
        for id in [&moved, &lost] {
            actions.issued.insert(id.clone(), [(generation(2), there.clone())].into());
        }
        let now = Issued { generation: generation(2), attributes: there };
        let found = missing(fixture.world(), &actions);
        let records: Vec<_> = found.machines.iter().map(|record| (&record.id, record.issued.clone())).collect();
        assert_eq!(records, [(&moved, vec![now.clone()])]);
        let past: Vec<_> = found.past.iter().map(|past| (&past.machine, &past.issued)).collect();
        // The record of the revoked machine keeps its earlier attributes.
        assert_eq!(past, [(&moved, &moved_had[0]), (&lost, &now)]);
        assert_eq!(said(&fixture, &lost), lost_had);
        for record in found.machines {
            fixture.put(record);
        }
        for past in found.past {
            fixture.put(past);
        }
        let again = missing(fixture.world(), &actions);
        assert!(again.machines.is_empty() && again.past.is_empty(), "{again:?}");
    }
}
