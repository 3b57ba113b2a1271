//! What both processes of the authority need: their keys on disk, their audit logs, and the protocols between them.
//!
//! - [`directory`], [`directories`]: a process's sealed and public files; [`recipients`]: who can open them.
//! - [`passphrase`], [`opening`]: passphrases and operators' keys; [`pkcs11`]: passphrases that a token unwraps.
//! - [`audit`]: the log of all actions.
//! - [`calls`], [`remote`]: the issuer's protocol, and its client.
//! - [`control`]: operators' requests to a running process. [`creation`]: the request for a new system.
//! - [`encrypted`]: the encryption of backups, and of keys on their way to another authority.
//! - [`start`]: the frame of a process.
//!
//! Invariant: nothing here creates or decodes a system secret key or a CA key, and nothing parses a customer's bytes.
#![forbid(unsafe_code)]

pub mod audit;
pub mod calls;
pub mod control;
pub mod creation;
pub mod digest;
pub mod directories;
pub mod directory;
pub mod encrypted;
pub mod failpoint;
pub mod limits;
pub mod metrics;
pub mod opening;
pub mod passphrase;
pub mod pkcs11;
pub mod recipients;
pub mod remote;
pub mod start;

use cinnabar_authority_api::problem;
