//! Replacement of the record-signing key while everything runs.
//!
//! Flow: [`Signers::replace`] creates the next key, sealed as the previous one is, and writes the record that contains
//! it, signed by both. From then on, the new key signs. The previous key stays valid for another
//! [`RECORD_KEY_OVERLAP`], for processes that have not read the record yet; then [`Signers::look`]
//! ends it in two entries. The first entry forbids it to sign; the second records the log index of the first. Records
//! that it signed up to that index stay readable, later ones are refused.
//! Invariant: the next step follows from the records only, so a process that stops at any point has nothing to resume.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::http::RecordKeyView;
use cinnabar_authority_api::limits::SIGNERS_MAX;
use cinnabar_authority_api::proto::OfferRequest;
use cinnabar_authority_api::records::{End, Signers as Record};
use cinnabar_key_storage::directory::KeyDirectory;
use cinnabar_key_storage::encrypted::{unwrap, wrap};
use cinnabar_runtime::Env;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::timestamp::rfc3339;

use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::limits::RECORD_KEY_OVERLAP;
use crate::peers::{Peers, RECORD_KEY_PURPOSE};
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::{Plan, Publisher};
use crate::records::record_index::RecordIndex;

/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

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
    key_storage: Arc<KeyDirectory>,
    audit: Arc<Audit>,
    peers: Arc<Peers>,
    env: Env,
}

impl Signers {
    /// Replaces the key with which this publisher signs and which this directory contains.
    pub fn new(publisher: Arc<Publisher>, key_storage: Arc<KeyDirectory>, audit: Arc<Audit>, env: Env) -> Self {
        Self { publisher, key_storage, audit, peers: Arc::default(), env }
    }

    /// Sends each new key to these authorities before a record names it.
    #[must_use]
    pub fn with_peers(self, peers: Arc<Peers>) -> Self {
        Self { peers, ..self }
    }

