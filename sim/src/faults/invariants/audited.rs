//! Every action has its line in the authority's audit log, whenever the authority ended: the line is written first.
//! Source: authority/key-storage/src/audit.rs; docs/authority.md.

use super::Invariant;
use crate::faults::services::moment::{AuditEntry, Closing, Line};

/// The healer's action: its line names the records that it restores.
const HEALED: &str = "replace missing records";

/// Checks the audit log at the end of the run.
pub struct Audited;

fn has(logged: &AuditEntry, name: &str, word: &str) -> bool {
    logged.details.get(name).is_some_and(|text| text.split(' ').any(|other| other == word))
}

/// Does this line of the audit log cover the action?
fn tells(logged: &AuditEntry, line: &Line) -> bool {
    let (name, word) = &line.detail;
    let is_subject = line.subject.as_ref().is_none_or(|subject| *subject == logged.subject);
    let is_action =
        line.actions.contains(&logged.action.as_str()) && is_subject && (name.is_empty() || has(logged, name, word));
    is_action || logged.action == HEALED && line.subject.as_ref().is_some_and(|subject| has(logged, "records", subject))
}

impl Invariant for Audited {
    fn name(&self) -> &'static str {
        "audited"
    }

    fn end_services(&mut self, closing: &Closing) -> Result<(), String> {
        match closing.lines.iter().find(|line| !closing.actions.iter().any(|logged| tells(logged, line))) {
            Some(line) => Err(format!("the audit log lacks {line:?}")),
            None => Ok(()),
        }
    }
}
