//! The two-person rule: an action that no single operator may perform waits until enough operators have approved it.
//!
//! Flow: operators approve over the control socket ([`Approvals::person`], [`Approvals::give`]); before the action,
//! [`Approvals::check`] names the operators who must still approve.
//! Invariant: a person is an operator's key to which the system secret keys are sealed; a passphrase does not identify
//! a person. Approvals are in memory and end with the process. Commands that work without the process read the required
//! number from a file in the directory.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_abe::seal::{Fingerprint, RecipientInfo};
use cinnabar_key_storage::control::Approval;
use cinnabar_runtime::Clock;
use cinnabar_runtime::file::{PRIVATE, read_bounded, write_synced};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::home;
use crate::config::hours::Hours;
use crate::key_storage::{KeyStorage, Opener, Secret};
use crate::limits::{APPROVALS_MAX, UNSEAL_APPROVED_MAX};
use crate::problem::{Code, Problem, internal};

/// Name of the file in the issuer's directory with the number of operators who must approve.
const RULE_FILE: &str = "approvals";
/// Largest length, in digits, of the required number in its file.
const RULE_DIGITS_MAX: usize = 3;

/// One operator's approval.
struct OperatorApproval {
    what: Approval,
    by: Fingerprint,
    at: Instant,
}

/// The rule, and the approvals that operators have given.
#[derive(Default)]
pub struct Approvals {
    needed: usize,
    /// The key of the issuer's own credential.
    nobody: Option<Fingerprint>,
    /// Hours in which one operator may unseal.
    hours: Hours,
    /// The directory with the keys, if it was restored from a backup and too few operators have approved that.
    restored: Mutex<Option<PathBuf>>,
    given: Mutex<Vec<OperatorApproval>>,
}

impl Approvals {
    /// Rule that `needed` operators must approve; with 0, no approval is needed.
    pub fn new(needed: u8) -> Self {
        Self { needed: needed.into(), ..Self::default() }
    }

    /// The same rule, but this key does not count as a person.
    #[must_use]
    pub fn but_for(self, nobody: Option<Fingerprint>) -> Self {
        Self { nobody, ..self }
    }

    /// The same rule, with hours in which one operator may unseal.
    #[must_use]
    pub fn unsealing_in(self, hours: Hours) -> Self {
        Self { hours, ..self }
    }

