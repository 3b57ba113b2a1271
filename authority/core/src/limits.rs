//! All limits of the authority. Each name contains its unit.

use std::time::Duration;

use cinnabar_abe::limits::SECRET_BYTES_MAX;
pub use cinnabar_key_storage::limits::{AUDIT_LINES_MAX, ISSUER_CALLS_MAX};
use cinnabar_runtime::AcceptorLimits;

// === Names ===

/// Largest hostname in a request, in bytes, before its conversion to ASCII.
pub const HOSTNAME_INPUT_BYTES_MAX: usize = 1024;
// Uploads have the same limits as records.
pub use cinnabar_authority_api::limits::{
    CERT_HOSTNAMES_MAX as HOSTNAMES_MAX, CHAIN_BYTES_MAX, CHAIN_CERTIFICATES_MAX,
    HOST_LABEL_BYTES_MAX as HOSTNAME_LABEL_BYTES_MAX, HOSTNAME_BYTES_MAX,
};

// === Uploads ===

/// Largest PEM text of a chain, and of a private key, in bytes.
pub const PEM_BYTES_MAX: usize = 64 * 1024;
/// Largest PEM label, in bytes; the longest that is used here has 21.
pub const PEM_LABEL_BYTES_MAX: usize = 40;
/// Largest private key as PKCS #8 DER, in bytes; one of RSA-8192 has about 4,700.
pub const PRIVATE_KEY_BYTES_MAX: usize = 8 * 1024;
/// Longest shown part of an issuer's name, in bytes.
pub const ISSUER_BYTES_MAX: usize = 256;
/// Longest time until a certificate becomes valid, in seconds: the clock of its issuer may be ahead of ours.
pub const NOT_BEFORE_SKEW_S: u64 = 5 * 60;

// A certificate's record, with every part at its largest, stays under the store's limit of 64 KiB, with 4 KiB left for
// its other fields.
const _: () =
    assert!(CHAIN_BYTES_MAX + HOSTNAMES_MAX * (HOSTNAME_BYTES_MAX + 2) + PRIVATE_KEY_BYTES_MAX < (64 - 4) * 1024);
const _: () = assert!(PRIVATE_KEY_BYTES_MAX <= SECRET_BYTES_MAX);
// The crate with the records' limits does not see those of the store; this one sees both.
const _: () = assert!(
    cinnabar_authority_api::limits::RECORD_BYTES_MAX == cinnabar_kv_api::limits::RECORD_BYTES_MAX
        && cinnabar_authority_api::limits::KEY_BYTES_MAX == cinnabar_kv_api::limits::KEY_BYTES_MAX
);
// Base64 writes three bytes as four: the largest chain fits in its PEM text, with room for comments.
const _: () = assert!(CHAIN_BYTES_MAX / 3 * 4 < PEM_BYTES_MAX);

// === Requests ===

/// Maximum number of fields in one JSON object of a request.
pub const JSON_FIELDS_MAX: usize = 32;
/// Largest body of a request, in bytes: a chain and a key as PEM with escaped line ends, and the other fields.
pub const BODY_BYTES_MAX: usize = 256 * 1024;
/// Largest body of a request without credentials, in bytes: a machine's token and signing request, with room.
pub const ENROLMENT_BYTES_MAX: usize = 16 * 1024;
/// Time for every body to arrive, in seconds, in addition to the time that its length gives it.
pub const BODY_GRACE_S: u64 = 5;
/// Minimum speed of a body after that, in bytes per second: each such number of received bytes adds one second.
pub const BODY_BYTES_PER_S_MIN: usize = 16 * 1024;
/// Longest time that a complete request waits for its turn, in seconds.
pub const WORK_WAIT_S_MAX: u64 = 30;

/// Room for the requests of one kind of caller.
pub struct RequestRoom {
    /// Bodies that may be arriving at the same time; a newer one replaces the oldest.
    pub arriving_max: usize,
    /// The same for one client: an operator, a provisioner, a zone, or the source address of an unknown caller.
    pub arriving_per_client_max: usize,
    /// Complete requests that wait for their turn or are being processed; further ones are refused.
    pub arrived_max: usize,
    /// The same for one client.
    pub arrived_per_client_max: usize,
    /// Requests that may be processed at the same time; others wait for their turn.
    pub working_max: usize,
    /// The same for one client.
    pub working_per_client_max: usize,
    /// Largest body, in bytes.
    pub body_bytes_max: usize,
}

