//! All limits of the edge node. Names end with the unit.

use std::time::Duration;

// === record index ===

/// Verified certificates in memory; each has its chain, about 4 KiB.
pub const CERTS_CACHED_MAX: usize = 16 * 1024;
/// Verified names in memory.
pub const NAMES_CACHED_MAX: usize = 64 * 1024;
/// Maximum number of notices of changed certificates that are kept for a slow reader.
pub const NOTICES_QUEUED_MAX: usize = 1024;
/// Replaced certificates that are kept for handshakes that have already sent them to the client.
pub const CERTS_SHOWN_MAX: usize = 1024;
/// Time for which a replaced certificate is kept: the maximum time of a handshake.
pub const CERT_SHOWN: Duration = Duration::from_secs(10);
/// Time after the signature of a restore at which every machine serves the restored certificates. By then each has the
/// restored store.
pub const RESTORE_OVERLAP: Duration = Duration::from_secs(60);
/// Policies whose holders are cached.
pub const HOLDERS_CACHED_MAX: usize = 4 * 1024;
/// Refused keys that are stored across a restart. Above this number no record is used: somebody is rewriting the store.
pub const REFUSED_MAX: usize = 4 * 1024;
/// Zones that may be throttled at once.
pub const THROTTLES_MAX: usize = 1024;
/// Log entries whose changes are applied together.
pub const CHANGES_AT_ONCE: usize = 256;
/// Records from the reading at the start that are verified together, between two looks at new changes.
pub const VERIFIED_AT_ONCE: usize = 512;
/// Records in one share of the work when the whole copy is read.
pub const READ_AT_ONCE: usize = 256;
/// Threads that read the whole copy; the node may be serving meanwhile.
pub const READERS_MAX: usize = 4;
/// Maximum age of fresh heads and checkpoints, in milliseconds: 30 heads, 300 heartbeats.
pub const FRESH_MS: u64 = 5 * 60 * 1000;

// === keyring ===

/// Decrypted policy keys in memory; 32 bytes each.
pub const POLICY_KEYS_MAX: usize = 16 * 1024;
/// Parsed customers' keys in memory: about 8 KiB for RSA-2048, 1 KiB for P-256.
pub const CUSTOMER_KEYS_MAX: usize = 16 * 1024;
/// Requests for the decryption of a policy key, waiting or in progress; a decryption takes a few milliseconds.
pub const DECRYPTIONS_WAITING_MAX: usize = 1024;
/// Minimum time between two searches for policies that this machine can open. A request opens the policy that it needs
/// without such a search.
pub const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Requests for the unwrapping and parsing of a customer's key, waiting or in progress; an RSA key takes about a
/// millisecond.
pub const KEYS_WAITING_MAX: usize = 1024;

// === canaries ===

/// Average time between two probes of a profile.
pub const CANARY_INTERVAL: Duration = Duration::from_secs(60);
/// Largest difference from this average, in both directions.
pub const CANARY_JITTER: Duration = Duration::from_secs(15);
/// Time between two look-ups of a profile without a canary, and the shortest wait before the first probe of a canary.
pub const CANARY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Machines spread their first probes of a canary over a period of at most [`CANARY_INTERVAL`]. This is its length per
/// machine of the system.
pub const CANARY_SPREAD_PER_MACHINE: Duration = Duration::from_millis(20);
/// Time after which a probe fails, even if the signer does not keep the request's own deadline.
pub const CANARY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two writes of the counts. A crash loses the counts since the last one.
pub const CANARY_SAVE_INTERVAL: Duration = Duration::from_secs(600);

// === configuration ===

/// Users in one list of allowed users.
pub const UIDS_MAX: usize = 64;
/// Maximum deadline in the configuration: TLS clients give up after about this time.
pub const DEADLINE_MS_MAX: u64 = 10_000;

// === identity ===

