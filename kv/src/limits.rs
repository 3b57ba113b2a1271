//! Every limit of this crate that is not part of the contract; units last. Relations are asserted at the end.

use cinnabar_kv_api::limits::{
    FRAME_BYTES_MAX, FRAME_BYTES_TARGET, KEY_BYTES_MAX, PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX, VOTERS_MAX,
};
use cinnabar_runtime::MemberLimits;

/// Size after which a log segment is closed and the next one begins.
pub const SEGMENT_BYTES: u64 = 32 * 1024 * 1024;
/// Bytes of the newest entries that the log keeps in memory, so that replication seldom reads the disk.
pub const LOG_CACHE_BYTES: usize = 16 * 1024 * 1024;
/// Both values for a simulated host: even a short history then has many segments, and reads its log from disk.
pub const SIMULATED_LOG_BYTES: (u64, usize) = (16 * 1024, 16 * 1024);
/// Bytes of changes that a simulated host keeps for watches, and of frames for its downstreams.
pub const SIMULATED_RING_BYTES: usize = 64 * 1024;
/// Bytes of log above which an empty replica takes a snapshot, which costs a third of applying the entries.
pub const REPLAYED_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Entries between two positions in the log's index in memory.
pub const LOG_INDEX_INTERVAL: u64 = 64;
/// Jobs waiting for the log's thread.
pub const LOG_JOBS_MAX: usize = 8192;
/// Bytes of log entries that are kept below the applied index for replicas that fall behind.
pub const LOG_KEEP_BYTES_DEFAULT: u64 = 256 * 1024 * 1024;
/// The log is limited to the live bytes divided by this, whatever is configured: otherwise it could fill half of a
/// node's directory, for nodes that a snapshot brings up to date almost as fast.
pub const LOG_KEEP_PART: u64 = 4;
/// Bytes of log that are kept even if there are few live bytes, unless less is configured.
pub const LOG_KEEP_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Additional bytes of log that are kept for nodes that are taking a snapshot, and need the entries after it.
pub const LOG_HELD_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// Longest time for which one snapshot keeps them, in milliseconds. It is also the greatest age of a snapshot file.
pub const LOG_HELD_MS_MAX: u64 = 2 * 60 * 60 * 1000;
/// Time for which they are kept after the last byte of a snapshot was sent, in milliseconds: the node is installing it.
pub const LOG_HELD_AFTER_MS: u64 = 5 * 60 * 1000;
/// Interval between two checks for log entries to purge, in milliseconds.
pub const PURGE_INTERVAL_MS: u64 = 1_000;

