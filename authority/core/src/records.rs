//! The signed records of the store: reading, verification, the index in memory, and writing.

pub mod due;
pub mod exposed;
pub mod follow;
pub mod former;
pub mod head;
pub mod holders;
pub mod publisher;
pub mod record_index;
pub mod revoked;
pub mod serving;
pub mod signers;
pub mod store_guard;
