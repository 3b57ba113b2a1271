//! One HTTP request for a namespace: its caller, its query, and the reads that it makes through the gRPC handlers.
//!
//! Invariant: keys are bytes. They are percent-decoded once and never normalised.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, HeaderValue};
use bytes::Bytes;
use cinnabar_kv_api::namespace::{self, Rejection};
use cinnabar_kv_api::proto::kv_server::Kv;
use cinnabar_kv_api::proto::{ScanRequest, ScanResponse, Stamp};
use cinnabar_runtime::NodeName;
use futures::{Stream, StreamExt, stream};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tonic::metadata::MetadataMap;

use super::failure::Failure;
use crate::server::kv::KvService;

/// The parameters of a request.
pub struct Query(BTreeMap<&'static str, Bytes>);

impl Query {
    /// Decodes a query as a form. An unknown or repeated name is an error: a misspelt `dry_run` must not publish.
    pub fn parse(query: &str, known: &[&'static str]) -> Result<Self, Failure> {
        let mut values = BTreeMap::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some(name) = known.iter().copied().find(|known| *known == name) else {
                let known = known.join(", ");
                let message = format!("unknown parameter `{name:.64}`, expected [{known}]; in a key, write ? as %3F");
                return Err(Failure::invalid(message));
            };
            if values.insert(name, decode(&value.replace('+', " "))).is_some() {
                return Err(Failure::invalid(format!("{name}: given twice")));
            }
        }
        Ok(Self(values))
    }

    /// The bytes of a parameter.
    pub fn bytes(&self, name: &str) -> Option<Bytes> {
        self.0.get(name).cloned()
    }

    /// The value of a parameter.
    pub fn value<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>, Failure> {
        self.0.get(name).map(|bytes| parse(name, bytes)).transpose()
    }

    /// A parameter that is true without a value.
    pub fn flag(&self, name: &str) -> Result<bool, Failure> {
        match self.0.get(name).map(|bytes| &bytes[..]) {
            None | Some(b"false" | b"0") => Ok(false),
            Some(b"" | b"true" | b"1") => Ok(true),
            Some(_) => Err(Failure::invalid(format!("{name}: expected true or false"))),
        }
    }
}

/// A request that the access table allows, without its body.
pub struct Call {
    pub kv: Arc<KvService>,
    pub name: NodeName,
    pub query: Query,
    pub headers: HeaderMap,
    pub extensions: Extensions,
}

impl Call {
    /// A gRPC request of the same caller.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(MetadataMap::new(), self.extensions.clone(), message)
    }

    /// The full key of a relative one.
    pub fn full(&self, key: &[u8]) -> Bytes {
        [&namespace::prefix(&self.name)[..], key].concat().into()
    }

    /// Fails if the namespace does not exist. Call it only after a read was allowed: names are not public.
    pub fn check_exists(&self) -> Result<(), Failure> {
        let exists = self.kv.node.core().is_some_and(|it| it.local.state().namespaces().named(&self.name).is_some());
        if exists { Ok(()) } else { Err(Rejection::Missing.status(&self.name).into()) }
    }

    /// The scan that the query describes.
    pub fn scan_request(&self) -> Result<ScanRequest, Failure> {
        let token = hex::decode(self.query.bytes("token").unwrap_or_default());
        Ok(ScanRequest {
            prefix: self.full(&self.query.bytes("prefix").unwrap_or_default()),
            token: token.map_err(|error| Failure::invalid(format!("token: {error}")))?.into(),
            limit: self.query.value("limit")?.unwrap_or(0),
            keys_only: self.query.flag("keys_only")?,
            at_least: self.query.value("at_least")?.unwrap_or(0),
            wait_ms: self.query.value("wait_ms")?.unwrap_or(0),
            at_index: self.query.value("at")?.unwrap_or(0),
        })
    }

    /// Reads one page.
    pub async fn scan(&self, request: ScanRequest) -> Result<ScanResponse, Failure> {
        let page = self.kv.scan(self.request(request)).await?.into_inner();
        self.check_exists().map(|()| page)
    }

    /// The first page of a scan, and each further one when it is polled. It ends after an error.
    pub fn pages(
        self: Arc<Self>,
        request: ScanRequest,
        first: ScanResponse,
    ) -> impl Stream<Item = Result<ScanResponse, Failure>> + Send {
        let further = stream::unfold(first.next_token.clone(), move |token| {
            let (call, request) = (self.clone(), ScanRequest { token, ..request.clone() });
            async move {
                if request.token.is_empty() {
                    return None;
                }
                let page = call.scan(request).await;
                let token = page.as_ref().map(|page| page.next_token.clone()).unwrap_or_default();
                Some((page, token))
            }
        });
        stream::iter([Ok(first)]).chain(further)
    }
}

/// The bytes of a percent-encoded text.
pub fn decode(text: &str) -> Bytes {
    percent_decode_str(text).collect::<Vec<u8>>().into()
}

/// Parses the parameter or header `name`.
pub fn parse<T: FromStr<Err: Display>>(name: &str, bytes: &[u8]) -> Result<T, Failure> {
    let text = std::str::from_utf8(bytes).map_err(|error| Failure::invalid(format!("{name}: {error}")))?;
    text.parse::<T>().map_err(|error| Failure::invalid(format!("{name}: {error}")))
}

/// A full key without its namespace.
pub fn relative(key: &[u8]) -> &[u8] {
    namespace::split(key).map_or(key, |(_, key)| key)
}

/// Adds `name` with text, or `name_hex` with other bytes, as table files have them. Neither more than doubles them.
pub fn set_bytes(object: &mut Value, name: &str, bytes: &[u8]) {
    let is_text = bytes.iter().all(|byte| *byte >= b' ' || b"\t\n\r".contains(byte));
    match std::str::from_utf8(bytes) {
        Ok(text) if is_text => object[name] = text.into(),
        _ => object[format!("{name}_hex")] = hex::encode(bytes).into(),
    }
}

/// The headers with the index and the age of this node's copy.
pub fn stamp_headers(stamp: &Stamp) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("cinnabar-index", HeaderValue::from(stamp.applied_index));
    if stamp.behind_ms != u64::MAX {
        headers.insert("cinnabar-behind-ms", HeaderValue::from(stamp.behind_ms));
    }
    if stamp.stale {
        headers.insert("cinnabar-stale", HeaderValue::from_static("true"));
    }
    headers
}