/// Entries applied as one range, with one state hash.
pub const RANGE_ENTRIES_MAX: usize = 256;
/// Bytes of a stored key: the internal keys of a namespace contain a client's key.
pub const STORED_KEY_BYTES_MAX: usize = KEY_BYTES_MAX + 32;
/// Largest value that a table has next to its key, in bytes. Longer ones are in value files. Part of the state hash.
pub const INLINE_BYTES_MAX: usize = 512;
/// Size at which a block of a table is closed, in bytes. A read checks one whole block.
pub const BLOCK_BYTES: usize = 176;
/// Bytes of blocks for which a table keeps one key in memory.
pub const FENCE_BYTES: usize = 16 * 1024;
/// Bytes of blocks at which a table is closed. It is built in memory.
pub const TABLE_BYTES: usize = 4 * 1024 * 1024;
/// The same for a simulated host: even a short history then has merges of many steps.
pub const SIMULATED_TABLE_BYTES: usize = 1024;
/// Size that a smaller run counts as when merges are planned, in bytes.
pub const RUN_BYTES_MIN: usize = 8 * 1024;
/// Keys whose lookups wait for the memory together.
pub const PREFETCHED_KEYS: usize = 32;
/// Runs on disk above which flushes wait for merges.
pub const RUNS_MAX: usize = 48;
/// Tables on disk at which namespaces get no more values. The manifest has room for at least a quarter more.
pub const TABLES_MAX: usize = 8192;
/// Bytes that may be written in a second while runs are merged for the sake of readers.
pub const CALM_BYTES_MAX: u64 = 128 * 1024;
/// Smallest size at which a value file is closed and the next one begins, in bytes.
pub const VALUE_FILE_BYTES_MIN: u32 = 16 * 1024 * 1024;
/// The same for a simulated host: even a short history then has many files, and cleans them.
pub const SIMULATED_VALUE_FILE_BYTES: u32 = 2 * 1024;
/// In a larger store, a value file is closed at the size of all files divided by this.
pub const VALUE_FILE_PART: u64 = 128;
/// Size at which a value file is always closed, in bytes.
pub const VALUE_FILE_BYTES_MAX: u32 = 1024 * 1024 * 1024;
/// Value files of one state, enough for 3 TiB. Each is open all the time, and has 12 bytes in the manifest.
pub const VALUE_FILES_MAX: usize = 4096;
/// Bytes of values that are collected for one write to a value file.
pub const VALUE_BUFFER_BYTES: usize = 256 * 1024;
/// Bytes of replaced values above which value files are cleaned, in percent of their live bytes.
pub const WASTE_PERCENT_MAX: u64 = 40;
/// Replaced values that never start cleaning, as a number of the smallest files.
pub const WASTE_FILES: u64 = 4;
/// Bytes of a value file that are cleaned between two flushes, unless writes require more.
pub const CLEAN_STEP_BYTES: u32 = 2 * 1024 * 1024;
/// Bytes that are cleaned for each written byte while the files waste too much. The file that is cleaned then has more
/// than a quarter of waste, so cleaning frees more than writes add.
pub const CLEANED_PER_WRITTEN: usize = 4;
/// Bytes of applied records in memory at which they are written to the disk at once.
pub const FLUSH_BYTES: usize = 4 * 1024 * 1024;
/// Bytes of them above which `apply` waits.
pub const PENDING_BYTES_MAX: usize = 24 * 1024 * 1024;
/// Bytes of them that one `apply` may merge.
pub const MEMORY_MERGE_BYTES_MAX: usize = 1024 * 1024;
/// Keys that are read from the engine at once while all are read.
pub const ENGINE_PAGE_KEYS: usize = 512;
/// Bytes of disk for the fetched values of namespaces in cache mode.
pub const VALUE_CACHE_BYTES_DEFAULT: u64 = 1024 * 1024 * 1024;
/// Bytes of the cache of long values.
pub const CACHE_BYTES_DEFAULT: u64 = 512 * 1024 * 1024;
/// Items of an engine batch per round that frees the objects which the batch replaced. A round frees up to 512 objects;
/// an item is estimated to leave about four.
pub const ENGINE_ITEMS_PER_ROUND: usize = 64;
/// Time between two flushes of the state to the disk, in milliseconds.
pub const FLUSH_INTERVAL_MS: u64 = 1_000;

/// Keys of damaged records that a node keeps for repair. The scrub waits while there are this many.
pub const DAMAGED_KEYS_MAX: usize = 4096;
/// Those of them that are logged.
pub const DAMAGED_KEYS_LOGGED: usize = 16;
/// Damaged records that are requested from another node at once.
pub const REPAIR_RECORDS: usize = 32;
/// Longest wait for them, in milliseconds.
pub const REPAIR_ANSWER_MS_MAX: u64 = 5_000;
/// Longest pause between two attempts at a repair, in milliseconds.
pub const REPAIR_PAUSE_MS_MAX: u64 = 30_000;
/// Keys that are examined in one step of moving the values out of a damaged file.
pub const SALVAGED_KEYS: usize = 256 * 1024;
/// Bytes that the scrub checks in a second.
pub const SCRUB_BYTES_PER_SECOND_DEFAULT: u64 = 1024 * 1024;
/// Factor by which the scrub is faster after damage was found.
pub const SCRUB_HURRY_FACTOR: u64 = 16;
/// Pause between two passes of the scrub, in milliseconds.
pub const SCRUB_PAUSE_MS: u64 = 24 * 60 * 60 * 1000;

