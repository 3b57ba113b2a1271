//! Replacement of the record-signing key while everything runs.
//!
//! Flow: [`Signers::replace`] creates the next key, sealed as the previous one is, and writes the record that contains
//! it, signed by both. From then on, the new key signs. The previous key stays valid for another
//! [`RECORD_KEY_OVERLAP`], so that other processes of this authority can be given the new one; then [`Signers::look`]
//! ends it in two entries. The first entry forbids it to sign; the second records the log index of the first. Records
//! that it signed up to that index stay readable, later ones are refused.
//! Invariant: the next step follows from the records only, so a process that stops at any point has nothing to resume.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::http::RecordKeyView;
use cinnabar_authority_api::limits::SIGNERS_MAX;
use cinnabar_authority_api::records::{End, Signers as Record};
use cinnabar_custody::directory::KeyDirectory;
use cinnabar_runtime::Env;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::timestamp::rfc3339;

use crate::audit::Audit;
use crate::audit::acts::tell;
use crate::limits::RECORD_KEY_OVERLAP;
use crate::problem::{Code, Problem, internal};
use crate::records::directory::Directory;
use crate::records::publisher::{Plan, Publisher};

/// Interval between two checks.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The state of the record-signing key.
pub fn record_key_view(signers: &Record) -> RecordKeyView {
    let newest = signers.newest();
    let last = signers.outgoing().filter(|last| last.end == End::Open);
    let last_ends_ms = last.map(|_| newest.since_ms + overlap_ms());
    RecordKeyView {
        key: hex::encode(newest.key),
        since: (newest.since_ms > 0).then(|| rfc3339(newest.since_ms / 1_000)),
        last_ends_on: last_ends_ms.map(|ms| rfc3339(ms / 1_000)),
    }
}

/// Replaces the record-signing key.
pub struct Signers {
    publisher: Arc<Publisher>,
    custody: Arc<KeyDirectory>,
    audit: Arc<Audit>,
    env: Env,
}

impl Signers {
    /// Replaces the key with which this publisher signs and which this folder contains.
    pub fn new(publisher: Arc<Publisher>, custody: Arc<KeyDirectory>, audit: Arc<Audit>, env: Env) -> Self {
        Self { publisher, custody, audit, env }
    }

    /// Takes the next steps when they are due, until it is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            if let Err(problem) = self.look().await {
                tracing::warn!(problem = problem.detail(), "the record-signing key is not replaced yet");
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Ends a key that is due, and saves the keys of the records to disk.
    ///
    /// # Errors
    /// `unavailable`, `conflict`, `internal`: call it again.
    pub async fn look(&self) -> Result<(), Problem> {
        if self.publisher.guard().check().is_err() {
            // First, an operator must confirm that a restored store is ours.
            return Ok(());
        }
        self.keep().await?;
        loop {
            let written = self.publisher.transact(|directory| {
                let mut plan = Plan::new();
                let is_ours = self.signs_newest(directory);
                if let Some(next) = next(directory, self.env.clock.unix_ms()).filter(|_| is_ours) {
                    plan.put(next);
                }
                Ok::<_, Problem>((plan, ()))
            });
            let ((), index) = written.await?;
            if index == 0 {
                return self.keep().await;
            }
        }
    }

    fn signs_newest(&self, directory: &Directory) -> bool {
        let newest = directory.verifier().signers().newest().key;
        self.publisher.signing_key(directory).is_some_and(|key| key.verifying_key().to_bytes() == newest)
    }

