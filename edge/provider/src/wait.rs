//! The two ways to wait for a call: by blocking, and through one descriptor that a server polls.
//!
//! Invariant: while a call waits, the descriptor becomes readable by its deadline. At other times, it is not readable.

use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, epoll, poll};
use rustix::io::Errno;
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

use crate::call::{Call, Step};
use crate::error::{Error, Reason, Result};
use crate::pool::Link;
use crate::protocol::Response;

/// Reads `CLOCK_MONOTONIC`.
pub type Clock = fn() -> Duration;

/// Completes a call on this thread.
pub fn block(mut call: Call, now: Clock) -> Result<Response> {
    loop {
        let now = now();
        match call.step(now)? {
            Step::Wait(until) => {
                let mut socket = call.link.socket.as_ref().map(|socket| PollFd::new(socket, PollFlags::IN));
                match poll(socket.as_mut_slice(), Some(&timespec(until.saturating_sub(now)))) {
                    Ok(_) | Err(Errno::INTR) => {}
                    Err(error) => return Err(cannot_wait(error)),
                }
            }
            Step::Done(response) => {
                call.finish();
                return Ok(response);
            }
        }
    }
}

/// The descriptor of one TLS connection, and its waiting call.
///
/// Servers expect the descriptor to stay open as long as the connection. The socket and timer behind it are only
/// borrowed, so an established connection occupies none of the edge node's.
pub struct Waiter {
    epoll: OwnedFd,
    call: Option<Call>,
    now: Clock,
}

impl Waiter {
    pub fn new(now: Clock) -> Result<Self> {
        Ok(Self { epoll: epoll::create(epoll::CreateFlags::CLOEXEC).map_err(cannot_wait)?, call: None, now })
    }

    pub fn descriptor(&self) -> RawFd {
        self.epoll.as_raw_fd()
    }

    /// Runs a call until it must wait, which is `None`.
    pub fn start(&mut self, mut call: Call) -> Result<Option<Response>> {
        match call.step((self.now)())? {
            Step::Wait(until) => {
                self.watch(&mut call.link, until).map_err(cannot_wait)?;
                self.call = Some(call);
                Ok(None)
            }
            Step::Done(response) => {
                call.finish();
                Ok(Some(response))
            }
        }
    }

    /// Continues the waiting call, like `start`.
    pub fn resume(&mut self) -> Result<Option<Response>> {
        let call = self.call.take().ok_or_else(|| Reason::Timeout.because("the server has closed the connection"))?;
        for source in call.link.socket.iter().chain(&call.link.timer) {
            epoll::delete(&self.epoll, source).map_err(cannot_wait)?;
        }
        self.start(call)
    }

    fn watch(&self, link: &mut Link, until: Duration) -> rustix::io::Result<()> {
        let timer = match &link.timer {
            Some(timer) => timer,
            None => link.timer.insert(time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?),
        };
        let once = Itimerspec { it_interval: timespec(Duration::ZERO), it_value: timespec(until) };
        time::timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &once)?;
        let mut sources = link.socket.iter().chain([timer]).map(AsFd::as_fd);
        sources.try_for_each(|fd| epoll::add(&self.epoll, fd, epoll::EventData::new_u64(0), epoll::EventFlags::IN))
    }
}

fn timespec(duration: Duration) -> Timespec {
    duration.try_into().expect("it is at most the uptime and a timeout")
}

fn cannot_wait(error: Errno) -> Error {
    let remedy = if error == Errno::MFILE { ": raise the server's limit of open files" } else { "" };
    Reason::Internal.because(format_args!("cannot wait for the edge node: {error}{remedy}"))
}
