//! The voters of a plan's cluster: `cinnabar` reads and changes them, with an operator's certificate.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cinnabar_runtime::cli::print_error;
use cinnabar_runtime::process::config;
use cinnabar_runtime::{Env, NodeName, ProcessError, Role, file};
use serde::Deserialize;
use serde_json::Value;

use super::host::Remote;
use crate::bootstrap::plan::{Host, HostRole, Plan, Port};
use crate::bootstrap::programs::{output, sibling, within};

/// Longest wait for voters, and for an authority's port.
const WAIT_MAX: Duration = Duration::from_secs(60);
const CONTEXTS: &str = "contexts.json";

/// A row of `cinnabar cluster status`.
#[derive(Deserialize)]
struct Node {
    node: String,
    role: String,
    health: String,
    address: String,
}

impl Node {
    /// Does it answer, as a member of a cluster?
    fn is_assigned(&self) -> bool {
        !["unassigned", "-"].contains(&self.role.as_str())
    }
}

fn is_removable(nodes: &[Node], name: &str) -> bool {
    let others = || nodes.iter().filter(|node| node.node != name && node.role != "learner");
    2 * others().filter(|node| node.health == "ok").count() > others().count()
}

/// The cluster, as an operator sees it.
pub struct Cluster<'a> {
    plan: &'a Plan,
    program: PathBuf,
    /// The operator's CA, certificate and key, as options.
    credentials: Vec<PathBuf>,
    /// The operator's directory.
    pub home: PathBuf,
    /// May it be created?
    pub is_new: bool,
    /// The clock.
    pub env: Env,
}

fn read_contexts(home: &Path) -> Result<Value, String> {
    let path = home.join(CONTEXTS);
    let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    read.map_err(|error| format!("{}: {error}", path.display()))
}

/// Writes the plan's addresses into an operator's context of the cluster.
pub fn write_context(plan: &Plan, home: &Path) -> Result<(), String> {
    let mut contexts = read_contexts(home)?;
    if let Some(Value::Object(context)) = contexts.pointer_mut(&format!("/contexts/{}", plan.cluster)) {
        context.extend(plan.context().map(|(field, addresses)| (field.to_owned(), addresses.into())));
    }
    let written = file::write_synced(&home.join(CONTEXTS), format!("{contexts:#}\n").as_bytes(), file::PRIVATE, true);
    written.map_err(|error| format!("{}: {error}", home.display()))
}

impl<'a> Cluster<'a> {
    /// Uses the context in `home` that has the cluster's name.
    pub fn new(plan: &'a Plan, home: &Path, is_new: bool, env: Env) -> Result<Self, ProcessError> {
        let hint = "set CINNABAR_HOME to your operator's directory, and --dir to the one that `bootstrap` made";
        let contexts = read_contexts(home).map_err(|problem| config(format!("{problem}; {hint}")))?;
        let mut credentials = Vec::new();
        for field in ["ca", "cert", "key"] {
            let path = contexts["contexts"][plan.cluster.as_str()][field].as_str();
            let none = || config(format!("{}: has no context `{}`; {hint}", home.display(), plan.cluster));
            credentials.extend([format!("--{field}").into(), home.join(path.ok_or_else(none)?)]);
        }
        Ok(Self { plan, program: sibling("cinnabar")?, credentials, home: home.to_owned(), is_new, env })
    }

    fn run(&self, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let mut command = Command::new(&self.program);
        command.args(arguments).args(&self.credentials).env("CINNABAR_HOME", &self.home);
        output(&mut command, &[]).map(|printed| printed.to_vec())
    }

    /// The members; without a cluster, the voters of the plan that answer.
    fn nodes(&self) -> Result<Vec<Node>, String> {
        let voters = self.plan.all(HostRole::Voter, Port::Voter).join(",");
        let printed = self.run(&["cluster", "status", "-o", "json", "--server", &voters])?;
        let mut status: Value = serde_json::from_slice(&printed).map_err(|error| error.to_string())?;
        serde_json::from_value(status["nodes"].take()).map_err(|error| error.to_string())
    }

