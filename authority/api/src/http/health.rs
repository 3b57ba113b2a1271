//! Alarms, and the results of canary probes.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::canary::Windows;
use crate::limits::ROTATION_MACHINES_MAX;
use crate::words::count;
use crate::{DataCenterId, MachineId, ZoneId};

/// Alarms, as sentences and in detail.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AlarmsAnswer {
    /// One sentence each.
    pub alarms: Vec<String>,
    /// The counts behind the sentences.
    #[serde(flatten)]
    pub found: Alarms,
}

/// Alarms for operators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Alarms {
    /// Policies in use that no data center holds.
    pub without_holders: usize,
    /// Policies in use that fewer data centers hold than a zone's minimum.
    pub below_minimum: usize,
    /// Policies that lost holders, the worst first; at most 100.
    pub policies: Vec<WeakPolicy>,
    /// Number of all policies that lost holders.
    pub weak: usize,
    /// Machines that accept requests and do not report.
    pub silent: usize,
    /// Does no machine report at all?
    pub all_silent: bool,
    /// Machines that accept requests and that their peers cannot reach.
    pub unreachable: usize,
    /// Machines whose keys have other attributes than the inventory.
    pub changed: usize,
    /// Machines that have keys and are not in the inventory.
    pub unlisted: usize,
    /// Keys that machines may know but may no longer use.
    pub lost: LostAccess,
    /// Revoked machines that still open new policy keys.
    #[serde(flatten)]
    pub unrotated: Unrotated,
    /// Customers' certificates that expire soon, and those that have expired.
    #[serde(flatten)]
    pub ending: ExpiryCounts,
}

impl Alarms {
    /// One sentence for each problem that needs an operator, with the command that solves it.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.policies.iter().map(WeakPolicy::line).collect();
        if self.weak > self.policies.len() {
            lines.push(format!("{} more policies lost holders.", self.weak - self.policies.len()));
        }
        lines.extend(self.about_machines());
        lines.extend(self.ending.line());
        lines
    }

    /// The sentences about machines.
    pub fn about_machines(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.unrotated.line());
        if self.all_silent {
            lines.push("No machine reports to the authority.".to_owned());
        }
        if self.unreachable > 0 {
            let machines = count(self.unreachable, "machine", "machines");
            lines.push(format!("Peers cannot reach {machines}: check the addresses in `cinnabar machine list`."));
        }
        if self.unlisted > 0 {
            let machines = count(self.unlisted, "machine has keys and is", "machines have keys and are");
            lines.push(format!("{machines} not in the inventory: list or revoke what `cinnabar machine list` shows."));
        }
        let command = self.lost.rotation();
        if self.changed > 0 {
            let machines = count(self.changed, "machine has keys that differ", "machines have keys that differ");
            lines.push(format!("{machines} from the inventory. Run `{command}`."));
        } else if self.lost.policies > 0 {
            let policies = count(self.lost.policies, "policy", "policies");
            lines
                .push(format!("Machines know the keys of {policies} that they may not use any more. Run `{command}`."));
        }
        lines
    }
}

/// Revoked machines whose attribute keys still open new policy keys. Each list has at most as many as one rotation
/// allows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Unrotated {
    /// Revoked machines with a key of the active generation, or of the next one.
    #[serde(rename = "unrotated")]
    pub machines: Vec<MachineId>,
    /// Those of them that no rotation under way locks out.
    pub needs_rotation: Vec<MachineId>,
    /// Is a rotation under way?
    pub rotation_under_way: bool,
    /// Certificates and secrets that stay under an earlier restriction, because it excludes these machines.
    pub held_back: usize,
}

impl Unrotated {
    /// The consequences and the next step, for operators; none if there is no such machine.
    pub fn line(&self) -> Option<String> {
        let machines = match self.machines.as_slice() {
            [] => return None,
            [machine] => format!("Revoked machine {machine}"),
            all => format!("{} revoked machines", all.len()),
        };
        let command = rotation_because_of(&self.needs_rotation);
        let next = match (self.needs_rotation.is_empty(), self.rotation_under_way) {
            (true, _) => "The switch of the rotation under way ends this: see `cinnabar rotate status`.".to_owned(),
            (false, true) => format!("This needs another rotation: when the present one has ended, run `{command}`."),
            (false, false) => format!("Run `{command}`."),
        };
        let held = match self.held_back {
            0 => String::new(),
            keys => format!(" {} under an earlier restriction.", count(keys, "key stays", "keys stay")),
        };
        Some(format!(
            "{machines} could still open new keys. Until a rotation, uploads under the affected policies are refused \
             and ACME orders wait.{held} {next}"
        ))
    }
}