impl RequestRoom {
    const fn bytes(&self) -> usize {
        (self.arriving_max + self.arrived_max) * self.body_bytes_max
    }
}

/// Room for operators' requests. No customer can take it.
pub const OPERATORS_ROOM: RequestRoom = RequestRoom {
    arriving_max: 64,
    arriving_per_client_max: 32,
    arrived_max: 64,
    arrived_per_client_max: 32,
    working_max: 32,
    working_per_client_max: 16,
    body_bytes_max: BODY_BYTES_MAX,
};
/// Room for customers' requests.
pub const CUSTOMERS_ROOM: RequestRoom = RequestRoom {
    arriving_max: 256,
    arriving_per_client_max: 64,
    arrived_max: 256,
    arrived_per_client_max: 64,
    working_max: 64,
    working_per_client_max: 8,
    body_bytes_max: BODY_BYTES_MAX,
};
/// Room for the requests of callers without credentials: machines that enrol. All machines of a data center may do so
/// at the same time from one address, so complete requests have no separate limit per address.
pub const UNAUTHENTICATED_ROOM: RequestRoom = RequestRoom {
    arriving_max: 512,
    arriving_per_client_max: 32,
    arrived_max: 512,
    arrived_per_client_max: 512,
    working_max: 32,
    working_per_client_max: 16,
    body_bytes_max: ENROLMENT_BYTES_MAX,
};
/// Largest total of all bodies in memory, in bytes.
pub const BODIES_BYTES_MAX: usize = 176 * 1024 * 1024;
const _: () =
    assert!(OPERATORS_ROOM.bytes() + CUSTOMERS_ROOM.bytes() + UNAUTHENTICATED_ROOM.bytes() <= BODIES_BYTES_MAX);
// A signing request as PEM, with escaped line ends.
const _: () = assert!(cinnabar_runtime::pki::REQUEST_BYTES_MAX / 3 * 4 + 2 * 1024 < ENROLMENT_BYTES_MAX);

/// Largest part of a refused body that is received and dropped, in bytes, so that the client reads the rejection. For a
/// longer body, the connection is closed.
pub const BODY_DISCARDED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Longest time to receive and drop a refused body, in seconds.
pub const BODY_DISCARD_TIMEOUT_S: u64 = 5;
/// Smallest answer that is counted until its client has read it, in bytes.
pub const COUNTED_ANSWER_BYTES: usize = 4 * 1024;
/// Size of the pieces in which unread answers are counted, in bytes.
pub const UNREAD_PIECE_BYTES: usize = 16 * 1024;
/// Largest total of answers that all clients together may leave unread, in bytes.
pub const UNREAD_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The same for one client.
pub const UNREAD_PER_CLIENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Longest path and query of a request, in bytes.
pub const TARGET_BYTES_MAX: usize = 1024;
/// Records that are read from the store at the same time for one list.
pub const LIST_READS_MAX: usize = 8;
/// Reads per minute for one zone; each of them reads from the store.
pub const READS_PER_MINUTE: u32 = 3_000;
/// Policy checks per minute for one zone.
pub const CHECKS_PER_MINUTE: u32 = 600;
/// Enrolment tokens per minute for one provisioner.
pub const PROVISIONED_PER_MINUTE: u32 = 60;
/// Failed authentications per minute from one source; for IPv6, a source is a /64 network.
pub const FAILURES_PER_MINUTE: u32 = 30;
/// Sign-ins by OIDC per minute from one source.
pub const LOGINS_PER_MINUTE: u32 = 60;
/// Sources whose failures are counted separately; all others share one count.
pub const SOURCES_MAX: usize = 65_536;

const _: () = assert!(BODY_BYTES_MAX >= 2 * PEM_BYTES_MAX + PEM_BYTES_MAX / 16 + 16 * 1024);

// === Zones ===

