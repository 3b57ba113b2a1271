//! Reads and writes of single records, and listings.
//!
//! Invariant: an ETag names the `mod_index` and the store, so it matches nothing that was written after a restore.

use std::time::Duration;

use axum::body::BodyDataStream;
use axum::http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use cinnabar_kv_api::Position;
use cinnabar_kv_api::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use cinnabar_kv_api::proto::kv_server::Kv;
use cinnabar_kv_api::proto::op::Kind;
use cinnabar_kv_api::proto::{Condition, GetRequest, Op, Record, WriteRequest};
use cinnabar_runtime::config::DurationMs;
use futures::StreamExt;
use serde_json::{Value, json};

use super::call::{Call, decode, relative, set_bytes, stamp_headers};
use super::failure::{Failure, json_response};
use super::session::Session;
use crate::limits::HTTP_BODY_MS_MAX;

/// The full key of a request, from the path after the namespace or from the query; none if it cannot exist.
fn key(call: &Call, path: Option<&str>) -> Result<Option<Bytes>, Failure> {
    let key = match (path, call.query.bytes("key")) {
        (Some(path), None) => decode(path),
        (None, Some(key)) => key,
        _ => return Err(Failure::invalid("use either /v1/kv/NAMESPACE/KEY or /v1/kv/NAMESPACE?key=KEY")),
    };
    Ok(Some(call.full(&key)).filter(|full| !key.is_empty() && full.len() <= KEY_BYTES_MAX))
}

fn key_rule(call: &Call) -> String {
    format!("a key of this namespace has 1 to {} bytes", KEY_BYTES_MAX - call.full(b"").len())
}

fn etag(mod_index: u64, store_id: &[u8]) -> String {
    format!("\"{mod_index}-{}\"", hex::encode(store_id))
}

/// `GET` or `HEAD` of a key.
pub async fn get(call: &Call, path: Option<&str>) -> Result<Response, Failure> {
    let request = GetRequest {
        key: key(call, path)?.ok_or_else(|| Failure::not_found(key_rule(call)))?,
        at_least: call.query.value("at_least")?.unwrap_or(0),
        wait_ms: call.query.value("wait_ms")?.unwrap_or(0),
        linearizable: call.query.flag("linearizable")?,
        at_index: call.query.value("at")?.unwrap_or(0),
    };
    let answer = call.kv.get(call.request(request)).await?.into_inner();
    let stamp = answer.stamp.unwrap_or_default();
    let mut headers = stamp_headers(&stamp);
    if !answer.found {
        call.check_exists()?;
        return Ok((headers, Failure::not_found("no record has this key")).into_response());
    }
    headers.insert("cinnabar-mod-index", HeaderValue::from(answer.mod_index));
    if answer.expires_ms != 0 {
        headers.insert("cinnabar-expires-ms", HeaderValue::from(answer.expires_ms));
    }
    let tag = etag(answer.mod_index, &stamp.origin.unwrap_or_default().store_id);
    let lists = call.headers.get_all(IF_NONE_MATCH).iter().filter_map(|list| list.to_str().ok());
    let mut known = lists.flat_map(|list| list.split(',')).map(|known| known.trim().trim_start_matches("W/"));
    if known.any(|known| known == "*" || known == tag) {
        return Ok((StatusCode::NOT_MODIFIED, headers, [(ETAG, tag)], ()).into_response());
    }
    Ok((headers, [(ETAG, tag)], [(CONTENT_TYPE, "application/octet-stream")], answer.value).into_response())
}

/// One page of a listing.
pub async fn list(call: &Call) -> Result<Response, Failure> {
    let request = call.scan_request()?;
    let keys_only = request.keys_only;
    let page = call.scan(request).await?;
    let record = |record: &Record| {
        let mut object = json!({});
        set_bytes(&mut object, "key", relative(&record.key));
        if !keys_only {
            set_bytes(&mut object, "value", &record.value);
        }
        object["mod_index"] = record.mod_index.into();
        object
    };
    let mut body = json!({ "at_index": page.at_index });
    // A watch follows what this node serves, which may differ from what was committed.
    if call.query.bytes("at").is_none() {
        body["position"] = Position::of_scan(&page).to_string().into();
    }
    body["records"] = page.records.iter().map(record).collect::<Value>();
    if !page.next_token.is_empty() {
        body["next_token"] = hex::encode(&page.next_token).into();
    }
    Ok((stamp_headers(&page.stamp.unwrap_or_default()), json_response(StatusCode::OK, &body)).into_response())
}

