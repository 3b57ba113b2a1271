//! One connection: two directions, each with the data that has arrived, and the segments that arrived too early.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{HostId, Network, State};

pub type ConnectionId = u64;

/// Bytes that one direction may have in transit or unread; beyond that, the writer waits.
const WINDOW_BYTES: usize = 1024 * 1024;
/// Bytes of one segment.
const SEGMENT_BYTES: usize = 64 * 1024;

/// An end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Dialer,
    Acceptor,
}

impl Side {
    fn other(self) -> Self {
        match self {
            Self::Dialer => Self::Acceptor,
            Self::Acceptor => Self::Dialer,
        }
    }
}

#[derive(Debug)]
pub enum Body {
    /// Requests a connection to this port.
    Open(u16),
    /// The port accepts the connection.
    Accepted,
    /// No process listens on the port.
    Refused,
    /// Bytes of the stream.
    Data(Bytes),
    /// No bytes will follow.
    End,
    /// The other side does not know this connection.
    Reset,
}

impl Body {
    pub fn length(&self) -> u64 {
        if let Self::Data(bytes) = self { bytes.len() as u64 } else { 0 }
    }
}

/// A message from one side to the other.
#[derive(Debug)]
pub struct Segment {
    pub connection: ConnectionId,
    /// Side that receives it.
    pub to: Side,
    /// Its position among the segments of this direction.
    pub number: u64,
    pub body: Body,
}

/// State of the dialer's connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Opening {
    Asked,
    Open,
    Refused,
}

#[derive(Debug, Default)]
struct End {
    host: HostId,
    /// Number of the next segment that this side sends.
    next_sent: u64,
    /// Number of the next segment that this side accepts.
    next_taken: u64,
    early: BTreeMap<u64, Body>,
    inbox: VecDeque<Bytes>,
    /// Bytes that the other side sent and this one has not read.
    unread: usize,
    /// The other side will send no more data.
    ended: bool,
    broken: bool,
    /// This side has announced that it sends no more data.
    has_ended: bool,
    /// This side was dropped, or its host lost it.
    closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl End {
    fn is_lost(&self) -> bool {
        self.broken || self.closed
    }
}

fn reset<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
}

pub struct Connection {
    opening: Opening,
    ends: [End; 2],
}

impl Connection {
    pub fn new(dialer: HostId, acceptor: HostId) -> Self {
        let end = |host| End { host, ..End::default() };
        Self { opening: Opening::Asked, ends: [end(dialer), end(acceptor)] }
    }

    pub fn host(&self, side: Side) -> HostId {
        self.ends[side as usize].host
    }

    /// The host has lost its power: it forgets this connection, without a message to the other side.
    pub fn forget(&mut self, host: HostId) {
        for end in self.ends.iter_mut().filter(|end| end.host == host) {
            (end.closed, end.has_ended) = (true, true);
        }
    }

    /// Processes a segment that arrived; returns the immediate answer, if there is one.
    pub fn take(&mut self, segment: Segment, wakers: &mut Vec<Waker>) -> Option<Segment> {
        let end = &mut self.ends[segment.to as usize];
        match segment.body {
            Body::Accepted | Body::Refused => {
                let accepted = matches!(segment.body, Body::Accepted);
                self.opening = if accepted { Opening::Open } else { Opening::Refused };
                wakers.extend(end.reader.take());
                return None;
            }
            Body::Reset => end.broken = true,
            _ if end.closed => {
                let to = segment.to.other();
                return Some(Segment { connection: segment.connection, to, number: 0, body: Body::Reset });
            }
            body => {
                end.early.insert(segment.number, body);
                while let Some(body) = end.early.remove(&end.next_taken) {
                    end.next_taken += 1;
                    match body {
                        Body::Data(bytes) => end.inbox.push_back(bytes),
                        _ => end.ended = true,
                    }
                }
            }
        }
        wakers.extend(end.reader.take());
        wakers.extend(end.writer.take());
        None
    }
}

