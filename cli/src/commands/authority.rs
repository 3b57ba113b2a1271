//! Customers' and operators' commands for the authority: zones, tokens, machines, data centres, policies, certificates
//! and other secrets. Each command is one call of its HTTP interface; `--curl` prints that call instead.

pub mod ca;
pub mod cert;
pub mod client;
pub mod console;
mod csv;
mod deploy;
mod history;
pub mod inventory;
pub mod policy;
pub mod profiles;
mod request;
mod rest;
pub mod restrict;
pub mod rotate;
mod seal;
pub mod zone;

pub use history::take_restored_store;
pub use rest::{AuthorityArgs, Refusal};

use std::time::Duration;

use serde_json::Value;

use super::error::CliError;
use super::people;
use super::report::{Format, print, print_error, print_text};

/// Limit on enrolment attempts while busy.
const ENROL_ATTEMPTS_MAX: u32 = 10;
/// Pause between two of them: half a minute in all.
const ENROL_PAUSE: Duration = Duration::from_secs(3);

/// The authority's alarms for operators, one sentence each.
pub async fn alarms(at: &AuthorityArgs, within: Duration) -> Result<Vec<String>, CliError> {
    let answer = at.ask(&rest::Call::get("/v1/alarms"), within).await?;
    Ok(answer["alarms"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect())
}

/// Sends a machine's token and request for a certificate, and returns the answer. Repeats the call while the authority
/// is busy, and prints a notice.
pub fn enrol(url: String, ca: Option<std::path::PathBuf>, body: Value, format: Format) -> Result<Value, CliError> {
    let (at, call) = (AuthorityArgs::openly(url, ca), rest::Call::post("/v1/enrol", body));
    let again = |refusal: &Refusal, attempt| {
        // Programs read one object from standard error.
        if format == Format::Text {
            print_error(&format!("{} Attempt {attempt} of {ENROL_ATTEMPTS_MAX} follows.\n", refusal.message()));
        }
        std::thread::sleep(ENROL_PAUSE);
    };
    while_busy(|| at.answer(&call), again)
}

/// Repeats a call that is answered with 503, up to [`ENROL_ATTEMPTS_MAX`] calls in all. `again` gets the reason and the
/// number of the next call.
fn while_busy(
    mut call: impl FnMut() -> Result<Value, CliError>,
    mut again: impl FnMut(&Refusal, u32),
) -> Result<Value, CliError> {
    for attempt in 1..ENROL_ATTEMPTS_MAX {
        match call() {
            Err(CliError::Refused(refusal)) if refusal.status == 503 => again(&refusal, attempt + 1),
            answered if attempt == 1 => return answered,
            answered => return answered.map_err(used_up),
        }
    }
    call().map_err(used_up)
}

/// A token that is refused after a 503 was probably used up by the attempt before: the authority may store an enrolment
/// and not know it in time to answer.
fn used_up(error: CliError) -> CliError {
    match error {
        CliError::Refused(mut refusal) if refusal.status == 401 => {
            if let Some(problem) = refusal.problem.as_object_mut() {
                let hint = "An earlier attempt was probably stored although its answer was lost. That used the token \
                            up: make a new one with `cinnabar machine token`.";
                problem.insert("hint".to_owned(), hint.into());
            }
            CliError::Refused(refusal)
        }
        other => other,
    }
}

/// Prints an answer: JSON as it came, or lines; an answer that holds one list as a table of some columns. A column is a
/// field, or a path of fields with `/`.
pub fn show(format: Format, answer: &Value, list: Option<(&str, &[&str])>) -> Result<(), CliError> {
    let rows = list.and_then(|(name, columns)| Some((name, answer.get(name)?.as_array()?, columns)));
    match (format, rows) {
        (Format::Text, Some((name, rows, _))) if rows.is_empty() => {
            print_text(&format!("no {}\n", people::title(name)))
        }
        (Format::Text, Some((_, rows, columns))) => print_text(&table(rows, columns)),
        (Format::Text, None) if answer.as_object().is_none_or(serde_json::Map::is_empty) => Ok(()),
        (Format::Json, _) if !answer.is_object() => print_text(&format!("{answer}\n")),
        _ => print(format, answer, None),
    }
}

/// Prints an answer: JSON as it came, or the text that `text` makes of it.
pub fn show_as(format: Format, answer: &Value, text: impl FnOnce(&Value) -> String) -> Result<(), CliError> {
    match format {
        Format::Json => show(format, answer, None),
        Format::Text => print_text(&text(answer)),
    }
}

/// The strings of a list, as text.
pub fn names(list: &Value) -> String {
    let names = list.as_array().into_iter().flatten().filter_map(Value::as_str);
    names.map(people::plain).collect::<Vec<_>>().join(", ")
}

/// Number of entries in a list.
pub fn len(list: &Value) -> u64 {
    list.as_array().map_or(0, Vec::len) as u64
}

/// Rows with a header. Empty columns are left out.
pub fn table(rows: &[Value], columns: &[&str]) -> String {
    let cell = |row: &Value, column: &str| {
        let name = column.rsplit('/').next().unwrap_or(column);
        match row.pointer(&format!("/{column}")) {
            None => "-".to_owned(),
            Some(Value::String(text)) if text.is_empty() => "-".to_owned(),
            Some(Value::Array(entries)) if entries.is_empty() => "-".to_owned(),
            Some(value) => people::value(name, value),
        }
    };
    let is_filled = |column: &&&str| rows.iter().any(|row| cell(row, column) != "-");
    let columns: Vec<&&str> = columns.iter().filter(is_filled).collect();
    let head = columns.iter().map(|column| head(column)).collect();
    let body = rows.iter().map(|row| columns.iter().map(|column| cell(row, column)).collect());
    people::table(&std::iter::once(head).chain(body).collect::<Vec<_>>())
}

fn head(column: &str) -> String {
    match column {
        "report/at_ms" => "LAST REPORT".to_owned(),
        "report/version" => "VERSION".to_owned(),
        "revoked/reason" => "REASON".to_owned(),
        "issued" => "KEY GENERATIONS".to_owned(),
        "canonical" => "POLICY".to_owned(),
        // Of a data centre's machines; one that does not answer counts, too.
        "live" => "NOT DRAINED".to_owned(),
        _ => people::title(column).to_uppercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_omits_empty_columns() {
        let rows = [
            serde_json::json!({ "id": "a", "report": { "at_ms": 90 }, "issued": [], "address": "" }),
            serde_json::json!({ "id": "bcd", "report": null, "issued": [], "address": "" }),
        ];
        assert_eq!(
            table(&rows, &["id", "report/at_ms", "issued", "address"]),
            "ID   LAST REPORT\na    90 ms\nbcd  -\n"
        );
    }

    #[test]
    fn a_busy_authority_is_asked_again_and_any_other_answer_is_the_last() {
        let refusal = |status| {
            let (problem, policy) = (serde_json::json!({ "code": "unauthenticated" }), None);
            Err(CliError::Refused(Box::new(Refusal { status, problem, policy })))
        };
        for (statuses, calls, used_up) in [
            (&[503, 503, 200][..], 3, false),
            (&[401], 1, false),
            (&[503, 401], 2, true),
            (&[503; 20], ENROL_ATTEMPTS_MAX, false),
        ] {
            let (mut made, mut told) = (0, Vec::new());
            let call = || {
                let status = statuses[made as usize];
                made += 1;
                if status == 200 { Ok(Value::Null) } else { refusal(status) }
            };
            let answered = while_busy(call, |_, attempt| told.push(attempt));
            assert_eq!((made, answered.is_ok()), (calls, calls == 3));
            assert_eq!(told, (2..=calls).collect::<Vec<_>>());
            let new_token = matches!(&answered, Err(CliError::Refused(refusal)) if refusal.text().contains("new one"));
            assert_eq!(new_token, used_up, "{statuses:?}");
        }
    }
}