    /// The same rule for the keys of a directory. Stores in the directory its location, so that restored keys are
    /// detected, and the number of operators who must approve.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn over(self, directory: &Path) -> io::Result<Self> {
        write_synced(&directory.join(RULE_FILE), self.needed.to_string().as_bytes(), PRIVATE, true)?;
        if self.needed == 0 {
            // The rule may be added later.
            home::settle(directory)?;
        } else if !home::is_home(directory)? {
            *self.restored.lock() = Some(directory.to_owned());
        }
        Ok(self)
    }

    /// Fingerprint of the operator who approves, if this operator may.
    ///
    /// # Errors
    /// Message for the operator.
    pub fn person(&self, key_storage: &KeyStorage, what: Approval, opener: Opener<'_>) -> Result<Fingerprint, String> {
        if self.needed == 0 {
            return Err("nothing needs to be approved here: `approvals` is 0 in the issuer's configuration".to_owned());
        }
        let Opener::Operator(key) = opener else {
            return Err("several people may know a passphrase: approve with your operator's key".to_owned());
        };
        let person = key.public_key().fingerprint();
        if self.nobody == Some(person) {
            return Err("this key is the issuer's own credential, not a person's".to_owned());
        }
        if self.people(key_storage, what)?.contains(&person) {
            Ok(person)
        } else {
            Err("the system secret keys are not sealed to this key".to_owned())
        }
    }

    /// Stores the approval of an operator who was checked and is in the audit log.
    pub fn give(&self, what: Approval, by: Fingerprint, now: Instant) {
        let mut given = self.given.lock();
        given.retain(|one| (one.what, one.by) != (what, by));
        given.push(OperatorApproval { what, by, at: now });
        if given.len() > APPROVALS_MAX {
            given.remove(0);
        }
    }

    /// Refuses an action that too few operators have approved. The error names the others and their command.
    ///
    /// # Errors
    /// `approval-needed`.
    pub fn check(&self, key_storage: &KeyStorage, what: Approval, now: Instant) -> Result<(), Problem> {
        if self.needed == 0 {
            return Ok(());
        }
        let people = self.people(key_storage, what).map_err(|error| internal("who may approve", &error))?;
        // The approval of an operator who can no longer open the keys does not count.
        let given: BTreeSet<_> = self.by(what, now).intersection(&people).copied().collect();
        let missing = self.needed.saturating_sub(given.len());
        if missing == 0 {
            return Ok(());
        }
        let others = people.difference(&given).map(|other| format!("operator key {other}"));
        let others: Vec<String> = others.collect();
        let refused = |detail: String| Problem::new(Code::ApprovalNeeded, detail);
        if others.len() < missing {
            let detail = format!("{what} needs {missing} more approvals, and only {} could give one.", others.len());
            return Err(refused(detail).hint(
                "`cinnabar-issuer recipients --key system` seals the system secret keys to more operators' keys.",
            ));
        }
        let more = if missing == 1 { "approval" } else { "approvals" };
        let detail = format!("{what} needs {missing} more {more}, of: {}.", others.join(", "));
        let command = format!("cinnabar-issuer approve --dir DIR {} --operator-key-file FILE", what.option());
        Err(refused(detail).hint(format!("Each runs `{command}`; then repeat this.")))
    }

    /// Refuses to seal the system secret keys to other recipients before enough operators have approved it, unless
    /// there are too few operators to approve anything.
    ///
    /// # Errors
    /// `approval-needed`.
    pub fn check_recipients(&self, key_storage: &KeyStorage, now: Instant) -> Result<(), Problem> {
        let people =
            self.people(key_storage, Approval::Recipients).map_err(|error| internal("who may approve", &error))?;
        if people.len() < self.needed { Ok(()) } else { self.check(key_storage, Approval::Recipients, now) }
    }

    /// Refuses to use keys that were restored from a backup before enough operators have approved that.
    ///
    /// # Errors
    /// `unavailable`: the caller has made no mistake.
    pub fn check_keys(&self, key_storage: &KeyStorage, now: Instant) -> Result<(), Problem> {
        let mut restored = self.restored.lock();
        let Some(directory) = restored.as_ref() else { return Ok(()) };
        if let Err(refused) = self.check(key_storage, Approval::RestoredKeys, now) {
            let (detail, hint) = (refused.detail().to_owned(), refused.advice().unwrap_or_default().to_owned());
            return Err(Problem::new(Code::Unavailable, detail).hint(hint));
        }
        home::settle(directory).map_err(|error| internal("the directory of the keys", &error))?;
        *restored = None;
        Ok(())
    }

    /// Time for which keys may be unsealed now: the requested time if it ends within the usual hours or enough
    /// operators have approved it, otherwise until the end of the usual hours. Also returns whether the approvals were
    /// needed.
    ///
    /// # Errors
    /// `approval-needed` outside the usual hours; `unavailable` for keys from a backup.
    pub fn unsealing(
        &self,
        key_storage: &KeyStorage,
        asked: Duration,
        clock: &dyn Clock,
    ) -> Result<(Duration, bool), Problem> {
        let (now, left) = (clock.now(), self.hours.left(clock.unix_ms()));
        self.check_keys(key_storage, now)?;
        if asked <= left {
            return Ok((asked, false));
        }
        match self.check(key_storage, Approval::Unseal, now) {
            Ok(()) => Ok((asked, true)),
            Err(_) if left >= Duration::from_secs(1) => Ok((left, false)),
            Err(refused) => Err(refused),
        }
    }

    /// Removes the approvals of an action that was approved for one time.
    pub fn use_up(&self, what: Approval) {
        self.given.lock().retain(|one| one.what != what);
    }

    /// Operators who have approved an action.
    fn by(&self, what: Approval, now: Instant) -> BTreeSet<Fingerprint> {
        let given = self.given.lock();
        let counts = |one: &&OperatorApproval| {
            let is_for_once = matches!(what, Approval::Unseal | Approval::Recipients | Approval::Ca);
            one.what == what && (!is_for_once || now.duration_since(one.at) < UNSEAL_APPROVED_MAX)
        };
        given.iter().filter(counts).map(|one| one.by).collect()
    }

    /// Operators who may approve an action: those who can open the key of its generation, or of the newest one.
    fn people(&self, key_storage: &KeyStorage, what: Approval) -> Result<BTreeSet<Fingerprint>, String> {
        let generation = match what {
            Approval::Destroy(generation) => Some(generation),
            _ => key_storage.generations().map_err(|error| error.to_string())?.pop(),
        };
        let generation = generation.ok_or("there is no system secret key here")?;
        let recipients = key_storage.recipients(Secret::System(generation)).map_err(|error| error.to_string())?;
        let people = recipients.iter().filter_map(|recipient| match recipient {
            RecipientInfo::Operator(key) => Some(key.fingerprint()),
            RecipientInfo::Passphrase(_) => None,
        });
        Ok(people.filter(|person| self.nobody != Some(*person)).collect())
    }
}

/// Refuses to seal the system secret keys to other recipients if that needs approvals and no issuer runs on their
/// directory: only a running issuer takes approvals.
///
/// # Errors
/// Message for the operator.
pub fn check_stopped(key_storage: &KeyStorage, directory: &Path, now: Instant) -> Result<(), String> {
    let path = directory.join(RULE_FILE);
    let needed = match read_bounded(&path, RULE_DIGITS_MAX) {
        Ok(text) => std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err("Whether operators must approve this is not known here: start the issuer once.".to_owned());
        }
        Err(error) => return Err(format!("{}: {error}", path.display())),
    };
    let needed = needed.ok_or_else(|| format!("{}: it holds no number of operators", path.display()))?;
    Approvals::new(needed).check_recipients(key_storage, now).map_err(|refused| {
        let advice = "Start the issuer, which takes approvals, and repeat this.";
        format!("{} {advice}", refused.detail())
    })
}
