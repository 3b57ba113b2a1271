//! Policies: from a customer's text to a decision, and to the policy key that a secret is wrapped to.
//!
//! Flow: [`Policies::decide`] compiles a text for the present machines ([`fleet`]), adds the operators' restriction
//! ([`effective`]) and previews the holders; [`Decision::redundancy`] refuses a policy with too few holders;
//! [`Policies::key`] finds the policy's key or creates one; `retirement` destroys unused keys.
//! Invariant: equal policies share one key, different ones never do; the private half of a key exists only until it is
//! encrypted for the machines that satisfy the policy, and is then wiped.

pub mod comparison;
pub mod effective;
pub mod exposure;
pub mod fleet;
pub mod key;
pub mod retirement;
pub mod revocation;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use arc_swap::ArcSwap;
use cinnabar_abe::{Attributes, Policy, PolicyId};
use cinnabar_authority_api::compile::{Compiled, EVERYWHERE};
use cinnabar_authority_api::http::{Details, Preview, Warning};
use cinnabar_authority_api::records::{CompiledPolicy, Restriction};
use cinnabar_authority_api::schema::{DATA_CENTER, Schema};
use cinnabar_authority_api::{DataCenterId, SchemaVersion};
use cinnabar_runtime::Rng;
use cinnabar_runtime::id::ClusterId;
use parking_lot::{Mutex, RwLock};

use self::effective::{Effective, OwnPolicy, check_restriction};
use self::fleet::Fleet;
pub use self::key::{PolicyKey, has_room};
use self::revocation::{REVOKED_MACHINE, RISK, RevokedKeys, Waiver};
use crate::fleet::inventory::Inventory;
use crate::fleet::losses::details;
use crate::fleet::preview::RoundTrips;
use crate::problem::{Code, Problem};
use crate::records::record_index::RecordIndex;

/// Additional wait from which on a warning names the region, in ms.
const SLOW_REGION_MS: f64 = 100.0;

/// A value that no schema and no data center has: their words are in lower case or consist of two capitals.
pub(crate) const OF_NO_POLICY: &str = "OF_NO_POLICY";

/// A policy that passed every check, and its present effect.
#[derive(Debug, Clone)]
pub struct Decision {
    /// The customer's policy, compiled, and its texts.
    pub compiled: Compiled,
    /// The policy that keys are encrypted under: the customer's own, with the operators' restriction if there is one.
    pub effective: Effective,
    /// The id of the effective policy.
    pub id: PolicyId,
    /// The holders, and the consequences for redundancy and latency.
    pub preview: Preview,
    /// Could a revoked machine open a new key under the effective policy?
    pub is_open_to_revoked: bool,
    /// The reason to wrap the secret even then.
    pub waiver: Waiver,
    /// Could a machine that moved into the restricted place open such a key?
    is_open_to_moved: bool,
    /// The restriction in force, in canonical form.
    restriction: Option<String>,
    /// Number of data centers that would hold the key without the restriction.
    own_count: usize,
}

/// Decides about policies, and finds or creates their keys.
pub struct Policies {
    cluster: ClusterId,
    record_index: Arc<RwLock<RecordIndex>>,
    inventory: Arc<ArcSwap<Inventory>>,
    measured: Arc<ArcSwap<RoundTrips>>,
    rng: Arc<dyn Rng>,
    /// The fleet of the newest record index state, with its [`RecordIndex::changes`]; building it iterates over all
    /// machines.
    newest: Mutex<Option<(u64, Arc<Fleet>)>>,
}

impl Policies {
    /// Decides with this record index and this inventory.
    pub fn new(
        cluster: ClusterId,
        record_index: Arc<RwLock<RecordIndex>>,
        inventory: Arc<ArcSwap<Inventory>>,
        measured: Arc<ArcSwap<RoundTrips>>,
        rng: Arc<dyn Rng>,
    ) -> Self {
        Self { cluster, record_index, inventory, measured, rng, newest: Mutex::default() }
    }

    fn fleet(&self) -> Result<Arc<Fleet>, Problem> {
        let record_index = self.record_index.read();
        let mut newest = self.newest.lock();
        if let Some((_, fleet)) = newest.as_ref().filter(|(changes, _)| *changes == record_index.changes()) {
            return Ok(fleet.clone());
        }
        let fleet = Arc::new(Fleet::of(&record_index)?);
        *newest = Some((record_index.changes(), fleet.clone()));
        Ok(fleet)
    }

    /// The inventory in use.
    pub fn inventory(&self) -> Arc<Inventory> {
        self.inventory.load_full()
    }

