//! A thief with one machine's attribute keys and every byte that any host ever wrote opens only keys that the authority
//! reports as exposed, and none that the pages call safe. Source: docs/threat-model.md#what-a-thief-opens.
//! Finds: uploads that a revoked machine can open; replaced certificates that leave the list of exposed keys.

use cinnabar_thief::check;

use super::Invariant;
use crate::faults::services::moment::Closing;

/// Checks the thief at the end of the run.
pub struct Thief;

impl Invariant for Thief {
    fn name(&self) -> &'static str {
        "thief"
    }

    fn end_services(&mut self, closing: &Closing) -> Result<(), String> {
        let theft = &closing.theft;
        check(&theft.opened, &theft.reported, &theft.safe).map_err(|problem| format!("{}: {problem}", theft.machine))
    }
}
