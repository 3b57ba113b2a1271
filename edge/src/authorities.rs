//! The authorities that this machine knows: those of its configuration, and those that they have named.
//!
//! Invariant: the named ones survive a restart, so that a machine outlives the authority at which it enrolled. They
//! are only addresses: each connection authenticates the authority.

use std::path::PathBuf;
use std::sync::Arc;

use cinnabar_authority_api::client::{AUTHORITIES_MAX, MachineClient};
use cinnabar_authority_api::limits::ADDRESS_BYTES_MAX;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Env, Role, Shutdown, Tls, file};

use crate::config::EdgeConfig;
use crate::limits::POLL_INTERVAL;

/// Name of the file in the data directory: one `host:port` on each line.
const FILE: &str = "authorities";
const FILE_BYTES_MAX: usize = 2 * AUTHORITIES_MAX * (ADDRESS_BYTES_MAX + 1);

/// Returns the client of all authorities, and keeps their addresses on disk until the shutdown.
pub fn connect(conf: &EdgeConfig, tls: &Arc<Tls>, env: &Env, shutdown: &Shutdown) -> MachineClient {
    let path = (!conf.replica.in_memory).then(|| conf.replica.data_dir.join(FILE));
    let kept = path.as_ref().and_then(|path| file::read_bounded(path, FILE_BYTES_MAX).ok()).unwrap_or_default();
    let learned: Vec<String> = String::from_utf8_lossy(&kept).lines().map(str::to_owned).collect();
    let (tls, net) = (tls.clone(), env.net.clone());
    let connect = move |address: &str| tls.channel(address, &[Role::Authority], None, net.clone());
    let client = MachineClient::of_all(&conf.authority.address, &learned, Arc::new(connect));
    if let Some(path) = path {
        shutdown.spawn(keep(client.clone(), path, shutdown.clone()));
    }
    client
}

async fn keep(client: MachineClient, path: PathBuf, shutdown: Shutdown) {
    let mut kept = client.addresses();
    while shutdown.run_or_stop(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
        let known = client.addresses();
        if known == kept {
            continue;
        }
        let (path, text) = (path.clone(), known.join("\n") + "\n");
        // After a failure, as on a full disk, the next round tries again.
        if let Ok(Ok(())) = blocking(move || file::write_synced(&path, text.as_bytes(), file::PUBLIC, true)).await {
            tracing::info!(authorities = known.join(" "), "the list of authorities has changed");
            kept = known;
        }
    }
}
