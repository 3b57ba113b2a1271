//! Brings a running HAProxy to the state of the directory, through its runtime API.
//!
//! Flow: read HAProxy's crt-list, upload the files that it lacks, add the missing lines, and only then delete the other
//! lines and the unused certificates. So a name that moves is always served. A renewal keeps its lines, because
//! HAProxy leaks the memory of a deleted one (findings/). A run that was interrupted is simply repeated.
//! Invariant: all commands of a run go to one process, since the numbers of lines mean something else after a reload.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::catalog::{Entries, digest_in, line};
use super::directory::{Directory, LIST, is_file_name};
use crate::commands::error::CliError;

/// Longest wait for one response.
const RESPONSE_MAX: Duration = Duration::from_secs(10);
/// Largest response, in bytes: a list of some million lines.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// HAProxy's default `tune.bufsize`.
const BUFFER_BYTES_DEFAULT: usize = 16384;
/// The part of `tune.bufsize` that a command leaves free, in bytes.
const RESERVE_BYTES: usize = 1024;
/// End of a response in the interactive mode.
const PROMPT: &[u8] = b"\n> ";

/// One process of HAProxy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Process {
    pid: u64,
    uptime_s: u64,
}

impl Process {
    /// Is this the same process, seen later? In a container, a new process may have the old one's id.
    pub fn continues(self, earlier: Self) -> bool {
        self.pid == earlier.pid && self.uptime_s >= earlier.uptime_s
    }
}

/// The digests of the contents that one process has got from us. Its lines still have those of the earlier contents.
#[derive(Default)]
pub struct Uploads {
    process: Process,
    digests: BTreeMap<String, String>,
}

/// The reason why a certificate is not loaded as wanted.
enum Failure {
    /// HAProxy cannot use the content.
    Refused(String),
    /// HAProxy has not seen the content.
    Skipped(String),
    /// The run cannot continue.
    Broken(CliError),
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        Self::Broken(error)
    }
}

/// The lines that HAProxy has for one file, with their numbers.
type Loaded = Vec<(u64, String)>;

/// A connection to the runtime API.
pub struct Haproxy {
    socket: PathBuf,
    stream: UnixStream,
    /// Its `tune.bufsize`; read by [`Haproxy::apply`].
    buffer_bytes: usize,
    /// The process that responds.
    pub process: Process,
}

impl Haproxy {
    /// Connects to the process that has the socket now.
    pub async fn connect(socket: &Path) -> Result<Self, CliError> {
        let stream = UnixStream::connect(socket).await.map_err(|error| no_response(socket, &error))?;
        let mut haproxy = Self { socket: socket.to_owned(), stream, buffer_bytes: 0, process: Process::default() };
        haproxy.command("prompt").await?;
        let info = haproxy.command("show info").await?;
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
        let (pid, uptime_s) = field("Pid:").zip(field("Uptime_sec:")).ok_or_else(|| unexpected("show info", &info))?;
        haproxy.process = Process { pid, uptime_s };
        Ok(haproxy)
    }

