//! Customers' and operators' commands for the authority: zones, tokens, machines, data centers, policies, certificates
//! and other secrets. Each command is one call of its HTTP interface; `--curl` prints that call instead.

pub mod ca;
pub mod cert;
pub mod client;
pub mod console;
mod csv;
mod deploy;
pub mod inventory;
pub mod login;
pub mod policy;
mod prewrap;
pub mod profiles;
mod request;
mod rest;
pub mod restrict;
pub mod rotate;
pub mod zone;

pub use inventory::machines;
pub use rest::{AuthorityArgs, Rejection};

use std::fmt::Display;
use std::time::Duration;

use cinnabar_authority_api::http::{AlarmsAnswer, EnrolRequest, Enrolled, StoreRequest, StoreTaken};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::error::CliError;
use super::people;
use super::report::{Format, LiveOutput, print, print_error, print_text};

/// Limit on enrolment attempts while busy.
const ENROL_ATTEMPTS_MAX: u32 = 10;
/// Pause between two of them: half a minute in all.
const ENROL_PAUSE: Duration = Duration::from_secs(3);
/// Interval at which `--watch` asks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A response of the authority.
pub struct Reply<T> {
    /// As it was received, for `-o json`: it may have fields that this version does not know.
    pub json: Value,
    /// The fields that this version knows.
    pub body: T,
}

impl<T: DeserializeOwned> Reply<T> {
    fn decode(json: Value) -> Result<Self, CliError> {
        let unreadable = |error| CliError::Failed(format!("the authority's response cannot be read: {error}"));
        Ok(Self { body: T::deserialize(&json).map_err(unreadable)?, json })
    }
}

/// The authority's alarms for operators, one sentence each.
pub async fn alarms(at: &AuthorityArgs, within: Duration) -> Result<Vec<String>, CliError> {
    Ok(at.ask::<AlarmsAnswer>(&rest::Call::get("/v1/alarms"), within).await?.body.alarms)
}

/// Sends a machine's token and request for a certificate, and returns the answer. Repeats the call while the authority
/// is busy, and prints a notice.
pub fn enrol(
    url: String,
    ca: Option<std::path::PathBuf>,
    body: &EnrolRequest,
    format: Format,
) -> Result<Enrolled, CliError> {
    let (at, call) = (AuthorityArgs::openly(url, ca), rest::Call::post("/v1/enrol", body));
    let again = |rejection: &Rejection, attempt| {
        // Programs read one object from standard error.
        if format == Format::Text {
            print_error(&format!("{} Attempt {attempt} of {ENROL_ATTEMPTS_MAX} follows.\n", rejection.message()));
        }
        std::thread::sleep(ENROL_PAUSE);
    };
    Ok(while_busy(|| at.answer(&call), again)?.body)
}

/// Requests that the authority accepts a restored store: it writes back the records that must not be undone and signs
/// the new history. The answer lists these and the lost changes. Safe to repeat.
pub fn take_restored_store(at: &AuthorityArgs, store_id: &str) -> Result<StoreTaken, CliError> {
    let call = rest::Call::post("/v1/history", &StoreRequest { store_id: store_id.to_owned() });
    let again = |_: &Rejection, attempt: u32| {
        print_error(&format!(
            "The authority cannot accept the store yet; attempt {attempt} of {ENROL_ATTEMPTS_MAX}.\n"
        ));
        std::thread::sleep(ENROL_PAUSE);
    };
    Ok(while_busy(|| at.answer(&call), again)?.body)
}

