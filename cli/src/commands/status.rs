//! `cinnabar status` and `cinnabar cluster status`: all nodes that are named or known, asked at once.
//!
//! Invariant: silent nodes cost no more than `--timeout` together. A silent node keeps its name: other members know it,
//! or it was written down when the node answered last. One that was revoked is shown as that: it does not come back.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use cinnabar_authority_api::{MachineId, RecordKey};
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_kv_api::proto::{StatusRequest, StatusResponse};
use cinnabar_kv_api::{COPY_ROLES, Client};
use cinnabar_runtime::mtls::{REVOKED, certificate_rejection};
use cinnabar_runtime::{Env, file};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::transport::Channel;

use super::authority::{self, rotate};
use super::connect::{Connect, block_on};
use super::context;
use super::error::CliError;
use super::people;
use super::report::{Format, behind_ms, print, print_text};

/// File with the names of nodes, next to the contexts.
const NAMES: &str = "nodes.json";
/// Bytes of that file. A larger one is begun again.
const NAMES_BYTES_MAX: usize = 1024 * 1024;

/// Prints every node named, and every member that one of them knows.
pub fn status(connect: &Connect, format: Format) -> Result<(), CliError> {
    block_on(async {
        if connect.servers().is_empty() {
            let status = connect.client()?.status().await?;
            return table(format, vec![row(&status, "")], None);
        }
        let (survey, remark, alarms) =
            tokio::join!(Survey::of(connect, connect.servers()), remark(connect, format), alarms(connect));
        let survey = survey?;
        table(format, survey.rows(|_| true), alarms)?;
        survey.report_quorum(format)?;
        print_text(&remark)?;
        survey.check()
    })
}

/// The authority's alarms for operators; none where no authority is known, or it refuses this caller.
async fn alarms(connect: &Connect) -> Option<Vec<String>> {
    let at = connect.authority(None).filter(|_| connect.has_identity())?;
    match authority::alarms(&at, connect.timeout()).await {
        Ok(alarms) => Some(alarms),
        Err(CliError::Unreachable(problem)) => Some(vec![problem]),
        Err(_) => None,
    }
}

/// Remark about keys that are being replaced; empty where no authority is known, or none answers.
async fn remark(connect: &Connect, format: Format) -> String {
    match connect.authority(None).filter(|_| format == Format::Text) {
        Some(at) => rotate::remark(&at, connect.timeout()).await.unwrap_or_default(),
        None => String::new(),
    }
}

/// Prints every member of the cluster; without a cluster the node that answers.
pub async fn members(connect: &Connect, format: Format) -> Result<(), CliError> {
    let survey = if connect.servers().is_empty() {
        let first = connect.client()?.status().await?;
        if first.members.is_empty() {
            return table(format, vec![row(&first, "")], None);
        }
        let members: Vec<String> = first.members.into_iter().map(|member| member.address).collect();
        Survey::of(connect, &members).await?
    } else {
        Survey::of(connect, connect.servers()).await?
    };
    survey.check()?;
    match survey.members.is_empty() {
        true => table(format, survey.rows(|address| survey.answers[address].is_ok()), None),
        false => table(format, survey.rows(|address| survey.members.contains_key(address)), None),
    }?;
    survey.report_quorum(format)
}

/// Answers of all nodes.
#[derive(Default)]
struct Survey {
    /// Addresses as they were named or found.
    order: Vec<String>,
    answers: BTreeMap<String, Result<StatusResponse, Status>>,
    /// Names of members by address, as other members know them.
    members: BTreeMap<String, String>,
    /// Addresses of those members that vote.
    voters: BTreeSet<String>,
    /// Names that nodes gave when they answered last.
    remembered: BTreeMap<String, String>,
    /// Names of silent nodes whose machines were revoked.
    revoked: BTreeSet<String>,
}

