//! The contract of an edge node: signatures and certificates for the services of its machine and for its peers.
//!
//! - [`request`]: a checked request for a signature.
//! - [`handshake`]: the messages that may be signed.
//! - [`rejection`]: the reason why there is no signature, the same for a call and a stream.
//! - [`scheme`]: the signature schemes.
//! - [`client`]: the client for local services.
//! - [`plain`]: the frames of the protocol for local services without gRPC.
//! - [`trace`]: traces of sampled requests, and their export.
//! - [`terminator`]: the configuration file of the machine's terminator.
//! - [`limits`]: all limits.
//!
//! Invariant: this contract transmits signatures, but never a customer's key, and no type here can contain one.
#![forbid(unsafe_code)]

pub mod client;
pub mod handshake;
pub mod limits;
pub mod plain;
pub mod rejection;
pub mod request;
pub mod scheme;
pub mod terminator;
pub mod trace;

/// The generated gRPC messages, clients and servers.
#[allow(missing_docs, clippy::all)]
pub mod proto {
    include!("../proto/cinnabar.edge.v1.rs");
}

/// A duration in the form of the messages: microseconds, at most about 71 minutes.
#[must_use]
pub fn micros(time: std::time::Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

pub use rejection::Rejection;
pub use request::{Input, SignRequest};
pub use scheme::{Hash, Scheme};
