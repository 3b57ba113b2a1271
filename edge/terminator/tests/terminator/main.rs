//! Tests of a terminator in its own process, between real TLS clients and a real gRPC server that has the keys.
//!
//! Every test starts this program again as the terminator (see [`child`]), so that the metrics and the memory belong to
//! the terminator only.

mod bounds;
mod cache;
mod challenges;
mod edge;
mod handshakes;
mod memory;
mod plain;
mod proxies;
mod restarts;
mod retries;
mod tickets;
mod world;

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

use cinnabar_runtime::config::{self, ENV_PREFIX};

/// Environment variable with the configuration file of a child.
pub const CHILD: &str = "TERMINATOR_CHILD";

/// An address for a child process that no other test gets: the loopback address is derived from this process's id.
pub fn free_address() -> SocketAddr {
    static PORT: AtomicU16 = AtomicU16::new(20_000);
    (Ipv4Addr::from(0x7f80_0000 | std::process::id()), PORT.fetch_add(1, Ordering::Relaxed)).into()
}

/// Reports that the test of this thread, or a part of it, is skipped.
pub fn skipped(why: &str) {
    let _ = writeln!(io::stderr(), "SKIPPED {}: {why}", std::thread::current().name().unwrap_or("a test"));
}

/// Not a test: runs the terminator for the other tests.
#[test]
#[ignore = "entry point of a child process"]
fn child() {
    let Some(path) = std::env::var_os(CHILD) else { return };
    let conf = config::load(Some(path.as_ref()), ENV_PREFIX, &[]).unwrap_or_else(|error| panic!("{error}"));
    let ended = cinnabar_terminator::run_process(conf, "test", 2);
    if let Err(error) = ended {
        eprintln!("{error}");
        std::process::exit(error.code.into());
    }
}