/// Longest time for which a read waits for one value that a node in cache mode lacks, in milliseconds.
pub const MISS_MS_MAX: u64 = 3_000;
/// Longest wait for one peer's answer during that, in milliseconds.
pub const FETCH_ANSWER_MS_MAX: u64 = 1_000;
/// Longest wait of that peer for the entry that wrote the value, in milliseconds.
pub const FETCH_BEHIND_MS_MAX: u64 = 250;
/// Values that a node fetches at once; further misses wait.
pub const FETCHES_MAX: usize = 64;
/// The same limit for the misses of one caller.
pub const CALLER_FETCHES_MAX: usize = 16;
/// The same limit for one request.
pub const REQUEST_FETCHES_MAX: usize = 8;
/// Records that other nodes fetch from this one at once, for misses and repairs.
pub const RECORD_READS: MemberLimits = MemberLimits { others_max: 8192, core_max: 512, per_caller_max: 128 };
/// Time for which a peer that was unreachable or sent wrong bytes is not asked, in milliseconds.
pub const PEER_SKIPPED_MS: u64 = 1_000;
/// Time for which such a peer, or one that was behind or slow to refuse, is asked last, in milliseconds.
pub const PEER_AVOIDED_MS: u64 = 30_000;
/// Time after which the list of peers is made again, in milliseconds.
pub const PEERS_LISTED_MS: u64 = 5_000;
/// Keys of other nodes' misses in one message to a downstream.
pub const HINTS_MAX: usize = 128;
/// Shortest time between two such messages, in milliseconds.
pub const HINTS_GAP_MS: u64 = 500;
/// Longest time for which a start waits until the cached values are found, in milliseconds.
pub const VALUE_CACHE_LOAD_MS_MAX: u64 = 500;

/// Bytes of changes kept for watches.
pub const CHANGES_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Simultaneous connections to the local sockets.
pub const LOCAL_CONNECTIONS_DEFAULT: usize = 4096;
/// Simultaneous connections to them by one user of this machine.
pub const LOCAL_CONNECTIONS_PER_USER_DEFAULT: usize = 1024;
/// Requests in progress on the local socket, including watches, by default.
pub const LOCAL_REQUESTS: MemberLimits = MemberLimits { others_max: 16_384, core_max: 1, per_caller_max: 4096 };
/// HTTP requests in progress on one node's port, including watches, by default.
pub const HTTP_REQUESTS: MemberLimits = MemberLimits { others_max: 16_384, core_max: 2048, per_caller_max: 1024 };
/// Those of them that have a body. Each holds a value in memory, or has a thread that parses a table.
pub const HTTP_UPLOADS: MemberLimits = MemberLimits { others_max: 256, core_max: 64, per_caller_max: 32 };
/// Longest time for the body of a value, in milliseconds.
pub const HTTP_BODY_MS_MAX: u64 = 30_000;
/// Time for which the rest of a refused body is discarded, so that its sender can read the error, in milliseconds.
pub const HTTP_LINGER_MS: u64 = 2_000;
/// Records of an uploaded table that are passed on together.
pub const HTTP_BATCH_RECORDS: usize = 1024;
/// Bytes of keys and values after which fewer are passed on.
pub const HTTP_BATCH_BYTES: usize = 256 * 1024;
/// Bytes of a gRPC request on the local socket, or to a standard service. None of them has a value.
pub const READ_REQUEST_BYTES_MAX: usize = 16 * 1024;
/// Simultaneous watches on one node's port, and as many on its local socket, by default.
pub const WATCHES: MemberLimits = MemberLimits { others_max: 4096, core_max: 512, per_caller_max: 512 };
/// Watches that read the history of a namespace at the same time; the others wait for their turn.
pub const REPLAYS_MAX: usize = 2;
/// Interval between two progress messages of a watch, and longest interval between two frames or heartbeats of a feed,
/// in milliseconds.
pub const TICK_MS: u64 = 1_000;

