//! The publisher: signs records and writes them in one order, each change completely or not at all.
//!
//! Flow: in [`Publisher::transact`], a change reads the record index and lists the records that it writes and deletes.
//! The publisher signs them and writes them as one log entry, on the condition that every record that the change writes
//! or depends on is still the one it read. The new records are in the record index before the caller gets its answer.
//! Invariant: this process makes one change at a time, planned and conditioned on one state of the record index; a
//! change by another process makes the conditions fail and is never overwritten. The store also confirms an answer that
//! changes nothing, before it is returned.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::records::{Content, End, FormerKey, PolicyRef, SignError, Signer};
use cinnabar_authority_api::{Checked, Generation, RecordKey, ZoneId};
use cinnabar_kv_api::proto::GetRequest;
use cinnabar_kv_api::{Client, ClientError, Condition, Key, Op, WriteOutcome};
use cinnabar_runtime::id::ClusterId;
use cinnabar_runtime::{Env, simulation};
use futures::future::try_join_all;
use parking_lot::RwLock;
use tokio::sync::Mutex;

use crate::records::record_index::{RecordIndex, Rejected};
use crate::records::store_guard::{Replaced, StoreGuard};

/// Maximum number of attempts to plan a change, if records that it depends on change in the meantime.
pub const TRIES_MAX: u32 = 5;
/// Time for the tail to deliver the changes of others.
const CATCH_UP: Duration = Duration::from_millis(200);

