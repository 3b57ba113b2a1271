//! The control socket: with it, an operator on the authority's host unseals and reseals keys and reads the status.
//!
//! One request and one answer per connection, each a line of JSON. Invariant: only the process's own user and root get
//! answers. A passphrase is sent only over this socket, and no part of it stays in memory: lines are read and written
//! in buffers that never grow, and contain secrets as base64, of which the parser makes no copies.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::Generation;
use cinnabar_kv_api::StoreId;
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::cli::EXIT_UNREACHABLE;
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::local::{LocalListener, bind, dial};
use cinnabar_runtime::process::failed;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{NodeName, ProcessError, Role, Shutdown};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::audit::Audit;
use crate::calls::State;
use crate::directory::KeyDirectory;
use crate::opening::{Credential, EncodedSecret};
use crate::recipients::NewRecipients;

/// Name of the socket in the data directory.
pub const SOCKET_FILE: &str = "control.sock";
/// Largest request or answer in bytes.
pub const LINE_BYTES_MAX: usize = 8 * 1024;
/// Longest duration of one connection; opening a sealed key takes seconds.
const CONNECTION_MAX: Duration = Duration::from_secs(60);

/// Request of an operator.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Request {
    /// Return the status of the authority.
    Status,
    /// Unseal the system secret keys for a limited time.
    Unseal {
        /// Passphrase or operator's key that opens them.
        with: Credential,
        /// Time in seconds.
        seconds: u64,
        /// The only generation to unseal; none for all.
        generation: Option<Generation>,
    },
    /// Remove the system secret keys from memory now.
    Reseal,
    /// Approve an action that no single operator may perform.
    Approve {
        /// The operator's key.
        with: Credential,
        /// The action.
        what: Approval,
    },
    /// Seal keys to other recipients.
    Recipients {
        /// Passphrase or operator's key that opens them.
        with: Credential,
        /// The keys and their new recipients.
        wanted: NewRecipients,
    },
    /// Issue a certificate with a new key.
    Issue {
        /// The passphrase that the CA's key is sealed to.
        passphrase: EncodedSecret,
        /// The requested certificate.
        wanted: CertificateSpec,
    },
}

/// Action that operators approve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum Approval {
    /// The secret key of a destroyed generation is destroyed.
    #[display("Destroying the secret key of generation {_0}")]
    Destroy(Generation),
    /// The authority continues with a store that was restored from a backup.
    #[display("Continuing with the restored store {_0}")]
    RestoredStore(StoreId),
    /// The issuer works with keys that were restored from a backup.
    #[display("Using keys that were restored from a backup")]
    RestoredKeys,
    /// The system secret keys are unsealed outside the usual hours, once.
    #[display("Unsealing outside the usual hours")]
    Unseal,
    /// The system secret keys are sealed to other recipients, once. Operators who can open them can also approve.
    #[display("Sealing the system secret keys to others")]
    Recipients,
    /// The cluster's CA is replaced, once.
    #[display("Replacing the cluster's CA")]
    Ca,
}

impl Approval {
    /// The option of `cinnabar-issuer approve`.
    pub fn option(self) -> String {
        match self {
            Self::Destroy(generation) => format!("--destroy {generation}"),
            Self::RestoredStore(store) => format!("--restore {store}"),
            Self::RestoredKeys => "--restore keys".to_owned(),
            Self::Unseal => "--unseal".to_owned(),
            Self::Recipients => "--recipients".to_owned(),
            Self::Ca => "--ca".to_owned(),
        }
    }
}

/// The requested certificate.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateSpec {
    /// Role of the subject.
    pub role: Role,
    /// Its name in the cluster.
    pub name: NodeName,
    /// Host names.
    #[serde(default)]
    pub dns: Vec<String>,
    /// Addresses.
    #[serde(default)]
    pub ip: Vec<std::net::IpAddr>,
    /// Validity in days.
    pub days: u32,
}

/// Answer of the authority.
#[derive(Debug, Serialize, Deserialize)]
pub struct Answer {
    /// Error message; empty if the request succeeded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// The cluster.
    pub cluster: String,
    /// `production` or `demo`.
    pub mode: String,
    /// `sealed` or `unsealed`; `unreachable` when the issuer's process does not answer.
    pub system_keys: String,
    /// Seconds until the last of them is sealed again; 0 when all are.
    pub seals_in_s: u64,
    /// Generations whose keys are sealed while others are open, separated by spaces.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub still_sealed: String,
    /// Approvals that must be given before anything else is done, for keys that were restored from a backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub waits_for: String,
    /// `leader` or `standby`; `starting` until the store is read. Empty for the issuer.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role: String,
    /// Keys that the store's records need, and that are not here.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cannot_open: String,
    /// Last line of the audit log, `seq:hash`.
    pub audit_head: String,
    /// `ok`, or the error with which it cannot be written: then no change is possible.
    #[serde(default)]
    pub audit_log: String,
    /// The issued certificate, if the request was for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<IssuedPem>,
}