/// Default minimum of data centers that should hold a key of a zone.
pub const DATA_CENTERS_MIN_DEFAULT: u16 = 3;
/// Default limit of certificates and secrets in a zone.
pub const ZONE_KEYS_DEFAULT: u32 = 1_000;
/// Certificates of one hostname. Each change of one of them reads all of them, for each of its names, while other
/// changes wait.
pub const NAME_CERTS_MAX: usize = 1_000;
/// The number of different policies that a zone may use is its limit of keys divided by this number, so that a higher
/// limit of keys also allows more policies. A policy takes up to 60 KiB on every machine for each generation; for a
/// zone with the default limit, that is 12 MB. The zone may create the same number of new policies per day.
pub const KEYS_PER_POLICY: u32 = 10;
/// Number of different policies that any zone may use, however low its limit of keys is.
pub const ZONE_POLICIES_MIN: u32 = 10;
/// Bytes that the policy keys of a zone may leave in the store permanently, for each policy that it may use at the same
/// time: 50 MB for a zone with the default limit.
pub const ENDED_BYTES_PER_POLICY: u64 = 512 * 1024;
/// Bytes that a destroyed policy key leaves in the store in addition to its compiled policy: the rest of its record,
/// and tombstones.
pub const ENDED_KEY_BYTES: u64 = 1024;
/// Deleted certificates, secrets and hostnames that a zone may have, for each key of its limit. The store keeps half a
/// KiB for each of them permanently. A name that is used again does not count twice.
pub const ENDED_PER_KEY: u32 = 100;
/// Time without a newly wrapped key after which a policy's key is retired and then destroyed, in ms.
pub const POLICY_UNUSED_MS: u64 = 3600 * 1000;
/// The same for a key that a newer one of the same policy has replaced, in ms: nothing will be wrapped to it again.
pub const POLICY_REPLACED_MS: u64 = 60 * 1000;
/// Default limit of a zone's changes per minute.
pub const ZONE_CHANGES_DEFAULT: u32 = 120;
/// Maximum number of tokens of a zone; its removal ends all of them in one change.
pub const ZONE_TOKENS_MAX: usize = 64;
/// Maximum number of operators' tokens.
pub const OPERATOR_TOKENS_MAX: usize = 64;
/// Clients of the Keyless listener. Every edge node keeps their records in memory.
pub const CLIENTS_MAX: usize = 1024;
/// Time for which the tokens of a revoked certificate are kept, in ms: an operator who revoked the wrong one has a day
/// to notice.
pub const REVOKED_KEPT_MS: u64 = 24 * 3600 * 1000;

// === Rotations ===

/// Default of `policy_key_max_age`, in ms.
pub const POLICY_KEY_MAX_AGE_MS_DEFAULT: u64 = 90 * 24 * 3600 * 1000;
/// Policy keys of a destroyed generation that are destroyed in one write.
pub const ENDED_AT_ONCE: usize = 500;
/// Time for which the previous record-signing key stays valid next to the new one: other processes of the authority get
/// the new key by hand.
pub const RECORD_KEY_OVERLAP: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of machines that the state of a rotation names; the others are only counted.
pub const ROTATION_NAMES_MAX: usize = 200;
/// Largest total of their records, in bytes: below the store's limit, with room for their framing.
pub const ENDED_BYTES_MAX: usize = 900 * 1024;
// Each has its record and its ciphertext.
const _: () = assert!(2 * ENDED_AT_ONCE <= cinnabar_kv_api::limits::BATCH_OPS_MAX);
const _: () = assert!(2 * ENDED_AT_ONCE + 16 <= cinnabar_kv_api::limits::BATCH_CONDITIONS_MAX);
const _: () = assert!(ENDED_BYTES_MAX < cinnabar_kv_api::limits::BATCH_BYTES_MAX);

// === Wrapping keys again ===

