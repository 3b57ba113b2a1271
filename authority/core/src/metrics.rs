//! The authority's metrics, without those of its HTTP server. Most of them are updated every few seconds.

use cinnabar_authority_api::http::{RotationView, Share};
use cinnabar_authority_api::{Generation, Kind, RecordError};
pub use cinnabar_key_storage::metrics::system_keys;
use cinnabar_key_storage::metrics::{audit_refused, describe_system_keys};
use metrics::{Counter, counter, gauge};

cinnabar_runtime::metric_names! {
    fn describe_names;
    SYSTEM_KEYS_MISSING = "cinnabar_authority_system_keys_missing",
        describe_gauge("Generations in use whose secret key this process does not have");
    SYSTEM_KEYS_KEPT = "cinnabar_authority_system_keys_kept",
        describe_gauge("Destroyed generations whose secret key awaits operators' approval");
    LEADER = "cinnabar_authority_leader", describe_gauge("1 while this authority does the work that happens once");
    PEERS_FAILING = "cinnabar_authority_peers_failing",
        describe_gauge("Other authorities that do not answer, lack a generation, or have another inventory");
    BACKUP = "cinnabar_authority_backup_timestamp_seconds",
        describe_gauge(Seconds, "Time of the last backup on this host, since 1970; 0 without any");
    GENERATION = "cinnabar_authority_generation", describe_gauge("The active generation");
    TO_WRAP = "cinnabar_authority_keys_to_wrap", describe_gauge("Customers' keys that are to be wrapped again");
    ROTATING = "cinnabar_authority_rotation_under_way",
        describe_gauge("1 while a rotation is under way, paused or not");
    ROTATION_DUE = "cinnabar_authority_rotation_due_timestamp_seconds",
        describe_gauge(Seconds, "Time at which a rotation is due, since 1970; 0 without a policy key");
    /// By `what`: policies without a new key, machines without a key, customers' keys to wrap,
    /// machines that have not proved that they work without the old generation.
    ROTATION_LEFT = "cinnabar_authority_rotation_left", describe_gauge("Work remaining in the rotation");
    ROTATION_WAITS = "cinnabar_authority_rotation_waits",
        describe_gauge("Machines and other things that the rotation waits for");
    POLICY_KEYS_OPENED = "cinnabar_authority_policy_keys_opened_total",
        describe_counter("Private halves of policy keys that were opened with a system secret key");
    CA_CHANGING = "cinnabar_authority_ca_change_under_way",
        describe_gauge("1 while the cluster's CA is being replaced");
    CA_WAITS = "cinnabar_authority_ca_change_waits",
        describe_gauge("Processes and other things that a change of the cluster's CA waits for");
    HEAD_AGE = "cinnabar_authority_head_age_seconds", describe_gauge(Seconds, "Age of the newest signed head");
    HEAD_INDEX = "cinnabar_authority_head_index", describe_gauge("Log index of the newest signed head");
    LAPSED = "cinnabar_authority_reviews_lapsed", describe_gauge("Overdue reviews of the inventory");
    WITHOUT_HOLDERS = "cinnabar_authority_policies_without_holders",
        describe_gauge("Policies in use that no live machine satisfies");
    FEW_HOLDERS = "cinnabar_authority_policies_below_redundancy",
        describe_gauge("Policies in use that fewer data centers hold than a zone's minimum");
    EXPIRING = "cinnabar_authority_certificates_expiring",
        describe_gauge("Customers' certificates that expire soon, with a name that no later one serves");
    EXPIRED = "cinnabar_authority_certificates_expired",
        describe_gauge("Customers' certificates that have expired, with a name that no later one serves");
    LOST_HOLDERS = "cinnabar_authority_policies_weakened",
        describe_gauge("Policies in use that lost holders since they were accepted, counted for each zone");
    SILENT = "cinnabar_authority_machines_silent",
        describe_gauge("Machines in service that have not reported for a minute");
    UNREACHABLE = "cinnabar_authority_machines_unreachable",
        describe_gauge("Machines in service that their peers cannot reach");
    DRAINING = "cinnabar_authority_machines_draining", describe_gauge("Machines of drained data centers");
    CHANGED = "cinnabar_authority_machines_changed",
        describe_gauge("Machines whose key attributes differ from the inventory");
    UNROTATED = "cinnabar_authority_machines_unrotated",
        describe_gauge("Revoked machines whose attribute keys still open new policy keys");
    /// Messages to the webhook by `result` (`sent`, `failed`).
    WEBHOOK = "cinnabar_authority_webhook_total", describe_counter("Attempts to send a message to the webhook");
    ACME_ATTEMPTS = "cinnabar_authority_acme_attempts_total", describe_counter("Attempts to get a certificate by ACME");
    ACME_FAILING = "cinnabar_authority_acme_orders_failing",
        describe_gauge("Certificates that are due, and whose last attempt at the ACME CA failed");
    ACME_UNREVOKED = "cinnabar_authority_acme_revocations_waiting",
        describe_gauge("Exposed former certificates that the ACME CA has not revoked yet");
    FORMER = "cinnabar_authority_former_keys_ratio",
        describe_gauge("Former keys of the fullest zone, as a part of its limit");
    FORMAT = "cinnabar_authority_record_format", describe_gauge("Format in which records are written");
    FORMAT_BEHIND = "cinnabar_authority_record_format_behind",
        describe_gauge("Machines that do not read the newest format that this build knows");
    REJECTED = "cinnabar_record_rejected_total", describe_counter("Records of the store that the verifier refused");
    /// Records that were deleted or replaced in the store by someone else, by `result`: restored or ended.
    HEALED = "cinnabar_authority_records_healed_total",
        describe_counter("Records deleted from the store or replaced there, by outcome");
    /// By `call` (`Renew`, `Keys` and `Report` of machines, `RenewCertificate` of others, `Trust` of all,
    /// `Holdings`, `Offer` and `ReadAudit` of authorities,
    /// or `none` for a call that the table refuses) and `result` (`ok`, `refused`).
    MACHINE_CALLS = "cinnabar_authority_machine_calls_total", describe_counter("Machines' calls by call and result");
}