    /// Makes HAProxy serve these entries, and writes the contents that it accepts. Returns a message for each
    /// certificate that it does not serve as wanted.
    pub async fn apply(
        &mut self,
        directory: &mut Directory,
        entries: &Entries,
        uploads: &mut Uploads,
    ) -> Result<Vec<String>, CliError> {
        let is_same = self.process.continues(std::mem::replace(&mut uploads.process, self.process));
        uploads.digests.retain(|name, _| is_same && entries.contains_key(name));
        let list = directory.path(LIST).display().to_string();
        let prefix = list.strip_suffix(LIST).unwrap_or_default();
        let mut loaded = self.lines(&list, prefix).await?;
        let stored = self.stored(prefix).await?;
        let pools = self.command("show pools").await?;
        let size = pools.split_once("Pool buffer (").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        self.buffer_bytes = size.unwrap_or(BUFFER_BYTES_DEFAULT);
        // A full disk does not keep changes from HAProxy.
        let (mut problems, mut written) = (Vec::new(), Ok(()));
        for (name, filters) in entries {
            let (path, digest) = (format!("{prefix}{name}"), directory.digest(name));
            // The lines that remain in `loaded` are deleted below.
            let lines = loaded.entry(name.clone()).or_default();
            let served = async {
                let is_current = match uploads.digests.get(name) {
                    Some(uploaded) => *uploaded == digest,
                    // If the file differs, an earlier process may have uploaded that content.
                    None => {
                        !directory.is_waiting(name) && lines.iter().all(|(_, line)| digest_in(line) == Some(&digest))
                    }
                };
                if lines.is_empty() || !is_current {
                    let pem = directory.content(name).map_err(|error| Failure::Skipped(error.to_string()))?;
                    // After a lost response, the content is unknown.
                    uploads.digests.insert(name.clone(), String::new());
                    self.upload(&path, &pem, stored.contains(name)).await?;
                    uploads.digests.insert(name.clone(), digest.clone());
                }
                self.add(&list, &path, filters, &digest, lines).await
            };
            let Err(failure) = served.await else {
                written = written.and(directory.accept(name));
                continue;
            };
            if matches!(failure, Failure::Refused(_)) {
                written = written.and(directory.refuse(name));
            }
            problems.push(message(name, failure)?);
            // Its earlier content goes on serving, for the names that it has now.
            if let Some(earlier) = lines.iter().find_map(|(_, line)| digest_in(line)).map(str::to_owned)
                && let Err(Failure::Broken(error)) = self.add(&list, &path, filters, &earlier, lines).await
            {
                return Err(error);
            }
        }
        for (name, lines) in &loaded {
            for (number, _) in lines {
                let response = self.command(&format!("del ssl crt-list {list} {prefix}{name}:{number}")).await?;
                if !response.contains("deleted in crtlist") {
                    problems.push(format!("{name}: HAProxy: {}; its `bind` needs `strict-sni`", one_line(&response)));
                }
            }
        }
        for name in stored.iter().filter(|name| !entries.contains_key(*name)) {
            // It stays if another part of the configuration uses it.
            self.command(&format!("del ssl cert {prefix}{name}")).await?;
        }
        written.map(|()| problems)
    }

    /// The lines of our files in HAProxy's crt-list. Lines that somebody else has added are left alone.
    async fn lines(&mut self, list: &str, prefix: &str) -> Result<BTreeMap<String, Loaded>, CliError> {
        if self.command("show cli level").await? != "admin" {
            return Err(CliError::Denied("--haproxy: this `stats socket` needs `level admin`".to_owned()));
        }
        let response = self.command(&format!("show ssl crt-list -n {list}")).await?;
        if response.lines().next() != Some(format!("# {list}").as_str()) {
            let response = one_line(&response);
            return Err(CliError::Failed(format!("HAProxy: {response}; a `bind` line needs `crt-list {list}`")));
        }
        let mut loaded: BTreeMap<String, Loaded> = BTreeMap::new();
        for line in response.lines().filter_map(|line| line.strip_prefix(prefix)) {
            let (head, rest) = line.split_once(' ').unwrap_or((line, ""));
            if let Some((name, number)) = head.split_once(':').filter(|(name, _)| is_file_name(name))
                && let Ok(number) = number.parse()
            {
                loaded.entry(name.to_owned()).or_default().push((number, rest.trim().to_owned()));
            }
        }
        Ok(loaded)
    }

    /// Our files that HAProxy has in memory. Ends a transaction that an interrupted run has left open.
    async fn stored(&mut self, prefix: &str) -> Result<BTreeSet<String>, CliError> {
        let response = self.command("show ssl cert").await?;
        let own = |path: &str| path.strip_prefix(prefix).filter(|name| is_file_name(name)).map(str::to_owned);
        if let Some(path) = response.strip_prefix("# transaction\n*").and_then(|rest| rest.lines().next()) {
            // HAProxy has one transaction, and would put our upload into it.
            let Some(name) = own(path) else {
                return Err(CliError::Conflict(format!(
                    "HAProxy has an open transaction for {path}; waiting for its `commit ssl cert` or `abort ssl cert`"
                )));
            };
            self.command(&format!("abort ssl cert {prefix}{name}")).await?;
        }
        Ok(response.lines().filter_map(own).collect())
    }

