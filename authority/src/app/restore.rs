//! Acceptance of a store that was restored from a backup.
//!
//! Flow: an operator restored the voters; the authority has read the new store, and its [`StoreGuard`] refuses
//! everything else. [`Restore::take`] writes back what a backup must not undo (a rotation, revocations, ended tokens,
//! the keys and attributes of enrolled machines, a restriction, former keys), signs the new history twice (as a record
//! for edge nodes, and with its certificate for relays and voters), and lists the changes that are lost.
//! Invariant: nothing else of this authority is written before the history is signed, and every later record has a
//! later time, so that edge nodes recognise records of the replaced store. An interrupted call can be repeated
//! unchanged.
//!
//! [`StoreGuard`]: crate::records::store_guard::StoreGuard

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::http::{StoreTaken, WrittenBack};
use cinnabar_authority_api::records::{Client as KeylessClient, History, Token};
use cinnabar_authority_api::{CertId, RecordKey};
use cinnabar_kv_api::history::{self, SignedHistory};
use cinnabar_kv_api::limits::CHECKPOINT_AHEAD_MS_MAX;
use cinnabar_kv_api::{Checkpoint, Client, ClientError, StoreId, revocations};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::timestamp::rfc3339;
use tokio::sync::{Mutex, watch};

use crate::app::App;
use crate::app::reload::reload_and_log;
use crate::audit::actions::record_action;
use crate::customers::tokens;
use crate::limits::{LOST_MAX, MACHINES_AT_ONCE, TOKENS_AT_ONCE};
use crate::machines::issue::World;
use crate::machines::revoke::REVOKED_AT_ONCE_MAX;
use crate::problem::{Code, Problem, internal};
use crate::records::follow::Progress;
use crate::records::publisher::{Plan, PublishError};
use crate::records::record_index::RecordIndex;
use crate::restore::actions::Actions;
use crate::restore::former;
use crate::restore::generations::{self, Switch};
use crate::restore::machines::{self, Missing, is_new, is_new_key};
use crate::rotation::restriction::waits::moved;

/// Longest wait until the new store is read, or until a voter has signed a checkpoint that covers the new records.
const READ_MAX: Duration = Duration::from_secs(10);
/// Interval at which the signed history is checked.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);
/// Longest time between a record's line in the audit log and its signature, in milliseconds.
const SIGNED_WITHIN_MS: u64 = 60_000;

/// Accepts restored stores.
pub struct Restore {
    app: Arc<App>,
    progress: watch::Receiver<Option<Progress>>,
    /// Held during a call, so that only one runs at a time.
    taking: Mutex<()>,
}

impl Restore {
    /// Works with the store that `progress` reports.
    pub fn new(app: Arc<App>, progress: watch::Receiver<Option<Progress>>) -> Self {
        Self { app, progress, taking: Mutex::default() }
    }

    /// Accepts the store with this id. If that was done before, the call repeats the steps that may have been
    /// interrupted, and lists the changes that are still lost.
    ///
    /// # Errors
    /// `unavailable` while the store is not read yet, or if it refuses a record that must be written: call again.
    /// `approval-needed` if more operators must agree. `conflict` if the backup is from before a rotation whose old
    /// secret key is destroyed.
    pub async fn take(&self, actor: &str, store_id: StoreId) -> Result<StoreTaken, Problem> {
        let _taking = self.taking.lock().await;
        let checkpoint = self.verified(store_id, 0).await?;
        check_clock(&checkpoint, self.app.env.clock.unix_ms())?;
        let publisher = &self.app.publisher;
        // A write that began before the restore may still end in the new store.
        publisher.settle().await;
        let (known, head_ms) = {
            let record_index = publisher.record_index().read();
            let known = record_index.history().filter(|history| history.store_id == store_id.0).cloned();
            (known, record_index.head().map_or(0, |head| head.time_ms))
        };
        let until_ms = publisher.guard().restored_until(store_id, head_ms);
        let log = self.app.audit.path().to_owned();
        let read = blocking(move || Actions::read(&log, until_ms)).await;
        let actions = read.map_err(|error| internal("reading the audit log was aborted", &error))?;
        let actions = actions.map_err(|error| internal("the audit log cannot be read", &error))?;
        let (history, written_back) = match known {
            Some(history) => (history, WrittenBack::default()),
            None => {
                check_segments(&actions)?;
                let keys = &self.app.issuer.keys;
                keys.refresh().await;
                let here = keys.state()?.here;
                let switch = generations::missed(&publisher.record_index().read(), actions.switch(), &here)?;
                keys.take_store(store_id).await?;
                let ours = publisher.guard().ours().map(|(ours, _)| ours).filter(|ours| *ours != store_id);
                let replaced = ours.unwrap_or(StoreId([0; 16]));
                let details = [("replaced", replaced.to_string())];
                let details = details.each_ref().map(|(name, text)| (*name, text.as_str()));
                record_action(&self.app.audit, actor, "take restored store", &store_id, &details).await?;
                let generation = self.switch(switch).await?;
                let written_back = WrittenBack { generation, ..self.write_back(&actions).await? };
                (self.sign(replaced, store_id, actions.newest_ms).await?, written_back)
            }
        };
        self.publish(&history).await?;
        publisher.guard().see(store_id, Some(&history));
        tracing::warn!(store = %store_id, number = history.number, actor, "the restored store was accepted");
        // The backup may be older than the current schema.
        reload_and_log(&self.app).await;
        let mut lost = actions.lost(&publisher.record_index().read());
        let lost_count = lost.len();
        lost.truncate(LOST_MAX);
        Ok(StoreTaken {
            number: history.number,
            replaced: StoreId(history.replaced).to_string(),
            store_id: store_id.to_string(),
            index: history.index,
            written_back,
            lost,
            lost_count,
        })
    }

