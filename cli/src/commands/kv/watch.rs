//! `kv watch`: prints changes until it is stopped, over any number of connections.
//!
//! Invariant: only the last line of an entry has a position, so that `--after` never skips a part of an entry.

use cinnabar_kv_api::proto::{Event, op};
use cinnabar_kv_api::{Client, Position, Update};
use serde_json::json;

use super::text;
use crate::commands::error::CliError;
use crate::commands::report::{self, Format, print_error, print_text};

/// Prints the changes under a prefix. It returns only with an error.
pub async fn watch(client: &Client, prefix: String, after: Option<Position>, format: Format) -> Result<(), CliError> {
    let (mut subscription, mut is_connected) = (client.subscribe(prefix, after), true);
    let note = |message: &str| match format {
        Format::Json => print_error(&format!("{}\n", json!({ "note": message }))),
        Format::Text => print_error(&format!("{message}\n")),
    };
    loop {
        let update = subscription.next().await?;
        if !is_connected && matches!(update, Update::Changes { .. } | Update::Progress { .. }) {
            note("reconnected; no change was missed");
            is_connected = true;
        }
        match update {
            Update::Changes { position, events } => {
                for (number, event) in (1..).zip(&events) {
                    print_text(&line(event, &position, number == events.len(), format))?;
                }
            }
            Update::Progress { position, behind_ms } if format == Format::Json => {
                let (text, behind_ms) = (position.to_string(), report::behind_ms(behind_ms));
                let line = json!({ "progress": position.index, "position": text, "behind_ms": behind_ms });
                print_text(&format!("{line}\n"))?;
            }
            Update::Progress { .. } => {}
            Update::Interrupted(problem) => {
                note(&format!("{problem}; reconnecting"));
                is_connected = false;
            }
            Update::Resync(reason) => {
                return Err(CliError::Conflict(format!(
                    "{reason}. Read the records again with `cinnabar kv list --values -o json`, and give its \
                     `position` to --after"
                )));
            }
        }
    }
}

fn line(event: &Event, position: &Position, is_last: bool, format: Format) -> String {
    let (key, place) = (text(&event.key), position.to_string());
    let value = (event.kind() == op::Kind::Put).then(|| text(&event.value));
    if format == Format::Json {
        let (kind, place) = (if value.is_some() { "put" } else { "delete" }, is_last.then_some(place));
        let line = json!({ "index": position.index, "kind": kind, "key": key, "value": value, "position": place });
        return format!("{line}\n");
    }
    let place = if is_last { place } else { format!("{:<width$}", position.index, width = place.len()) };
    match value {
        Some(value) => format!("{place}  put     {key}  {value}\n"),
        None => format!("{place}  delete  {key}\n"),
    }
}
