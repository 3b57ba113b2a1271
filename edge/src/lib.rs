//! The edge node: a full copy of the store; the agent, which opens the keys whose policies this machine satisfies; the
//! signer; and the router, which requests all other signatures from the nearest data center that can make them.
//!
//! Flow of a signature: `server/sign.rs` receives the request, [`record_index`] returns the verified record, the
//! keyring returns the key if this machine satisfies its policy, and [`signer`] signs. Otherwise the router sends the
//! request to a peer's `server/sign.rs`, directly or through an owner in this machine's pod.
//!
//! Invariant: only records that the authority signed are used, no key leaves this process, and no key is on disk
//! unencrypted.
#![forbid(unsafe_code)]

pub mod adapter;
pub mod app;
mod authorities;
pub mod canary;
pub mod config;
pub mod distance;
#[cfg(test)]
pub(crate) mod fixture;
pub mod identity;
pub mod keyless_listener;
pub mod keyring;
pub mod keyserver_client;
pub mod limits;
pub mod metrics;
pub mod readiness;
pub mod record_index;
pub mod reports;
pub mod router;
pub mod server;
pub mod signer;
#[cfg(test)]
mod testing;
pub mod tickets;