/// Certificates' keys and other secrets that are wrapped again in one pass; the next pass begins at once.
pub const REWRAPPED_PER_PASS: usize = 200_000;
/// Keys that are read, wrapped again and written together. Other writes wait for this one: some ten milliseconds.
pub const REWRAPPED_AT_ONCE: usize = 128;
/// Number of such batches that are processed at the same time; each is written separately.
pub const REWRAPPED_BATCHES: usize = 4;
/// Records of one batch that are read at the same time.
pub const REWRAPPED_READS: usize = 32;
/// Size of the records after which a write is full, in bytes; one more record or policy key still fits into the store's
/// limit.
pub const REWRAPPED_BYTES_MAX: usize = 512 * 1024;
/// Policy keys that are created at the same time.
pub const MINTED_AT_ONCE: usize = 4;
// A policy key consists of a record, the policy that it was narrowed from, and a ciphertext for each of two
// generations.
const _: () = assert!(
    REWRAPPED_BYTES_MAX + 4 * cinnabar_kv_api::limits::RECORD_BYTES_MAX <= cinnabar_kv_api::limits::BATCH_BYTES_MAX
        && 4 * REWRAPPED_AT_ONCE <= cinnabar_kv_api::limits::BATCH_OPS_MAX
        && 4 * REWRAPPED_AT_ONCE + 16 <= cinnabar_kv_api::limits::BATCH_CONDITIONS_MAX
);

// === Keys that the authority makes ===

/// Time for which a key pair waits for its certificate, in ms.
pub const REQUEST_MS: u64 = 7 * 24 * 3600 * 1000;
/// Key pairs of a zone that wait for a new certificate. Each stored certificate may have one more.
pub const ZONE_REQUESTS_MAX: usize = 100;
/// Bytes of all names of a request.
pub const REQUEST_NAMES_BYTES_MAX: usize = 12 * 1024;
/// Expired records of each of the three kinds that are deleted in one log entry.
pub const REQUESTS_ENDED_AT_ONCE: usize = 100;
/// Attempts at the ACME CA that one process runs at once; each zone has at most one.
pub const ACME_ATTEMPTS_MAX: usize = 8;
/// Attempts that a zone may start in a row, at one process.
pub const ACME_ZONE_BURST: u32 = 30;
/// Time after which a zone may start one more, in ms.
pub const ACME_ZONE_INTERVAL_MS: u64 = 2 * 60 * 1000;
/// A failed attempt counts as this many of its zone's attempts.
pub const ACME_FAILURE_WEIGHT: u32 = 5;
/// Attempts for owners' requests that all zones together may start in a row, at one process. Only renewals of
/// the CA's own certificates do not count.
pub const ACME_REQUESTED_BURST: u32 = 60;
/// Time after which one more of them may start, in ms.
pub const ACME_REQUESTED_INTERVAL_MS: u64 = 90 * 1000;
/// Age from which an account that the CA refuses is replaced, in ms.
pub const ACME_ACCOUNT_MS_MIN: u64 = 3600 * 1000;
/// Maximum duration of one attempt.
pub const ACME_ATTEMPT_MAX: Duration = Duration::from_secs(5 * 60);
/// Time after which an attempt counts as lost with its process, and its challenges expire, in ms.
pub const ACME_LEASE_MS: u64 = 6 * 60 * 1000;
/// Maximum duration of one request to the CA.
pub const ACME_REQUEST_MAX: Duration = Duration::from_secs(15);
/// Bytes of the headers of an answer of the CA, and of its body.
pub const ACME_ANSWER_BYTES_MAX: usize = 128 * 1024;
/// First pause between two polls of the CA; it doubles with each further one.
pub const ACME_POLL_FIRST: Duration = Duration::from_millis(250);
/// Longest pause between two polls.
pub const ACME_POLL_MAX: Duration = Duration::from_secs(5);
/// Wait for a challenge to reach machines that do not report to this process: more than the time between two reports.
pub const ACME_UNREPORTED_WAIT: Duration = Duration::from_secs(12);
/// Longest wait for a challenge to reach all machines.
pub const ACME_ARRIVAL_MAX: Duration = Duration::from_secs(30);
/// Default pause after the first failed attempt, in ms; it doubles with each further one.
pub const ACME_RETRY_MS_DEFAULT: u64 = 5 * 60 * 1000;
/// Shortest pause that an operator may set, in ms.
pub const ACME_RETRY_MS_MIN: u64 = 1000;
/// Longest pause between two attempts, in ms.
pub const ACME_RETRY_MS_MAX: u64 = 6 * 3600 * 1000;
const _: () = assert!(ACME_ATTEMPT_MAX.as_secs() * 1000 < ACME_LEASE_MS && ACME_LEASE_MS < ACME_RETRY_MS_MAX);
const _: () = assert!(4 * REQUESTS_ENDED_AT_ONCE <= cinnabar_kv_api::limits::BATCH_OPS_MAX);