/// Maximum size of a file with pins, certificates, keys or the sealing key, in bytes.
pub const IDENTITY_FILE_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of the file with the attribute keys, in bytes: the largest sealed secret, and space for its recipient.
pub const KEY_FILE_BYTES_MAX: usize = cinnabar_abe::limits::SEALED_SECRET_BYTES_MAX + 4096;
/// Maximum time between two checks of keys and certificate.
pub const IDENTITY_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// First pause after the authority did not answer.
pub const IDENTITY_PAUSE_FIRST: Duration = Duration::from_millis(500);
/// Maximum pause after the authority did not answer.
pub const IDENTITY_PAUSE_MAX: Duration = Duration::from_secs(30);
const _: () = assert!(IDENTITY_PAUSE_MAX.as_millis() < IDENTITY_POLL_INTERVAL.as_millis());
/// Machines that can already open policies spread their requests for new attribute keys over a period. This is its
/// length per machine of the system: an authority with one core makes the two keys of a machine in about this time.
pub const KEYS_SPREAD_PER_MACHINE: Duration = Duration::from_millis(20);
/// Maximum length of this period.
pub const KEYS_SPREAD_MAX: Duration = Duration::from_secs(600);
/// Time after which keys are requested again while the records are unchanged: the authority would return the same keys.
pub const KEYS_AGAIN: Duration = Duration::from_secs(600);

// === Signatures ===

/// RSA signatures that may wait, per core, in each of the two lanes: a tenth of a second of work.
pub const RSA_QUEUE_PER_CORE: usize = 256;
/// Elliptic-curve signatures that may wait, per core, in each of the two lanes: a tenth of a second of work.
pub const EC_QUEUE_PER_CORE: usize = 4096;
/// Signatures of one zone in a lane. They leave half of a stream's open requests to other zones.
pub const ZONE_QUEUE_MAX: usize = cinnabar_edge_api::limits::STREAM_OPEN_MAX / 2;
/// Work of one zone in a lane, as a multiple of a lane full of the cheapest signatures: 16 of RSA-8192 per core.
pub const ZONE_BACKLOG_LANES: u64 = 4;
/// While both lanes have requests, local ones get this many times as much of the workers' time as those of peers.
pub const LOCAL_WEIGHT: i64 = 4;
/// Maximum number of cores for the size of queues and the number of workers.
pub const SIGNER_CORES_MAX: usize = 64;

// === Rates of requests ===

/// Signatures per second for one peer.
pub const PEER_PER_SECOND: u32 = 20_000;
/// Signatures per second for one zone, for all peers together.
pub const ZONE_PER_SECOND: u32 = 40_000;
/// Signatures per second with one key, for all peers together.
pub const KEY_PER_SECOND: u32 = 20_000;
/// A peer's share in a zone is the rate of one key divided by this number. Above its share, a peer cannot use the
/// reserves of the zone and its keys.
pub const PEER_SHARES: u32 = 8;
/// Peers, zones or keys with their own count; all others share one count.
pub const COUNTED_MAX: usize = 16_384;

// === The router ===