/// Open scans of several pages. Snapshots and this process's own reads do not count.
pub const SCANS: MemberLimits = MemberLimits { others_max: 64, core_max: 32, per_caller_max: 16 };
/// Longest time between two pages of a scan, in milliseconds.
pub const SCAN_IDLE_MS_MAX: u64 = 10_000;
/// Bytes of tables in memory that open scans keep. Above this, scans are ended; those of the core last.
pub const SCAN_MEMORY_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Bytes written to the store after which a caller's scan is ended: it keeps replaced files on the disk.
pub const SCAN_OVERTAKEN_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Bytes of frames kept for downstreams that are close to the tip.
pub const FEED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Downstreams of one node. A caller has several permits because it may reconnect before this node notices the lost
/// connection.
pub const DOWNSTREAMS: MemberLimits = MemberLimits { others_max: 2048, core_max: 64, per_caller_max: 8 };
/// Shortest time between two frames, in milliseconds.
pub const FRAME_GAP_MS_MIN: u64 = 1;
/// Longest time between two frames while entries wait, in milliseconds.
pub const FRAME_GAP_MS_MAX: u64 = 500;
/// Downstreams up to which the shortest time applies.
pub const DOWNSTREAMS_AT_ONCE: u64 = 8;
/// Number of further downstreams that lengthen this time by a millisecond. Each downstream gets its own copy of a
/// frame, so a node sends about this many thousand frames a second.
pub const DOWNSTREAMS_PER_GAP_MS: u64 = 2;
/// Frames that a replica joins into one. Genuine ones reach the limit in bytes first.
pub const JOINED_FRAMES_MAX: usize = 256;
/// Bytes of log between two milestones.
pub const MILESTONE_BYTES: u64 = 64 * 1024;

/// Age of an upstream's newest checkpoint above which a node changes to another upstream, in milliseconds.
pub const UPSTREAM_BEHIND_MS_MAX: u64 = 30_000;
/// Silence of an upstream after which a node changes to another one, in milliseconds. A frame or a heartbeat comes
/// every [`TICK_MS`].
pub const UPSTREAM_SILENT_MS_MAX: u64 = 3_000;
/// Time without a newer checkpoint or entry after which a node changes to another upstream, in milliseconds: the old
/// one is cut off from the cluster, or was removed. Longer than an election. Each node between a voter and this one
/// adds a [`TICK_MS`], so that nodes closer to the voters change first. Even then, a revocation is known everywhere
/// within 10 s.
pub const UPSTREAM_STILL_MS_MAX: u64 = 6_000;
/// Time for which a voter may apply none of the committed entries that wait before its data counts as aging, in
/// milliseconds.
pub const APPLY_STILL_MS_MAX: u64 = 2_000;
/// Configured upstreams.
pub const UPSTREAMS_MAX: usize = 16;
/// Voters of the cluster that may follow them in the list: the old and the new voters during a change.
pub const VOTERS_LEARNT_MAX: usize = 2 * VOTERS_MAX;
/// Time without news from a configured upstream after which a node asks the cluster's voters, in milliseconds, for each
/// node between a voter and this one. Longer than a restart: otherwise every node below a relay would go to the voters.
pub const VOTERS_AFTER_MS: u64 = 30_000;
/// Highest tier of a relay.
pub const RELAY_TIER_MAX: u32 = 8;
/// Replicas and edge nodes that a relay feeds.
pub const RELAY_FAN_OUT_DEFAULT: usize = 64;
/// Bytes of a relay's address, and of the name of its data center.
pub const RELAY_TEXT_BYTES_MAX: usize = 260;
/// Longest download of a snapshot from a relay that was found in the registry, in milliseconds.
pub const RELAY_SNAPSHOT_MS_MAX: u64 = 5 * 60 * 1000;
/// Age of the newest checkpoint above which a node reports that it is cut off, in milliseconds.
pub const STALE_MS: u64 = 5 * 60 * 1000;

