//! The call of `cluster restore` to the authority, once the voters have the backup.

use serde_json::{Value, json};

use super::rest::{AuthorityArgs, Call};
use super::while_busy;
use crate::commands::error::CliError;

/// Requests that the authority accepts a restored store: it writes back the records that must not be undone and signs
/// the new history. The answer lists these and the lost changes. Safe to repeat.
pub fn take_restored_store(at: &AuthorityArgs, store_id: &str) -> Result<Value, CliError> {
    let call = Call::post("/v1/history", json!({ "store_id": store_id }));
    while_busy(|| at.answer(&call), |_, _| std::thread::sleep(super::ENROL_PAUSE))
}
