//! `cinnabar machine`, `cinnabar dc`, `cinnabar schema` and `cinnabar inventory`: machines, data centers and
//! attributes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cinnabar_authority_api::http::{
    AttributeSchema, BlastRadius, DataCenterList, DataCenterView, DrainRequest, Drained, Effect, ExposedKey, LabelView,
    MachinePage, MachineToken, MachineTokenRequest, MachineView, OpenCert, ReloadRequest, Reloaded, Revocation,
    RevocationRequest, SchemaChecked, SchemaFile,
};
use clap::Subcommand;
use serde_json::{Value, json};

use super::rest::{AuthorityArgs, Call, Next};
use super::{Reply, count, names, show_as, show_list, table_of};
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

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
    /// Revoke machines permanently, and show which keys they could open. Only a rotation makes their keys useless.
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
        /// Also start the rotation. Until its switch, uploads that these machines could open are refused.
        #[arg(long)]
        rotate: bool,
        /// Only show what would be revoked.
        #[arg(long)]
        dry_run: bool,
    },
}

/// `cinnabar dc ...`
#[derive(Subcommand)]
pub enum DataCenter {
    /// List data centers.
    List,
    /// Send no new requests to a data center. Shows the affected policies first.
    Drain {
        /// The data center.
        id: String,
        /// Drain even if a policy has no holder left.
        #[arg(long)]
        force: bool,
        /// Only show what would change.
        #[arg(long)]
        dry_run: bool,
    },
    /// End the drain of a data center.
    Undrain {
        /// The data center.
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
    /// Reload inventory and schema at every authority. Where they differ from machines' keys, the changes are listed
    /// and must be confirmed.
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
        Machine::Token { id } => {
            let call = Call::post("/v1/machine_tokens", &MachineTokenRequest { machine: id });
            at.show(&call, format, |made: &MachineToken| format!("{}\n", made.token.expose()))
        }
        Machine::List => show_list(format, "machines", machines(at)?, |machine| {
            let report = machine.report.as_ref();
            json!({
                "id": machine.id, "data_center": machine.data_center, "state": machine.state,
                "reason": machine.revoked.as_ref().map(|revoked| &revoked.reason), "issued_generations": machine.issued,
                "last_report_ms": report.map(|report| report.at_ms), "version": report.map(|report| &report.version),
                "address": machine.address,
            })
        }),
        Machine::Revoke { id, filter, reason, rotate, dry_run } => {
            let body = RevocationRequest { reason, machines: Vec::from_iter(id), policy: filter, rotate, dry_run };
            let Some(answer) = at.call::<Revocation>(&Call::post("/v1/machines:revoke", &body))? else { return Ok(()) };
            show_as(format, &answer, |answer| revoked(answer, dry_run) + &next_step(answer, rotate, dry_run))?;
            answer.body.rotation_refused.as_ref().map_or(Ok(()), |reason| {
                let reason = people::plain(reason);
                Err(CliError::Conflict(format!("the machines are revoked, but no rotation has started. {reason}")))
            })
        }
    }
}

/// Requests all machines; `None` if the request was only printed.
pub fn machines(at: &AuthorityArgs) -> Result<Option<Vec<Reply<MachineView>>>, CliError> {
    at.list("/v1/machines", "machines", |page: MachinePage| (page.machines, Next::After(page.next.map(String::from))))
}

fn revoked(answer: &Revocation, dry_run: bool) -> String {
    let verb = if dry_run { "would be revoked" } else { "revoked" };
    let mut out = format!("{} {verb}", count(answer.machines.len(), "machine"));
    if !answer.machines.is_empty() {
        out += &format!(": {}", names(&answer.machines));
    }
    out += &entry(answer.index);
    if !answer.already.is_empty() {
        out += &format!("revoked before: {}\n", names(&answer.already));
    }
    if answer.blast_radius == BlastRadius::default() {
        return out + "They could open no stored key.\n";
    }
    let BlastRadius { policies, certificates, replaced_certificates: replaced, secrets, former } = &answer.blast_radius;
    // Keys of policies that have ended were exposed too.
    if !policies.is_empty() {
        out += &format!("They could open keys under {}:\n", count(policies.len(), "policy"));
    }
    out.extend(policies.iter().map(|policy| format!("  {}\n", people::plain(&policy.canonical))));
    out += &read_line(certificates.len() + replaced.len(), secrets.len());
    out += &certificate_lines("certificate", certificates);
    out += &certificate_lines("replaced certificate", replaced);
    out.extend(secrets.iter().map(|secret| format!("  secret {}/{}\n", secret.zone, secret.name)));
    if !former.is_empty() {
        out +=
            &format!("They may also have read {}. Have the certificates revoked:\n", count(former.len(), "former key"));
    }
    out.extend(former.iter().map(former_line));
    out
}

