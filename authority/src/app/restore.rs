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

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::http::{StoreTaken, WrittenBack};
use cinnabar_authority_api::records::History;
use cinnabar_kv_api::history::{self, SignedHistory};
use cinnabar_kv_api::limits::CHECKPOINT_AHEAD_MS_MAX;
use cinnabar_kv_api::{Checkpoint, Client, ClientError, StoreId, revocations};
use cinnabar_runtime::threads::blocking;
use tokio::sync::{Mutex, watch};

use crate::app::App;
use crate::app::reload::reload_and_log;
use crate::app::write_back::WriteBack;
use crate::audit::actions::record_action;
use crate::limits::LOST_MAX;
use crate::problem::{Code, Problem, internal};
use crate::records::follow::Progress;
use crate::records::publisher::{Plan, PublishError};
use crate::restore::actions::Actions;
use crate::restore::generations::lost_wrappings;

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
                let write_back = WriteBack { issuer: &self.app.issuer, inventory: &self.app.inventory };
                let switch = write_back.check(&actions).await?;
                self.app.issuer.keys.take_store(store_id).await?;
                let ours = publisher.guard().ours().map(|(ours, _)| ours).filter(|ours| *ours != store_id);
                let replaced = ours.unwrap_or(StoreId([0; 16]));
                let details = [("replaced", replaced.to_string())];
                let details = details.each_ref().map(|(name, text)| (*name, text.as_str()));
                record_action(&self.app.audit, actor, "take restored store", &store_id, &details).await?;
                let revoked_certificates = self.revoke_certificates().await?;
                let written_back = WrittenBack { revoked_certificates, ..write_back.run(&actions, switch).await? };
                (self.sign(replaced, store_id, &actions).await?, written_back)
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
    async fn sign(&self, replaced: StoreId, store_id: StoreId, actions: &Actions) -> Result<History, Problem> {
        let (publisher, newest_ms) = (&self.app.publisher, actions.newest_ms);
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
            lost_wrappings: lost_wrappings(&publisher.record_index().read(), actions.is_rewrapped),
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