impl State {
    fn send_to_other(&mut self, id: ConnectionId, side: Side, body: Body) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let end = &mut connection.ends[side as usize];
        let (from, number) = (end.host, end.next_sent);
        end.next_sent += 1;
        let to = connection.host(side.other());
        self.send(from, to, Segment { connection: id, to: side.other(), number, body });
    }

    fn end(&mut self, id: ConnectionId, side: Side) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if !std::mem::replace(&mut connection.ends[side as usize].has_ended, true) {
            self.send_to_other(id, side, Body::End);
        }
    }
}

/// One side of an open connection, as its host uses it.
pub struct Stream {
    network: Network,
    connection: ConnectionId,
    side: Side,
}

impl Stream {
    pub fn new(network: Network, connection: ConnectionId, side: Side) -> Self {
        Self { network, connection, side }
    }

    /// Waits for the answer of the other side.
    pub async fn opened(&self) -> io::Result<()> {
        std::future::poll_fn(|cx| {
            let mut state = self.network.lock();
            let Some(connection) = state.connections.get_mut(&self.connection) else {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            };
            match connection.opening {
                Opening::Asked => {
                    let before = connection.ends[self.side as usize].reader.replace(cx.waker().clone());
                    drop(state);
                    drop(before);
                    Poll::Pending
                }
                Opening::Open => Poll::Ready(Ok(())),
                Opening::Refused => Poll::Ready(Err(io::ErrorKind::ConnectionRefused.into())),
            }
        })
        .await
    }

    /// Runs `action` on this side and the other one. A waker that it returns is dropped after the lock is released.
    fn poll<T>(
        &self,
        action: impl FnOnce(&mut End, &mut End) -> (Poll<io::Result<T>>, Option<Waker>),
    ) -> Poll<io::Result<T>> {
        let (result, left) = self.network.with(|state| {
            let Some(connection) = state.connections.get_mut(&self.connection) else { return (reset(), None) };
            let [dialer, acceptor] = &mut connection.ends;
            match self.side {
                Side::Dialer => action(dialer, acceptor),
                Side::Acceptor => action(acceptor, dialer),
            }
        });
        drop(left);
        result
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut freed = None;
        let read = self.poll(|ours, theirs| {
            let Some(front) = ours.inbox.front_mut() else {
                return match ours.ended {
                    true => (Poll::Ready(Ok(())), None),
                    false if ours.is_lost() => (reset(), None),
                    false => (Poll::Pending, ours.reader.replace(cx.waker().clone())),
                };
            };
            let length = front.len().min(out.remaining());
            out.put_slice(&front[..length]);
            front.advance(length);
            if front.is_empty() {
                ours.inbox.pop_front();
            }
            ours.unread -= length;
            freed = theirs.writer.take();
            (Poll::Ready(Ok(())), None)
        });
        if let Some(writer) = freed {
            writer.wake();
        }
        read
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let room = self.poll(|ours, theirs| {
            if ours.is_lost() || ours.has_ended {
                return (reset(), None);
            }
            let room = WINDOW_BYTES.saturating_sub(theirs.unread).min(SEGMENT_BYTES).min(bytes.len());
            if room == 0 && !bytes.is_empty() {
                return (Poll::Pending, ours.writer.replace(cx.waker().clone()));
            }
            theirs.unread += room;
            (Poll::Ready(Ok(room)), None)
        });
        if let Poll::Ready(Ok(room @ 1..)) = room {
            let data = Body::Data(Bytes::copy_from_slice(&bytes[..room]));
            self.network.with(|state| state.send_to_other(self.connection, self.side, data));
        }
        room
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.with(|state| state.end(self.connection, self.side));
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.network.with(|state| {
            state.end(self.connection, self.side);
            let Some(connection) = state.connections.get_mut(&self.connection) else { return };
            connection.ends[self.side as usize].closed = true;
            if connection.ends.iter().all(|end| end.closed) {
                state.connections.remove(&self.connection);
            }
        });
    }
}