    /// The `cinnabar cluster` commands that the plan needs, for the list of changes.
    pub fn difference(&self, hosts: &[Remote<'_>]) -> Result<Vec<Vec<String>>, String> {
        // Voters that are not installed or started yet cannot answer.
        let nodes = self.nodes().unwrap_or_default();
        let has_state = |host: &Remote<'_>| host.host.has(HostRole::Voter) && host.is_installed(Role::Voter);
        if nodes.is_empty() && !self.is_new && hosts.iter().any(has_state) {
            return Ok(Vec::new());
        }
        self.steps(&nodes, hosts)
    }

    fn steps(&self, nodes: &[Node], hosts: &[Remote<'_>]) -> Result<Vec<Vec<String>>, String> {
        let wanted = self.plan.all(HostRole::Voter, Port::Voter);
        if !nodes.iter().any(Node::is_assigned) {
            let lost = "no voter that answers belongs to a cluster. If the store is lost, run this command with \
                        --no-cluster, and then `cinnabar cluster restore`";
            return if self.is_new {
                Ok(vec![[vec!["init".to_owned()], wanted].concat()])
            } else {
                Err(lost.to_owned())
            };
        }
        let mut steps = Vec::new();
        for host in hosts.iter().filter(|host| host.host.has(HostRole::Voter)) {
            let (name, address) = (host.name().to_string(), self.plan.at(host.host, Port::Voter));
            let known = nodes.iter().find(|node| node.node == name || node.address == address);
            let is_empty = |node: &Node| node.role == "unassigned" || !host.has_voter_data();
            if known.is_some_and(|node| node.address != address) && host.has_voter_data() {
                return Err(format!(
                    "{name}: a voter with data cannot move to {address}. Keep its address in the plan, or stop it \
                     and empty its `data_dir`; it then joins again"
                ));
            }
            let leaves = known.filter(|node| is_empty(node) || node.address != address);
            if known.is_none_or(|node| node.role == "learner") || leaves.is_some() {
                steps.extend(leaves.map(|node| vec!["remove-voter".to_owned(), node.node.clone()]));
                steps.push(vec!["add-voter".to_owned(), address]);
            }
        }
        let is_planned = |node: &&Node| {
            wanted.contains(&node.address)
                || self.plan.with(HostRole::Voter).any(|host| host.name().as_str() == node.node)
        };
        let surplus = nodes.iter().filter(|node| !is_planned(node));
        Ok(steps.into_iter().chain(surplus.map(|node| vec!["remove-voter".to_owned(), node.node.clone()])).collect())
    }

    /// Creates the cluster, or adds and removes voters.
    pub fn change(&self, hosts: &[Remote<'_>]) -> Result<(), String> {
        let mut nodes = self.nodes()?;
        if nodes.iter().any(Node::is_assigned) {
            let has_leader = |nodes: &Vec<Node>| nodes.iter().any(|node| node.role == "leader");
            let led = within(WAIT_MAX, &self.env, || self.nodes().ok().filter(has_leader));
            nodes = led.ok_or("the voters have no leader: see \"Lost quorum\" in docs/disaster-recovery.md")?;
        }
        let wanted = self.plan.all(HostRole::Voter, Port::Voter);
        let stays = nodes.iter().filter(|node| node.is_assigned() && wanted.contains(&node.address));
        let stays: Vec<&str> = stays.map(|node| node.address.as_str()).collect();
        let server = if stays.is_empty() { wanted[0].clone() } else { stays.join(",") };
        for step in self.steps(&nodes, hosts)? {
            if step[0] == "remove-voter" {
                self.until_removable(&step[1])?;
            }
            print_error(&format!("cluster: {} ..\n", step.join(" ")));
            let words = ["cluster"].into_iter().chain(step.iter().map(String::as_str));
            self.run(&words.chain(["--server", &server]).collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Waits until the other voters have a healthy majority among themselves: otherwise no write could follow.
    fn until_removable(&self, name: &str) -> Result<(), String> {
        let removable = within(WAIT_MAX, &self.env, || self.nodes().ok().filter(|nodes| is_removable(nodes, name)));
        removable.map(drop).ok_or_else(|| format!("{name} is not removed: the other voters have no healthy majority"))
    }

    /// Waits until the cluster keeps its majority without this voter. A single voter cannot be spared, and restarts.
    pub fn until_spare(&self, name: &NodeName) -> Result<(), String> {
        let is_spare = |nodes: &Vec<Node>| {
            let others = nodes.iter().filter(|node| node.health == "ok" && node.node != name.as_str());
            nodes.len() == 1 || 2 * others.count() > nodes.len()
        };
        let spare = within(WAIT_MAX, &self.env, || self.nodes().ok().filter(is_spare));
        spare.map(drop).ok_or_else(|| format!("{name}: its voter is not restarted: the others are no healthy majority"))
    }

    /// Waits until the voters on these hosts are healthy members.
    pub fn until_healthy(&self, hosts: &[Remote<'_>]) -> Result<(), String> {
        let are_healthy = |nodes: &Vec<Node>| {
            let is_healthy = |name: &str| nodes.iter().any(|node| node.node == name && node.health == "ok");
            hosts.iter().all(|host| !host.host.has(HostRole::Voter) || is_healthy(host.name().as_str()))
        };
        let healthy = within(WAIT_MAX, &self.env, || self.nodes().ok().filter(are_healthy));
        healthy.map(drop).ok_or_else(|| "a voter is not healthy: `cinnabar cluster status` shows it".to_owned())
    }

    /// Makes an authority read its inventory. Changes of machines' attributes wait for an operator's confirmation.
    pub fn reload_inventory(&self, host: &Host) -> Result<(), String> {
        let address = self.plan.at(host, Port::Authority);
        within(WAIT_MAX, &self.env, || self.run(&["dc", "list", "--authority", &address]).ok());
        let reloaded = self.run(&["inventory", "reload", "--authority", &address]);
        let hint = "`cinnabar inventory reload` lists the changes";
        reloaded.map(drop).map_err(|problem| format!("{}: the inventory is not in use; {hint}\n{problem}", host.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_is_removed_only_if_the_others_keep_a_majority() {
        let nodes = |healths: &[&str]| -> Vec<Node> {
            let node = |(n, health): (usize, &&str)| Node {
                node: n.to_string(),
                role: String::new(),
                health: (*health).to_owned(),
                address: String::new(),
            };
            healths.iter().enumerate().map(node).collect()
        };
        assert!(is_removable(&nodes(&["silent", "ok", "ok"]), "0"));
        assert!(!is_removable(&nodes(&["ok", "ok", "silent"]), "0"));
        assert!(!is_removable(&nodes(&["ok", "ok", "ok", "silent", "silent"]), "0"));
    }
}
