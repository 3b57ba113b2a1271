//! The authority's process: its HTTP and gRPC servers, its console, and the bootstrap of a new system.
//!
//! Each of these parts uses only those after it. [`process`] starts the authority, [`apply`] makes hosts match a plan,
//! [`backup`] saves and restores a host, [`bootstrap`] makes a new system from a plan, and [`server`] answers callers.
//! [`app`] holds what they share. The decisions are made in [`cinnabar_authority_core`].
#![forbid(unsafe_code)]

pub mod app;
pub mod apply;
pub mod backup;
pub mod bootstrap;
pub mod process;
pub mod server;

pub use cinnabar_authority_api::problem;
pub use cinnabar_authority_core::{
    acme, canaries, config, customers, fleet, input, issuer, limits, machines, metrics, peers, records, restore,
    rotation, watch, words,
};
pub use cinnabar_key_storage::{audit, digest};