// === Replaced certificates ===

/// Time for which a replaced certificate can be restored, in ms.
pub const UNDO_MS: u64 = 7 * 24 * 3600 * 1000;
/// The number of replaced certificates that a zone may keep is its limit of keys divided by this number: they add a
/// quarter to the keys that it may store.
pub const KEYS_PER_UNDO: u32 = 4;
/// Replaced certificates that any zone may keep, however low its limit of keys is.
pub const ZONE_UNDO_MIN: u32 = 10;
/// Replaced certificates that are deleted in one log entry.
pub const UNDO_ENDED_AT_ONCE: usize = 200;
/// Former keys that a zone may have for each key of its limit.
pub const FORMER_PER_KEY: u32 = 4;
/// Former keys that every zone may have.
pub const ZONE_FORMER_MIN: u32 = 200;
/// Shortest time for which a former certificate stays on record, in ms: its key may return with a renewal.
pub const FORMER_MS_MIN: u64 = 7 * 24 * 3600 * 1000;
/// Time for which a former request or secret stays on record, in ms: the longest life of a public certificate.
pub const FORMER_UNDATED_MS: u64 = 398 * 24 * 3600 * 1000;
/// Records of former certificates that one write changes. Half of the write is left for other records.
pub const FORMER_AT_ONCE: usize =
    cinnabar_kv_api::limits::BATCH_BYTES_MAX / cinnabar_authority_api::limits::RECORD_BYTES_MAX / 2;
/// Maximum number of steps of a comparison of policies; a policy that needs more counts as wider.
pub const COMPARISON_STEPS_MAX: usize = 4096;
/// Steps that it costs to compare with a limit of one more certificate, before any search.
pub const COMPARISON_STEPS_PER_LIMIT: usize = 16;
/// Number of `keygroup/` records that a zone can have.
pub const KEY_GROUPS: u32 = 4096;

// === Canaries ===

/// Time between two checks of the canaries, in ms.
pub const CANARY_POLL_INTERVAL_MS: u64 = 5_000;
/// Time to the next check after one that failed, in ms.
pub const CANARY_AGAIN_MS: u64 = 60_000;
/// Validity of a canary's certificate, in seconds: 90 days.
pub const CANARY_VALID_S: u64 = 90 * 24 * 3600;
/// Remaining validity at which a canary is replaced, in seconds: 30 days.
pub const CANARY_RENEWED_S: u64 = 30 * 24 * 3600;
/// Lead in keys that a policy needs to take the profile of another, in percent. Without it, each upload could do so.
pub const CANARY_LEAD_PERCENT: usize = 25;
/// Most data centers that are named as the worst of a profile.
pub const CANARY_WORST_MAX: usize = 3;

// === Expiring certificates ===

/// A certificate expires soon when less than a quarter of its validity is left; this is the divisor.
pub const RENEWAL_DUE_PART: u64 = 4;
/// Longest remaining validity of a certificate that expires soon, in seconds.
pub const RENEWAL_DUE_S_MAX: u64 = 14 * 24 * 3600;
/// Longest period that a list of expiring certificates covers, in days.
pub const EXPIRING_DAYS_MAX: u64 = 3_660;

// === Connections ===

/// Limits of the port for machines and operators, for an inventory with `machines` machines. Each machine has one
/// connection, and a connection that it lost stays open here for some seconds, so there is room for two.
/// `handshakes_per_source` limits the unfinished handshakes of one source address; 0 means no limit.
pub fn machines_port(machines: usize, handshakes_per_source: usize) -> AcceptorLimits {
    let mut limits = AcceptorLimits::default();
    limits.connections.others_max = limits.connections.others_max.max(2 * machines);
    limits.handshakes_per_source_max = if handshakes_per_source == 0 { usize::MAX } else { handshakes_per_source };
    limits
}

