//! Client for local services: certificates by name, and signatures over one shared stream.
//!
//! Flow: [`EdgeClient::sign`] sends a request over the stream and waits for the answer with its id; one task reads all
//! answers. Invariant: every wait has a time limit. If a stream breaks, its open requests fail, and the next request
//! opens another stream. Calls that end in `through_restarts` are repeated while no node answers: they are for services
//! of the same machine, which have no other node to use. One caller looks for the new node, and the others wait for
//! that caller.

use std::collections::HashMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_runtime::mtls::uds_channel;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, TryAcquireError, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::limits::{MESSAGE_BYTES_MAX, STREAM_OPEN_MAX};
use crate::proto::agent_client::AgentClient;
use crate::proto::sign_answer::Outcome;
use crate::proto::signer_client::SignerClient;
use crate::proto::tickets_client::TicketsClient;
use crate::proto::{self, SignAnswer, Signature};
use crate::rejection::{Rejection, RejectionCode};
use crate::request::SignRequest;

/// Additional time after the end of a request's budget for which the client still waits for the answer.
const GRACE: Duration = Duration::from_millis(250);
/// Maximum time for all calls except signatures.
pub const CALL_MAX: Duration = Duration::from_secs(5);
/// Pause between two attempts to reach an edge node that restarts.
const RESTART_PAUSE: Duration = Duration::from_millis(50);

type Open = Arc<Mutex<HashMap<u64, oneshot::Sender<SignAnswer>>>>;

struct Stream {
    requests: mpsc::Sender<proto::SignRequest>,
    /// Permits for [`EdgeClient::sign`]; closed when the stream breaks.
    places: Arc<Semaphore>,
    open: Open,
}

/// Reason why a request failed.
enum Failure {
    /// A node refused, or the time limit has passed.
    Refused(Rejection),
    /// No node answered: it has ended, or has not started yet.
    Unanswered(Rejection),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        if is_unanswered(&status) { Self::Unanswered(status.into()) } else { Self::Refused(status.into()) }
    }
}

impl From<Failure> for Rejection {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(rejection) | Failure::Unanswered(rejection) => rejection,
        }
    }
}

/// Does a status come from the transport? A status from a node has no source error, and contains the details of a
/// rejection.
fn is_unanswered(status: &Status) -> bool {
    status.details().is_empty()
        && (status.source().is_some() || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded))
}

/// A client for local services. Clones share connection and stream.
#[derive(Clone, derive_more::Debug)]
#[debug("EdgeClient {{ .. }}")]
pub struct EdgeClient {
    channel: Channel,
    stream: Arc<tokio::sync::Mutex<Option<Arc<Stream>>>>,
    next_id: Arc<AtomicU64>,
}

impl EdgeClient {
    /// A client of the edge node that listens on this Unix socket; it connects on first use.
    pub fn new(socket: &Path) -> Self {
        Self::over(uds_channel(socket))
    }

    /// A client over any channel.
    pub fn over(channel: Channel) -> Self {
        Self { channel, stream: Arc::default(), next_id: Arc::new(AtomicU64::new(1)) }
    }

