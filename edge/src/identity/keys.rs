//! Keeps this machine's attribute keys up to date with the records.
//!
//! Flow: the keys of an earlier process are loaded, and signing begins. Then each change of the generations, the schema
//! or this machine's record is checked. Missing keys are fetched after a random delay, so that the authority never has
//! to make the keys of all machines at once. Keys of a destroyed generation are removed from memory and disk.
//!
//! Invariant: a key is lost only when its generation is destroyed. If an answer contains keys of some generations only,
//! or unusable keys, the other keys stay as they are.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cinnabar_abe::AttributeKey;
use cinnabar_authority_api::client::MachineKey;
use cinnabar_authority_api::limits::LIVE_GENERATIONS_MAX;
use cinnabar_authority_api::{Generation, SchemaVersion};
use cinnabar_runtime::threads::blocking;
use tokio::time::Instant;

use super::Identity;
use crate::limits::{
    IDENTITY_POLL_INTERVAL, KEYS_AGAIN, KEYS_SPREAD_MAX, KEYS_SPREAD_PER_MACHINE, STARTUP_POLL_INTERVAL,
};
use crate::metrics;

/// The records that determine this machine's keys. For the same records the authority returns the same keys.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Basis {
    generations: Vec<Generation>,
    schema: Option<SchemaVersion>,
    /// Version of this machine's record.
    me: u64,
}

/// Open tasks.
#[derive(Debug, Default)]
struct Plan {
    /// Do the keys in the file differ from those in memory?
    is_unsaved: bool,
    /// Time of the next request for keys, with the records that require it.
    next: Option<(Basis, Instant)>,
}

/// Period over which the machines of a system spread their requests for keys.
fn spread(machines: usize) -> Duration {
    let machines = u32::try_from(machines).unwrap_or(u32::MAX);
    KEYS_SPREAD_PER_MACHINE.saturating_mul(machines).min(KEYS_SPREAD_MAX)
}