/// Reasons why a change was not written, or may not have been.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// A record would exceed its limits.
    #[error(transparent)]
    Sign(#[from] SignError),
    /// An error of the store's client. After [`ClientError::Unreachable`], the whole change may still be applied.
    #[error(transparent)]
    Store(#[from] ClientError),
    /// Others changed the same records repeatedly.
    #[error("the records changed concurrently {TRIES_MAX} times; try again")]
    Contended,
    /// We wrote a record that our own verifier refuses: a bug of ours.
    #[error("the written record is refused: {0}")]
    Rejected(#[from] Rejected),
    /// The store was restored from a backup, and no operator has confirmed yet that it is ours.
    #[error(transparent)]
    Replaced(#[from] Replaced),
    /// Another process of this authority has replaced the record-signing key, and the key of this process is no longer
    /// valid.
    #[error("the record-signing key was replaced without this authority: empty its host, and `apply` the plan")]
    SignerEnded,
    /// A key that the store does not accept: a bug of ours.
    #[error("key: {0}")]
    Key(#[from] cinnabar_kv_api::Error),
}

/// Signs a record; the arguments are the format, the previous version and the time.
type Sign = Box<dyn Fn(&Signer<'_>, u8, u64, u64) -> Result<Bytes, SignError> + Send>;

/// A customer's key that a change wraps to a policy key. The store's log keeps it even if the write fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wrap {
    /// Its zone.
    pub zone: ZoneId,
    /// The certificate, request or secret.
    pub subject: FormerKey,
    /// The policy key, which may be new in the same change.
    pub policy: PolicyRef,
    /// The generation of that key.
    pub generation: Generation,
}

/// The wraps of a write that was sent. They count as failed unless they are taken out, also if its future is dropped.
struct Sent<'a>(Vec<Wrap>, &'a RwLock<Vec<Wrap>>);

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        let mut failed = self.1.write();
        failed.retain(|wrap| !self.0.contains(wrap));
        failed.append(&mut self.0);
    }
}

/// The records that a change writes and deletes, and those that it depends on.
#[derive(Default)]
pub struct Plan {
    changes: Vec<(RecordKey, Sign)>,
    rests_on: BTreeSet<RecordKey>,
    wraps: Vec<Wrap>,
    not_before_ms: u64,
    signed_ms: Option<u64>,
}

impl Plan {
    /// Creates an empty plan.
    pub fn new() -> Self {
        Self::default()
    }

    /// Writes a record.
    pub fn put<T: Content>(&mut self, content: T) -> &mut Self {
        self.change(content.key(), Some(content), None)
    }

    /// Writes a record that another key signs: the one that the record introduces.
    pub fn put_signed<T: Content>(&mut self, content: T, by: Arc<RecordSigningKey>) -> &mut Self {
        self.change(content.key(), Some(content), Some(by))
    }

    /// Deletes a record.
    pub fn end<T: Content>(&mut self, key: RecordKey) -> &mut Self {
        self.change::<T>(key, None, None)
    }

    fn change<T: Content>(
        &mut self,
        key: RecordKey,
        content: Option<T>,
        by: Option<Arc<RecordSigningKey>>,
    ) -> &mut Self {
        let name = key.clone();
        let sign = move |signer: &Signer<'_>, format, previous, time_ms| {
            let signer = Signer { cluster: signer.cluster, key: by.as_deref().unwrap_or(signer.key) };
            signer.sign_in(format, name.clone(), content.clone(), previous, time_ms)
        };
        self.changes.push((key, Box::new(sign)));
        self
    }

    /// Adds the condition that a record is still the one in the record index.
    pub fn rest_on(&mut self, key: RecordKey) -> &mut Self {
        self.rests_on.insert(key);
        self
    }

    /// Notes that one of its records has a newly wrapped key.
    pub fn wraps(&mut self, wrap: Wrap) -> &mut Self {
        self.wraps.push(wrap);
        self
    }

    /// Sets the earliest time of the signature, in milliseconds since 1970, in case the clock is behind it.
    pub fn not_before(&mut self, time_ms: u64) -> &mut Self {
        self.not_before_ms = time_ms;
        self
    }

    /// Sets the exact time of the signature: for a record that is restored, and whose time has a meaning.
    pub fn signed_at(&mut self, time_ms: u64) -> &mut Self {
        self.signed_ms = Some(time_ms);
        self
    }

    /// The records that it writes or deletes.
    pub fn keys(&self) -> impl Iterator<Item = &RecordKey> {
        self.changes.iter().map(|(key, _)| key)
    }

    /// Does it change nothing?
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// Adds a record of any kind to a plan, once for each attempt.
pub type Deferred = Box<dyn Fn(&mut Plan) + Send + Sync>;

/// Keeps a record for later plans.
pub fn deferred<T: Content>(content: T) -> Deferred {
    Box::new(move |plan| {
        plan.put(content.clone());
    })
}

/// Splits items, each with its size in bytes, into pieces that fit into one write.
pub fn split_writes<T>(items: impl Iterator<Item = (T, usize)>, len_max: usize, bytes_max: usize) -> Vec<Vec<T>> {
    let mut pieces: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for (item, size) in items {
        bytes += size;
        match pieces.last_mut().filter(|piece| piece.len() < len_max && bytes <= bytes_max) {
            Some(piece) => piece.push(item),
            None => {
                pieces.push(vec![item]);
                bytes = size;
            }
        }
    }
    pieces
}

impl From<PublishError> for cinnabar_runtime::ProcessError {
    fn from(error: PublishError) -> Self {
        cinnabar_runtime::process::failed(error)
    }
}

#[cfg(test)]
impl Plan {
    /// Applies the change to a record index, as if the store had written it.
    pub fn apply(self, record_index: &mut RecordIndex, key: &RecordSigningKey, now_ms: u64) {
        let draft = Draft::new(self, record_index).unwrap();
        let (cluster, format, index) =
            (record_index.verifier().cluster().clone(), record_index.format(), record_index.index() + 1);
        for (name, version, sign) in draft.changes {
            let record = sign(&Signer { cluster: &cluster, key }, format, version, now_ms).unwrap();
            record_index.take(name.as_bytes(), &record, index).unwrap();
        }
    }
}

/// A plan with the versions and log indexes of its records, all read from one state of the record index.
struct Draft {
    /// The records to sign, each with its previous version.
    changes: Vec<(Key, u64, Sign)>,
    conditions: Vec<Condition>,
    wraps: Vec<Wrap>,
    not_before_ms: u64,
    signed_ms: Option<u64>,
}

impl Draft {
    fn new(planned: Plan, record_index: &RecordIndex) -> Result<Self, PublishError> {
        let (mut changes, mut conditions) = (Vec::new(), Vec::new());
        for (name, sign) in planned.changes {
            let (key, standing) = (Key::new(name.to_bytes())?, record_index.standing(&name));
            conditions.push(Condition { key: key.clone(), mod_index: record_index.written_at(&name) });
            // A missing or replaced record gets a higher version than any that it can have had, since each version
            // needed its own entry. Otherwise, readers that know an old version would refuse it.
            let is_missing = standing.version == 0 && record_index.is_referred_to(&name);
            let is_unknown = is_missing || standing.is_replaced;
            changes.push((key, if is_unknown { record_index.index() } else { standing.version }, sign));
        }
        for name in planned.rests_on {
            // With 0 the condition fails, and the change is planned again.
            let mod_index = if record_index.is_ahead(&name) { 0 } else { record_index.written_at(&name) };
            conditions.push(Condition { key: Key::new(name.to_bytes())?, mod_index });
        }
        // If edge nodes find a record with an older time after a restore, they take it for one of the replaced store.
        let history = record_index.standing(&RecordKey::History);
        let after_history = if history.live { history.time_ms + 1 } else { 0 };
        let not_before_ms = planned.not_before_ms.max(after_history);
        Ok(Self { changes, conditions, wraps: planned.wraps, not_before_ms, signed_ms: planned.signed_ms })
    }

    /// The conditions that a revocation, a rotation or a restriction breaks. The log keeps a wrapped key even if they
    /// fail, so the store confirms them before it gets one.
    fn rules(&self) -> Vec<Condition> {
        let is_rule = |condition: &&Condition| {
            matches!(RecordKey::parse(condition.key.as_bytes()), Ok(RecordKey::System(_) | RecordKey::Restriction))
        };
        self.conditions.iter().filter(is_rule).cloned().collect()
    }
}

/// The changes that a change waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// Waits for every change before it.
    Ordinary,
    /// Waits only for the change that is being written.
    Urgent,
    /// As `Urgent`; the store need not be ours yet.
    Restore,
}

