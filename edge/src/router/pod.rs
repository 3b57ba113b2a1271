//! Pods: the machines of a data center that share their connections to other data centers.
//!
//! Flow: the machines of a data center, in the order of their names, are divided into pods of equal size. In a pod, two
//! machines are the owners of each other data center: only they connect to it.
//! Invariant: machines with the same records and setting compute the same pods and owners, in every version. When a
//! machine leaves a pod, only the data centers that it owned get another owner. Source: Thaler and Ravishankar, "Using
//! name-based mappings to increase hit rates", 1998 (rendezvous hashing).

use std::collections::BTreeMap;

use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_runtime::random::{SPLIT_MIX_STEP, split_mix};

use crate::limits::{OWNERS_PER_DATA_CENTER, POD_MACHINES_MAX, PODS_FROM_DATA_CENTERS};
use crate::record_index::{Holder, Holders};

/// The hash of a name, for rendezvous hashing. It is the same in every version.
#[derive(Debug, Clone, Copy)]
pub struct NameHash(u64);

impl NameHash {
    /// Hashes the name of a machine or a data center.
    pub fn of(name: &str) -> Self {
        Self(name.bytes().fold(0, |hash, byte| split_mix((hash ^ u64::from(byte)).wrapping_add(SPLIT_MIX_STEP))))
    }

    /// A candidate's position in the order of this name; the lowest is chosen first.
    pub const fn draw(self, candidate: Self) -> u64 {
        split_mix(self.0 ^ split_mix(candidate.0))
    }
}

/// The pod of a machine; empty if the machine makes all its connections itself.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pod {
    members: Vec<Holder>,
    /// Positions in `members`.
    owners: BTreeMap<DataCenterId, Vec<usize>>,
}

impl Pod {
    /// The pod of `machine` in `data_center`. `size` is the setting `router.pod_size`; `peers` are all machines.
    pub fn new(size: Option<usize>, machine: &MachineId, data_center: &DataCenterId, peers: &Holders) -> Self {
        let default = if peers.data_centers.len() < PODS_FROM_DATA_CENTERS { 1 } else { POD_MACHINES_MAX };
        let size = size.unwrap_or(default).clamp(1, POD_MACHINES_MAX);
        let mut all: Vec<&Holder> = peers.data_centers.get(data_center).into_iter().flatten().collect();
        all.sort_by_key(|holder| &holder.machine);
        let Some(position) = all.iter().position(|holder| holder.machine == *machine) else { return Self::default() };
        let pod_of = |position: usize| position * all.len().div_ceil(size) / all.len();
        let members = (0..all.len()).filter(|other| pod_of(*other) == pod_of(position));
        let members: Vec<Holder> = members.map(|member| all[member].clone()).collect();
        // In a smaller pod every machine would own everything.
        if members.len() <= OWNERS_PER_DATA_CENTER {
            return Self::default();
        }
        let hashes: Vec<NameHash> = members.iter().map(|member| NameHash::of(member.machine.as_str())).collect();
        let owners = peers.data_centers.keys().filter(|other| *other != data_center).map(|other| {
            let (target, mut owners) = (NameHash::of(other.as_str()), Vec::from_iter(0..members.len()));
            owners.sort_by_key(|member| target.draw(hashes[*member]));
            (other.clone(), owners[..OWNERS_PER_DATA_CENTER].to_vec())
        });
        Self { owners: owners.collect(), members }
    }

    /// All its machines.
    pub fn members(&self) -> &[Holder] {
        &self.members
    }

    /// Is this machine in the pod?
    pub fn has(&self, machine: &MachineId) -> bool {
        self.members.iter().any(|member| member.machine == *machine)
    }

    /// The data centers that have owners.
    pub fn targets(&self) -> impl Iterator<Item = &DataCenterId> {
        self.owners.keys()
    }

    /// The owners of a data center; none for the pod's own.
    pub fn owners(&self, data_center: &DataCenterId) -> impl Iterator<Item = &Holder> {
        self.owners.get(data_center).into_iter().flatten().map(|owner| &self.members[*owner])
    }

    /// Is this machine an owner of the data center?
    pub fn is_owner(&self, machine: &MachineId, data_center: &DataCenterId) -> bool {
        self.owners(data_center).any(|owner| owner.machine == *machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `dc000` has this many machines, the other data centers have one.
    fn peers(data_centers: usize, machines: usize) -> Holders {
        let machine = |n, m| Holder { machine: format!("m{n:03}-{m:03}").parse().unwrap(), address: String::new() };
        let data_center = |n| {
            let machines = (0..if n == 0 { machines } else { 1 }).map(|m| machine(n, m));
            (format!("dc{n:03}").parse().unwrap(), machines.collect())
        };
        Holders { data_centers: (0..data_centers).map(data_center).collect() }
    }

    fn pod(size: Option<usize>, machine: &str, peers: &Holders) -> Pod {
        Pod::new(size, &machine.parse().unwrap(), &"dc000".parse().unwrap(), peers)
    }

    fn owners(pod: &Pod, data_center: &DataCenterId) -> Vec<String> {
        pod.owners(data_center).map(|owner| owner.machine.to_string()).collect()
    }

    #[test]
    fn all_members_compute_the_same_pod_and_none_is_too_large() {
        for (machines, sizes) in [(3, 3..=3), (32, 32..=32), (33, 16..=17), (100, 25..=25)] {
            let peers = peers(5, machines);
            for m in 0..machines {
                let own = pod(Some(32), &format!("m000-{m:03}"), &peers);
                assert!(sizes.contains(&own.members().len()), "{machines}: {}", own.members().len());
                assert_eq!(own, pod(Some(32), own.members()[0].machine.as_str(), &peers));
            }
        }
    }

    #[test]
    fn pods_are_the_default_from_50_data_centers_on() {
        let size =
            |setting, data_centers, machines| pod(setting, "m000-000", &peers(data_centers, machines)).members().len();
        assert_eq!(
            [size(None, 49, 10), size(None, 50, 10), size(Some(1), 50, 10), size(Some(5), 2, 10)],
            [0, 10, 0, 5]
        );
        assert_eq!(size(None, 50, 2), 0, "two machines have nothing to share");
        assert_eq!(pod(None, "drained", &peers(50, 10)), Pod::default());
    }

    #[test]
    fn owners_are_spread_and_only_those_of_a_lost_machine_change() {
        let (before, after) = (pod(None, "m000-000", &peers(301, 10)), pod(None, "m000-000", &peers(301, 9)));
        for member in before.members() {
            let owned = before.targets().filter(|target| before.is_owner(&member.machine, target)).count();
            assert!((40..=80).contains(&owned), "{}: {owned} of 600", member.machine);
        }
        for target in before.targets() {
            let (old, new) = (owners(&before, target), owners(&after, target));
            assert!(new.len() == 2 && new[0] != new[1]);
            assert!(old.iter().all(|owner| owner == "m000-009" || new.contains(owner)), "{old:?} {new:?}");
        }
    }

    /// Machines of two versions must choose the same owners.
    #[test]
    fn the_hash_never_changes() {
        assert_eq!(NameHash::of("iad").draw(NameHash::of("fra-1")), 0x2638_47b9_f1ed_396d);
    }
}
