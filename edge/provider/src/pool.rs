//! The provider's settings, and its idle connections.
//!
//! Invariant: a connection has at most one open request, and is idle only after the whole response. Only the process
//! and user that opened it use it: the edge node grants rights by the user that connected.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::{Pid, Uid, geteuid, getpid};

use crate::error::{Reason, Result};
use crate::limits::{IDLE_MAX, SOCKET_DEFAULT, TIMEOUT_DEFAULT, TIMEOUT_MAX};
use crate::uri::Uri;

/// The state of one loaded provider.
pub struct Pool {
    socket: Arc<Path>,
    /// `None` if the setting is invalid.
    timeout: Option<Duration>,
    /// Nobody waits for this lock: after a fork, the thread that holds it may not exist.
    idle: Mutex<Vec<Link>>,
}

/// The descriptors of one call.
pub struct Link {
    pub path: Arc<Path>,
    /// `None` until it has connected.
    pub socket: Option<OwnedFd>,
    /// Wakes a paused job. `None` until a job needs it.
    pub timer: Option<OwnedFd>,
    process: Pid,
    user: Uid,
}

impl Pool {
    /// The arguments are the settings in the provider's section of `openssl.cnf`.
    pub fn new(socket: Option<&str>, timeout_ms: Option<&str>) -> Self {
        let timeout = timeout_ms.map_or(Some(TIMEOUT_DEFAULT), |ms| ms.parse().ok().map(Duration::from_millis));
        let timeout = timeout.filter(|timeout| !timeout.is_zero() && *timeout <= TIMEOUT_MAX);
        Self { socket: Path::new(socket.unwrap_or(SOCKET_DEFAULT)).into(), timeout, idle: Mutex::default() }
    }

    /// Time for one call. An invalid setting fails each key, because OpenSSL does not report why a provider did not
    /// start.
    pub fn timeout(&self) -> Result<Duration> {
        self.timeout.ok_or_else(|| {
            Reason::Setting.because(format!("timeout_ms must be a number from 1 to {}", TIMEOUT_MAX.as_millis()))
        })
    }

    /// The socket of the edge node that a URI means.
    pub fn socket(&self, uri: &Uri) -> Arc<Path> {
        uri.socket.as_deref().map_or_else(|| self.socket.clone(), Arc::from)
    }

    /// The idle link to `path` that was used last, or one that has not connected yet.
    pub fn take(&self, path: Arc<Path>) -> Link {
        let (process, user) = (getpid(), geteuid());
        if let Ok(mut idle) = self.idle.try_lock() {
            idle.retain(|link| (link.process, link.user) == (process, user));
            if let Some(last) = idle.iter().rposition(|link| link.path == path) {
                return idle.remove(last);
            }
        }
        Link { path, socket: None, timer: None, process, user }
    }

    pub fn keep(&self, link: Link) {
        if let Ok(mut idle) = self.idle.try_lock() {
            if idle.len() == IDLE_MAX {
                idle.remove(0);
            }
            idle.push(link);
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // A child may have closed the inherited descriptors, and reused their numbers.
        if self.process != getpid() {
            std::mem::forget((self.socket.take(), self.timer.take()));
        }
    }
}