fn rotation_because_of(machines: &[MachineId]) -> String {
    const START: &str = "cinnabar rotate start";
    if machines.len() > ROTATION_MACHINES_MAX {
        return format!("{START} --system-compromised");
    }
    machines.iter().fold(START.to_owned(), |command, machine| command + " --because-of " + machine.as_str())
}

/// A policy in use that lost holders: fewer data centers hold it than its zone wants or has accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WeakPolicy {
    /// Its id, hexadecimal.
    pub policy: String,
    /// Its canonical text.
    pub canonical: String,
    /// The zone that uses it.
    pub zone: ZoneId,
    /// Data centers that hold it.
    pub holders: usize,
    /// Data centers that should hold it.
    #[schemars(range(min = 1))]
    pub least: usize,
    /// Number of the zone's certificates and secrets under it.
    pub keys: usize,
}

impl WeakPolicy {
    fn line(&self) -> String {
        let Self { canonical, zone, holders, least, .. } = self;
        let keys = count(self.keys, "key", "keys");
        match holders {
            0 => format!("No data center holds `{canonical}`: {keys} of zone {zone} cannot be used."),
            _ => {
                let holding = count(*holders, "data center holds", "data centers hold");
                format!("Only {holding} `{canonical}`, with {keys} of zone {zone}; the zone wants {least} holders.")
            }
        }
    }
}

/// Keys that machines may know but may no longer use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostAccess {
    /// Policies in use whose keys they could open with attributes that they no longer have.
    pub policies: usize,
    /// Machines, chosen so that at least one of them could open each of these policies.
    pub because_of: Vec<MachineId>,
}

impl LostAccess {
    /// Command for the rotation that gives these policies new keys, and all machines keys with the attributes of the
    /// inventory.
    pub fn rotation(&self) -> String {
        rotation_because_of(&self.because_of)
    }
}

/// Number of certificates that their owners must renew.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExpiryCounts {
    /// Certificates that expire soon.
    #[serde(rename = "certificates_expiring")]
    pub near: usize,
    /// Expired certificates.
    #[serde(rename = "certificates_expired")]
    pub expired: usize,
}

impl ExpiryCounts {
    /// A sentence for operators, if there is anything to report. It names no customer.
    pub fn line(&self) -> Option<String> {
        let Self { near, expired } = self;
        let lists = "`cinnabar cert list --expiring 14` lists them.";
        (near + expired > 0)
            .then(|| format!("Customers' certificates: {near} expiring soon, {expired} expired. {lists}"))
    }
}

/// Results of the probes of all canaries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Shares {
    /// One entry for each canary.
    pub profiles: Vec<ProfileShare>,
    /// Machines that have keys and are not revoked.
    pub machines: usize,
    /// Those among them that have not reported to this process of the authority for a minute.
    pub silent: usize,
    /// The data centers of the silent machines.
    pub silent_data_centers: BTreeSet<DataCenterId>,
}

/// Results of the probes of one canary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProfileShare {
    /// Name of its profile.
    pub profile: String,
    /// Its policy, without the operators' restriction.
    pub policy: String,
    /// The counts of all machines.
    #[serde(flatten)]
    pub counts: ProbeCounts,
    /// Data centers with failed probes, the worst first; at most three.
    pub worst: Vec<DataCenterShare>,
}

/// Results of the probes of one canary from one data center.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataCenterShare {
    /// The data center whose machines requested the signatures.
    pub data_center: DataCenterId,
    /// The counts of its machines.
    #[serde(flatten)]
    pub counts: ProbeCounts,
}

/// Probes of some machines. Each period includes the present hour of the clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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

impl ProbeCounts {
    /// Adds the counts of one machine.
    pub fn add(&mut self, windows: &Windows) {
        self.machines += 1;
        for (sum, count) in [&mut self.hours_2, &mut self.hours_24, &mut self.days_31].into_iter().zip(windows) {
            sum.probes += u64::from(count.probes);
            sum.signed += u64::from(count.signed);
        }
    }

    /// Failed probes in a billion, for each period. In comparisons, a present failure comes before an old one.
    pub fn failures(&self) -> [u64; 3] {
        let part = |count: Probes| {
            count.probes.saturating_sub(count.signed).saturating_mul(1_000_000_000) / count.probes.max(1)
        };
        [self.hours_2, self.hours_24, self.days_31].map(part)
    }
}

/// Probes in one period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Probes {
    /// Signatures that were requested.
    pub probes: u64,
    /// Signatures that arrived and were valid.
    pub signed: u64,
}