impl Identity {
    /// Keeps the keys up to date as long as the record index exists.
    pub(super) async fn keep_keys(&self) {
        self.load().await;
        let mut changes = self.record_index.watch();
        let (mut backoff, mut plan) = (self.backoff(), Plan::default());
        loop {
            changes.mark_unchanged();
            let looked = self.look(&mut plan).await;
            let failed = looked.is_err();
            let pause = match looked {
                Ok(pause) => {
                    backoff.reset();
                    pause
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot renew this machine's attribute keys; retrying");
                    backoff.next_delay()
                }
            };
            tokio::select! {
                // After a failure, a change does not shorten the pause.
                changed = changes.changed(), if !failed => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Loads the keys of an earlier process; signing begins then.
    async fn load(&self) {
        let may_keep = loop {
            match self.may_keep() {
                Some(known) => break known,
                None => tokio::time::sleep(STARTUP_POLL_INTERVAL).await,
            }
        };
        if may_keep {
            let (file, cluster) = (self.file.clone(), self.record_index.cluster().clone());
            let read = blocking(move || file.load(&cluster).map_err(|error| error.to_string()));
            match read.await.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(keys) if keys.is_empty() => {}
                Ok(keys) => {
                    self.keys.note_stored(keys.keys().next().copied());
                    self.keys.take(keys);
                }
                Err(error) => tracing::error!(%error, "the sealed attribute keys cannot be used; fetching new ones"),
            }
        }
        self.keys.settle();
    }

    /// May the keys be stored as the configuration says? None before the system's record is known.
    fn may_keep(&self) -> Option<bool> {
        let trust = self.record_index.trust();
        if self.file.is_plain() { trust.is_trusted().then_some(trust.demo) } else { Some(true) }
    }

    /// Does the tasks that are due; returns the time until the next check.
    async fn look(&self, plan: &mut Plan) -> Result<Duration, String> {
        metrics::insecure_machine_key(self.file.is_plain());
        let pause = IDENTITY_POLL_INTERVAL;
        if self.may_keep() != Some(true) {
            return Ok(pause);
        }
        self.drop_destroyed(plan);
        // Keys can be fetched even if the disk is full: what could not be written is tried again below.
        let _ = self.save(plan).await;
        let asked = match self.wanted() {
            Some(basis) => self.ask_in_time(plan, basis).await.map(|until| pause.min(until)),
            None => Ok(pause),
        };
        self.save(plan).await.and(asked)
    }

    /// Requests keys when this is due; returns the time until then.
    async fn ask_in_time(&self, plan: &mut Plan, basis: Basis) -> Result<Duration, String> {
        let now = self.env.clock.now();
        let known = plan.next.as_ref().filter(|(known, _)| *known == basis).map(|(_, at)| *at);
        let mut at = known.unwrap_or_else(|| now + self.draw_pause());
        plan.next = Some((basis.clone(), at));
        if at <= now {
            self.fetch(plan).await?;
            // The record with the issued attributes will arrive soon, and the authority has no other keys now.
            at = now + KEYS_AGAIN;
            plan.next = Some((basis, at));
        }
        Ok(at - now)
    }

    fn drop_destroyed(&self, plan: &mut Plan) {
        let held = self.keys.newest().into_keys();
        let destroyed: Vec<Generation> =
            held.filter(|generation| self.record_index.is_destroyed(*generation)).collect();
        if self.keys.forget(&destroyed) {
            tracing::info!(generations = %listed(&destroyed), "attribute keys of destroyed generations are dropped");
            plan.is_unsaved = true;
        }
        if let Some(me) = self.record_index.machine(self.record_index.me()) {
            self.keys.forget_earlier(&me);
        }
    }

    /// The records that require new keys; none if the present keys are complete. New keys are required if a key is
    /// missing, is not the newest issued one, or is older than the schema.
    fn wanted(&self) -> Option<Basis> {
        let me = self.record_index.machine(self.record_index.me())?;
        let schema = self.record_index.schema();
        let labels = schema.as_ref().map(|(_, schema)| schema.compiled_labels()).unwrap_or_default();
        let (generations, held) = (self.record_index.generations(), self.keys.newest());
        let is_current = |generation: &Generation| {
            held.get(generation).map(|key| key.attributes()).is_some_and(|attributes| {
                let has: BTreeSet<String> = attributes.labels().collect();
                me.attributes(*generation) == Some(attributes) && labels.iter().all(|label| has.contains(label))
            })
        };
        let is_complete = generations.iter().all(is_current);
        let (schema, me) = (schema.map(|(version, _)| version), me.machine.version());
        (!is_complete).then_some(Basis { generations, schema, me })
    }

    /// Delay before a request for keys. It is zero if this machine cannot open any policy now.
    fn draw_pause(&self) -> Duration {
        let me = self.record_index.machine(self.record_index.me());
        let opens = |generation| me.as_ref().is_some_and(|me| self.keys.usable(generation, me).is_ok());
        if !self.record_index.live_generations().into_iter().any(opens) {
            return Duration::ZERO;
        }
        let mut random = [0; 4];
        // Without random bytes the request is made at once, which does no harm.
        let share = self.env.rng.fill(&mut random).map_or(0, |()| u32::from_le_bytes(random));
        spread(self.record_index.machines()).mul_f64(f64::from(share) / f64::from(u32::MAX))
    }

    async fn fetch(&self, plan: &mut Plan) -> Result<(), String> {
        let issued = self.authority.keys().await.map_err(|error| error.to_string())?;
        check_count(&issued)?;
        let parsed = blocking(move || {
            let (mut keys, mut problems) = (BTreeMap::new(), Vec::new());
            for key in &issued {
                match parse_one(key) {
                    Ok(parsed) => drop(keys.insert(key.generation, parsed)),
                    Err(problem) => problems.push(problem),
                }
            }
            (keys, problems)
        });
        let (keys, problems) = parsed.await.map_err(|error| error.to_string())?;
        let fetched: Vec<Generation> = keys.keys().copied().collect();
        if !fetched.is_empty() {
            tracing::info!(generations = %listed(&fetched), "attribute keys fetched");
            self.keys.take(keys);
            plan.is_unsaved = true;
        }
        if !problems.is_empty() {
            return Err(problems.join("; "));
        }
        match self.record_index.generations().last() {
            Some(newest) if !self.keys.newest().contains_key(newest) => {
                Err(format!("the authority issues no key of generation {newest} yet"))
            }
            _ => Ok(()),
        }
    }

    /// Writes the keys to the file if they have changed.
    async fn save(&self, plan: &mut Plan) -> Result<(), String> {
        if !plan.is_unsaved {
            return Ok(());
        }
        let held = self.keys.newest().into_iter();
        let keys: Vec<MachineKey> =
            held.map(|(generation, key)| MachineKey { generation, key: key.to_bytes() }).collect();
        let (file, cluster) = (self.file.clone(), self.record_index.cluster().clone());
        let oldest = keys.first().map(|key| key.generation);
        let written = blocking(move || file.store(&cluster, &keys));
        written.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        self.keys.note_stored(oldest);
        plan.is_unsaved = false;
        Ok(())
    }
}

fn listed(generations: &[Generation]) -> String {
    generations.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn check_count(keys: &[MachineKey]) -> Result<(), String> {
    if keys.len() > LIVE_GENERATIONS_MAX {
        return Err(format!("keys of {} generations; a machine holds {LIVE_GENERATIONS_MAX}", keys.len()));
    }
    Ok(())
}

fn parse_one(key: &MachineKey) -> Result<AttributeKey, String> {
    let parsed = AttributeKey::from_bytes(key.key.expose());
    let parsed = parsed.map_err(|error| format!("key of generation {}: {error}", key.generation))?;
    if parsed.attributes().wildcard_labels().next().is_some() {
        return Err(format!("key of generation {}: has a wildcard, which is never issued", key.generation));
    }
    Ok(parsed)
}

/// Parses the keys of the file.
pub(super) fn parse(keys: &[MachineKey]) -> Result<BTreeMap<Generation, AttributeKey>, String> {
    check_count(keys)?;
    keys.iter().map(|key| Ok((key.generation, parse_one(key)?))).collect()
}
