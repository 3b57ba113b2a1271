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
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::local::{LocalListener, bind, dial};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Clock, Env, Shutdown};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::audit::{Audit, Entry};
use crate::custody::issue::{self, issue};
use crate::custody::opening::{Credential, EncodedSecret};
use crate::custody::{Custody, Opener};
use crate::issuer::approvals::{Approval, Approvals};
use crate::issuer::calls::State;
use crate::issuer::recipients::{KeySelection, NewRecipients, change};
use crate::issuer::remote::Remote;
use crate::problem::Problem;

/// Name of the socket in the data folder.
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
    /// Approve an act that no single operator may perform.
    Approve {
        /// The operator's key.
        with: Credential,
        /// The act.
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
        wanted: issue::CertificateSpec,
    },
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
    /// Last line of the audit log, `seq:hash`.
    pub audit_head: String,
    /// `ok`, or the error with which it cannot be written: then no change is possible.
    #[serde(default)]
    pub audit_log: String,
    /// The issued certificate, if the request was for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<IssuedPem>,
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

/// Server of the control socket.
pub struct Control {
    listener: LocalListener,
    path: PathBuf,
    custody: Arc<Custody>,
    audit: Arc<Audit>,
    env: Env,
    /// The issuer's process, if it has the system secret keys.
    issuer: Option<Arc<Remote>>,
    approvals: Arc<Approvals>,
}

impl Control {
    /// Binds the socket in the data folder; replaces one that a dead process left.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn bind(folder: &Path, custody: Arc<Custody>, audit: Arc<Audit>, env: Env) -> io::Result<Self> {
        let path = folder.join(SOCKET_FILE);
        let listener = bind(&path, Some(0o600)).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => io::Error::new(error.kind(), "an authority is running in this folder"),
            _ => error,
        })?;
        Ok(Self { listener, path, custody, audit, env, issuer: None, approvals: Arc::default() })
    }

    /// The same server, for a process that takes operators' approvals.
    #[must_use]
    pub fn approving(self, approvals: Arc<Approvals>) -> Self {
        Self { approvals, ..self }
    }

    /// The same server, for a process that asks the issuer's process about the system secret keys.
    #[must_use]
    pub fn asking(self, issuer: Option<Arc<Remote>>) -> Self {
        Self { issuer, ..self }
    }

    /// Answers requests until the shutdown, one connection after the other.
    pub async fn serve(self, shutdown: Shutdown) {
        while let Some(accepted) = shutdown.run_or_stop(self.listener.accept()).await {
            let Ok((stream, peer)) = accepted else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            match timeout(CONNECTION_MAX, self.answer(stream, peer.user)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "control socket"),
                Err(_) => tracing::warn!("control socket: a request took too long"),
            }
        }
        let _ = std::fs::remove_file(&self.path);
    }

    async fn answer(&self, mut stream: BoxIo, uid: u32) -> io::Result<()> {
        if uid != rustix::process::geteuid().as_raw() && uid != 0 {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("user {uid} is not allowed")));
        }
        let mut line = Zeroizing::new(vec![0; LINE_BYTES_MAX]);
        let mut len = 0;
        while len < line.len() && !line[..len].contains(&b'\n') {
            match stream.read(&mut line[len..]).await? {
                0 => break,
                read => len += read,
            }
        }
        let done = match serde_json::from_slice::<Request>(&line[..len]) {
            Ok(request) => self.act(request, uid).await,
            Err(error) => Err(format!("not a request: {error}")),
        };
        drop(line);
        let (error, issued) = match done {
            Ok(issued) => (String::new(), issued),
            Err(error) => (error, None),
        };
        stream.write_all(&to_line(&self.status(error, issued))?).await
    }

    async fn act(&self, request: Request, uid: u32) -> Result<Option<IssuedPem>, String> {
        if let Some(issuer) = &self.issuer {
            issuer.refresh().await;
            let refused = "the keys are in the issuer's folder: name that one, or the one above both, with --dir";
            match &request {
                Request::Status => return Ok(None),
                Request::Recipients { wanted, .. } if wanted.which == KeySelection::Records => {}
                _ => return Err(refused.to_owned()),
            }
        }
        let (custody, audit, env) = (self.custody.clone(), self.audit.clone(), self.env.clone());
        let approvals = self.approvals.clone();
        let actor = format!("local user {uid}");
        let acted = blocking(move || -> Result<Option<IssuedPem>, String> {
            let tell = |act, details: &[(&'static str, &str)]| {
                let entry = Entry { actor: &actor, act, subject: "system secret keys", details };
                audit.append(&entry).map(drop).map_err(|error| error.to_string())
            };
            match request {
                Request::Status => Ok(None),
                Request::Reseal => {
                    custody.reseal();
                    tell("reseal", &[]).map(|()| None)
                }
                Request::Issue { passphrase, wanted } => {
                    let secret = passphrase.to_secret();
                    let opener = Opener::Passphrase(&secret);
                    let (ca, mut issued) = issue(&custody, &audit, opener, &actor, &wanted, &env)?;
                    let key = EncodedSecret::new(std::mem::take(&mut issued.key_pem));
                    let ca = ca.certificate_pem().to_owned();
                    Ok(Some(IssuedPem { certificate: issued.certificate_pem.clone(), key, ca }))
                }
                Request::Approve { with, what } => {
                    approve(&custody, &approvals, &with, what, &*env.clock, &tell).map(|()| None)
                }
                Request::Recipients { with, wanted } => {
                    let is_system = wanted.which == KeySelection::System;
                    if is_system {
                        approvals.check_recipients(&custody, env.clock.now()).map_err(|problem| told(&problem))?;
                    }
                    change(&custody, &audit, &actor, &with, &wanted, &env)?;
                    if is_system {
                        approvals.use_up(Approval::Recipients);
                    }
                    Ok(None)
                }
                Request::Unseal { with, seconds, generation } => {
                    unseal(&custody, &approvals, &with, (generation, seconds), &*env.clock, &tell).map(|()| None)
                }
            }
        });
        acted.await.map_err(|error| error.to_string())?
    }

    fn status(&self, error: String, issued: Option<IssuedPem>) -> Answer {
        let state = match &self.issuer {
            Some(issuer) => issuer.state(),
            None => Ok(State::of(&self.custody)),
        };
        let system_keys = match &state {
            Ok(state) if state.remaining_ms == 0 => "sealed",
            Ok(_) => "unsealed",
            Err(_) => "unreachable",
        };
        let state = state.unwrap_or_default();
        let is_open = |generation: &Generation| state.open.iter().any(|(open, _)| open == generation);
        let sealed = state.here.iter().filter(|generation| state.remaining_ms > 0 && !is_open(generation));
        let still_sealed = sealed.map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let seals_in_s = state.remaining_ms / 1000;
        let waits_for = self.approvals.check_keys(&self.custody, self.env.clock.now()).err();
        Answer {
            error,
            cluster: self.custody.cluster().to_string(),
            mode: format!("{:?}", self.custody.mode()).to_lowercase(),
            system_keys: system_keys.to_owned(),
            seals_in_s,
            still_sealed,
            waits_for: waits_for.as_ref().map(told).unwrap_or_default(),
            audit_head: self.audit.head().to_string(),
            audit_log: self.audit.failing().unwrap_or_else(|| "ok".to_owned()),
            issued,
        }
    }
}

