//! The share of successful probes for each canary, from the machines' reports.
//!
//! Invariant: the counts are the machines' own claims, and are only shown. A machine that does not report adds nothing
//! to a share, so its data centre is named.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_authority_api::canary::{Profile, Windows};
use cinnabar_authority_api::report::Report;
use cinnabar_authority_api::{DataCenterId, MachineId};
use schemars::JsonSchema;
use serde::Serialize;

use crate::customers::policies::effective::OwnPolicy;
use crate::customers::policies::shown;
use crate::limits::CANARY_WORST_MAX;
use crate::records::directory::Directory;

/// Results of the probes of all canaries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Shares {
    /// One entry for each canary.
    pub profiles: Vec<ProfileShare>,
    /// Machines that have keys and are not revoked.
    pub machines: usize,
    /// Those among them that have not reported to this process of the authority for a minute.
    pub silent: usize,
    /// The data centres of the silent machines.
    pub silent_data_centers: BTreeSet<DataCenterId>,
}

/// Results of the probes of one canary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ProfileShare {
    /// Name of its profile.
    pub profile: &'static str,
    /// Its policy, without the operators' restriction.
    pub policy: String,
    /// The counts of all machines.
    #[serde(flatten)]
    pub counts: ProbeCounts,
    /// Data centres with failed probes, the worst first; at most three.
    pub worst: Vec<DataCenterShare>,
}

/// Results of the probes of one canary from one data centre.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DataCenterShare {
    /// The data centre whose machines requested the signatures.
    pub data_center: DataCenterId,
    /// The counts of its machines.
    #[serde(flatten)]
    pub counts: ProbeCounts,
}

/// Probes of some machines. Each period includes the present hour of the clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ProbeCounts {
    /// Machines that reported counts.
    pub machines: usize,
    /// The last 2 hours.
    pub hours_2: Probes,
    /// The last 24 hours.
    pub hours_24: Probes,
    /// The last 31 days.
    pub days_31: Probes,
}

/// Probes in one period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Probes {
    /// Signatures that were requested.
    pub probes: u64,
    /// Signatures that arrived and were valid.
    pub signed: u64,
}

impl ProbeCounts {
    fn add(&mut self, windows: &Windows) {
        self.machines += 1;
        for (sum, count) in [&mut self.hours_2, &mut self.hours_24, &mut self.days_31].into_iter().zip(windows) {
            sum.probes += u64::from(count.probes);
            sum.signed += u64::from(count.signed);
        }
    }

    /// Failed probes in a billion, for each period. In comparisons, a present failure comes before an old one.
    fn failures(&self) -> [u64; 3] {
        let part = |count: Probes| (count.probes - count.signed).saturating_mul(1_000_000_000) / count.probes.max(1);
        [self.hours_2, self.hours_24, self.days_31].map(part)
    }
}

/// Adds up the recent reports of the machines that are not revoked.
pub fn of(directory: &Directory, reports: &HashMap<MachineId, Arc<Report>>) -> Shares {
    let mut shares = Shares { profiles: Vec::new(), machines: 0, silent: 0, silent_data_centers: BTreeSet::new() };
    let mut heard = Vec::new();
    for (id, machine) in directory.trusted().filter(|(_, machine)| !machine.issued.is_empty()) {
        shares.machines += 1;
        if let Some(report) = reports.get(id) {
            heard.push((&machine.data_center, report));
        } else {
            shares.silent += 1;
            shares.silent_data_centers.insert(machine.data_center.clone());
        }
    }
    for profile in Profile::all() {
        let hostname = profile.hostname();
        let found = directory.canaries().iter().find(|(_, info)| info.hostnames.contains(&hostname));
        let Some((id, info)) = found else { continue };
        let (mut counts, mut centers) = (ProbeCounts::default(), BTreeMap::<&DataCenterId, ProbeCounts>::new());
        for (center, windows) in heard.iter().filter_map(|(center, report)| Some((*center, report.canaries().get(id)?)))
        {
            counts.add(windows);
            centers.entry(center).or_default().add(windows);
        }
        let failing = centers.into_iter().filter(|(_, counts)| counts.failures() != [0; 3]);
        let mut worst: Vec<_> =
            failing.map(|(center, counts)| DataCenterShare { data_center: center.clone(), counts }).collect();
        worst.sort_by_key(|center| Reverse(center.counts.failures()));
        worst.truncate(CANARY_WORST_MAX);
        let policy = OwnPolicy::of(directory, &info.policy).map(|own| shown(&own.text).to_owned()).unwrap_or_default();
        shares.profiles.push(ProfileShare { profile: profile.as_str(), policy, counts, worst });
    }
    shares
}
