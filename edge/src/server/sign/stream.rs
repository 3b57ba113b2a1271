//! Streams of requests: read in order, answered in any order.
//!
//! Invariant: the server stops reading from a caller that does not read its answers, and a stream counts until its last
//! answer was read. A stream ends at once if newer streams of the same machine replace it, if the machine is revoked,
//! or if an answer is not read for [`ANSWER_WAIT_MAX`]. At a shutdown it ends after [`DRAIN_GRACE`]: the client
//! repeats its unanswered requests on the next node.

use std::sync::Arc;

use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::limits::STREAM_OPEN_MAX;
use cinnabar_edge_api::proto::sign_answer::Outcome;
use cinnabar_edge_api::proto::{self, SignAnswer, Signature};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::admission::Permit;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::{Caller, SignService};
use crate::limits::{ANSWER_WAIT_MAX, DRAIN_GRACE, REVOKED_POLL_INTERVAL};
use crate::server::answers::Cut;
use crate::server::connections::PeerPermit;

/// An item of a stream of answers.
pub type Answered = Result<SignAnswer, Status>;

impl SignService {
    /// Serves a stream until the caller ends it, until the shutdown, or until the caller may no longer have it.
    pub(super) async fn serve(
        self: Arc<Self>,
        caller: Caller,
        requests: Streaming<proto::SignRequest>,
        connection: Option<PeerPermit>,
        stream: Permit<Caller>,
        answers: mpsc::Sender<Answered>,
        mut cut: Cut<Answered>,
    ) {
        let shutdown = self.params.shutdown.clone();
        let unread = Arc::new(Notify::new());
        let stops = tokio::select! {
            biased;
            () = shutdown.wait() => true,
            () = self.until_cut(&caller, &stream) => false,
            () = unread.notified() => false,
            () = async {
                self.clone().read(&caller, requests, connection, answers, unread.clone()).await;
                // A stream counts until its last answer was read.
                cut.read_to_its_end().await;
            } => return,
        };
        if stops {
            // Most open requests are answered in this time.
            let _ = timeout(DRAIN_GRACE, cut.read_to_its_end()).await;
        }
        cut.cut();
    }

    /// Waits until newer streams of the same machine replace this one, or the machine is revoked.
    async fn until_cut(&self, caller: &Caller, stream: &Permit<Caller>) {
        let revoked = async {
            let Caller::Peer(peer) = caller else { return std::future::pending().await };
            while !self.params.records.is_revoked(peer) {
                tokio::time::sleep(REVOKED_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = stream.revoked() => {}
            () = revoked => {}
        }
    }

    /// Reads a stream's requests; each is a separate task. If the answers fill the queue because the caller does not
    /// read them, no more requests are read. `unread` is notified when an answer has waited too long.
    async fn read(
        self: Arc<Self>,
        caller: &Caller,
        mut requests: Streaming<proto::SignRequest>,
        connection: Option<PeerPermit>,
        answers: mpsc::Sender<Answered>,
        unread: Arc<Notify>,
    ) {
        let caller = Arc::new(caller.clone());
        let open = Arc::new(Semaphore::new(STREAM_OPEN_MAX));
        while let Ok(Some(message)) = requests.message().await {
            let (id, arrived) = (message.id, self.params.clock.now());
            if let Some(connection) = &connection {
                connection.renew();
            }
            let of_stream = match &*caller {
                // A rejection would end a visitor's handshake, so reading pauses until a permit is free.
                Caller::Local(_) => open.clone().acquire_owned().await.ok(),
                Caller::Peer(_) => open.clone().try_acquire_owned().ok(),
            };
            let of_stream = of_stream
                .ok_or_else(|| Rejection::new(RejectionCode::Overloaded, "too many requests are open on the stream"));
            let mut permit = match of_stream.and_then(|place| self.permit(&caller, Some(place), message.scheme)) {
                Ok(permit) => permit,
                Err(rejection) => {
                    if answers.send(Ok(answer(id, Err(rejection)))).await.is_err() {
                        return;
                    }
                    continue;
                }
            };
            let (service, caller, answers) = (self.clone(), caller.clone(), answers.clone());
            let unread = unread.clone();
            tokio::spawn(async move {
                let outcome = service.sign_for(&caller, message, arrived, &mut permit).await;
                tokio::select! {
                    biased;
                    // An error of the queue means that the caller has disconnected.
                    sent = timeout(ANSWER_WAIT_MAX, answers.send(Ok(answer(id, outcome)))) => {
                        if sent.is_err() {
                            unread.notify_one();
                        }
                    }
                    () = permit.revoked() => {}
                }
            });
        }
    }
}

fn answer(id: u64, outcome: Result<Signature, Rejection>) -> SignAnswer {
    let outcome = match outcome {
        Ok(signature) => Outcome::Signature(signature),
        Err(rejection) => Outcome::Rejection(rejection.into()),
    };
    SignAnswer { id, outcome: Some(outcome) }
}
