//! A map in this process that follows the records under a prefix: list, then watch.
//!
//! Flow: a task scans, subscribes at the scan's position, and scans again after a `Resync`.
//! Invariant: each [`Table`] is what a node served at one index, and within one store the index never decreases.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::Backoff;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Client, ClientError, PAUSE_FIRST, Update};
use crate::Position;
use crate::proto::{ScanRequest, op};

/// Two tables share the shards that did not change, so a change copies a small part of a large table.
const SHARDS: usize = 1024;
/// Longest pause between two scans. A node keeps an abandoned scan open for some seconds.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The records under a prefix at one index, by their full keys. It never changes.
#[derive(Clone, derive_more::Debug)]
#[debug("Table({} records at {position})", self.len())]
pub struct Table {
    shards: Vec<Arc<BTreeMap<Bytes, Bytes>>>,
    position: Position,
}

fn shard_of(key: &[u8]) -> usize {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    (hasher.finish() % SHARDS as u64) as usize
}

impl Table {
    /// The value of a key.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Bytes> {
        let key: &[u8] = key.as_ref();
        self.shards[shard_of(key)].get(key)
    }

    /// All keys with their values, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.shards.iter().flat_map(|shard| shard.iter())
    }

    /// Number of records.
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.len()).sum()
    }

    /// Are there no records?
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The position of the scan or the change that created this table.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Bytes are copied: a slice would keep the whole message that it came in.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        let shard = Arc::make_mut(&mut self.shards[shard_of(key)]);
        match value {
            Some(value) => shard.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
            None => shard.remove(key),
        };
    }
}

/// The last word from a node.
struct Contact {
    at: Instant,
    /// Age of the node's copy at that time.
    behind_ms: u64,
    problem: Option<String>,
}

/// A local copy of the records under a prefix, from [`Client::mirror`]. It is kept current until its last clone is
/// dropped. While no node answers, it keeps its last table, and its age grows.
#[derive(Clone)]
pub struct Mirror {
    client: Client,
    tables: watch::Receiver<Arc<Table>>,
    contact: Arc<Mutex<Contact>>,
}

impl Mirror {
    /// The newest table. This copies nothing, and the table may be kept for any time.
    pub fn table(&self) -> Arc<Table> {
        Arc::clone(&self.tables.borrow())
    }

    /// Waits for a table that this method has not returned yet, and that is newer than the first. Safe to cancel.
    pub async fn changed(&mut self) -> Arc<Table> {
        if self.tables.changed().await.is_err() {
            // The runtime of the task has ended.
            std::future::pending::<()>().await;
        }
        Arc::clone(&self.tables.borrow_and_update())
    }

    /// Age of the node's copy at its last report, plus the time since. Nodes report each second.
    pub fn age(&self) -> Duration {
        let contact = self.contact.lock();
        let since = self.client.inner.env.clock.now().duration_since(contact.at);
        Duration::from_millis(contact.behind_ms).saturating_add(since)
    }

    /// The reason why it does not follow a node now, such as a lost connection or lost rights.
    pub fn problem(&self) -> Option<String> {
        self.contact.lock().problem.clone()
    }
}

impl Client {
    /// Lists the records under a prefix, and keeps them current in a task: across publishes, restarts and restores.
    ///
    /// # Errors
    /// [`ClientError`] of the first listing. Later problems are retried, and shown by [`Mirror::problem`].
    pub async fn mirror(&self, prefix: impl Into<Bytes>) -> Result<Mirror, ClientError> {
        let (prefix, clock) = (prefix.into(), &self.inner.env.clock);
        let mut backoff = Backoff::new(PAUSE_FIRST, SCAN_PAUSE_MAX, self.inner.env.rng.clone());
        let started = clock.now();
        let (table, contact) = loop {
            match self.list(&prefix, &Position::default()).await {
                Err(ClientError::Refused(status))
                    if status.code() == Code::Aborted && clock.now().duration_since(started) < self.inner.deadline => {}
                listed => break listed?,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };
        let (position, contact) = (table.position.clone(), Arc::new(Mutex::new(contact)));
        let (sender, tables) = watch::channel(Arc::new(table));
        let mut follower = Follower { client: self.clone(), prefix, position, contact: contact.clone(), backoff };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = follower.run(&sender) => {}
            }
        });
        Ok(Mirror { client: self.clone(), tables, contact })
    }

    /// Scans a prefix, unless the node is behind a position of its store. `at_least` cannot do that: a restored store
    /// may never reach the index.
    async fn list(&self, prefix: &Bytes, known: &Position) -> Result<(Table, Contact), ClientError> {
        let request = |token| ScanRequest { prefix: prefix.clone(), token, ..ScanRequest::default() };
        let at = self.inner.env.clock.now();
        let mut page = self.scan(request(Bytes::new())).await?;
        let position = Position::of_scan(&page);
        if position.origin.store_id == known.origin.store_id && position.index < known.index {
            let problem = format!("the node has applied entry {}, not yet {}", position.index, known.index);
            return Err(ClientError::Refused(Box::new(Status::out_of_range(problem))));
        }
        let behind_ms = page.stamp.as_ref().map_or(u64::MAX, |stamp| stamp.behind_ms);
        let mut table = Table { shards: (0..SHARDS).map(|_| Arc::default()).collect(), position };
        loop {
            for record in &page.records {
                table.set(&record.key, Some(&record.value[..]));
            }
            if page.next_token.is_empty() {
                return Ok((table, Contact { at, behind_ms, problem: None }));
            }
            page = self.scan(request(page.next_token)).await?;
        }
    }
}

/// The task of a mirror.
struct Follower {
    client: Client,
    prefix: Bytes,
    /// The newest table is right up to here.
    position: Position,
    contact: Arc<Mutex<Contact>>,
    backoff: Backoff,
}

impl Follower {
    async fn run(&mut self, tables: &watch::Sender<Arc<Table>>) {
        loop {
            let mut problem = self.follow(tables).await;
            let (table, contact) = loop {
                self.contact.lock().problem = Some(problem);
                tokio::time::sleep(self.backoff.next_delay()).await;
                match self.client.list(&self.prefix, &self.position).await {
                    Ok(listed) => break listed,
                    Err(error) => problem = error.to_string(),
                }
                self.client.leave_current();
            };
            self.position = table.position.clone();
            *self.contact.lock() = contact;
            tables.send_replace(Arc::new(table));
        }
    }

    /// Applies changes until another scan is needed; returns the reason.
    async fn follow(&mut self, tables: &watch::Sender<Arc<Table>>) -> String {
        let mut subscription = self.client.subscribe(self.prefix.clone(), Some(self.position.clone()));
        loop {
            match subscription.next().await {
                Ok(Update::Changes { position, events }) => {
                    let mut table = Table { shards: tables.borrow().shards.clone(), position: position.clone() };
                    for event in &events {
                        table.set(&event.key, (event.kind() == op::Kind::Put).then_some(&event.value[..]));
                    }
                    self.position = position;
                    tables.send_replace(Arc::new(table));
                }
                Ok(Update::Progress { position, behind_ms }) => {
                    self.position = position;
                    self.backoff.reset();
                    *self.contact.lock() = Contact { at: self.client.inner.env.clock.now(), behind_ms, problem: None };
                }
                Ok(Update::Interrupted(problem)) => self.contact.lock().problem = Some(problem),
                Ok(Update::Resync(reason)) => return reason,
                Err(error) => return error.to_string(),
            }
        }
    }
}
