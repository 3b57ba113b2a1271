//! A node in cache mode serves only values that were written. Source: docs/adr/0034. Finds: a fetched value that is not
//! verified.

use super::Invariant;
use crate::faults::namespaces::seen::Seen;

/// Has no state: the reader recognises a value.
pub struct CachedValues;

impl Invariant for CachedValues {
    fn name(&self) -> &'static str {
        "cached-values"
    }

    fn check_namespaces(&mut self, seen: &Seen) -> Result<(), String> {
        seen.forged.first().map_or(Ok(()), |key| Err(format!("a cache served a value of {key} that nobody wrote")))
    }
}
