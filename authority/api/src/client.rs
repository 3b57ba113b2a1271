//! A machine's client of the authority: renews certificates, fetches attribute keys, sends reports.
//!
//! Invariant: every call has a deadline and every message a bound. The caller checks each answer: a
//! certificate against its own key, an attribute key against the signed `machine/` record.

use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

use cinnabar_abe::SecretBytes;
use tonic::Status;
use tonic::transport::Channel;

use crate::names::Generation;
use crate::proto;
use crate::proto::machine_client::MachineClient as Grpc;

/// Largest message of the contract, in bytes: two keys of 256 attributes, with room.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Deadline of a call. Issuing keys takes time, and may have to wait in a queue.
pub const CALL_MAX: Duration = Duration::from_secs(30);
/// Metadata key of a rejection's error code.
pub const CODE_METADATA: &str = "cinnabar-code";

/// Error of a request to the authority.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The authority refused. The code is one of docs/errors.md; it is empty if a proxy in between refused.
    #[error("the authority refused: {message} [{code}]")]
    Refused {
        /// Stable, for programs.
        code: String,
        /// For people.
        message: String,
    },
    /// The authority did not answer. Retry.
    #[error("the authority does not answer: {0}")]
    Unreachable(String),
    /// The answer is malformed; no honest authority sends it.
    #[error("the authority's answer: {0}")]
    Malformed(&'static str),
}

/// A certificate as the authority issues it.
pub type Certificate = proto::RenewResponse;

/// An attribute key of one generation, encoded.
#[derive(Debug)]
pub struct MachineKey {
    /// The generation.
    pub generation: Generation,
    /// The key's encoding.
    pub key: SecretBytes,
}

/// Client for a machine's requests to the authority. Clones share the connection.
#[derive(Clone, derive_more::Debug)]
#[debug("MachineClient {{ .. }}")]
pub struct MachineClient {
    channel: Channel,
}

impl MachineClient {
    /// Uses this channel, which must authenticate both this machine and the authority.
    pub fn new(channel: Channel) -> Self {
        Self { channel }
    }

    fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Requests a new certificate for the key of a certificate request (PKCS #10, DER).
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn renew(&self, certificate_request: Vec<u8>) -> Result<Certificate, ClientError> {
        let mut grpc = self.grpc();
        in_time(grpc.renew(proto::RenewRequest { certificate_request })).await
    }

    /// Requests this machine's attribute keys, in ascending order of their generations.
    ///
    /// # Errors
    /// [`ClientError`]; the code `sealed` means that an operator must unseal first.
    pub async fn keys(&self) -> Result<Vec<MachineKey>, ClientError> {
        let mut grpc = self.grpc();
        let answer = in_time(grpc.keys(proto::KeysRequest {})).await?;
        let keys = answer.keys.into_iter().map(|key| {
            // Wrapped first: wiped also when its number is wrong.
            let (number, key) = (key.generation, SecretBytes::new(key.key));
            let generation = NonZeroU32::new(number).ok_or(ClientError::Malformed("generation 0"))?;
            Ok(MachineKey { generation: Generation(generation), key })
        });
        let keys = keys.collect::<Result<Vec<_>, ClientError>>()?;
        if keys.is_empty() || !keys.windows(2).all(|pair| pair[0].generation < pair[1].generation) {
            return Err(ClientError::Malformed("generations are not in ascending order"));
        }
        Ok(keys)
    }

    /// Sends a report.
    ///
    /// # Errors
    /// [`ClientError`]; `rate-limited` when the last one was a moment ago.
    pub async fn report(&self, report: proto::ReportRequest) -> Result<(), ClientError> {
        let mut grpc = self.grpc();
        in_time(grpc.report(report)).await.map(drop)
    }
}

async fn in_time<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, ClientError> {
    match tokio::time::timeout(CALL_MAX, call).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(rejection(&status)),
        Err(_) => Err(ClientError::Unreachable("no answer in time".to_owned())),
    }
}

fn rejection(status: &Status) -> ClientError {
    let code = status.metadata().get(CODE_METADATA).and_then(|code| code.to_str().ok());
    match (code, status.code()) {
        (None, tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Unknown) => {
            ClientError::Unreachable(status.message().to_owned())
        }
        (code, _) => {
            ClientError::Refused { code: code.unwrap_or_default().to_owned(), message: status.message().to_owned() }
        }
    }
}

/// Does not print the key.
impl fmt::Debug for proto::MachineKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MachineKey(generation {}, {} bytes)", self.generation, self.key.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_never_printed() {
        let key = proto::MachineKey { generation: 1, key: vec![0xab; 40] };
        let answer = proto::KeysResponse { keys: vec![key] };
        assert_eq!(format!("{answer:?}"), "KeysResponse { keys: [MachineKey(generation 1, 40 bytes)] }");
    }

    #[test]
    fn a_rejection_keeps_its_code_and_differs_from_no_answer() {
        let mut status = Status::unavailable("the system secret keys are sealed");
        assert!(matches!(rejection(&status), ClientError::Unreachable(_)));
        status.metadata_mut().insert(CODE_METADATA, "sealed".parse().unwrap());
        assert!(matches!(rejection(&status), ClientError::Refused { code, .. } if code == "sealed"));
        assert!(matches!(rejection(&Status::permission_denied("no")), ClientError::Refused { .. }));
    }
}
