//! The store's namespaces, with their usage and quotas. The authority can read none of their records.

use cinnabar_kv_api::proto::{ListNamespacesRequest, Namespace};
use schemars::JsonSchema;
use serde::Serialize;

use crate::problem::{Code, Problem};
use crate::server::Request;
use crate::server::answers::{Answer, Reply};

/// All namespaces of the store.
#[derive(Serialize, JsonSchema)]
pub struct NamespaceList {
    namespaces: Vec<NamespaceView>,
}

/// The usage of a namespace.
#[derive(Serialize, JsonSchema)]
struct NamespaceView {
    name: String,
    records: u64,
    quota_records: u64,
    /// Bytes of its keys and values.
    bytes: u64,
    quota_bytes: u64,
    history_bytes: u64,
    /// The services that may write it.
    writers: Vec<String>,
    /// The open publish, or else the last one that its history has.
    publish: Option<PublishView>,
}

/// A publish or a rollback.
#[derive(Serialize, JsonSchema)]
struct PublishView {
    /// `loading`, `rolling-out`, `paused`, `committed` or `aborted`.
    state: String,
    /// `ROLE/NAME`.
    author: String,
    /// Milliseconds since 1970.
    began_ms: u64,
    /// The reason of an abort; otherwise empty.
    reason: String,
}

/// `GET /v1/namespaces`
pub async fn list(request: Request) -> Reply<NamespaceList> {
    let client = request.api.uploads.publisher.client();
    let listed = client.namespaces(ListNamespacesRequest::default()).await.map_err(|error| {
        tracing::warn!(%error, "cannot list the namespaces");
        Problem::new(Code::Unavailable, "The store did not list its namespaces; the authority's log has details.")
    })?;
    Answer::ok(&NamespaceList { namespaces: listed.namespaces.into_iter().map(view).collect() })
}

fn view(namespace: Namespace) -> NamespaceView {
    let settings = namespace.settings.unwrap_or_default();
    NamespaceView {
        name: namespace.name,
        records: namespace.records,
        quota_records: settings.quota_records.unwrap_or_default(),
        bytes: namespace.bytes,
        quota_bytes: settings.quota_bytes.unwrap_or_default(),
        history_bytes: namespace.history_bytes,
        writers: settings.writers.unwrap_or_default().names,
        publish: namespace.publication.map(|last| PublishView {
            state: last.state,
            author: last.author,
            began_ms: last.began_ms,
            reason: last.reason,
        }),
    }
}
