//! The CAs that a process trusts while the cluster's CA is replaced.
//!
//! Flow: [`CaFollower::run`] reports to the authority every [`REPORT_INTERVAL`] which CAs this process trusts, and gets
//! the signed record of the newest change. [`CaFollower::follow`] puts the new CA into the trust file, requests a
//! certificate from it, and takes the old one out once the change has ended.
//! Invariant: a CA is trusted only if the record-signing key confirms that an operator wants it *and* a CA that is
//! trusted already vouches for it. Nothing leads back to an earlier step, also after a restart, nor to the CA before.
//!
//! An edge machine's enrolment pinned the record-signing key. Other processes remember the first one that the
//! authority shows them, and from then on trust it and its successors only.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64ct::{Base64, Encoding};
use cinnabar_abe::signature::{KEY_BYTES, RecordVerifyingKey};
use cinnabar_runtime::mtls::renewal::trust_at;
use cinnabar_runtime::pki::is_issued_by;
use cinnabar_runtime::proto::TrustResponse;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Env, Role, Shutdown, Tls, file};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use crate::records::{CaChange, CaStep};
use crate::{RecordKey, Verifier};

/// File in a process's data directory that stores the accepted state; operators have one next to their certificate.
pub const TRUST_FILE: &str = "ca-change.toml";
/// Bytes of that file.
const TRUST_FILE_BYTES_MAX: usize = 4 * 1024;
/// Time between two reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(20);
/// The same while a change is under way.
pub const REPORT_INTERVAL_IN_CHANGE: Duration = Duration::from_secs(5);
/// Longest time that a CA change may begin ahead of our clock. One from the far future would outdate all that follow.
pub const CHANGE_AHEAD_MS_MAX: u64 = 24 * 3_600_000;
/// Characters on a line of PEM.
const PEM_LINE: usize = 64;

/// State of a [`CaFollower`] that survives a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TrustState {
    /// The newest record-signing key that was accepted, in hexadecimal.
    record_key: String,
    /// The key that enrolment pinned when that one was learned, in hexadecimal; empty for other processes.
    pinned: String,
    /// Start of the newest change of the CA that was accepted, in milliseconds since 1970.
    change: u64,
    /// Its step: 0 both CAs are trusted, 1 it was cancelled, 2 the new one issues, 3 it has ended.
    step: u8,
}

/// Adds the first CAs (DER) to those that a process may trust, and takes out the second ones.
pub type Pin = dyn Fn(&[Vec<u8>], &[Vec<u8>]) -> Result<(), String> + Send + Sync;

/// Keeps a process's trusted CAs in step with the authority's records.
pub struct CaFollower {
    tls: Arc<Tls>,
    path: PathBuf,
    pinned: Option<RecordVerifyingKey>,
    pin: Option<Box<Pin>>,
    known: Mutex<TrustState>,
}

impl CaFollower {
    /// Creates a follower for the process that has these certificates; its state is kept in this file.
    ///
    /// # Errors
    /// The file is there and damaged.
    pub fn new(tls: Arc<Tls>, path: PathBuf) -> Result<Self, String> {
        let wrong = |problem: &dyn ToString| format!("{}: {}", path.display(), problem.to_string());
        let known = match file::read_bounded(&path, TRUST_FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => TrustState::default(),
            read => {
                let bytes = read.map_err(|error| wrong(&error))?;
                let text = std::str::from_utf8(&bytes).map_err(|error| wrong(&error))?;
                toml::from_str(text).map_err(|error| wrong(&error.message()))?
            }
        };
        Ok(Self { tls, path, pinned: None, pin: None, known: Mutex::new(known) })
    }

    /// The same for an edge machine: its enrolment pinned the record-signing key, and keeps a list of CAs.
    #[must_use]
    pub fn pinned(self, record_key: RecordVerifyingKey, pin: Box<Pin>) -> Self {
        Self { pinned: Some(record_key), pin: Some(pin), ..self }
    }

