//! Metrics of requests for signatures. Invariant: labels have fixed sets of values. No label contains a customer's
//! name.

use cinnabar_edge_api::Scheme;
use cinnabar_edge_api::rejection::{CODES, RejectionCode, word};
use cinnabar_edge_api::trace::Tracer;
use metrics::{Counter, Histogram, counter, histogram};

cinnabar_runtime::metric_names! {
    fn describe;
    SIGN = "cinnabar_sign_total", describe_counter(Count, "Signature requests by signer, scheme and result");
    SIGN_SECONDS = "cinnabar_sign_duration_seconds",
        describe_histogram(Seconds, "Signature request latency at the receiving node");
    QUEUE_SECONDS = "cinnabar_sign_queue_seconds",
        describe_histogram(Seconds, "Time that a signature waited for a worker");
    QUEUE_DROPPED = "cinnabar_sign_queue_dropped_total",
        describe_counter(Count, "Signature requests refused because their zone had too much work queued");
    DENIED = "cinnabar_edge_denied_total",
        describe_counter(Count, "Calls refused by the access table, by the caller's role");
    CLOSED = "cinnabar_edge_peer_connections_closed_total",
        describe_counter(Count, "Peer connections evicted by newer ones");
}

/// Origin of a request, and place of the signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignPath {
    /// A service of this machine made the request, and this machine signed.
    Local,
    /// A service of this machine made the request, and another machine signed.
    Remote,
    /// A peer made the request.
    Peer,
    /// A machine of this machine's pod made the request, for a relay to another data center.
    Relay,
}

/// Label values of [`SignPath`], in its order.
pub(crate) const PATHS: [&str; 4] = ["local", "remote", "peer", "relay"];
/// Label value for an unknown scheme.
const NO_SCHEME: &str = "none";
/// Label value for a successful signature.
pub const SIGNED: &str = "signed";

/// Handles of one queue's metrics.
#[derive(Clone)]
pub(crate) struct QueueMetrics {
    pub(crate) waited: Histogram,
    pub(crate) dropped: Counter,
}

impl QueueMetrics {
    fn new(kind: &'static str) -> Self {
        let dropped = counter!(QUEUE_DROPPED, "kind" => kind);
        dropped.increment(0);
        Self { waited: histogram!(QUEUE_SECONDS, "kind" => kind), dropped }
    }
}

/// Handles of the metrics.
#[derive(Clone, derive_more::Debug)]
#[debug("SignMetrics")]
pub struct SignMetrics {
    /// By place and scheme: the counters of results, first for signatures and then for each of [`CODES`], and the
    /// duration.
    cells: Vec<(Vec<Counter>, Histogram)>,
    pub(crate) rsa_queue: QueueMetrics,
    pub(crate) ec_queue: QueueMetrics,
    pub(crate) closed: Counter,
    /// Begins the spans of sampled requests; off until it is replaced.
    pub(crate) tracer: Tracer,
}

impl SignMetrics {
    /// Creates every handle, describes every metric, and starts every label value at zero.
    pub fn new() -> Self {
        describe();
        let mut cells = Vec::new();
        for place in PATHS {
            for scheme in Scheme::ALL.into_iter().map(Scheme::as_str).chain([NO_SCHEME]) {
                let results = std::iter::once(SIGNED).chain(CODES.into_iter().map(word));
                let count = |result| counter!(SIGN, "where" => place, "scheme" => scheme, "result" => result);
                let counters: Vec<Counter> = results.map(count).collect();
                counters.iter().for_each(|counter| counter.increment(0));
                let seconds = histogram!(SIGN_SECONDS, "where" => place, "scheme" => scheme);
                cells.push((counters, seconds));
            }
        }
        counter!(CLOSED).increment(0);
        for role in ["none", "voter", "replica", "edge", "authority", "operator"] {
            counter!(DENIED, "role" => role).increment(0);
        }
        Self {
            cells,
            rsa_queue: QueueMetrics::new("rsa"),
            ec_queue: QueueMetrics::new("ec"),
            closed: counter!(CLOSED),
            tracer: Tracer::default(),
        }
    }

    /// Counts an answered request with its duration. `refused` is none for a signature, `scheme` is none if it is
    /// unknown.
    pub fn answered(&self, place: SignPath, scheme: Option<Scheme>, refused: Option<RejectionCode>, seconds: f64) {
        let scheme = Scheme::ALL.iter().position(|known| Some(*known) == scheme).unwrap_or(Scheme::ALL.len());
        let result = match refused {
            None => 0,
            Some(code) => 1 + CODES.iter().position(|known| *known == code).unwrap_or(CODES.len() - 1),
        };
        let (counters, duration) = &self.cells[place as usize * (Scheme::ALL.len() + 1) + scheme];
        counters[result].increment(1);
        duration.record(seconds);
    }

    /// Counts a call that the access table refused.
    pub fn denied(&self, role: &'static str) {
        counter!(DENIED, "role" => role).increment(1);
    }
}

impl Default for SignMetrics {
    fn default() -> Self {
        Self::new()
    }
}