    /// Waits for a voter's signed checkpoint of the store, at this log index or a later one.
    async fn verified(&self, store_id: StoreId, index: u64) -> Result<Checkpoint, Problem> {
        let mut progress = self.progress.clone();
        let is_there = |found: &Option<Progress>| {
            let checkpoint = found.as_ref().map(|found| &found.checkpoint);
            checkpoint.is_some_and(|checkpoint| checkpoint.store_id == store_id && checkpoint.index >= index)
        };
        let found = match tokio::time::timeout(READ_MAX, progress.wait_for(is_there)).await {
            Ok(Ok(found)) => found.as_ref().map(|found| found.checkpoint.clone()),
            _ => None,
        };
        found.ok_or_else(|| {
            let there = self.progress.borrow().as_ref().map(|found| found.checkpoint.store_id.to_string());
            let there = there.unwrap_or_else(|| "none".to_owned());
            let detail = format!("The authority has not read store {store_id} yet; it knows {there}.");
            Problem::new(Code::Unavailable, detail).hint("Send it again; `voters` must name voters of this store.")
        })
    }

    /// Writes a switch of generations that the backup lacks; returns the new generation.
    async fn switch(&self, switch: Option<&Switch>) -> Result<Option<u32>, Problem> {
        let Some(switch) = switch else { return Ok(None) };
        let public_key = bytes::Bytes::from(self.app.issuer.keys.public_key(switch.new).await?);
        let put = |record_index: &RecordIndex, plan: &mut Plan, switch: &Switch| {
            generations::put(record_index, plan, switch, &public_key);
        };
        self.put(std::slice::from_ref(switch), 1, put).await?;
        Ok(Some(switch.new.get()))
    }