    /// Writes the keys of the records into the folder, if this process has the newest one.
    async fn keep(&self) -> Result<(), Problem> {
        let (signers, key) = {
            let directory = self.publisher.directory().read();
            let key = self.publisher.signing_key(&directory).filter(|_| self.signs_newest(&directory));
            (directory.verifier().signers().clone(), key)
        };
        let Some(key) = key.filter(|_| signers.keys.len() > 1) else { return Ok(()) };
        let custody = self.custody.clone();
        let kept = blocking(move || custody.keep_signers(&signers, &key)).await;
        let failed = "the record-signing key's files";
        kept.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))
    }

    /// Replaces the record-signing key with a new one. `at_once`: the previous key ends now, because somebody may know
    /// it. This also works if it has already been replaced.
    ///
    /// # Errors
    /// `rotation-under-way` while the previous key is still valid; `conflict` if a machine's version does not support
    /// replaced keys; `too-many`, `unavailable`, `internal`.
    pub async fn replace(&self, actor: &str, at_once: bool) -> Result<RecordKeyView, Problem> {
        self.look().await?;
        let is_replaced = {
            let directory = self.publisher.directory().read();
            match directory.verifier().signers().outgoing() {
                Some(_) if !at_once => return Err(under_way(directory.verifier().signers())),
                Some(_) => true,
                None => false,
            }
        };
        let details = [("last key ends", if at_once { "now" } else { "after the overlap" })];
        tell(&self.audit, actor, "replace record-signing key", &"records", &details).await?;
        if is_replaced {
            self.end_last().await?
        } else {
            self.introduce(at_once).await?
        }
        self.look().await?;
        Ok(record_key_view(self.publisher.directory().read().verifier().signers()))
    }

    async fn introduce(&self, at_once: bool) -> Result<(), Problem> {
        let (custody, rng) = (self.custody.clone(), self.env.rng.clone());
        let made = blocking(move || custody.make_next_records(&*rng)).await;
        let failed = "a new record-signing key";
        let next = made.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))?;
        let next = Arc::new(next);
        self.publisher.add_record_key(next.clone());
        let written = self.publisher.transact(|directory| {
            let known = directory.verifier().signers();
            if known.has(&next.verifying_key()) {
                // The change was written, but its answer was lost.
                return Ok((Plan::new(), ()));
            }
            if known.outgoing().is_some() {
                return Err(under_way(known));
            }
            if known.keys.len() == SIGNERS_MAX {
                return Err(Problem::new(Code::TooMany, format!("There were {SIGNERS_MAX} record-signing keys.")));
            }
            let newest = self.publisher.signing_key(directory).filter(|_| self.signs_newest(directory));
            let newest = newest.ok_or_else(|| {
                let detail = "Another process of the authority has the newest record-signing key.";
                Problem::new(Code::Conflict, detail)
                    .hint("Ask that one, or copy its public.json and records.sealed here.")
            })?;
            let (cluster, now_ms) = (directory.verifier().cluster(), self.env.clock.unix_ms());
            let signed = known.with_next(cluster, &newest, &next.verifying_key(), now_ms);
            let mut signers = signed.map_err(|error| internal(failed, &error))?;
            if at_once {
                let last = signers.keys.len() - 2;
                signers.keys[last].end = End::Closing;
            }
            let mut plan = Plan::new();
            plan.put_signed(signers, next.clone());
            Ok((plan, ()))
        });
        let ((), index) = written.await?;
        tracing::info!(index, "the record-signing key was replaced");
        Ok(())
    }

    /// Forbids the previous key to sign.
    async fn end_last(&self) -> Result<(), Problem> {
        let written = self.publisher.transact(|directory| {
            let (mut plan, mut signers) = (Plan::new(), directory.verifier().signers().clone());
            let last = signers.keys.len().saturating_sub(2);
            if signers.outgoing().is_some_and(|last| last.end == End::Open) {
                signers.keys[last].end = End::Closing;
                plan.put(signers);
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }
}

fn overlap_ms() -> u64 {
    u64::try_from(RECORD_KEY_OVERLAP.as_millis()).unwrap_or(u64::MAX)
}

fn under_way(signers: &Record) -> Problem {
    let ends = record_key_view(signers).last_ends_on.unwrap_or_default();
    let detail = format!("The record-signing key was replaced already; the one before it ends on {ends}.");
    let hint = "`cinnabar rotate record-key --at-once` ends that one now.";
    Problem::new(Code::RotationUnderWay, detail).hint(hint)
}

/// The next content of the record; none if it stays the same.
fn next(directory: &Directory, now_ms: u64) -> Option<Record> {
    let known = directory.verifier().signers();
    if known.keys.len() < 2 {
        return None;
    }
    let (stored, mut wanted) = (directory.signers(), known.clone());
    if let Some(history) = directory.history() {
        let restored_ms = directory.standing(&RecordKey::History).time_ms;
        // The log continued from an earlier entry: entries after that are not those that the key had signed.
        for key in &mut wanted.keys {
            if let End::After { index, at_ms } = &mut key.end
                && *at_ms < restored_ms
            {
                *index = history.index.min(*index);
            }
        }
    }
    let since_ms = wanted.newest().since_ms;
    let last = wanted.keys.len() - 2;
    match wanted.keys[last].end {
        End::Open if now_ms >= since_ms + overlap_ms() => wanted.keys[last].end = End::Closing,
        // The key cannot have signed anything after this entry, because every write depends on the record.
        End::Closing if stored == Some(known) => {
            let index = directory.standing(&RecordKey::Signers).mod_index;
            wanted.keys[last].end = End::After { index, at_ms: now_ms };
        }
        _ => {}
    }
    (stored != Some(&wanted)).then_some(wanted)
}
