//! One client connection: reads the available bytes, answers all commands in them, and sends the answers together.
//!
//! Flow: [`Connection::run`] reads into one buffer, [`Connection::answer`] writes the answers to all complete commands
//! into another, and one write sends them. A client that sends one command at a time costs one read and one write for
//! each. Invalidations and notifications are written between two answers.
//! Invariant: the read buffer never exceeds the limit of a command. While more than [`OUTPUT_BYTES_MAX`] of answers
//! wait for the client, nothing more is read from it; after [`STALL_MS_MAX`] of that, it is disconnected.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use cinnabar_runtime::env::BoxIo;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::Source;
use super::failure::Failure;
use super::limits::{
    BATCHES_PER_TURN, CHANGES_PER_TURN, KEEP_BYTES_MAX, KEYS_PER_TURN, OUTPUT_BYTES_MAX, READ_BYTES, STALL_MS_MAX,
};
use super::notices::Notice;
use super::parser::{Args, Parser};
use super::reply::Reply;
use super::session::{Flow, Session};
use super::transaction::Transaction;

/// A client's connection.
pub struct Connection<S> {
    input: BytesMut,
    parser: Parser,
    responder: Responder<S>,
}

/// The parts of a connection that an answer needs.
struct Responder<S> {
    stream: BoxIo,
    reply: Reply,
    session: Session<S>,
}

/// Reason why answering stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// No complete command is left.
    Input,
    /// The client has finished, or sent something that cannot be parsed.
    End,
}

impl<S: Source> Connection<S> {
    /// Creates a connection.
    pub(super) fn new(stream: BoxIo, session: Session<S>) -> Self {
        let responder = Responder { stream, reply: Reply::default(), session };
        Self { input: BytesMut::new(), parser: Parser::default(), responder }
    }

    /// Serves the client until the connection ends.
    ///
    /// # Errors
    /// I/O errors; [`io::ErrorKind::TimedOut`] for a client that does not read its answers.
    pub(super) async fn run(mut self) -> io::Result<()> {
        while self.answer().await? == Stop::Input {
            let Responder { stream, reply, session } = &mut self.responder;
            let notice = tokio::select! {
                biased;
                read = read(stream, &mut self.input, reply) => match read? {
                    0 => break,
                    _ => None,
                },
                notice = session.next_notice() => Some(notice),
            };
            self.responder.notify(notice).await?;
        }
        drain(&mut self.responder.stream, &mut self.responder.reply, 0).await
    }

    /// Answers the complete commands in the buffer.
    async fn answer(&mut self) -> io::Result<Stop> {
        let Self { input, parser, responder } = self;
        let (mut at, mut prefetched) = (0, 0);
        let stop = loop {
            let rest = &input[at..];
            if at > 0 && at >= prefetched && !rest.is_empty() {
                prefetched = at + responder.session.prefetch(rest);
            }
            match parser.next(rest) {
                Ok(None) => break Stop::Input,
                Ok(Some(used)) => at += used,
                Err(error) => {
                    responder.reply.error(&format_args!("ERR Protocol error: {error}"));
                    break Stop::End;
                }
            }
            let args = parser.args(rest);
            match responder.session.execute(args, &mut responder.reply) {
                Flow::End => break Stop::End,
                Flow::Exec(transaction) => responder.transaction(transaction).await?,
                flow => responder.complete(flow, args).await?,
            }
            responder.session.finish(&mut responder.reply);
        };
        input.advance(at);
        if at > 0 {
            responder.session.count_reads();
        }
        Ok(stop)
    }
}

// === impl Responder ===

impl<S: Source> Responder<S> {
    /// Writes the part of an answer that may have to wait.
    async fn complete(&mut self, flow: Flow, args: Args<'_>) -> io::Result<()> {
        let answered = match flow {
            Flow::Next | Flow::End | Flow::Exec(_) => Ok(()),
            Flow::Values => return self.values(args).await,
            Flow::Miss => {
                send(&mut self.stream, &mut self.reply).await?;
                self.session.miss(args, &mut self.reply).await
            }
            Flow::Count => self.session.count(&mut self.reply).await,
            Flow::Page(page) => self.session.page(page, &mut self.reply).await,
            Flow::AtLeast(index) => {
                if index > 0 {
                    // Earlier answers do not wait with this one.
                    send(&mut self.stream, &mut self.reply).await?;
                }
                self.session.record(args.get(1).unwrap_or_default(), index, &mut self.reply).await
            }
        };
        if let Err(failure) = answered {
            self.reply.error(&failure);
        }
        self.make_room().await
    }