    /// Reports to the authorities (`host:port`) that the function returns, and follows their answers, until the
    /// shutdown.
    pub async fn run(self, authorities: impl Fn() -> Vec<String>, env: Env, shutdown: Shutdown) {
        let follower = Arc::new(self);
        let channel = |address: &String| follower.tls.channel(address, &[Role::Authority], None, env.net.clone());
        let (mut shown, mut channels) = (None, Vec::<(String, Channel)>::new());
        let mut last_problem = String::new();
        loop {
            // The authority sees the certificate with which a connection began.
            let wanted = (follower.tls.certificate(), authorities());
            if shown.as_ref() != Some(&wanted) {
                channels = wanted.1.iter().map(|at| (at.clone(), channel(at))).collect();
                shown = Some(wanted);
            }
            let (mut pause, mut problem) = (REPORT_INTERVAL, String::new());
            // Each of them counts who reports.
            for (authority, channel) in &channels {
                let Some(asked) = shutdown.run_or_stop(follower.ask(channel.clone())).await else { return };
                match asked {
                    Ok(true) => pause = REPORT_INTERVAL_IN_CHANGE,
                    Ok(false) => {}
                    Err(error) => problem = format!("{authority}: {error}"),
                }
            }
            if !problem.is_empty() && problem != last_problem {
                tracing::warn!(%problem, "cannot follow changes of the cluster's CA");
            }
            last_problem = problem;
            let Some(()) = shutdown.run_or_stop(tokio::time::sleep(pause)).await else { return };
        }
    }

    /// Reports once and follows the answer. Is a change under way?
    ///
    /// # Errors
    /// The authority's rejection, or why its answer is rejected.
    pub async fn ask(self: &Arc<Self>, channel: Channel) -> Result<bool, String> {
        let answer = trust_at(channel, self.tls.authorities()).await.map_err(|status| status.message().to_owned())?;
        let (follower, renew) = (self.clone(), answer.renew);
        let believed = blocking(move || follower.believe(&answer)).await;
        let is_under_way = believed.map_err(|error| error.to_string())??;
        if renew {
            self.tls.renew_soon();
        }
        Ok(is_under_way)
    }

    /// Verifies an answer of the authority and follows it. Is a change under way? Reads and writes files.
    ///
    /// # Errors
    /// The reason why it is rejected. Nothing is changed then.
    pub fn believe(&self, answer: &TrustResponse) -> Result<bool, String> {
        let mut verifier = Verifier::new(self.tls.identity().cluster.clone(), self.record_key(&answer.record_key)?);
        if !answer.signers.is_empty() {
            verifier = verifier.learn(&answer.signers).map_err(|error| format!("record `signers`: {error}"))?;
            // A signature of an earlier key is not accepted again, even if a later answer omits the new key.
            self.keep_record_key(verifier.signers().newest().key)?;
        }
        if answer.ca.is_empty() {
            return Ok(false);
        }
        let change = verifier.read::<CaChange>(&RecordKey::Ca.to_bytes(), &answer.ca);
        let change = change.map_err(|error| format!("record `ca`: {error}"))?.into_content();
        let change = change.ok_or("record `ca`: it was ended")?;
        self.follow(&change)?;
        // It has ended for this process once it does without the other CA.
        let other = match change.step() {
            CaStep::Trust | CaStep::Issue => return Ok(true),
            CaStep::Cancelled => &change.next,
            CaStep::Ended => &change.last,
        };
        Ok(self.tls.authorities().iter().any(|ca| ca == other))
    }

    /// Trusts the CAs that a verified change names. Reads and writes files.
    ///
    /// # Errors
    /// The reason why it is not followed.
    pub fn follow(&self, change: &CaChange) -> Result<(), String> {
        if change.started_ms > self.tls.unix_ms().saturating_add(CHANGE_AHEAD_MS_MAX) {
            return Err("the change of the CA begins more than a day from now: compare the clocks".to_owned());
        }
        let position = (change.started_ms, change.step() as u8);
        let is_new = {
            let known = self.known.lock();
            if position < (known.change, known.step) {
                return Err("the authority reports an older change of the CA than it did before".to_owned());
            }
            position > (known.change, known.step)
        };
        let trusted: BTreeSet<Vec<u8>> = self.tls.authorities().into_iter().collect();
        let wanted = wanted(&trusted, change, &self.tls.certificate())?;
        if is_new {
            // First, so that a change which ended is not undone by an answer that comes late.
            self.remember(|known| (known.change, known.step) = position)?;
        }
        let mut gone: Vec<Vec<u8>> = trusted.difference(&wanted).cloned().collect();
        if wanted != trusted {
            // At no moment is a CA in the trust file that is not pinned.
            self.pin(&wanted.difference(&trusted).cloned().collect::<Vec<_>>(), &[])?;
            let text: String = wanted.iter().map(|der| pem(der)).collect();
            self.tls.trust(&text).map_err(|error| error.to_string())?;
            tracing::info!(trusted = wanted.len(), step = ?change.step(), "the cluster's CA is replaced: trust changed");
            if change.stolen && !gone.is_empty() {
                self.tls.end_untrusted();
            }
        }
        // Also needed if an earlier process exited before this step.
        gone.extend([&change.next, &change.last].map(|ca| ca.to_vec()).into_iter().filter(|ca| !wanted.contains(ca)));
        self.pin(&[], &gone)
    }

