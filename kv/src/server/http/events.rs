//! Watches as server-sent events (HTML standard, section 9.2).
//!
//! Invariant: an event has an `id` only if a watch that resumes there misses nothing.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use cinnabar_kv_api::Position;
use cinnabar_kv_api::proto::kv_server::Kv;
use cinnabar_kv_api::proto::op::Kind;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{Event, Record, ScanRequest, ScanResponse, WatchResponse};
use futures::{StreamExt, stream};
use serde_json::{Value, json};

use super::call::{Call, parse, relative, set_bytes};
use super::failure::Failure;

/// Starts a watch.
pub async fn watch(call: Call) -> Result<Response, Failure> {
    let call = Arc::new(call);
    let mut after = call.query.value::<Position>("after")?;
    let is_initial = call.query.flag("initial")?;
    if is_initial && after.is_some() {
        return Err(Failure::invalid("use either `after` or `initial`; the header Last-Event-ID resumes both"));
    }
    if let Some(id) = call.headers.get("last-event-id").filter(|id| !id.is_empty()) {
        after = Some(parse("Last-Event-ID", id.as_bytes())?);
    }
    let scan = call.scan_request()?;
    let prefix = scan.prefix.clone();
    let (position, start) = match after {
        Some(position) => (position, stream::empty::<Result<String, Failure>>().boxed()),
        None if is_initial => {
            let first = call.scan(scan.clone()).await?;
            let (position, reset) = (Position::of_scan(&first), event("reset", Some(String::new()), &json!({})));
            let pages = call.clone().pages(scan, first).map(|page| page.map(of_page));
            (position, stream::iter([Ok(reset)]).chain(pages).boxed())
        }
        // A reader that is cut off before the first change needs a position, too.
        None => {
            let page = call.scan(ScanRequest { limit: 1, keys_only: true, ..scan }).await?;
            let (position, behind_ms) = (Position::of_scan(&page), page.stamp.unwrap_or_default().behind_ms);
            let first = event("progress", Some(position.to_string()), &progress(position.index, behind_ms));
            (position, stream::iter([Ok(first)]).boxed())
        }
    };
    let messages = call.kv.watch(call.request(position.request(prefix))).await?.into_inner();
    let messages = messages.map(move |message| message.map(|it| of_message(&it, is_initial)).map_err(Failure::from));
    // Changes must not follow an incomplete table.
    let events = stream::unfold(Some(start.chain(messages).boxed()), |events| async move {
        let mut events = events?;
        Some(match events.next().await? {
            Ok(text) => (text, Some(events)),
            Err(failure) => (event("error", None, &failure.to_json()), None),
        })
    });
    let body = Body::from_stream(events.map(Ok::<_, Infallible>));
    Ok(([(CONTENT_TYPE, "text/event-stream")], [("x-accel-buffering", "no")], body).into_response())
}

/// An empty `id` makes a client forget its position. JSON has no line breaks, so a value cannot forge an event.
fn event(name: &str, id: Option<String>, data: &Value) -> String {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("event: {name}\n{id}data: {data}\n\n")
}

fn progress(index: u64, behind_ms: u64) -> Value {
    json!({ "index": index, "behind_ms": (behind_ms != u64::MAX).then_some(behind_ms) })
}

fn changes(index: u64, more: bool, events: &[Event]) -> Value {
    let change = |change: &Event| {
        let is_put = change.kind() == Kind::Put;
        let mut object = json!({ "kind": if is_put { "put" } else { "delete" } });
        set_bytes(&mut object, "key", relative(&change.key));
        if is_put {
            set_bytes(&mut object, "value", &change.value);
        }
        object
    };
    json!({ "index": index, "more": more, "events": events.iter().map(change).collect::<Value>() })
}

/// A page of the initial content, as a part of one entry that puts all of it.
fn of_page(page: ScanResponse) -> String {
    let more = !page.next_token.is_empty();
    let id = (!more).then(|| Position::of_scan(&page).to_string());
    let put = |record: Record| Event { kind: Kind::Put.into(), key: record.key, value: record.value };
    let puts: Vec<Event> = page.records.into_iter().map(put).collect();
    event("changes", id, &changes(page.at_index, more, &puts))
}

fn of_message(response: &WatchResponse, is_initial: bool) -> String {
    let id = Position::after(response).map(|position| position.to_string());
    match &response.message {
        Some(Message::Changes(it)) => event("changes", id, &changes(it.index, it.more, &it.events)),
        Some(Message::Progress(it)) => event("progress", id, &progress(it.applied_index, it.behind_ms)),
        // Without a position, the next connection of such a client gets the content again.
        Some(Message::Resync(it)) => event("resync", is_initial.then(String::new), &json!({ "reason": it.reason })),
        None => String::new(),
    }
}