    /// `MGET`: sends values as fast as the client reads them, and holds none.
    async fn values(&mut self, args: Args<'_>) -> io::Result<()> {
        for (n, key) in args.rest(1).enumerate() {
            let read = match self.session.read(key) {
                Err(Failure::Absent) => self.session.fetch(key).await,
                read => read,
            };
            match read {
                Ok(_) | Err(Failure::Miss(_)) if n == 0 => self.reply.array(args.len() - 1),
                Ok(_) | Err(Failure::Miss(_)) => {}
                Err(failure) if n == 0 => {
                    self.reply.error(&failure);
                    return self.make_room().await;
                }
                // Part of the array is written, perhaps sent: an incomplete answer must not look like a complete one.
                Err(failure) => return Err(io::Error::other(failure)),
            }
            match read {
                Ok(read) => self.reply.bulk_or_nil(read.record.as_ref().map(|record| &record.value[..])),
                Err(miss) => self.reply.error(&miss),
            }
            self.make_room().await?;
            share(n, KEYS_PER_TURN).await;
        }
        Ok(())
    }

    /// `EXEC`: answers the queued commands in one array.
    async fn transaction(&mut self, transaction: Transaction) -> io::Result<()> {
        let (mut parser, mut rest) = (Parser::default(), transaction.bytes());
        self.reply.array(transaction.commands());
        for n in 0..transaction.commands() {
            let used = parser.next(rest).ok().flatten().expect("these bytes were parsed when they were queued");
            let args = parser.args(rest);
            let flow = self.session.execute(args, &mut self.reply);
            self.complete(flow, args).await?;
            rest = &rest[used..];
            share(n, KEYS_PER_TURN).await;
        }
        Ok(())
    }

    /// Passes on `first` and some notices that wait, so that neither commands nor notices starve the other.
    async fn notify(&mut self, mut first: Option<Notice>) -> io::Result<()> {
        for _ in 0..BATCHES_PER_TURN {
            let Some(notice) = first.take().or_else(|| self.session.next_notice().now_or_never()) else { break };
            match notice {
                Notice::Changes(changes) => {
                    for (n, change) in changes.iter().enumerate() {
                        self.session.changed(change, &mut self.reply);
                        self.make_room().await?;
                        share(n, CHANGES_PER_TURN).await;
                    }
                }
                Notice::Gap(reason) => self.session.missed(reason, &mut self.reply)?,
            }
        }
        self.make_room().await
    }

    /// Waits for a client that has too many unread answers.
    async fn make_room(&mut self) -> io::Result<()> {
        if self.reply.unsent().len() > OUTPUT_BYTES_MAX {
            drain(&mut self.stream, &mut self.reply, OUTPUT_BYTES_MAX / 2).await?;
        }
        Ok(())
    }
}

/// Lets other tasks run after the last step of a turn.
async fn share(step: usize, steps_per_turn: usize) {
    if (step + 1).is_multiple_of(steps_per_turn) {
        tokio::task::yield_now().await;
    }
}

/// Reads, and continues to send in the meantime; returns 0 at the end. A client may write a long pipeline before it
/// reads: both directions must progress, or each side would wait for the other. May be dropped at any time.
async fn read(stream: &mut BoxIo, input: &mut BytesMut, reply: &mut Reply) -> io::Result<usize> {
    if input.is_empty() && input.capacity() > KEEP_BYTES_MAX {
        *input = BytesMut::new();
    }
    input.reserve(READ_BYTES);
    send(stream, reply).await?;
    while !reply.unsent().is_empty() {
        let step = poll_fn(|cx| {
            if let Poll::Ready(written) = poll_write(stream, reply, cx) {
                return Poll::Ready(written.map(|()| None));
            }
            let reading = pin!(stream.read_buf(&mut *input));
            reading.poll(cx).map_ok(Some)
        });
        if let Some(count) = within_bound(step).await? {
            return Ok(count);
        }
    }
    stream.read_buf(input).await
}

/// Sends some of the unsent bytes; there must be some.
fn poll_write(stream: &mut BoxIo, reply: &mut Reply, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    let count = ready!(Pin::new(stream).poll_write(cx, reply.unsent()))?;
    reply.sent(count);
    Poll::Ready(if count == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(()) })
}

/// Sends as much as is possible without waiting.
async fn send(stream: &mut BoxIo, reply: &mut Reply) -> io::Result<()> {
    poll_fn(|cx| {
        while !reply.unsent().is_empty() {
            match poll_write(stream, reply, cx) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => break,
            }
        }
        Poll::Ready(Ok(()))
    })
    .await
}

/// Sends until at most `left` bytes are unsent.
async fn drain(stream: &mut BoxIo, reply: &mut Reply, left: usize) -> io::Result<()> {
    while reply.unsent().len() > left {
        within_bound(poll_fn(|cx| poll_write(stream, reply, cx))).await?;
    }
    Ok(())
}

async fn within_bound<T>(ready: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let stalled = |_| io::Error::new(io::ErrorKind::TimedOut, "the client is not reading its replies");
    tokio::time::timeout(Duration::from_millis(STALL_MS_MAX), ready).await.map_err(stalled)?
}