/// Maximum time for a signature by another machine, all attempts together.
pub const ROUTE_DEADLINE: Duration = Duration::from_secs(3);
/// Maximum time for one attempt.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of attempts for one request.
pub const ROUTE_ATTEMPTS_MAX: usize = 3;
/// Connections to one machine.
pub const CONNECTIONS_PER_MACHINE: usize = 2;
/// Number of open requests on a connection at which the next connection is used as well.
pub const CONNECTION_LOADED: usize = 256;
/// Machines of one data center to which this node sends requests while they can be reached. Each node chooses its own.
pub const TARGETS_PER_DATA_CENTER: usize = 2;
/// Machines of one data center that are probed while some of them cannot be reached.
pub const TARGETS_PROBED_MAX: usize = 4 * TARGETS_PER_DATA_CENTER;
/// Nearest data centers to which connections are made in advance; to the others they are made on demand.
pub const NEAR_DATA_CENTERS: usize = 16;
/// Connected machines in total. A new one replaces the one that has had no request for the longest time.
pub const TARGETS_MAX: usize = 1024;
/// Time without a request after which the connections to a data center that is not near are closed.
pub const TARGET_IDLE: Duration = Duration::from_secs(300);
/// Data centers without a connection whose round trip is measured with each round of probes.
pub const SURVEYED_AT_ONCE: usize = 8;
/// Time between two measurements of a data center without a connection.
pub const SURVEY_INTERVAL: Duration = Duration::from_secs(600);
/// The same after a failed measurement.
pub const SURVEY_AGAIN: Duration = Duration::from_secs(30);
/// Minimum time of an attempt, in round trips: silence for a shorter time does not show that a peer has failed.
pub const ATTEMPT_ROUND_TRIPS: u32 = 2;
/// The same over a new connection: TCP, TLS, the stream, the request, and two in reserve.
pub const COLD_ROUND_TRIPS: u32 = 6;
/// Maximum time that is subtracted from a peer's budget for the round trip. It is shorter than the time that the client
/// waits after the budget has ended, so that silence always ends with our time-out.
pub const WAY_MAX: Duration = Duration::from_millis(200);
/// Retries that each request adds to the retry budget.
pub const RETRY_SHARE: f64 = 0.2;
/// Approximate time for which a request counts for the retry budget.
pub const RETRY_WINDOW: Duration = Duration::from_secs(10);
/// Retries that are always allowed in that time, even after few requests.
pub const RETRIES_MIN: f64 = 100.0;
/// Average time between two probes of a connection; the actual time is random, up to a quarter longer or shorter.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum wait for the answer to a probe, including the simulated distance.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);
/// Number of failed probes in a row after which a machine counts as unreachable.
pub const PROBE_FAILURES: u32 = 2;
/// Number of failed requests in a row after which a machine is ejected.
pub const EJECT_AFTER: u32 = 5;
/// Duration of the first ejection.
pub const EJECT_FIRST: Duration = Duration::from_secs(5);
/// Maximum duration of an ejection; each further one is twice as long.
pub const EJECT_MAX: Duration = Duration::from_secs(120);
/// Weight of a new sample of the round trip.
pub const EWMA_WEIGHT: f64 = 0.6;
/// Time in which the effect of a slow request on the order of data centers falls to a third.
pub const PEAK_FADES: Duration = Duration::from_secs(5);
/// Relative change of its time at which a data center moves in the order.
pub const MOVES_BY_SHARE: f64 = 0.1;
/// Absolute change at which it moves, in microseconds.
pub const MOVES_BY_US: f64 = 5_000.0;

const _: () = assert!(ATTEMPT_TIMEOUT.as_millis() <= ROUTE_DEADLINE.as_millis());
// All near data centers fit twice, even if the maximum number of machines is probed in each.
const _: () = assert!(2 * NEAR_DATA_CENTERS * TARGETS_PROBED_MAX < TARGETS_MAX);
const _: () = assert!(PROBE_TIMEOUT.as_millis() > cinnabar_edge_api::limits::DISTANCE_MAX.as_millis());

// === Keys of session tickets ===

/// Time for which a key encrypts, in milliseconds. It decrypts for the same time again.
pub const TICKET_HOUR_MS: u64 = 3_600_000;
/// Time before its hour at which a key is created, in milliseconds, so that all siblings have it when the hour begins.
pub const TICKET_AHEAD_MS: u64 = 5 * 60 * 1000;
/// Keys that are kept for each of the previous, the current and the next hour.
pub const TICKET_KEYS_PER_HOUR_MAX: usize = cinnabar_edge_api::limits::TICKET_KEYS_MAX / 3;
/// Interval at which a node with siblings checks whether one was revoked or has left.
pub const ROSTER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum time between two requests for a sibling's keys, and the first step of the pause after a change.
pub const TICKET_FETCH_PAUSE_FIRST: Duration = Duration::from_millis(100);
/// Last step of this pause while nothing changes.
pub const TICKET_FETCH_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum time for such a request, including the handshake.
pub const TICKET_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

// === Pods and hedged requests ===

