//! The authority: decides who owns a name and who may hold a key, and signs a record for each decision.
//!
//! Each of these parts uses only those after it. [`process`] starts the authority, [`bootstrap`] makes a new system
//! from a plan, and [`server`] answers callers. [`app`] holds what they share. [`acme`] gets certificates from a CA.
//! [`watch`] raises alarms. [`canaries`] keeps the certificates that machines probe. [`rotation`] replaces keys.
//! [`machines`] and [`customers`] decide who gets keys. [`fleet`] knows the machines. [`issuer`] holds the system
//! secret keys and the CA. [`records`] is the signed state. [`custody`] seals secrets, [`audit`] is the log of all
//! actions, and [`input`] parses requests.
#![forbid(unsafe_code)]

pub mod acme;
pub mod app;
pub mod audit;
pub mod bootstrap;
pub mod canaries;
pub mod config;
pub mod custody;
pub mod customers;
pub mod digest;
mod failpoint;
pub mod fleet;
pub mod input;
pub mod issuer;
pub mod limits;
pub mod machines;
pub mod metrics;
pub mod new_system;
pub mod problem;
pub mod process;
pub mod records;
pub mod rotation;
pub mod server;
pub mod watch;
mod words;
