//! Unix sockets, and the users at their other end.
//!
//! Every user who can reach a socket's directory may connect; the kernel reports the user. A socket that all users are
//! meant to read has [`Slots`], where idle connections make way.

mod quiet;
mod slots;

use std::future::poll_fn;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::task::Context;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedReceiver;

use self::quiet::Quiet;
pub use self::slots::{Busy, Slot, SlotLimits, SlotMetrics, Slots};
use crate::env::BoxIo;
use crate::{file, simulation, users};

/// The user at the other end of a Unix socket, as the kernel reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalPeer {
    /// The user id.
    pub user: u32,
    /// The id of the process's primary group.
    pub group: u32,
}

impl LocalPeer {
    /// The other end of a connection.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn of(stream: &UnixStream) -> io::Result<Self> {
        stream.peer_cred().map(|peer| Self { user: peer.uid(), group: peer.gid() })
    }

    /// This process.
    #[must_use]
    pub fn own() -> Self {
        Self { user: rustix::process::geteuid().as_raw(), group: rustix::process::getegid().as_raw() }
    }
}

/// A Unix socket that listens. In a simulation all callers are this process's user.
pub struct LocalListener(Kind);

enum Kind {
    Unix(UnixListener),
    Simulated(Mutex<UnboundedReceiver<DuplexStream>>),
}

impl From<UnixListener> for LocalListener {
    fn from(listener: UnixListener) -> Self {
        Self(Kind::Unix(listener))
    }
}

impl LocalListener {
    /// The next connection and its user.
    ///
    /// # Errors
    /// The operating system's error.
    pub async fn accept(&self) -> io::Result<(BoxIo, LocalPeer)> {
        self.accept_undecided().await.map(|(accepted, peer)| (accepted.into_stream(), peer))
    }

    /// As [`LocalListener::accept`], for a socket with several protocols.
    ///
    /// # Errors
    /// The operating system's error.
    pub async fn accept_undecided(&self) -> io::Result<(Accepted, LocalPeer)> {
        match &self.0 {
            Kind::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let peer = LocalPeer::of(&stream)?;
                Ok((Accepted::Unix(stream), peer))
            }
            Kind::Simulated(calls) => {
                let next = |cx: &mut Context<'_>| calls.lock().poll_recv(cx);
                let stream = poll_fn(next).await.ok_or(io::ErrorKind::NotConnected)?;
                Ok((Accepted::Simulated(stream), LocalPeer::own()))
            }
        }
    }
}

/// A connection whose protocol is not known yet.
pub enum Accepted {
    /// Over a real socket.
    Unix(UnixStream),
    /// In a simulation.
    Simulated(DuplexStream),
}

impl Accepted {
    /// Reads one byte.
    ///
    /// # Errors
    /// The operating system's error; also if the caller has disconnected.
    pub async fn read_byte(&mut self) -> io::Result<u8> {
        match self {
            Self::Unix(stream) => stream.read_u8().await,
            Self::Simulated(stream) => stream.read_u8().await,
        }
    }

    /// The stream for any protocol.
    #[must_use]
    pub fn into_stream(self) -> BoxIo {
        match self {
            Self::Unix(stream) => Box::new(stream),
            Self::Simulated(stream) => Box::new(stream),
        }
    }

    /// The stream for single small requests, with one wake-up less for each. While full, it has a second descriptor.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn into_quiet_stream(self) -> io::Result<BoxIo> {
        match self {
            Self::Unix(stream) => Ok(Box::new(Quiet::new(stream)?)),
            Self::Simulated(stream) => Ok(Box::new(stream)),
        }
    }
}

/// Listens on a Unix socket in place of one that an earlier process left. `mode` determines who may connect; without
/// it, the directory's mode and the process's umask do.
///
/// # Errors
/// The system's; and when something other than a socket is in the way, or another process answers on it.
pub fn bind(path: &Path, mode: Option<u32>) -> io::Result<LocalListener> {
    if let Some(machine) = simulation::machine() {
        return Ok(LocalListener(Kind::Simulated(Mutex::new(simulation::listen(&*machine, path)))));
    }
    let listener = bind_unix(path)?;
    if let Some(mode) = mode {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    }
    Ok(listener.into())
}

/// As [`bind`], for a server that needs the socket itself.
///
/// # Errors
/// As [`bind`].
pub fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => {
            if std::os::unix::net::UnixStream::connect(path).is_ok() {
                return Err(io::Error::new(io::ErrorKind::AddrInUse, "in use by another process"));
            }
            std::fs::remove_file(path)?;
        }
        Ok(_) => return Err(io::Error::new(io::ErrorKind::AlreadyExists, "exists and is not a socket")),
        Err(_) => {}
    }
    UnixListener::bind(path)
}

/// Listens with `bind`, then gives the socket this mode and group, whatever the umask. Creates a missing directory.
///
/// # Errors
/// As [`bind`]; and for a group that is unknown, or of which this process is no member.
pub fn bind_shared<L>(
    path: &Path,
    mode: u32,
    group: Option<&str>,
    bind: impl FnOnce(&Path) -> io::Result<L>,
) -> io::Result<L> {
    if simulation::is_on() {
        return bind(path);
    }
    file::make_directory(file::directory(path), file::PASSABLE)?;
    let listener = bind(path)?;
    if let Some(group) = group {
        let unknown = || io::Error::other(format!("this machine has no group `{group}`; create it, or write a number"));
        let id = users::group_number(group).ok_or_else(unknown)?;
        std::os::unix::fs::lchown(path, None, Some(id)).map_err(|error| {
            io::Error::other(format!("cannot set the group `{group}`: {error}; add this process's user to the group"))
        })?;
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    Ok(listener)
}

/// Connects to a Unix socket; also returns the user that listens there.
///
/// # Errors
/// The operating system's error.
pub async fn dial(path: &Path) -> io::Result<(BoxIo, LocalPeer)> {
    if let Some(stream) = simulation::machine().map(|machine| simulation::dial(&*machine, path)) {
        return Ok((Box::new(stream?), LocalPeer::own()));
    }
    let stream = UnixStream::connect(path).await?;
    let peer = LocalPeer::of(&stream)?;
    Ok((Box::new(stream), peer))
}
