//! The issuer's part of the control socket: operators unseal keys, approve actions, and get certificates.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::Generation;
use cinnabar_key_storage::control::{Answer, Approval, Handler, IssuedPem, Request};
use cinnabar_key_storage::opening::Credential;
use cinnabar_key_storage::recipients::{self, KeySelection, NewRecipients};
use cinnabar_runtime::Env;

use crate::approvals::{Approvals, check_stopped};
use crate::audit::{AUDIT_FILE, Audit, Entry};
use crate::issue::issue;
use crate::key_storage::{KeyStorage, Opener};
use crate::problem::Problem;

/// The issuer's state, shared by its two sockets.
#[derive(Clone)]
pub struct Context {
    /// The sealed keys.
    pub key_storage: Arc<KeyStorage>,
    /// The issuer's audit log.
    pub audit: Arc<Audit>,
    /// Operators' approvals.
    pub approvals: Arc<Approvals>,
    /// Clock and randomness.
    pub env: Env,
}

impl Handler for Context {
    fn execute(&self, request: Request, actor: &str) -> Result<Option<IssuedPem>, String> {
        match request {
            Request::Status => {}
            Request::Reseal => {
                self.key_storage.reseal();
                self.record(actor, "reseal", &[])?;
            }
            Request::Issue { passphrase, wanted } => {
                let opener = Opener::Passphrase(&passphrase.to_secret());
                return issue(&self.key_storage, &self.audit, opener, actor, &wanted, &self.env).map(Some);
            }
            Request::Approve { with, what } => self.approve(actor, &with, what)?,
            Request::Recipients { with, wanted } => self.change_recipients(actor, &with, &wanted)?,
            Request::Unseal { with, seconds, generation } => self.unseal(actor, &with, generation, seconds)?,
        }
        Ok(None)
    }

    async fn status(&self) -> Answer {
        let waits_for = self.approvals.check_keys(&self.key_storage, self.env.clock.now()).err();
        let status = Answer::status(&self.key_storage, &self.audit, Some(self.key_storage.state()));
        Answer { waits_for: waits_for.as_ref().map(message).unwrap_or_default(), ..status }
    }
}

impl Context {
    fn record(&self, actor: &str, action: &'static str, details: &[(&'static str, &str)]) -> Result<(), String> {
        let entry = Entry { actor, action, subject: "system secret keys", details };
        self.audit.append(&entry).map(drop).map_err(|error| error.to_string())
    }

    /// Accepts an operator's approval, after writing it to the audit log.
    fn approve(&self, actor: &str, with: &Credential, what: Approval) -> Result<(), String> {
        with.open(|opener| {
            let by = self.approvals.person(&self.key_storage, what, opener)?;
            let (what_text, with) = (what.to_string(), format!("operator key {by}"));
            self.record(actor, "approve", &[("what", &what_text), ("with", &with)])?;
            self.approvals.give(what, by, self.env.clock.now());
            Ok(())
        })
    }

    /// Unseals the system secret keys, after writing the user and the kind of key to the audit log.
    fn unseal(&self, actor: &str, with: &Credential, only: Option<Generation>, seconds: u64) -> Result<(), String> {
        let allowed = self.approvals.unsealing(&self.key_storage, Duration::from_secs(seconds), &*self.env.clock);
        let (time, is_approved) = allowed.map_err(|problem| message(&problem))?;
        let (for_s, of) = (time.as_secs().to_string(), only.map_or_else(|| "all".to_owned(), |only| only.to_string()));
        with.open(|opener| {
            let with = match opener {
                Opener::Passphrase(_) => "passphrase".to_owned(),
                Opener::Operator(key) => format!("operator key {}", key.public_key().fingerprint()),
            };
            self.record(actor, "unseal", &[("seconds", &for_s), ("generations", &of), ("with", &with)])?;
            self.key_storage.unseal_of(only, opener, time).map_err(|error| error.to_string())
        })?;
        if is_approved {
            self.approvals.use_up(Approval::Unseal);
        }
        Ok(())
    }

    fn change_recipients(&self, actor: &str, with: &Credential, wanted: &NewRecipients) -> Result<(), String> {
        let is_system = wanted.which == KeySelection::System;
        if is_system {
            self.approvals
                .check_recipients(&self.key_storage, self.env.clock.now())
                .map_err(|problem| message(&problem))?;
        }
        recipients::change(&self.key_storage, &self.audit, actor, with, wanted, |secret, opener, to| {
            self.key_storage.change_recipients(secret, opener, to, &*self.env.rng)
        })?;
        if is_system {
            self.approvals.use_up(Approval::Recipients);
        }
        Ok(())
    }
}

/// Seals keys to other recipients in a directory over which no process runs. Nobody can give approvals then, so it is
/// refused if they are needed.
///
/// # Errors
/// As [`recipients::change`].
pub fn change_stopped(directory: &Path, with: &Credential, wanted: &NewRecipients, env: &Env) -> Result<(), String> {
    let key_storage = KeyStorage::open(directory, env.clock.clone()).map_err(|error| error.to_string())?;
    if wanted.which == KeySelection::System {
        check_stopped(&key_storage, directory, env.clock.now())?;
    }
    let audit = Audit::open(&directory.join(AUDIT_FILE), key_storage.cluster(), env.clock.clone());
    let audit = Arc::new(audit.map_err(|error| error.to_string())?);
    let context = Context { key_storage: Arc::new(key_storage), audit, approvals: Arc::default(), env: env.clone() };
    context.change_recipients("local user", with, wanted)
}

/// A problem in one line.
fn message(problem: &Problem) -> String {
    format!("{} {}", problem.detail(), problem.advice().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::FileExt;

    use base64ct::{Base64, Encoding};
    use cinnabar_abe::seal::{OperatorSecretKey, Recipient};
    use cinnabar_authority_api::records::Mode;
    use cinnabar_key_storage::control::{Control, ask};
    use cinnabar_key_storage::opening::EncodedSecret;
    use cinnabar_runtime::Shutdown;
    use cinnabar_runtime::env::SystemRng;
    use cinnabar_runtime::pki::Validity;
    use cinnabar_runtime::random::generator;
    use zeroize::Zeroizing;

    use super::*;
    use crate::key_storage::{CaSource, NewSystem};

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
        let directory = tempfile::tempdir().unwrap();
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
        let key_storage =
            KeyStorage::init(&directory.path().join("keys"), &new, &SystemRng, env.clock.clone()).unwrap().key_storage;
        let audit = Audit::open(&directory.path().join("audit"), key_storage.cluster(), env.clock.clone()).unwrap();
        let context =
            Context { key_storage: Arc::new(key_storage), audit: Arc::new(audit), approvals: Arc::default(), env };
        let control = Control::bind(directory.path()).unwrap();
        let shutdown = Shutdown::new();
        let served = tokio::spawn(control.serve(context, shutdown.clone()));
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
        let answer = ask(directory.path(), &request).await.unwrap();
        drop(request);
        assert!(!answer.error.is_empty(), "it is no operator's key");
        shutdown.trigger();
        served.await.unwrap();
        assert!(!is_in_memory(&inverted), "the text itself");
        assert!(!is_in_memory(&encoded), "the text as base64");
    }
}
