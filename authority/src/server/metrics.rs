//! Metrics of the HTTP interface. Invariant: labels come from fixed sets; none carries a zone, a name or an address.

use std::time::Duration;

use ::metrics::{counter, gauge, histogram};

cinnabar_runtime::metric_names! {
    fn describe_names;
    /// Requests by `route` (the address in the table, or `none`), `method` (or `other`) and `status` class.
    REQUESTS = "cinnabar_authority_requests_total",
        describe_counter(Count, "Requests by route, method and class of status");
    /// Duration of a certificate upload, native or not, from its headers to its answer.
    UPLOAD_DURATION = "cinnabar_authority_upload_duration_seconds",
        describe_histogram(Seconds, "Duration of certificate uploads");
    FAILURES = "cinnabar_authority_failed_authentications_total",
        describe_counter(Count, "Requests with credentials that are not valid");
    /// Requests refused because of a rate limit, by `limit`: see [`LIMITS`].
    LIMITED = "cinnabar_authority_rate_limited_total", describe_counter(Count, "Rate-limited requests, by limit");
    CONNECTIONS_OPEN = "cinnabar_authority_connections_open",
        describe_gauge(Count, "Customers' connections that are open");
    /// Customers' TLS handshakes by `result`: see [`RESULTS`].
    HANDSHAKES = "cinnabar_authority_handshakes_total", describe_counter(Count, "Customers' TLS handshakes by result");
    /// Unfinished bodies and old connections that were ended to make room for newer ones, by `what`: [`EVICTED`].
    EVICTIONS = "cinnabar_authority_evictions_total",
        describe_counter(Count, "Unfinished bodies and old connections that made room for newer ones");
}

/// Every value of the label `status` of [`REQUESTS`].
pub const STATUSES: &[&str] = &["2xx", "4xx", "5xx"];
/// Every value of the label `limit` of [`LIMITED`].
pub const LIMITS: &[&str] = &["changes", "checks", "reads", "failures", "logins", "unread"];
/// Every value of the label `result` of [`HANDSHAKES`].
pub const RESULTS: &[&str] = &["accepted", "failed", "timeout", "evicted"];

/// Every value of the label `what` of [`EVICTIONS`].
pub const EVICTED: &[&str] = &["body", "connection"];

/// Describes every metric and starts every label value at zero. `routes`: address and method of every call.
pub fn describe(routes: impl Iterator<Item = (&'static str, &'static str)>) {
    describe_names();
    for what in EVICTED {
        counter!(EVICTIONS, "what" => *what).increment(0);
    }
    for (route, method) in routes.chain([("none", "other")]) {
        for status in STATUSES {
            counter!(REQUESTS, "route" => route, "method" => method, "status" => *status).increment(0);
        }
    }
    counter!(FAILURES).increment(0);
    for limit in LIMITS {
        counter!(LIMITED, "limit" => *limit).increment(0);
    }
    for result in RESULTS {
        counter!(HANDSHAKES, "result" => *result).increment(0);
    }
    gauge!(CONNECTIONS_OPEN).increment(0.0);
}

/// Counts an answered request.
pub(super) fn count(route: Option<(&'static str, &'static str)>, status: u16) {
    let (path, method) = route.unwrap_or(("none", "other"));
    let class = match status {
        200..400 => STATUSES[0],
        400..500 => STATUSES[1],
        _ => STATUSES[2],
    };
    counter!(REQUESTS, "route" => path, "method" => method, "status" => class).increment(1);
}

/// Records the duration of a certificate upload.
pub(super) fn time_upload(took: Duration) {
    histogram!(UPLOAD_DURATION).record(took.as_secs_f64());
}

/// Counts a request with invalid credentials.
pub(super) fn count_failure() {
    counter!(FAILURES).increment(1);
}

/// Counts a request refused because of a rate limit.
pub(super) fn count_limited(limit: &'static str) {
    counter!(LIMITED, "limit" => limit).increment(1);
}

/// Counts a body or connection that had to make room.
pub(super) fn count_eviction(what: &'static str) {
    counter!(EVICTIONS, "what" => what).increment(1);
}

/// Counts a customer's handshake.
pub(crate) fn count_handshake(result: &'static str) {
    counter!(HANDSHAKES, "result" => result).increment(1);
}

/// Counts a customer's connection while it is open.
pub(crate) struct OpenConnection;

impl OpenConnection {
    /// Counts one more open connection, until this is dropped.
    pub(crate) fn new() -> Self {
        gauge!(CONNECTIONS_OPEN).increment(1.0);
        Self
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        gauge!(CONNECTIONS_OPEN).decrement(1.0);
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;
    use crate::server::routes::{ROUTES, labels};

    #[test]
    fn every_label_value_is_there_from_the_start_and_counts() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let page = ::metrics::with_local_recorder(&recorder, || {
            describe(labels());
            count(labels().next(), 304);
            count(None, 404);
            recorder.handle().render()
        });
        let rows = page.lines().filter(|line| line.starts_with(REQUESTS)).count();
        assert_eq!(rows, (ROUTES.len() + 1) * STATUSES.len());
        assert!(page.contains("{route=\"none\",method=\"other\",status=\"4xx\"} 1"), "{page}");
        for (name, values) in [(LIMITED, LIMITS), (HANDSHAKES, RESULTS), (EVICTIONS, EVICTED)] {
            assert_eq!(page.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count(), values.len());
        }
        assert!(page.contains(&format!("{FAILURES} 0")) && page.contains(&format!("{CONNECTIONS_OPEN} 0")));
    }
}
