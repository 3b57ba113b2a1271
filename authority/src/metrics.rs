//! The authority's metrics, without those of its HTTP server. Most of them are updated every few seconds.

use cinnabar_authority_api::{Generation, Kind, RecordError};
use metrics::{Counter, counter, describe_counter, describe_gauge, gauge};

/// 1 while the system secret keys are in memory.
pub const UNSEALED: &str = "cinnabar_authority_system_keys_unsealed";
/// Age of the newest signed head, in seconds.
pub const HEAD_AGE: &str = "cinnabar_authority_head_age_seconds";
/// Log index of the newest signed head.
pub const HEAD_INDEX: &str = "cinnabar_authority_head_index";
/// Reviews of the inventory whose day has passed.
pub const LAPSED: &str = "cinnabar_authority_reviews_lapsed";
/// Policies in use that no live machine satisfies.
pub const WITHOUT_HOLDERS: &str = "cinnabar_authority_policies_without_holders";
/// Policies in use that fewer data centres hold than a zone's minimum.
pub const FEW_HOLDERS: &str = "cinnabar_authority_policies_below_redundancy";
/// Policies in use that have lost holders since they were accepted.
pub const LOST_HOLDERS: &str = "cinnabar_authority_policies_weakened";
/// Machines that accept requests and do not report.
pub const SILENT: &str = "cinnabar_authority_machines_silent";
/// Machines whose keys have other attributes than the inventory.
pub const CHANGED: &str = "cinnabar_authority_machines_changed";
/// Messages to the webhook by `result` (`sent`, `failed`).
pub const WEBHOOK: &str = "cinnabar_authority_webhook_total";
/// Customers' certificates that expire soon, with a name that no later one serves.
pub const EXPIRING: &str = "cinnabar_authority_certificates_expiring";
/// Expired certificates of customers, with a name that no later one serves.
pub const EXPIRED: &str = "cinnabar_authority_certificates_expired";
/// Format in which records are written.
pub const FORMAT: &str = "cinnabar_authority_record_format";
/// Machines that cannot read the newest format of this build.
pub const FORMAT_BEHIND: &str = "cinnabar_authority_record_format_behind";
/// 1 while the audit log cannot be written; then nothing can be changed.
pub const AUDIT_LOG_FAILING: &str = "cinnabar_authority_audit_log_failing";
/// Records of the store that failed the verification.
pub const REJECTED: &str = "cinnabar_record_rejected_total";

/// Generations in use whose secret key this process does not have.
pub const SYSTEM_KEYS_MISSING: &str = "cinnabar_authority_system_keys_missing";
/// 1 while more machines than expected have got keys within the hour without an operator.
pub const UNATTENDED_ALARM: &str = "cinnabar_authority_unattended_alarm";
/// Destroyed generations whose secret key is kept until operators approve its destruction.
pub const SYSTEM_KEYS_KEPT: &str = "cinnabar_authority_system_keys_kept";

/// Sets the number of these generations.
#[allow(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
pub fn system_keys_kept(kept: usize) {
    gauge!(SYSTEM_KEYS_KEPT).set(kept as f64);
}
/// The active generation.
pub const GENERATION: &str = "cinnabar_authority_generation";
/// Customers' keys that must be wrapped again.
pub const TO_WRAP: &str = "cinnabar_authority_keys_to_wrap";
/// 1 during a rotation, also while it is paused.
pub const ROTATING: &str = "cinnabar_authority_rotation_under_way";
/// Remaining work of the rotation, by `what`: policy keys to encrypt, machines without a key, customers' keys to wrap,
/// machines that have not proved that they work without the old generation.
pub const ROTATION_LEFT: &str = "cinnabar_authority_rotation_left";
/// Machines and other things that the rotation waits for.
pub const ROTATION_WAITS: &str = "cinnabar_authority_rotation_waits";
/// 1 while the cluster's CA is being replaced.
pub const CA_CHANGING: &str = "cinnabar_authority_ca_change_under_way";
/// Processes and other things that the replacement of the cluster's CA waits for.
pub const CA_WAITS: &str = "cinnabar_authority_ca_change_waits";

/// Sets the number of things that the replacement of the cluster's CA waits for; `None` if there is no replacement.
#[allow(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
pub fn ca_change(waits: Option<usize>) {
    gauge!(CA_CHANGING).set(f64::from(u8::from(waits.is_some())));
    gauge!(CA_WAITS).set(waits.unwrap_or(0) as f64);
}

/// Private halves of policy keys that were opened with a system secret key.
pub const POLICY_KEYS_OPENED: &str = "cinnabar_authority_policy_keys_opened_total";

/// Counter of opened policy keys.
pub fn policy_keys_opened() -> Counter {
    counter!(POLICY_KEYS_OPENED)
}

/// Remaining work of a rotation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RotationLeft {
    /// Policy keys that the new generation does not open yet.
    pub policy_keys: usize,
    /// Machines without a key of the new generation.
    pub machine_keys: usize,
    /// Customers' keys that could still be opened with a lost key.
    pub customer_keys: usize,
    /// Machines that have not proved that they work without the old generation.
    pub proofs: usize,
    /// Machines and other things that the rotation waits for.
    pub waits: usize,
}

/// Sets the active generation, and the remaining work of the current rotation.
#[allow(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
pub fn rotation(active: Option<Generation>, rotation: Option<RotationLeft>) {
    gauge!(GENERATION).set(f64::from(active.map_or(0, Generation::get)));
    gauge!(ROTATING).set(f64::from(u8::from(rotation.is_some())));
    let left = rotation.unwrap_or_default();
    gauge!(ROTATION_WAITS).set(left.waits as f64);
    gauge!(ROTATION_LEFT, "what" => "policy_keys").set(left.policy_keys as f64);
    gauge!(ROTATION_LEFT, "what" => "machine_keys").set(left.machine_keys as f64);
    gauge!(ROTATION_LEFT, "what" => "customer_keys").set(left.customer_keys as f64);
    gauge!(ROTATION_LEFT, "what" => "proofs").set(left.proofs as f64);
}