/// Machines in a pod.
pub const POD_MACHINES_MAX: usize = 32;
/// Number of data centers from which pods are the default.
pub const PODS_FROM_DATA_CENTERS: usize = 50;
/// Machines of a pod that connect to one data center.
pub const OWNERS_PER_DATA_CENTER: usize = 2;
/// An owner whose last probe took longer than this gets no requests.
pub const OWNER_SLOW: Duration = Duration::from_millis(250);
/// Time for the way to an owner and for its checks, and again for the way back.
pub const OWNER_MARGIN: Duration = Duration::from_millis(100);
/// Requests per second that an owner relays for one machine. A machine that needs more connects directly.
pub const RELAYS_PER_SECOND: u32 = 500;
/// Open requests that an owner relays for one machine.
pub const RELAYS_OPEN_PER_MACHINE_MAX: usize = 96;
/// The same for all machines together.
pub const RELAYS_OPEN_MAX: usize = POD_MACHINES_MAX * RELAYS_OPEN_PER_MACHINE_MAX;
/// Time without a request after which direct connections to a data center with usable owners are closed.
pub const DIRECT_IDLE: Duration = Duration::from_secs(5);
/// Requests for each hedge: a budget of 2 %.
pub const REQUESTS_PER_HEDGE: u32 = 50;
/// Unused hedges that are saved.
pub const HEDGES_SAVED_MAX: u32 = 20;
/// Percentile of a data center's durations after which a request is hedged.
pub const HEDGE_PERCENTILE: usize = 95;
/// Recent durations that are kept for each data center.
pub const HEDGE_SAMPLES_MAX: usize = 200;
/// Number of new durations after which the percentile is computed; also the fewest that have one.
pub const HEDGE_SAMPLES_STEP: usize = 20;

// A whole pod leaves its owner a part of the owner's share at a holder.
const _: () = assert!(POD_MACHINES_MAX * (RELAYS_PER_SECOND as usize) < PEER_PER_SECOND as usize);
const _: () = assert!(RELAYS_OPEN_MAX < PEER_REQUESTS_OPEN_MAX);
const _: () = assert!(OWNER_MARGIN.as_millis() <= WAY_MAX.as_millis());

// === Customers' key servers ===

/// Machines of one data center that connect to the key servers of one zone, for each policy.
pub const DIALERS_PER_DATA_CENTER: usize = 2;
/// Pairs of zone and policy for which these machines are cached.
pub const DIALERS_CACHED_MAX: usize = 1024;
/// Key servers to which this machine is connected. A new one replaces the one that was not used for the longest time.
pub const LINKS_MAX: usize = 1024;
/// The same for one zone; more are refused.
pub const LINKS_PER_ZONE_MAX: usize = 32;
/// Connections to key servers.
pub const LINK_SOCKETS_MAX: usize = LINKS_MAX * cinnabar_authority_api::limits::KEY_SERVER_ADDRESSES_MAX;
/// Requests that wait for key servers; a new one ends the oldest. With those of a Keyless listener, they leave every
/// peer a quarter of its open requests.
pub const KEY_SERVER_OPEN_MAX: usize = PEER_REQUESTS_OPEN_MAX / 4;
/// The same for one zone; more are refused.
pub const KEY_SERVER_OPEN_PER_ZONE_MAX: usize = 256;
/// Time without a request after which the connections to a key server are closed.
pub const LINK_IDLE: Duration = Duration::from_secs(600);
/// Maximum time for name look-up, TCP and TLS together.
pub const LINK_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two pings of a connection.
pub const LINK_PING_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum wait for the answer to a ping.
pub const LINK_PING_TIMEOUT: Duration = Duration::from_secs(3);
/// First pause before an address that failed is dialed again.
pub const LINK_PAUSE_FIRST: Duration = Duration::from_millis(500);
/// Maximum of this pause.
pub const LINK_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Minimum wait for a signature before the next address is asked, too.
pub const LINK_NEXT_AFTER: Duration = Duration::from_millis(150);
/// The same in round trips.
pub const LINK_NEXT_ROUND_TRIPS: u32 = 2;
/// Time for which an address is asked last after it failed a request, or was slow.
pub const LINK_AVOID: Duration = Duration::from_secs(10);
/// Maximum length of the reason why an address is down, in characters.
pub const LINK_REASON_CHARS_MAX: usize = 200;
/// Look-ups of key servers' names that are in progress; each occupies a thread.
pub const LOOKUPS_MAX: usize = 128;
/// The same for one zone.
pub const LOOKUPS_PER_ZONE_MAX: usize = 2;
/// Pause before a look-up asks for a permit again.
pub const LOOKUP_WAIT: Duration = Duration::from_millis(20);
/// IP addresses of one name that are tried.
pub const RESOLVED_MAX: usize = 3;

