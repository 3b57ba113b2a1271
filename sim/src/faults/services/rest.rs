//! The authority's HTTP interface, as an operator's programs call it: JSON over mutual TLS.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request};
use serde_json::Value;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

/// Longest wait for an answer.
const CALL_MAX: Duration = Duration::from_secs(15);
/// Pause before the next attempt.
const AGAIN: Duration = Duration::from_millis(500);
/// Only fills the URL; no request is routed by it.
const ORIGIN: &str = "http://cinnabar.invalid";

/// The answer of the authority.
#[derive(Debug, Clone)]
pub enum Answer {
    /// The request succeeded.
    Done(Value),
    /// The request was refused, with this code: nothing was changed.
    Refused(String),
    /// It is not known whether the request succeeded.
    Unknown,
}

/// A client that sends each request over the next one of its channels. Clones share the connections.
#[derive(Clone)]
pub struct Rest {
    channels: Vec<Channel>,
    sent: Arc<AtomicUsize>,
}

impl Rest {
    /// Uses these channels in turns.
    pub fn new(channels: Vec<Channel>) -> Self {
        Self { channels, sent: Arc::default() }
    }

    /// Sends a request; without a body it is a GET.
    pub async fn call(&self, path: &str, body: Option<(Method, Value)>) -> Answer {
        let answered = tokio::time::timeout(CALL_MAX, self.exchange(path, body)).await;
        answered.ok().flatten().unwrap_or(Answer::Unknown)
    }

    async fn exchange(&self, path: &str, body: Option<(Method, Value)>) -> Option<Answer> {
        let (method, bytes) = match body {
            Some((method, body)) => (method, Bytes::from(body.to_string())),
            None => (Method::GET, Bytes::new()),
        };
        let request = Request::builder().method(method).uri(format!("{ORIGIN}{path}"));
        let request = request.header("content-type", "application/json").body(Body::new(Full::new(bytes))).ok()?;
        let mut channel = self.channels[self.sent.fetch_add(1, Ordering::Relaxed) % self.channels.len()].clone();
        let answer = channel.ready().await.ok()?.call(request).await.ok()?;
        let status = answer.status();
        let bytes = answer.into_body().collect().await.ok()?.to_bytes();
        let value: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        // After an internal error of the authority, the change may have happened.
        Some(match status.as_u16() {
            200..300 => Answer::Done(value),
            500.. => Answer::Unknown,
            _ => Answer::Refused(value["code"].as_str().unwrap_or_default().to_owned()),
        })
    }

    /// Sends a POST request until it is answered.
    ///
    /// # Errors
    /// The code of a rejection.
    pub async fn insist(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        loop {
            match self.call(path, Some((Method::POST, body.clone()))).await {
                Answer::Done(value) => return Ok(value),
                Answer::Refused(code) => anyhow::bail!("{path}: {code}"),
                Answer::Unknown => tokio::time::sleep(AGAIN).await,
            }
        }
    }
}
