//! Metrics of the issuer's process, in addition to those that it shares with `serve`.

use cinnabar_key_storage::calls::Call;
use cinnabar_key_storage::metrics::describe_system_keys;
use metrics::{Counter, counter, describe_counter};

/// Calls by `call` and `result` (`done`, `refused`).
pub const CALLS: &str = "cinnabar_authority_issuer_calls_total";
/// Refused connections: of users who may not call, or who have too many.
pub const DENIED: &str = "cinnabar_authority_issuer_denied_total";

/// The count of calls.
pub fn call(name: &'static str, is_done: bool) -> Counter {
    counter!(CALLS, "call" => name, "result" => if is_done { "done" } else { "refused" })
}

/// The count of refused connections.
pub fn denied() -> Counter {
    counter!(DENIED)
}

/// Describes all these metrics, and starts every counter at zero.
pub fn describe() {
    describe_system_keys();
    describe_counter!(CALLS, "Calls of the issuer's process");
    for name in Call::NAMES {
        call(name, true).increment(0);
        call(name, false).increment(0);
    }
    describe_counter!(DENIED, "Connections to the issuer's process that were refused");
    denied().increment(0);
}
