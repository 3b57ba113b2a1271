//! A publish or a rollback, at the voter that received it.
//!
//! Flow: records are compared with the committed ones. The first difference begins the publish, which stops all other
//! changes of the namespace; what changed until then is compared again. Differences are loaded in batches, and the
//! commit switches the table. Without a difference, nothing enters the log.
//! Invariant: a publish that has begun is committed or aborted; if this voter cannot do that, the leader aborts it.

use std::collections::BTreeSet;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, KEY_BYTES_MAX, REASON_BYTES_MAX};
use cinnabar_kv_api::namespace::{Action, Edit, Plan, Rejection, Step};
use cinnabar_kv_api::proto::{Publication, PublishRequest, RollbackRequest, TableRecord};
use cinnabar_runtime::Role;
use futures::{Stream, StreamExt};
use tokio::time::Instant;
use tonic::Status;

use super::author::{Author, is_passing, random};
use super::{off_thread, parse_name};
use crate::budget::{Budget, Hold};
use crate::gate::Schema;
use crate::limits::{PUBLISH_KEEP_ALIVE_MS, PUBLISH_SILENT_MS_MAX};
use crate::namespaces::{At, DiffPage, DiffPosition, Difference, View, ViewError};
use crate::state::namespace::{Blob, Counts, Namespace, Usage};

/// Approximate memory for one seen key, in bytes.
const SEEN_KEY_BYTES: usize = 32;
/// Keys for which memory is reserved at once.
const SEEN_KEYS_AT_ONCE: usize = 16 * 1024;

/// An edit, and the bytes of the value that it replaces.
type Replacement = (Edit, Option<usize>);

/// Publishes the table of a stream.
pub async fn table<S>(author: Author, memory: Budget, stream: S) -> Result<Publication, Status>
where
    S: Stream<Item = Result<PublishRequest, Status>> + Send + 'static,
{
    let mut stream = pin!(stream);
    let first = receive(&author, stream.as_mut()).await?;
    let invalid = |problem: String| Status::invalid_argument(format!("plan: {problem}"));
    let plan = match first.plan.as_str() {
        "" => None,
        text => Some(crate::rollout::plan::parse(text).map_err(invalid)?),
    };
    if let Some(plan) = &plan {
        plan.check().map_err(|error| invalid(error.to_string()))?;
    }
    let (hash_key, prefix, force) = (random(&author.node)?, first.prefix.clone(), first.force);
    let mut job = Job::open(author, &first.namespace, first.dry_run, 0).await?;
    if force && job.author.identity.role != Role::Operator {
        return Err(Status::permission_denied("denied: only an operator may force a publish"));
    }
    if let Some((plan, core)) = plan.as_ref().zip(job.author.node.core()) {
        crate::rollout::registry::check_plan(&job.author.node, &core.local, &job.space.name, plan)
            .await
            .map_err(invalid)?;
    }
    let mut table = Table { prefix, hash_key, seen: BTreeSet::new(), memory, held: Vec::new() };
    let loaded = table.load(&mut job, first, stream).await;
    job.end(loaded, plan, force).await
}

/// Publishes the content that a namespace had after an index.
pub async fn rollback(author: Author, request: RollbackRequest) -> Result<Publication, Status> {
    let mut job = Job::open(author, &request.namespace, request.dry_run, request.to_index).await?;
    let loaded = load_earlier(&mut job).await;
    job.end(loaded, None, false).await
}

async fn load_earlier(job: &mut Job) -> Result<(), Status> {
    if job.rollback_to < job.space.status.created {
        return Err(ViewError::Gone { oldest: job.space.status.created.max(job.space.status.history_from) }.into());
    }
    let mut position = None;
    loop {
        let page = job.diff(job.rollback_to, position).await?;
        if !page.differences.is_empty() && job.begin().await? {
            position = None;
            continue;
        }
        for difference in page.differences {
            job.push(undo(difference)).await?;
        }
        job.keep_alive().await?;
        position = page.next;
        if position.is_none() {
            return Ok(());
        }
    }
}

fn undo(Difference { before, after }: Difference) -> Replacement {
    (before, after.value.map(|value| value.len()))
}

async fn receive<S>(author: &Author, mut stream: Pin<&mut S>) -> Result<PublishRequest, Status>
where
    S: Stream<Item = Result<PublishRequest, Status>> + Send + 'static,
{
    let next = tokio::time::timeout(Duration::from_millis(PUBLISH_SILENT_MS_MAX), stream.next());
    match author.node.shutdown.run_or_stop(next).await {
        Some(Ok(Some(message))) => message,
        Some(Ok(None)) => Err(Status::invalid_argument("the table is incomplete: its stream ended without `end`")),
        Some(Err(_)) => Err(Status::aborted(format!("the client sent nothing for {} s", PUBLISH_SILENT_MS_MAX / 1000))),
        None => Err(author.stopping()),
    }
}

