//! Metrics of the store. Invariant: labels come from fixed sets, every value starts at zero, and none contains a key or
//! a customer's name. Only the names of namespaces are not fixed; operators create those. docs/metrics.md lists the
//! metrics, and a test checks that list.

use cinnabar_runtime::telemetry::{MetricSpec, register};
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// Codes of refused commands of namespaces that are counted.
const REFUSALS: &[&str] = &["no-namespace", "denied", "quota-exceeded", "guard-failed", "publish-open", "rate-limited"];
/// Limits on the resources that callers hold at the same time.
const LIMITS: &[&str] = &[
    "watches",
    "http_requests",
    "local_requests",
    "http_uploads",
    "scans",
    "history_reads",
    "publishes",
    "write_streams",
    "downstreams",
    "snapshots",
    "record_reads",
    "fetches",
];

/// Every metric of the store.
pub const METRICS: &[MetricSpec] = &[
    ("cinnabar_raft_is_leader", &[], "1 while this voter leads"),
    ("cinnabar_raft_has_leader", &[], "1 while this voter knows a leader"),
    ("cinnabar_raft_leader_changes_total", &[], "Leaders seen since the start"),
    ("cinnabar_raft_proposals_failed_total", &[], "Writes that got no quorum or no leader"),
    ("cinnabar_kv_applied_index", &[], "Last applied log index"),
    ("cinnabar_kv_behind_entries", &[], "Committed entries that are not applied here"),
    ("cinnabar_kv_behind_seconds", &[], "Age of the newest verified checkpoint"),
    ("cinnabar_kv_records", &[], "Stored records, including the history of namespaces"),
    ("cinnabar_kv_reads_total", &[("api", &["grpc", "resp"])], "Reads answered"),
    ("cinnabar_kv_read_duration_seconds", &[("api", &["grpc", "resp"])], "Read latency inside the server"),
    ("cinnabar_kv_writes_total", &[("result", &["written", "unmet", "refused", "failed"])], "Writes by result"),
    ("cinnabar_kv_write_duration_seconds", &[], "Write latency, from request to response"),
    ("cinnabar_kv_namespace_bytes", &[("name", &[])], "Bytes of a namespace's keys and values"),
    ("cinnabar_kv_namespace_records", &[("name", &[])], "Records of a namespace"),
    ("cinnabar_kv_namespace_quota_bytes", &[("name", &[])], "A namespace's quota_bytes"),
    ("cinnabar_kv_namespace_quota_records", &[("name", &[])], "A namespace's quota_records"),
    ("cinnabar_kv_namespace_history_bytes", &[("name", &[])], "Bytes of a namespace's history"),
    ("cinnabar_kv_namespace_refusals_total", &[("reason", REFUSALS)], "Refused changes of namespaces by code"),
    ("cinnabar_kv_namespace_throttle_duration_seconds", &[], "Waits of writes for their namespace's rate"),
    ("cinnabar_kv_watchers", &[], "Watches open now"),
    ("cinnabar_kv_watch_resyncs_total", &[("reason", &["gone", "slow"])], "Watches that had to be restarted"),
    (
        "cinnabar_kv_denied_total",
        &[("role", &["none", "voter", "replica", "edge", "authority", "operator", "service"])],
        "Calls refused by the access table",
    ),
    ("cinnabar_kv_limit_refusals_total", &[("limit", LIMITS)], "Requests refused because too many were open"),
    ("cinnabar_kv_local_connections", &[], "Open connections to the local sockets"),
    (
        "cinnabar_kv_local_connections_closed_total",
        &[("reason", &["evicted", "refused"])],
        "Local connections closed because of a limit",
    ),
    (
        "cinnabar_kv_resp_resets_total",
        &[("reason", &["full", "slow", "resync", "readers"])],
        "Redis clients whose cache was emptied, or whose subscription was ended",
    ),
    ("cinnabar_kv_cache_misses_total", &[], "Reads of long values that were not in memory"),
    ("cinnabar_kv_value_cache_requests_total", &[("result", &["hit", "miss"])], "Reads of values in cache mode"),
    ("cinnabar_kv_value_cache_bytes", &[], "Bytes of the cached values on disk"),
    ("cinnabar_kv_value_cache_warmed_total", &[], "Values that were cached because another node missed them"),
    (
        "cinnabar_kv_value_cache_fetches_failed_total",
        &[("reason", &["unreachable", "busy", "behind", "trimmed", "not-stored", "wrong"])],
        "Failed attempts to fetch a value",
    ),
    ("cinnabar_store_size_bytes", &[], "Bytes of the state on disk"),
    ("cinnabar_store_live_bytes", &[], "Bytes of live keys and values"),
    ("cinnabar_store_pending_bytes", &[], "Bytes applied and not yet in the state's files"),
    ("cinnabar_kv_sorted_runs", &[], "Sorted runs of tables on disk"),
    ("cinnabar_store_damaged_records", &[], "Damaged records that are not repaired yet"),
    ("cinnabar_store_repaired_records_total", &[], "Damaged records that were repaired"),
    ("cinnabar_store_scrub_progress_ratio", &[], "Share of the records that the current pass of the scrub has checked"),
    ("cinnabar_store_scrub_completed_unix_seconds", &[], "End of the last complete pass of the scrub"),
    ("cinnabar_log_size_bytes", &[], "Bytes of the log on disk"),
    ("cinnabar_log_fsync_duration_seconds", &[], "Duration of a log sync"),
    ("cinnabar_disk_full", &[], "1 while writes are refused because the disk is nearly full"),
    ("cinnabar_kv_rollouts_open", &[], "Open rollouts, on the leader"),
    ("cinnabar_kv_rollouts_undone_total", &[], "Rollouts that this voter has undone as the leader"),
    ("cinnabar_kv_rollout_nodes", &[], "Nodes in the registry of rollouts, on the leader"),
    ("cinnabar_kv_rollout_reports_refused_total", &[], "Reports of nodes that failed verification"),
    ("cinnabar_feed_downstreams", &[], "Connected downstream nodes"),
    ("cinnabar_feed_downstreams_max", &[], "Replicas and edge nodes that this node feeds at most"),
    ("cinnabar_feed_frames_total", &[], "Frames made"),
    ("cinnabar_feed_cut_total", &[], "Downstreams disconnected for being too slow"),
    (
        "cinnabar_replica_frames_total",
        &[("result", &["applied", "malformed", "signature", "foreign", "chain", "old", "state"])],
        "Frames received by result",
    ),
    ("cinnabar_replica_upstream_changes_total", &[], "Changes of upstream"),
    ("cinnabar_replica_snapshots_total", &[("result", &["installed", "failed"])], "Snapshots fetched"),
    ("cinnabar_replica_alarm", &[], "1 from a frame or state that did not verify until a verified snapshot"),
];