// === The Keyless listener ===

/// Handshakes in progress. A new one above this number ends the oldest.
pub const LISTENER_HANDSHAKES_MAX: usize = 512;
/// The same for one address, or one user of the socket.
pub const SOURCE_HANDSHAKES_MAX: usize = 32;
/// New connections per second from all addresses.
pub const LISTENER_HANDSHAKES_PER_SECOND: u32 = 1000;
/// New connections per second from one address, or one user of the socket.
pub const SOURCE_HANDSHAKES_PER_SECOND: u32 = 100;
/// Maximum time of a handshake.
pub const LISTENER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections of clients. A new one above this number closes the one that has had no request for the longest time.
pub const LISTENER_CONNECTIONS_MAX: usize = 1024;
/// The same for one client.
pub const CLIENT_CONNECTIONS_MAX: usize = 128;
/// Unanswered requests of one connection, of 1 KiB each. Reading pauses at this number.
pub const LISTENER_CONNECTION_OPEN_MAX: u16 = 256;
/// Requests of all clients that wait for a signature.
pub const LISTENER_REQUESTS_OPEN_MAX: usize = 2048;
/// The same for one client.
pub const CLIENT_REQUESTS_OPEN_MAX: usize = 512;
/// Signatures per second for one client.
pub const CLIENT_PER_SECOND: u32 = 5000;
/// Time without a message after which a connection is closed.
pub const LISTENER_IDLE: Duration = Duration::from_secs(300);
/// Interval at which the listener's certificate and key are read again.
pub const LISTENER_RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// Zones with an index of SKIs in memory.
pub const ZONES_INDEXED_MAX: usize = 16 * 1024;
/// Certificates of one zone with the same key that a request tries.
pub const CERTS_PER_SKI_MAX: usize = 8;

// A holder counts a listener's requests together with those of the machine's visitors: these must keep their room.
const _: () = assert!(LISTENER_REQUESTS_OPEN_MAX + KEY_SERVER_OPEN_MAX < PEER_REQUESTS_OPEN_MAX);
const _: () =
    assert!(2 * LISTENER_REQUESTS_OPEN_MAX <= PEER_REQUESTS_OPEN_MAX && 4 * CLIENT_PER_SECOND <= PEER_PER_SECOND);

// === Simulated distance ===

/// Bytes in transit in one direction of a connection with a simulated distance.
pub const DISTANT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum size of one piece in transit, in bytes.
pub const DISTANT_PIECE_BYTES: usize = 64 * 1024;
/// Maximum size of the file with distances, in bytes.
pub const DISTANCE_FILE_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of data centers, and of addresses, in this file.
pub const DISTANCES_MAX: usize = 4096;

// === The servers ===

