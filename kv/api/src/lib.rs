//! The contract of the store: its messages to and from clients, replicas and operators.
//!
//! - [`limits`]: every bound of the contract, by name.
//! - [`Key`], [`Op`], [`Condition`], [`Write`], [`Command`]: the content of one log entry.
//! - [`namespace`]: settings and commands of namespaces.
//! - [`Entry`], [`Frame`], [`Checkpoint`]: entries on their way between nodes, chained and signed.
//! - [`codec`]: the encoding of all of these; the layouts are in `docs/formats.md`.
//! - [`Client`]: writes and reads over gRPC, following the leader.
//! - [`Subscription`], [`Mirror`]: a watch that reconnects at its [`Position`], and a local map that it keeps current.
//! - [`revocations`]: the revoked certificates.
//! - [`history`]: the store that a restore created.
//! - [`proto`]: the generated messages; they stay on this side of [`convert`].
//!
//! Invariant: bytes become values only here, under a bound, with nothing left over; values are correct by construction.
#![forbid(unsafe_code)]

mod chain;
mod client;
pub mod codec;
pub mod convert;
mod error;
mod frame;
pub mod history;
pub mod limits;
pub mod namespace;
mod op;
mod position;
pub mod revocations;

#[cfg(test)]
mod tests;

pub use chain::{ChainHead, STATE_HASH_BYTES, StateHash, StoreId, hash_with_prefix};
pub use client::{
    COPY_ROLES, Client, ClientConfig, ClientError, Mirror, Subscription, Table, Target, Update, VOTER_ROLES,
    WriteOutcome,
};
pub use error::Error;
pub use frame::{Checkpoint, Entry, Frame, SignedCheckpoint};
pub use history::{History, HistoryError, SignedHistory};
pub use op::{COMMAND_FORMAT, COMMAND_FORMAT_OLDEST, ClientId, Command, Condition, Key, NodeId, Op, Write};
pub use position::Position;

/// The README, so that its example is compiled.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// The generated gRPC messages, clients and servers.
#[allow(missing_docs, clippy::all)]
pub mod proto {
    include!("../proto/cinnabar.kv.v1.rs");

    /// The schemas as an encoded `FileDescriptorSet`, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("../proto/descriptors.binpb");
}
