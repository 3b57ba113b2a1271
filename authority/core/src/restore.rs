//! The changes that a store restored from a backup has lost, found in the audit log.

pub mod actions;
pub mod former;
pub mod generations;
pub mod machines;
