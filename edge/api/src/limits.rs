//! All limits of the contract. Names end with the unit.

use std::time::Duration;

/// Largest message, in bytes: enough for a certificate chain of each kind of key.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Largest request of the plain protocol, in bytes.
pub const PLAIN_REQUEST_BYTES_MAX: usize = 32 * 1024;
/// Largest response of the plain protocol, in bytes.
pub const PLAIN_RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// Largest input that is hashed before it is signed, in bytes.
pub const INPUT_BYTES_MAX: usize = 16 * 1024;
/// Length of a SHA-256 hash, in bytes.
pub const SPKI_SHA256_BYTES: usize = 32;
/// Length of a `traceparent`, in bytes; W3C Trace Context section 3.2.
pub const TRACEPARENT_BYTES: usize = 55;
/// Spans of a process that are open or wait for their export.
pub const SPANS_MAX: usize = 4096;
/// The share of one peer, or of this machine, in these spans.
pub const SPANS_PER_SOURCE_MAX: usize = 512;
/// Spans in one request to the collector.
pub const EXPORT_SPANS_MAX: usize = 512;
/// Pause between two requests to the collector. So a process exports at most 2,048 spans a second.
pub const EXPORT_PAUSE: Duration = Duration::from_millis(250);
/// Longest time for one request to the collector.
pub const EXPORT_TIME_MAX: Duration = Duration::from_secs(5);
/// Largest head of the collector's answer, in bytes.
pub const EXPORT_ANSWER_BYTES_MAX: usize = 16 * 1024;
/// Longest time budget of a request.
pub const BUDGET_MAX: Duration = Duration::from_secs(30);
/// Budget of a request that does not set one.
pub const BUDGET_DEFAULT: Duration = Duration::from_secs(3);
/// Maximum number of open requests on one stream.
pub const STREAM_OPEN_MAX: usize = 4096;
/// Length of a key of session tickets, in bytes.
pub const TICKET_KEY_BYTES: usize = 32;
/// Keys of session tickets in one message.
pub const TICKET_KEYS_MAX: usize = 24;
/// Maximum time between two messages of a stream of these keys.
pub const TICKET_KEYS_INTERVAL: Duration = Duration::from_secs(5);
/// Longest simulated round trip.
pub const DISTANCE_MAX: Duration = Duration::from_secs(2);

const _: () = assert!(INPUT_BYTES_MAX < PLAIN_REQUEST_BYTES_MAX && PLAIN_REQUEST_BYTES_MAX < MESSAGE_BYTES_MAX);
const _: () = assert!(BUDGET_DEFAULT.as_millis() < BUDGET_MAX.as_millis());