impl Survey {
    /// Asks these nodes and the members that they know, each once.
    async fn of(connect: &Connect, named: &[String]) -> Result<Self, CliError> {
        let (tls, env) = (connect.tls()?, Env::system());
        let until = env.clock.now() + connect.timeout();
        let mut found = Self { remembered: remembered(), ..Self::default() };
        let mut new = named.to_vec();
        let mut asked = JoinSet::new();
        loop {
            for address in new.drain(..) {
                if found.order.contains(&address) {
                    continue;
                }
                let mut kv = KvClient::new(tls.channel(&address, COPY_ROLES, None, env.net.clone()));
                found.order.push(address.clone());
                asked.spawn(async move {
                    let answer = timeout_at(until, kv.status(StatusRequest {})).await;
                    let late = |_| Err(Status::deadline_exceeded("no answer in time"));
                    (address, answer.unwrap_or_else(late).map(tonic::Response::into_inner))
                });
            }
            let Some(done) = asked.join_next().await else { break };
            let (address, answer) = done.map_err(|error| CliError::Failed(error.to_string()))?;
            for member in answer.iter().flat_map(|status| &status.members) {
                new.push(member.address.clone());
                found.members.insert(member.address.clone(), member.name.clone());
                found.voters.extend(member.voter.then(|| member.address.clone()));
            }
            found.answers.insert(address, answer);
        }
        found.remember();
        if let Some(first) = found.order.iter().find(|address| found.answers[*address].is_ok()) {
            let kv = KvClient::new(tls.channel(first, COPY_ROLES, None, env.net.clone()));
            found.revoked = found.silent_and_revoked(kv, env.clock.now() + connect.timeout()).await;
        }
        Ok(found)
    }

    /// Names of silent nodes whose machines were revoked, by the records of a node that answers.
    async fn silent_and_revoked(&self, mut kv: KvClient<Channel>, until: Instant) -> BTreeSet<String> {
        let mut revoked = BTreeSet::new();
        for (address, _) in self.answers.iter().filter(|(_, answer)| answer.is_err()) {
            let name = self.name(address);
            let Ok(machine) = name.parse::<MachineId>() else { continue };
            let record = Client::get_request(RecordKey::Revoked(machine).to_bytes());
            match timeout_at(until, kv.get(record)).await {
                Ok(Ok(answer)) if answer.get_ref().found => drop(revoked.insert(name.to_owned())),
                Ok(Ok(_)) => {}
                // A missing answer only costs a word.
                Ok(Err(_)) | Err(_) => break,
            }
        }
        revoked
    }

    /// The name of a node that does not answer; empty when it is unknown.
    fn name(&self, address: &str) -> &str {
        self.members.get(address).or_else(|| self.remembered.get(address)).map_or("", String::as_str)
    }

    /// Saves the names of nodes: when no voter answers, no member reports the others' names.
    fn remember(&self) {
        let mut names = self.remembered.clone();
        for (address, answer) in &self.answers {
            if let Ok(status) = answer {
                names.insert(address.clone(), status.node.clone());
            }
        }
        let (Some(path), true) = (names_file(), names != self.remembered) else { return };
        let Some(directory) = path.parent() else { return };
        // A failure here only costs a name.
        let text = serde_json::to_vec_pretty(&names).unwrap_or_default();
        let _ = std::fs::create_dir_all(directory).and_then(|()| file::write_synced(&path, &text, file::PRIVATE, true));
    }

    fn rows(&self, shown: impl Fn(&String) -> bool) -> Vec<Value> {
        let row = |address: &String| match &self.answers[address] {
            Ok(status) => row(status, address),
            Err(status) => {
                let name = self.name(address);
                let (health, problem) = match self.revoked.contains(name) {
                    true => ("revoked", "this machine was revoked, and does not answer".to_owned()),
                    false => ("silent", problem(status)),
                };
                json!({ "node": name, "role": "-", "health": health, "address": address, "problem": problem })
            }
        };
        self.order.iter().filter(|address| shown(address)).map(row).collect()
    }

    /// Warns people that the voters that answer are not a majority: each of them may look healthy.
    fn report_quorum(&self, format: Format) -> Result<(), CliError> {
        let silent = self.voters.iter().filter(|address| self.answers.get(*address).is_none_or(Result::is_err)).count();
        if format == Format::Json || silent == 0 || silent * 2 < self.voters.len() {
            return Ok(());
        }
        print_text(&format!(
            "{silent} of {} voters do not answer. Without a majority nothing can be written: see \"Lost quorum\" in \
             docs/disaster-recovery.md\n",
            self.voters.len()
        ))
    }