cinnabar_runtime::metric_handles! {
    METRICS.iter().for_each(register);
    is_leader: Gauge = gauge!("cinnabar_raft_is_leader"),
    has_leader: Gauge = gauge!("cinnabar_raft_has_leader"),
    leader_changes: Counter = counter!("cinnabar_raft_leader_changes_total"),
    proposals_failed: Counter = counter!("cinnabar_raft_proposals_failed_total"),
    applied_index: Gauge = gauge!("cinnabar_kv_applied_index"),
    behind_entries: Gauge = gauge!("cinnabar_kv_behind_entries"),
    behind_seconds: Gauge = gauge!("cinnabar_kv_behind_seconds"),
    records: Gauge = gauge!("cinnabar_kv_records"),
    reads_grpc: Counter = counter!("cinnabar_kv_reads_total", "api" => "grpc"),
    reads_resp: Counter = counter!("cinnabar_kv_reads_total", "api" => "resp"),
    read_seconds_grpc: Histogram = histogram!("cinnabar_kv_read_duration_seconds", "api" => "grpc"),
    read_seconds_resp: Histogram = histogram!("cinnabar_kv_read_duration_seconds", "api" => "resp"),
    written: Counter = counter!("cinnabar_kv_writes_total", "result" => "written"),
    unmet: Counter = counter!("cinnabar_kv_writes_total", "result" => "unmet"),
    refused: Counter = counter!("cinnabar_kv_writes_total", "result" => "refused"),
    write_failed: Counter = counter!("cinnabar_kv_writes_total", "result" => "failed"),
    write_seconds: Histogram = histogram!("cinnabar_kv_write_duration_seconds"),
    throttle_seconds: Histogram = histogram!("cinnabar_kv_namespace_throttle_duration_seconds"),
    watchers: Gauge = gauge!("cinnabar_kv_watchers"),
    resyncs_gone: Counter = counter!("cinnabar_kv_watch_resyncs_total", "reason" => "gone"),
    resyncs_slow: Counter = counter!("cinnabar_kv_watch_resyncs_total", "reason" => "slow"),
    local_open: Gauge = gauge!("cinnabar_kv_local_connections"),
    local_evicted: Counter = counter!("cinnabar_kv_local_connections_closed_total", "reason" => "evicted"),
    local_refused: Counter = counter!("cinnabar_kv_local_connections_closed_total", "reason" => "refused"),
    cache_misses: Counter = counter!("cinnabar_kv_cache_misses_total"),
    value_cache_hits: Counter = counter!("cinnabar_kv_value_cache_requests_total", "result" => "hit"),
    value_cache_misses: Counter = counter!("cinnabar_kv_value_cache_requests_total", "result" => "miss"),
    value_cache_bytes: Gauge = gauge!("cinnabar_kv_value_cache_bytes"),
    value_cache_warmed: Counter = counter!("cinnabar_kv_value_cache_warmed_total"),
    store_bytes: Gauge = gauge!("cinnabar_store_size_bytes"),
    live_bytes: Gauge = gauge!("cinnabar_store_live_bytes"),
    pending_bytes: Gauge = gauge!("cinnabar_store_pending_bytes"),
    sorted_runs: Gauge = gauge!("cinnabar_kv_sorted_runs"),
    damaged_records: Gauge = gauge!("cinnabar_store_damaged_records"),
    repaired_records: Counter = counter!("cinnabar_store_repaired_records_total"),
    scrub_progress: Gauge = gauge!("cinnabar_store_scrub_progress_ratio"),
    scrub_completed: Gauge = gauge!("cinnabar_store_scrub_completed_unix_seconds"),
    log_bytes: Gauge = gauge!("cinnabar_log_size_bytes"),
    fsync_seconds: Histogram = histogram!("cinnabar_log_fsync_duration_seconds"),
    disk_full: Gauge = gauge!("cinnabar_disk_full"),
    rollouts_open: Gauge = gauge!("cinnabar_kv_rollouts_open"),
    rollouts_undone: Counter = counter!("cinnabar_kv_rollouts_undone_total"),
    rollout_nodes: Gauge = gauge!("cinnabar_kv_rollout_nodes"),
    reports_refused: Counter = counter!("cinnabar_kv_rollout_reports_refused_total"),
    downstreams: Gauge = gauge!("cinnabar_feed_downstreams"),
    downstreams_max: Gauge = gauge!("cinnabar_feed_downstreams_max"),
    frames: Counter = counter!("cinnabar_feed_frames_total"),
    cut: Counter = counter!("cinnabar_feed_cut_total"),
    upstream_changes: Counter = counter!("cinnabar_replica_upstream_changes_total"),
    snapshots_installed: Counter = counter!("cinnabar_replica_snapshots_total", "result" => "installed"),
    snapshots_failed: Counter = counter!("cinnabar_replica_snapshots_total", "result" => "failed"),
    alarm: Gauge = gauge!("cinnabar_replica_alarm"),
}

