//! Signatures on this machine.
//!
//! Flow: [`queue::Signer::sign`] makes cheap signatures at once while a core is free, and queues all others for its
//! worker threads. Invariant: RSA signatures never delay elliptic-curve signatures. Zones share the workers by the cost
//! of their keys (`fair.rs`), and requests of this machine have priority over those of peers.

mod fair;
pub mod metrics;
pub mod queue;

pub use cinnabar_keyless::{KeyError, SigningKey};
pub use metrics::SignMetrics;
pub use queue::{Lane, Signer, Work};
