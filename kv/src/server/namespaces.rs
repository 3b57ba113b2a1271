//! The `Namespaces` service: settings, whole tables and history (docs/namespaces.md).
//!
//! Invariant: a change begins with everything applied that was committed before the call, whichever voter receives it.

mod author;
mod history;
mod maintenance;
mod publish;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::limits::AT_LEAST_WAIT_MS_DEFAULT;
use cinnabar_kv_api::namespace::{self, Action, Rejection, Settings};
use cinnabar_kv_api::proto;
use cinnabar_kv_api::proto::namespaces_server::Namespaces;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Caller, Identity, Members, NodeName};
use futures::Stream;
use tonic::{Request, Response, Status, Streaming};

use self::author::Author;
pub use self::maintenance::maintain;
use super::access::{access_of, caller};
use super::unassigned;
use crate::budget::Budget;
use crate::gate::Schema;
use crate::limits::{CALLER_PUBLISH_KEY_BYTES_MAX, HISTORY_READS, PUBLISH_KEY_BYTES_MAX, PUBLISHES};
use crate::metrics::count_limited;
use crate::namespaces::{Access, View};
use crate::node::Node;
use crate::state::namespace::{End, Namespace, Publish};

/// gRPC service for namespaces.
pub struct NamespacesService {
    node: Arc<Node>,
    publishes: Members,
    /// Memory for the keys that running publishes have seen.
    keys: Budget,
    reads: Members,
}

impl NamespacesService {
    /// Creates the service for this node.
    pub fn new(node: Arc<Node>) -> Self {
        let keys = Budget::new(PUBLISH_KEY_BYTES_MAX, CALLER_PUBLISH_KEY_BYTES_MAX);
        Self { node, publishes: Members::new(PUBLISHES), keys, reads: Members::new(HISTORY_READS) }
    }

    /// Publishes a caller's table. If this future is dropped before the commit, the publish is aborted.
    ///
    /// # Errors
    /// The stream's error, or those of docs/namespaces.md.
    pub async fn publish_for(
        &self,
        caller: &Identity,
        stream: impl Stream<Item = Result<proto::PublishRequest, Status>> + Send + 'static,
    ) -> Result<proto::Publication, Status> {
        let (author, _waiting) = Author::new(&self.node, caller)?;
        self.detached(caller, publish::table(author, self.keys.clone(), stream)).await
    }

    /// Runs a publish in a task that outlives the call, so that it can still abort.
    async fn detached(
        &self,
        caller: &Identity,
        publish: impl Future<Output = Result<proto::Publication, Status>> + Send + 'static,
    ) -> Result<proto::Publication, Status> {
        let busy = |full| Status::resource_exhausted(format!("server busy; nothing was changed: publishes, {full}"));
        let permit = self.publishes.try_admit(Caller::Member(caller.clone()));
        let permit = permit.inspect_err(|_| count_limited("publishes")).map_err(busy)?;
        let task = self.node.shutdown.spawn(async move {
            let _permit = permit;
            publish.await
        });
        task.await.map_err(|error| Status::internal(error.to_string()))?
    }

    /// Reads this node's copy off the async threads, once it has applied `at_least`. A node in cache mode repeats the
    /// read after it has fetched values, each time with the applied index of the first.
    async fn read<T: Send + 'static>(
        &self,
        caller: Caller,
        at_least: u64,
        read: impl Fn(&View, u64) -> Result<T, Status> + Send + Sync + 'static,
    ) -> Result<Response<T>, Status> {
        let local = &self.node.core().ok_or_else(unassigned)?.local;
        local.wait_for(at_least, Duration::from_millis(AT_LEAST_WAIT_MS_DEFAULT.into())).await?;
        local.check_serving()?;
        let busy = |full| Status::resource_exhausted(format!("reads of namespaces' history: {full}"));
        let permit =
            self.reads.try_admit(caller.clone()).inspect_err(|_| count_limited("history_reads")).map_err(busy)?;
        let view = local.collecting_view();
        let (index, shared) = (view.state.applied_index(), Arc::new((read, view.clone(), permit)));
        loop {
            let shared = shared.clone();
            // Moves the whole `Arc`, so the thread holds the permit.
            let result = off_thread(move || (shared.0)(&shared.1, index)).await;
            if !local.fetch_absent(&view, &caller).await? {
                return result.map(Response::new);
            }
        }
    }

    /// Creates a namespace, or changes its settings.
    async fn configure(
        &self,
        request: Request<proto::SetNamespaceRequest>,
        is_new: bool,
    ) -> Result<Response<proto::Namespace>, Status> {
        let (mut author, _waiting) = Author::new(&self.node, caller(&request)?)?;
        let request = request.into_inner();
        let (name, changes) = (parse_name(&request.name)?, request.settings.unwrap_or_default());
        let schema = changes.schema.clone().unwrap_or_default();
        let action = if is_new {
            Action::Create(changed(Settings::new(&name), changes)?)
        } else {
            author.catch_up().await?;
            let (_, space) = author.namespace(&name)?;
            let settings = changed(Settings::clone(&space.settings), changes)?;
            Action::Configure { settings, expected: space.status.configured }
        };
        off_thread(move || Schema::compile(&schema).map(drop)).await?;
        let index = author.commit(&name, action).await?;
        author.wait_for(index).await?;
        let (view, (_, space)) = (author.view(), author.namespace(&name)?);
        off_thread(move || describe(&view, &space).map(Response::new)).await
    }
}

