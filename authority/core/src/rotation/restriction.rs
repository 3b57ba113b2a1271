//! The restriction: an additional condition of the operators for all policies, for days when access must be cut
//! quickly.
//!
//! Flow: [`Restrictions::set`] computes the effects of a restriction and, except in a dry run, writes it. Edge nodes
//! obey that record at once. From that entry on, uploads are encrypted under the policy and the restriction
//! ([`crate::customers::policies::effective`]), and [`crate::rotation::wrapping`] wraps the existing keys again. A
//! rotation then makes the attribute keys in the excluded place useless; [`waits`] decides when that has happened.
//! [`Restrictions::run`] keeps the record's list of moved machines up to date.
//! Invariant: a restriction never widens a policy. After its end each customer's own policy applies again, without any
//! action of the customer.

pub mod waits;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::{Attributes, Policy, PolicyError, PolicyId};
use cinnabar_authority_api::http::{Effect, Preview, Restricted, SlowerRegion, Wait};
use cinnabar_authority_api::records::{Content, PolicyRef, RestrictedPlace, Restriction};
use cinnabar_authority_api::{MachineId, RecordKey, ZoneId};
use parking_lot::Mutex;

use self::waits::moved;
use crate::audit::actions::record_action;
use crate::customers::policies::effective::{Effective, OwnPolicy};
use crate::customers::uploads::{FEW_HOLDERS, Uploads};
use crate::fleet::preview::Quantiles;
use crate::issuer::OURSELVES;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// Time between two comparisons of the inventory with the record's list of moved machines.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A customer's own policy in use.
struct OwnPolicyUse {
    /// One of the policy keys that something is wrapped to.
    sample: PolicyRef,
    keys: usize,
    /// Number of keys by the policy that they are wrapped under now.
    under: HashMap<PolicyId, usize>,
    zones: BTreeSet<ZoneId>,
}

/// The restriction that an operator requests.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// The condition.
    pub text: String,
    /// As [`Restriction::no_serving`].
    pub no_serving: bool,
}

impl From<&str> for Wanted {
    fn from(text: &str) -> Self {
        Self { text: text.to_owned(), no_serving: false }
    }
}

/// Service that sets and ends the restriction.
pub struct Restrictions {
    uploads: Arc<Uploads>,
    /// The moved machines at the last comparison.
    compared: Mutex<Option<Vec<MachineId>>>,
}

impl Restrictions {
    /// Restricts the keys and secrets that these uploads store.
    pub fn new(uploads: Arc<Uploads>) -> Self {
        Self { uploads, compared: Mutex::default() }
    }

    fn current(&self) -> Option<Restriction> {
        self.uploads.publisher.record_index().read().rotations().restriction().cloned()
    }

    fn compile(&self, wanted: &Wanted) -> Result<Restriction, Problem> {
        let mut restriction = self.uploads.policies.restriction(&wanted.text, self.uploads.env.clock.unix_ms())?;
        let (inventory, record_index) =
            (self.uploads.policies.inventory(), self.uploads.publisher.record_index().read());
        restriction.no_serving = wanted.no_serving;
        restriction.moved = moved(&record_index, &inventory, &restriction);
        Ok(successor(&record_index, restriction))
    }

