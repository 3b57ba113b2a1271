//! Every act has its line in the authority's audit log, whenever the authority ended: the line is written first.
//! Source: authority/custody/src/audit.rs; docs/authority.md.

use super::Invariant;
use crate::faults::services::moment::{AuditEntry, Closing, Line};

/// The healer's act: its line names the records that it restores.
const HEALED: &str = "replace missing records";

/// Checks the audit log at the end of the run.
pub struct Audited;

fn has(told: &AuditEntry, name: &str, word: &str) -> bool {
    told.details.get(name).is_some_and(|text| text.split(' ').any(|other| other == word))
}

/// Does this line of the audit log cover the act?
fn tells(told: &AuditEntry, line: &Line) -> bool {
    let (name, word) = &line.detail;
    let is_subject = line.subject.as_ref().is_none_or(|subject| *subject == told.subject);
    let is_act = line.acts.contains(&told.act.as_str()) && is_subject && (name.is_empty() || has(told, name, word));
    is_act || told.act == HEALED && line.subject.as_ref().is_some_and(|subject| has(told, "records", subject))
}

impl Invariant for Audited {
    fn name(&self) -> &'static str {
        "audited"
    }

    fn end_services(&mut self, closing: &Closing) -> Result<(), String> {
        match closing.lines.iter().find(|line| !closing.acts.iter().any(|told| tells(told, line))) {
            Some(line) => Err(format!("the audit log lacks {line:?}")),
            None => Ok(()),
        }
    }
}