    /// Fails when no node answered.
    fn check(&self) -> Result<(), CliError> {
        let problems: Vec<&Status> = self.answers.values().filter_map(|answer| answer.as_ref().err()).collect();
        if problems.len() < self.answers.len() {
            return Ok(());
        }
        let rejections: Option<Vec<String>> = problems.into_iter().map(certificate_rejection).collect();
        match rejections.and_then(|rejections| rejections.into_iter().next()) {
            Some(rejection) if rejection == REVOKED => return Err(CliError::Denied(rejection)),
            Some(rejection) => return Err(CliError::Certificate(rejection)),
            None => {}
        }
        let problems = self.order.iter().zip(self.rows(|_| true));
        let message =
            problems.map(|(address, row)| format!("{address}: {}", row["problem"].as_str().unwrap_or_default()));
        Err(CliError::Unreachable(format!("no node answered: {}", message.collect::<Vec<_>>().join("; "))))
    }
}

fn problem(status: &Status) -> String {
    certificate_rejection(status).unwrap_or_else(|| status.message().to_owned())
}

fn names_file() -> Option<PathBuf> {
    Some(context::home()?.join(NAMES))
}

fn remembered() -> BTreeMap<String, String> {
    let read = names_file().and_then(|path| file::read_bounded(&path, NAMES_BYTES_MAX).ok());
    read.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

fn row(status: &StatusResponse, address: &str) -> Value {
    let number = |label: &str| status.labels.get(label).and_then(|text| text.parse::<u32>().ok());
    let upstreams: Vec<Value> = status
        .upstreams
        .iter()
        .map(|up| json!({ "address": up.address, "current": up.current, "round_trip_us": up.round_trip_us, "behind_ms": behind_ms(up.behind_ms), "problem": up.problem }))
        .collect();
    json!({
        "node": status.node,
        "role": status.role,
        "data_center": status.labels.get("data_center"),
        "country": status.labels.get("country"),
        "health": if status.health == "ok" { status.labels.get("health").unwrap_or(&status.health) } else { &status.health },
        "applied_index": status.applied_index,
        "behind_entries": status.committed_index.saturating_sub(status.applied_index),
        "behind_ms": behind_ms(status.behind_ms),
        "fed_by": status.fed_by,
        "generation": number("generation"),
        "proven_generation": number("proven_generation"),
        "alarms": status.labels.get("alarms"),
        "version": status.version,
        "address": address,
        "cluster": status.cluster,
        "store_id": hex::encode(&status.store_id),
        "node_id": status.node_id,
        "term": status.term,
        "leader": status.leader,
        "chain_head": hex::encode(&status.chain_head),
        "state_hash": hex::encode(&status.state_hash),
        "records": status.records,
        "first_log_index": status.first_log_index,
        "upstreams": upstreams,
    })
}

/// Columns of the table, and the fields of a row that fill them.
const COLUMNS: [(&str, &str); 10] = [
    ("NODE", "node"),
    ("ROLE", "role"),
    ("COUNTRY", "country"),
    ("HEALTH", "health"),
    ("APPLIED", "applied_index"),
    ("BEHIND", "behind"),
    ("FED BY", "fed_by"),
    ("KEY GEN", "generation"),
    ("ADDRESS", "address"),
    ("VERSION", "version"),
];

/// Prints nodes, and the authority's alarms; none where it was not asked.
fn table(format: Format, rows: Vec<Value>, alarms: Option<Vec<String>>) -> Result<(), CliError> {
    match (format, alarms) {
        (Format::Json, None) => print(format, &json!({ "nodes": rows }), None),
        (Format::Json, Some(alarms)) => print(format, &json!({ "nodes": rows, "alarms": alarms }), None),
        (Format::Text, alarms) => {
            let alarms = alarms.unwrap_or_default();
            let lines = alarms.iter().map(|alarm| format!("authority: {}\n", people::plain(alarm)));
            print_text(&(text(&rows) + &lines.collect::<String>()))
        }
    }
}

fn text(rows: &[Value]) -> String {
    // Columns for edge nodes only are shown when there is one.
    let shown = |(_, field): &&(&str, &str)| {
        !matches!(*field, "country" | "generation") || rows.iter().any(|row| !row[*field].is_null())
    };
    let columns: Vec<&(&str, &str)> = COLUMNS.iter().filter(shown).collect();
    let mut lines = vec![columns.iter().map(|(title, _)| (*title).to_owned()).collect()];
    lines.extend(rows.iter().map(|row| columns.iter().map(|(_, field)| cell(row, field)).collect()));
    let mut text = people::table(&lines);
    for row in rows {
        for field in ["problem", "alarms"] {
            if let Some(message) = row[field].as_str().filter(|message| !message.is_empty()) {
                text.push_str(&format!("{}: {}\n", cell(row, "name"), people::plain(message)));
            }
        }
    }
    text
}

fn cell(row: &Value, field: &str) -> String {
    match field {
        "behind" if row["role"] == "unassigned" => "-".to_owned(),
        "behind" => match (row["behind_entries"].as_u64(), row["behind_ms"].as_u64()) {
            (Some(entries), Some(ms)) => format!("{entries} / {}", people::duration(ms.saturating_mul(1000))),
            (Some(entries), None) => format!("{entries} / never"),
            _ => "-".to_owned(),
        },
        "name" if row["node"] == "" => cell(row, "address"),
        "name" => cell(row, "node"),
        field if row[field] == "" => "-".to_owned(),
        field => people::value(field, &row[field]),
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::pki::{CertificateAuthority, Validity};
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    #[tokio::test]
    async fn silent_nodes_cost_the_timeout_once_together() {
        let (directory, env) = (tempfile::tempdir().unwrap(), Env::system());
        let [ca, ca_key, cert, key] = ["ca", "ca.key", "us", "us.key"].map(|name| directory.path().join(name));
        let validity = Validity::days(1, env.clock.unix_ms());
        let authority = CertificateAuthority::create(&"test".parse().unwrap(), validity, &*env.rng).unwrap();
        authority.write(&ca, &ca_key, false).unwrap();
        let us = "spiffe://test/operator/carol".parse().unwrap();
        authority.issue(&us, &[], validity, &*env.rng).unwrap().write(&cert, &key, false).unwrap();
        // The system completes their connections; nobody reads from them.
        let nodes = [(); 3].map(|()| env.net.listen("127.0.0.1:0".parse().unwrap()).unwrap());
        let named = nodes.each_ref().map(|node| node.local_addr().unwrap().to_string());

        let files = [ca, cert, key].map(|path| path.display().to_string());
        let args = ["status", "--timeout", "2", "--ca", &files[0], "--cert", &files[1], "--key", &files[2]];
        let matches = Connect::augment_args(Command::new("cinnabar")).try_get_matches_from(args).unwrap();
        let connect = Connect::from_arg_matches(&matches).unwrap();
        tokio::time::pause();
        let begun = env.clock.now();
        let survey = Survey::of(&connect, &named).await.unwrap();
        let took = env.clock.now() - begun;
        assert!(survey.answers.len() == 3 && survey.answers.values().all(Result::is_err));
        assert!(took < 2 * connect.timeout(), "three silent nodes took {took:?} with --timeout 2");
    }

    #[test]
    fn a_silent_node_whose_machine_was_revoked_is_shown_as_revoked() {
        let silent = |address: &str| (address.to_owned(), Err(Status::unavailable("refused")));
        let named = |address: &str, name: &str| (address.to_owned(), name.to_owned());
        let survey = Survey {
            order: ["h:1", "h:2"].map(str::to_owned).into(),
            answers: ["h:1", "h:2"].map(silent).into(),
            remembered: [named("h:1", "ams-1"), named("h:2", "ams-2")].into(),
            revoked: ["ams-2".to_owned()].into(),
            ..Survey::default()
        };
        let health: Vec<Value> = survey.rows(|_| true).into_iter().map(|row| row["health"].clone()).collect();
        assert_eq!(health, ["silent", "revoked"]);
    }

    #[test]
    fn a_silent_node_is_shown_with_name_and_reason() {
        let silent = |name: &str| json!({ "node": name, "role": "-", "health": "silent", "address": "h:1", "problem": "refused" });
        let text = text(&[silent("ams-1"), silent("")]);
        let expected = "NODE   ROLE  HEALTH  APPLIED  BEHIND  FED BY  ADDRESS  VERSION\n\
                        ams-1  -     silent  -        -       -       h:1      -\n\
                        -      -     silent  -        -       -       h:1      -\n\
                        ams-1: refused\nh:1: refused\n";
        assert_eq!(text, expected);
    }
}
