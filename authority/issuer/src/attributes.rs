//! A machine's attribute key, checked before it is issued.

use cinnabar_abe::{AttributeKey, Attributes};

use crate::problem::{Problem, internal};

/// Makes the key of one generation through `keygen`, and checks that it has the requested attributes.
///
/// # Errors
/// Errors of `keygen`; `internal` for a key with a wildcard or with other attributes.
pub fn make_key(
    pairs: &[(String, String)],
    keygen: impl FnOnce(&Attributes) -> Result<AttributeKey, Problem>,
) -> Result<AttributeKey, Problem> {
    let attributes = Attributes::new(pairs.iter().map(|(label, value)| (label, value)))
        .map_err(|error| internal("a machine's attributes", &error))?;
    let key = keygen(&attributes)?;
    if *key.attributes() != attributes || key.attributes().wildcard_labels().next().is_some() {
        return Err(internal("a machine's key", &"its attributes differ from those requested"));
    }
    Ok(key)
}