/// Writes the authority's records.
pub struct Publisher {
    client: Client,
    record_index: Arc<RwLock<RecordIndex>>,
    cluster: ClusterId,
    /// The record-signing key, and those that may have replaced it.
    keys: RwLock<Vec<Arc<RecordSigningKey>>>,
    env: Env,
    guard: Arc<StoreGuard>,
    /// Held while a change is planned and written.
    writing: Mutex<()>,
    /// Ordinary changes queue here first, so that an urgent one waits for at most one of them.
    ordinary: Mutex<()>,
    /// The wraps of writes that failed or got no answer, until a record has them.
    failed: RwLock<Vec<Wrap>>,
}

impl Publisher {
    /// Writes through `client`, and signs with the record-signing key.
    pub fn new(
        client: Client,
        record_index: Arc<RwLock<RecordIndex>>,
        cluster: ClusterId,
        key: RecordSigningKey,
        env: Env,
    ) -> Self {
        let (guard, writing, ordinary) = (Arc::default(), Mutex::default(), Mutex::default());
        let keys = RwLock::new(vec![Arc::new(key)]);
        Self { client, record_index, cluster, keys, env, guard, writing, ordinary, failed: RwLock::default() }
    }

    /// The same publisher, which writes only into the store that the guard accepts.
    #[must_use]
    pub fn guarded(self, guard: Arc<StoreGuard>) -> Self {
        Self { guard, ..self }
    }

    /// The guard that decides into which store records may be written.
    pub fn guard(&self) -> &Arc<StoreGuard> {
        &self.guard
    }

    /// The store's client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The cluster whose records it writes.
    pub fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    /// The newest key of this process that the records contain. It also signs a new generation's public key.
    pub fn record_key(&self) -> Arc<RecordSigningKey> {
        let record_index = self.record_index.read();
        self.signing_key(&record_index).unwrap_or_else(|| self.keys.read()[0].clone())
    }

