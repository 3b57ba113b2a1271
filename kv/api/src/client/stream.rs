//! A client's writes to one voter, over one stream. Writes that are ready together share packets and wake-ups, which a
//! call for each write cannot.
//!
//! A voter that refuses the stream gets single calls: it is older, or the call's error gives the reason.
//! Invariant: the end of a stream is never a final rejection of a write, because the write may have been applied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{SetOnce, mpsc, oneshot};
use tokio::time::Instant;
use tonic::codegen::tokio_stream::StreamExt;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::is_passing;
use crate::limits::{MESSAGE_BYTES_MAX, SESSION_ANSWERS_MAX};
use crate::proto::writes_client::WritesClient;
use crate::proto::{WriteAnswer, WriteRequest, WriteResponse};

/// Time after which a voter that refused the stream is asked for one again.
const REFUSED_FOR: Duration = Duration::from_secs(60);

type Waiter = oneshot::Sender<WriteAnswer>;

/// The stream to one voter; opened by the first write, and again after it has ended.
#[derive(Default)]
pub struct WriteStream(Mutex<Option<Open>>);

#[derive(Clone)]
struct Open {
    requests: mpsc::Sender<(WriteRequest, Waiter)>,
    /// Error for the writes without an answer; none if the voter refused the stream.
    end: Arc<SetOnce<Option<Status>>>,
    since: Instant,
}

/// Ends a stream even if its task is dropped, as with the runtime of the write that opened it.
struct Ending(Arc<SetOnce<Option<Status>>>);

impl Ending {
    fn set(&self, end: Option<Status>) {
        let _ = self.0.set(end);
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.set(Some(Status::unavailable("the stream of writes was cancelled")));
    }
}

impl WriteStream {
    /// Sends a write and waits for its answer; none if the voter refuses the stream, and has not seen the write.
    pub async fn write(
        &self,
        channel: &Channel,
        now: Instant,
        request: WriteRequest,
    ) -> Option<Result<WriteResponse, Status>> {
        let Open { requests, end, .. } = self.open(channel, now);
        let (waiter, answer) = oneshot::channel();
        let answered = async {
            requests.send((request, waiter)).await.ok()?;
            answer.await.ok()
        };
        tokio::select! {
            biased;
            Some(answer) = answered => {
                Some(answer.response.ok_or_else(|| Status::new(Code::from_i32(answer.code), answer.message)))
            }
            end = end.wait() => end.clone().map(Err),
        }
    }

    fn open(&self, channel: &Channel, now: Instant) -> Open {
        let mut current = self.0.lock();
        current.take_if(|open| open.end.get().is_some_and(|end| end.is_some() || now >= open.since + REFUSED_FOR));
        let open = current.get_or_insert_with(|| {
            let (requests, queue) = mpsc::channel(SESSION_ANSWERS_MAX);
            let open = Open { requests, end: Arc::default(), since: now };
            let (channel, end) = (channel.clone(), Ending(open.end.clone()));
            tokio::spawn(async move { end.set(run(channel, queue).await) });
            open
        });
        open.clone()
    }
}

/// Sends the queued writes and passes on their answers, until the stream ends; returns [`Open::end`].
async fn run(channel: Channel, queue: mpsc::Receiver<(WriteRequest, Waiter)>) -> Option<Status> {
    let waiting = Arc::new(Mutex::new(BTreeMap::<u64, Waiter>::new()));
    let sent = waiting.clone();
    // A write whose caller has given up is not sent any more.
    let requests =
        ReceiverStream::new(queue).filter(|(_, waiter)| !waiter.is_closed()).map(move |(request, waiter)| {
            let mut sent = sent.lock();
            sent.insert(request.sequence, waiter);
            if sent.len() > 2 * SESSION_ANSWERS_MAX {
                sent.retain(|_, waiter| !waiter.is_closed());
            }
            request
        });
    let mut answers =
        match WritesClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX).stream(requests).await {
            Ok(answers) => answers.into_inner(),
            Err(status) => return is_passing(&status).then_some(status),
        };
    loop {
        match answers.message().await {
            Ok(Some(answer)) => {
                if let Some(waiter) = waiting.lock().remove(&answer.sequence) {
                    let _ = waiter.send(answer);
                }
            }
            Ok(None) => return Some(Status::unavailable("the voter ended the stream of writes")),
            Err(status) if is_passing(&status) => return Some(status),
            Err(status) => return Some(Status::unavailable(status.message())),
        }
    }
}