/// Writes a line to the audit log: the act and its details.
type AuditWriter<'a> = dyn Fn(&'static str, &[(&'static str, &str)]) -> Result<(), String> + 'a;

/// Accepts an operator's approval, after writing it to the audit log.
fn approve(
    custody: &Custody,
    approvals: &Approvals,
    with: &Credential,
    what: Approval,
    clock: &dyn Clock,
    tell: &AuditWriter<'_>,
) -> Result<(), String> {
    with.open(|opener| {
        let by = approvals.person(custody, what, opener)?;
        let (what_text, with) = (what.to_string(), format!("operator key {by}"));
        tell("approve", &[("what", &what_text), ("with", &with)])?;
        approvals.give(what, by, clock.now());
        Ok(())
    })
}

/// A problem in one line.
fn told(problem: &Problem) -> String {
    format!("{} {}", problem.detail(), problem.advice().unwrap_or_default())
}

/// Unseals the system secret keys, after writing the user and the kind of key to the audit log.
fn unseal(
    custody: &Custody,
    approvals: &Approvals,
    with: &Credential,
    (only, seconds): (Option<Generation>, u64),
    clock: &dyn Clock,
    tell: &AuditWriter<'_>,
) -> Result<(), String> {
    let (time, is_approved) =
        approvals.unsealing(custody, Duration::from_secs(seconds), clock).map_err(|problem| told(&problem))?;
    let (for_s, of) = (time.as_secs().to_string(), only.map_or_else(|| "all".to_owned(), |only| only.to_string()));
    with.open(|opener| {
        let with = match opener {
            Opener::Passphrase(_) => "passphrase".to_owned(),
            Opener::Operator(key) => format!("operator key {}", key.public_key().fingerprint()),
        };
        tell("unseal", &[("seconds", &for_s), ("generations", &of), ("with", &with)])?;
        let opened = custody.unseal_of(only, opener, time);
        opened.map(drop).map_err(|error| error.to_string())
    })?;
    if is_approved {
        approvals.use_up(Approval::Unseal);
    }
    Ok(())
}

/// Sends a request to the authority that runs over a data folder.
///
/// # Errors
/// Errors of the operating system; `NotFound` or `ConnectionRefused` when none runs there.
pub async fn ask(folder: &Path, request: &Request) -> io::Result<Answer> {
    let (mut stream, _) = dial(&folder.join(SOCKET_FILE)).await?;
    stream.write_all(&to_line(request)?).await?;
    let mut answer = Zeroizing::new(vec![0; LINE_BYTES_MAX]);
    let mut len = 0;
    while len < answer.len() {
        match timeout(CONNECTION_MAX, stream.read(&mut answer[len..])).await?? {
            0 => break,
            read => len += read,
        }
    }
    serde_json::from_slice(&answer[..len]).map_err(io::Error::other)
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

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::FileExt;

    use base64ct::{Base64, Encoding};
    use cinnabar_abe::seal::Recipient;
    use cinnabar_authority_api::records::Mode;
    use cinnabar_runtime::env::SystemRng;
    use cinnabar_runtime::pki::Validity;
    use cinnabar_runtime::random::generator;

    use cinnabar_abe::seal::OperatorSecretKey;

    use super::*;
    use crate::custody::{CaSource, NewSystem};

    /// The allocator of the binary: the content of freed memory depends on it.
    #[global_allocator]
    static ALLOCATOR: cinnabar_runtime::Allocator = cinnabar_runtime::Allocator;

    /// Is a text on any page of this process's writable memory? Its bytes are given inverted, so that the search does
    /// not find its own argument.
    fn is_in_memory(inverted: &[u8]) -> bool {
        const PAGE: usize = 4096;
        let open = |name: &str| File::open(format!("/proc/self/{name}")).unwrap();
        let (memory, pages) = (open("mem"), open("pagemap"));
        let is_text = |found: &[u8]| found.iter().zip(inverted).all(|(found, wanted)| *found == !wanted);
        // Wiped afterwards: otherwise a later search could find a copy of this page.
        let mut page = Zeroizing::new([0; PAGE]);
        for line in fs::read_to_string("/proc/self/maps").unwrap().lines().filter(|line| line.contains(" rw")) {
            let (start, end) = line.split_once(' ').unwrap().0.split_once('-').unwrap();
            let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap());
            let mut entries = vec![0; usize::try_from(end - start).unwrap() / PAGE * 8];
            let read = pages.read_at(&mut entries, start / PAGE as u64 * 8).unwrap_or(0);
            // The highest bit means that the page is present. The allocator reserves gigabytes that were never touched.
            for (n, _) in entries[..read].chunks_exact(8).enumerate().filter(|(_, entry)| entry[7] >> 7 == 1) {
                // Some pages cannot be read, and others are freed meanwhile.
                let there = memory.read_exact_at(&mut *page, start + (n * PAGE) as u64).is_ok();
                if there && page.windows(inverted.len()).any(|found| found[0] == !inverted[0] && is_text(found)) {
                    return true;
                }
            }
        }
        false
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_passphrase_is_nowhere_in_memory_once_it_was_answered() {
        let folder = tempfile::tempdir().unwrap();
        let operator = OperatorSecretKey::generate(&mut generator(&SystemRng).unwrap());
        let to = [Recipient::Operator(operator.public_key())];
        let env = Env::system();
        let new = NewSystem {
            cluster: &"acme".parse().unwrap(),
            mode: Mode::Production,
            ca_source: CaSource::New(Validity::days(1, env.clock.unix_ms())),
            ca: &to,
            records: &to,
            system: &to,
        };
        let custody = Custody::init(&folder.path().join("keys"), &new, &SystemRng, env.clock.clone()).unwrap().custody;
        let audit = Audit::open(&folder.path().join("audit"), custody.cluster(), env.clock.clone()).unwrap();
        let control = Control::bind(folder.path(), Arc::new(custody), Arc::new(audit), env).unwrap();
        let shutdown = Shutdown::new();
        let served = tokio::spawn(control.serve(shutdown.clone()));
        // Three bytes that JSON escapes, then 33 that base64 encodes separately, repeated many times: the search also
        // finds the rest of a buffer that was partly overwritten.
        let inverted: Vec<u8> = (0..33).map(|n| !(b'a' + n * 7 % 26)).collect();
        let encoded = {
            let plain = Zeroizing::new(inverted.iter().map(|byte| !byte).collect::<Vec<u8>>());
            let encoded = Zeroizing::new(Base64::encode_string(&plain));
            encoded.bytes().map(|byte| !byte).collect::<Vec<u8>>()
        };
        let mut text = String::with_capacity(3 + 60 * inverted.len());
        text.push_str("\"\\\n");
        (0..60).for_each(|_| text.extend(inverted.iter().map(|byte| char::from(!byte))));
        assert!(is_in_memory(&inverted), "the search finds what is there");
        let request =
            Request::Unseal { with: Credential::OperatorKey(EncodedSecret::new(text)), seconds: 60, generation: None };
        let answer = ask(folder.path(), &request).await.unwrap();
        drop(request);
        assert!(!answer.error.is_empty(), "it is no operator's key");
        shutdown.trigger();
        served.await.unwrap();
        assert!(!is_in_memory(&inverted), "the text itself");
        assert!(!is_in_memory(&encoded), "the text as base64");
    }
}