/// Snapshot files served at the same time.
pub const SNAPSHOT_FILES_MAX: usize = 2;
/// Further files, for nodes that keep only a part of the store. A node that finds no place gets a whole file.
pub const SELECTED_FILES_MAX: usize = 4;
/// Readers of these files. A caller has several permits because it may reconnect before this node notices the lost
/// connection.
pub const SNAPSHOTS: MemberLimits = MemberLimits { others_max: 256, core_max: 32, per_caller_max: 4 };
/// Time for which a finished snapshot file is served before a newer one is made, in milliseconds.
pub const SNAPSHOT_REUSE_MS: u64 = 60_000;
/// Shortest interval between two snapshot files for nodes that need a newer one than the last, in milliseconds. Voters
/// do not wait.
pub const SNAPSHOT_GAP_MS: u64 = 5_000;
/// Pause after a rejection for lack of room, before a node is again asked for a snapshot, or to take one; in
/// milliseconds.
pub const SNAPSHOT_REFUSED_MS: u64 = 10_000;
/// Approximate bytes of state that an install writes for each byte of a snapshot.
pub const INSTALL_BYTES_PER_SNAPSHOT: u64 = 2;
/// Time after which an unused snapshot file is removed, in milliseconds. A fetch that was interrupted for longer starts
/// again from the beginning.
pub const SNAPSHOT_IDLE_MS_MAX: u64 = 2 * 60 * 1000;
/// Longest pause between two parts of a backup that an operator sends to a voter, in milliseconds.
pub const RESTORE_SILENT_MS_MAX: u64 = 30_000;
/// Bytes of the buffers through which snapshot files are written and read.
pub const SNAPSHOT_BUFFER_BYTES: usize = 256 * 1024;
/// Largest header of a snapshot, in bytes.
pub const SNAPSHOT_HEADER_BYTES_MAX: usize = 384 * 1024;

/// Bytes of the writes that wait for an answer on one voter, including those that other voters forward to it.
pub const WRITE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The same limit for the writes of one caller, whichever voter received them.
pub const CALLER_WRITE_BYTES_MAX: usize = WRITE_BYTES_MAX / 4;
/// The same limit for one service. All services together have another [`WRITE_BYTES_MAX`].
pub const SERVICE_WRITE_BYTES_MAX: usize = WRITE_BYTES_MAX / 12;
/// Streams of writes to one voter. Each may keep about 1 MiB of unread answers. Further clients use single calls.
pub const WRITE_STREAMS: MemberLimits = MemberLimits { others_max: 128, core_max: 64, per_caller_max: 16 };
/// Bytes that a write in flight counts in addition to its own: the memory that a voter needs for it until it is
/// answered.
pub const WRITE_OVERHEAD_BYTES: usize = 4 * 1024;
/// Bytes of log that wait in memory for the leader's disk. Above this, the leader accepts no writes, even if the other
/// voters' disks are faster.
pub const LOG_UNWRITTEN_BYTES_MAX: usize = WRITE_BYTES_MAX;
/// Longest wait of a write for the quorum, in milliseconds.
pub const WRITE_WAIT_MS_MAX: u64 = 10_000;
/// Free bytes on the log's disk below which writes are refused. Below half of this, entries from a leader are refused,
/// too.
pub const DISK_RESERVE_BYTES: u64 = 64 * 1024 * 1024;
/// Free bytes that the cleaning of value files leaves.
pub const CLEANING_RESERVE_BYTES: u64 = DISK_RESERVE_BYTES / 2;
/// Approximate bytes on disk for each byte of an entry: one in the log, the others in the state.
pub const DISK_BYTES_PER_WRITTEN: u64 = 3;
/// Free bytes that snapshots must leave, both made and fetched ones, so that writes continue. Below this, no log is
/// kept for joining nodes.
pub const SNAPSHOT_RESERVE_BYTES: u64 = 2 * DISK_RESERVE_BYTES;
/// Bytes of entries in one append request between voters.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of one message between voters: an append request, or a membership.
pub const RAFT_MESSAGE_BYTES_MAX: usize = APPEND_BYTES_MAX + PAYLOAD_BYTES_MAX + 64 * 1024;