/// `PUT` of a key with this body, or `DELETE` without one.
pub async fn write(
    call: &Call,
    path: Option<&str>,
    body: Option<&mut BodyDataStream>,
    session: &Session,
) -> Result<Response, Failure> {
    let is_put = body.is_some();
    let Some(key) = key(call, path)? else {
        return Err(if is_put { Failure::invalid(key_rule(call)) } else { Failure::not_found(key_rule(call)) });
    };
    let ttl_ms = match call.query.value::<DurationMs>("ttl")? {
        Some(DurationMs(0)) => return Err(Failure::invalid("ttl: at least 1ms; leave it out to keep the record")),
        ttl => ttl.map_or(0, |ttl| ttl.0),
    };
    let store_id = call.kv.node.core().and_then(|core| core.local.point().store.as_ref().map(|(_, id)| id.to_bytes()));
    let store_id = store_id.ok_or_else(|| tonic::Status::unavailable("this node has no state yet"))?;
    let condition = condition(call, &store_id)?.map(|mod_index| Condition { key: key.clone(), mod_index });
    let op = match body {
        Some(body) => Op { kind: Kind::Put.into(), key, value: value(body).await? },
        None => Op { kind: Kind::Delete.into(), key, value: Bytes::new() },
    };
    let (request, _in_progress) = session.next(&*call.kv.node.env.rng)?;
    let request = WriteRequest { conditions: condition.into_iter().collect(), ops: vec![op], ttl_ms, ..request };
    let answer = call.kv.write(call.request(request)).await?.into_inner();
    if !answer.succeeded {
        return Err(match answer.actual_mod_index {
            0 => unmet("no record has this key"),
            actual => unmet(&format!("the record was last written at index {actual}")),
        });
    }
    let tag = is_put.then(|| [(ETAG, etag(answer.index, &store_id))]);
    let body = json_response(StatusCode::OK, &json!({ "index": answer.index }));
    Ok((tag, [("cinnabar-index", answer.index.to_string())], body).into_response())
}

/// The `mod_index` that the headers of a write require; 0 for an absent record.
fn condition(call: &Call, store_id: &[u8]) -> Result<Option<u64>, Failure> {
    let values = |name| call.headers.get_all(name).iter().map(HeaderValue::as_bytes).collect::<Vec<_>>();
    match (&values(IF_MATCH)[..], &values(IF_NONE_MATCH)[..]) {
        ([], []) => Ok(None),
        ([], [b"*"]) => Ok(Some(0)),
        ([tag], []) if tag.ends_with(b"\"") && !tag.contains(&b',') => {
            let tag = String::from_utf8_lossy(tag);
            let index = tag.trim_start_matches('"').split('-').next().and_then(|index| index.parse::<u64>().ok());
            let index = index.filter(|index| *index != 0 && etag(*index, store_id) == tag);
            index.map(Some).ok_or_else(|| unmet("If-Match: this ETag is not of this store; read the record again"))
        }
        _ => Err(Failure::invalid("a write takes either If-Match with one ETag in quotes, or If-None-Match: *")),
    }
}

fn unmet(reason: &str) -> Failure {
    Failure::new(StatusCode::PRECONDITION_FAILED, "precondition-failed", format!("{reason}; nothing was written"))
}

/// Reads a whole value, in limited time.
async fn value(body: &mut BodyDataStream) -> Result<Bytes, Failure> {
    let deadline = tokio::time::Instant::now() + Duration::from_millis(HTTP_BODY_MS_MAX);
    let slow = |_| {
        let message = format!("the value did not arrive within {HTTP_BODY_MS_MAX} ms; nothing was written");
        Failure::new(StatusCode::REQUEST_TIMEOUT, "slow-body", message)
    };
    let mut value = Vec::new();
    while let Some(chunk) = tokio::time::timeout_at(deadline, body.next()).await.map_err(slow)? {
        let chunk = chunk.map_err(|error| Failure::invalid(format!("the body is incomplete: {error}")))?;
        if value.len() + chunk.len() > VALUE_BYTES_MAX {
            let message = format!("a value has at most {VALUE_BYTES_MAX} bytes");
            return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "too-large", message));
        }
        value.extend_from_slice(&chunk);
    }
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use futures::stream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_value_that_trickles_or_never_ends_is_refused() {
        for (pause_ms, chunk_bytes, code) in [(HTTP_BODY_MS_MAX / 4, 1, "slow-body"), (1, 64 * 1024, "too-large")] {
            let chunks = stream::repeat(()).then(move |()| async move {
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
                Ok::<_, std::io::Error>(vec![0_u8; chunk_bytes])
            });
            let failure = value(&mut Body::from_stream(chunks).into_data_stream()).await.unwrap_err();
            assert_eq!(failure.to_json()["code"], code);
        }
    }
}
