//! `cinnabar rotate`: replaces the system's keys while everything runs, shows the progress, and lists the keys that
//! lost machines could open.

use std::io::IsTerminal;
use std::time::Duration;

use cinnabar_authority_api::http::{
    ExposedKey, ExposedKeys, RecordKeyRequest, RecordKeyView, RotationChange, RotationRequest, RotationStatus,
    RotationView, Share, Step,
};
use clap::Subcommand;
use serde_json::{Value, json};

use super::rest::{AuthorityArgs, Call, Next};
use super::{count, csv, names, show_as, show_list, table, time};
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::{Format, print_error, print_text};

/// Path of the rotation in the authority's HTTP interface.
const ROTATION: &str = "/v1/rotation";
/// Entries of a list that are shown when the user did not ask for the list itself.
const SHOWN_MAX: usize = 10;
/// Columns of the report, for people and for spreadsheets.
const KEYS: &[&str] = &["kind", "zone", "id", "issuer", "hostnames", "not_after"];
const KEYS_CSV: &[&str] =
    &["kind", "zone", "id", "issuer", "serial", "fingerprint", "key_fingerprint", "not_after", "hostnames"];

/// `cinnabar rotate ...`
#[derive(Subcommand)]
pub enum Rotate {
    /// Start a rotation: new system keys and policy keys replace those in use. No site is interrupted.
    Start {
        /// A lost machine, or one whose attributes changed: the keys that it could open count as exposed. Repeatable.
        #[arg(long, value_name = "MACHINE")]
        because_of: Vec<String>,
        /// The system secret key may be compromised: every key counts as exposed.
        #[arg(long, conflicts_with = "because_of")]
        system_compromised: bool,
        /// Only show what would be done.
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the rotation's progress, and what it waits for.
    Status {
        /// Follow it to its end.
        #[arg(long)]
        watch: bool,
    },
    /// Pause the rotation. Completed steps are kept.
    Pause,
    /// Resume a paused rotation.
    Resume,
    /// Continue without a machine. It gets its keys when it is back; until then other machines sign for it.
    Exclude {
        /// The machine.
        machine: String,
    },
    /// Check that the rotation can end. Fails while a machine still needs the old keys, and names it.
    Finish {
        /// Do not wait for proofs. Machines get their new keys first; for one that cannot use them, other machines
        /// sign.
        #[arg(long)]
        force: bool,
    },
    /// Discard the new keys before they are in use, for example if the authority has lost their secret half.
    Cancel,
    /// Replace the key that signs the authority's records. The old one stays valid for one more day.
    RecordKey {
        /// The old key may be compromised: it becomes invalid now, even if it was replaced already.
        #[arg(long)]
        at_once: bool,
    },
    /// Replace the cluster's CA, which issues the certificates of all processes and operators.
    #[command(subcommand)]
    Ca(super::ca::Ca),
    /// List the customers' keys that lost machines could open, for their certificates' issuers. Also as `-o csv`.
    Report {
        /// The machines; left out, all machines that were a reason for a rotation.
        machines: Vec<String>,
        /// All keys: those that the system secret key can open.
        #[arg(long, conflicts_with = "machines")]
        all: bool,
    },
}

/// Runs `rotate`. `is_csv`: the report is for a spreadsheet.
pub fn run(command: Rotate, at: &AuthorityArgs, format: Format, is_csv: bool) -> Result<(), CliError> {
    let change = |change: &str| RotationChange { change: change.to_owned(), machine: None, force: None };
    let body = match command {
        Rotate::Start { because_of, system_compromised, dry_run } => {
            return start(&because_of, system_compromised, dry_run, at, format);
        }
        Rotate::Status { watch: true } => return watch(at, format),
        Rotate::Status { watch: false } => return status(at, format),
        Rotate::RecordKey { at_once } => {
            let body = RecordKeyRequest { at_once };
            return at.show(&Call::post(format!("{ROTATION}:record_key"), &body), format, text);
        }
        Rotate::Ca(command) => return super::ca::run(command, at, format),
        Rotate::Report { machines, all } => return report(&machines, all, at, format, is_csv),
        Rotate::Pause => change("pause"),
        Rotate::Resume => change("resume"),
        Rotate::Exclude { machine } => RotationChange { machine: Some(machine), ..change("exclude") },
        Rotate::Cancel => change("cancel"),
        Rotate::Finish { force } => RotationChange { force: Some(force), ..change("finish") },
    };
    at.show(&Call::post(format!("{ROTATION}:change"), &body), format, text)
}

fn status(at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let Some(answer) = at.call::<RotationStatus>(&Call::get(ROTATION))? else { return Ok(()) };
    show_as(format, &answer, text)?;
    if format == Format::Text { print_text(&super::restrict::pending_lift(at)?) } else { Ok(()) }
}

fn start(
    machines: &[String],
    compromised: bool,
    dry_run: bool,
    at: &AuthorityArgs,
    format: Format,
) -> Result<(), CliError> {
    let because = match (machines, compromised) {
        (_, true) => "compromised",
        ([], _) => "routine",
        _ => "machines",
    };
    let body = RotationRequest { because: because.to_owned(), machines: machines.to_vec(), dry_run };
    if !dry_run && !at.curl && format == Format::Text && std::io::stderr().is_terminal() {
        print_error("the authority is creating the keys of the new generation; this can take a minute\n");
    }
    let Some(answer) = at.call(&Call::post(format!("{ROTATION}:start"), &body))? else { return Ok(()) };
    show_as(format, &answer, |answer: &RotationStatus| {
        if !dry_run {
            return text(answer);
        }
        let mut planned = answer.clone();
        planned.rotation.iter_mut().for_each(|rotation| rotation.started_on.clear());
        format!("nothing was changed; the rotation would be:\n{}", text(&planned))
    })?;
    if format == Format::Json || because == "routine" {
        return Ok(());
    }
    let found = at.call(&Call::get(exposed(machines, compromised)))?;
    found.map_or(Ok(()), |found| print_text(&message(&found.body, machines)))
}

/// Path of the list of keys that these machines could open. Without a machine: all keys, or those of the machines that
/// were a reason for a rotation.
fn exposed(machines: &[String], all: bool) -> String {
    match (machines, all) {
        (_, true) => "/v1/exposed_keys?all=true".to_owned(),
        ([], false) => "/v1/exposed_keys".to_owned(),
        _ => format!("/v1/exposed_keys?machines={}", machines.join(",")),
    }
}

/// The first keys of a report, and how to get all of them.
fn message(ExposedKeys { keys, total, .. }: &ExposedKeys, machines: &[String]) -> String {
    if keys.is_empty() && machines.is_empty() {
        return "No customer's key has to be replaced.\n".to_owned();
    }
    if keys.is_empty() {
        // Other revoked machines, or those in a restricted place, may know keys.
        return format!(
            "{} could open no customer's key. For other machines: cinnabar rotate report\n",
            names(machines)
        );
    }
    let shown = Vec::from_iter(keys.iter().take(SHOWN_MAX).map(key_row));
    let more = total.saturating_sub(shown.len());
    let of = if machines.is_empty() { "--all".to_owned() } else { machines.join(" ") };
    format!(
        "\n{} may be known. Have the certificates replaced by their issuers, with new keys:\n{}{}all of them, for the \
         issuers: cinnabar rotate report {of} -o csv\n",
        count(*total, "customer key"),
        table(&shown, KEYS),
        if more > 0 { format!("and {more} more\n") } else { String::new() },
    )
}

fn report(machines: &[String], all: bool, at: &AuthorityArgs, format: Format, is_csv: bool) -> Result<(), CliError> {
    let split = |page: ExposedKeys| (page.keys, Next::After(page.next));
    let Some(keys) = at.list(&exposed(machines, all), "keys", split)? else { return Ok(()) };
    let rows = || Vec::from_iter(keys.iter().map(|key| key_row(&key.body)));
    match format {
        _ if is_csv => print_text(&csv::rows(&rows(), KEYS_CSV)),
        Format::Text if !keys.is_empty() => print_text(&table(&rows(), KEYS)),
        _ => show_list(format, "keys", Some(keys), key_row),
    }
}

/// The columns of [`KEYS_CSV`].
fn key_row(ExposedKey { kind, zone, id, certificate }: &ExposedKey) -> Value {
    let Some(cert) = certificate else { return json!({ "kind": kind, "zone": zone, "id": id }) };
    json!({
        "kind": kind, "zone": zone, "id": id, "issuer": cert.issuer, "serial": cert.serial,
        "fingerprint": cert.fingerprint, "key_fingerprint": cert.key_fingerprint, "not_after": cert.not_after,
        "hostnames": cert.hostnames,
    })
}

// === Status ===

/// Description of the current step, and the counter of its progress.
fn step(rotation: &RotationView) -> (&'static str, Option<Share>) {
    match rotation.step {
        Step::Issue => ("the machines fetch their keys", Some(rotation.machine_keys)),
        Step::Switch => ("the new generation is put into use", None),
        Step::Renew => ("the policies get new keys", Some(rotation.policy_keys)),
        Step::Wrap => ("customers' keys are wrapped to the new keys", Some(rotation.customer_keys)),
        Step::Prove => ("the machines show that they work without the old generation", Some(rotation.proofs)),
        Step::Destroy => ("the old generation is destroyed", None),
        Step::Done => ("done", None),
    }
}

fn because(rotation: &RotationView) -> String {
    match rotation.because.as_str() {
        "machines" => format!("because of {}", names(&rotation.machines)),
        "compromised" => "because the system secret key may be known".to_owned(),
        _ => "routine".to_owned(),
    }
}

/// The status for people.
fn text(answer: &RotationStatus) -> String {
    let mut out = format!("generation {} is in use\n", answer.generation);
    out.extend(answer.rotation.as_ref().map(progress));
    out.extend(due(answer));
    if !answer.unrotated.is_empty() {
        out += &format!("revoked, and not locked out yet: {}; see `cinnabar status`\n", names(&answer.unrotated));
    }
    out + &record_key(&answer.record_key) + &super::restrict::in_force(answer.restriction.as_ref())
}

/// The date of the next rotation; none during a rotation, and without a policy key.
fn due(answer: &RotationStatus) -> Option<String> {
    let due_on = answer.due_on.as_deref().filter(|_| line(answer).is_none())?;
    Some(format!("next rotation: due {}\n", time(Some(due_on))))
}

/// Since when the record-signing key signs; empty for the first one.
fn record_key(key: &RecordKeyView) -> String {
    let Some(since) = &key.since else { return String::new() };
    let last = key.last_ends_on.as_ref().map(|end| format!("; the previous one is valid until {}", time(Some(end))));
    format!("record-signing key: replaced {}{}\n", time(Some(since)), last.unwrap_or_default())
}

fn progress(rotation: &RotationView) -> String {
    let head = format!("rotation from {} to {}, {}", rotation.replaces, rotation.generation, because(rotation));
    let started = match rotation.started_on.as_str() {
        "" => String::new(),
        on => format!("started {}\n", time(Some(on))),
    };
    let mut out = match rotation.state.as_str() {
        "ended" => {
            let backup = "backups from before it cannot be restored; make new ones: cinnabar kv backup";
            return format!("{head}: ended {}\n{backup}\n", time(rotation.ended_on.as_deref()));
        }
        "cancelled" => return format!("{head}: cancelled\n"),
        "paused" => format!("{head}: paused; `cinnabar rotate resume` continues it\n{started}"),
        _ => format!("{head}: {}\n{started}", step(rotation).0),
    };
    for (name, Share { done, of }) in [
        ("machine keys", rotation.machine_keys),
        ("policy keys", rotation.policy_keys),
        ("customer keys", rotation.customer_keys),
        ("proofs", rotation.proofs),
    ] {
        if of > 0 {
            out += &format!("  {name:13}  {}  {done} of {of}\n", people::bar(done as u64, of as u64));
        }
    }
    let waits = &rotation.waits_for;
    if !waits.is_empty() {
        out += "waits for\n";
    }
    for wait in waits.iter().take(SHOWN_MAX) {
        let reason = people::plain(&wait.reason);
        out += &match (&wait.machine, wait.advice.as_str()) {
            (Some(machine), _) => format!("  {machine}: {reason}\n"),
            (None, "") => format!("  {reason}\n"),
            (None, advice) => format!("  {reason}\n    {}\n", people::plain(advice)),
        };
    }
    if waits.len() > SHOWN_MAX {
        out += &format!("  and {} more; -o json lists all\n", waits.len() - SHOWN_MAX);
    }
    if let Some(wait) = waits.iter().find(|wait| wait.machine.is_some()) {
        let exclude = people::plain(&wait.advice);
        out += &format!("machines continue automatically; to exclude one that does not: {exclude}\n");
    }
    if !rotation.not_waited_for.is_empty() {
        out += &format!("not waited for: {}\n", names(&rotation.not_waited_for));
    }
    out
}

/// The status in one line; none when nothing is under way.
pub fn line(answer: &RotationStatus) -> Option<String> {
    let rotation = answer.rotation.as_ref()?;
    let (step, counter) = step(rotation);
    let state = match rotation.state.as_str() {
        "cancelled" if rotation.ended_on.is_none() => "cancelled, removing the new keys",
        "ended" | "cancelled" => return None,
        "paused" => "paused",
        _ => step,
    };
    let count = counter.map(|Share { done, of }| format!(", {done} of {of}")).unwrap_or_default();
    let waits = names(rotation.waits_for.iter().filter_map(|wait| wait.machine.as_ref()).take(SHOWN_MAX));
    let waits = if waits.is_empty() { waits } else { format!("; waits for {waits}") };
    Some(format!("rotation from {} to {}: {state}{count}{waits}", rotation.replaces, rotation.generation))
}

/// A rotation that is under way or due, and a restriction, for `cinnabar status`.
pub async fn remark(at: &AuthorityArgs, within: Duration) -> Option<String> {
    let answer = at.ask(&Call::get(ROTATION), within).await.ok()?.body;
    let line = line(&answer).map(|line| format!("{line} (`cinnabar rotate status`)\n"));
    let line = line.or_else(|| due(&answer)).unwrap_or_default();
    Some(line + &super::restrict::in_force(answer.restriction.as_ref()))
}

/// Follows a rotation to its end: written over on a terminal, else a line for each change.
fn watch(at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    super::watch_resource(at, ROTATION, format, true, |status: &RotationStatus, is_terminal| match line(status) {
        Some(line) if !is_terminal => (format!("{line}\n"), false),
        line => (text(status), line.is_none()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::authority::tests::typed;

    fn text(status: &Value) -> String {
        super::text(&typed(status))
    }

    fn line(status: &Value) -> Option<String> {
        super::line(&typed(status))
    }

    fn status() -> Value {
        json!({
            "generation": 1,
            "rotation": {
                "generation": 2, "replaces": 1, "because": "machines", "machines": ["gru-1"],
                "state": "under-way", "step": "issue", "started_on": "2026-12-22T10:00:00Z", "ended_on": null,
                "policy_keys": { "done": 50, "of": 50 }, "machine_keys": { "done": 7, "of": 8 },
                "customer_keys": { "done": 0, "of": 0 }, "proofs": { "done": 0, "of": 8 },
                "waits_for": [{ "machine": "iad-1", "reason": "no key of generation 2 yet, last report 14 s ago",
                    "advice": "cinnabar rotate exclude iad-1" }],
                "not_waited_for": ["syd-3"],
            },
            "restriction": null, "record_key": { "key": "ab" },
        })
    }

    #[test]
    fn a_status_prints_finished_steps_progress_and_blockers() {
        let message = text(&status());
        let expected = "generation 1 is in use\n\
                        rotation from 1 to 2, because of gru-1: the machines fetch their keys\n";
        assert!(message.starts_with(expected), "{message}");
        for line in [
            "  policy keys    ████████████████████  50 of 50\n",
            "  machine keys   █████████████████░░░  7 of 8\n",
            "  proofs         ░░░░░░░░░░░░░░░░░░░░  0 of 8\n",
            "waits for\n  iad-1: no key of generation 2 yet, last report 14 s ago\n",
            "machines continue automatically; to exclude one that does not: cinnabar rotate exclude iad-1\n",
            "not waited for: syd-3\n",
        ] {
            assert!(message.contains(line), "no {line:?} in\n{message}");
        }
        assert!(!message.contains("customer keys"), "nothing is to be wrapped: {message}");
        let line = line(&status()).unwrap();
        assert_eq!(line, "rotation from 1 to 2: the machines fetch their keys, 7 of 8; waits for iad-1");
    }

    #[test]
    fn a_paused_rotation_prints_a_resume_hint_and_an_ended_one_is_not_running() {
        let mut answer = status();
        answer["rotation"]["state"] = "paused".into();
        assert!(text(&answer).contains("paused; `cinnabar rotate resume`"));
        assert!(line(&answer).unwrap().contains(": paused, 7 of 8"));
        answer["rotation"]["state"] = "ended".into();
        answer["rotation"]["ended_on"] = "2026-12-22T11:00:00Z".into();
        assert!(line(&answer).is_none() && text(&answer).contains("ended 2026-12-22 11:00 UTC"));
        answer["due_on"] = "2027-03-22T10:00:00Z".into();
        assert!(text(&answer).contains("make new ones: cinnabar kv backup\nnext rotation: due 2027-03-22 10:00 UTC"));
        answer["due_on"] = Value::Null;
        answer["rotation"]["state"] = "cancelled".into();
        assert!(line(&answer).is_none() && text(&answer).ends_with("because of gru-1: cancelled\n"));
        answer["rotation"]["ended_on"] = Value::Null;
        assert!(line(&answer).is_some(), "the next rotation cannot start yet");
        assert_eq!(line(&json!({ "generation": 1, "rotation": null, "record_key": { "key": "ab" } })), None);
    }

    #[test]
    fn a_replaced_record_key_is_shown_with_the_end_of_the_last_one() {
        let key = |last: Value| typed(&json!({ "key": "ab", "since": "2026-12-22T10:00:00Z", "last_ends_on": last }));
        let replaced = "record-signing key: replaced 2026-12-22 10:00 UTC";
        // The age in the line depends on the clock.
        let one = record_key(&key(Value::Null));
        assert!(one.starts_with(replaced) && !one.contains("previous one"), "{one}");
        let both = record_key(&key("2026-12-23T10:00:00Z".into()));
        assert!(
            both.starts_with(replaced) && both.contains("; the previous one is valid until 2026-12-23 10:00 UTC"),
            "{both}"
        );
        assert_eq!(record_key(&typed(&json!({ "key": "ab", "since": null, "last_ends_on": null }))), "");
    }

    #[test]
    fn an_empty_report_is_only_about_the_named_machines() {
        let message = message(&typed(&json!({ "keys": [], "total": 0 })), &["gru-1".to_owned()]);
        assert!(message.starts_with("gru-1 could open no customer's key."), "{message}");
    }

    #[test]
    fn a_long_list_of_keys_is_truncated_with_a_hint() {
        let key = json!({ "kind": "certificate", "zone": "shop", "id": "c1", "hostnames": ["a.example"] });
        let found = json!({ "keys": vec![key; 12], "total": 100_000 });
        let message = message(&typed(&found), &["gru-1".to_owned()]);
        assert!(
            message.contains("100000 customer keys may be known") && message.contains("and 99990 more\n"),
            "{message}"
        );
        assert!(message.ends_with("cinnabar rotate report gru-1 -o csv\n"), "{message}");
        assert_eq!(
            super::message(&typed(&json!({ "keys": [], "total": 0 })), &[]),
            "No customer's key has to be replaced.\n"
        );
    }
}
