//! Attribute-based encryption for Cinnabar.
//!
#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]
#![deny(missing_docs)]

mod attributes;
mod audit;
mod ciphertext;
mod codec;
mod curve;
pub mod danger;
pub mod envelope;
mod error;
mod hash;
pub mod limits;
mod policy;
pub mod seal;
mod secret;
pub mod signature;
#[cfg(test)]
mod tests;
mod tkn20;

// The tests share code with the fuzz targets, which are another crate.
#[cfg(test)]
extern crate self as cinnabar_abe;

pub use attributes::Attributes;
pub use audit::Verdict;
pub use ciphertext::{Ciphertext, Framing};
pub use error::{Error, PolicyError, PolicyErrorKind, Span, caret};
pub use policy::{ConditionSpans, Part, Policy, PolicyId, Spans, Truth, is_word};
pub use secret::SecretBytes;
pub use tkn20::decapsulate::PointChecks;
pub use tkn20::keys::{AttributeKey, PUBLIC_KEY_BYTES, PublicKey, SYSTEM_SECRET_KEY_BYTES, SystemSecretKey};
pub use tkn20::setup::setup;