    /// The schema in use, and the compiled labels that some live machine does not have yet.
    ///
    /// # Errors
    /// `unavailable` before the store has a schema.
    pub fn schema(&self) -> Result<(SchemaVersion, Schema, Vec<String>), Problem> {
        let fleet = self.fleet()?;
        let (version, schema) = &fleet.schema;
        let missing = schema.compiled_labels().into_iter().filter(|label| !fleet.held.contains(label));
        Ok((*version, schema.clone(), missing.collect()))
    }

    /// Compiles a text and previews its present holders. `pointer` names the request's field with the text. Takes some
    /// milliseconds.
    ///
    /// # Errors
    /// The codes of policies, and `no-data-center`.
    pub fn decide(&self, text: &str, pointer: &'static str) -> Result<Decision, Problem> {
        let (fleet, inventory) = (self.fleet()?, self.inventory.load());
        let compiled = fleet.compile_held(text, &self.cluster, &inventory);
        let compiled = compiled.map_err(|problem| Problem::of_policy(&problem, pointer))?;
        let decision = fleet.decide(compiled, &self.cluster, &inventory, &self.measured.load())?;
        let is_open_to_revoked = RevokedKeys::of(&self.record_index.read()).open(&decision.effective.policy);
        Ok(Decision { is_open_to_revoked, ..decision })
    }

    /// Compiles a text, whether or not a machine satisfies it.
    ///
    /// # Errors
    /// The codes of policies; `unavailable` without schema or generation.
    pub fn own(&self, text: &str) -> Result<OwnPolicy, Problem> {
        let fleet = self.fleet()?;
        let compiled = fleet.compile(text, &self.cluster, &self.inventory.load());
        let compiled = compiled.map_err(|problem| Problem::of_policy(&problem, "/policy"))?;
        Ok(OwnPolicy::sent(&compiled, fleet.schema.0))
    }

    /// Compiles an operator's restriction, which at least one live machine satisfies.
    ///
    /// # Errors
    /// The codes of policies, and `no-data-center`.
    pub fn restriction(&self, text: &str, now_ms: u64) -> Result<Restriction, Problem> {
        if text.trim().is_empty() {
            let detail = "An empty restriction would restrict nothing.";
            return Err(Problem::new(Code::InvalidField, detail).at("/policy").hint("Lift the one in force instead."));
        }
        let compiled = self.fleet()?.compile_held(text, &self.cluster, &self.inventory.load());
        let compiled = compiled.map_err(|problem| Problem::of_policy(&problem, "/policy"))?;
        check_restriction(&compiled.policy)?;
        let Compiled { policy, text, canonical, .. } = compiled;
        Ok(Restriction {
            text,
            canonical,
            compiled: (&policy).into(),
            since_ms: now_ms,
            no_serving: false,
            moved: Vec::new(),
        })
    }

