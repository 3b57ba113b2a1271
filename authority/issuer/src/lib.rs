//! The issuer: the part of the authority that has the system secret keys and the key of the cluster's CA.
//!
//! [`server`] answers `cinnabar-authority serve`, and [`control`] answers operators. [`keys`] uses the system secret
//! keys, and [`certifier`] and [`issue`] use the CA, after the checks of [`approvals`]. [`key_storage`] keeps the keys
//! sealed, and [`new_system`] creates them. [`oidc`] verifies the ID tokens of people who sign in.
//!
//! Invariant: its program links no code that parses a customer's request; `deny.toml` enforces that.
#![forbid(unsafe_code)]

pub mod approvals;
pub mod certifier;
pub mod config;
pub mod control;
pub mod home;
pub mod issue;
pub mod issuing_ca;
pub mod key_storage;
pub mod keys;
pub mod limits;
pub mod metrics;
pub mod new_system;
pub mod oidc;
pub mod operator_keys;
pub mod replication;
pub mod server;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;

use cinnabar_authority_api::problem;
use cinnabar_key_storage::{audit, digest};
