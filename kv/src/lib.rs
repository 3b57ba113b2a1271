//! The replicated store: a durable Raft core, a tree of replicas that follow its log, and local reads.
//!
//! Flow of a write: `server/kv.rs` decodes and checks it -> `raft.rs` gives it an index in the log -> `log.rs` stores
//! it on the disks of a quorum -> `raft/state_machine.rs` applies it with [`state`] -> `feed.rs` sends it in a signed
//! frame -> `replica.rs` verifies the frame, applies it, and passes it on. [`replica::Reader`] answers reads from
//! memory.
//! Invariant: kv preserves order and durability, and proves what it sends; it interprets a value only for a
//! namespace's JSON Schema.
#![forbid(unsafe_code)]

pub mod budget;
pub mod changes;
pub mod config;
pub mod directory;
pub mod disk;
pub mod feed;
pub mod fetcher;
pub mod files;
pub mod formats;
pub mod gate;
mod handover;
pub mod limits;
pub mod local;
pub mod log;
pub mod machine;
pub mod metrics;
pub mod milestones;
pub mod namespaces;
pub mod node;
pub mod partitions;
pub mod process;
pub mod raft;
pub mod relays;
mod repair;
pub mod replica;
pub mod restore;
pub mod revocations;
pub mod rollout;
pub mod server;
pub mod snapshot;
pub mod snapshot_files;
pub mod state;
pub mod store;
pub mod table;
#[cfg(test)]
mod test_clock;
pub mod upgrade;
pub mod value_cache;
pub mod watch;
