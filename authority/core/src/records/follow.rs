//! Following the store: every record once, then each change, through a chain that voters have signed.
//!
//! Flow: a scan at one index fills the record index; `Tail` continues from a chain head that the first checkpoint must
//! confirm. Entries contain commands, not results: [`apply`] asks the store which writes were applied. After a restore,
//! the new store is read from the start; [`StoreGuard`] decides whether it is ours.
//! Invariant: no entry is used before the chain over it ends in a head that a voter of this cluster signed; a record
//! that does not verify is counted and logged, and changes nothing. No entry is passed before all of its records are
//! known.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{Checked, Kind, RecordKey};
use cinnabar_kv_api::limits::{CHECKPOINT_AHEAD_MS_MAX, MESSAGE_BYTES_MAX};
use cinnabar_kv_api::proto::replication_client::ReplicationClient;
use cinnabar_kv_api::proto::{GetRequest, ScanRequest, ScanResponse, TailRequest};
use cinnabar_kv_api::{ChainHead, Checkpoint, Client, ClientError, Command, Frame, StoreId, Write};
use cinnabar_runtime::threads::{blocking, cores};
use cinnabar_runtime::{Backoff, Env, Tls};
use futures::future::{join, try_join_all};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::records::record_index::{RecordIndex, Seen};
use crate::records::store_guard::StoreGuard;

#[cfg(test)]
mod tests;

/// Longest time without a frame of the tail; a heartbeat comes each second.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Longest time that a read waits until the node has applied the requested entry, in milliseconds.
const READ_WAIT_MS: u32 = 5_000;
/// First and longest pause between two attempts.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Fewest records of a page that are worth another thread.
const RECORDS_PER_THREAD_MIN: usize = 100;

/// A record after verification; none if it still has to be verified.
type Verified = Option<Checked<Option<AnyContent>>>;

