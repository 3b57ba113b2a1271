//! The loop that serves one connection: requests are read in order, and answered in any order.
//!
//! Invariant: every whole message gets one reply with its id, also a malformed one. A request counts as open until its
//! reply is written, so a client that does not read is not read either. Handlers go on while a write waits, so such a
//! client holds nothing but its own connection.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::timeout;

use super::message::{ErrorCode, Header, Message, PADDED_BYTES, Selector};
use super::operation::{Operation, opcode};

/// The limits of one connection.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of open requests, at least 1. A long message counts once for each KiB. Reading pauses at the
    /// limit.
    pub open_max: u16,
    /// Longest wait for the next header, and then for its body.
    pub idle: Duration,
    /// Longest wait for the client to take one reply.
    pub write: Duration,
}

/// A request for a signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The key.
    pub selector: Selector,
    /// The signature.
    pub operation: Operation,
    /// The compliance region that the request must stay in; 0 for none.
    pub region: u8,
}

/// Reason why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The client closed it, or it broke.
    Closed,
    /// No message came within [`Limits::idle`].
    Idle,
    /// The client did not take a reply within [`Limits::write`].
    Unread,
    /// The server stopped.
    Stopped,
}

/// Serves a connection until it ends.
///
/// `handler` returns the signature, and must limit its own time. Its futures run on this task: it moves long
/// computations elsewhere. It gets the error in place of a request that is malformed or not permitted, so that it can
/// count it, and returns that error. Pings do not reach it.
///
/// Reading ends when `stop` completes, or the client is idle or closes its side. Open requests are still answered.
/// Dropping the future closes the connection at once.
pub async fn serve<S, H, F>(stream: S, limits: Limits, stop: impl Future<Output = ()>, handler: H) -> End
where
    S: AsyncRead + AsyncWrite,
    H: Fn(Result<Request, ErrorCode>) -> F,
    F: Future<Output = Result<Bytes, ErrorCode>>,
{
    let (mut reader, mut writer) = tokio::io::split(stream);
    let open = Semaphore::new(limits.open_max.into());
    // Each item of both queues has a permit of `open`, which limits their length.
    let (requests, mut received) = mpsc::unbounded_channel();
    let (replies, mut ready) = mpsc::unbounded_channel();
    let mut end = End::Closed;
    let reading = async {
        end = tokio::select! {
            biased;
            () = stop => End::Stopped,
            end = read(&mut reader, limits, &open, requests) => end,
        };
        Ok::<(), End>(())
    };
    let answering = async {
        let replies = replies;
        let mut answers = futures::stream::FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(answer) = answers.next() => drop(replies.send(answer)),
                Some(request) = received.recv() => answers.push(answer(request, &handler)),
                else => return Ok::<(), End>(()),
            }
        }
    };
    let writing = async {
        while let Some((reply, _permit)) = ready.recv().await {
            write(&mut writer, reply, limits.write).await?;
        }
        let _ = timeout(limits.write, writer.shutdown()).await;
        Ok::<(), End>(())
    };
    let failed = futures::future::try_join3(reading, answering, writing).await.err();
    failed.unwrap_or(end)
}

type Received<'a> = (Header, Bytes, SemaphorePermit<'a>);

async fn read<'a>(
    reader: &mut (impl AsyncRead + Unpin),
    limits: Limits,
    open: &'a Semaphore,
    requests: mpsc::UnboundedSender<Received<'a>>,
) -> End {
    loop {
        let Ok(header) = timeout(limits.idle, Header::read(reader)).await else { return End::Idle };
        let Ok(header) = header else { return End::Closed };
        let weight = (header.length / PADDED_BYTES as u16 + 1).min(limits.open_max);
        let Ok(permit) = open.acquire_many(weight.into()).await else { return End::Closed };
        let Ok(body) = timeout(limits.idle, header.read_body(reader)).await else { return End::Idle };
        let Ok(body) = body else { return End::Closed };
        drop(requests.send((header, body, permit)));
    }
}

async fn answer<'a, H, F>((header, body, permit): Received<'a>, handler: &H) -> (Vec<u8>, SemaphorePermit<'a>)
where
    H: Fn(Result<Request, ErrorCode>) -> F,
    F: Future<Output = Result<Bytes, ErrorCode>>,
{
    let outcome = match Message::decode(header, body) {
        Ok(Message { opcode: opcode::PING, payload, .. }) => Ok((opcode::PONG, payload)),
        message => {
            let request = message.and_then(|Message { opcode, payload, selector, region, .. }| {
                Ok(Request { selector, operation: Operation::parse(opcode, payload)?, region })
            });
            handler(request).await.map(|signature| (opcode::SUCCESS, signature))
        }
    };
    let reply = outcome.and_then(|(opcode, payload)| Message::new(header.id, opcode, payload).encode());
    let error = |code: ErrorCode| Message::new(header.id, opcode::ERROR, vec![code as u8].into()).encode();
    (reply.or_else(error).expect("an error reply is short"), permit)
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), reply: Vec<u8>, wait: Duration) -> Result<(), End> {
    let written = async {
        writer.write_all(&reply).await?;
        writer.flush().await
    };
    timeout(wait, written).await.map_err(|_| End::Unread)?.map_err(|_| End::Closed)
}
