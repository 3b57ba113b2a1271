//! The metrics of the Keyless listener. A node without a listener does not have them.

use cinnabar_edge_api::rejection::{CODES, word};
use metrics::counter;

use crate::signer::metrics::SIGNED;

cinnabar_runtime::metric_names! {
    fn describe_names;
    CONNECTIONS = "cinnabar_keyless_listener_connections_total", describe_counter("Connections of Keyless clients");
    REQUESTS = "cinnabar_keyless_listener_requests_total",
        describe_counter("Requests of Keyless clients, without pings");
}

/// The result of a request for an operation that is never done, such as a decryption.
pub(super) const BAD_OPCODE: &str = "bad_opcode";

pub(super) fn connection(result: &'static str) {
    counter!(CONNECTIONS, "result" => result).increment(1);
}

pub(super) fn request(result: &'static str) {
    counter!(REQUESTS, "result" => result).increment(1);
}

/// Describes the metrics, and starts every counter at zero.
pub(super) fn describe() {
    describe_names();
    for result in ["accepted", "refused", "limited"] {
        counter!(CONNECTIONS, "result" => result).increment(0);
    }
    for result in CODES.map(word).into_iter().chain([SIGNED, BAD_OPCODE]) {
        counter!(REQUESTS, "result" => result).increment(0);
    }
}
