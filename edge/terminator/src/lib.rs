//! Terminates visitors' TLS connections without a key: certificates and signatures come from the machine's edge node.
//!
//! Flow of a connection: [`visitors`] accepts it, [`acceptor`] performs the handshake with [`cinnabar_rustls`],
//! [`tickets`] allows it to resume, [`upstream`] forwards the decrypted bytes. [`challenge`] answers the ACME CA.
//! Invariant: this crate and its program depend only on that crate, the edge node's contract and the runtime, so they
//! contain no code that opens a customer's key. Every wait has a time limit, every number of connections has a maximum,
//! and no bytes from a client can end the process.
#![forbid(unsafe_code)]

pub mod acceptor;
pub mod app;
pub mod challenge;
pub mod demo;
pub mod edge_node;
pub mod handshake;
pub mod limits;
pub mod metrics;
pub mod tickets;
pub mod upstream;
pub mod user;
pub mod visitors;

pub use app::run_process;
pub use cinnabar_edge_api::terminator as config;
pub use config::TerminatorConfig;