    /// Adds a key that signs from the moment at which the records contain it.
    pub fn add_record_key(&self, key: Arc<RecordSigningKey>) {
        let mut keys = self.keys.write();
        if !keys.contains(&key) {
            keys.push(key);
        }
    }

    /// The newest key of this process that may sign.
    pub fn signing_key(&self, record_index: &RecordIndex) -> Option<Arc<RecordSigningKey>> {
        let keys = self.keys.read();
        let open = record_index.verifier().signers().keys.iter().rev().filter(|signer| signer.end == End::Open);
        let mut found = open.filter_map(|open| keys.iter().find(|key| key.verifying_key().to_bytes() == open.key));
        found.next().cloned()
    }

    /// The record index that it updates.
    pub fn record_index(&self) -> &Arc<RwLock<RecordIndex>> {
        &self.record_index
    }

    /// Reads a record from the store, at least as new as the one in the record index; none if it is missing or was
    /// deleted.
    ///
    /// # Errors
    /// [`PublishError::Store`]; [`PublishError::Rejected`] for a record that does not verify.
    pub async fn read<T: Content>(&self, key: &RecordKey) -> Result<Option<Checked<Option<T>>>, PublishError> {
        let bytes = key.to_bytes();
        let (verifier, at_least) = {
            let record_index = self.record_index.read();
            (record_index.verifier().clone(), record_index.standing(key).mod_index)
        };
        // If another voter answers than the one that accepted the write, it may be a moment behind.
        let found = self.client.get(GetRequest { at_least, ..Client::get_request(bytes.clone()) }).await?;
        if !found.found {
            return Ok(None);
        }
        let read = verifier.read_at::<T>(found.mod_index, &bytes, &found.value);
        read.map(Some).map_err(|source| PublishError::Rejected(Rejected { key: key.to_string(), source }))
    }

    /// Plans a change with the record index and writes it as one log entry. Returns the result of `plan`, and the log
    /// index (0 if there was nothing to write). `plan` may run several times.
    ///
    /// # Errors
    /// The errors of `plan`; [`PublishError`].
    pub async fn transact<T, E: From<PublishError>>(
        &self,
        plan: impl FnMut(&RecordIndex) -> Result<(Plan, T), E>,
    ) -> Result<(T, u64), E> {
        self.run(plan, Turn::Ordinary).await
    }

    /// As [`Publisher::transact`], but before all waiting ordinary changes: for changes that must not wait for those of
    /// customers.
    ///
    /// # Errors
    /// As [`Publisher::transact`].
    pub async fn transact_urgently<T, E: From<PublishError>>(
        &self,
        plan: impl FnMut(&RecordIndex) -> Result<(Plan, T), E>,
    ) -> Result<(T, u64), E> {
        self.run(plan, Turn::Urgent).await
    }

    /// As [`Publisher::transact`], but also into a store that is not ours yet: for changes that a restore must not
    /// undo.
    ///
    /// # Errors
    /// As [`Publisher::transact`].
    pub async fn transact_restored<T, E: From<PublishError>>(
        &self,
        plan: impl FnMut(&RecordIndex) -> Result<(Plan, T), E>,
    ) -> Result<(T, u64), E> {
        self.run(plan, Turn::Restore).await
    }

    /// The wraps of writes that failed or got no answer, and that no record has yet.
    pub fn failed(&self) -> Vec<Wrap> {
        self.failed.read().clone()
    }

    /// Forgets failed wraps that a record has now.
    pub fn forget(&self, wraps: &[Wrap]) {
        self.failed.write().retain(|wrap| !wraps.contains(wrap));
    }

    /// Waits until the present change has been written.
    pub async fn settle(&self) {
        drop(self.writing.lock().await);
    }

