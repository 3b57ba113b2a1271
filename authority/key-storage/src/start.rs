//! Common frame of both processes of the authority: their configuration and directory, a permit for each
//! core, and their end.

use std::path::Path;
use std::sync::Arc;

use cinnabar_runtime::cli::ConfigArgs;
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::shutdown::Drained;
use cinnabar_runtime::{Env, ProcessError, Shutdown, threads};
use clap::Args;
use tokio::sync::Semaphore;

use crate::audit::{AUDIT_FILE, Audit};
use crate::directory::KeyDirectory;
use crate::passphrase::PassphraseArgs;
use crate::problem::{Problem, internal};

/// Exit code of a process whose disk failed.
const EXIT_DISK: i32 = 74;

/// Arguments of the command that runs a process.
#[derive(Args)]
pub struct ProcessArgs {
    /// Source of the configuration.
    #[command(flatten)]
    pub config: ConfigArgs,
    /// Source of the passphrase.
    #[command(flatten)]
    pub passphrase: PassphraseArgs,
}

/// Semaphore with one permit for each core, shared by all work of a process that keeps a core busy.
pub fn cores() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(threads::cores()))
}

/// Runs work that keeps a core busy outside the asynchronous threads. Its result is wiped if the caller no longer
/// waits.
///
/// # Errors
/// `internal` if the work was aborted.
pub async fn on_core<T: Send + 'static>(
    cores: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    let permit = cores.clone().acquire_owned().await.map_err(|error| internal("no core", &error))?;
    let done = threads::blocking(move || {
        let _permit = permit;
        work()
    });
    done.await.map_err(|error| internal("a blocking task was aborted", &error))
}

/// Opens the directory of keys, which stay sealed, and the audit log.
///
/// # Errors
/// [`ProcessError`] with its exit code.
pub fn open_directory(directory: &Path, env: &Env) -> Result<(Arc<KeyDirectory>, Arc<Audit>), ProcessError> {
    let key_storage = Arc::new(KeyDirectory::open(directory).map_err(config)?);
    let audit = Audit::open(&directory.join(AUDIT_FILE), key_storage.cluster(), env.clock.clone()).map_err(failed)?;
    let audit = Arc::new(audit.ending(|error| {
        tracing::error!(%error, "the state of the disk is unknown: exiting");
        threads::exit(EXIT_DISK);
    }));
    Ok((key_storage, audit))
}

/// Runs a task until the shutdown.
pub fn until_shutdown(shutdown: &Shutdown, task: impl Future<Output = ()> + Send + 'static) {
    let stop = shutdown.clone();
    shutdown.spawn(async move { stop.run_or_stop(task).await });
}

/// Waits for the tasks of a process that exits.
///
/// # Errors
/// [`ProcessError`] if some do not end in time.
pub async fn finish(shutdown: Shutdown) -> Result<(), ProcessError> {
    match shutdown.drain().await {
        Drained::Complete => Ok(()),
        Drained::TimedOut { left } => Err(failed(format!("{left} tasks did not end in time"))),
    }
}