impl Answer {
    /// The status of a process. `state` is that of the system secret keys; none if the issuer does not respond.
    pub fn status(directory: &KeyDirectory, audit: &Audit, state: Option<State>) -> Self {
        let system_keys = match &state {
            Some(state) if state.remaining_ms == 0 => "sealed",
            Some(_) => "unsealed",
            None => "unreachable",
        };
        let state = state.unwrap_or_default();
        let is_open = |generation: &Generation| state.open.iter().any(|(open, _)| open == generation);
        let sealed = state.here.iter().filter(|generation| state.remaining_ms > 0 && !is_open(generation));
        Self {
            error: String::new(),
            cluster: directory.cluster().to_string(),
            mode: format!("{:?}", directory.mode()).to_lowercase(),
            system_keys: system_keys.to_owned(),
            seals_in_s: state.remaining_ms / 1000,
            still_sealed: sealed.map(ToString::to_string).collect::<Vec<_>>().join(" "),
            waits_for: String::new(),
            role: String::new(),
            cannot_open: String::new(),
            audit_head: audit.head().to_string(),
            audit_log: audit.failing().unwrap_or_else(|| "ok".to_owned()),
            issued: None,
        }
    }
}

/// A certificate with its key, for the operator.
#[derive(Debug, Serialize, Deserialize)]
pub struct IssuedPem {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: EncodedSecret,
    /// The CA's certificate.
    pub ca: String,
}

/// A process's part of the control socket.
pub trait Handler: Send + Sync + 'static {
    /// Executes a request for the audit log's `actor`. Blocks.
    ///
    /// # Errors
    /// Message for the operator.
    fn execute(&self, request: Request, actor: &str) -> Result<Option<IssuedPem>, String>;

    /// The status of the process, which every response contains.
    fn status(&self) -> impl Future<Output = Answer> + Send;
}

/// Server of the control socket.
pub struct Control {
    listener: LocalListener,
    path: PathBuf,
}

impl Control {
    /// Binds the socket in the data directory; replaces one that a dead process left.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn bind(directory: &Path) -> io::Result<Self> {
        let path = directory.join(SOCKET_FILE);
        let listener = bind(&path, Some(0o600)).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => io::Error::new(error.kind(), "an authority is running in this directory"),
            _ => error,
        })?;
        Ok(Self { listener, path })
    }

    /// Answers requests until the shutdown, one connection after the other.
    pub async fn serve(self, handler: impl Handler, shutdown: Shutdown) {
        let handler = Arc::new(handler);
        while let Some((stream, peer)) =
            shutdown.run_or_stop(next_connection("control", || self.listener.accept())).await
        {
            match timeout(CONNECTION_MAX, answer(&handler, stream, peer.user)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "control socket"),
                Err(_) => tracing::warn!("control socket: a request took too long"),
            }
        }
        let _ = std::fs::remove_file(&self.path);
    }
}

async fn answer(handler: &Arc<impl Handler>, mut stream: BoxIo, uid: u32) -> io::Result<()> {
    if uid != rustix::process::geteuid().as_raw() && uid != 0 {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("user {uid} is not allowed")));
    }
    let line = read_line(&mut stream).await?;
    let done = match serde_json::from_slice::<Request>(&line) {
        Ok(request) => {
            let handler = handler.clone();
            let done = blocking(move || handler.execute(request, &format!("local user {uid}"))).await;
            done.unwrap_or_else(|error| Err(error.to_string()))
        }
        Err(error) => Err(format!("not a request: {error}")),
    };
    drop(line);
    let mut answer = handler.status().await;
    match done {
        Ok(issued) => answer.issued = issued,
        Err(error) => answer.error = error,
    }
    stream.write_all(&to_line(&answer)?).await
}

/// As [`ask`], for a command: it blocks.
///
/// # Errors
/// As [`ask`].
pub fn ask_blocking(directory: &Path, request: &Request) -> io::Result<Answer> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(ask(directory, request))
}

/// As [`ask_blocking`]; returns the command's report.
///
/// # Errors
/// [`EXIT_UNREACHABLE`] if no process responds; exit code 1 if it rejects the request.
pub fn report(directory: &Path, request: &Request) -> Result<serde_json::Value, ProcessError> {
    let answer = ask_blocking(directory, request).map_err(|error| ProcessError {
        message: format!(
            "no authority answers in {}: {error}; --dir must be the directory that `cinnabar-issuer init` made, \
             and its processes must run",
            directory.display()
        ),
        code: EXIT_UNREACHABLE,
    })?;
    if !answer.error.is_empty() {
        return Err(failed(answer.error));
    }
    serde_json::to_value(answer).map_err(failed)
}

/// Sends a request to the authority that runs over a data directory.
///
/// # Errors
/// Errors of the operating system; `NotFound` or `ConnectionRefused` when none runs there.
pub async fn ask(directory: &Path, request: &Request) -> io::Result<Answer> {
    let (mut stream, _) = dial(&directory.join(SOCKET_FILE)).await?;
    stream.write_all(&to_line(request)?).await?;
    let answer = timeout(CONNECTION_MAX, read_line(&mut stream)).await??;
    serde_json::from_slice(&answer).map_err(io::Error::other)
}

/// Reads up to a line end, into a buffer that does not grow.
async fn read_line(stream: &mut BoxIo) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut line = Zeroizing::new(vec![0; LINE_BYTES_MAX]);
    let mut len = 0;
    while len < line.len() && !line[..len].contains(&b'\n') {
        match stream.read(&mut line[len..]).await? {
            0 => break,
            read => len += read,
        }
    }
    line.truncate(len);
    Ok(line)
}

/// One line of JSON, in a buffer that does not grow: growing would leave a copy of its content in memory.
fn to_line(value: &impl Serialize) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut line = Zeroizing::new(vec![0; LINE_BYTES_MAX]);
    let mut left = line.as_mut_slice();
    serde_json::to_writer(&mut left, value)?;
    left.write_all(b"\n")?;
    let len = LINE_BYTES_MAX - left.len();
    line.truncate(len);
    Ok(line)
}
