//! The edge node's metrics, by name. No label contains a customer's name.

use cinnabar_authority_api::{Kind, RecordError};
use metrics::{Counter, counter, gauge};

cinnabar_runtime::metric_names! {
    fn describe_names;
    REJECTED = "cinnabar_record_rejected_total", describe_counter("Records of the store that are not used");
    POLICIES_OPENED = "cinnabar_policies_opened_total",
        describe_counter("Policies whose keys were opened here, or could not be");
    KEY_SERVER_REQUESTS = "cinnabar_key_server_requests_total", describe_counter("Requests to customers' key servers");
    KEY_SERVER_CONNECTIONS = "cinnabar_key_server_connections", describe_gauge("Connections to customers' key servers");
    HEAD_AGE = "cinnabar_signed_head_age_seconds", describe_gauge(Seconds, "Age of the newest signed head");
    TRUSTED = "cinnabar_edge_records_trusted",
        describe_gauge("1 while a signed head covers the copy of the store and none contradicts it");
    DRAINING = "cinnabar_edge_draining", describe_gauge("1 while the data center of this machine is drained");
    REFUSED = "cinnabar_edge_records_refused", describe_gauge("Keys whose records are refused now");
    POLICIES_OPEN = "cinnabar_edge_policies_open", describe_gauge("Policies whose keys are open");
    TICKET_FETCHES = "cinnabar_edge_ticket_fetches_total", describe_counter("Requests for a sibling's ticket keys");
    TICKET_RESETS = "cinnabar_edge_ticket_resets_total", describe_counter("Times that all ticket keys were dropped");
    INSECURE = "cinnabar_edge_insecure_machine_key", describe_gauge("1 while the attribute keys are in a plain file");
    REPORTS = "cinnabar_edge_reports_total", describe_counter("Reports to the authority");
}

/// Counts a decryption of a policy's key.
pub fn policy_opened(ok: bool) {
    counter!(POLICIES_OPENED, "result" => if ok { "opened" } else { "refused" }).increment(1);
}

/// Sets whether the attribute keys are stored unencrypted.
pub fn insecure_machine_key(plain: bool) {
    gauge!(INSECURE).set(f64::from(u8::from(plain)));
}

/// Sets whether this machine's record says that it is drained.
pub fn draining(is_draining: bool) {
    gauge!(DRAINING).set(f64::from(u8::from(is_draining)));
}

/// The counter of requests for a sibling's ticket keys.
pub fn ticket_fetches(ok: bool) -> Counter {
    counter!(TICKET_FETCHES, "result" => if ok { "fetched" } else { "failed" })
}

/// The counter of the times that all ticket keys were dropped.
pub fn ticket_resets() -> Counter {
    counter!(TICKET_RESETS)
}

/// Result of a request to one address of a key server.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "docs/metrics.md describes them")]
pub enum KeyServerResult {
    Signed,
    Refused,
    Invalid,
    Unanswered,
}

const KEY_SERVER_RESULTS: [&str; 4] = ["signed", "refused", "invalid", "unanswered"];

/// The counter of requests to key servers.
pub fn key_server_answered(result: KeyServerResult) -> Counter {
    counter!(KEY_SERVER_REQUESTS, "result" => KEY_SERVER_RESULTS[result as usize])
}

/// Counts a connection to a key server until it is dropped.
#[derive(Debug)]
pub struct KeyServerConnection(());

impl KeyServerConnection {
    /// Counts one more.
    pub fn count() -> Self {
        gauge!(KEY_SERVER_CONNECTIONS).increment(1);
        Self(())
    }
}

impl Drop for KeyServerConnection {
    fn drop(&mut self) {
        gauge!(KEY_SERVER_CONNECTIONS).decrement(1);
    }
}

/// Counts a report.
pub fn reported(ok: bool) {
    counter!(REPORTS, "result" => if ok { "sent" } else { "failed" }).increment(1);
}

/// Sets the gauges that are updated every second.
#[allow(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
pub fn look(head_age_ms: u64, is_trusted: bool, refused: usize, policies: usize) {
    let head_age_s = if head_age_ms == u64::MAX { f64::INFINITY } else { head_age_ms as f64 / 1000.0 };
    gauge!(HEAD_AGE).set(head_age_s);
    gauge!(TRUSTED).set(f64::from(u8::from(is_trusted)));
    gauge!(REFUSED).set(refused as f64);
    gauge!(POLICIES_OPEN).set(policies as f64);
}

/// Reasons in addition to [`RecordError::REASONS`].
pub const REASONS: [&str; 2] = ["deleted", "lower"];

/// The counter of refused records.
pub fn rejected(kind: &'static str, reason: &'static str) -> Counter {
    counter!(REJECTED, "kind" => kind, "reason" => reason)
}

/// Describes all metrics, and starts every counter at zero.
pub fn describe() {
    describe_names();
    for counter in [ticket_fetches(true), ticket_fetches(false), ticket_resets()] {
        counter.increment(0);
    }
    for result in ["sent", "failed"] {
        counter!(REPORTS, "result" => result).increment(0);
    }
    for result in ["opened", "refused"] {
        counter!(POLICIES_OPENED, "result" => result).increment(0);
    }
    for result in KEY_SERVER_RESULTS {
        counter!(KEY_SERVER_REQUESTS, "result" => result).increment(0);
    }
    gauge!(KEY_SERVER_CONNECTIONS).increment(0);
    for kind in Kind::ALL {
        for reason in RecordError::REASONS.iter().chain(&REASONS) {
            rejected(kind.as_str(), reason).increment(0);
        }
    }
    for reason in ["malformed", "deleted"] {
        rejected("unknown", reason).increment(0);
    }
}
