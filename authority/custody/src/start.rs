//! Common start of both processes of the authority: their folder, and a permit for each core.

use std::path::Path;
use std::sync::Arc;

use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::{Env, ProcessError, threads};
use tokio::sync::Semaphore;

use crate::audit::{AUDIT_FILE, Audit};
use crate::custody::Custody;

/// Exit code of a process whose disk failed.
const EXIT_DISK: i32 = 74;

/// Semaphore with one permit for each core, shared by all work of a process that keeps a core busy.
pub(crate) fn cores() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(threads::cores()))
}

/// Opens the folder of keys, which stay sealed, and the audit log.
pub(crate) fn open_folder(folder: &Path, env: &Env) -> Result<(Arc<Custody>, Arc<Audit>), ProcessError> {
    let custody = Arc::new(Custody::open(folder, env.clock.clone()).map_err(config)?);
    let audit = Audit::open(&folder.join(AUDIT_FILE), custody.cluster(), env.clock.clone()).map_err(failed)?;
    let audit = Arc::new(audit.ending(|error| {
        tracing::error!(%error, "the state of the disk is unknown: exiting");
        threads::exit(EXIT_DISK);
    }));
    Ok((custody, audit))
}
