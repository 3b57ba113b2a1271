//! The real authority over a real store of three voters.

mod console;
mod crash;
mod full_disk;
mod issuer;
mod login;
pub mod machines;
mod operators;
mod own_writes;
mod pkcs11;
mod process;
mod renewal;
mod restore;
mod revoked;
mod sdk;
mod upload;

use cinnabar_harness::authority as fixture;
