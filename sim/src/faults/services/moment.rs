//! State that the authority and edge nodes use at one moment, for the invariants.

use std::collections::BTreeMap;

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{Rotation, State};
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_thief::Names;

use super::ledger::Signed;
use super::records::Records;

/// A process that uses the authority's records.
#[derive(Debug, Clone)]
pub struct Follower {
    /// Its name.
    pub name: String,
    /// Number of the process's start; each start has another one.
    pub life: u32,
    /// The generations of the system's keys, each with its state.
    pub generations: BTreeMap<u32, State>,
    /// Policies whose keys the process has opened, and whether its machine's attributes satisfy them.
    pub opened: Vec<(String, bool)>,
}

/// A name that certificates serve, with its record in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    /// The name.
    pub hostname: String,
    /// The certificates that its record lists.
    pub listed: Vec<String>,
    /// The certificates that it should list, according to their own records.
    pub wanted: Vec<String>,
}

/// State of all processes and names.
#[derive(Debug, Clone, Default)]
pub struct Moment {
    /// The authority and the edge nodes, while they run.
    pub followers: Vec<Follower>,
    /// Every name.
    pub names: Vec<Name>,
}

/// An attack on a policy's key with the attribute key of a machine that does not satisfy the policy.
#[derive(Debug, Clone)]
pub struct Attack {
    /// The machine.
    pub machine: String,
    /// The policy.
    pub policy: String,
    /// Number of choices of its conditions that opened the key.
    pub opened: u32,
}

/// The result of a theft.
#[derive(Debug, Clone, Default)]
pub struct Theft {
    /// The stolen machine.
    pub machine: String,
    /// Customers' keys that the thief opened.
    pub opened: Names,
    /// Those that the authority reports as exposed to the machine.
    pub reported: Names,
    /// Those that the pages call safe.
    pub safe: Names,
}

/// A line that the audit log must contain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// Possible actions; one of them is enough.
    pub actions: &'static [&'static str],
    /// The subject; none for a line that names its subjects in the details.
    pub subject: Option<String>,
    /// Name of a detail, and a word that it contains; an empty name if no detail is needed.
    pub detail: (&'static str, String),
}

/// An action in the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditEntry {
    /// The action that was about to start.
    pub action: String,
    /// Its subject.
    pub subject: String,
    /// Its details.
    pub details: BTreeMap<String, String>,
}

/// All data that the invariants need at the end of a run.
#[derive(Debug, Clone, Default)]
pub struct Closing {
    /// Every signature.
    pub signed: Vec<Signed>,
    /// Attacks on policies' keys.
    pub attacks: Vec<Attack>,
    /// The theft of one machine.
    pub theft: Theft,
    /// Actions in the audit log.
    pub actions: Vec<AuditEntry>,
    /// Lines that the audit log must contain, according to the records in the store.
    pub lines: Vec<Line>,
    /// Problems of certificates that the authority reported as stored.
    pub lost: Vec<String>,
}

/// The lines of the audit log that these records require.
pub fn lines(records: &Records) -> Vec<Line> {
    let mut lines = Vec::new();
    for (key, record) in records.all() {
        let mut line = |actions, subject: Option<String>, name, word: String| {
            lines.push(Line { actions, subject, detail: (name, word) });
        };
        match record {
            AnyContent::Zone(_) => line(&["add zone"], Some(key.to_string()), "", String::new()),
            AnyContent::Cert(cert) => {
                let actions = &["store certificate", "replace certificate", "undo replacement"];
                line(actions, Some(key.to_string()), "key", hex::encode(cert.spki_sha256));
            }
            AnyContent::Enrolled(one) => {
                let subject = RecordKey::Machine(one.id.clone()).to_string();
                line(&["enrol machine"], Some(subject), "key", hex::encode(one.key_sha256));
            }
            AnyContent::Machine(machine) => {
                for issued in &machine.issued {
                    line(&["issue machine keys"], Some(key.to_string()), "generations", issued.generation.to_string());
                }
            }
            AnyContent::Revoked(one) => line(&["revoke machines"], None, "machines", one.id.to_string()),
            AnyContent::Rotation(rotation) => lines.extend(lines_of_rotation(rotation, records)),
            _ => {}
        }
    }
    lines
}

fn lines_of_rotation(rotation: &Rotation, records: &Records) -> Vec<Line> {
    let (old, new) = (rotation.replaces, rotation.generation);
    let line = |actions, subject| Line { actions, subject: Some(subject), detail: ("", String::new()) };
    let mut lines = vec![line(&["start rotation"], format!("generation {old}"))];
    let has = |generation, states: &[State]| records.state(generation).is_some_and(|state| states.contains(&state));
    if has(new, &[State::Active, State::Retiring]) {
        lines.push(line(&["switch generation"], format!("generation {old} to {new}")));
    }
    if has(old, &[State::Destroyed]) {
        lines.push(line(&["destroy generation"], format!("generation {old} to {new}")));
    }
    lines
}
