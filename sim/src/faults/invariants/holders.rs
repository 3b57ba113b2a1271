//! Only a holder signs: the certificate's key verifies each signature, the signer's attributes satisfy the key's
//! policy, and a node that gets a request from a peer signs itself or refuses. Nobody signs for a revoked machine, and
//! no revoked machine signs, once the node knows of the revocation; each node knows within seconds. Source:
//! docs/edge.md; docs/operations.md. Finds: a forward of a forward.
//!
//! Only an owner may pass a request on, and only if a member of its pod asks for a relay. No caller here does.

use super::Invariant;
use crate::faults::services::ledger::Signed;
use crate::faults::services::moment::Closing;

/// Checks all signatures at the end of the run.
pub struct Holders;

fn problem(signed: &Signed) -> Option<&'static str> {
    match signed {
        Signed { is_valid: false, .. } => Some("it does not verify"),
        Signed { may_hold: false, .. } => Some("the signer's attributes do not satisfy the policy"),
        Signed { knew_of_revocation: true, .. } => Some("that a machine is revoked was known"),
        Signed { caller: Some(_), asked, by, .. } if asked != by => Some("it was forwarded twice"),
        _ => None,
    }
}

impl Invariant for Holders {
    fn name(&self) -> &'static str {
        "holders"
    }

    fn end_services(&mut self, closing: &Closing) -> Result<(), String> {
        for signed in &closing.signed {
            if let Some(problem) = problem(signed) {
                let caller = signed.caller.as_deref().unwrap_or("a service");
                return Err(format!("{caller} asked {} and got a signature by {}: {problem}", signed.asked, signed.by));
            }
        }
        Ok(())
    }
}