    async fn run<T, E: From<PublishError>>(
        &self,
        mut plan: impl FnMut(&RecordIndex) -> Result<(Plan, T), E>,
        turn: Turn,
    ) -> Result<(T, u64), E> {
        for _ in 0..TRIES_MAX {
            // Planned without the locks first, so that a rejection or an answer that changes nothing does not wait for
            // other changes.
            let (mut draft, mut given) = self.draft(&mut plan, turn)?;
            if !draft.wraps.is_empty() && !self.confirm(draft.rules()).await? {
                tokio::time::sleep(CATCH_UP).await;
                continue;
            }
            let mut locks = None;
            if !draft.changes.is_empty() {
                let is_planted = simulation::is_planted("newer-conditions");
                let early = if is_planted { Some(plan(&self.record_index.read())?) } else { None };
                let queued = if turn == Turn::Ordinary { Some(self.ordinary.lock().await) } else { None };
                locks = Some((self.writing.lock().await, queued));
                (draft, given) = match early {
                    Some((planned, given)) => (Draft::new(planned, &self.record_index.read())?, given),
                    None => self.draft(&mut plan, turn)?,
                };
            }
            let index = if draft.changes.is_empty() {
                drop(locks.take());
                self.confirm(draft.conditions).await?.then_some(0)
            } else {
                self.write(draft).await?
            };
            drop(locks);
            if let Some(index) = index {
                return Ok((given, index));
            }
            tokio::time::sleep(CATCH_UP).await;
        }
        Err(PublishError::Contended.into())
    }

    fn draft<T, E: From<PublishError>>(
        &self,
        plan: &mut impl FnMut(&RecordIndex) -> Result<(Plan, T), E>,
        turn: Turn,
    ) -> Result<(Draft, T), E> {
        let record_index = self.record_index.read();
        if turn != Turn::Restore {
            // Under the lock: the guard knows of a new store before the record index has any record of it.
            self.guard.check().map_err(PublishError::from)?;
        }
        let (planned, given) = plan(&record_index)?;
        Ok((Draft::new(planned, &record_index)?, given))
    }

    /// Does the store still have the records that an answer depends on? The check sees every write that was confirmed
    /// before.
    async fn confirm(&self, conditions: Vec<Condition>) -> Result<bool, PublishError> {
        let read = |condition: Condition| async move {
            let request = GetRequest { linearizable: true, ..Client::get_request(condition.key.as_bytes().to_vec()) };
            let found = self.client.get(request).await?;
            Ok::<_, PublishError>(found.mod_index == condition.mod_index)
        };
        Ok(try_join_all(conditions.into_iter().map(read)).await?.into_iter().all(|holds| holds))
    }

    /// Signs and writes the records; returns the log index, or none if a condition did not hold.
    async fn write(&self, draft: Draft) -> Result<Option<u64>, PublishError> {
        let name = Key::new(RecordKey::Signers.to_bytes())?;
        let (key, format, mod_index) = {
            let record_index = self.record_index.read();
            let key = self.signing_key(&record_index).ok_or(PublishError::SignerEnded)?;
            (key, record_index.format(), record_index.written_at(&RecordKey::Signers))
        };
        let mut conditions = draft.conditions;
        // A key signs nothing after the entry that ended it.
        if conditions.iter().all(|condition| condition.key != name) {
            conditions.push(Condition { key: name, mod_index });
        }
        let signer = Signer { cluster: &self.cluster, key: &key };
        let now = draft.signed_ms.unwrap_or_else(|| self.env.clock.unix_ms().max(draft.not_before_ms));
        let mut records = Vec::with_capacity(draft.changes.len());
        for (key, version, sign) in draft.changes {
            records.push((key, sign(&signer, format, version, now)?));
        }
        let ops = records.iter().map(|(key, value)| Op::Put { key: key.clone(), value: value.clone() }).collect();
        let mut sent = Sent(draft.wraps, &self.failed);
        match self.client.write(conditions, ops).await? {
            WriteOutcome::Written { index } => {
                self.forget(&std::mem::take(&mut sent.0));
                let mut record_index = self.record_index.write();
                for (key, record) in &records {
                    record_index.take(key.as_bytes(), record, index)?;
                }
                Ok(Some(index))
            }
            WriteOutcome::Unmet { .. } => Ok(None),
        }
    }
}
