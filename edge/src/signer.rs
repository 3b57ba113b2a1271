//! Signatures on this machine.
//!
//! Flow: [`queue::Signer::sign`] makes cheap signatures at once while a core is free, and queues all others for its
//! worker threads. Invariant: RSA signatures never delay elliptic-curve signatures, and peers' requests never delay
//! those of this machine. A full queue refuses at once.

pub mod metrics;
pub mod queue;

pub use cinnabar_keyless::{KeyError, SigningKey};
pub use metrics::SignMetrics;
pub use queue::{Lane, Signer, Work};
