//! The Keyless protocol, version 1.0: signatures over one byte stream, for clients and key servers of other makers.
//!
//! - [`message`]: the bytes of a message, and the error codes.
//! - [`operation`]: opcodes, and their relation to signature schemes.
//! - [`ski`]: the identifier of a key.
//! - [`key`]: a customer's private key: its only parser, and its signatures.
//! - [`server`]: the loop that serves one connection.
//! - [`client`]: many open requests over one connection.
//!
//! Invariant: a handler gets only requests for signatures of TLS 1.2 and 1.3. No type here can express a decryption,
//! raw RSA, or a signature with MD5, SHA-1 or SHA-224.
#![forbid(unsafe_code)]

pub mod client;
pub mod key;
pub mod message;
pub mod operation;
pub mod server;
pub mod ski;
#[cfg(test)]
mod tests;

pub use client::{Client, ClientError};
pub use key::{KeyError, ParseError, SigningKey, verifies};
pub use message::{ErrorCode, Header, Message, Selector};
pub use operation::{KeyKind, Operation, opcode};
pub use server::{End, Limits, Request, serve};
pub use ski::Ski;