/// The line above the stored keys that revoked machines could open; empty if there are none.
fn read_line(certificates: usize, secrets: usize) -> String {
    let (keys, others) = (count(certificates, "certificate"), count(secrets, "secret"));
    let read = match (certificates, secrets) {
        (0, 0) => return String::new(),
        (0, _) => others,
        (_, 0) => format!("the keys of {keys}"),
        _ => format!("the keys of {keys}, and {others}"),
    };
    format!("They may have read {read}. Replace these at their issuers:\n")
}

/// The state of the rotation that a revocation needs, and what is refused until then.
fn next_step(answer: &Revocation, rotate: bool, dry_run: bool) -> String {
    let Some(line) = answer.unrotated.line() else {
        return "No revoked machine has a key of the active generation: no rotation is needed.\n".to_owned();
    };
    let would_start = rotate && !answer.unrotated.rotation_under_way;
    match answer.rotation_started {
        Some(generation) => format!("The rotation to generation {generation} has started.\n{line}\n"),
        None if dry_run && would_start => "A rotation would start, if the system keys are unsealed.\n".to_owned(),
        None if dry_run => format!("Afterwards: {line}\n"),
        None => format!("{line}\n"),
    }
}

fn former_line(key: &ExposedKey) -> String {
    let leaf = key.certificate.as_ref().map(|cert| {
        let (issuer, serial, end) =
            (people::plain(&cert.issuer), people::plain(&cert.serial), people::date(cert.not_after));
        format!("  {}  serial {serial} of {issuer}, expires {end}", names(&cert.hostnames))
    });
    format!("  {} {}/{}{}\n", people::plain(&key.kind), key.zone, people::plain(&key.id), leaf.unwrap_or_default())
}

fn certificate_lines(kind: &str, certificates: &[OpenCert]) -> String {
    let line = |cert: &OpenCert| format!("  {kind} {}/{}  {}\n", cert.zone, cert.id, names(&cert.hostnames));
    certificates.iter().map(line).collect()
}

/// The end of a line about a change: the log entry, if there is one.
pub fn entry(index: u64) -> String {
    if index > 0 { format!(", entry {index}\n") } else { "\n".to_owned() }
}

/// Runs `dc`.
pub fn run_data_center(command: DataCenter, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let (call, id, done) = match command {
        DataCenter::List => {
            let split = |list: DataCenterList| (list.data_centers, Next::After(None));
            return show_list(format, "data_centers", at.list("/v1/data_centers", "data_centers", split)?, |center| {
                let DataCenterView { id, country, machines, live, silent } = center;
                // `live` also counts machines that do not answer.
                json!({ "id": id, "country": country, "machines": machines, "not_drained": live, "silent": silent })
            });
        }
        DataCenter::Drain { id, force, dry_run } => {
            let body = DrainRequest { data_center: id.clone(), force: Some(force), dry_run };
            let done = if dry_run { "would get no new requests" } else { "gets no new requests" };
            (Call::post("/v1/data_centers:drain", &body), id, done)
        }
        DataCenter::Undrain { id } => {
            let body = DrainRequest { data_center: id.clone(), force: None, dry_run: false };
            (Call::post("/v1/data_centers:undrain", &body), id, "gets requests again")
        }
    };
    at.show(&call, format, |answer| drained(answer, &id, done))
}

fn drained(answer: &Drained, data_center: &str, done: &str) -> String {
    let machines = count(answer.machines, "machine");
    format!("{data_center}: {machines} {done}{}{}", entry(answer.index), effects(&answer.effects))
}

/// Table of policies that gain or lose holders.
pub fn effects_table(effects: &[Effect]) -> String {
    table_of(effects.iter().map(|Effect { before, after, least, keys, zones, canonical, .. }| {
        json!({ "before": before, "after": after, "least": least, "keys": keys, "zones": zones, "policy": canonical })
    }))
}

