//! TLS handshakes for a tokio server with rustls, with certificates and signatures from the machine's edge node.
//!
//! [`Acceptor::accept`] takes the place of tokio-rustls's `TlsAcceptor::accept`; `examples/server.rs` shows it.
//!
//! Flow: [`hello`] reads the first message, [`resolver`] finds the [`site`] for its name, and [`acceptor`] performs the
//! handshake over the [`wire`]. `replay.rs` lets it wait for the signature without a thread. A server that has its own
//! limits, tickets or settings for each site calls these steps itself, as the terminator does.
//! Invariant: this crate contains no code that opens a customer's key, and no bytes from a client cause a panic.
#![forbid(unsafe_code)]

pub mod acceptor;
pub mod error;
pub mod hello;
pub mod limits;
pub mod observer;
mod replay;
pub mod resolver;
pub mod site;
mod tickets;
pub mod wire;

pub use acceptor::{Accepted, Acceptor, Options, SignedBy};
pub use error::HandshakeError;
