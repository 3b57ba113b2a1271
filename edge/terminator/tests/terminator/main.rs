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

use cinnabar_runtime::config::{self, ENV_PREFIX};

/// Environment variable with the configuration file of a child.
pub const CHILD: &str = "TERMINATOR_CHILD";

/// Not a test: runs the terminator for the other tests.
#[test]
fn child() {
    let Some(path) = std::env::var_os(CHILD) else { return };
    let conf = config::load(Some(path.as_ref()), ENV_PREFIX, &[]).unwrap_or_else(|error| panic!("{error}"));
    let ended = cinnabar_terminator::run_process(conf, "test", 2);
    if let Err(error) = ended {
        eprintln!("{error}");
        std::process::exit(error.code.into());
    }
}