    fn pin(&self, added: &[Vec<u8>], removed: &[Vec<u8>]) -> Result<(), String> {
        self.pin.as_ref().map_or(Ok(()), |pin| pin(added, removed))
    }

    /// The key to verify records with: the newest that was learned, else the pinned one, else the first that was shown.
    fn record_key(&self, shown: &[u8]) -> Result<RecordVerifyingKey, String> {
        let known = self.known.lock().clone();
        let is_learned = !known.record_key.is_empty() && known.pinned == self.pinned_hex();
        if let Some(pinned) = self.pinned.filter(|_| !is_learned) {
            return Ok(pinned);
        }
        let mut bytes = [0; KEY_BYTES];
        if is_learned {
            hex::decode_to_slice(&known.record_key, &mut bytes)
                .map_err(|_| format!("{}: record_key is invalid", self.path.display()))?;
        } else {
            bytes = shown.try_into().map_err(|_| "the authority sent no record-signing key")?;
        }
        let key = RecordVerifyingKey::from_bytes(&bytes).map_err(|error| error.to_string())?;
        self.keep_record_key(bytes)?;
        Ok(key)
    }

    fn pinned_hex(&self) -> String {
        self.pinned.map(|pinned| hex::encode(pinned.to_bytes())).unwrap_or_default()
    }

    /// Trusts this record-signing key and its successors only, from now on.
    fn keep_record_key(&self, key: [u8; KEY_BYTES]) -> Result<(), String> {
        let (record_key, pinned) = (hex::encode(key), self.pinned_hex());
        {
            let known = self.known.lock();
            if known.record_key == record_key && known.pinned == pinned {
                return Ok(());
            }
        }
        tracing::info!(record_key, "this process trusts this record-signing key and its successors from now on");
        self.remember(|known| (known.record_key, known.pinned) = (record_key, pinned))
    }

    fn remember(&self, change: impl FnOnce(&mut TrustState)) -> Result<(), String> {
        let mut known = self.known.lock();
        let mut next = known.clone();
        change(&mut next);
        let text = toml::to_string(&next).map_err(|error| error.to_string())?;
        let written = file::write_synced(&self.path, text.as_bytes(), file::PRIVATE, true);
        written.map_err(|error| format!("{}: {error}", self.path.display()))?;
        *known = next;
        Ok(())
    }
}

/// The CAs that a process with this certificate should trust.
fn wanted(trusted: &BTreeSet<Vec<u8>>, change: &CaChange, certificate: &[u8]) -> Result<BTreeSet<Vec<u8>>, String> {
    let (next, last) = (change.next.to_vec(), change.last.to_vec());
    if !trusted.contains(&next) && !trusted.contains(&last) {
        return Err("the CA is replaced by another one, and neither of them is trusted here".to_owned());
    }
    // Without its issuer, our own certificate would not even load.
    let is_needed = |ca: &Vec<u8>| is_issued_by(certificate, ca);
    let mut wanted = trusted.clone();
    match change.step() {
        // Never the old one: its link proves whom it vouches for, and anybody can make one for a CA that is trusted.
        CaStep::Trust | CaStep::Issue if trusted.contains(&last) => wanted.extend([next]),
        CaStep::Trust | CaStep::Issue => {}
        CaStep::Cancelled if trusted.contains(&last) => wanted.retain(|ca| *ca != next || is_needed(ca)),
        CaStep::Cancelled => {}
        CaStep::Ended => {
            wanted.insert(next.clone());
            // A restore of the store may have undone a change before this one, whose CAs it does not name.
            wanted.retain(|ca| *ca == next || is_needed(ca));
        }
    }
    Ok(wanted)
}

/// A certificate, DER, as PEM.
#[must_use]
pub fn pem(der: &[u8]) -> String {
    let text = Base64::encode_string(der);
    let lines = text.as_bytes().chunks(PEM_LINE).map(|line| String::from_utf8_lossy(line) + "\n");
    format!("-----BEGIN CERTIFICATE-----\n{}-----END CERTIFICATE-----\n", lines.collect::<String>())
}

#[cfg(test)]
mod tests;
