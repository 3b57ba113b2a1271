//! Every limit of the Redis endpoint; units last. Their relations are asserted at the end.

use cinnabar_kv_api::limits::{KEY_BYTES_MAX, SCAN_RECORDS_MAX};

/// Arguments of one command, including its name.
pub const ARGS_MAX: usize = 1024;
/// Bytes of one argument: far more than a key has, because a visitor's URL is looked up as it is.
pub const ARG_BYTES_MAX: usize = 1000 * 1024;
/// Bytes of one command as it is sent.
pub const COMMAND_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of the commands of one transaction, as they are sent.
pub const TRANSACTION_BYTES_MAX: usize = 2 * COMMAND_BYTES_MAX;
/// Bytes of one inline command.
pub const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Digits of a number of arguments or bytes.
pub const DIGITS_MAX: usize = 10;
/// Bytes of answers that wait for a client to read them; above this, nothing is read from the client. One answer, at
/// most a page of keys or one record, may exceed the limit.
pub const OUTPUT_BYTES_MAX: usize = 1024 * 1024;
/// Time after which a client that reads none of its answers is disconnected, in milliseconds.
pub const STALL_MS_MAX: u64 = 60_000;
/// Bytes that one read asks for.
pub const READ_BYTES: usize = 16 * 1024;
/// Bytes of a buffer that an idle connection keeps.
pub const KEEP_BYTES_MAX: usize = 64 * 1024;
/// Longest wait to send the error to a client that is not admitted, in milliseconds.
pub const REFUSAL_MS_MAX: u64 = 10;
/// Longest wait of `CINNABAR.GET .. ATLEAST`, in milliseconds.
pub const AT_LEAST_WAIT_MS: u64 = 1_000;
/// Keys that one `SCAN` examines, whatever its COUNT.
pub const SCAN_KEYS_MAX: usize = SCAN_RECORDS_MAX as usize;
/// Keys that one `SCAN` without COUNT examines. More than Redis's 10, because a page has a fixed cost here.
pub const SCAN_KEYS_DEFAULT: usize = 100;
/// Longest pattern, in bytes: the longest key with every byte escaped.
pub const PATTERN_BYTES_MAX: usize = 2 * KEY_BYTES_MAX;
/// Scan cursors that are stored; above this, the oldest is removed.
pub const CURSORS_MAX: usize = 4096;
/// Time for which a cursor is stored, in milliseconds.
pub const CURSOR_MS_MAX: u64 = 5 * 60 * 1000;
/// Bytes of a connection's name, and of its library's name and version.
pub const NAME_BYTES_MAX: usize = 128;
/// Bytes of a client's text that an error repeats, before they are escaped.
pub const QUOTED_BYTES_MAX: usize = 128;
/// One of this many reads is timed: reading a clock twice costs about as much as a read.
pub const READ_SAMPLE_INTERVAL: u64 = 16;
/// Keys that `MGET` reads before it lets other tasks run.
pub const KEYS_PER_TURN: usize = 128;
/// Prefixes of `CLIENT TRACKING .. BCAST`.
pub const PREFIXES_MAX: usize = 64;
/// Channels of one connection.
pub const CHANNELS_MAX: usize = 1024;
/// Bytes of all patterns of one connection: every change is compared with them.
pub const PATTERNS_BYTES_MAX: usize = 4096;
/// Changed keys in one batch.
pub const BATCH_KEYS_MAX: usize = 128;
/// Batches that wait for the slowest connection; all connections share them.
pub const BATCHES_MAX: usize = 1024;
/// Batches that a connection passes on before it reads commands again.
pub const BATCHES_PER_TURN: usize = 16;
/// Changes that a connection passes on before it lets other tasks run.
pub const CHANGES_PER_TURN: usize = 32;

const _: () = assert!(ARG_BYTES_MAX < COMMAND_BYTES_MAX && INLINE_BYTES_MAX <= COMMAND_BYTES_MAX);
const _: () = assert!(KEY_BYTES_MAX <= ARG_BYTES_MAX && PATTERN_BYTES_MAX <= ARG_BYTES_MAX);
const _: () = assert!(SCAN_KEYS_MAX * (KEY_BYTES_MAX + 8) <= OUTPUT_BYTES_MAX);
const _: () = assert!(SCAN_KEYS_DEFAULT <= SCAN_KEYS_MAX && COMMAND_BYTES_MAX <= u32::MAX as usize);
