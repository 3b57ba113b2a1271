//! Export of spans to a collector: OTLP over HTTP/1.1, encoded as JSON.
//!
//! Invariant: one request is open at a time, and it is limited in size and time. Spans that the collector did not
//! accept are counted and never sent again. Only the status of an answer is read.
//! Source: OpenTelemetry Protocol 1.x, "OTLP/HTTP" and "JSON Protobuf Encoding".

use std::net::SocketAddr;
use std::time::Duration;

use cinnabar_runtime::Env;
use cinnabar_runtime::admission::Permit;
use cinnabar_runtime::http::{Client, Limits};
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::limits::{EXPORT_ANSWER_BYTES_MAX, EXPORT_PAUSE, EXPORT_SPANS_MAX, EXPORT_TIME_MAX};

cinnabar_runtime::metric_names! {
    fn describe_names;
    SPANS = "cinnabar_trace_spans_total", describe_counter("Spans of sampled traces by result");
}

/// OTLP's status code of a failed span.
const STATUS_ERROR: u8 = 2;

/// The role of a span, with its number in OTLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It answers a request.
    Server = 2,
    /// It waits for another process.
    Client = 3,
}

/// The process that exports.
#[derive(Debug, Clone)]
pub struct Service {
    /// Its role.
    pub name: &'static str,
    /// Its machine, if it knows it.
    pub machine: Option<String>,
}

/// The content of a span.
pub(super) struct SpanData {
    pub trace: u128,
    pub id: u64,
    pub parent: Option<u64>,
    pub name: &'static str,
    pub kind: Kind,
    pub start: Instant,
    pub end: Instant,
    pub result: Result<&'static str, &'static str>,
    pub _permit: Permit<String>,
}

/// Sends ended spans to the collector.
pub(super) struct Exporter {
    pub collector: SocketAddr,
    pub service: Service,
    pub env: Env,
}

impl Exporter {
    /// Exports until the tracer and all its spans are dropped.
    pub async fn run(self, mut queue: mpsc::Receiver<SpanData>) {
        let (mut spans, mut is_failing) = (Vec::new(), false);
        let limits = Limits { timeout: EXPORT_TIME_MAX, response_bytes_max: EXPORT_ANSWER_BYTES_MAX };
        let client = Client::plain(self.collector, limits, self.env.net.clone());
        let request = |body: String| {
            let request = Request::post("/v1/traces").header(CONTENT_TYPE, "application/json");
            request.body(body.into()).expect("its head is constant")
        };
        while queue.recv_many(&mut spans, EXPORT_SPANS_MAX).await > 0 {
            let (body, len) = (self.encode(&spans), spans.len());
            spans.clear();
            let sent = client.deliver(request(body)).await;
            count(if sent.is_ok() { "sent" } else { "failed" }, len);
            if let (Err(problem), false) = (&sent, is_failing) {
                tracing::warn!(collector = %self.collector, %problem, "the collector of traces does not accept spans");
            }
            is_failing = sent.is_err();
            sleep(EXPORT_PAUSE).await;
        }
    }

    /// An `ExportTraceServiceRequest`.
    fn encode(&self, spans: &[SpanData]) -> String {
        // The wall clock has milliseconds. All spans of a request have the same error, so their durations are exact.
        let (now, wall) = (self.env.clock.now(), Duration::from_millis(self.env.clock.unix_ms()));
        let unix_ns = |at: Instant| wall.saturating_sub(now.saturating_duration_since(at)).as_nanos().to_string();
        let text = |key: &str, value: &str| json!({ "key": key, "value": { "stringValue": value } });
        let span = |span: &SpanData| {
            let (Ok(result) | Err(result)) = span.result;
            json!({
                "traceId": format!("{:032x}", span.trace),
                "spanId": format!("{:016x}", span.id),
                "parentSpanId": span.parent.map_or_else(String::new, |id| format!("{id:016x}")),
                "name": span.name,
                "kind": span.kind as u8,
                "startTimeUnixNano": unix_ns(span.start),
                "endTimeUnixNano": unix_ns(span.end),
                "attributes": [text("cinnabar.result", result)],
                "status": { "code": if span.result.is_ok() { 0 } else { STATUS_ERROR } },
            })
        };
        let mut attributes = vec![text("service.name", self.service.name)];
        attributes.extend(self.service.machine.as_deref().map(|machine| text("service.instance.id", machine)));
        let scope = json!({ "scope": { "name": "cinnabar" }, "spans": spans.iter().map(span).collect::<Value>() });
        json!({ "resourceSpans": [{ "resource": { "attributes": attributes }, "scopeSpans": [scope] }] }).to_string()
    }
}

/// Describes the metric, and starts every label value at zero.
pub(super) fn describe() {
    describe_names();
    for result in ["sent", "failed", "dropped"] {
        count(result, 0);
    }
}

/// Counts spans by their result.
pub(super) fn count(result: &'static str, spans: usize) {
    metrics::counter!(SPANS, "result" => result).increment(spans as u64);
}
