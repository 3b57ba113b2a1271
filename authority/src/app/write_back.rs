//! The records that a restore writes again from the audit log, before anybody uses the restored store.
//!
//! Invariant: each step writes only what the store lacks, so an interrupted run can be repeated.

use arc_swap::ArcSwap;
use cinnabar_authority_api::http::WrittenBack;
use cinnabar_authority_api::records::{Client as KeylessClient, Token};
use cinnabar_authority_api::{CertId, RecordKey};
use cinnabar_runtime::timestamp::rfc3339;

use crate::customers::tokens;
use crate::fleet::inventory::Inventory;
use crate::issuer::Issuer;
use crate::limits::{MACHINES_AT_ONCE, TOKENS_AT_ONCE};
use crate::machines::issue::World;
use crate::machines::revoke::REVOKED_AT_ONCE_MAX;
use crate::problem::{Code, Problem};
use crate::records::publisher::{Plan, PublishError};
use crate::records::record_index::RecordIndex;
use crate::restore::actions::Actions;
use crate::restore::former;
use crate::restore::generations::{self, Switch};
use crate::restore::machines::{self, Missing, is_new, is_new_key};
use crate::rotation::restriction::waits::moved;

/// Writes into the store of the issuer's publisher.
pub(crate) struct WriteBack<'a> {
    pub(crate) issuer: &'a Issuer,
    pub(crate) inventory: &'a ArcSwap<Inventory>,
}

impl WriteBack<'_> {
    /// Refuses a backup that is too old for the log or the issuer's keys; returns the switch that it lacks.
    pub(crate) async fn check<'a>(&self, actions: &'a Actions) -> Result<Option<&'a Switch>, Problem> {
        check_segments(actions)?;
        self.issuer.keys.refresh().await;
        let here = self.issuer.keys.state()?.here;
        generations::missed(&self.issuer.publisher.record_index().read(), actions.switch(), &here)
    }

    /// Writes a switch of generations that the backup lacks; returns the new generation.
    async fn switch(&self, switch: Option<&Switch>) -> Result<Option<u32>, Problem> {
        let Some(switch) = switch else { return Ok(None) };
        let public_key = bytes::Bytes::from(self.issuer.keys.public_key(switch.new).await?);
        let put = |record_index: &RecordIndex, plan: &mut Plan, switch: &Switch| {
            generations::put(record_index, plan, switch, &public_key);
        };
        self.put(std::slice::from_ref(switch), 1, put).await?;
        Ok(Some(switch.new.get()))
    }

    /// Writes everything but revoked certificates, which are no records. `switch` is the result of [`Self::check`].
    pub(crate) async fn run(&self, actions: &Actions, switch: Option<&Switch>) -> Result<WrittenBack, Problem> {
        let record_index = self.issuer.publisher.record_index();
        let generation = self.switch(switch).await?;
        let missing: Vec<_> = {
            let record_index = record_index.read();
            actions.revoked.values().filter(|one| !record_index.revoked().contains_key(&one.id)).cloned().collect()
        };
        self.put(&missing, REVOKED_AT_ONCE_MAX, |_, plan, revoked| {
            plan.put(revoked.clone());
        })
        .await?;
        self.revoke_keys(actions).await?;
        let ended: Vec<CertId> = {
            let record_index = record_index.read();
            // An enrolment token may have been used after the backup.
            let is_over = |token: &&Token| actions.has_ended(&record_index, token) || token.scope.machine().is_some();
            record_index.tokens().filter(is_over).map(|token| token.id.clone()).collect()
        };
        self.put(&ended, TOKENS_AT_ONCE, |record_index, plan, id| tokens::end(plan, record_index, id)).await?;
        let removed = actions.removed_clients(&record_index.read());
        self.put(&removed, TOKENS_AT_ONCE, |record_index, plan, id| {
            if record_index.clients().contains_key(id) {
                plan.end::<KeylessClient>(RecordKey::Client(id.clone()));
            }
        })
        .await?;
        let Missing { machines, past } = {
            let (record_index, inventory) = (record_index.read(), self.inventory.load());
            let cluster = self.issuer.publisher.cluster();
            machines::missing(World { cluster, record_index: &record_index, inventory: &inventory }, actions)
        };
        // Written before the machines' records, which no longer contain these attributes.
        self.put(&past, MACHINES_AT_ONCE, |record_index, plan, past| {
            if is_new(record_index, past) {
                plan.put(past.clone());
            }
        })
        .await?;
        self.put(&machines, MACHINES_AT_ONCE, |record_index, plan, machine| {
            if record_index.machines().get(&machine.id).map(|info| info.record(&machine.id)).as_ref() != Some(machine) {
                plan.put(machine.clone());
            }
            let enrolled = actions.enrolled.get(&machine.id);
            if let Some(enrolled) = enrolled.filter(|one| is_new_key(record_index, one)) {
                plan.put(enrolled.clone());
            }
        })
        .await?;
        // One at a time: two actions may have stored the same key.
        self.put(&actions.stored, 1, |record_index, plan, action| former::plan(record_index, plan, actions, action))
            .await?;
        Ok(WrittenBack {
            revoked_machines: missing.into_iter().map(|revoked| revoked.id).collect(),
            revoked_certificates: Vec::new(),
            enrolled_machines: machines.into_iter().map(|machine| machine.id).collect(),
            generation,
            ended_tokens: ended.len(),
            restriction: self.restrict_again(actions).await?,
        })
    }

    /// Sets the restriction again that the backup lacks; returns its canonical form.
    async fn restrict_again(&self, actions: &Actions) -> Result<Option<String>, Problem> {
        let mut missing = actions.restriction(&self.issuer.publisher.record_index().read());
        if let Some(restriction) = &mut missing {
            let inventory = self.inventory.load();
            restriction.moved = moved(&self.issuer.publisher.record_index().read(), &inventory, restriction);
        }
        self.put(missing.as_slice(), 1, |_, plan, restriction| {
            plan.put(restriction.clone());
        })
        .await?;
        Ok(missing.map(|restriction| restriction.canonical))
    }

    /// Writes the planned changes for all items, `at_once` items in one write.
    async fn put<T>(
        &self,
        items: &[T],
        at_once: usize,
        plan_one: impl Fn(&RecordIndex, &mut Plan, &T),
    ) -> Result<(), Problem> {
        for items in items.chunks(at_once) {
            let written = self.issuer.publisher.transact_restored(|record_index| {
                let mut plan = Plan::new();
                items.iter().for_each(|item| plan_one(record_index, &mut plan, item));
                Ok::<_, PublishError>((plan, ()))
            });
            written.await?;
        }
        Ok(())
    }

    /// Revokes again the keys that machines had before they enrolled again. Call it before their newest keys are
    /// written, which replace the records of those in the backup.
    async fn revoke_keys(&self, actions: &Actions) -> Result<(), Problem> {
        let keys = machines::replaced_keys(&self.issuer.publisher.record_index().read(), actions);
        self.put(&keys, MACHINES_AT_ONCE, |_, plan, key| {
            plan.put(key.clone());
        })
        .await
    }
}

/// Refuses a log that may lack revocations which the backup lacks too.
fn check_segments(actions: &Actions) -> Result<(), Problem> {
    let Some(time_ms) = actions.missing_before_ms else { return Ok(()) };
    let detail = format!("The audit log begins at {}, too late for this backup.", rfc3339(time_ms / 1_000));
    Err(Problem::new(Code::Conflict, detail)
        .hint("Copy the archived segments back into the authority's `data_dir`; then run the command again."))
}
