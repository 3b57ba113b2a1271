//! One request to the edge node, as a state machine that never blocks.
//!
//! Flow: connect if necessary, send, receive. If the node is away or still starts, the call tries again after a pause,
//! until its deadline. A repeated request is harmless: it changes nothing at the node.
//!
//! Invariant: a response counts only with the request's id, and a connection with an unanswered request is closed.

use std::fmt::Display;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType};

use crate::error::{Error, Reason, Result, shorten};
use crate::limits::{BACKOFF_MAX, BACKOFF_MIN, GRACE, READ_BYTES, REJECTION_BYTES_MAX, RESPONSE_BYTES_MAX};
use crate::pool::{Link, Pool};
use crate::protocol::{GREETING, OVERLOADED, Request, Response, STALE};

/// A request in progress. Times are those of the monotonic clock.
pub struct Call {
    pub link: Link,
    pool: Arc<Pool>,
    request: Request,
    /// Of the last attempt.
    id: u64,
    /// Set by the first step.
    deadline: Option<Duration>,
    state: State,
    backoff: Duration,
    received: Vec<u8>,
}

enum State {
    Unsent { not_before: Duration },
    Sent { is_reused: bool },
}

/// The result of a step.
pub enum Step {
    /// The next step is due at this time, or as soon as the link's socket is readable, if there is one.
    Wait(Duration),
    /// A response of the kind that the request asks for.
    Done(Response),
}

impl Call {
    pub fn new(pool: Arc<Pool>, socket: Arc<Path>, request: Request) -> Self {
        let (link, state) = (pool.take(socket), State::Unsent { not_before: Duration::ZERO });
        Self { link, pool, request, id: 0, deadline: None, state, backoff: BACKOFF_MIN, received: Vec::new() }
    }

    /// Makes all progress that is possible without waiting. It may be called too early.
    pub fn step(&mut self, now: Duration) -> Result<Step> {
        let timeout = self.pool.timeout()?;
        let deadline = *self.deadline.get_or_insert(now + timeout);
        loop {
            let (failure, is_reused) = match self.state {
                State::Unsent { not_before } if now < not_before => return Ok(Step::Wait(not_before)),
                State::Unsent { .. } => {
                    let is_reused = self.link.socket.is_some();
                    match self.send(now, deadline.saturating_sub(now)) {
                        Ok(()) => {
                            self.state = State::Sent { is_reused };
                            return Ok(Step::Wait(deadline));
                        }
                        Err(error) => (self.error(Reason::Unreachable, error), is_reused),
                    }
                }
                State::Sent { is_reused } => match self.receive() {
                    Ok(None) if now < deadline => return Ok(Step::Wait(deadline)),
                    Ok(None) => {
                        let waited = format_args!("timeout_ms is {}", timeout.as_millis());
                        return Err(self.error(Reason::Timeout, waited));
                    }
                    Ok(Some((id, Response::Rejection { code, message }))) => {
                        let error = self.error(Reason::Rejected, shorten(&message, REJECTION_BYTES_MAX));
                        // A node that has just started is stale for a moment. One with too many connections may
                        // have room soon.
                        if code != STALE && (code, id) != (OVERLOADED, 0) {
                            return Err(error);
                        }
                        (error, false)
                    }
                    Ok(Some((_, response))) => return Ok(Step::Done(response)),
                    Err(error) if error.reason == Reason::Response && !is_reused => return Err(error),
                    Err(error) => (error, is_reused),
                },
            };
            self.link.socket = None;
            // A kept connection may have broken long ago, so its failure costs no pause.
            let not_before = if is_reused { now } else { now + self.backoff };
            if not_before >= deadline {
                return Err(failure);
            }
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
            self.state = State::Unsent { not_before };
        }
    }

    /// Ends the call. Its connection is kept if it has brought a signature: lookups happen when a server starts,
    /// before it forks.
    pub fn finish(self) {
        if matches!(self.request, Request::Sign { .. }) {
            self.pool.keep(self.link);
        }
    }

    fn send(&mut self, now: Duration, left: Duration) -> io::Result<()> {
        // Unlike a counter, the time does not repeat in a forked process.
        self.id = (now.as_nanos() as u64).max(1);
        let budget_ms = (left.saturating_sub(GRACE).max(left / 2).as_millis() as u64).max(1);
        let (socket, greeting) = match &self.link.socket {
            Some(socket) => (socket, &[][..]),
            None => (&*self.link.socket.insert(connect(&self.link.path)?), GREETING),
        };
        self.received.clear();
        let bytes = [greeting, &self.request.frame(self.id, budget_ms)].concat();
        // The socket's buffer is empty, and larger than any request.
        match net::send(socket, &bytes, SendFlags::NOSIGNAL) {
            Ok(sent) if sent < bytes.len() => Err(io::ErrorKind::WriteZero.into()),
            // The node may have left its reason before it closed the connection.
            Ok(_) | Err(Errno::PIPE) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The response and its id, once it is complete.
    fn receive(&mut self) -> Result<Option<(u64, Response)>> {
        let socket = self.link.socket.as_ref().expect("a request was sent on it");
        loop {
            self.received.reserve(READ_BYTES);
            match net::recv(socket, spare_capacity(&mut self.received), RecvFlags::empty()) {
                Ok((0, _)) => return Err(self.error(Reason::Unreachable, "the edge node closed the connection")),
                Ok(_) => {}
                Err(Errno::AGAIN) => return Ok(None),
                Err(error) => return Err(self.error(Reason::Unreachable, error)),
            }
            let Some((length, rest)) = self.received.split_first_chunk() else { continue };
            let length = u32::from_be_bytes(*length) as usize;
            let foreign = || self.error(Reason::Response, "not the plain protocol: is this a current edge node?");
            if length > RESPONSE_BYTES_MAX {
                return Err(foreign());
            }
            let Some(body) = rest.get(..length) else { continue };
            let (id, response) = Response::parse(body).ok_or_else(foreign)?;
            let is_ours = match (&self.request, &response) {
                (_, Response::Rejection { .. }) => id == self.id || id == 0,
                (Request::Sign { .. }, Response::Signature(_))
                | (Request::Certificates { .. }, Response::Certificates(_)) => id == self.id && rest.len() == length,
                _ => false,
            };
            let other = || self.error(Reason::Response, "it belongs to another request");
            return is_ours.then_some(Some((id, response))).ok_or_else(other);
        }
    }

    fn error(&self, reason: Reason, details: impl Display) -> Error {
        let path = self.link.path.display();
        reason.because(match &self.request {
            Request::Sign { zone, certificate, .. } => format!("{details} ({zone}/{certificate} at {path})"),
            Request::Certificates { hostname } => format!("{details} ({hostname} at {path})"),
        })
    }
}

/// A Unix socket connects at once, or fails: a full backlog is `EAGAIN`.
fn connect(path: &Path) -> io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}