#[tonic::async_trait]
impl Namespaces for NamespacesService {
    async fn create(&self, request: Request<proto::SetNamespaceRequest>) -> Result<Response<proto::Namespace>, Status> {
        self.configure(request, true).await
    }

    async fn set(&self, request: Request<proto::SetNamespaceRequest>) -> Result<Response<proto::Namespace>, Status> {
        self.configure(request, false).await
    }

    async fn remove(
        &self,
        request: Request<proto::RemoveNamespaceRequest>,
    ) -> Result<Response<proto::RemoveNamespaceResponse>, Status> {
        let (mut author, _waiting) = Author::new(&self.node, caller(&request)?)?;
        let name = parse_name(&request.get_ref().name)?;
        let index = author.commit(&name, Action::Remove).await?;
        Ok(Response::new(proto::RemoveNamespaceResponse { index }))
    }

    async fn list(
        &self,
        request: Request<proto::ListNamespacesRequest>,
    ) -> Result<Response<proto::ListNamespacesResponse>, Status> {
        let (caller, access, request) = (Caller::of(&request), access_of(&request), request.into_inner());
        self.read(caller, request.at_least, move |view, _| list(view, &access, &request.name)).await
    }

    async fn publish(
        &self,
        request: Request<Streaming<proto::PublishRequest>>,
    ) -> Result<Response<proto::Publication>, Status> {
        let caller = caller(&request)?.clone();
        self.publish_for(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn rollback(&self, request: Request<proto::RollbackRequest>) -> Result<Response<proto::Publication>, Status> {
        let caller = caller(&request)?.clone();
        let (author, _waiting) = Author::new(&self.node, &caller)?;
        self.detached(&caller, publish::rollback(author, request.into_inner())).await.map(Response::new)
    }

    async fn history(
        &self,
        request: Request<proto::HistoryOfRequest>,
    ) -> Result<Response<proto::HistoryOfResponse>, Status> {
        let (caller, access, request) = (Caller::of(&request), access_of(&request), request.into_inner());
        self.read(caller, request.at_least, move |view, applied| {
            let space = readable(view, &access, &request.namespace)?;
            history::history(view, &space, applied, &request)
        })
        .await
    }

    async fn diff(&self, request: Request<proto::DiffRequest>) -> Result<Response<proto::DiffResponse>, Status> {
        let (caller, access, request) = (Caller::of(&request), access_of(&request), request.into_inner());
        self.read(caller, request.from_index.max(request.to_index), move |view, applied| {
            let space = readable(view, &access, &request.namespace)?;
            history::diff(view, &space, applied, &request)
        })
        .await
    }
}

async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T, Status> + Send + 'static) -> Result<T, Status> {
    blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}

fn parse_name(name: &str) -> Result<NodeName, Status> {
    name.parse::<NodeName>().map_err(|error| Status::invalid_argument(format!("namespace: {error}")))
}

fn readable(view: &View, access: &Access, name: &str) -> Result<Arc<Namespace>, Status> {
    let (name, namespaces) = (parse_name(name)?, view.namespaces());
    let prefix = namespace::prefix(&name);
    access.check(&namespaces, &prefix)?;
    view.check_kept(&prefix)?;
    namespaces.named(&name).cloned().ok_or_else(|| Rejection::Missing.status(&name))
}

fn list(view: &View, access: &Access, name: &str) -> Result<proto::ListNamespacesResponse, Status> {
    if !name.is_empty() {
        let space = readable(view, access, name)?;
        return Ok(proto::ListNamespacesResponse { namespaces: vec![describe(view, &space)?] });
    }
    let (all, mut namespaces) = (view.namespaces(), Vec::new());
    // The authority reads no records, but its console shows the usage to operators.
    for space in all.under(b"").filter(|space| view.keeps(space) && (*access == Access::Core || access.reads(space))) {
        let mut described = describe(view, space)?;
        // The schemas of all namespaces may not fit into one message.
        described.settings.get_or_insert_default().schema = None;
        namespaces.push(described);
    }
    Ok(proto::ListNamespacesResponse { namespaces })
}

/// These settings, with the fields that are present in `changes`.
fn changed(old: Settings, changes: proto::NamespaceSettings) -> Result<Settings, Status> {
    let writer =
        |name: &String| name.parse::<NodeName>().map_err(|error| Status::invalid_argument(format!("writers: {error}")));
    let writers = changes.writers.map(|list| list.names.iter().map(writer).collect::<Result<BTreeSet<_>, _>>());
    let settings = Settings {
        quota_bytes: changes.quota_bytes.unwrap_or(old.quota_bytes),
        quota_records: changes.quota_records.unwrap_or(old.quota_records),
        records_per_second: changes.records_per_second.unwrap_or(old.records_per_second),
        bytes_per_second: changes.bytes_per_second.unwrap_or(old.bytes_per_second),
        writers: writers.transpose()?.unwrap_or(old.writers),
        read_users: changes.read_users.map_or(old.read_users, |list| list.names.into_iter().collect()),
        read_groups: changes.read_groups.map_or(old.read_groups, |list| list.names.into_iter().collect()),
        max_value_bytes: changes.max_value_bytes.unwrap_or(old.max_value_bytes),
        schema: changes.schema.unwrap_or(old.schema),
        max_change_percent: changes.max_change_percent.unwrap_or(old.max_change_percent),
        history_ms: changes.history_ms.unwrap_or(old.history_ms),
        history_bytes: changes.history_bytes.unwrap_or(old.history_bytes),
    };
    settings.check().map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(settings)
}

fn names<T: ToString>(names: &BTreeSet<T>) -> proto::Names {
    proto::Names { names: names.iter().map(T::to_string).collect() }
}

fn describe(view: &View, space: &Namespace) -> Result<proto::Namespace, Status> {
    let Namespace { name, settings, status, .. } = space;
    let last = view.publish(space, status.last_publish).map_err(crate::namespaces::ViewError::from)?;
    Ok(proto::Namespace {
        name: name.to_string(),
        settings: Some(proto::NamespaceSettings {
            quota_bytes: Some(settings.quota_bytes),
            quota_records: Some(settings.quota_records),
            records_per_second: Some(settings.records_per_second),
            bytes_per_second: Some(settings.bytes_per_second),
            writers: Some(names(&settings.writers)),
            read_users: Some(names(&settings.read_users)),
            read_groups: Some(names(&settings.read_groups)),
            max_value_bytes: Some(settings.max_value_bytes),
            schema: Some(settings.schema.clone()),
            max_change_percent: Some(settings.max_change_percent),
            history_ms: Some(settings.history_ms),
            history_bytes: Some(settings.history_bytes),
        }),
        records: status.usage.records,
        bytes: status.usage.bytes,
        history_bytes: status.history_bytes,
        history_from: status.history_from.max(status.created),
        changed_index: status.changed.max(status.configured),
        publication: last.as_ref().map(publication),
    })
}

/// Describes a publish.
pub fn publication(publish: &Publish) -> proto::Publication {
    let rollout = publish.rollout.as_ref();
    let (state, reason) = match (&publish.end, rollout) {
        (Some(End::Committed), _) => ("committed", ""),
        (Some(End::Aborted(reason)), _) => ("aborted", reason.as_str()),
        (None, Some(rollout)) if rollout.is_paused => ("paused", ""),
        (None, Some(_)) => ("rolling-out", ""),
        (None, None) => ("loading", ""),
    };
    proto::Publication {
        id: publish.began.index,
        state: state.to_owned(),
        author: format!("{}/{}", publish.author.role, publish.author.name),
        added: publish.counts.added,
        changed: publish.counts.changed,
        deleted: publish.counts.deleted,
        index: publish.changed.index,
        began_ms: publish.began.unix_ms,
        reason: reason.to_owned(),
        rollback_to: publish.rollback_to,
        stages: rollout.map_or(0, |rollout| rollout.plan.stages.len() as u32),
        stages_begun: rollout.map_or(0, |rollout| rollout.begun.len() as u32),
    }
}