/// Longest wait of a write for its namespace's rate, and then again for its turn, in milliseconds.
pub const RATE_WAIT_MS_MAX: u64 = 3_000;
/// Client ids that one service may use in [`SERVICE_CLIENTS_MS`]: it must not evict the sessions of clients that retry.
pub const SERVICE_CLIENTS_MAX: usize = 2_000;
/// Period of that limit, in milliseconds.
pub const SERVICE_CLIENTS_MS: u64 = 10_000;
/// Time for which a voter retries a namespace's command that finds no leader or no room, in milliseconds.
pub const COMMAND_RETRY_MS_MAX: u64 = 20_000;
/// Simultaneous publishes and rollbacks at one voter.
pub const PUBLISHES: MemberLimits = MemberLimits { others_max: 64, core_max: 16, per_caller_max: 4 };
/// Bytes in which they remember the keys of their tables.
pub const PUBLISH_KEY_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// The same limit for one caller.
pub const CALLER_PUBLISH_KEY_BYTES_MAX: usize = PUBLISH_KEY_BYTES_MAX / 2;
/// Longest pause between two messages of a publish, in milliseconds.
pub const PUBLISH_SILENT_MS_MAX: u64 = 30_000;
/// Time without a load after which a voter shows the leader that its publish is alive, in milliseconds.
pub const PUBLISH_KEEP_ALIVE_MS: u64 = 10_000;
/// Time without a load after which the leader aborts a publish, in milliseconds.
pub const PUBLISH_DEAD_MS: u64 = 60_000;
/// Simultaneous lists, histories and differences of namespaces on one listener.
pub const HISTORY_READS: MemberLimits = MemberLimits { others_max: 32, core_max: 16, per_caller_max: 8 };
/// Interval at which the leader looks for expired records and old history, in milliseconds.
pub const MAINTENANCE_INTERVAL_MS: u64 = 250;

const _: () = assert!(PUBLISH_KEEP_ALIVE_MS + PUBLISH_SILENT_MS_MAX < PUBLISH_DEAD_MS);
const _: () = assert!(PAYLOAD_BYTES_MAX + WRITE_OVERHEAD_BYTES < SERVICE_WRITE_BYTES_MAX);
const _: () = assert!(FRAME_BYTES_TARGET <= FEED_BYTES_MAX && FRAME_BYTES_MAX <= FEED_BYTES_MAX);
const _: () = assert!(UPSTREAM_SILENT_MS_MAX < UPSTREAM_STILL_MS_MAX && UPSTREAM_STILL_MS_MAX < UPSTREAM_BEHIND_MS_MAX);
const _: () = assert!(UPSTREAM_STILL_MS_MAX < VOTERS_AFTER_MS);
const _: () = assert!(CLEANED_PER_WRITTEN as u64 * WASTE_PERCENT_MAX > 100 + WASTE_PERCENT_MAX);
const _: () = assert!(CLEAN_STEP_BYTES as usize > 2 * RECORD_BYTES_MAX && 2 * FLUSH_BYTES < PENDING_BYTES_MAX);
const _: () = assert!(FRAME_GAP_MS_MAX < TICK_MS && TICK_MS < UPSTREAM_SILENT_MS_MAX);
const _: () =
    assert!(SNAPSHOT_REUSE_MS + SNAPSHOT_IDLE_MS_MAX < LOG_HELD_AFTER_MS && LOG_HELD_AFTER_MS < LOG_HELD_MS_MAX);
const _: () = assert!(SNAPSHOT_GAP_MS < SNAPSHOT_REUSE_MS && DISK_RESERVE_BYTES < SNAPSHOT_RESERVE_BYTES);
const _: () = assert!(FETCH_BEHIND_MS_MAX < FETCH_ANSWER_MS_MAX && 2 * FETCH_ANSWER_MS_MAX < MISS_MS_MAX);
const _: () = assert!(FETCHES_MAX + REPAIR_RECORDS < RECORD_READS.per_caller_max);
const _: () = assert!(MILESTONE_BYTES < FRAME_BYTES_TARGET as u64);
const _: () = assert!(8 * (PAYLOAD_BYTES_MAX + WRITE_OVERHEAD_BYTES) < CALLER_WRITE_BYTES_MAX);