/// Reasons why following stopped. It then starts again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FollowError {
    /// An error of the store's client.
    #[error(transparent)]
    Store(#[from] ClientError),
    /// The stream ended or was refused.
    #[error("tail: {}", .0.message())]
    Tail(Box<tonic::Status>),
    /// No frame arrived for too long.
    #[error("no frame for {} s", SILENCE_MAX.as_secs())]
    Silent,
    /// A frame or entry has an invalid format.
    #[error(transparent)]
    Malformed(#[from] cinnabar_kv_api::Error),
    /// A checkpoint that cannot be trusted, or a chain that does not lead to it.
    #[error("{0}")]
    Unverified(String),
}

/// The position of the store that a voter signed last.
#[derive(Debug, Clone)]
pub struct Progress {
    /// The newest verified checkpoint.
    pub checkpoint: Checkpoint,
    /// The last entry that changed a record other than the head.
    pub changed: u64,
}

/// Keeps a record index up to date with the store.
pub struct Follower {
    /// The client for reads.
    pub client: Client,
    /// Our own identity; verifies voters' signatures.
    pub tls: Arc<Tls>,
    /// Clocks and randomness.
    pub env: Env,
    /// The record index to update.
    pub record_index: Arc<RwLock<RecordIndex>>,
    /// Notified of the store that is read.
    pub guard: Arc<StoreGuard>,
    /// Receives each verified checkpoint.
    pub progress: watch::Sender<Option<Progress>>,
}

/// The last entry of the chain that was followed.
#[derive(Debug, Clone, Copy)]
struct Point {
    index: u64,
    head: ChainHead,
    store_id: StoreId,
}

impl Follower {
    /// Follows until it is dropped.
    pub async fn run(self) {
        let mut point: Option<Point> = None;
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX, self.env.rng.clone());
        loop {
            let error = match self.follow(&mut point, &mut backoff).await {
                Err(error) => error,
                Ok(()) => FollowError::Silent,
            };
            // If a chain was not confirmed, or no longer exists, it is not continued: everything is read again.
            let purged = matches!(&error, FollowError::Tail(status) if status.code() != tonic::Code::Unavailable);
            if purged || matches!(error, FollowError::Unverified(_)) {
                point = None;
            }
            // A removed voter still answers reads, from a copy that becomes older and older; an empty one has no store
            // id. A node that has purged the next entry is ahead, and the best one to read again.
            let is_ahead = matches!(&error, FollowError::Tail(status) if status.code() == tonic::Code::OutOfRange);
            if !is_ahead && matches!(error, FollowError::Tail(_) | FollowError::Silent | FollowError::Unverified(_)) {
                self.client.leave_current();
            }
            tracing::warn!(%error, "reconnecting to the store");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn follow(&self, point: &mut Option<Point>, backoff: &mut Backoff) -> Result<(), FollowError> {
        let mut last = match *point {
            Some(last) => last,
            None => self.scan().await?,
        };
        let channel = self.client.current_channel();
        let mut tail = ReplicationClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let request = TailRequest {
            store_id: last.store_id.to_bytes(),
            after_index: last.index,
            chain_head: if last.index == 0 { Default::default() } else { last.head.to_bytes() },
            ..TailRequest::default()
        };
        let refused = |status| FollowError::Tail(Box::new(status));
        let mut frames = tail.tail(request).await.map_err(refused)?.into_inner();
        loop {
            let next = tokio::time::timeout(SILENCE_MAX, frames.message()).await;
            let Some(message) = next.map_err(|_| FollowError::Silent)?.map_err(refused)? else {
                return Err(FollowError::Silent);
            };
            let frame = Frame::decode(&message.frame)?;
            last = self.take(&frame, last).await?;
            *point = Some(last);
            *backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX, self.env.rng.clone());
        }
    }

    /// Reads every record at one index; returns a position at or below it, from which the tail continues.
    async fn scan(&self) -> Result<Point, FollowError> {
        let status = self.client.status().await?;
        let malformed = |what| FollowError::Unverified(format!("status: {what} of a wrong length"));
        let point = Point {
            index: status.applied_index,
            head: ChainHead(status.chain_head[..].try_into().map_err(|_| malformed("chain head"))?),
            store_id: StoreId(status.store_id[..].try_into().map_err(|_| malformed("store id"))?),
        };
        self.guard.find(point.store_id);
        {
            let mut record_index = self.record_index.write();
            record_index.begin(point.store_id);
            record_index.follow_to(0);
        }
        let (mut seen, mut at_index) = (Seen::default(), u64::MAX);
        for prefix in prefixes() {
            let mut next = Some(self.page(prefix, Bytes::new(), point.index).await?);
            while let Some(page) = next {
                at_index = at_index.min(page.at_index);
                let token = page.next_token.clone();
                // The voter reads the next page while this one is verified.
                let following = async move {
                    if token.is_empty() { Ok(None) } else { self.page(prefix, token, point.index).await.map(Some) }
                };
                let (verified, following) = join(verify_page(&self.record_index, &page), following).await;
                take_page(&mut self.record_index.write(), &page, verified, point.index, &mut seen);
                next = following?;
            }
        }
        let mut record_index = self.record_index.write();
        record_index.lose_others(seen, at_index);
        record_index.correct_generations();
        record_index.follow_to(point.index);
        if self.guard.see(point.store_id, record_index.history()) {
            keep_revoked(&self.guard, &mut record_index);
            tracing::info!(store = %point.store_id, index = point.index, "the store was read");
        } else {
            tracing::error!(store = %point.store_id, "the store was replaced: nothing is written into it yet");
        }
        Ok(point)
    }

    async fn page(&self, prefix: &'static str, token: Bytes, at_least: u64) -> Result<ScanResponse, ClientError> {
        let (prefix, wait_ms) = (Bytes::from_static(prefix.as_bytes()), READ_WAIT_MS);
        self.client.scan(ScanRequest { prefix, token, at_least, wait_ms, ..ScanRequest::default() }).await
    }

    async fn take(&self, frame: &Frame, from: Point) -> Result<Point, FollowError> {
        let checkpoint = self.verified(frame)?;
        let broken = |problem: &str| FollowError::Unverified(format!("frame after {}: {problem}", from.index));
        if checkpoint.store_id != from.store_id {
            return Err(broken("it is from another store"));
        }
        if frame.after_index != from.index || frame.last_index() != checkpoint.index {
            return Err(broken("it does not continue where the last one ended"));
        }
        let mut last = from;
        for entry in &frame.entries {
            let index = last.index + 1;
            last = Point { index, head: last.head.next(index, entry.term, &entry.payload), ..last };
        }
        if last.head != checkpoint.chain_head {
            return Err(broken("its chain does not reach the signed head"));
        }
        let before = self.progress.borrow().clone().filter(|before| before.checkpoint.store_id == from.store_id);
        let mut changed = before.map_or(0, |before| before.changed);
        for (index, entry) in (from.index + 1..).zip(&frame.entries) {
            if let Some(command) = entry.command()
                && let Some(write) = Command::decode(command)?.write()
                && apply(&self.client, &self.record_index, write, index).await?
            {
                changed = index;
            }
        }
        self.record_index.write().reach(last.index);
        self.record_index.write().follow_to(last.index);
        if self.guard.check().is_err() {
            // Another process of this authority may have accepted the store.
            self.guard.see(from.store_id, self.record_index.read().history());
        }
        self.guard.remember_machines(self.record_index.read().revoked());
        self.progress.send_replace(Some(Progress { checkpoint, changed }));
        Ok(last)
    }

    fn verified(&self, frame: &Frame) -> Result<Checkpoint, FollowError> {
        let signed = &frame.checkpoint;
        let now = self.env.clock.unix_ms();
        let verified = signed.check_signature(&self.tls, now);
        verified.map_err(|error| FollowError::Unverified(format!("checkpoint: {error}")))?;
        let checkpoint = signed.decode_body()?;
        if checkpoint.cluster != self.tls.identity().cluster || checkpoint.unix_ms > now + CHECKPOINT_AHEAD_MS_MAX {
            return Err(FollowError::Unverified("checkpoint of another cluster, or from the future".to_owned()));
        }
        let seen = self.progress.borrow();
        let newest = seen.as_ref().map(|progress| &progress.checkpoint);
        if newest.is_some_and(|newest| newest.store_id == checkpoint.store_id && checkpoint.index < newest.index) {
            return Err(FollowError::Unverified("checkpoint older than the newest that was seen".to_owned()));
        }
        Ok(checkpoint)
    }
}

/// Verifies the records of a large page on several processors, outside of the lock. Empty for a small page.
async fn verify_page(record_index: &RwLock<RecordIndex>, page: &ScanResponse) -> Vec<Verified> {
    if page.records.len() < RECORDS_PER_THREAD_MIN {
        return Vec::new();
    }
    let verifier = record_index.read().verifier().clone();
    let mut parts = Vec::new();
    for part in page.records.chunks(page.records.len().div_ceil(cores()).max(RECORDS_PER_THREAD_MIN)) {
        let (part, verifier) = (part.to_vec(), verifier.clone());
        parts.push(blocking(move || {
            let read = part.iter().map(|one| verifier.read_any_at(one.mod_index, &one.key, &one.value).ok());
            // The record of the signing keys also changes the verifier.
            read.map(|found| found.filter(|found| *found.key() != RecordKey::Signers)).collect::<Vec<Verified>>()
        }));
    }
    try_join_all(parts).await.unwrap_or_default().into_iter().flatten().collect()
}

/// Adds the records of a page. The tail will continue after entry `tail_after`.
fn take_page(
    record_index: &mut RecordIndex,
    page: &ScanResponse,
    verified: Vec<Verified>,
    tail_after: u64,
    seen: &mut Seen,
) {
    let mut verified = verified.into_iter();
    record_index.reach(page.at_index);
    for record in &page.records {
        let taken = match verified.next().flatten() {
            Some(found) => record_index.take_verified(found, record.mod_index),
            None => record_index.take(&record.key, &record.value, record.mod_index),
        };
        let key = RecordKey::parse(&record.key).ok();
        if let Err(error) = taken {
            tracing::error!(%error, "a record in the store failed verification");
            // The tail reads newer records again: they may be signed by a key that is not known yet.
            if let Some(key) = key.as_ref().filter(|_| record.mod_index <= tail_after) {
                record_index.refuse(key, &error.source, record.mod_index);
            }
        }
        if let Some(key) = &key {
            record_index.read_ahead(key, record.mod_index);
            seen.add(&record.key);
        }
    }
}

/// After a reading of the whole store: revokes the machines again whose records were deleted while no process ran, and
/// saves the others.
pub fn keep_revoked(guard: &StoreGuard, record_index: &mut RecordIndex) {
    for revoked in guard.revoked_machines() {
        record_index.recall(revoked);
    }
    guard.remember_machines(record_index.revoked());
}

/// The prefixes of the store's keys, in the order in which they are read. Other tasks use the record index in the
/// meantime: without the record of a narrowed policy, they would take it for a customer's own.
pub fn prefixes() -> Vec<&'static str> {
    let mut prefixes: Vec<&str> = Kind::ALL.iter().map(|kind| kind.prefix()).collect();
    prefixes.dedup();
    prefixes.sort_by_key(|prefix| *prefix == Kind::Restriction.prefix());
    prefixes
}