/// The keys of a table that is being received.
struct Table {
    /// Relative to the namespace.
    prefix: Bytes,
    /// Secret, so that nobody can choose two keys with one hash.
    hash_key: [u8; 32],
    seen: BTreeSet<u128>,
    memory: Budget,
    held: Vec<Hold>,
}

impl Table {
    async fn load<S>(&mut self, job: &mut Job, first: PublishRequest, mut stream: Pin<&mut S>) -> Result<(), Status>
    where
        S: Stream<Item = Result<PublishRequest, Status>> + Send + 'static,
    {
        let mut message = first;
        loop {
            for records in message.records.chunks(BATCH_OPS_MAX) {
                self.add(job, records).await?;
                job.keep_alive().await?;
            }
            if message.end {
                return self.delete_unseen(job).await;
            }
            job.keep_alive().await?;
            message = receive(&job.author, stream.as_mut()).await?;
        }
    }

    fn hash(&self, key: &[u8]) -> u128 {
        let mut hash = [0; 16];
        hash.copy_from_slice(&blake3::keyed_hash(&self.hash_key, key).as_bytes()[..16]);
        u128::from_le_bytes(hash)
    }

    async fn add(&mut self, job: &mut Job, records: &[TableRecord]) -> Result<(), Status> {
        for record in records {
            self.check_key(&job.space, &record.key)?;
        }
        let mut differing = job.compare(records.to_vec()).await?;
        if !differing.is_empty() && self.begin(job).await? {
            differing = job.compare(records.to_vec()).await?;
        }
        for record in records {
            self.see(job, &record.key)?;
        }
        for replacement in differing {
            job.push(replacement).await?;
        }
        Ok(())
    }

    fn check_key(&self, space: &Namespace, key: &[u8]) -> Result<(), Status> {
        let most = KEY_BYTES_MAX - space.prefix.len();
        let shown = |bytes: &[u8]| bytes[..bytes.len().min(100)].escape_ascii().to_string();
        let problem = if key.is_empty() || key.len() > most {
            format!("has {} bytes, allowed are 1 to {most}", key.len())
        } else if !key.starts_with(&self.prefix) {
            format!("does not begin with the prefix `{}` of this publish", shown(&self.prefix))
        } else {
            return Ok(());
        };
        Err(Status::invalid_argument(format!("key `{}` {problem}", shown(key))))
    }

    fn see(&mut self, job: &Job, key: &[u8]) -> Result<(), Status> {
        let (space, count) = (&job.space, self.seen.len());
        let least = Usage { records: count as u64 + 1, bytes: 0 };
        space.status.usage.check(least, &space.settings).map_err(|rejection| rejection.status(&space.name))?;
        if count.is_multiple_of(SEEN_KEYS_AT_ONCE) {
            let hold = self.memory.try_hold(&job.author.identity, SEEN_KEYS_AT_ONCE * SEEN_KEY_BYTES);
            self.held.push(hold.map_err(|full| {
                let advice = "try again later, or publish the table by prefixes";
                Status::resource_exhausted(format!("memory for the keys of publishes, after {count}: {full}; {advice}"))
            })?);
        }
        let hash = self.hash(key);
        if self.seen.insert(hash) {
            return Ok(());
        }
        let status = Rejection::DuplicateKey.status(&space.name);
        Err(Status::new(status.code(), format!("{}: `{}`", status.message(), key.escape_ascii())))
    }

    /// As [`Job::begin`]. All keys so far had the table's value; those that were changed since get it back.
    async fn begin(&self, job: &mut Job) -> Result<bool, Status> {
        let (compared_at, mut position) = (job.base, None);
        if !job.begin().await? {
            return Ok(false);
        }
        loop {
            let page = job.diff(compared_at, position).await?;
            for difference in page.differences {
                if self.seen.contains(&self.hash(&difference.before.key)) {
                    job.push(undo(difference)).await?;
                }
            }
            job.keep_alive().await?;
            position = page.next;
            if position.is_none() {
                return Ok(true);
            }
        }
    }

    async fn delete_unseen(&self, job: &mut Job) -> Result<(), Status> {
        // A write during the comparison may be the only difference.
        job.author.catch_up().await?;
        if job.author.namespace(&job.space.name)?.1.status.changed > job.base {
            self.begin(job).await?;
        }
        let mut position = Some(Bytes::new());
        while let Some(after) = position {
            let (view, prefix, at) = (job.author.view(), job.space.key(&self.prefix), At::Committed(job.base));
            let (versions, next) = off_thread(move || Ok(view.chunk(&prefix, &after, at)?)).await?;
            let mut unseen = Vec::new();
            for (key, version) in versions {
                let key = key.slice(job.space.prefix.len()..);
                if !self.seen.contains(&self.hash(&key)) {
                    unseen.push((Edit { key, value: None, expires_ms: 0 }, version.value.as_ref().map(Blob::bytes)));
                }
            }
            if !unseen.is_empty() && self.begin(job).await? {
                position = Some(Bytes::new());
                continue;
            }
            for replacement in unseen {
                job.push(replacement).await?;
            }
            job.keep_alive().await?;
            position = next;
        }
        Ok(())
    }
}

