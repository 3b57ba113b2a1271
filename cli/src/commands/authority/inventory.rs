//! `cinnabar machine`, `cinnabar dc`, `cinnabar schema` and `cinnabar inventory`: machines, data centres and
//! attributes.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::{Value, json};

use super::rest::{AuthorityArgs, Call};
use super::{len, names, show, show_as, table};
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// Most machines that are named in a suggested command.
const TYPED_MAX: usize = 5;

/// Columns of policies that gain or lose holders.
pub const EFFECTS: &[&str] = &["before", "after", "least", "keys", "zones", "canonical"];

/// `cinnabar machine ...`
#[derive(Subcommand)]
pub enum Machine {
    /// Create a token that enrols one machine of the inventory, once, within the hour.
    Token {
        /// The machine.
        id: String,
    },
    /// List machines, their issued attributes, and their state.
    List,
    /// Revoke machines permanently, and show which keys they could open.
    Revoke {
        /// The machine.
        #[arg(required_unless_present = "filter")]
        id: Option<String>,
        /// All machines that a policy describes, such as 'country: RU'.
        #[arg(long = "where", value_name = "POLICY", conflicts_with = "id")]
        filter: Option<String>,
        /// The reason; it is written into the record.
        #[arg(long)]
        reason: String,
        /// Only show what would be revoked.
        #[arg(long)]
        dry_run: bool,
    },
}

/// `cinnabar dc ...`
#[derive(Subcommand)]
pub enum DataCenter {
    /// List data centres.
    List,
    /// Send no new requests to a data centre. Shows the affected policies first.
    Drain {
        /// The data centre.
        id: String,
        /// Drain even if a policy has no holder left.
        #[arg(long)]
        force: bool,
        /// Only show what would change.
        #[arg(long)]
        dry_run: bool,
    },
    /// End the drain of a data centre.
    Undrain {
        /// The data centre.
        id: String,
    },
}

/// `cinnabar schema ...`
#[derive(Subcommand)]
pub enum Schema {
    /// Show the labels, their permitted values, and the labels that some machines do not have yet.
    Show,
    /// Check a schema file against the schema in use, without a change.
    Check {
        /// The file (TOML).
        file: PathBuf,
    },
}