/// Policies that gain or lose holders.
fn effects(effects: &[Effect]) -> String {
    if effects.is_empty() {
        return "No policy gains or loses a holder.\n".to_owned();
    }
    let policies = count(effects.len(), "policy");
    format!("Data centers that hold the keys of {policies}:\n") + &effects_table(effects)
}

/// Runs `inventory`.
pub fn run_inventory(command: Inventory, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let Inventory::Reload { confirm, dry_run } = command;
    let call = Call::post("/v1/inventory:reload", &ReloadRequest { confirm, dry_run });
    if at.curl {
        return at.call::<Reloaded>(&call).map(drop);
    }
    // Each authority reads its own files, so an error of one must not stop the others.
    let (mut answers, mut failure) = (Vec::<Reply<Reloaded>>::new(), None);
    for one in at.clone().filled()?.each() {
        match one.answer(&call) {
            Ok(answer) => answers.push(answer),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    let Some(answer) = answers.iter().find(|answer| !answer.body.taken).or(answers.first()) else {
        return failure.map_or(Ok(()), Err);
    };
    show_as(format, answer, reloaded)?;
    failure.map_or(Ok(()), Err)?;
    match &answer.body.confirm {
        Some(word) if !answer.body.taken && !dry_run => Err(CliError::Conflict(format!(
            "nothing was changed. To apply these files, run `cinnabar inventory reload --confirm {}`",
            people::plain(word)
        ))),
        _ => Ok(()),
    }
}

fn reloaded(answer: &Reloaded) -> String {
    let machines = &answer.changes.machines;
    let state = if answer.taken { "inventory and schema reloaded\n" } else { "" };
    if machines.is_empty() {
        return format!("{state}No machine's keys differ from the files.\n");
    }
    let rows = machines.iter().flat_map(|machine| {
        let labels = machine.labels.iter().map(|new| (new.label.as_str(), new.keys.as_str(), new.inventory.as_ref()));
        labels.chain((!machine.listed).then_some(("not listed any more", "", None))).map(|(label, keys, inventory)| {
            json!({ "machine": machine.id, "label": label, "keys": keys, "inventory": inventory })
        })
    });
    let mut out = format!("{state}Keys of {} differ from the files:\n", count(machines.len(), "machine"));
    out += &table_of(rows);
    out += "Once machines have keys that match the files:\n";
    out += &effects(&answer.changes.effects);
    out += &certificate_lines("certificate", &answer.changes.certificates);
    if machines.iter().any(|machine| !machine.listed) {
        out += "Revoke machines that are not listed any more: `cinnabar machine revoke`.\n";
    }
    out.extend(answer.rotation.iter().map(|command| format!("Afterwards run `{}`.\n", people::plain(command))));
    out
}

/// Runs `schema`.
pub fn run_schema(command: Schema, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    match command {
        Schema::Show => at.show(&Call::get("/v1/schema"), format, |answer: &AttributeSchema| {
            let missing = json!(answer.not_issued_everywhere);
            schema(&answer.labels, &[("version", answer.version.into()), ("not_issued_everywhere", missing)])
        }),
        Schema::Check { file } => {
            let text = std::fs::read_to_string(&file).map_err(|error| CliError::file(&file, error))?;
            let call = Call::post("/v1/schema:check", &SchemaFile { schema: text });
            at.show(&call, format, |answer: &SchemaChecked| {
                schema(&answer.labels, &[("changes", answer.changes.into())])
            })
        }
    }
}

fn schema(labels: &BTreeMap<String, LabelView>, rest: &[(&str, Value)]) -> String {
    let mut rows = vec![["LABEL", "VALUES", "DEFAULT"].map(str::to_owned).to_vec()];
    for (name, label) in labels {
        let (values, default) = match label {
            LabelView::Country => ("a country of ISO 3166-1, such as DE".to_owned(), None),
            LabelView::DataCenter => ("the id of a data center".to_owned(), None),
            LabelView::Set { members } => (format!("any of {}", names(members)), None),
            LabelView::Values { values, default } => (format!("one of {}", names(values)), default.as_deref()),
        };
        rows.push(vec![people::plain(name), values, people::plain(default.unwrap_or("-"))]);
    }
    let rest = rest.iter().map(|(name, value)| format!("{}: {}\n", people::title(name), people::value(name, value)));
    people::table(&rows) + &rest.collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::authority::tests::typed;

    #[test]
    fn a_revocation_names_every_key_to_be_replaced() {
        let policy = |text: &str| json!({ "id": "00", "canonical": text, "versions": [1], "machines": 1 });
        let id = "c1".repeat(16);
        let answer = json!({
            "machines": ["fra-1"], "already": [], "index": 7,
            "unrotated": ["fra-1"], "needs_rotation": ["fra-1"], "rotation_under_way": false, "held_back": 0,
            "blast_radius": {
                "policies": [policy("country:DE"), policy("country:NL")],
                "certificates": [{ "zone": "shop", "id": id, "hostnames": ["a.example", "b.example"] }],
                "replaced_certificates": [{ "zone": "shop", "id": id, "hostnames": ["a.example"] }],
                "secrets": [{ "zone": "shop", "name": "api" }],
            },
        });
        let text = "1 machine revoked: fra-1, entry 7\nThey could open keys under 2 policies:\n  country:DE\n  country:NL\n\
                    They may have read the keys of 2 certificates, and 1 secret. Replace these at their issuers:\n  \
                    certificate shop/c1  a.example, b.example\n  replaced certificate shop/c1  a.example\n  \
                    secret shop/api\n";
        assert_eq!(revoked(&typed(&answer), false), text.replace("c1", &id));
        let answer: Revocation = typed(&answer);
        let next = next_step(&answer, false, false);
        assert!(next.contains("are refused") && next.ends_with("`cinnabar rotate start --because-of fra-1`.\n"));
        let (machines, already, blast_radius) = ([].into(), answer.machines.clone(), BlastRadius::default());
        let harmless = Revocation { machines, already, blast_radius, index: 0, ..answer.clone() };
        let text = "0 machines revoked\nrevoked before: fra-1\nThey could open no stored key.\n";
        assert_eq!(revoked(&harmless, false), text);
        let secrets = json!([{ "zone": "shop", "name": "api" }]);
        let radius = json!({ "policies": [], "certificates": [], "replaced_certificates": [], "secrets": secrets });
        let text = revoked(&Revocation { blast_radius: typed(&radius), ..answer }, false);
        assert!(text.contains("  secret shop/api\n") && !text.contains("no stored key"), "{text}");
        assert!(text.contains("They may have read 1 secret. "), "{text}");
    }

    #[test]
    fn a_reload_lists_its_changes_and_the_rotation_that_follows() {
        let id = "c1".repeat(16);
        let answer = json!({
            "taken": false, "confirm": "0a1b", "rotation": "cinnabar rotate start --because-of lon-1",
            "machines": [
                { "id": "lon-1", "listed": true, "labels": [{ "label": "region_EU", "keys": "1", "inventory": "0" }] },
                { "id": "lon-2", "listed": false, "labels": [] },
            ],
            "effects": [{ "before": 3, "after": 2, "least": 3, "keys": 1, "zones": ["shop"],
                "policy": "00", "canonical": "region: EU" }],
            "certificates": [{ "zone": "shop", "id": id, "hostnames": ["a.example"] }],
        });
        let text = "Keys of 2 machines differ from the files:\n\
                    MACHINE  LABEL                KEYS  INVENTORY\n\
                    lon-1    region_EU            1     0\n\
                    lon-2    not listed any more  -     -\n\
                    Once machines have keys that match the files:\n\
                    Data centers that hold the keys of 1 policy:\n\
                    BEFORE  AFTER  LEAST  KEYS  ZONES  POLICY\n\
                    3       2      3      1     shop   region: EU\n  \
                    certificate shop/c1  a.example\n\
                    Revoke machines that are not listed any more: `cinnabar machine revoke`.\n\
                    Afterwards run `cinnabar rotate start --because-of lon-1`.\n";
        assert_eq!(reloaded(&typed(&answer)), text.replace("c1", &id));
        let nothing = json!({ "taken": true, "confirm": null, "machines": [], "effects": [], "certificates": [] });
        assert_eq!(
            reloaded(&typed(&nothing)),
            "inventory and schema reloaded\nNo machine's keys differ from the files.\n"
        );
    }
}
