//! Metrics that both processes of the authority export.

use metrics::{Counter, counter, gauge};

cinnabar_runtime::metric_names! {
    pub fn describe_system_keys;
    UNSEALED = "cinnabar_authority_system_keys_unsealed",
        describe_gauge("1 while the system secret keys are in memory");
    UNATTENDED_ALARM = "cinnabar_authority_unattended_alarm",
        describe_gauge("1 while more machines got keys without an operator than expected");
    AUDIT_LOG_FAILING = "cinnabar_authority_audit_log_failing",
        describe_gauge("1 while the audit log cannot be written, and so nothing can be changed");
    AUDIT_LOG_ROOM = "cinnabar_authority_audit_log_room_bytes",
        describe_gauge("Free space for the audit log above the reserve of operators");
    AUDIT_LOG_BUDGET = "cinnabar_authority_audit_log_budget_used_ratio",
        describe_gauge("Largest share of its daily budget that a zone or a machine has written to the audit log");
    AUDIT_LOG_REFUSED = "cinnabar_authority_audit_log_refused_total",
        describe_counter("Actions that a limit of the audit log refused");
}

/// Sets the state of the system secret keys, as every process of the authority knows it.
pub fn system_keys(is_open: bool, is_above: bool) {
    gauge!(UNSEALED).set(f64::from(u8::from(is_open)));
    gauge!(UNATTENDED_ALARM).set(f64::from(u8::from(is_above)));
}

/// Actions that this setting of the audit log refused.
pub fn audit_refused(limit: &'static str) -> Counter {
    counter!(AUDIT_LOG_REFUSED, "limit" => limit)
}

/// Sets whether the audit log fails, its room for zones, and the largest spent share of a budget.
pub fn audit_log(failing: bool, room_bytes: u64, budget_used: f64) {
    gauge!(AUDIT_LOG_ROOM).set(room_bytes as f64);
    gauge!(AUDIT_LOG_BUDGET).set(budget_used);
    gauge!(AUDIT_LOG_FAILING).set(f64::from(u8::from(failing)));
}