/// Open connections of customers that have not sent a ClientHello. Here and below, a newer connection replaces the
/// oldest.
pub const SILENT_CONNECTIONS_MAX: usize = 256;
/// Open connections of customers that have sent one and have not authenticated yet.
pub const NEW_CONNECTIONS_MAX: usize = 1024;
/// Default limit of each of these for one source address; several customers may share one.
pub const NEW_PER_SOURCE_MAX: usize = 128;
/// Open connections of customers that have authenticated.
pub const AUTHENTICATED_CONNECTIONS_MAX: usize = 1024;
/// The same for one zone or operator.
pub const AUTHENTICATED_PER_CLIENT_MAX: usize = 128;
/// Connections that had to make room and are finishing their requests.
pub const ENDING_CONNECTIONS_MAX: usize = 256;
/// The same for one client.
pub const ENDING_PER_CLIENT_MAX: usize = 64;
/// Requests that one connection may have in progress at the same time.
pub const STREAMS_MAX: u32 = 32;
/// Largest headers of a request, in bytes.
pub const HEADER_BYTES_MAX: u32 = 16 * 1024;
/// Longest time for the headers of a request to arrive, in seconds; also the longest idle time between two requests
/// (HTTP/1.1).
pub const HEADER_TIMEOUT_S: u64 = 10;
/// Maximum age of a customer's connection, in seconds; then the client is asked to close it. An idle connection ends at
/// once.
pub const CONNECTION_LIFE_S_MAX: u64 = 300;
/// Maximum age of a machine's or an operator's connection, in seconds: far shorter than the validity of its
/// certificate, which is checked at each request.
pub const MEMBER_CONNECTION_LIFE_S_MAX: u64 = 3600;
/// Longest time until a connection without any request must end after it was asked to, in seconds.
pub const SILENT_END_S_MAX: u64 = 1;
/// The same for a connection that has sent requests.
pub const CONNECTION_END_S_MAX: u64 = 15;

/// Interval at which the authority checks its own certificate; it then also repeats a failed renewal.
pub const OWN_CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(600);
/// Machines whose attribute keys are made at the same time. However many machines request keys, some calls stay free
/// for the policy keys of a rotation.
pub const ISSUED_AT_ONCE: usize = 8;
const _: () = assert!(ISSUED_AT_ONCE < ISSUER_CALLS_MAX);
/// Processes whose reports about trusted CAs are kept: every machine, and as many others.
pub const TRUST_REPORTS_MAX: usize = 2 * MACHINES_MAX;
/// Time after its last report for which a process counts as live; also the longest time that a process may need to
/// report to a new authority.
pub const TRUST_REPORT_LIVE: Duration = Duration::from_secs(60);
/// The same for a replica: one that misses the end of the old CA needs a new certificate by hand.
pub const REPLICA_REPORT_LIVE: Duration = Duration::from_secs(3600);
const _: () = assert!(TRUST_REPORT_LIVE.as_secs() < REPLICA_REPORT_LIVE.as_secs());
/// Processes that are asked in one second to renew their certificates with the new CA: in an hour, fewer than the
/// issuer's default limit of renewals.
pub const CA_RENEWALS_PER_S_MAX: u32 = 5;
/// Shortest time between two renewals of one identity's certificate.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Default number of certificates on one page of a list.
pub const PAGE_LEN_DEFAULT: u32 = 20;

// === Console ===

