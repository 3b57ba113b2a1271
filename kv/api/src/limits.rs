//! Every bound of the contract; units last. The relations between them are asserted at the end.

/// Bytes of a key.
pub const KEY_BYTES_MAX: usize = 512;
/// Bytes of a value in a namespace.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of a key and its value together, outside of namespaces.
pub const RECORD_BYTES_MAX: usize = 64 * 1024 - 1;
/// Bytes of all keys and values of a write with several operations.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Operations of one write.
pub const BATCH_OPS_MAX: usize = 1024;
/// Conditions of one write.
pub const BATCH_CONDITIONS_MAX: usize = 1024;
/// Bytes of one encoded command: a full batch, its conditions and their framing.
pub const COMMAND_BYTES_MAX: usize = BATCH_BYTES_MAX + (BATCH_OPS_MAX + BATCH_CONDITIONS_MAX) * 64 + 1024 * 1024 / 2;
/// Bytes of one log entry's payload: a command, or a membership of a few nodes.
pub const PAYLOAD_BYTES_MAX: usize = COMMAND_BYTES_MAX + 1;
/// Bytes of entries in one frame; a single entry may be larger.
pub const FRAME_BYTES_TARGET: usize = 128 * 1024;
/// Entries in one frame.
pub const FRAME_ENTRIES_MAX: usize = 4096;
/// Bytes of one encoded frame.
pub const FRAME_BYTES_MAX: usize = FRAME_BYTES_TARGET + PAYLOAD_BYTES_MAX + FRAME_ENTRIES_MAX * 16 + 16 * 1024;
/// Partitions whose hashes a voter adds to a checkpoint.
pub const CHECKPOINT_PARTITIONS_MAX: usize = 8;
/// Bytes of a certificate inside a checkpoint.
pub const CERTIFICATE_BYTES_MAX: usize = 8 * 1024;
/// Bytes of a signature inside a checkpoint.
pub const SIGNATURE_BYTES_MAX: usize = 1024;
/// Bytes of one gRPC message, sent or received.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of one snapshot chunk.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Records on one page of a scan.
pub const SCAN_RECORDS_MAX: u32 = 1000;
/// Bytes of keys and values on one page of a scan.
pub const SCAN_BYTES_MAX: usize = 1024 * 1024;
/// Longest wait for `at_least`, in milliseconds.
pub const AT_LEAST_WAIT_MS_MAX: u32 = 30_000;
/// Wait for `at_least` when the caller names none, in milliseconds.
pub const AT_LEAST_WAIT_MS_DEFAULT: u32 = 1_000;
/// Clients whose last writes are remembered; the one that wrote longest ago is forgotten first.
pub const SESSIONS_MAX: usize = 10_000;
/// Answers remembered for one client. Its writes without an answer have sequences that are less than this apart.
pub const SESSION_ANSWERS_MAX: usize = 256;
/// Prefix under which operators may write.
pub const OPERATOR_PREFIX: &[u8] = b"operator/";
/// Prefix of the store's own records, which only calls of its service `Cluster` write.
pub const CLUSTER_PREFIX: &[u8] = b"cluster/";
/// Prefix of the namespaces: the namespace `NAME` has the keys under `service/NAME/`.
pub const SERVICE_PREFIX: &[u8] = b"service/";
/// Namespaces of a store.
pub const NAMESPACES_MAX: usize = 1024;
/// Writers of a namespace; likewise its users and its groups.
pub const NAMESPACE_NAMES_MAX: usize = 64;
/// Bytes of a namespace's JSON Schema.
pub const SCHEMA_BYTES_MAX: usize = 32 * 1024;
/// Shortest history of a namespace, in milliseconds: scans and watches read from it.
pub const HISTORY_MS_MIN: usize = 10_000;
/// Stages of a rollout's plan.
pub const PLAN_STAGES_MAX: usize = 32;
/// Bytes of an encoded plan.
pub const PLAN_BYTES_MAX: usize = 16 * 1024;
/// Time without a healthy report after which a node is silent, unless the plan sets another, in milliseconds.
pub const SILENCE_MS_DEFAULT: u64 = 30_000;
/// Bytes of a node's encoded name and attributes.
pub const MACHINE_BYTES_MAX: usize = 48 * 1024;
/// Bytes of the reason why a publish was aborted.
pub const REASON_BYTES_MAX: usize = 1024;
/// Identities with revoked certificates.
pub const REVOCATIONS_MAX: usize = 1000;
/// Bytes of the value of a revocation's record.
pub const REVOCATION_BYTES_MAX: usize = 9;
/// Furthest that a checkpoint's time may be ahead of its reader's clock, in milliseconds.
pub const CHECKPOINT_AHEAD_MS_MAX: u64 = 60_000;
/// Furthest that a history's time and number may be ahead of its reader's clock, in seconds.
pub const HISTORY_AHEAD_S_MAX: u64 = 120;
/// Most voters of a cluster.
pub const VOTERS_MAX: usize = 5;
/// Bytes of an address, `host:port`.
pub const ADDRESS_BYTES_MAX: usize = 256;

const _: () = assert!(KEY_BYTES_MAX < RECORD_BYTES_MAX && RECORD_BYTES_MAX < BATCH_BYTES_MAX);
const _: () = assert!(COMMAND_BYTES_MAX > BATCH_BYTES_MAX + BATCH_CONDITIONS_MAX * (KEY_BYTES_MAX + 16));
const _: () = assert!(VALUE_BYTES_MAX <= BATCH_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_MAX < MESSAGE_BYTES_MAX);
const _: () =
    assert!(SNAPSHOT_CHUNK_BYTES < MESSAGE_BYTES_MAX && SCAN_BYTES_MAX + 2 * VALUE_BYTES_MAX < MESSAGE_BYTES_MAX);