    /// Restricts every policy; replaces the restriction in force, if any.
    ///
    /// # Errors
    /// The codes of policies; `no-data-center` for a restriction that no live machine satisfies; `unavailable`;
    /// `last-holders` when a key in use would have no holder and the operator did not acknowledge that.
    pub async fn set(
        self: &Arc<Self>,
        actor: &str,
        wanted: impl Into<Wanted>,
        acknowledged: bool,
        dry_run: bool,
    ) -> Result<Restricted, Problem> {
        let (this, wanted): (_, Wanted) = (self.clone(), wanted.into());
        let looked = self.uploads.blocking(move |_| {
            let restriction = this.compile(&wanted)?;
            Ok((this.change(Some(&restriction))?, restriction))
        });
        let (mut restricted, restriction) = looked.await?;
        if let (false, Some(effect)) = (acknowledged, restricted.few_holders.iter().find(|effect| effect.is_fatal())) {
            return Err(no_holder(effect));
        }
        if dry_run {
            return Ok(restricted);
        }
        // A restore sets the restriction again from these details.
        let compiled = restriction.compiled.to_string();
        let details = [
            ("condition", restriction.canonical.as_str()),
            ("text", restriction.text.as_str()),
            ("compiled", compiled.as_str()),
            ("no_serving", if restriction.no_serving { "true" } else { "false" }),
        ];
        record_action(&self.uploads.audit, actor, "restrict keys", &RecordKey::Restriction, &details).await?;
        let written = self.uploads.publisher.transact_urgently(|record_index| {
            let (mut plan, next) = (Plan::new(), successor(record_index, restriction.clone()));
            if record_index.rotations().restriction() == Some(&next) {
                plan.rest_on(next.key());
            } else {
                plan.put(next);
            }
            Ok::<_, Problem>((plan, ()))
        });
        restricted.index = written.await?.1;
        Ok(restricted)
    }

    /// Keeps the record's list of moved machines up to date, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            if let Err(problem) = self.look().await {
                tracing::warn!(problem = problem.detail(), "cannot list moved machines in the restriction; retrying");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes the machines that have moved into the restricted place, or have their true attributes now.
    ///
    /// # Errors
    /// `unavailable`, `conflict`: call it again.
    pub async fn look(&self) -> Result<(), Problem> {
        let Some(present) = self.current().filter(|_| self.uploads.publisher.guard().check().is_ok()) else {
            return Ok(());
        };
        let inventory = self.uploads.policies.inventory();
        let found = moved(&self.uploads.publisher.record_index().read(), &inventory, &present);
        // Another process may have another inventory. A machine leaves the list only when the result here changes, so
        // that the two do not overwrite each other without end.
        let is_known = self.compared.lock().as_ref() == Some(&found);
        if found != present.moved && !(is_known && found.iter().all(|id| present.moved.contains(id))) {
            let names = found.iter().map(MachineId::as_str).collect::<Vec<_>>().join(" ");
            let details = [("machines", names.as_str())];
            record_action(&self.uploads.audit, OURSELVES, "list moved machines", &RecordKey::Restriction, &details)
                .await?;
            let written = self.uploads.publisher.transact(|record_index| {
                let mut plan = Plan::new();
                if record_index.rotations().restriction() == Some(&present) {
                    plan.put(Restriction { moved: found.clone(), ..present.clone() });
                }
                Ok::<_, Problem>((plan, ()))
            });
            written.await?;
        }
        *self.compared.lock() = Some(found);
        Ok(())
    }

