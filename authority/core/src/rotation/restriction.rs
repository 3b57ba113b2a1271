//! The restriction: an additional condition of the operators for all policies, for days when access must be cut
//! quickly.
//!
//! Flow: [`Restrictions::set`] computes the effects of a restriction and, except in a dry run, writes it. From
//! that entry on, uploads are encrypted under the policy and the restriction
//! ([`crate::customers::policies::effective`]), and [`crate::rotation::wrapping`] wraps the existing keys again.
//! Machines that do not satisfy the restriction lose the keys, keep the certificates, and request signatures from
//! others.
//! Invariant: a restriction never widens a policy. After its end each customer's own policy applies again, without any
//! action of the customer.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cinnabar_abe::{Attributes, Policy, PolicyError, PolicyId};
use cinnabar_authority_api::http::{Effect, Preview, Restricted, RestrictionView, SlowerRegion, Wait};
use cinnabar_authority_api::records::{Content, PolicyRef, Restriction};
use cinnabar_authority_api::{DataCenterId, RecordKey, ZoneId};

use crate::audit::actions::record_action;
use crate::customers::policies::effective::{Effective, OwnPolicy};
use crate::customers::uploads::{FEW_HOLDERS, Uploads};
use crate::fleet::preview::Quantiles;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// A customer's own policy in use.
struct OwnPolicyUse {
    /// One of the policy keys that something is wrapped to.
    sample: PolicyRef,
    keys: usize,
    zones: BTreeSet<ZoneId>,
}

/// Service that sets and ends the restriction.
pub struct Restrictions {
    uploads: Arc<Uploads>,
}

impl Restrictions {
    /// Restricts the keys and secrets that these uploads store.
    pub fn new(uploads: Arc<Uploads>) -> Self {
        Self { uploads }
    }

    /// The restriction in force.
    pub fn current(&self) -> Option<RestrictionView> {
        let record_index = self.uploads.publisher.record_index().read();
        record_index.rotations().restriction().map(Into::into)
    }

    fn wanted(&self, text: &str) -> Result<Restriction, Problem> {
        self.uploads.policies.restriction(text, self.uploads.env.clock.unix_ms())
    }

    /// Restricts every policy; replaces the restriction in force, if any.
    ///
    /// # Errors
    /// The codes of policies; `no-data-center` for a restriction that no live machine satisfies; `unavailable`;
    /// `last-holders` when a key in use would have no holder and the operator did not acknowledge that.
    pub async fn set(
        self: &Arc<Self>,
        actor: &str,
        text: &str,
        acknowledged: bool,
        dry_run: bool,
    ) -> Result<Restricted, Problem> {
        let (this, text) = (self.clone(), text.to_owned());
        let looked = self.uploads.blocking(move |_| {
            let restriction = this.wanted(&text)?;
            Ok((this.change(Some(&restriction))?, restriction))
        });
        let (mut restricted, restriction) = looked.await?;
        if dry_run {
            return Ok(restricted);
        }
        if let (false, Some(effect)) = (acknowledged, restricted.few_holders.iter().find(|effect| effect.is_fatal())) {
            return Err(no_holder(effect));
        }
        let details = [("condition", restriction.canonical.as_str()), ("text", restriction.text.as_str())];
        record_action(&self.uploads.audit, actor, "restrict keys", &RecordKey::Restriction, &details).await?;
        let written = self.uploads.publisher.transact_urgently(|record_index| {
            let mut plan = Plan::new();
            let before = record_index.rotations().restriction();
            if before.is_none_or(|before| before.compiled != restriction.compiled) {
                plan.put(restriction.clone());
            } else {
                plan.rest_on(restriction.key());
            }
            Ok::<_, Problem>((plan, ()))
        });
        restricted.index = written.await?.1;
        restricted.restriction = self.current();
        Ok(restricted)
    }

    /// Ends the restriction in force: every key is wrapped under its customer's own policy again.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn lift(self: &Arc<Self>, actor: &str, dry_run: bool) -> Result<Restricted, Problem> {
        let this = self.clone();
        let mut lifted = self.uploads.blocking(move |_| this.change(None)).await?;
        if dry_run || self.current().is_none() {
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
        let before = self.uploads.policies.previews(before.iter())?;
        let seen = self.uploads.policies.previews(after.iter().map(|after| &after.policy))?;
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
        let (loses_keys, regains_keys) = machines(&record_index, present.as_ref(), wanted)?;
        Ok(Restricted {
            restriction: wanted.map(Into::into),
            keys: known.iter().map(|(used, _)| used.keys).sum(),
            policies: known.len(),
            few_holders,
            slower: slower.regions(),
            loses_keys,
            regains_keys,
            index: 0,
        })
    }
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
            let used =
                all.entry(own).or_insert_with(|| OwnPolicyUse { sample: *policy, keys: 0, zones: BTreeSet::new() });
            used.keys += count;
            if !used.zones.contains(zone) {
                used.zones.insert(zone.clone());
            }
        }
    }
    all.into_iter().collect()
}

type Machines = BTreeMap<DataCenterId, usize>;

/// Machines that satisfy only the present restriction, and those that satisfy only the wanted one, by data center.
fn machines(
    record_index: &RecordIndex,
    present: Option<&Restriction>,
    wanted: Option<&Restriction>,
) -> Result<(Machines, Machines), Problem> {
    let policy =
        |restriction: Option<&Restriction>| restriction.map(|restriction| restriction.compiled.policy()).transpose();
    let broken = |error: PolicyError| internal("a restriction", &error);
    let (present, wanted) = (policy(present).map_err(broken)?, policy(wanted).map_err(broken)?);
    let meets =
        |policy: &Option<Policy>, set: &Attributes| policy.as_ref().is_none_or(|policy| policy.is_satisfied_by(set));
    let (mut loses, mut regains) = (Machines::new(), Machines::new());
    // Machines of one kind share their attributes.
    let mut verdicts: HashMap<*const Attributes, (bool, bool)> = HashMap::new();
    for (_, machine) in record_index.trusted() {
        let Some((_, set)) = machine.issued.last() else { continue };
        let verdict = verdicts.entry(Arc::as_ptr(set)).or_insert_with(|| (meets(&present, set), meets(&wanted, set)));
        let changed = match verdict {
            (true, false) => &mut loses,
            (false, true) => &mut regains,
            _ => continue,
        };
        *changed.entry(machine.data_center.clone()).or_default() += 1;
    }
    Ok((loses, regains))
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
