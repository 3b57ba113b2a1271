//! Connections to a Unix socket, bounded for each user of this machine and in total.
//!
//! Invariant: no user can take the slots of another. Every user who can reach the socket's directory may connect; the
//! kernel reports the user; above a bound the newest connection is closed. A socket that all users are meant to read
//! has [`Slots`] instead, where idle connections make way.

mod slots;

use std::future::poll_fn;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::Stream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, DuplexStream, ReadBuf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedReceiver;
use tonic::transport::server::Connected;

pub use self::slots::{Busy, Slot, SlotLimits, SlotMetrics, Slots};
use crate::accept::next_connection;
use crate::admission::{Full, Permit};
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
        match &self.0 {
            Kind::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let peer = LocalPeer::of(&stream)?;
                Ok((Box::new(stream), peer))
            }
            Kind::Simulated(calls) => {
                let next = |cx: &mut Context<'_>| calls.lock().poll_recv(cx);
                let stream = poll_fn(next).await.ok_or(io::ErrorKind::NotConnected)?;
                Ok((Box::new(stream), LocalPeer::own()))
            }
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

/// The connections that `admit` has room for, each with its permit; it is asked with the number of the user. Never ends
/// and never yields an error.
pub fn connections(
    listener: LocalListener,
    admit: impl Fn(u32) -> Result<Permit<u32>, Full>,
) -> impl Stream<Item = io::Result<LocalConnection>> {
    futures::stream::unfold((listener, admit), |(listener, admit)| async move {
        loop {
            let (stream, peer) = next_connection("local", || listener.accept()).await;
            if let Some(connection) = LocalConnection::admit(stream, peer, &admit) {
                return Some((Ok(connection), (listener, admit)));
            }
        }
    })
}

/// A connection of one user of this machine. Dropping it makes room for another.
pub struct LocalConnection {
    stream: BoxIo,
    peer: LocalPeer,
    _permit: Permit<u32>,
}

impl LocalConnection {
    /// None, and the stream closed, when there is no room.
    fn admit(stream: BoxIo, peer: LocalPeer, admit: &impl Fn(u32) -> Result<Permit<u32>, Full>) -> Option<Self> {
        match admit(peer.user) {
            Ok(permit) => Some(Self { stream, peer, _permit: permit }),
            Err(full) => {
                // At debug level: a refused caller can connect again as often as it likes.
                tracing::debug!(user = peer.user, %full, "refused a local connection");
                None
            }
        }
    }
}

impl Connected for LocalConnection {
    type ConnectInfo = LocalPeer;

    fn connect_info(&self) -> LocalPeer {
        self.peer
    }
}

impl AsyncRead for LocalConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

crate::forward_async_write!(LocalConnection, stream);

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::StreamExt;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::admission::Admission;

    #[tokio::test]
    async fn a_user_has_a_bounded_number_of_connections() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let open = Admission::new(8, 2);
        let mut accepted = pin!(connections(bind(&path, None).unwrap(), |user| open.try_admit(user)));
        let _clients = [UnixStream::connect(&path).await.unwrap(), UnixStream::connect(&path).await.unwrap()];
        let first = accepted.next().await.unwrap().unwrap();
        let _second = accepted.next().await.unwrap().unwrap();
        let mut refused = UnixStream::connect(&path).await.unwrap();
        let mut byte = [0];
        tokio::select! {
            _ = accepted.next() => panic!("a third connection was accepted"),
            read = refused.read(&mut byte) => assert_eq!(read.unwrap(), 0, "it is closed"),
        }
        drop(first);
        let _client = UnixStream::connect(&path).await.unwrap();
        assert!(accepted.next().await.unwrap().is_ok(), "a closed connection makes room");
    }
}