    /// The calls that are for local services only.
    pub fn agent(&self) -> AgentClient<Channel> {
        AgentClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// The calls for the keys of session tickets.
    pub fn tickets(&self) -> TicketsClient<Channel> {
        TicketsClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn signer(&self) -> SignerClient<Channel> {
        SignerClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// The certificates that serve a name; none if there are none, or if `hostname` is not a host name, such as an IP
    /// address.
    ///
    /// # Errors
    /// The node's error, or a timeout after [`CALL_MAX`].
    pub async fn certificates(&self, hostname: &str) -> Result<Vec<proto::Certificate>, Status> {
        let mut agent = self.agent();
        let call =
            agent.certificates(proto::CertificatesRequest { hostname: hostname.to_owned(), acme_challenge: false });
        match timeout(CALL_MAX, call).await {
            Ok(Err(status)) if status.code() == Code::InvalidArgument => Ok(Vec::new()),
            Ok(answer) => Ok(answer?.into_inner().certificates),
            Err(_) => Err(Status::deadline_exceeded("the edge node does not answer")),
        }
    }

    /// As [`EdgeClient::certificates`], but also works while the edge node restarts.
    ///
    /// # Errors
    /// As [`EdgeClient::certificates`], or an error if no node has answered within the time limit.
    pub async fn certificates_through_restarts(
        &self,
        hostname: &str,
        within: Duration,
    ) -> Result<Vec<proto::Certificate>, Status> {
        let asking = async {
            loop {
                match self.certificates(hostname).await {
                    Err(status) if is_unanswered(&status) => {
                        sleep(RESTART_PAUSE).await;
                        self.stream_of_next_node().await?;
                    }
                    answer => return answer,
                }
            }
        };
        let late = |_| Err(Status::deadline_exceeded("the edge node does not answer"));
        timeout(within, asking).await.unwrap_or_else(late)
    }

    /// Requests a signature with a separate call; [`EdgeClient::sign`] costs less.
    ///
    /// # Errors
    /// [`Rejection`].
    pub async fn sign_once(&self, request: SignRequest) -> Result<Signature, Rejection> {
        let wait = request.budget + GRACE;
        let mut signer = self.signer();
        match timeout(wait, signer.sign(proto::SignRequest::from(request))).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(status.into()),
            Err(_) => Err(late()),
        }
    }

    /// Requests a signature over the stream. The client chooses the request's id.
    ///
    /// # Errors
    /// [`Rejection`].
    pub async fn sign(&self, request: SignRequest) -> Result<Signature, Rejection> {
        self.sign_message(request.into()).await
    }

    /// As [`EdgeClient::sign`], for a message with fields that only edge nodes send.
    ///
    /// # Errors
    /// [`Rejection`].
    pub async fn sign_message(&self, request: proto::SignRequest) -> Result<Signature, Rejection> {
        let wait = Duration::from_millis(request.budget_ms.into()) + GRACE;
        // The time limit includes the opening of the stream, which may have to wait for another caller's attempt.
        let signing = async {
            let stream = self.stream().await?;
            let _place = stream.places.try_acquire().map_err(|error| match error {
                TryAcquireError::Closed => lost(),
                TryAcquireError::NoPermits => Failure::Refused(Rejection::new(
                    RejectionCode::Overloaded,
                    "too many requests are open on the stream",
                )),
            })?;
            self.exchange(&stream, request).await
        };
        timeout(wait, signing).await.map_err(|_| late())?.map_err(Rejection::from)
    }

    /// As [`EdgeClient::sign`], but also works while the edge node restarts: requests that the old node did not answer
    /// are sent to the new one. If the stream has no free permit, as after a restart, the request waits for one.
    ///
    /// # Errors
    /// [`Rejection`].
    pub async fn sign_through_restarts(&self, request: SignRequest) -> Result<Signature, Rejection> {
        let end = Instant::now() + request.budget;
        let signing = async {
            loop {
                let stream = self.stream_of_next_node().await?;
                let budget = end.saturating_duration_since(Instant::now());
                match self.exchange(&stream, SignRequest { budget, ..request.clone() }.into()).await {
                    Err(Failure::Unanswered(_)) => sleep(RESTART_PAUSE).await,
                    answer => return answer.map_err(Rejection::from),
                }
            }
        };
        timeout(request.budget + GRACE, signing).await.unwrap_or_else(|_| Err(late()))
    }

    /// Opens the stream if it is not open, so that no request has to wait for this.
    ///
    /// # Errors
    /// As [`EdgeClient::sign`].
    pub async fn open(&self) -> Result<(), Rejection> {
        Ok(self.stream().await.map(drop)?)
    }

    async fn exchange(&self, stream: &Stream, mut request: proto::SignRequest) -> Result<Signature, Failure> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        request.id = id;
        let (answered, answer) = oneshot::channel();
        {
            let mut open = stream.open.lock();
            open.insert(id, answered);
            // The reader first marks the stream as broken and then drops its open requests, so no request is left
            // waiting.
            if stream.places.is_closed() {
                open.remove(&id);
                return Err(lost());
            }
        }
        // The request is also removed if the caller cancels it.
        let _forget = PendingGuard { open: &stream.open, id };
        stream.requests.send(request).await.map_err(|_| lost())?;
        match answer.await.map_err(|_| lost())?.outcome {
            Some(Outcome::Signature(signature)) => Ok(signature),
            Some(Outcome::Rejection(rejection)) => Err(Failure::Refused(rejection.into())),
            None => Err(Failure::Refused(Rejection::new(RejectionCode::Internal, "an answer without an outcome"))),
        }
    }

    /// The stream. It is opened if there is none or if the last one broke.
    async fn stream(&self) -> Result<Arc<Stream>, Failure> {
        self.open_in(&mut *self.stream.lock().await).await
    }

    /// The stream, as soon as a node answers. The caller that has the lock looks for the node; the others wait for the
    /// lock.
    async fn stream_of_next_node(&self) -> Result<Arc<Stream>, Rejection> {
        let mut current = self.stream.lock().await;
        loop {
            match self.open_in(&mut current).await {
                Err(Failure::Unanswered(_)) => sleep(RESTART_PAUSE).await,
                opened => return opened.map_err(Rejection::from),
            }
        }
    }

    async fn open_in(&self, current: &mut Option<Arc<Stream>>) -> Result<Arc<Stream>, Failure> {
        if let Some(stream) = current.as_ref().filter(|stream| !stream.places.is_closed()) {
            return Ok(stream.clone());
        }
        let (requests, outgoing) = mpsc::channel(STREAM_OPEN_MAX);
        let mut signer = self.signer();
        let opened = timeout(CALL_MAX, signer.sign_stream(ReceiverStream::new(outgoing))).await;
        let mut answers = opened.map_err(|_| Failure::Unanswered(late()))??.into_inner();
        let open = Open::default();
        let places = Arc::new(Semaphore::new(STREAM_OPEN_MAX));
        let stream = Arc::new(Stream { requests, places: places.clone(), open: open.clone() });
        tokio::spawn(async move {
            while let Ok(Some(answer)) = answers.message().await {
                if let Some(waiting) = open.lock().remove(&answer.id) {
                    let _ = waiting.send(answer);
                }
            }
            places.close();
            // Dropping the senders ends the open requests.
            open.lock().clear();
        });
        *current = Some(stream.clone());
        Ok(stream)
    }
}

/// The failure of a request that no node answered.
fn lost() -> Failure {
    Failure::Unanswered(Rejection::new(RejectionCode::NoHolder, "the stream to the edge node broke"))
}

fn late() -> Rejection {
    Rejection::new(RejectionCode::Deadline, "the edge node does not answer")
}

struct PendingGuard<'a> {
    open: &'a Open,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.open.lock().remove(&self.id);
    }
}