/// The entries of one publish, and the size of its difference.
struct Job {
    author: Author,
    /// The index whose committed records are compared, and the namespace after it.
    base: u64,
    space: Arc<Namespace>,
    rollback_to: u64,
    /// Set in a dry run, which checks the schema in place of the leader.
    dry_run: Option<Arc<Schema>>,
    /// 0 until it has begun.
    id: u64,
    began_ms: u64,
    batch: Vec<Edit>,
    batch_bytes: usize,
    loaded_at: Instant,
    counts: Counts,
    usage: Usage,
}

impl Job {
    async fn open(author: Author, name: &str, is_dry: bool, rollback_to: u64) -> Result<Self, Status> {
        let name = parse_name(name)?;
        author.catch_up().await?;
        let (base, space) = author.namespace(&name)?;
        if !space.is_writer(&author.identity) {
            return Err(Rejection::Denied.status(&name));
        }
        let mut dry_run = None;
        if is_dry {
            let schema = if rollback_to == 0 { space.settings.schema.clone() } else { String::new() };
            dry_run = Some(Arc::new(off_thread(move || Schema::compile(&schema)).await?));
        } else if let Some(open) = &space.status.open {
            return Err(Rejection::PublishOpen { publish: open.began.index }.status(&name));
        }
        Ok(Self {
            loaded_at: author.node.env.clock.now(),
            usage: space.status.usage,
            author,
            base,
            space,
            rollback_to,
            dry_run,
            id: 0,
            began_ms: 0,
            batch: Vec::new(),
            batch_bytes: 0,
            counts: Counts::default(),
        })
    }

    async fn compare(&self, records: Vec<TableRecord>) -> Result<Vec<Replacement>, Status> {
        let (view, space, base) = (self.author.view(), self.space.clone(), self.base);
        off_thread(move || Ok(differing(&view, &space, base, &records)?)).await
    }

    async fn diff(&self, from: u64, position: Option<DiffPosition>) -> Result<DiffPage, Status> {
        let (view, space, base) = (self.author.view(), self.space.clone(), self.base);
        if from > base {
            return Err(ViewError::Behind { applied: base, needed: from }.into());
        }
        off_thread(move || Ok(view.diff(&space, (from, base), position)?)).await
    }

    /// Begins the publish, unless it has begun or is a dry run. Returns whether it did: `base` has then moved.
    async fn begin(&mut self) -> Result<bool, Status> {
        if self.id != 0 || self.dry_run.is_some() {
            return Ok(false);
        }
        self.author.check_wanted()?;
        let (name, created) = (self.space.name.clone(), self.space.status.created);
        self.began_ms = self.author.node.env.clock.unix_ms();
        self.id = self.author.commit(&name, Action::Begin { rollback_to: self.rollback_to }).await?;
        self.author.wait_for(self.id).await?;
        (self.base, self.space) = self.author.namespace(&name)?;
        (self.usage, self.loaded_at) = (self.space.status.usage, self.author.node.env.clock.now());
        if self.space.status.created == created { Ok(true) } else { Err(Rejection::Changed.status(&name)) }
    }