/// Lifetime of an operator's session.
pub const OPERATOR_SESSION_LIFE: Duration = Duration::from_secs(15 * 60);
/// Lifetime of a customer's session.
pub const CUSTOMER_SESSION_LIFE: Duration = Duration::from_secs(8 * 3600);
/// Lifetime of a sign-in link.
pub const LINK_LIFE: Duration = Duration::from_secs(120);
/// Sessions and links of all customers; operators have as many.
pub const SESSIONS_MAX: usize = 4_096;
/// The same for one zone or operator.
pub const SESSIONS_PER_CLIENT_MAX: usize = 32;
/// New sessions and links between two searches of a large table for those that have ended.
pub const SESSIONS_PER_SWEEP: usize = 64;
/// Streams of events of all customers; operators have as many.
pub const EVENT_STREAMS_MAX: usize = 256;
/// The same for one zone or operator.
pub const EVENT_STREAMS_PER_CLIENT_MAX: usize = 16;
/// The same for one session. Over HTTP/1.1, a browser has six connections for all its tabs.
pub const EVENT_STREAMS_PER_SESSION_MAX: usize = 4;
// Streams leave room for ordinary calls: on their connection, and among the connections.
const _: () = assert!(EVENT_STREAMS_PER_CLIENT_MAX <= STREAMS_MAX as usize / 2);
const _: () = assert!(2 * EVENT_STREAMS_MAX <= AUTHENTICATED_CONNECTIONS_MAX / 2);
/// Interval at which a stream of events checks its session and the records.
pub const EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of these intervals between two events for measurements.
pub const MEASUREMENT_INTERVALS: u32 = 5;
/// Longest wait for a voter's status.
pub const VOTER_STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the voters' answers are used again.
pub const VOTER_STATUS_AGE_MAX: Duration = Duration::from_secs(2);
/// Machines on one page of the list of nodes; also the largest number of relays in it.
pub const NODES_PAGE: usize = 1_000;
/// Number of round trips after which a page ends with the current data center.
pub const ROUND_TRIPS_PAGE: usize = 10_000;

// === Exposed keys ===

/// Names of keys and hosts on one page of the list of keys that may be known: some megabytes.
pub const EXPOSED_PAGE_NAMES: usize = 10_000;
// === Webhook ===

/// Largest message, in bytes.
pub const WEBHOOK_BYTES_MAX: usize = 64 * 1024;
/// Largest headers of an answer, in bytes.
pub const WEBHOOK_ANSWER_BYTES_MAX: usize = 16 * 1024;
/// Largest file that the webhook's configuration names, in bytes.
pub const WEBHOOK_FILE_BYTES_MAX: usize = 1024 * 1024;
/// Highest number of attempts for one message that an operator may set.
pub const WEBHOOK_ATTEMPTS_MAX: u32 = 20;
/// Default number of attempts for one message.
pub const WEBHOOK_ATTEMPTS_DEFAULT: u32 = 5;
/// Maximum duration of one attempt.
pub const WEBHOOK_ATTEMPT_MAX: Duration = Duration::from_secs(10);
/// Pause after the first failed attempt; it doubles with each further one.
pub const WEBHOOK_PAUSE_FIRST: Duration = Duration::from_secs(2);
/// Longest pause between two attempts.
pub const WEBHOOK_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Shortest time between two messages that an operator may set.
pub const WEBHOOK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Default time between two messages, in ms.
pub const WEBHOOK_INTERVAL_MS_DEFAULT: u64 = 60_000;

// === New machines ===

/// Maximum number of upstreams that a new machine gets: as many as its configuration accepts.
pub const UPSTREAMS_MAX: usize = 16;

// === Restored stores and missing records ===

/// Records that were deleted or replaced in the store by someone else and are restored in one pass; the audit log names
/// all of them.
pub const HEALED_AT_ONCE: usize = 200;
/// Tokens that are ended in one write after a restore.
pub const TOKENS_AT_ONCE: usize = 200;
/// Machines whose records are written back in one write after a restore.
pub const MACHINES_AT_ONCE: usize = 50;
/// Maximum number of lost changes in the answer to a restore.
pub const LOST_MAX: usize = 1_000;
/// Largest file with what is known about the store, in bytes: as many revoked certificates as the store accepts,
/// and more than 100,000 revoked machines, with the longest names.
pub const STORE_FILE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of machines in an inventory.
pub const MACHINES_MAX: usize = 200_000;

#[cfg(test)]
mod tests {
    use super::*;
    use MACHINES_MAX;

    #[test]
    fn every_machine_of_the_largest_inventory_has_a_connection() {
        let limits = machines_port(MACHINES_MAX, 512);
        assert!(limits.connections.others_max > MACHINES_MAX, "{limits:?}");
        assert_eq!(limits.handshakes_per_source_max, 512);
        assert!(machines_port(3, 0).handshakes_per_source_max >= limits.handshakes_max, "0 is no bound");
    }
}