/// Adds the records of a write if it was applied; returns whether it changed a record other than the head.
///
/// Only the store knows whether a write was applied: it also refuses a write whose conditions hold if the client no
/// longer waits for an answer. So the store is asked for every record that the record index does not have from this
/// entry or a later one. Our own writes are already in the record index. Another process writes one entry at a time, so
/// one round trip for each is fast enough.
///
/// # Errors
/// [`ClientError`]: the entry must be processed again.
pub async fn apply(
    client: &Client,
    record_index: &RwLock<RecordIndex>,
    write: &Write,
    index: u64,
) -> Result<bool, ClientError> {
    let (mut changed, mut unknown) = (false, Vec::new());
    for key in write.ops.iter().filter_map(|op| RecordKey::parse(op.key().as_bytes()).ok()) {
        if record_index.read().standing(&key).mod_index >= index {
            changed |= key != RecordKey::Head;
        } else {
            unknown.push(key);
        }
    }
    let read = |key: &RecordKey| {
        let request = GetRequest { at_least: index, wait_ms: READ_WAIT_MS, ..Client::get_request(key.to_bytes()) };
        client.get(request)
    };
    let found = try_join_all(unknown.iter().map(read)).await?;
    // Under one lock, so that no plan is based on half of a change.
    let mut record_index = record_index.write();
    for (key, found) in unknown.iter().zip(found) {
        let taken = if found.found {
            record_index.read_ahead(key, found.mod_index);
            record_index.take(&key.to_bytes(), &found.value, found.mod_index).unwrap_or_else(|error| {
                tracing::error!(%error, index, "a record in the store failed verification");
                // A newer record is read again when its own entry comes: it may be signed by a key that is not known
                // yet.
                if found.mod_index <= index {
                    record_index.refuse(key, &error.source, found.mod_index);
                }
                false
            })
        } else {
            // The record may have been written again since the store answered.
            let lost = record_index.standing(key).mod_index < index && record_index.lose(key);
            if lost {
                tracing::error!(%key, index, "a record was deleted from the store: records are only ever ended");
            }
            lost
        };
        changed |= taken && *key != RecordKey::Head;
    }
    Ok(changed)
}