    /// Ends the restriction in force: every key is wrapped under its customer's own policy again.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn lift(self: &Arc<Self>, actor: &str, dry_run: bool) -> Result<Restricted, Problem> {
        if self.current().is_none() {
            return Ok(Restricted::default());
        }
        let this = self.clone();
        let mut lifted = self.uploads.blocking(move |_| this.change(None)).await?;
        if dry_run {
            return Ok(lifted);
        }
        record_action(&self.uploads.audit, actor, "lift restriction", &RecordKey::Restriction, &[]).await?;
        let written = self.uploads.publisher.transact_urgently(|record_index| {
            let mut plan = Plan::new();
            if record_index.rotations().restriction().is_some() {
                plan.end::<Restriction>(RecordKey::Restriction);
            }
            Ok::<_, Problem>((plan, ()))
        });
        lifted.index = written.await?.1;
        Ok(lifted)
    }

    /// Compares every policy in use with its form after the change.
    fn change(&self, wanted: Option<&Restriction>) -> Result<Restricted, Problem> {
        let (used, present, owns) = {
            let record_index = self.uploads.publisher.record_index().read();
            let used = used(&record_index);
            let owns: Vec<Option<OwnPolicy>> =
                used.iter().map(|(_, used)| OwnPolicy::of(&record_index, &used.sample)).collect();
            (used, record_index.rotations().restriction().cloned(), owns)
        };
        let cluster = &self.uploads.cluster;
        let (mut before, mut after, mut known) = (Vec::new(), Vec::new(), Vec::new());
        for ((_, used), own) in used.into_iter().zip(owns) {
            // Without its record, nobody can open the key.
            let Some(own) = own else { continue };
            before.push(Effective::of(own.clone(), present.as_ref(), cluster)?.policy);
            after.push(Effective::of(own.clone(), wanted, cluster)?);
            known.push((used, own));
        }
        let before = self.uploads.policies.previews(before.iter(), present.as_ref())?;
        let seen = self.uploads.policies.previews(after.iter().map(|after| &after.policy), wanted)?;
        let mut few_holders = Vec::new();
        let mut slower = ExtraWaits::default();
        let record_index = self.uploads.publisher.record_index().read();
        for (n, (used, own)) in known.iter().enumerate() {
            slower.add(&before[n], &seen[n], used.keys);
            let wants = |zone: &ZoneId| record_index.zones().get(zone).map_or(0, |zone| zone.limits.data_centers_min);
            let effect = Effect {
                policy: after[n].own.to_string(),
                canonical: own.canonical.clone(),
                before: before[n].holders.count,
                after: seen[n].holders.count,
                least: used.zones.iter().map(wants).max().unwrap_or(0),
                keys: used.keys,
                zones: used.zones.clone(),
            };
            if effect.after < effect.before && (effect.is_below() || effect.is_fatal()) {
                few_holders.push(effect);
            }
        }
        few_holders.sort_by_key(|effect| (effect.after, std::cmp::Reverse(effect.keys)));
        let left = known.iter().zip(&after).map(|((used, _), to)| used.keys - used.under.get(&to.id).unwrap_or(&0));
        let left: Vec<usize> = left.filter(|keys| *keys > 0).collect();
        let mut restricted = Restricted {
            restriction: wanted.map(Into::into),
            changed: present.as_ref() != wanted,
            keys: left.iter().sum(),
            policies: left.len(),
            few_holders,
            slower: slower.regions(),
            ..Restricted::default()
        };
        let owns: Vec<Policy> = known.iter().filter_map(|(_, own)| own.compiled.policy().ok()).collect();
        count_machines(&record_index, wanted, &owns, &mut restricted)?;
        Ok(restricted)
    }
}

/// The record that follows the one in force. The same condition keeps its text and start. Another one gets a start that
/// no rotation has recorded, even if the clock went back.
fn successor(record_index: &RecordIndex, wanted: Restriction) -> Restriction {
    let rotations = record_index.rotations();
    if let Some(same) = rotations.restriction().filter(|present| present.compiled == wanted.compiled) {
        return Restriction { no_serving: wanted.no_serving, moved: wanted.moved, ..same.clone() };
    }
    let recorded = rotations.all().filter_map(|rotation| rotation.restriction.as_ref());
    let since_ms = recorded.map(|earlier| earlier.since_ms + 1).fold(wanted.since_ms, u64::max);
    Restriction { since_ms, ..wanted }
}

fn no_holder(effect: &Effect) -> Problem {
    let Effect { canonical, keys, .. } = effect;
    let detail = format!("No data center would hold `{canonical}` any more, with {keys} keys under it.");
    Problem::new(Code::LastHolders, detail)
        .at("/policy")
        .hint(format!("Their sites would go offline. Restrict less, or send \"acknowledge\": [\"{FEW_HOLDERS}\"]."))
}

