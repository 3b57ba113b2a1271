//! Tests of the HTTP interface with their own store: every cell of the table of permissions, refusals, bounds, and the
//! calls that change something.

mod access;
mod acme;
mod bad_days;
mod canaries;
mod clients;
mod cluster_ca;
mod connections;
mod console;
mod deploy;
mod exposed;
mod formats;
mod issuer;
mod key_servers;
mod lifecycle;
mod policies;
mod properties;
mod refusals;
mod renewals;
mod replacing;
mod requests;
mod rivals;
mod rotation;
mod sealed;
mod sessions;
mod sharing;
mod signers;
mod store;
mod strangers;
mod tls;
mod tokens;
mod tools;
mod undo;
mod watch;
mod world;
mod wrapping;
