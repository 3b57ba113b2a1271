//! Traces of sampled handshakes, from the terminator over the asking node to the holder.
//!
//! Flow: the terminator begins a trace with [`Tracer::root`], and sends a span's `traceparent` with its request. Each
//! edge node continues it with [`Tracer::child`]. A [`Span`] ends when it is dropped; `otlp` sends it to the collector.
//! Invariant: a span contains only ids, times and `&'static str`, so it cannot contain a name, a digest or a key.
//! Nothing waits for the collector: if the queue has no room, the span is not begun.
//! Source: W3C Trace Context, level 1.

mod otlp;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cinnabar_runtime::Env;
use cinnabar_runtime::admission::Admission;
use tokio::sync::mpsc;

use self::otlp::{Exporter, SpanData, count};
pub use self::otlp::{Kind, SPANS, Service};
use crate::limits::{SPANS_MAX, SPANS_PER_SOURCE_MAX};
use crate::request::is_traceparent;

/// The flag of a `traceparent` that asks for spans.
const SAMPLED: u8 = 1;

/// Begins spans. The default value is off: it begins none.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Tracer")]
pub struct Tracer(Option<Arc<Shared>>);

struct Shared {
    env: Env,
    /// Spans from their start until their export, by the caller that caused them.
    room: Admission<String>,
    ended: mpsc::Sender<SpanData>,
    roots: AtomicU64,
}

/// An operation that is measured until this value is dropped. The default value measures nothing.
#[derive(Default, derive_more::Debug)]
#[debug("Span")]
pub struct Span(Option<Box<(Arc<Shared>, SpanData)>>);

impl Tracer {
    /// Starts to export to a collector's OTLP/HTTP port; without one, the tracer is off. Call it inside a runtime.
    pub fn start(collector: Option<SocketAddr>, service: Service, env: &Env) -> Self {
        otlp::describe();
        let Some(collector) = collector else { return Self::default() };
        let (ended, queue) = mpsc::channel(SPANS_MAX);
        tokio::spawn(Exporter { collector, service, env: env.clone() }.run(queue));
        let room = Admission::new(SPANS_MAX, SPANS_PER_SOURCE_MAX);
        Self(Some(Arc::new(Shared { env: env.clone(), room, ended, roots: AtomicU64::new(0) })))
    }

    /// Begins a new trace at one of `one_in` calls.
    pub fn root(&self, name: &'static str, one_in: NonZeroU32) -> Span {
        let is_due =
            |shared: &&Arc<Shared>| shared.roots.fetch_add(1, Ordering::Relaxed).is_multiple_of(one_in.get().into());
        let shared = self.0.as_ref().filter(is_due);
        shared.and_then(|shared| shared.begin(name, Kind::Server, None, "")).unwrap_or_default()
    }

    /// Begins a span under the one in `traceparent`, if that is valid and sampled, and writes the new span there.
    /// Otherwise `traceparent` stays as it is, so that the next process can continue the trace. `source` is the peer
    /// that sent it, empty for this machine; it is not exported.
    pub fn child(&self, name: &'static str, kind: Kind, traceparent: &mut String, source: &str) -> Span {
        let begin = |shared: &Arc<Shared>| shared.begin(name, kind, Some(sampled(traceparent)?), source);
        let Some(span) = self.0.as_ref().and_then(begin) else { return Span::default() };
        *traceparent = span.traceparent();
        span
    }
}

impl Shared {
    fn begin(
        self: &Arc<Self>,
        name: &'static str,
        kind: Kind,
        parent: Option<(u128, u64)>,
        source: &str,
    ) -> Option<Span> {
        let permit = self.room.try_admit(source.to_owned()).inspect_err(|_| count("dropped", 1)).ok()?;
        let (mut trace, mut id) = ([0; 16], [0; 8]);
        self.env.rng.fill(&mut trace).and_then(|()| self.env.rng.fill(&mut id)).ok()?;
        let now = self.env.clock.now();
        let data = SpanData {
            // An id of zeros is invalid.
            trace: parent.map_or(u128::from_le_bytes(trace).max(1), |(trace, _)| trace),
            id: u64::from_le_bytes(id).max(1),
            parent: parent.map(|(_, id)| id),
            name,
            kind,
            start: now,
            end: now,
            result: Err("cancelled"),
            _permit: permit,
        };
        Some(Span(Some(Box::new((self.clone(), data)))))
    }
}

impl Span {
    /// The `traceparent` of its children; empty if it measures nothing.
    pub fn traceparent(&self) -> String {
        self.0.as_deref().map_or_else(String::new, |(_, data)| format!("00-{:032x}-{:016x}-01", data.trace, data.id))
    }

    /// Ends it with one word for its success or its failure. A span that is only dropped has failed as `cancelled`.
    pub fn end(mut self, result: Result<&'static str, &'static str>) {
        if let Some((_, data)) = self.0.as_deref_mut() {
            data.result = result;
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some((shared, data)) = self.0.take().map(|open| *open) {
            // The queue has room for every span that has a permit.
            let _ = shared.ended.try_send(SpanData { end: shared.env.clock.now(), ..data });
        }
    }
}

/// The ids of trace and span in a valid `traceparent` whose flag asks for spans.
fn sampled(traceparent: &str) -> Option<(u128, u64)> {
    let text = Some(traceparent).filter(|text| is_traceparent(text))?;
    let (trace, span) = (u128::from_str_radix(&text[3..35], 16).ok()?, u64::from_str_radix(&text[36..52], 16).ok()?);
    let flags = u8::from_str_radix(&text[53..], 16).ok()?;
    (trace != 0 && span != 0 && flags & SAMPLED != 0).then_some((trace, span))
}
