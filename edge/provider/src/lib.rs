//! `remote_cinnabar`, the OpenSSL provider: keys whose signatures come from this machine's edge node.
//!
//! Flow: a stub or a URI (`uri.rs`) becomes a key with only a public half (`key.rs`). A signature is one request of the
//! plain protocol (`protocol.rs`). `call.rs` sends it over a kept connection (`pool.rs`), and never blocks. `wait.rs`
//! blocks for it, or prepares the descriptor for a paused job. `ffi/` is the interface to OpenSSL, and has all unsafe
//! code. Failures (`error.rs`) go on OpenSSL's error stack.
//!
//! Invariant: there is no thread and no runtime, and every wait has a deadline. The code runs in processes that fork,
//! and on the 32 KiB stack of an ASYNC job.
//!
//! The name sorts after `default`: OpenSSL gives new keys and key exchanges to the first provider of an algorithm.

mod call;
mod error;
#[allow(unsafe_code)]
mod ffi;
mod key;
mod limits;
mod pool;
mod protocol;
mod uri;
mod wait;

#[cfg(test)]
mod tests;
