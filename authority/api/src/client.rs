//! A machine's client of the authority: renews certificates, fetches attribute keys, sends reports.
//!
//! Flow: a report goes to every authority, so that each knows the whole fleet; the responses name all authorities. Any
//! other request goes to one after the other, until one of them can answer it.
//! Invariant: every call has a deadline and every message a bound. The caller checks each answer: a
//! certificate against its own key, an attribute key against the signed `machine/` record.

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::SecretBytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Channel;

use crate::names::Generation;
use crate::problem::Code;
use crate::proto;
use crate::proto::machine_client::MachineClient as Grpc;
use crate::report::is_address;

/// Largest message of the contract, in bytes: two keys of 256 attributes, with room.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Deadline of a call. Issuing keys takes time, and may have to wait in a queue.
pub const CALL_MAX: Duration = Duration::from_secs(30);
/// Deadline of a report if there are several authorities: a silent one must not delay the reports to the others.
const REPORT_MAX: Duration = Duration::from_secs(5);
/// Largest number of authorities in a configuration or a response.
pub const AUTHORITIES_MAX: usize = 8;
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

impl ClientError {
    fn has(&self, wanted: Code) -> bool {
        matches!(self, Self::Refused { code, .. } if code == wanted.as_str())
    }

    /// Could another authority answer differently?
    fn is_local(&self) -> bool {
        let is_coded = matches!(self, Self::Refused { code, .. } if !code.is_empty());
        !is_coded || [Code::Sealed, Code::Unavailable, Code::Internal].into_iter().any(|code| self.has(code))
    }
}

/// Creates the channel to `host:port`, which must authenticate both this machine and the authority.
pub type Connect = dyn Fn(&str) -> Channel + Send + Sync;

/// One authority.
#[derive(Clone)]
struct Link {
    address: String,
    channel: Channel,
    /// Is it in the configuration? Otherwise a response named it.
    is_configured: bool,
    /// Did it fail to answer the last report?
    is_silent: bool,
}

impl Link {
    fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

/// Client for a machine's requests to the authorities. Clones share the connections.
#[derive(Clone, derive_more::Debug)]
#[debug("MachineClient {{ .. }}")]
pub struct MachineClient {
    /// Never empty. The one that was used last is at the end.
    links: Arc<Mutex<Vec<Link>>>,
    connect: Option<Arc<Connect>>,
}

impl MachineClient {
    /// Uses only this channel, which must authenticate both this machine and the authority.
    pub fn new(channel: Channel) -> Self {
        let link = Link { address: String::new(), channel, is_configured: true, is_silent: false };
        Self { links: Arc::new(Mutex::new(vec![link])), connect: None }
    }

    /// Uses the `configured` authorities (`host:port`, separated by commas), and those that responses name. `learned`
    /// are the ones that an earlier process knew.
    pub fn of_all(configured: &str, learned: &[String], connect: Arc<Connect>) -> Self {
        let link = |address: &str| Link {
            address: address.to_owned(),
            channel: connect(address),
            is_configured: true,
            is_silent: false,
        };
        let links = configured.split(',').map(str::trim).map(link).collect();
        let client = Self { links: Arc::new(Mutex::new(links)), connect: Some(connect) };
        client.learn(learned);
        client
    }

    /// `host:port` of all known authorities, sorted.
    pub fn addresses(&self) -> Vec<String> {
        let mut all: Vec<String> = self.links.lock().iter().map(|link| link.address.clone()).collect();
        all.sort_unstable();
        all
    }

    /// Adds these authorities, and forgets other learned ones that are silent.
    fn learn(&self, named: &[String]) {
        let Some(connect) = &self.connect else { return };
        let mut links = self.links.lock();
        links.retain(|link| link.is_configured || !link.is_silent || named.contains(&link.address));
        for address in named.iter().filter(|address| is_address(address) && !address.contains(',')) {
            if links.len() < 2 * AUTHORITIES_MAX && !links.iter().any(|link| link.address == *address) {
                let (address, channel) = (address.clone(), connect(address));
                links.push(Link { address, channel, is_configured: false, is_silent: false });
            }
        }
    }

    /// Makes a call at one authority after the other, silent ones last. Each call begins with another one: an authority
    /// may answer with the keys of only some generations.
    async fn at_any<T, F>(&self, call: impl Fn(Grpc<Channel>) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut links = {
            let mut links = self.links.lock();
            let order = links.clone();
            links.rotate_left(1);
            order
        };
        links.sort_by_key(|link| link.is_silent);
        let mut errors = Vec::new();
        for link in links {
            match in_time(CALL_MAX, call(link.grpc())).await {
                Err(error) if error.is_local() => errors.push(error),
                answer => return answer,
            }
        }
        Err(most_telling(errors))
    }

    /// Requests a new certificate for the key of a certificate request (PKCS #10, DER).
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn renew(&self, certificate_request: Vec<u8>) -> Result<Certificate, ClientError> {
        let request = &proto::RenewRequest { certificate_request };
        self.at_any(|mut grpc| async move { grpc.renew(request.clone()).await }).await
    }

    /// Requests this machine's attribute keys, in ascending order of their generations.
    ///
    /// # Errors
    /// [`ClientError`]; the code `sealed` means that an operator must unseal first.
    pub async fn keys(&self) -> Result<Vec<MachineKey>, ClientError> {
        let answer = self.at_any(|mut grpc| async move { grpc.keys(proto::KeysRequest {}).await }).await?;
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

    /// Sends a report to every authority. It succeeds if one accepts it and none knows that this machine is revoked.
    ///
    /// # Errors
    /// [`ClientError`]; `rate-limited` when the last one was a moment ago.
    pub async fn report(&self, report: proto::ReportRequest) -> Result<(), ClientError> {
        let links = self.links.lock().clone();
        let most = if links.len() > 1 { REPORT_MAX } else { CALL_MAX };
        let mut calls = Vec::new();
        for link in &links {
            let (mut grpc, report) = (link.grpc(), report.clone());
            calls.push(async move { in_time(most, grpc.report(report)).await });
        }
        let answers = join_all(calls).await;
        for (asked, answer) in links.iter().zip(&answers) {
            if let Some(link) = self.links.lock().iter_mut().find(|link| link.address == asked.address) {
                link.is_silent = matches!(answer, Err(ClientError::Unreachable(_)));
            }
        }
        let (mut named, mut errors) = (Vec::new(), Vec::new());
        for answer in answers {
            match answer {
                Ok(answer) => named.extend(answer.authorities.into_iter().take(AUTHORITIES_MAX)),
                Err(error) => errors.push(error),
            }
        }
        if errors.len() == links.len() || errors.iter().any(|error| error.has(Code::MachineRevoked)) {
            return Err(most_telling(errors));
        }
        self.learn(&named);
        Ok(())
    }
}

/// The error that helps most: a revocation, or else a rejection.
fn most_telling(errors: Vec<ClientError>) -> ClientError {
    let rank = |error: &ClientError| (!error.has(Code::MachineRevoked), matches!(error, ClientError::Unreachable(_)));
    errors.into_iter().min_by_key(rank).expect("there is at least one authority")
}

async fn in_time<T>(
    most: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, ClientError> {
    match tokio::time::timeout(most, call).await {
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
