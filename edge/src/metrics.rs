//! The edge node's metrics, by name. No label contains a customer's name.

use cinnabar_authority_api::{Kind, RecordError};
use cinnabar_runtime::telemetry::Counted;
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
    LOCAL_OPEN = "cinnabar_edge_local_connections", describe_gauge("Connections to the local socket");
    LOCAL_REFUSED = "cinnabar_edge_local_connections_refused_total",
        describe_counter("Connections to the local socket above a limit");
    REPORTS = "cinnabar_edge_reports_total", describe_counter("Reports to the authority");
}

/// The counter of decryptions of policies' keys.
pub fn policies_opened(ok: bool) -> Counter {
    counter!(POLICIES_OPENED, "result" => if ok { "opened" } else { "refused" })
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

/// The counter of requests to one address of a key server: `signed`, `refused`, `invalid` or `unanswered`.
pub fn key_server_requests(result: &'static str) -> Counter {
    counter!(KEY_SERVER_REQUESTS, "result" => result)
}

/// Counts a connection to a key server until the returned value is dropped.
pub fn key_server_connection() -> Counted {
    Counted::new(&gauge!(KEY_SERVER_CONNECTIONS))
}

/// Counts a connection to the local socket until the returned value is dropped.
pub fn local_connection(is_listed: bool) -> Counted {
    Counted::new(&gauge!(LOCAL_OPEN, "user" => if is_listed { "listed" } else { "other" }))
}

/// The counter of connections to the local socket above a limit.
pub fn local_connections_refused(is_listed: bool) -> Counter {
    counter!(LOCAL_REFUSED, "user" => if is_listed { "listed" } else { "other" })
}

/// The counter of reports.
pub fn reports(ok: bool) -> Counter {
    counter!(REPORTS, "result" => if ok { "sent" } else { "failed" })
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
    for is_listed in [true, false] {
        drop(local_connection(is_listed));
        local_connections_refused(is_listed).increment(0);
    }
    for counter in [ticket_fetches, reports, policies_opened] {
        counter(true).increment(0);
        counter(false).increment(0);
    }
    for result in ["signed", "refused", "invalid", "unanswered"] {
        key_server_requests(result).increment(0);
    }
    ticket_resets().increment(0);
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
