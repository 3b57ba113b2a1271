//! Machines that their peers cannot reach, from the peers' reports of their probes.
//!
//! Flow: the watch calls [`unreachable()`] and stores the result in the record index; previews, alarms and the list of
//! machines read it there.
//! Invariant: one machine alone, lying or cut off, makes no other machine unreachable. Each data center has one vote,
//! so a large one that is cut off does not outvote the others.

use std::collections::{BTreeSet, HashMap, HashSet};

use cinnabar_authority_api::report::Report;
use cinnabar_authority_api::{DataCenterId, MachineId};

/// Fewest machines that must report a machine as unreachable.
const WITNESSES_MIN: usize = 2;

/// A machine that is not revoked, with its data center and its recent report.
pub type Witness<'a> = (&'a MachineId, &'a DataCenterId, &'a Report);

/// The machines that at least two others cannot reach, and that more data centers fail to reach than reach. The report
/// of a machine that has no contact with any other one does not count.
pub fn unreachable(witnesses: &[Witness<'_>]) -> BTreeSet<MachineId> {
    let probes = || {
        witnesses.iter().flat_map(|&(by, center, report)| {
            let others = report.probed.iter().filter(move |(machine, _)| *machine != by);
            others.map(move |(machine, is_reached)| (by, center, machine, *is_reached))
        })
    };
    let suspects: HashSet<&MachineId> = probes().filter(|probe| !probe.3).map(|probe| probe.2).collect();
    if suspects.is_empty() {
        return BTreeSet::new();
    }
    let in_contact: HashSet<&MachineId> =
        probes().filter(|probe| probe.3).flat_map(|(by, _, to, _)| [by, to]).collect();
    // For each suspect: the number of failures, and each data center's failures less its successes.
    let mut votes: HashMap<&MachineId, (usize, HashMap<&DataCenterId, i64>)> = HashMap::new();
    for (by, center, machine, is_reached) in probes() {
        if suspects.contains(machine) && in_contact.contains(by) {
            let (failures, centers) = votes.entry(machine).or_default();
            *failures += usize::from(!is_reached);
            *centers.entry(center).or_default() += if is_reached { -1 } else { 1 };
        }
    }
    votes.retain(|_, (failures, centers)| {
        *failures >= WITNESSES_MIN && centers.values().map(|vote| vote.signum()).sum::<i64>() > 0
    });
    votes.into_keys().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line is a machine, then the machines that it probes; it does not reach those with a `!`.
    fn verdict(lines: &[&str]) -> String {
        let read = |line: &&str| {
            let mut names = line.split(' ');
            let (by, mut report) = (names.next().unwrap(), Report::default());
            report.probed =
                names.map(|name| (name.trim_start_matches('!').parse().unwrap(), !name.starts_with('!'))).collect();
            (by.parse().unwrap(), by[..1].parse().unwrap(), report)
        };
        let owned: Vec<(MachineId, DataCenterId, Report)> = lines.iter().map(read).collect();
        let witnesses: Vec<Witness<'_>> = owned.iter().map(|(by, center, report)| (by, center, report)).collect();
        unreachable(&witnesses).iter().map(MachineId::as_str).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_machine_that_most_data_centers_cannot_reach_is_unreachable() {
        assert_eq!(verdict(&["a1 b1 !c1", "b1 a1 !c1", "c1 a1 b1 c1"]), "c1", "its own word does not count");
        assert_eq!(verdict(&["a1 a2 !a3", "a2 a1 !a3"]), "a3", "in a single data center");
        assert_eq!(verdict(&["a1 !b1 !c1", "b1 a1 !c1", "c1 a1 !b1"]), "b1 c1", "two of three do not listen");
        assert_eq!(verdict(&["a1 b1 !c1", "b1 a1 !c1", "d1 a1 c1"]), "c1", "one liar does not hide it");
    }

    #[test]
    fn neither_a_liar_nor_a_cut_off_machine_or_data_center_makes_another_one_unreachable() {
        assert_eq!(verdict(&["a1 b1 !c1", "b1 a1"]), "", "the liar is the only one that probes it");
        assert_eq!(verdict(&["a1 b1 !c1", "b1 !a1 !c1 b1", "c1 a1 b1", "d1 c1", "e1 c1"]), "", "two against two");
        assert_eq!(verdict(&["a1 c1 !b1", "b1 !a1 !c1", "c1 a1 !b1"]), "b1", "only the cut-off machine");
        assert_eq!(verdict(&["a1 !c1 !b1", "b1 !a1 !c1", "c1 a1"]), "", "a liar, with the report of a cut-off machine");
        assert_eq!(verdict(&["a1 a2 !b1", "a2 a3 !b1", "a3 a1 !b1", "c1 b1"]), "", "a large data center");
    }
}