/// Counts a request that found no room under a limit, which is one of `LIMITS`.
pub(crate) fn count_limited(limit: &'static str) {
    debug_assert!(LIMITS.contains(&limit), "{limit} is not listed");
    counter!("cinnabar_kv_limit_refusals_total", "limit" => limit).increment(1);
}

impl Metrics {
    /// Counts a received frame by its result.
    pub fn frame(&self, result: &'static str) {
        counter!("cinnabar_replica_frames_total", "result" => result).increment(1);
    }

    /// Counts a failed attempt to fetch a value.
    pub fn fetch_failed(&self, reason: &'static str) {
        counter!("cinnabar_kv_value_cache_fetches_failed_total", "reason" => reason).increment(1);
    }

    /// Counts a Redis client that must read everything again.
    pub fn resp_gap(&self, reason: &'static str) {
        counter!("cinnabar_kv_resp_resets_total", "reason" => reason).increment(1);
    }

    /// Sets a namespace's gauges: bytes, records, their two quotas, and bytes of history.
    pub fn namespace(&self, name: &str, values: [u64; 5]) {
        let gauges = [
            "cinnabar_kv_namespace_bytes",
            "cinnabar_kv_namespace_records",
            "cinnabar_kv_namespace_quota_bytes",
            "cinnabar_kv_namespace_quota_records",
            "cinnabar_kv_namespace_history_bytes",
        ];
        for (metric, value) in gauges.into_iter().zip(values) {
            gauge!(metric, "name" => name.to_owned()).set(value as f64);
        }
    }

    /// Counts a refused command of a namespace, by the code that its message begins with.
    pub fn refusal(&self, message: &str) {
        if let Some(reason) = REFUSALS.iter().copied().find(|code| message.starts_with(code)) {
            counter!("cinnabar_kv_namespace_refusals_total", "reason" => reason).increment(1);
        }
    }

    /// Counts a call that the access table refused.
    pub fn denied(&self, role: &'static str) {
        counter!("cinnabar_kv_denied_total", "role" => role).increment(1);
    }
}
