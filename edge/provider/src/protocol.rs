//! The part of the plain protocol that the provider uses. Source: edge/api/proto/edge.proto and docs/formats.md.
//!
//! The generated code of `cinnabar-edge-api` would bring gRPC and tokio into the server's process.

use prost::Message;

/// The first bytes of a connection; the last is the version.
pub const GREETING: &[u8] = b"CNB\x01";

/// A `PlainRequest`, with exactly one call.
#[derive(Message)]
pub struct Request {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(message, optional, tag = "2")]
    pub sign: Option<SignRequest>,
    #[prost(message, optional, tag = "3")]
    pub certificates: Option<CertificatesRequest>,
}

#[derive(Message)]
pub struct SignRequest {
    #[prost(string, tag = "2")]
    pub zone: String,
    #[prost(string, tag = "3")]
    pub certificate: String,
    #[prost(bytes, tag = "4")]
    pub spki_sha256: Vec<u8>,
    #[prost(uint32, tag = "5")]
    pub scheme: u32,
    #[prost(bytes, tag = "7")]
    pub message: Vec<u8>,
    #[prost(uint32, tag = "8")]
    pub budget_ms: u32,
}

#[derive(Message)]
pub struct CertificatesRequest {
    #[prost(string, tag = "1")]
    pub hostname: String,
}

/// A `PlainResponse`, with one outcome.
#[derive(Message)]
pub struct Response {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(message, optional, tag = "2")]
    pub rejection: Option<Rejection>,
    #[prost(message, optional, tag = "3")]
    pub signature: Option<Signature>,
    #[prost(message, optional, tag = "4")]
    pub certificates: Option<Certificates>,
}

#[derive(Message)]
pub struct Rejection {
    #[prost(int32, tag = "1")]
    pub code: i32,
    #[prost(string, tag = "2")]
    pub message: String,
}

impl Rejection {
    pub const OVERLOADED: i32 = 6;
    pub const STALE: i32 = 7;
}

#[derive(Message)]
pub struct Signature {
    #[prost(bytes, tag = "1")]
    pub signature: Vec<u8>,
}

#[derive(Message)]
pub struct Certificates {
    #[prost(message, repeated, tag = "1")]
    pub certificates: Vec<Certificate>,
}

#[derive(Message)]
pub struct Certificate {
    #[prost(string, tag = "1")]
    pub zone: String,
    #[prost(string, tag = "2")]
    pub id: String,
    #[prost(int32, tag = "4")]
    pub kind: i32,
    #[prost(bytes, repeated, tag = "5")]
    pub chain: Vec<Vec<u8>>,
}

/// `prefix`, and the message after its length.
pub fn frame(prefix: &[u8], message: &impl Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    [prefix, &(body.len() as u32).to_be_bytes(), &body].concat()
}
