//! Limits for the bytes that zones and machines write to the audit log.
//!
//! Invariant: operators and the authority's own work have no limit, and zones leave them a reserve on the disk. A
//! budget is checked before an entry and charged after it, so the entries in progress can exceed it. Counts start at
//! zero at 00:00 UTC, and when the process starts.

use std::collections::BTreeMap;
use std::fmt::Display;

use cinnabar_runtime::config::Bytes;
use serde::{Deserialize, Serialize};

use crate::metrics;
use crate::problem::{Code, Problem};

const DAY_MS: u64 = 24 * 3600 * 1_000;
const MIB: u64 = 1024 * 1024;

/// Settings of an audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// Bytes that one zone may write in a day.
    pub zone_budget: Bytes,
    /// Bytes that one machine may write in a day, from its enrolment on.
    pub machine_budget: Bytes,
    /// Free space of the disk that zones may not use.
    pub reserve: Bytes,
    /// Size at which a segment is closed.
    pub segment_size: Bytes,
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self {
            zone_budget: Bytes(64 * MIB),
            machine_budget: Bytes(4 * MIB),
            reserve: Bytes(128 * MIB),
            segment_size: Bytes(64 * MIB),
        }
    }
}

/// The actor of an action that the zone's budget pays for. `by` is a token, or the authority's work for the zone.
pub fn zone_actor(zone: &dyn Display, by: &str) -> String {
    format!("zone {zone} by {by}")
}

/// The owner of a budget.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Account {
    Zone(String),
    Machine(String),
}

impl Account {
    /// The account of an actor, if it has a budget.
    pub(super) fn of(actor: &str) -> Option<Self> {
        match actor.split(' ').collect::<Vec<_>>()[..] {
            ["zone", zone, ..] => Some(Self::Zone(zone.to_owned())),
            ["machine", machine] => Some(Self::Machine(machine.to_owned())),
            [identity] => identity.rsplit_once("/edge/").map(|(_, machine)| Self::Machine(machine.to_owned())),
            _ => None,
        }
    }
}

/// The settings, and the bytes that each account has written today.
#[derive(Debug, Default)]
pub(super) struct Budgets {
    pub(super) conf: AuditConfig,
    /// Days since 1970.
    day: u64,
    spent: BTreeMap<Account, u64>,
}

impl Budgets {
    fn today(&mut self, now_ms: u64) -> &mut BTreeMap<Account, u64> {
        if self.day != now_ms / DAY_MS {
            (self.day, self.spent) = (now_ms / DAY_MS, BTreeMap::new());
        }
        &mut self.spent
    }

    /// Checks that an account may write an action to a disk with this much free space.
    pub(super) fn admit(&mut self, account: &Account, action: &str, free: u64, now_ms: u64) -> Result<(), Problem> {
        let (owner, setting, budget) = match account {
            Account::Zone(_) if free < self.conf.reserve.0 => {
                metrics::audit_refused("reserve").increment(1);
                let detail = "The remaining space for the audit log is reserved for operators, so nothing was changed.";
                return Err(Problem::new(Code::Unavailable, detail)
                    .hint("An operator must free space on the authority's disk; then try again."));
            }
            // The thief of a token must not keep a zone from deleting its keys. Only what exists can be deleted.
            Account::Zone(_) if action.starts_with("delete ") => return Ok(()),
            Account::Zone(zone) => (format!("Zone {zone}"), "zone_budget", self.conf.zone_budget),
            Account::Machine(machine) => (format!("Machine {machine}"), "machine_budget", self.conf.machine_budget),
        };
        if self.today(now_ms).get(account).copied().unwrap_or(0) < budget.0 {
            return Ok(());
        }
        metrics::audit_refused(setting).increment(1);
        let detail = format!("{owner} has written its limit of {budget} to the audit log today; nothing was changed.");
        Err(Problem::new(Code::Quota, detail)
            .hint(format!("Try again after 00:00 UTC, or ask the operator for a higher `audit.{setting}`.")))
    }

    /// Counts written bytes.
    pub(super) fn charge(&mut self, account: Account, bytes: u64, now_ms: u64) {
        *self.today(now_ms).entry(account).or_default() += bytes;
    }

    /// The largest share of its budget that an account has spent today; 1 is all of it.
    pub(super) fn highest_share(&mut self, now_ms: u64) -> f64 {
        let conf = self.conf;
        let shares = self.today(now_ms).iter().map(|(account, spent)| {
            let budget = if matches!(account, Account::Zone(_)) { conf.zone_budget } else { conf.machine_budget };
            *spent as f64 / budget.0.max(1) as f64
        });
        shares.fold(0.0, f64::max)
    }
}