/// Records that were deleted or replaced in the store by someone else, by `result`: restored or ended.
pub const HEALED: &str = "cinnabar_authority_records_healed_total";

/// Counter of such records: restored, or ended.
pub fn healed(is_back: bool) -> Counter {
    counter!(HEALED, "result" => if is_back { "restored" } else { "ended" })
}

/// Calls over gRPC by `call` (`Renew`, `Keys` and `Report` of machines, `RenewCertificate` of others, `Trust` of all,
/// or `none` for a call that the table refuses) and `result` (`ok`, `refused`).
pub const MACHINE_CALLS: &str = "cinnabar_authority_machine_calls_total";

/// Counter of calls over gRPC.
pub fn machine_call(call: &'static str, done: bool) -> Counter {
    counter!(MACHINE_CALLS, "call" => call, "result" => if done { "ok" } else { "refused" })
}

/// Sets the state of the system secret keys, as every process of the authority knows it.
pub fn system_keys(is_open: bool, is_above: bool) {
    gauge!(UNSEALED).set(f64::from(u8::from(is_open)));
    gauge!(UNATTENDED_ALARM).set(f64::from(u8::from(is_above)));
}

/// Describes these metrics, and that of the audit log.
pub fn describe_system_keys() {
    describe_gauge!(UNSEALED, "1 while the system secret keys are in memory");
    describe_gauge!(UNATTENDED_ALARM, "1 while more machines got keys without an operator than expected");
    describe_gauge!(AUDIT_LOG_FAILING, "1 while the audit log cannot be written, and so nothing can be changed");
}

/// Describes all metrics, and starts every counter at zero.
pub fn describe() {
    describe_system_keys();
    describe_gauge!(SYSTEM_KEYS_MISSING, "Generations in use whose secret key this process does not have");
    describe_gauge!(SYSTEM_KEYS_KEPT, "Destroyed generations whose secret key awaits operators' approval");
    describe_gauge!(GENERATION, "The active generation");
    describe_gauge!(TO_WRAP, "Customers' keys that are to be wrapped again");
    describe_gauge!(ROTATING, "1 while a rotation is under way, paused or not");
    describe_gauge!(ROTATION_LEFT, "Work remaining in the rotation");
    describe_gauge!(ROTATION_WAITS, "Machines and other things that the rotation waits for");
    describe_counter!(POLICY_KEYS_OPENED, "Private halves of policy keys that were opened with a system secret key");
    rotation(None, None);
    describe_gauge!(CA_CHANGING, "1 while the cluster's CA is being replaced");
    describe_gauge!(CA_WAITS, "Processes and other things that a change of the cluster's CA waits for");
    ca_change(None);
    policy_keys_opened().increment(0);
    describe_gauge!(HEAD_AGE, metrics::Unit::Seconds, "Age of the newest signed head");
    describe_gauge!(HEAD_INDEX, "Log index of the newest signed head");
    describe_gauge!(LAPSED, "Overdue reviews of the inventory");
    describe_gauge!(WITHOUT_HOLDERS, "Policies in use that no live machine satisfies");
    describe_gauge!(FEW_HOLDERS, "Policies in use that fewer data centres hold than a zone's minimum");
    describe_gauge!(EXPIRING, "Customers' certificates that expire soon, with a name that no later one serves");
    describe_gauge!(EXPIRED, "Customers' certificates that have expired, with a name that no later one serves");
    describe_gauge!(LOST_HOLDERS, "Policies in use that lost holders since they were accepted, counted for each zone");
    describe_gauge!(SILENT, "Machines in service that have not reported for a minute");
    describe_gauge!(CHANGED, "Machines whose key attributes differ from the inventory");
    describe_counter!(WEBHOOK, "Attempts to send a message to the webhook");
    webhook(true).increment(0);
    webhook(false).increment(0);
    describe_gauge!(FORMAT, "Format in which records are written");
    describe_gauge!(FORMAT_BEHIND, "Machines that do not read the newest format that this build knows");
    describe_counter!(REJECTED, "Records of the store that the verifier refused");
    describe_counter!(HEALED, "Records deleted from the store or replaced there, by outcome");
    healed(true).increment(0);
    healed(false).increment(0);
    describe_counter!(MACHINE_CALLS, "Machines' calls by call and result");
    for kind in Kind::ALL {
        for reason in RecordError::REASONS {
            rejected(kind.as_str(), reason).increment(0);
        }
    }
    rejected("unknown", "malformed").increment(0);
}

/// Sets the format in which records are written, and the number of machines that prevent a newer one.
#[allow(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
pub fn format(format: u8, behind: usize) {
    gauge!(FORMAT).set(f64::from(format));
    gauge!(FORMAT_BEHIND).set(behind as f64);
}

/// Counter of messages to the webhook.
pub fn webhook(is_sent: bool) -> Counter {
    counter!(WEBHOOK, "result" => if is_sent { "sent" } else { "failed" })
}

/// Sets whether the audit log fails.
pub fn audit_log(failing: bool) {
    gauge!(AUDIT_LOG_FAILING).set(f64::from(u8::from(failing)));
}

/// Counter of refused records.
pub fn rejected(kind: &'static str, reason: &'static str) -> Counter {
    counter!(REJECTED, "kind" => kind, "reason" => reason)
}