    async fn write_back(&self, actions: &Actions) -> Result<WrittenBack, Problem> {
        let record_index = self.app.publisher.record_index();
        let revoked_certificates = self.revoke_certificates().await?;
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
            let (record_index, inventory) = (record_index.read(), self.app.inventory.load());
            let cluster = self.app.publisher.cluster();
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
            revoked_certificates,
            enrolled_machines: machines.into_iter().map(|machine| machine.id).collect(),
            generation: None,
            ended_tokens: ended.len(),
            restriction: self.restrict_again(actions).await?,
        })
    }

    /// Sets the restriction again that the backup lacks; returns its canonical form.
    async fn restrict_again(&self, actions: &Actions) -> Result<Option<String>, Problem> {
        let mut missing = actions.restriction(&self.app.publisher.record_index().read());
        if let Some(restriction) = &mut missing {
            let inventory = self.app.inventory.load();
            restriction.moved = moved(&self.app.publisher.record_index().read(), &inventory, restriction);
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
            let written = self.app.publisher.transact_restored(|record_index| {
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
        let keys = machines::replaced_keys(&self.app.publisher.record_index().read(), actions);
        self.put(&keys, MACHINES_AT_ONCE, |_, plan, key| {
            plan.put(key.clone());
        })
        .await
    }

    /// Revokes again the certificates that are valid according to the backup.
    async fn revoke_certificates(&self) -> Result<Vec<String>, Problem> {
        let client = self.app.publisher.client();
        let there = revocations::scan(client).await.map_err(PublishError::from)?;
        let mut done = Vec::new();
        for lost in self.app.publisher.guard().revoked() {
            let is_same = |one: &&cinnabar_runtime::Revocation| one.role == lost.role && one.name == lost.name;
            if there.iter().find(is_same).is_some_and(|one| one.issued_before_ms >= lost.issued_before_ms) {
                continue;
            }
            let identity = format!("{}/{}", lost.role, lost.name);
            client.revoke(&lost).await.map_err(|error| refused(&identity, &error))?;
            done.push(identity);
        }
        Ok(done)
    }

    /// Signs the record by which edge nodes recognise the new store.
    async fn sign(&self, replaced: StoreId, store_id: StoreId, newest_ms: u64) -> Result<History, Problem> {
        let publisher = &self.app.publisher;
        let (index, newest_record_ms, last) = {
            let record_index = publisher.record_index().read();
            (record_index.index(), record_index.newest_ms(), record_index.history().map_or(0, |history| history.number))
        };
        let now_ms = self.app.env.clock.unix_ms();
        let last = publisher.guard().ours().map_or(0, |(_, number)| number).max(last);
        let Checkpoint { index, chain_head, state_hash, .. } = self.verified(store_id, index).await?;
        let history = History {
            number: (now_ms / 1_000).max(last + 1),
            replaced: replaced.0,
            store_id: store_id.0,
            index,
            chain_head: chain_head.0,
            state_hash: state_hash.0,
        };
        // Later than every record of the replaced store, even if the clock was ahead at that time.
        let logged_ms = if newest_ms > now_ms { newest_ms + SIGNED_WITHIN_MS } else { 0 };
        let not_before_ms = logged_ms.max(newest_record_ms + 1);
        let written = publisher.transact_restored(|_| {
            let mut plan = Plan::new();
            plan.put(history.clone()).not_before(not_before_ms);
            Ok::<_, PublishError>((plan, ()))
        });
        written.await?;
        Ok(history)
    }

    /// Signs the history of this store again if the certificate that signed it has been revoked: otherwise nodes that
    /// return later would not trust it. Checks until it is dropped.
    pub async fn run(&self) {
        loop {
            if let Err(problem) = self.renew().await {
                tracing::warn!(problem = problem.detail(), "the history could not be signed again yet");
            }
            tokio::time::sleep(RENEW_INTERVAL).await;
        }
    }

    async fn renew(&self) -> Result<(), Problem> {
        let _taking = self.taking.lock().await;
        let publisher = &self.app.publisher;
        let ours = publisher.guard().ours().map(|(store_id, _)| store_id.0);
        let history =
            publisher.record_index().read().history().filter(|history| Some(history.store_id) == ours).cloned();
        match history {
            Some(history) if publisher.guard().check().is_ok() => self.publish(&history).await,
            _ => Ok(()),
        }
    }

    /// Stores the signed history that relays and voters trust, if the store does not have it yet.
    async fn publish(&self, record: &History) -> Result<(), Problem> {
        let (publisher, tls) = (&self.app.publisher, &self.app.tls);
        let client = publisher.client();
        let found = client.get(Client::get_request(history::KEY)).await.map_err(PublishError::from)?;
        let known = SignedHistory::decode(&found.value)
            .ok()
            .and_then(|signed| signed.verify(tls, self.app.env.clock.unix_ms()).ok());
        if known.is_some_and(|known| known.number >= record.number) {
            return Ok(());
        }
        // Nodes that follow this store must begin with a state that contains the record: without it, an edge node
        // refuses the other records.
        let written = publisher.record_index().read().standing(&RecordKey::History).mod_index;
        let Checkpoint { store_id, index, chain_head, state_hash, .. } =
            self.verified(StoreId(record.store_id), written).await?;
        let history = history::History {
            cluster: tls.identity().cluster.clone(),
            number: record.number,
            replaced: StoreId(record.replaced),
            store_id,
            index,
            chain_head,
            state_hash,
            unix_ms: self.app.env.clock.unix_ms(),
        };
        let signed =
            SignedHistory::sign(tls, &history).map_err(|error| internal("the history was not signed", &error))?;
        client.publish_history(&signed).await.map_err(|error| refused("the new history", &error))?;
        Ok(())
    }
}

/// Refuses a log that may lack revocations which the backup lacks too.
fn check_segments(actions: &Actions) -> Result<(), Problem> {
    let Some(time_ms) = actions.missing_before_ms else { return Ok(()) };
    let detail = format!("The audit log begins at {}, too late for this backup.", rfc3339(time_ms / 1_000));
    Err(Problem::new(Code::Conflict, detail)
        .hint("Copy the archived segments back into the authority's `data_dir`; then run the command again."))
}

/// Refuses to sign a history that voters and replicas would not accept yet. A signature cannot be withdrawn.
fn check_clock(newest: &Checkpoint, now_ms: u64) -> Result<(), Problem> {
    let ahead_ms = now_ms.saturating_sub(newest.unix_ms);
    if ahead_ms <= CHECKPOINT_AHEAD_MS_MAX {
        return Ok(());
    }
    let detail = format!("The voters' newest checkpoint is {} s old by the authority's clock.", ahead_ms / 1_000);
    Err(Problem::new(Code::Unavailable, detail)
        .hint("Compare the machines' clocks, set the wrong one, and send it again."))
}

/// The problem when the store refuses a record that it must have before it is used.
fn refused(what: &str, error: &ClientError) -> Problem {
    tracing::error!(%error, what, "cannot write the records that must survive a restore");
    let detail = format!("The store did not accept {what}: {error}.");
    Problem::new(Code::Unavailable, detail).hint("Fix that error, then run `cinnabar cluster restore` again.")
}