    async fn push(&mut self, replacement: Replacement) -> Result<(), Status> {
        let (edit, old) = replacement;
        let (settings, new) = (self.space.settings.clone(), edit.value.as_ref().map(Bytes::len));
        let (bytes, most) = (new.unwrap_or(0) as u64, settings.max_value_bytes);
        if self.rollback_to == 0 && bytes > most {
            let status = Rejection::ValueBytes { bytes, most }.status(&self.space.name);
            return Err(Status::new(status.code(), format!("{}; key `{}`", status.message(), edit.key.escape_ascii())));
        }
        match (old, new) {
            (None, _) => self.counts.added += 1,
            (_, None) => self.counts.deleted += 1,
            _ => self.counts.changed += 1,
        }
        let key_bytes = self.space.prefix.len() + edit.key.len();
        let [old_bytes, new_bytes] = [old, new].map(|value| value.map_or(0, |bytes| (key_bytes + bytes) as u64));
        self.usage.bytes = (self.usage.bytes + new_bytes).saturating_sub(old_bytes);
        self.usage.records = (self.usage.records + u64::from(new.is_some())).saturating_sub(u64::from(old.is_some()));
        if self.batch.len() >= BATCH_OPS_MAX || self.batch_bytes + edit.bytes() > BATCH_BYTES_MAX {
            self.flush().await?;
        }
        self.batch_bytes += edit.bytes();
        self.batch.push(edit);
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Status> {
        self.author.check_wanted()?;
        let (name, edits) = (self.space.name.clone(), std::mem::take(&mut self.batch));
        self.batch_bytes = 0;
        if edits.is_empty() {
            return Ok(());
        }
        if let Some(schema) = self.dry_run.clone() {
            return off_thread(move || schema.check(&name, &edits)).await;
        }
        self.author.commit(&name, Action::Load { publish: self.id, edits }).await?;
        self.loaded_at = self.author.node.env.clock.now();
        Ok(())
    }

    /// Shows the leader that this voter is still comparing: at worst, by deleting a key that does not exist.
    async fn keep_alive(&mut self) -> Result<(), Status> {
        let due = self.loaded_at + Duration::from_millis(PUBLISH_KEEP_ALIVE_MS);
        if self.id == 0 || self.author.node.env.clock.now() < due {
            return self.author.check_wanted();
        }
        if self.batch.is_empty() {
            let key = Bytes::copy_from_slice(&random::<16>(&self.author.node)?);
            self.batch.push(Edit { key, value: None, expires_ms: 0 });
        }
        self.flush().await
    }

    /// Commits the publish if it is loaded, and aborts it after any failure.
    async fn end(mut self, loaded: Result<(), Status>, plan: Option<Plan>, force: bool) -> Result<Publication, Status> {
        let loaded = if loaded.is_ok() { self.flush().await } else { loaded };
        let (status, may_be_committed) = match loaded {
            Ok(()) => match self.commit(plan, force).await {
                Ok(publication) => return Ok(publication),
                Err(status) => (status, self.id != 0),
            },
            Err(status) => (status, false),
        };
        let (name, publish) = (self.space.name.clone(), self.id);
        let reason: String = status.message().chars().take(REASON_BYTES_MAX / 4).collect();
        let abort = Action::Steer { publish, expected: 0, step: Step::Abort(reason) };
        let is_aborted = publish != 0 && self.author.commit(&name, abort).await.is_ok();
        if !is_passing(&status) {
            return Err(status);
        }
        let outcome = match may_be_committed && !is_aborted {
            true => format!("publish {publish} may be committed: see `cinnabar namespace show {name}`"),
            false => "the table is unchanged".to_owned(),
        };
        Err(Status::new(status.code(), format!("{}; {outcome}", status.message())))
    }

    async fn commit(&mut self, plan: Option<Plan>, force: bool) -> Result<Publication, Status> {
        let (space, stages) = (self.space.clone(), plan.as_ref().map_or(0, |plan| plan.stages.len() as u32));
        let (state, index) = if self.dry_run.is_some() {
            let refused = |rejection: Rejection| rejection.status(&space.name);
            space.status.usage.check(self.usage, &space.settings).map_err(refused)?;
            if !force && self.rollback_to == 0 {
                self.counts.check(space.status.usage.records, &space.settings).map_err(refused)?;
            }
            ("dry-run", self.base)
        } else if self.id == 0 {
            ("unchanged", self.base)
        } else {
            let index = self.author.commit(&space.name, Action::Commit { publish: self.id, plan, force }).await?;
            // It is committed even if this voter is slow to apply it.
            let _ = self.author.wait_for(index).await;
            (if stages == 0 { "committed" } else { "rolling-out" }, index)
        };
        Ok(Publication {
            id: self.id,
            state: state.to_owned(),
            author: format!("{}/{}", self.author.identity.role, self.author.identity.name),
            added: self.counts.added,
            changed: self.counts.changed,
            deleted: self.counts.deleted,
            index,
            began_ms: self.began_ms,
            reason: String::new(),
            rollback_to: self.rollback_to,
            stages,
            stages_begun: u32::from(self.id != 0 && stages != 0),
        })
    }
}

/// The records that differ from those committed after `index`. A record with an expiry always differs.
fn differing(
    view: &View,
    space: &Namespace,
    index: u64,
    records: &[TableRecord],
) -> Result<Vec<Replacement>, ViewError> {
    let mut found = Vec::new();
    for TableRecord { key, value } in records {
        let version = view.committed(space, key, index)?;
        let old = version.as_ref().and_then(|version| version.value.as_ref()).map(Blob::bytes);
        if let Some(version) = version.filter(|version| version.expires_ms == 0 && old == Some(value.len()))
            && view.value(space, key, &version)?.as_ref() == Some(value)
        {
            continue;
        }
        // Copies: a slice would keep its whole message in memory until the batch is full.
        let (key, value) = (Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value)));
        found.push((Edit { key, value, expires_ms: 0 }, old));
    }
    Ok(found)
}