/// `cinnabar inventory ...`
#[derive(Subcommand)]
pub enum Inventory {
    /// Reload inventory and schema. Where they differ from machines' keys, the changes are listed and must be
    /// confirmed.
    Reload {
        /// Accept the files that an earlier reload listed: the code that it printed.
        #[arg(long, value_name = "WORD")]
        confirm: Option<String>,
        /// Only list what would change.
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs `machine`.
pub fn run_machine(command: Machine, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    match command {
        Machine::Token { id } => at.show_token(&Call::post("/v1/machine_tokens", json!({ "machine": id })), format),
        Machine::List => {
            let columns: &[&str] = &[
                "id",
                "data_center",
                "state",
                "revoked/reason",
                "issued",
                "report/at_ms",
                "report/version",
                "address",
            ];
            let answer = at.list("/v1/machines", "machines")?;
            answer.map_or(Ok(()), |answer| show(format, &answer, Some(("machines", columns))))
        }
        Machine::Revoke { id, filter, reason, dry_run } => {
            let mut body = json!({ "reason": reason, "dry_run": dry_run });
            match (id, filter) {
                (Some(id), _) => body["machines"] = json!([id]),
                (None, filter) => body["policy"] = filter.into(),
            }
            at.show(&Call::post("/v1/machines:revoke", body), format, |answer| revoked(answer, dry_run))
        }
    }
}

fn revoked(answer: &Value, dry_run: bool) -> String {
    let list = |name: &str| answer["blast_radius"][name].as_array().cloned().unwrap_or_default();
    let text = |entry: &Value, name: &str| people::plain(entry[name].as_str().unwrap_or_default());
    let verb = if dry_run { "would be revoked" } else { "revoked" };
    let mut out = format!("{} {verb}", people::count(len(&answer["machines"]), "machine"));
    if len(&answer["machines"]) > 0 {
        out += &format!(": {}", names(&answer["machines"]));
    }
    out += &entry(answer);
    if len(&answer["already"]) > 0 {
        out += &format!("revoked before: {}\n", names(&answer["already"]));
    }
    let [policies, certificates, replaced, secrets] =
        ["policies", "certificates", "replaced_certificates", "secrets"].map(list);
    if [&policies, &certificates, &replaced, &secrets].iter().all(|list| list.is_empty()) {
        return out + "They could open no stored key.\n";
    }
    // Keys of policies that have ended were exposed too.
    if !policies.is_empty() {
        out += &format!("They could open keys under {}:\n", people::count(policies.len() as u64, "policy"));
    }
    for policy in policies {
        out += &format!("  {}\n", text(&policy, "canonical"));
    }
    let (keys, others) = ((certificates.len() + replaced.len()) as u64, secrets.len() as u64);
    let (keys, others) = (people::count(keys, "certificate"), people::count(others, "secret"));
    out += &format!("They may have read the keys of {keys}, and {others}. Replace these at their issuers:\n");
    for (certificates, kind) in [(certificates, "certificate"), (replaced, "replaced certificate")] {
        for certificate in certificates {
            let (zone, id) = (text(&certificate, "zone"), text(&certificate, "id"));
            out += &format!("  {kind} {zone}/{id}  {}\n", names(&certificate["hostnames"]));
        }
    }
    for secret in secrets {
        out += &format!("  secret {}/{}\n", text(&secret, "zone"), text(&secret, "name"));
    }
    let machines = [&answer["machines"], &answer["already"]].into_iter().filter_map(Value::as_array).flatten();
    let machines: Vec<&str> = machines.filter_map(Value::as_str).collect();
    let because = match machines.len() {
        0..=TYPED_MAX => machines.iter().map(|id| format!(" --because-of {}", people::plain(id))).collect(),
        _ => " --because-of MACHINE .., each of them".to_owned(),
    };
    out + &format!("Lock their keys out of all that is stored: cinnabar rotate start{because}\n")
}

/// The end of a line about a change: the log entry, if there is one.
pub fn entry(answer: &Value) -> String {
    match answer["index"].as_u64() {
        Some(index) if index > 0 => format!(", entry {index}\n"),
        _ => "\n".to_owned(),
    }
}

/// Runs `dc`.
pub fn run_data_center(command: DataCenter, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let (call, id, done) = match command {
        DataCenter::List => {
            let columns: &[&str] = &["id", "country", "machines", "live", "silent"];
            let answer = at.call(&Call::get("/v1/data_centers"))?;
            return answer.map_or(Ok(()), |answer| show(format, &answer, Some(("data_centers", columns))));
        }
        DataCenter::Drain { id, force, dry_run } => {
            let body = json!({ "data_center": id, "force": force, "dry_run": dry_run });
            let done = if dry_run { "would get no new requests" } else { "gets no new requests" };
            (Call::post("/v1/data_centers:drain", body), id, done)
        }
        DataCenter::Undrain { id } => {
            let call = Call::post("/v1/data_centers:undrain", json!({ "data_center": id }));
            (call, id, "gets requests again")
        }
    };
    at.show(&call, format, |answer| drained(answer, &id, done))
}

fn drained(answer: &Value, data_center: &str, done: &str) -> String {
    let machines = people::count(answer["machines"].as_u64().unwrap_or(0), "machine");
    let out = format!("{data_center}: {machines} {done}{}", entry(answer));
    out + &effects(answer)
}

/// Policies that gain or lose holders.
fn effects(answer: &Value) -> String {
    let effects = answer["effects"].as_array().map(Vec::as_slice).unwrap_or_default();
    if effects.is_empty() {
        return "No policy gains or loses a holder.\n".to_owned();
    }
    let policies = people::count(effects.len() as u64, "policy");
    format!("Data centres that hold the keys of {policies}:\n") + &table(effects, EFFECTS)
}

/// Runs `inventory`.
pub fn run_inventory(command: Inventory, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let Inventory::Reload { confirm, dry_run } = command;
    let mut body = json!({ "dry_run": dry_run });
    if let Some(confirm) = confirm {
        body["confirm"] = confirm.into();
    }
    let Some(answer) = at.call(&Call::post("/v1/inventory:reload", body))? else { return Ok(()) };
    show_as(format, &answer, reloaded)?;
    match answer["confirm"].as_str() {
        Some(word) if answer["taken"] == false && !dry_run => Err(CliError::Conflict(format!(
            "nothing was changed. To apply these files, run `cinnabar inventory reload --confirm {}`",
            people::plain(word)
        ))),
        _ => Ok(()),
    }
}

fn reloaded(answer: &Value) -> String {
    let machines = answer["machines"].as_array().map(Vec::as_slice).unwrap_or_default();
    let state = if answer["taken"] == true { "inventory and schema reloaded\n" } else { "" };
    if machines.is_empty() {
        return format!("{state}No machine's keys differ from the files.\n");
    }
    let rows = machines.iter().flat_map(|machine| {
        let labels = machine["labels"].as_array().cloned().unwrap_or_default();
        let is_listed = machine["listed"] == true;
        let gone = (!is_listed).then(|| json!({ "label": "not listed any more" }));
        labels.into_iter().chain(gone).map(|mut label| {
            label["machine"] = machine["id"].clone();
            label
        })
    });
    let rows: Vec<Value> = rows.collect();
    let count = people::count(machines.len() as u64, "machine");
    let mut out = format!("{state}Keys of {count} differ from the files:\n");
    out += &table(&rows, &["machine", "label", "keys", "inventory"]);
    out += "Once machines have keys that match the files:\n";
    out += &effects(answer);
    for certificate in answer["certificates"].as_array().into_iter().flatten() {
        let text = |name: &str| people::plain(certificate[name].as_str().unwrap_or_default());
        out += &format!("  certificate {}/{}  {}\n", text("zone"), text("id"), names(&certificate["hostnames"]));
    }
    if machines.iter().any(|machine| machine["listed"] == false) {
        out += "Revoke machines that are not listed any more: `cinnabar machine revoke`.\n";
    }
    match answer["rotation"].as_str() {
        Some(command) => out + &format!("Afterwards run `{}`.\n", people::plain(command)),
        None => out,
    }
}

/// Runs `schema`.
pub fn run_schema(command: Schema, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let call = match command {
        Schema::Show => Call::get("/v1/schema"),
        Schema::Check { file } => {
            let text = std::fs::read_to_string(&file).map_err(|error| CliError::file(&file, error))?;
            Call::post("/v1/schema:check", json!({ "schema": text }))
        }
    };
    at.show(&call, format, schema)
}

fn schema(answer: &Value) -> String {
    let mut rows = vec![["LABEL", "VALUES", "DEFAULT"].map(str::to_owned).to_vec()];
    for (name, label) in answer["labels"].as_object().into_iter().flatten() {
        let values = match label["kind"].as_str() {
            Some("country") => "a country of ISO 3166-1, such as DE".to_owned(),
            Some("data_center") => "the id of a data centre".to_owned(),
            Some("set") => format!("any of {}", names(&label["members"])),
            _ => format!("one of {}", names(&label["values"])),
        };
        rows.push(vec![people::plain(name), values, people::value("default", &label["default"])]);
    }
    let rest = answer.as_object().into_iter().flatten().filter(|(name, _)| *name != "labels");
    let rest = rest.map(|(name, value)| format!("{}: {}\n", people::title(name), people::value(name, value)));
    people::table(&rows) + &rest.collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_names_every_key_to_be_replaced() {
        let answer = json!({
            "machines": ["fra-1"], "already": [], "index": 7,
            "blast_radius": {
                "policies": [{ "id": "00", "canonical": "country:DE" }, { "id": "01", "canonical": "country:NL" }],
                "certificates": [{ "zone": "shop", "id": "c1", "hostnames": ["a.example", "b.example"] }],
                "replaced_certificates": [{ "zone": "shop", "id": "c1", "hostnames": ["a.example"] }],
                "secrets": [{ "zone": "shop", "name": "api" }],
            },
        });
        let text = "1 machine revoked: fra-1, entry 7\nThey could open keys under 2 policies:\n  country:DE\n  country:NL\n\
                    They may have read the keys of 2 certificates, and 1 secret. Replace these at their issuers:\n  \
                    certificate shop/c1  a.example, b.example\n  replaced certificate shop/c1  a.example\n  \
                    secret shop/api\n\
                    Lock their keys out of all that is stored: cinnabar rotate start --because-of fra-1\n";
        assert_eq!(revoked(&answer, false), text);
        let harmless = json!({ "machines": [], "already": ["fra-1"], "blast_radius": {}, "index": 0 });
        let text = "0 machines revoked\nrevoked before: fra-1\nThey could open no stored key.\n";
        assert_eq!(revoked(&harmless, false), text);
        let secrets = json!([{ "zone": "shop", "name": "api" }]);
        let ended = json!({ "machines": ["fra-1"], "blast_radius": { "policies": [], "secrets": secrets } });
        let text = revoked(&ended, false);
        assert!(text.contains("  secret shop/api\n") && !text.contains("no stored key"), "{text}");
    }

    #[test]
    fn a_reload_lists_its_changes_and_the_rotation_that_follows() {
        let answer = json!({
            "taken": false, "confirm": "0a1b", "rotation": "cinnabar rotate start --because-of lon-1",
            "machines": [
                { "id": "lon-1", "listed": true, "labels": [{ "label": "region_EU", "keys": "1", "inventory": "0" }] },
                { "id": "lon-2", "listed": false, "labels": [] },
            ],
            "effects": [{ "before": 3, "after": 2, "least": 3, "keys": 1, "zones": ["shop"], "canonical": "region: EU" }],
            "certificates": [{ "zone": "shop", "id": "c1", "hostnames": ["a.example"] }],
        });
        let text = "Keys of 2 machines differ from the files:\n\
                    MACHINE  LABEL                KEYS  INVENTORY\n\
                    lon-1    region_EU            1     0\n\
                    lon-2    not listed any more  -     -\n\
                    Once machines have keys that match the files:\n\
                    Data centres that hold the keys of 1 policy:\n\
                    BEFORE  AFTER  LEAST  KEYS  ZONES  POLICY\n\
                    3       2      3      1     shop   region: EU\n  \
                    certificate shop/c1  a.example\n\
                    Revoke machines that are not listed any more: `cinnabar machine revoke`.\n\
                    Afterwards run `cinnabar rotate start --because-of lon-1`.\n";
        assert_eq!(reloaded(&answer), text);
        let nothing = json!({ "taken": true, "confirm": null, "machines": [] });
        assert_eq!(reloaded(&nothing), "inventory and schema reloaded\nNo machine's keys differ from the files.\n");
    }
}