    /// Previews many policies over the live machines, under a restriction. Those with the same holders share one
    /// preview.
    ///
    /// # Errors
    /// `unavailable` without schema or generation.
    pub fn previews<'a>(
        &self,
        policies: impl Iterator<Item = &'a Policy>,
        restriction: Option<&Restriction>,
    ) -> Result<Vec<Arc<Preview>>, Problem> {
        let fleet = Fleet::under(&self.record_index.read(), restriction)?;
        let (inventory, measured) = (self.inventory.load(), self.measured.load());
        let mut known: HashMap<Vec<bool>, Arc<Preview>> = HashMap::new();
        let preview = |policy: &Policy| {
            let holds = fleet.sets.iter().map(|(set, _)| policy.is_satisfied_by(set)).collect();
            let made = || Arc::new(fleet.preview(policy, &inventory, &measured));
            known.entry(holds).or_insert_with(made).clone()
        };
        Ok(policies.map(preview).collect())
    }

    /// Would a new data center hold a key under this policy if it equals an existing one in everything but its name?
    ///
    /// # Errors
    /// `unavailable` without schema or generation; `internal`.
    pub fn matches_new_data_centers(&self, decision: &Decision) -> Result<bool, Problem> {
        let fleet = self.fleet()?;
        let named = decision.effective.policy.attribute_value_pairs();
        for (set, _) in &fleet.sets {
            // For other labels, only the values that the policy names make a difference.
            let value = |label: &str| {
                let values = named.get(label).filter(|_| label != DATA_CENTER);
                values.and_then(|values| values.iter().find(|value| set.has(label, value))).copied()
            };
            let pairs = set.labels().map(|label| (value(&label).unwrap_or(OF_NO_POLICY), label));
            let like = Attributes::new(pairs.map(|(value, label)| (label, value)))
                .map_err(|error| crate::problem::internal("attributes like a machine's", &error))?;
            if decision.effective.policy.is_satisfied_by(&like) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compiles a policy that limits which machines may request signatures.
    ///
    /// # Errors
    /// The codes of policies.
    pub fn served_by(&self, text: &str) -> Result<CompiledPolicy, Problem> {
        let compiled = self.fleet()?.compile(text, &self.cluster, &self.inventory.load());
        let compiled = compiled.map_err(|problem| Problem::of_policy(&problem, "/served_by"))?;
        Ok((&compiled.policy).into())
    }

    /// The round trips that machines reported.
    pub fn measured(&self) -> Arc<RoundTrips> {
        self.measured.load_full()
    }

    /// Every data center with a live machine, and its regions.
    ///
    /// # Errors
    /// `unavailable` without schema or generation.
    pub fn regions_of_all(&self) -> Result<BTreeMap<DataCenterId, Vec<String>>, Problem> {
        let fleet = self.fleet()?;
        let regions = |id: &DataCenterId| {
            let within = fleet.regions().iter().filter(|(_, centers)| centers.contains(id));
            (id.clone(), within.map(|(region, _)| region.clone()).collect())
        };
        Ok(fleet.sets.iter().flat_map(|(_, centers)| centers).map(regions).collect())
    }

    /// Routes and losses under a decided policy. Takes some milliseconds.
    ///
    /// # Errors
    /// `unavailable` without schema or generation.
    pub fn details(&self, decision: &Decision) -> Result<Details, Problem> {
        let fleet = self.fleet()?;
        let all = fleet.sets.iter().flat_map(|(_, centers)| centers).collect();
        let holders = decision.preview.holders.data_centers.iter().collect();
        Ok(details(&all, &holders, &self.inventory.load(), &self.measured.load()))
    }
}

impl Decision {
    /// Refuses a policy that fewer than `least` data centers hold, unless the customer acknowledged that. A restriction
    /// never causes a rejection: the customer cannot change it, and a renewal must not fail because of it.
    ///
    /// # Errors
    /// `few-holders`.
    pub fn redundancy(&self, least: u16, acknowledged: bool, pointer: &'static str) -> Result<(), Problem> {
        if acknowledged || self.own_count >= usize::from(least) {
            return Ok(());
        }
        let detail = format!("{} {least} or more are advised.", few(self.own_count));
        Err(Problem::new(Code::FewHolders, detail)
            .at(pointer)
            .hint("Widen the policy, or send \"acknowledge\": [\"few-holders\"]."))
    }

    /// Warnings for the customer, for a zone that wants at least `least` data centers.
    pub fn warnings(&self, least: u16) -> Vec<Warning> {
        let mut warnings = Vec::new();
        let count = self.preview.holders.count;
        if count < usize::from(least) {
            let message = format!("{} {least} or more are advised.", few(count));
            warnings.push(Warning::new("few-holders", "warning", message, Vec::new()));
        }
        if self.is_open_to_revoked {
            warnings.push(Warning::new(REVOKED_MACHINE, "warning", RISK.to_owned(), Vec::new()));
        }
        if self.is_open_to_moved {
            let message = "A machine that moved into the restricted place could open keys under this policy until the \
                           operators rotate the keys.";
            warnings.push(Warning::new("restricted", "warning", message.to_owned(), Vec::new()));
        }
        if let Some(restriction) = self.restriction.as_ref().filter(|_| count < self.own_count) {
            let message = format!(
                "The operators restrict all keys to `{restriction}` for now: {count} of {} data centers hold this one.",
                self.own_count
            );
            warnings.push(Warning::new("restricted", "info", message, Vec::new()));
        }
        if let [country] = self.preview.holders.countries.as_slice() {
            let message = format!("All of them are in one country, {country}.");
            warnings.push(Warning::new("single-country", "info", message, Vec::new()));
        }
        let slow = self.preview.latency.regions.iter().filter(|region| region.extra_ms.p95 >= SLOW_REGION_MS);
        let regions: Vec<String> = slow.map(|region| region.region.clone()).collect();
        if !regions.is_empty() {
            let message = format!("New connections in {} wait {SLOW_REGION_MS} ms or more.", regions.join(", "));
            warnings.push(Warning::new("slow-region", "info", message, regions));
        }
        warnings
    }

    /// The text as the customer sees it later.
    pub fn shown_text(&self) -> &str {
        shown(&self.compiled.text)
    }
}

fn few(count: usize) -> String {
    match count {
        1 => "Only 1 data center would hold this key.".to_owned(),
        count => format!("Only {count} data centers would hold this key."),
    }
}

/// A customer's text for display: an empty one is shown as a word.
pub fn shown(text: &str) -> &str {
    if text.is_empty() { EVERYWHERE } else { text }
}