    /// Replaces the content of a certificate in one step.
    async fn upload(&mut self, path: &str, pem: &str, exists: bool) -> Result<(), Failure> {
        if !exists {
            let response = self.command(&format!("new ssl cert {path}")).await?;
            if !response.starts_with("New empty") {
                return Err(unexpected("new ssl cert", &response).into());
            }
        }
        // The stub goes first. After a refusal, HAProxy leaves an error on OpenSSL's stack, and OpenSSL then does not
        // look for a provider's key behind a certificate.
        let (chain, stub) = pem.split_at(pem.find("-----BEGIN PRIVATE KEY").unwrap_or(0));
        let response = self.send(&format!("set ssl cert {path}"), &format!("{stub}{chain}")).await?;
        if let Some(other) = response.strip_prefix("Transaction updated for certificate ") {
            // Somebody has just begun a transaction. It now has our certificate, and must not be committed.
            self.command(&format!("abort ssl cert {}", one_line(other).trim_end_matches('!'))).await?;
            return Err(unexpected("set ssl cert", &response).into());
        }
        if !response.contains("Transaction created") {
            return Err(refusal(&response));
        }
        let response = self.command(&format!("commit ssl cert {path}")).await?;
        if !response.ends_with("Success!") {
            self.command(&format!("abort ssl cert {path}")).await?;
            return Err(refusal(&response));
        }
        Ok(())
    }

    /// Adds the lines of an entry that HAProxy lacks, and takes the others out of `loaded`.
    async fn add(
        &mut self,
        list: &str,
        path: &str,
        filters: &[String],
        digest: &str,
        loaded: &mut Loaded,
    ) -> Result<(), Failure> {
        for filters in filters {
            let is_same = |found: &str| *found == line(filters, digest_in(found).unwrap_or_default());
            if let Some(position) = loaded.iter().position(|(_, found)| is_same(found)) {
                loaded.remove(position);
                continue;
            }
            let line = line(filters, digest);
            let response = self.send(&format!("add ssl crt-list {list}"), &format!("{path} {line}")).await?;
            if !response.ends_with("Success!") {
                return Err(refusal(&response));
            }
        }
        Ok(())
    }

    /// Runs a command with a payload. An empty line would end the payload, so none is sent.
    async fn send(&mut self, command: &str, payload: &str) -> Result<String, Failure> {
        let payload: String = payload.lines().filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect();
        let request = format!("{command} <<\n{payload}");
        // A larger request gets no response: HAProxy 2.6 closes the connection, and 3.2 waits.
        let needed = request.len() + RESERVE_BYTES;
        if needed > self.buffer_bytes {
            let fix = format!("HAProxy's `tune.bufsize` must be at least {needed}");
            return Err(Failure::Skipped(format!("too large for the runtime API; {fix}")));
        }
        // Each line of the payload may have the prompt `+ `.
        Ok(self.command(&request).await?.trim_start_matches(['+', ' ', '\n']).to_owned())
    }

    async fn command(&mut self, command: &str) -> Result<String, CliError> {
        let response = timeout(RESPONSE_MAX, exchange(&mut self.stream, command)).await;
        let response = response.unwrap_or_else(|late| Err(late.into()));
        let response = response.map_err(|error| no_response(&self.socket, &error))?;
        // Another client's command is running. The next pass repeats ours.
        if response.contains("currently locked") {
            return Err(CliError::Conflict(format!("HAProxy: {}", one_line(&response))));
        }
        Ok(response)
    }
}

async fn exchange(stream: &mut UnixStream, command: &str) -> io::Result<String> {
    stream.write_all(format!("{command}\n").as_bytes()).await?;
    let mut response = Vec::new();
    while !response.ends_with(PROMPT) {
        if stream.read_buf(&mut response).await? == 0 || response.len() > RESPONSE_BYTES_MAX {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(String::from_utf8_lossy(&response[..response.len() - PROMPT.len()]).trim().to_owned())
}

/// The message for a failure that concerns one certificate; else the error that ends the run.
fn message(name: &str, failure: Failure) -> Result<String, CliError> {
    match failure {
        Failure::Refused(reason) => Ok(format!("{name}: HAProxy refuses it: {reason}")),
        Failure::Skipped(reason) => Ok(format!("{name}: {reason}")),
        Failure::Broken(error) => Err(error),
    }
}

fn refusal(response: &str) -> Failure {
    let reason = one_line(response);
    if response.to_lowercase().contains("private key") {
        Failure::Refused(format!("{reason} Does HAProxy load the provider `remote_cinnabar`?"))
    } else {
        Failure::Refused(reason)
    }
}

fn unexpected(command: &str, response: &str) -> CliError {
    CliError::Failed(format!("HAProxy responds to `{command}`: {}", one_line(response)))
}

fn no_response(socket: &Path, error: &io::Error) -> CliError {
    CliError::Unreachable(format!(
        "HAProxy does not respond at {}: {error}; --haproxy names its `stats socket`",
        socket.display()
    ))
}

fn one_line(response: &str) -> String {
    Vec::from_iter(response.split_whitespace()).join(" ")
}
