//! The contract of the authority: the records that it signs and all others read.
//!
//! - [`client`], [`report`], [`proto`]: the requests of machines to the authority, over mutual TLS.
//! - [`canary`]: the names of the authority's own certificates, which machines probe.
//! - [`enrolment`]: the token that a machine needs for its first request.
//! - [`http`]: the requests and responses of the HTTP API.
//! - [`oidc`]: requests to the OpenID provider at which operators sign in.
//! - [`limits`]: every bound of the contract, by name.
//! - [`keyspace`]: every key and prefix in the store, built and parsed in one place.
//! - [`records`]: the record under each kind of key, and its signature.
//! - [`verify`]: the only way from bytes to a record that may be used.
//! - [`trust`]: the CAs that a process trusts while the cluster's CA is replaced.
//! - [`prewrap`]: the offer and the proof for a key that its owner wraps.
//! - [`schema`]: the labels of machines and their possible values.
//! - [`compile`]: the compiler from a customer's policy text to the policy that keys are encrypted under.
//! - [`problem`]: the response to a rejected request.
//! - [`words`]: numbers with their nouns, for messages.
//! - [`place`]: places on the globe, and the round trip between them.
//!
//! Invariant: bytes become values only through [`verify::Verifier`]; names are validated on construction.
#![forbid(unsafe_code)]

pub mod canary;
pub mod client;
pub mod compile;
pub mod enrolment;
pub mod http;
pub mod keyspace;
pub mod limits;
pub mod names;
pub mod oidc;
pub mod place;
pub mod prewrap;
pub mod problem;
pub mod records;
pub mod report;
pub mod schema;
pub mod trust;
pub mod verify;
pub mod words;

/// The generated gRPC messages, clients and servers.
#[allow(missing_docs, clippy::all)]
pub mod proto {
    include!("../proto/cinnabar.authority.v1.rs");
}

pub use keyspace::{Kind, RecordKey};
pub use names::{
    CertId, ClientName, DataCenterId, Generation, Hostname, MachineId, NameError, PolicyKeyVersion, SchemaVersion,
    SecretName, ZoneId,
};
pub use place::Coordinates;
pub use schema::Schema;
pub use verify::{Checked, Fingerprint, RecordError, Verifier};
