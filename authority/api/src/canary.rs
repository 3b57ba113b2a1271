//! Canaries: the names of the authority's own certificates, and the counts that machines report about them.
//!
//! A canary is a certificate record in the zone [`ZONE`], which has no zone record. Its name is that of its
//! [`Profile`]. Its id is the start of the id of its policy, so a renewal, a rotation or a restriction keeps the id.
//! Invariant: there are never more than [`PROFILES`] canaries, and a machine's counts are at most what an honest
//! machine can count (docs/canaries.md).

use std::collections::BTreeMap;

use crate::names::{CertId, Hostname, ZoneId};
use crate::proto;

/// The reserved zone of all canaries, and the domain of their names. RFC 6761 section 6.4 keeps it out of the DNS.
pub const ZONE: &str = "canary.invalid";
/// Number of profiles.
pub const PROFILES: usize = 8;
/// Names of the profiles: first those of [`STANDARD_POLICIES`], then those for the most used policies.
const NAMES: [&str; PROFILES] = ["us", "eu", "highest", "used-1", "used-2", "used-3", "used-4", "used-5"];
/// The policies for the US, the EU and the highest security.
pub const STANDARD_POLICIES: [&str; 3] = ["country: US", "region: EU", "tier: highest"];
/// Lengths of the periods that machines report, in hours of the clock. The present hour is one of them.
pub const WINDOW_HOURS: [u32; 3] = [2, 24, HOURS_KEPT];
/// Hours for which a machine keeps its counts: 31 days.
pub const HOURS_KEPT: u32 = 31 * 24;
/// Most probes of one canary that a machine counts in an hour: twice the usual number.
pub const PROBES_PER_HOUR_MAX: u8 = 120;
/// Most canaries whose counts a machine keeps and reports: the present ones, and some that may return.
pub const COUNTED_MAX: usize = PROFILES + 4;

/// A kind of key that is probed: one of the standard policies, or a place for one of the most used policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}", self.as_str())]
pub struct Profile(usize);

impl Profile {
    /// Every profile, the standard ones first.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..PROFILES).map(Self)
    }

    /// The profile whose canary has this name.
    pub fn of(hostname: &Hostname) -> Option<Self> {
        let name = hostname.as_str().strip_suffix(ZONE)?.strip_suffix('.')?;
        Self::all().find(|profile| profile.as_str() == name)
    }

    /// Its name in metrics and answers.
    pub const fn as_str(self) -> &'static str {
        NAMES[self.0]
    }

    /// The name of its canary.
    pub fn hostname(self) -> Hostname {
        format!("{self}.{ZONE}").parse().expect("the names of profiles are labels of hostnames")
    }

    /// The text of its policy; none if use decides the policy.
    pub fn standard_policy(self) -> Option<&'static str> {
        STANDARD_POLICIES.get(self.0).copied()
    }
}

/// The reserved zone.
pub fn zone() -> ZoneId {
    ZONE.parse().expect("a valid id")
}

/// Is this the reserved zone?
pub fn is_zone(zone: &ZoneId) -> bool {
    zone.as_str() == ZONE
}

/// Is this name the reserved domain, or below it?
pub fn is_reserved(hostname: &Hostname) -> bool {
    hostname.as_str().strip_suffix(ZONE).is_some_and(|above| above.is_empty() || above.ends_with('.'))
}

/// Probes of one canary in each period of [`WINDOW_HOURS`].
pub type Windows = [proto::ProbeCount; WINDOW_HOURS.len()];

/// Checks the counts of a report. The error names the broken rule.
pub(crate) fn read(list: Vec<proto::CanaryCounts>) -> Result<BTreeMap<CertId, Windows>, &'static str> {
    if list.len() > COUNTED_MAX {
        return Err("canaries: more than 12");
    }
    let mut all = BTreeMap::new();
    for proto::CanaryCounts { certificate, windows } in list {
        let id = certificate.parse().map_err(|_| "canaries: invalid certificate id")?;
        let windows: Windows = windows.try_into().map_err(|_| "canaries: not three periods")?;
        let is_possible = |(count, hours): (&proto::ProbeCount, u32)| {
            count.signed <= count.probes && count.probes <= hours * u32::from(PROBES_PER_HOUR_MAX)
        };
        if !windows.iter().zip(WINDOW_HOURS).all(is_possible) {
            return Err("canaries: more signatures than probes, or more than 120 probes an hour");
        }
        if all.insert(id, windows).is_some() {
            return Err("canaries: one certificate twice");
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_under_the_domain_are_reserved() {
        for profile in Profile::all() {
            assert_eq!(Profile::of(&profile.hostname()), Some(profile));
        }
        let is = |name: &str| is_reserved(&name.parse().unwrap());
        assert!(is("canary.invalid") && is("*.canary.invalid") && is("a.b.canary.invalid"));
        assert!(!is("mycanary.invalid") && !is("canary.invalid.example"));
    }

    #[test]
    fn a_machine_cannot_report_more_than_an_honest_one_counts() {
        let counts = |n: usize, probes, signed| proto::CanaryCounts {
            certificate: format!("{n:032x}"),
            windows: vec![proto::ProbeCount { probes, signed }; 3],
        };
        assert_eq!(read((0..COUNTED_MAX).map(|n| counts(n, 240, 240)).collect()).unwrap().len(), COUNTED_MAX);
        for lie in [
            vec![counts(1, 241, 0)],
            vec![counts(1, 1, 2)],
            vec![counts(1, 1, 1); 2],
            (0..=COUNTED_MAX).map(|n| counts(n, 1, 1)).collect(),
            vec![proto::CanaryCounts { windows: Vec::new(), ..counts(1, 1, 1) }],
            vec![proto::CanaryCounts { certificate: "eu".to_owned(), ..counts(1, 1, 1) }],
        ] {
            assert!(read(lie.clone()).is_err(), "{lie:?}");
        }
    }
}