/// The customers' own policies in use, in the order of their ids.
fn used(record_index: &RecordIndex) -> Vec<(PolicyId, OwnPolicyUse)> {
    let mut all: BTreeMap<PolicyId, OwnPolicyUse> = BTreeMap::new();
    for (zone, policies) in record_index.uses().zones() {
        for (policy, count) in policies {
            let own = record_index.rotations().own(&policy.id.0);
            let used = all.entry(own).or_insert_with(|| OwnPolicyUse {
                sample: *policy,
                keys: 0,
                under: HashMap::new(),
                zones: BTreeSet::new(),
            });
            used.keys += count;
            *used.under.entry(policy.id.0).or_default() += count;
            if !used.zones.contains(zone) {
                used.zones.insert(zone.clone());
            }
        }
    }
    all.into_iter().collect()
}

/// Counts the machines that lose or regain keys or signatures, by data center. `owns` are the policies in use.
fn count_machines(
    record_index: &RecordIndex,
    wanted: Option<&Restriction>,
    owns: &[Policy],
    restricted: &mut Restricted,
) -> Result<(), Problem> {
    let broken = |error: PolicyError| internal("a restriction", &error);
    let wanted = wanted.map(Restriction::place).transpose().map_err(broken)?;
    let places: [Option<&RestrictedPlace>; 2] = [record_index.rotations().place(), wanted.as_ref()];
    let silenced = places.map(|place| place.filter(|place| place.no_serving));
    // Machines of one kind share their attributes.
    let mut holders: HashMap<*const Attributes, bool> = HashMap::new();
    for (id, machine) in record_index.trusted() {
        let holds = machine.issued.iter().any(|(_, set)| {
            *holders.entry(Arc::as_ptr(set)).or_insert_with(|| owns.iter().any(|own| own.is_satisfied_by(set)))
        });
        let keys = places.map(|place| holds && !machine.is_in(id, place));
        let serving = silenced.map(|place| !machine.is_in(id, place));
        for ([before, after], lost, regained) in [
            (keys, &mut restricted.loses_keys, &mut restricted.regains_keys),
            (serving, &mut restricted.stops_serving, &mut restricted.serves_again),
        ] {
            if before != after {
                let changed = if before { lost } else { regained };
                *changed.entry(machine.data_center.clone()).or_default() += 1;
            }
        }
    }
    Ok(())
}

/// Additional wait of new connections, by region: milliseconds with the number of keys.
#[derive(Default)]
struct ExtraWaits(BTreeMap<String, Vec<(f64, usize)>>);

impl ExtraWaits {
    /// Compares the two previews of one policy.
    fn add(&mut self, before: &Preview, after: &Preview, keys: usize) {
        for region in &after.latency.regions {
            let was = before.latency.regions.iter().find(|was| was.region == region.region);
            let extra_ms = region.extra_ms.p50 - was.map_or(0.0, |was| was.extra_ms.p50);
            if extra_ms > 0.0 {
                self.0.entry(region.region.clone()).or_default().push((extra_ms, keys));
            }
        }
    }

    fn regions(self) -> Vec<SlowerRegion> {
        let slower = |(region, waits): (String, Vec<(f64, usize)>)| {
            let keys: usize = waits.iter().map(|(_, keys)| keys).sum();
            let waits = Quantiles::new(waits.into_iter().map(|(ms, keys)| (ms, keys as u64)));
            let at = |hundredths| waits.at(hundredths).unwrap_or(0.0);
            SlowerRegion { region, keys, extra_ms: Wait { p50: at(50), p95: at(95) } }
        };
        let mut regions: Vec<SlowerRegion> = self.0.into_iter().map(slower).collect();
        regions.sort_by(|a, b| b.extra_ms.p95.total_cmp(&a.extra_ms.p95));
        regions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_is_as_slow_as_most_of_its_keys() {
        let waits = Quantiles::new([(1.04, 90), (20.0, 5), (300.0, 5)].into_iter());
        assert_eq!([50, 95, 96, 100].map(|hundredths| waits.at(hundredths).unwrap()), [1.0, 20.0, 300.0, 300.0]);
        let slower = ExtraWaits([("EU".to_owned(), Vec::new())].into()).regions();
        assert_eq!(slower[0].extra_ms.p95.to_bits(), 0.0_f64.to_bits());
    }
}
