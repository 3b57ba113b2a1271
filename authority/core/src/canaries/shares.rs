//! The share of successful probes for each canary, from the machines' reports.
//!
//! Invariant: the counts are the machines' own claims, and are only shown. A machine that does not report adds nothing
//! to a share, so its data center is named.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_authority_api::canary::Profile;
use cinnabar_authority_api::http::{DataCenterShare, ProbeCounts, ProfileShare, Shares};
use cinnabar_authority_api::report::Report;
use cinnabar_authority_api::{DataCenterId, MachineId};

use crate::customers::policies::effective::OwnPolicy;
use crate::customers::policies::shown;
use crate::limits::CANARY_WORST_MAX;
use crate::records::record_index::RecordIndex;

/// Adds up the recent reports of the machines that are not revoked.
pub fn of(record_index: &RecordIndex, reports: &HashMap<MachineId, Arc<Report>>) -> Shares {
    let mut shares = Shares { profiles: Vec::new(), machines: 0, silent: 0, silent_data_centers: BTreeSet::new() };
    let mut reported = Vec::new();
    for (id, machine) in record_index.trusted().filter(|(_, machine)| !machine.issued.is_empty()) {
        shares.machines += 1;
        if let Some(report) = reports.get(id) {
            reported.push((&machine.data_center, report));
        } else {
            shares.silent += 1;
            shares.silent_data_centers.insert(machine.data_center.clone());
        }
    }
    for profile in Profile::all() {
        let hostname = profile.hostname();
        let found = record_index.canaries().iter().find(|(_, info)| info.hostnames.contains(&hostname));
        let Some((id, info)) = found else { continue };
        let (mut counts, mut centers) = (ProbeCounts::default(), BTreeMap::<&DataCenterId, ProbeCounts>::new());
        for (center, windows) in
            reported.iter().filter_map(|(center, report)| Some((*center, report.canaries.get(id)?)))
        {
            counts.add(windows);
            centers.entry(center).or_default().add(windows);
        }
        let failing = centers.into_iter().filter(|(_, counts)| counts.failures() != [0; 3]);
        let mut worst: Vec<_> =
            failing.map(|(center, counts)| DataCenterShare { data_center: center.clone(), counts }).collect();
        worst.sort_by_key(|center| Reverse(center.counts.failures()));
        worst.truncate(CANARY_WORST_MAX);
        let policy =
            OwnPolicy::of(record_index, &info.policy).map(|own| shown(&own.text).to_owned()).unwrap_or_default();
        shares.profiles.push(ProfileShare { profile: profile.as_str().to_owned(), policy, counts, worst });
    }
    shares
}