/// Sets the number of destroyed generations whose secret key is kept.
pub fn system_keys_kept(kept: usize) {
    gauge!(SYSTEM_KEYS_KEPT).set(kept as f64);
}

/// Sets the number of things that the replacement of the cluster's CA waits for; `None` if there is no replacement.
pub fn ca_change(waits: Option<usize>) {
    gauge!(CA_CHANGING).set(f64::from(u8::from(waits.is_some())));
    gauge!(CA_WAITS).set(waits.unwrap_or(0) as f64);
}

/// Counter of opened policy keys.
pub fn policy_keys_opened() -> Counter {
    counter!(POLICY_KEYS_OPENED)
}

/// Sets the active generation, and the remaining work of the current rotation.
pub fn rotation(active: Option<Generation>, rotation: Option<&RotationView>) {
    gauge!(GENERATION).set(f64::from(active.map_or(0, Generation::get)));
    gauge!(ROTATING).set(f64::from(u8::from(rotation.is_some())));
    gauge!(ROTATION_WAITS).set(rotation.map_or(0, |view| view.waits_for.len()) as f64);
    let left = |share: fn(&RotationView) -> Share| rotation.map_or(0, |view| share(view).left()) as f64;
    gauge!(ROTATION_LEFT, "what" => "policy_keys").set(left(|view| view.policy_keys));
    gauge!(ROTATION_LEFT, "what" => "machine_keys").set(left(|view| view.machine_keys));
    gauge!(ROTATION_LEFT, "what" => "customer_keys").set(left(|view| view.customer_keys));
    gauge!(ROTATION_LEFT, "what" => "proofs").set(left(|view| view.proofs));
}

/// Counter of records that someone else deleted or replaced: restored, or ended.
pub fn healed(is_back: bool) -> Counter {
    counter!(HEALED, "result" => if is_back { "restored" } else { "ended" })
}

/// Counter of calls over gRPC.
pub fn machine_call(call: &'static str, done: bool) -> Counter {
    counter!(MACHINE_CALLS, "call" => call, "result" => if done { "ok" } else { "refused" })
}

/// Describes all metrics, and starts every counter at zero.
pub fn describe() {
    describe_system_keys();
    describe_names();
    for limit in ["zone_budget", "machine_budget", "reserve"] {
        audit_refused(limit).increment(0);
    }
    rotation(None, None);
    ca_change(None);
    policy_keys_opened().increment(0);
    acme_attempt(true).increment(0);
    acme_attempt(false).increment(0);
    acme_failing(0);
    acme_unrevoked(0);
    former_keys(0.0);
    webhook(true).increment(0);
    webhook(false).increment(0);
    healed(true).increment(0);
    healed(false).increment(0);
    for kind in Kind::ALL {
        for reason in RecordError::REASONS {
            rejected(kind.as_str(), reason).increment(0);
        }
    }
    rejected("unknown", "malformed").increment(0);
}

/// Sets the format in which records are written, and the number of machines that prevent a newer one.
pub fn format(format: u8, behind: usize) {
    gauge!(FORMAT).set(f64::from(format));
    gauge!(FORMAT_BEHIND).set(behind as f64);
}

/// Counter of attempts at the ACME CA with this result.
pub fn acme_attempt(is_issued: bool) -> Counter {
    counter!(ACME_ATTEMPTS, "result" => if is_issued { "issued" } else { "failed" })
}

/// Sets the number of ACME orders that are failing.
pub fn acme_failing(orders: usize) {
    gauge!(ACME_FAILING).set(orders as f64);
}

/// Sets the number of certificates that wait for their revocation at the ACME CA.
pub fn acme_unrevoked(certificates: usize) {
    gauge!(ACME_UNREVOKED).set(certificates as f64);
}

/// Sets the used part of the limit of former keys, in the fullest zone.
pub fn former_keys(part: f64) {
    gauge!(FORMER).set(part);
}

/// Counter of messages to the webhook.
pub fn webhook(is_sent: bool) -> Counter {
    counter!(WEBHOOK, "result" => if is_sent { "sent" } else { "failed" })
}

/// Counter of refused records.
pub fn rejected(kind: &'static str, reason: &'static str) -> Counter {
    counter!(REJECTED, "kind" => kind, "reason" => reason)
}