/// Repeats a call that is answered with 503, up to [`ENROL_ATTEMPTS_MAX`] calls in all. `again` gets the reason and the
/// number of the next call.
fn while_busy<T>(
    mut call: impl FnMut() -> Result<T, CliError>,
    mut again: impl FnMut(&Rejection, u32),
) -> Result<T, CliError> {
    for attempt in 1..ENROL_ATTEMPTS_MAX {
        match call() {
            Err(CliError::Refused(rejection)) if rejection.status == 503 => again(&rejection, attempt + 1),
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
        CliError::Refused(mut rejection) if rejection.status == 401 => {
            if let Some(problem) = rejection.problem.as_object_mut() {
                let hint = "An earlier attempt was probably stored although its answer was lost. That used the token \
                            up: make a new one with `cinnabar machine token`.";
                problem.insert("hint".to_owned(), hint.into());
            }
            CliError::Refused(rejection)
        }
        other => other,
    }
}

/// Prints an answer: JSON as it came, or lines; an answer that holds one list as a table of some columns.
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
pub fn show_as<T>(format: Format, answer: &Reply<T>, text: impl FnOnce(&T) -> String) -> Result<(), CliError> {
    match format {
        Format::Json => show(format, &answer.json, None),
        Format::Text => print_text(&text(&answer.body)),
    }
}

/// Shows each change of a resource. `describe` gets it and whether the output is a terminal, and returns its text and
/// whether to stop. A restart of the authority does not end this; `shows_errors` reports it in the text output.
fn watch_resource<T: DeserializeOwned>(
    at: &AuthorityArgs,
    path: &str,
    format: Format,
    shows_errors: bool,
    describe: impl Fn(&T, bool) -> (String, bool),
) -> Result<(), CliError> {
    let (mut live, mut seen) = (LiveOutput::new(format), String::new());
    loop {
        let (output, is_over) = match at.call::<T>(&rest::Call::get(path)) {
            Ok(None) => return Ok(()),
            Ok(Some(Reply { json, body })) => {
                let (text, is_over) = describe(&body, live.is_terminal());
                (if format == Format::Json { format!("{json}\n") } else { text }, is_over)
            }
            Err(error) if !seen.is_empty() && error.may_pass() => match format {
                Format::Text if shows_errors => (format!("{error}; retrying every second\n"), false),
                _ => (seen.clone(), false),
            },
            Err(error) => return Err(error),
        };
        if output != seen {
            live.show(&output)?;
            seen = output;
        }
        if is_over {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints the entries of a list: JSON as it came, or a table of the rows that `row` makes. Prints nothing for `None`.
fn show_list<T>(
    format: Format,
    name: &str,
    list: Option<Vec<Reply<T>>>,
    row: impl Fn(&T) -> Value,
) -> Result<(), CliError> {
    let Some(list) = list else { return Ok(()) };
    match format {
        Format::Text if !list.is_empty() => print_text(&table_of(list.iter().map(|entry| row(&entry.body)))),
        _ => show(
            format,
            &json!({ name: Value::from_iter(list.into_iter().map(|entry| entry.json)) }),
            Some((name, &[])),
        ),
    }
}

/// The strings of a list, as text.
fn names(list: impl IntoIterator<Item: Display>) -> String {
    list.into_iter().map(|name| people::plain(&name.to_string())).collect::<Vec<_>>().join(", ")
}

/// A number with its noun.
fn count(n: usize, noun: &str) -> String {
    people::count(n as u64, noun)
}

/// A time in RFC 3339, for people.
fn time(text: Option<&str>) -> String {
    people::value("", &text.into())
}

/// A table of objects. The keys of the first one are the columns.
pub fn table_of(rows: impl IntoIterator<Item = Value>) -> String {
    let rows = Vec::from_iter(rows);
    let columns = rows.first().and_then(Value::as_object).into_iter().flat_map(serde_json::Map::keys);
    table(&rows, &Vec::from_iter(columns.map(String::as_str)))
}

/// Rows with a header. Empty columns are left out.
pub fn table(rows: &[Value], columns: &[&str]) -> String {
    let cell = |row: &Value, column: &str| match row.get(column) {
        None => "-".to_owned(),
        Some(Value::String(text)) if text.is_empty() => "-".to_owned(),
        Some(Value::Array(entries)) if entries.is_empty() => "-".to_owned(),
        Some(value) => people::value(column, value),
    };
    let is_filled = |column: &&&str| rows.iter().any(|row| cell(row, column) != "-");
    let columns: Vec<&&str> = columns.iter().filter(is_filled).collect();
    let head = columns.iter().map(|column| people::title(column).to_uppercase()).collect();
    let body = rows.iter().map(|row| columns.iter().map(|column| cell(row, column)).collect());
    people::table(&std::iter::once(head).chain(body).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::http::Removed;

    use super::*;

    /// A response for tests.
    pub(super) fn typed<T: DeserializeOwned>(json: &Value) -> T {
        T::deserialize(json).unwrap()
    }

    /// The fields of a policy's effect, and these.
    pub(super) fn with_placement(mut json: Value) -> Value {
        json["policy"] = "everywhere".into();
        json["canonical"] = "everywhere".into();
        json["policy_id"] = "00".into();
        json["holders"] = json!({ "count": 2, "of": 3, "countries": ["DE", "NL"], "data_centers": ["ams", "fra"] });
        json["survives"] = json!({ "any_one_data_center": true, "any_one_country": true });
        json["latency"] = json!({ "basis": "estimated", "regions": [], "unknown": 0 });
        json["warnings"] = json!([]);
        json
    }

    #[test]
    fn a_table_omits_empty_columns() {
        let rows = [
            json!({ "id": "a", "last_report_ms": 90, "issued": [], "address": "" }),
            json!({ "id": "bcd", "last_report_ms": null, "issued": [], "address": "" }),
        ];
        assert_eq!(table_of(rows), "ID   LAST REPORT\na    90 ms\nbcd  -\n");
    }

    #[test]
    fn unknown_fields_of_a_response_are_kept_for_json_output() {
        let json = json!({ "id": "a", "deleted": true, "newer": 1 });
        let reply = Reply::<Removed>::decode(json.clone()).unwrap();
        assert_eq!((reply.body.id.as_str(), reply.json), ("a", json));
        assert!(Reply::<Removed>::decode(json!({ "deleted": true })).is_err());
    }

    #[test]
    fn a_busy_authority_is_asked_again_and_any_other_answer_is_the_last() {
        let rejection = |status| {
            let (problem, policy) = (serde_json::json!({ "code": "unauthenticated" }), None);
            Err(CliError::Refused(Box::new(Rejection { status, problem, policy })))
        };
        for (statuses, calls, used_up) in [
            (&[503, 503, 200][..], 3, false),
            (&[401], 1, false),
            (&[503, 401], 2, true),
            (&[503; 20], ENROL_ATTEMPTS_MAX, false),
        ] {
            let (mut made, mut message) = (0, Vec::new());
            let call = || {
                let status = statuses[made as usize];
                made += 1;
                if status == 200 { Ok(Value::Null) } else { rejection(status) }
            };
            let answered = while_busy(call, |_, attempt| message.push(attempt));
            assert_eq!((made, answered.is_ok()), (calls, calls == 3));
            assert_eq!(message, (2..=calls).collect::<Vec<_>>());
            let new_token =
                matches!(&answered, Err(CliError::Refused(rejection)) if rejection.text().contains("new one"));
            assert_eq!(new_token, used_up, "{statuses:?}");
        }
    }
}
