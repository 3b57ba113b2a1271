//! Whole tables: publish, export, and the state of a namespace.
//!
//! Flow of a publish: the request's task passes the body to a thread, which parses it into messages for
//! [`NamespacesService::publish_for`]. Each queue holds one item, so a slow log slows the sender.
//! Invariant: the message with `end` is sent only after the body has ended as HTTP requires, and all of it was parsed.

use std::io::{self, Read};
use std::sync::Arc;

use axum::body::{Body, BodyDataStream};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::{Buf, Bytes};
use cinnabar_kv_api::proto::namespaces_server::Namespaces;
use cinnabar_kv_api::proto::{
    ListNamespacesRequest, Names, Namespace, Publication, PublishRequest, ScanResponse, TableRecord,
};
use cinnabar_runtime::threads::blocking;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tonic::Status;

use super::call::{Call, relative, stamp_headers};
use super::failure::{Failure, json_response};
use crate::limits::{HTTP_BATCH_BYTES, HTTP_BATCH_RECORDS};
use crate::server::access::caller;
use crate::server::namespaces::NamespacesService;
use crate::table::{self, Format, Reader};

/// A part of a body, or none at its regular end.
type Chunk = Result<Option<Bytes>, String>;

/// A body as the input of a parser on another thread.
struct Upload {
    chunks: mpsc::Receiver<Chunk>,
    /// None after the end.
    unread: Option<Bytes>,
}

impl Read for Upload {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.unread.as_ref().is_some_and(Bytes::is_empty) {
            let chunk = self.chunks.blocking_recv().unwrap_or_else(|| Err("the request was cancelled".to_owned()));
            self.unread = chunk.map_err(io::Error::other)?;
        }
        self.unread.as_mut().map_or(Ok(0), |unread| unread.reader().read(out))
    }
}

/// Replaces a table by the body.
pub async fn publish(call: &Call, body: &mut BodyDataStream, service: &NamespacesService) -> Result<Response, Failure> {
    let author = caller(&call.request(()))?.clone();
    let is_csv = call.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/csv"));
    let format = match call.query.value::<String>("format")?.as_deref() {
        Some("csv") => Format::Csv,
        None if is_csv => Format::Csv,
        Some("jsonl") | None => Format::JsonLines,
        Some(_) => return Err(Failure::invalid("format: expected csv or jsonl")),
    };
    let plan = call.query.value::<String>("plan")?;
    if plan.as_ref().is_some_and(|plan| plan.trim().is_empty()) {
        return Err(Failure::invalid("plan: empty; leave it out to switch all nodes at once"));
    }
    let first = PublishRequest {
        namespace: call.name.to_string(),
        prefix: call.query.bytes("prefix").unwrap_or_default(),
        plan: plan.unwrap_or_default(),
        dry_run: call.query.flag("dry_run")?,
        force: call.query.flag("force")?,
        ..PublishRequest::default()
    };
    let ((to_parser, chunks), (to_service, mut parsed)) = (mpsc::channel(1), mpsc::channel(1));
    drop(blocking(move || parse(Upload { chunks, unread: Some(Bytes::new()) }, format, &to_service)));
    let messages = stream::iter([Ok(first)]).chain(stream::poll_fn(move |cx| parsed.poll_recv(cx))).boxed();
    let publication = tokio::select! {
        biased;
        result = service.publish_for(&author, messages) => result?,
        never = feed(body, to_parser) => match never {},
    };
    let status = match publication.state.as_str() {
        "committed" | "unchanged" | "dry-run" => StatusCode::OK,
        "aborted" => return Err(Status::aborted(format!("the publish was aborted: {}", publication.reason)).into()),
        _ => StatusCode::ACCEPTED,
    };
    Ok(json_response(status, &of_publication(&publication)))
}

/// Passes the body on, up to its end or its first error. The publish limits the time between two batches.
async fn feed(body: &mut BodyDataStream, parser: mpsc::Sender<Chunk>) -> std::convert::Infallible {
    let mut is_empty = true;
    loop {
        let chunk = match body.next().await {
            Some(Ok(bytes)) => {
                is_empty &= bytes.is_empty();
                Ok(Some(bytes))
            }
            Some(Err(error)) => Err(format!("the body is incomplete: {error}")),
            // Most likely the program that was to write it has failed.
            None if is_empty => Err("the body is empty; to delete all records, send only a CSV header".to_owned()),
            None => Ok(None),
        };
        let is_last = !matches!(chunk, Ok(Some(_)));
        if parser.send(chunk).await.is_err() || is_last {
            return std::future::pending().await;
        }
    }
}