/// Open requests for signatures; this machine's services and its peers have this many each.
pub const REQUESTS_OPEN_MAX: usize = 65_536;
/// Requests of one peer, over all its connections, whose answers it has not read yet: a fifth of a second at
/// [`PEER_PER_SECOND`].
pub const PEER_REQUESTS_OPEN_MAX: usize = 4096;
/// Streams of one peer. A node has one on each of its connections; after a restart its old streams remain for a while.
pub const PEER_STREAMS_MAX: usize = 2 * CONNECTIONS_PER_MACHINE;
/// Requests of this machine's services that wait for signatures by other machines. A new request above this number ends
/// the oldest, so that a data center that does not answer does not block the others.
pub const REMOTE_OPEN_MAX: usize = 8192;
/// The same for one zone.
pub const REMOTE_OPEN_PER_ZONE_MAX: usize = REMOTE_OPEN_MAX / 2;
/// Streams of one user of this machine.
pub const LOCAL_STREAMS_PER_USER_MAX: usize = 128;
/// Streams of all services of this machine: every allowed user has its share.
pub const LOCAL_STREAMS_MAX: usize = UIDS_MAX * LOCAL_STREAMS_PER_USER_MAX;
/// Connections of peers. A small data center that is the only holder of a key has a connection from every node of a
/// large system. A new connection above this number closes the one that has requested no signature for the longest
/// time.
pub const PEER_CONNECTIONS_MAX: usize = 16_384;
/// Additional connections that were replaced and are not closed yet.
pub const PEER_CONNECTIONS_ENDING_MAX: usize = 256;
/// Streams of all peers.
pub const STREAMS_MAX: usize = 65_536;
/// Connections to the local socket of one user that the configuration does not list.
pub const LOCAL_CONNECTIONS_PER_USER_MAX: usize = 128;
/// Connections to the local socket of users that the configuration does not list.
pub const LOCAL_CONNECTIONS_MAX: usize = 1024;
/// Default of `local.connections_per_user_max`, for each user in the two lists.
pub const LISTED_CONNECTIONS_PER_USER_DEFAULT: u32 = 4096;
/// Connections of one user above a limit that wait to get the reason; further ones are closed without it.
pub const REFUSED_CONNECTIONS_PER_USER_MAX: usize = 16;
/// The same for all users.
pub const REFUSED_CONNECTIONS_MAX: usize = 256;
/// Longest wait for a local connection's first byte, and for the rest of a request of the plain protocol.
pub const LOCAL_REQUEST_WAIT_MAX: Duration = Duration::from_secs(5);
/// Open requests at which a plain connection is no longer read. Those that wait for other machines leave room.
pub const PLAIN_OPEN_MAX: usize = REMOTE_OPEN_MAX + 4096;
/// Unsent bytes at which a plain connection is no longer read.
pub const PLAIN_UNSENT_BYTES: usize = 32 * 1024;
/// Size of each buffer of a quiet plain connection.
pub const PLAIN_BUFFER_BYTES: usize = 2048;
/// Requests of a plain connection after which other tasks run.
pub const PLAIN_TURN_REQUESTS: usize = 8;
/// Names in a page of certificates.
pub const LIST_NAMES_MAX: usize = 512;
/// Bytes after which a page of certificates takes no further name. With that name's chains, it fits into a message.
pub const LIST_BYTES: usize = 128 * 1024;
/// Answers that are queued for a stream's transport.
pub const ANSWERS_QUEUED_MAX: usize = 256;
/// Maximum time that an answer waits for space in this queue; later nobody needs it. The stream of a caller that does
/// not read is closed.
pub const ANSWER_WAIT_MAX: Duration = Duration::from_secs(3);
/// Maximum wait for the last answers of a stream at a shutdown.
pub const DRAIN_GRACE: Duration = Duration::from_millis(100);
/// Interval at which an open stream checks whether its peer was revoked.
pub const REVOKED_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Rejections per second that are logged for one peer; `cinnabar_sign_total` counts all of them.
pub const REJECTIONS_LOGGED_PER_SECOND: u32 = 10;
/// Warnings per second about a zone that has reached its limit of signatures.
pub const ZONE_WARNINGS_PER_SECOND: u32 = 1;

const _: () = assert!(LOCAL_CONNECTIONS_PER_USER_MAX < LOCAL_CONNECTIONS_MAX);
const _: () = assert!(PEER_REQUESTS_OPEN_MAX < REQUESTS_OPEN_MAX && PEER_STREAMS_MAX < STREAMS_MAX);

// === the process ===

/// Longest time for which a starting node waits for the store's newest entries. It is well within the 5 s for which
/// servers wait through a restart.
pub const STARTUP_CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// Interval at which a starting node checks whether it may sign. It is short because visitors are waiting.
pub const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which gauges and the status are updated.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
