//! The authority's decisions: who owns a name and who may hold a key. It signs a record for each decision.
//!
//! Each of these parts uses only those after it. [`restore`] finds what a backup has lost. [`acme`] gets certificates
//! from a CA. [`watch`] raises alarms. [`canaries`] keeps the certificates that machines probe. [`rotation`] replaces
//! keys. [`machines`] and [`customers`] decide who gets keys. [`fleet`] knows the machines. [`issuer`] sends requests
//! to the process that has the system secret keys and the CA. [`records`] is the signed state, [`peers`] are the
//! other authorities, and [`input`] parses requests.
#![forbid(unsafe_code)]

pub mod acme;
pub mod canaries;
pub mod config;
pub mod customers;
pub mod fleet;
pub mod input;
pub mod issuer;
pub mod limits;
pub mod machines;
pub mod metrics;
pub mod peers;
pub mod records;
pub mod restore;
pub mod rotation;
pub mod watch;

pub use cinnabar_authority_api::words;

use cinnabar_authority_api::problem;
use cinnabar_key_storage::{audit, digest, failpoint};