/// Sends the records in batches, the last one with `end`; or else an error.
fn parse(upload: Upload, format: Format, service: &mpsc::Sender<Result<PublishRequest, Status>>) {
    let (mut batch, mut bytes) = (PublishRequest::default(), 0);
    for record in Reader::new(upload, format) {
        let (key, value) = match record {
            Ok(record) => record,
            Err(error) => {
                let _ = service.blocking_send(Err(Status::invalid_argument(format!("invalid-table: {error}"))));
                return;
            }
        };
        bytes += key.len() + value.len();
        batch.records.push(TableRecord { key, value });
        if bytes >= HTTP_BATCH_BYTES || batch.records.len() >= HTTP_BATCH_RECORDS {
            bytes = 0;
            if service.blocking_send(Ok(std::mem::take(&mut batch))).is_err() {
                return;
            }
        }
    }
    let _ = service.blocking_send(Ok(PublishRequest { end: true, ..batch }));
}

/// The records at one index, as JSON lines. After an error the body lacks its last chunk, which clients report.
pub async fn export(call: Call) -> Result<Response, Failure> {
    let request = call.scan_request()?;
    let first = call.scan(request.clone()).await?;
    let mut headers = stamp_headers(&first.stamp.clone().unwrap_or_default());
    headers.insert("cinnabar-at-index", first.at_index.into());
    let lines = |page: Result<ScanResponse, Failure>| -> io::Result<Vec<u8>> {
        let page = page.map_err(|failure| io::Error::other(failure.to_json().to_string()))?;
        let mut lines = Vec::new();
        for record in &page.records {
            table::write_line(&mut lines, relative(&record.key), &record.value, record.mod_index, page.at_index)?;
        }
        Ok(lines)
    };
    let body = Body::from_stream(Arc::new(call).pages(request, first).map(lines));
    Ok((headers, [(CONTENT_TYPE, "application/jsonl")], body).into_response())
}

/// Settings, usage and last publish of a namespace.
pub async fn describe(call: &Call, service: &NamespacesService) -> Result<Response, Failure> {
    let at_least = call.query.value("at_least")?.unwrap_or(0);
    let request = call.request(ListNamespacesRequest { name: call.name.to_string(), at_least });
    let found = service.list(request).await?.into_inner().namespaces.pop();
    let found = found.ok_or_else(|| Failure::not_found("no namespace has this name"))?;
    Ok(json_response(StatusCode::OK, &of_namespace(found)))
}

fn of_namespace(it: Namespace) -> Value {
    let (settings, names) = (it.settings.unwrap_or_default(), |names: Option<Names>| names.unwrap_or_default().names);
    let settings = json!({
        "quota_bytes": settings.quota_bytes, "quota_records": settings.quota_records,
        "records_per_second": settings.records_per_second, "bytes_per_second": settings.bytes_per_second,
        "writers": names(settings.writers),
        "read_users": names(settings.read_users), "read_groups": names(settings.read_groups),
        "max_value_bytes": settings.max_value_bytes, "schema": settings.schema,
        "max_change_percent": settings.max_change_percent,
        "history_ms": settings.history_ms, "history_bytes": settings.history_bytes,
    });
    json!({
        "name": it.name, "records": it.records, "bytes": it.bytes, "history_bytes": it.history_bytes,
        "history_from": it.history_from, "changed_index": it.changed_index, "settings": settings,
        "publication": it.publication.as_ref().map(of_publication),
    })
}

fn of_publication(it: &Publication) -> Value {
    json!({
        "id": it.id, "state": it.state, "author": it.author, "added": it.added, "changed": it.changed,
        "deleted": it.deleted, "index": it.index, "began_ms": it.began_ms, "reason": it.reason,
        "rollback_to": it.rollback_to, "stages": it.stages, "stages_begun": it.stages_begun,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result of each message for these chunks: does it have `end`?
    fn ends(sent: Vec<Chunk>) -> Vec<Option<bool>> {
        let ((to_parser, chunks), (to_service, mut parsed)) = (mpsc::channel(8), mpsc::channel(8));
        sent.into_iter().for_each(move |chunk| to_parser.try_send(chunk).unwrap());
        parse(Upload { chunks, unread: Some(Bytes::new()) }, Format::Csv, &to_service);
        std::iter::from_fn(|| parsed.try_recv().ok()).map(|message| message.ok().map(|it| it.end)).collect()
    }

    #[test]
    fn only_a_body_with_a_regular_end_ends_the_table() {
        let part = |text: &'static str| -> Chunk { Ok(Some(Bytes::from(text))) };
        assert_eq!(ends(vec![part("a,"), part(""), part("1\n"), Ok(None)]), [Some(true)]);
        assert_eq!(ends(vec![part("a,1\n"), Err("reset".to_owned())]), [None]);
        assert_eq!(ends(vec![part("a,1\n")]), [None], "the request was dropped");
    }
}
