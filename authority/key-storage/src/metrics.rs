//! Metrics that both processes of the authority export.

use metrics::gauge;

cinnabar_runtime::metric_names! {
    pub fn describe_system_keys;
    UNSEALED = "cinnabar_authority_system_keys_unsealed",
        describe_gauge("1 while the system secret keys are in memory");
    UNATTENDED_ALARM = "cinnabar_authority_unattended_alarm",
        describe_gauge("1 while more machines got keys without an operator than expected");
    AUDIT_LOG_FAILING = "cinnabar_authority_audit_log_failing",
        describe_gauge("1 while the audit log cannot be written, and so nothing can be changed");
}

/// Sets the state of the system secret keys, as every process of the authority knows it.
pub fn system_keys(is_open: bool, is_above: bool) {
    gauge!(UNSEALED).set(f64::from(u8::from(is_open)));
    gauge!(UNATTENDED_ALARM).set(f64::from(u8::from(is_above)));
}

/// Sets whether the audit log fails.
pub fn audit_log(failing: bool) {
    gauge!(AUDIT_LOG_FAILING).set(f64::from(u8::from(failing)));
}