    /// Stores the next key of another authority, which the newest key has encrypted. It signs once the records name it.
    ///
    /// # Errors
    /// `conflict` if it does not decrypt; `unavailable`, `internal`.
    pub async fn accept(&self, actor: &str, wrapped: &[u8]) -> Result<(), Problem> {
        let seed = unwrap(RECORD_KEY_PURPOSE, self.newest()?.to_bytes().expose(), wrapped);
        let key = seed.and_then(|seed| Some(Arc::new(RecordSigningKey::from_bytes(seed.expose().try_into().ok()?))));
        let key = key.ok_or_else(|| Problem::new(Code::Conflict, "The sender has another record-signing key."))?;
        record_action(&self.audit, actor, "import record-signing key", &"records", &[]).await?;
        let (key_storage, rng, stored) = (self.key_storage.clone(), self.env.rng.clone(), key.clone());
        let kept = blocking(move || key_storage.offer_records(&stored, &*rng)).await;
        let failed = "the record-signing key's files";
        kept.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))?;
        self.publisher.add_record_key(key);
        Ok(())
    }

    fn newest(&self) -> Result<Arc<RecordSigningKey>, Problem> {
        let record_index = self.publisher.record_index().read();
        self.publisher.signing_key(&record_index).filter(|_| self.signs_newest(&record_index)).ok_or_else(outdated)
    }

    async fn export(&self, next: &RecordSigningKey) -> Result<OfferRequest, Problem> {
        let (newest, next) = (self.newest()?.to_bytes(), next.to_bytes());
        let wrapped = wrap(RECORD_KEY_PURPOSE, newest.expose(), next.expose(), &*self.env.rng);
        let wrapped = wrapped.map_err(|error| internal("a key was not encrypted", &error))?;
        Ok(OfferRequest { is_record_key: true, wrapped })
    }

    /// Takes the next steps when they are due, until it is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            if let Err(problem) = self.look().await {
                tracing::warn!(problem = problem.detail(), "the record-signing key is not replaced yet");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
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
            let written = self.publisher.transact(|record_index| {
                let mut plan = Plan::new();
                let is_ours = self.signs_newest(record_index);
                if let Some(next) = next(record_index, self.env.clock.unix_ms()).filter(|_| is_ours) {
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

    fn signs_newest(&self, record_index: &RecordIndex) -> bool {
        let newest = record_index.verifier().signers().newest().key;
        self.publisher.signing_key(record_index).is_some_and(|key| key.verifying_key().to_bytes() == newest)
    }

    /// Writes the keys of the records into the directory, if this process has the newest one.
    async fn keep(&self) -> Result<(), Problem> {
        let (signers, key) = {
            let record_index = self.publisher.record_index().read();
            let key = self.publisher.signing_key(&record_index).filter(|_| self.signs_newest(&record_index));
            (record_index.verifier().signers().clone(), key)
        };
        let Some(key) = key.filter(|_| signers.keys.len() > 1) else { return Ok(()) };
        let (files, rng) = (self.key_storage.clone(), self.env.rng.clone());
        let kept = blocking(move || files.adopt_records(&key, &*rng).and_then(|()| files.keep_signers(&signers, &key)));
        let kept = kept.await;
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
            let record_index = self.publisher.record_index().read();
            match record_index.verifier().signers().outgoing() {
                Some(_) if !at_once => return Err(under_way(record_index.verifier().signers())),
                Some(_) => true,
                None => false,
            }
        };
        let details = [("last key ends", if at_once { "now" } else { "after the overlap" })];
        record_action(&self.audit, actor, "replace record-signing key", &"records", &details).await?;
        if is_replaced {
            self.end_last().await?
        } else {
            self.introduce(at_once).await?
        }
        self.look().await?;
        Ok(record_key_view(self.publisher.record_index().read().verifier().signers()))
    }

    async fn introduce(&self, at_once: bool) -> Result<(), Problem> {
        if at_once {
            // A thief of the present key may have the one that an earlier attempt has left, too.
            self.discard_next().await?;
        }
        let (key_storage, rng) = (self.key_storage.clone(), self.env.rng.clone());
        let made = blocking(move || key_storage.make_next_records(&*rng)).await;
        let failed = "a new record-signing key";
        let next = made.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))?;
        if let Err(problem) = self.peers.replicate("the new record-signing key", usize::MAX, self.export(&next)).await {
            return self.discard_next().await.and(Err(problem));
        }
        let next = Arc::new(next);
        self.publisher.add_record_key(next.clone());
        let written = self.publisher.transact(|record_index| {
            let known = record_index.verifier().signers();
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
            let newest = self.publisher.signing_key(record_index).filter(|_| self.signs_newest(record_index));
            let newest = newest.ok_or_else(outdated)?;
            let (cluster, now_ms) = (record_index.verifier().cluster(), self.env.clock.unix_ms());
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

    /// Deletes the file of the next key. If an earlier write still names that key, it is saved again from memory.
    async fn discard_next(&self) -> Result<(), Problem> {
        let (key_storage, failed) = (self.key_storage.clone(), "the record-signing key's files");
        let discarded = blocking(move || key_storage.discard_next_records()).await;
        discarded.map_err(|error| internal(failed, &error))?.map_err(|error| internal(failed, &error))
    }

    /// Forbids the previous key to sign.
    async fn end_last(&self) -> Result<(), Problem> {
        let written = self.publisher.transact(|record_index| {
            let (mut plan, mut signers) = (Plan::new(), record_index.verifier().signers().clone());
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

fn outdated() -> Problem {
    Problem::new(Code::Conflict, "Another process of the authority has the newest record-signing key.")
        .hint("Ask that one. Then empty this authority's host, and run `cinnabar-authority apply`.")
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
fn next(record_index: &RecordIndex, now_ms: u64) -> Option<Record> {
    let known = record_index.verifier().signers();
    if known.keys.len() < 2 {
        return None;
    }
    let (stored, mut wanted) = (record_index.signers(), known.clone());
    if let Some(history) = record_index.history() {
        let restored_ms = record_index.standing(&RecordKey::History).time_ms;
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
            let index = record_index.standing(&RecordKey::Signers).mod_index;
            wanted.keys[last].end = End::After { index, at_ms: now_ms };
        }
        _ => {}
    }
    (stored != Some(&wanted)).then_some(wanted)
}
