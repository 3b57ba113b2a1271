//! Addresses and directories that belong to one test.
//!
//! Invariant: two tests never get the same port, in one process or in several, and a port stays free while its node is
//! down. A process reserves whole blocks of ports by listening on the first port of each until it exits. The kernel
//! picks the ports of outgoing connections from `ip_local_port_range`. Our ports are below this range, so a restarted
//! node finds its port free.

use std::env;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::thread;

use tempfile::TempDir;

/// Lowest port that is used; services use lower ones.
const PORT_MIN: u16 = 10_000;
/// First port of the kernel's range if the system does not report it.
const KERNEL_PORT_DEFAULT: u16 = 32_768;
/// Number of ports that are reserved at once.
const BLOCK_PORTS: u16 = 64;

static PORTS: Mutex<Ports> = Mutex::new(Ports::NONE);

/// A free loopback address; each address is returned only once.
///
/// # Panics
/// If there is none left.
pub fn free_address() -> SocketAddr {
    PORTS.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// The ports that one process has reserved.
struct Ports {
    /// Listeners on the first port of each block.
    reservations: Vec<TcpListener>,
    /// Unused ports of the newest block.
    unused: Range<u16>,
}

impl Ports {
    const NONE: Self = Self { reservations: Vec::new(), unused: 0..0 };

    fn take(&mut self) -> SocketAddr {
        loop {
            // Another program may listen on a port of the block.
            match self.unused.find(|port| listen(*port).is_some()) {
                Some(port) => return SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
                None => self.reserve(),
            }
        }
    }

    fn reserve(&mut self) {
        let mut blocks: Vec<u16> = (PORT_MIN..kernel_ports_begin() - BLOCK_PORTS).step_by(BLOCK_PORTS.into()).collect();
        // Processes begin at different blocks, so that a test seldom gets the ports of the one that has just exited.
        let start = std::process::id() as usize % blocks.len().max(1);
        blocks.rotate_left(start);
        let free = blocks.into_iter().find_map(|first| Some((first, listen(first)?)));
        let (first, reservation) = free.expect("a block of ports is free");
        self.reservations.push(reservation);
        self.unused = first + 1..first + BLOCK_PORTS;
    }
}

fn listen(port: u16) -> Option<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()
}

fn kernel_ports_begin() -> u16 {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let begin = range.split_whitespace().next().and_then(|port| port.parse().ok()).unwrap_or(KERNEL_PORT_DEFAULT);
    if begin > PORT_MIN { begin } else { KERNEL_PORT_DEFAULT }
}

/// A directory that is removed when the test succeeds. When the test panics, the directory stays and its path is
/// printed on standard error.
///
/// Its path is short: the path of a Unix socket has 107 bytes at most.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    /// The guard that removes the directory; `None` for a directory that stays.
    temporary: Option<TempDir>,
}

impl Directory {
    /// An empty directory.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn new() -> Self {
        Self::within(&env::temp_dir())
    }

    /// An empty directory in this one.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn within(parent: &Path) -> Self {
        let made = tempfile::Builder::new().prefix("cn").tempdir_in(parent);
        let made = made.unwrap_or_else(|error| panic!("no directory in {}: {error}", parent.display()));
        Self { path: made.path().to_owned(), temporary: Some(made) }
    }

    /// An existing directory that always stays.
    pub fn at(path: &Path) -> Self {
        Self { path: path.to_owned(), temporary: None }
    }

    /// The same directory, but it always stays.
    pub fn kept(mut self) -> Self {
        self.temporary.take().map(TempDir::keep);
        self
    }

    /// A directory for another part of the same system: next to this one, or this one if it always stays.
    pub fn sibling(&self) -> Self {
        match &self.temporary {
            Some(_) => Self::within(self.path.parent().expect("it was made in a directory")),
            None => Self::at(&self.path),
        }
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of something in it.
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }
}

impl Default for Directory {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Some(directory) = self.temporary.take().filter(|_| thread::panicking()) {
            eprintln!("files of the failed test are kept in {}", directory.keep().display());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn no_port_is_given_twice_and_each_can_be_bound_again() {
        let givers: Vec<_> =
            (0..4).map(|_| thread::spawn(|| (0..20).map(|_| free_address()).collect::<Vec<_>>())).collect();
        let all: Vec<SocketAddr> = givers.into_iter().flat_map(|giver| giver.join().unwrap()).collect();
        assert_eq!(all.iter().collect::<HashSet<_>>().len(), 80);
        for address in all {
            assert!(address.port() < kernel_ports_begin() && address.ip().is_loopback(), "{address}");
            let (first, again) = (TcpListener::bind(address).map(drop), TcpListener::bind(address).map(drop));
            assert!(first.is_ok() && again.is_ok(), "{address}: {first:?}, {again:?}");
        }
    }

    #[test]
    fn two_processes_never_get_the_same_port() {
        let mut processes = [Ports::NONE, Ports::NONE];
        let turns = 2 * usize::from(BLOCK_PORTS) + 2;
        let taken: HashSet<SocketAddr> = (0..turns).map(|turn| processes[turn % 2].take()).collect();
        assert_eq!(taken.len(), turns);
    }

    #[test]
    fn the_directory_of_a_failed_test_is_kept_and_any_other_goes() {
        let directory = Directory::new();
        let gone = directory.path().to_owned();
        drop(directory);
        assert!(!gone.exists());
        let failed = thread::spawn(|| {
            let directory = Directory::new();
            fs::write(directory.join("log"), "last words").unwrap();
            std::panic::panic_any(directory.path().to_owned());
        });
        let kept = *failed.join().unwrap_err().downcast::<PathBuf>().unwrap();
        assert_eq!(fs::read_to_string(kept.join("log")).unwrap(), "last words");
        fs::remove_dir_all(kept).unwrap();
    }
}
