//! The call of `cluster restore` to the authority, once the voters have the backup.

use cinnabar_authority_api::http::{StoreRequest, StoreTaken};

use super::rest::{AuthorityArgs, Call};
use super::while_busy;
use crate::commands::error::CliError;

/// Requests that the authority accepts a restored store: it writes back the records that must not be undone and signs
/// the new history. The answer lists these and the lost changes. Safe to repeat.
pub fn take_restored_store(at: &AuthorityArgs, store_id: &str) -> Result<StoreTaken, CliError> {
    let call = Call::post("/v1/history", &StoreRequest { store_id: store_id.to_owned() });
    Ok(while_busy(|| at.answer(&call), |_, _| std::thread::sleep(super::ENROL_PAUSE))?.body)
}
