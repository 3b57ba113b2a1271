//! The plan of a production system: one TOML file that an operator writes.
//!
//! Invariant: a plan that was read without an error can be carried out. An error names the position in the file, the
//! field, and the value to write.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::ops::Range;
use std::path::{Path, PathBuf};

use cinnabar_authority_api::{DataCenterId, Schema};
use cinnabar_runtime::file::read_bounded;
use cinnabar_runtime::{ClusterId, NodeName};
use serde::Deserialize;
use toml::Spanned;

use crate::fleet::inventory::{
    File as InventoryFile, FileCenter, FileMachine, INVENTORY_BYTES_MAX, Inventory, InventoryError,
};
use crate::limits::UPSTREAMS_MAX;

/// Numbers of voters that a new cluster may have.
const VOTERS: [usize; 3] = [1, 3, 5];
/// Largest number of authorities.
const AUTHORITIES_MAX: usize = 3;
/// Directory with the files for Prometheus, next to those of the hosts.
pub const PROMETHEUS: &str = "prometheus";
/// Directory with one directory for each operator, next to those of the hosts.
pub const OPERATORS: &str = "operators";
/// Directory with the files that every machine gets, next to those of the hosts.
pub const MACHINES: &str = "machines";

/// The reason why a plan is refused.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {problem}")]
pub struct PlanError {
    /// `file:line:column`, or only the file.
    place: String,
    /// The field, the fault, and the value to write.
    problem: String,
}

/// A fault, and its byte range in the file if known.
struct Fault(Option<Range<usize>>, String);

/// The plan of a production system.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The cluster's name.
    pub cluster: ClusterId,
    /// Names of the operators; each gets a certificate, and the first one creates the cluster.
    operators: Spanned<Vec<NodeName>>,
    /// The address and the certificate of the authority.
    pub authority: AuthorityPlan,
    /// The user of all processes; without it, each process has its own.
    user: Option<Spanned<String>>,
    /// Ports other than the default ones.
    #[serde(default)]
    ports: BTreeMap<Port, NonZeroU16>,
    /// Directories other than the default ones.
    #[serde(default)]
    paths: BTreeMap<Directory, PathBuf>,
    #[serde(default)]
    host: Vec<Host>,
    #[serde(default)]
    regions: BTreeMap<String, BTreeSet<String>>,
    #[serde(default)]
    data_center: Vec<FileCenter>,
    #[serde(default)]
    machine: Vec<FileMachine>,
}

/// `[authority]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthorityPlan {
    /// Host name or address of its HTTPS.
    name: Spanned<String>,
    /// Certificate chain for this name, PEM; without it, a certificate is created.
    cert: Option<PathBuf>,
    /// Its private key, PEM.
    key: Option<PathBuf>,
}

/// `[[host]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    name: Spanned<NodeName>,
    address: Spanned<String>,
    roles: Spanned<Vec<HostRole>>,
    /// The data center whose machines follow this host's replica; without it, all machines do.
    data_center: Option<Spanned<DataCenterId>>,
    /// Address on which it listens; without it, on all addresses.
    listen: Option<IpAddr>,
    #[serde(default)]
    ports: BTreeMap<Port, NonZeroU16>,
    #[serde(default)]
    paths: BTreeMap<Directory, PathBuf>,
}

/// The roles of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostRole {
    /// A voter of the store.
    Voter,
    /// A replica that machines follow.
    Replica,
    /// The authority: its issuer, and the process that serves callers.
    Authority,
}

/// A port that a process listens on. Ports whose names end in `admin` are only open to the host itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "they are named after their processes")]
pub enum Port {
    Voter,
    VoterAdmin,
    VoterMetrics,
    Replica,
    ReplicaAdmin,
    ReplicaMetrics,
    Authority,
    AuthorityAdmin,
    AuthorityMetrics,
    IssuerAdmin,
    /// The authority's HTTPS, for customers and new machines.
    Https,
}

impl Port {
    /// The ports of a role.
    const fn of(role: HostRole) -> &'static [Self] {
        match role {
            HostRole::Voter => &[Self::Voter, Self::VoterAdmin, Self::VoterMetrics],
            HostRole::Replica => &[Self::Replica, Self::ReplicaAdmin, Self::ReplicaMetrics],
            HostRole::Authority => {
                &[Self::Authority, Self::AuthorityAdmin, Self::AuthorityMetrics, Self::IssuerAdmin, Self::Https]
            }
        }
    }

    const fn usual(self) -> u16 {
        match self {
            Self::Voter => 7410,
            Self::VoterAdmin => 7411,
            Self::VoterMetrics => 7412,
            Self::Replica => 7450,
            Self::ReplicaAdmin => 7451,
            Self::ReplicaMetrics => 7452,
            Self::Authority => 7500,
            Self::AuthorityAdmin => 7501,
            Self::AuthorityMetrics => 7502,
            Self::IssuerAdmin => 7503,
            Self::Https => 443,
        }
    }
}

/// A directory on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Directory {
    /// Configuration files.
    Config,
    /// State, certificates and keys.
    State,
    /// Directories of sockets.
    Run,
}

impl Directory {
    /// The default path, as in the units below `deploy/systemd`.
    pub const fn usual(self) -> &'static str {
        match self {
            Self::Config => "/etc/cinnabar",
            Self::State => "/var/lib/cinnabar",
            Self::Run => "/run",
        }
    }
}

impl Plan {
    /// Reads and checks a file.
    ///
    /// # Errors
    /// [`PlanError`] with the first fault.
    pub fn read(path: &Path) -> Result<Self, PlanError> {
        let place = path.display().to_string();
        let unread = |problem: &dyn fmt::Display| PlanError { place: place.clone(), problem: problem.to_string() };
        let bytes = read_bounded(path, INVENTORY_BYTES_MAX).map_err(|error| unread(&error))?;
        let text = String::from_utf8(bytes).map_err(|_| unread(&"not UTF-8"))?;
        Self::parse(&text).map_err(|Fault(span, problem)| {
            let before = span.and_then(|span| text.get(..span.start));
            let place = before.map_or(place.clone(), |before| {
                let column = before.chars().rev().take_while(|letter| *letter != '\n').count() + 1;
                format!("{place}:{}:{column}", before.matches('\n').count() + 1)
            });
            PlanError { place, problem }
        })
    }

    fn parse(text: &str) -> Result<Self, Fault> {
        let plan: Self =
            toml::from_str(text).map_err(|error| Fault(error.span(), error.message().trim_end().to_owned()))?;
        plan.check()?;
        let checked = Inventory::new(plan.inventory(), &Schema::default(), &plan.cluster);
        checked.map_err(|error| {
            let id = if let InventoryError::Entry { id, .. } = &error { Some(format!("id = \"{id}\"")) } else { None };
            let at = id.and_then(|id| text.find(&id).map(|start| start..start + id.len()));
            Fault(at, error.to_string())
        })?;
        Ok(plan)
    }

    // === Checks ===

    fn check(&self) -> Result<(), Fault> {
        let operators = self.operators.get_ref();
        if operators.is_empty() || operators.iter().collect::<BTreeSet<_>>().len() < operators.len() {
            return fault(&self.operators, "operators: name each operator once, and at least one");
        }
        check_address(&self.authority.name, "authority.name")?;
        if self.authority.cert.is_some() != self.authority.key.is_some() {
            return fault(&self.authority.name, "authority: write both `cert` and `key`, or neither");
        }
        self.user.as_ref().map_or(Ok(()), check_user)?;
        let mut names = BTreeSet::from([OPERATORS, MACHINES, PROMETHEUS]);
        for host in &self.host {
            if !names.insert(host.name().as_str()) {
                return fault(&host.name, "host.name: it is taken; give each host another name");
            }
            self.check_host(host)?;
        }
        let (voters, authorities) = (self.with(HostRole::Voter).count(), self.with(HostRole::Authority).count());
        if !VOTERS.contains(&voters) {
            return Err(Fault(
                None,
                format!("host.roles: {voters} hosts are voters; give 1, 3 or 5 hosts the role `voter`"),
            ));
        }
        if !(1..=AUTHORITIES_MAX).contains(&authorities) {
            let problem =
                format!("host.roles: {authorities} hosts are authorities; give 1 to 3 hosts the role `authority`");
            return Err(Fault(None, problem));
        }
        self.check_places()
    }

    fn check_host(&self, host: &Host) -> Result<(), Fault> {
        check_address(&host.address, "host.address")?;
        let roles = host.roles.get_ref();
        if roles.is_empty() || roles.iter().collect::<BTreeSet<_>>().len() < roles.len() {
            return fault(&host.roles, "host.roles: write `voter`, `replica` and `authority`, each once at most");
        }
        let Some(center) = &host.data_center else { return Ok(()) };
        if !host.has(HostRole::Replica) {
            return fault(center, "host.data_center: leave it out: it selects which machines follow a replica");
        }
        if !self.data_center.iter().any(|known| known.id == *center.get_ref()) {
            return fault(center, "host.data_center: there is no [[data_center]] with this id");
        }
        Ok(())
    }

    /// Two processes with the same address must not share a port or a directory.
    fn check_places(&self) -> Result<(), Fault> {
        let (mut ports, mut directories) = (BTreeSet::new(), BTreeSet::new());
        for host in &self.host {
            let address = host.address.get_ref().as_str();
            for port in host.roles.get_ref().iter().flat_map(|role| Port::of(*role)) {
                let number = self.port(host, *port);
                if !ports.insert((address, number)) {
                    let problem = format!("host.ports: port {number} is used twice at {address}; set another one");
                    return fault(&host.name, problem);
                }
            }
            for directory in [Directory::Config, Directory::State, Directory::Run] {
                let path = self.path(host, directory);
                if !path.is_absolute() {
                    return fault(&host.name, format!("paths: {}: must be absolute", path.display()));
                }
                let text = path.to_string_lossy();
                if !is_plain(&text, b"/._-") || text.contains("..") {
                    return fault(&host.name, format!("paths: {text}: write only letters, digits and `/._-`, no `..`"));
                }
                if !directories.insert((address, path.clone())) {
                    let problem = format!("host.paths: {} is used twice at {address}; set another one", path.display());
                    return fault(&host.name, problem);
                }
            }
        }
        Ok(())
    }

    // === Values ===

    /// The operators.
    pub fn operators(&self) -> &[NodeName] {
        self.operators.get_ref()
    }

    /// All hosts.
    pub fn hosts(&self) -> &[Host] {
        &self.host
    }

    /// The hosts with a role.
    pub fn with(&self, role: HostRole) -> impl Iterator<Item = &Host> {
        self.host.iter().filter(move |host| host.has(role))
    }

    /// The host of the first authority.
    pub fn authority_host(&self) -> &Host {
        self.with(HostRole::Authority).next().expect("a plan was checked for it")
    }

    /// A port on a host.
    pub fn port(&self, host: &Host, port: Port) -> u16 {
        host.ports.get(&port).or_else(|| self.ports.get(&port)).map_or(port.usual(), |port| port.get())
    }

    /// A directory on a host.
    pub fn path(&self, host: &Host, directory: Directory) -> PathBuf {
        let chosen = host.paths.get(&directory).or_else(|| self.paths.get(&directory));
        chosen.cloned().unwrap_or_else(|| directory.usual().into())
    }

    /// The address and port on which a host listens: by default all addresses, IPv4 and IPv6.
    pub fn listen(&self, host: &Host, port: Port) -> SocketAddr {
        (host.listen.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), self.port(host, port)).into()
    }

    /// `host:port` of all hosts with a role.
    pub fn all(&self, role: HostRole, port: Port) -> Vec<String> {
        self.with(role).map(|host| self.at(host, port)).collect()
    }

    /// The fields of an operator's context that name nodes, with their values.
    pub fn context(&self) -> [(&'static str, String); 2] {
        let servers = [self.all(HostRole::Voter, Port::Voter), self.all(HostRole::Replica, Port::Replica)];
        [
            ("server", servers.concat().join(",")),
            ("authority", self.all(HostRole::Authority, Port::Authority).join(",")),
        ]
    }

    /// `host:port` by which others reach it.
    pub fn at(&self, host: &Host, port: Port) -> String {
        joined(host.address.get_ref(), self.port(host, port))
    }

    /// The user of a process.
    pub fn user(&self, process: &str) -> String {
        self.user.as_ref().map_or_else(|| format!("cinnabar-{process}"), |user| user.get_ref().clone())
    }

    /// The authority's HTTPS, `https://HOST`.
    pub fn url(&self) -> String {
        let (name, port) = (self.authority.name(), self.port(self.authority_host(), Port::Https));
        let place = joined(name, port);
        format!("https://{}", place.strip_suffix(":443").unwrap_or(&place))
    }

    /// The inventory of the plan, with the replicas that machines follow.
    pub fn inventory(&self) -> InventoryFile {
        let mut centers = self.data_center.clone();
        for center in centers.iter_mut().filter(|center| center.upstreams.is_empty()) {
            let serves = |host: &&Host| host.data_center.as_ref().is_none_or(|own| *own.get_ref() == center.id);
            // Replicas of this data center first.
            let mut relays: Vec<&Host> = self.with(HostRole::Replica).filter(serves).collect();
            relays.sort_by_key(|host| host.data_center.is_none());
            center.upstreams = relays.iter().take(UPSTREAMS_MAX).map(|host| self.at(host, Port::Replica)).collect();
        }
        InventoryFile { regions: self.regions.clone(), data_center: centers, machine: self.machine.clone() }
    }
}

impl Host {
    /// The name of the host and of its directory.
    pub fn name(&self) -> &NodeName {
        self.name.get_ref()
    }

    /// Host name or address.
    pub fn address(&self) -> &str {
        self.address.get_ref()
    }

    /// Does the host have this role?
    pub fn has(&self, role: HostRole) -> bool {
        self.roles.get_ref().contains(&role)
    }
}

impl AuthorityPlan {
    /// Host name or address of the authority's HTTPS.
    pub fn name(&self) -> &str {
        self.name.get_ref()
    }

    /// Certificate and key from the plan; their paths are relative to the plan's directory.
    pub fn files(&self, plan: &Path) -> Option<(PathBuf, PathBuf)> {
        let directory = plan.parent().unwrap_or(Path::new(""));
        Some((directory.join(self.cert.as_ref()?), directory.join(self.key.as_ref()?)))
    }
}

fn fault<T>(at: &Spanned<T>, problem: impl Into<String>) -> Result<(), Fault> {
    Err(Fault(Some(at.span()), problem.into()))
}

/// Does the text consist of one or more ASCII letters, digits and bytes of `others`?
fn is_plain(text: &str, others: &[u8]) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte))
}

fn check_user(user: &Spanned<String>) -> Result<(), Fault> {
    let text = user.get_ref();
    if is_plain(text, b"._-") && !text.starts_with(['.', '-']) {
        return Ok(());
    }
    fault(user, format!("user: `{text}` is not a user; write letters, digits and `._-`, with no `.` or `-` first"))
}

fn check_address(address: &Spanned<String>, field: &str) -> Result<(), Fault> {
    let text = address.get_ref();
    if is_plain(text, b"-.") || text.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    fault(address, format!("{field}: `{text}` is not a host; write a name or an address, without a port"))
}

/// `host:port`; an IPv6 address in brackets.
fn joined(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::super::EXAMPLE;
    use super::*;

    fn refused(text: &str) -> String {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("plan.toml");
        std::fs::write(&path, text).unwrap();
        let refused = Plan::read(&path).map(drop).unwrap_err().to_string();
        refused.rsplit_once("/plan.toml").unwrap().1.to_owned()
    }

    #[test]
    fn the_example_plan_is_valid_with_its_commented_lines_enabled_too() {
        let plan = Plan::parse(EXAMPLE).map_err(|Fault(_, problem)| problem).unwrap();
        assert_eq!((plan.hosts().len(), plan.url().as_str()), (3, "https://keys.example.com"));
        assert_eq!(plan.at(plan.authority_host(), Port::Authority), "core-1.example.com:7500");
        let whole: String = EXAMPLE.lines().skip(1).flat_map(|line| [line.trim_start_matches("# "), "\n"]).collect();
        let plan = Plan::parse(&whole).map_err(|Fault(_, problem)| problem).unwrap();
        assert_eq!(plan.inventory().data_center[0].upstreams, ["relay-fra.example.com:7450"]);
        assert_eq!(plan.authority.files(Path::new("a/plan.toml")).unwrap().0, Path::new("a/keys.pem"));
    }

    #[test]
    fn a_host_listens_in_both_families() {
        let plan = Plan::parse(&EXAMPLE.replace("core-2.example.com", "2001:db8::2"));
        let plan = plan.map_err(|Fault(_, problem)| problem).unwrap();
        let listen: Vec<_> =
            plan.with(HostRole::Voter).map(|host| plan.listen(host, Port::Voter).to_string()).collect();
        assert_eq!(listen, ["[::]:7410"; 3]);
    }

    #[test]
    fn an_error_has_a_position_a_field_and_a_hint() {
        for (old, new, problem) in [
            ("cluster = \"prod\"", "cluster = \"Prod\"", ":3:11: "),
            ("operators = [\"alice\", \"bob\"]", "operators = []", ":4:13: operators: name each operator once"),
            ("[authority]", "colour = 1\n[authority]", ":6:1: unknown field `colour`, expected one of `cluster`"),
            (
                "\"keys.example.com\"",
                "\"https://keys\"",
                ":7:8: authority.name: `https://keys` is not a host; write a name",
            ),
            ("# key =", "key =", "authority: write both `cert` and `key`"),
            ("\"core-2\"", "\"core-1\"", ":17:8: host.name: it is taken"),
            ("\"core-2\"", "\"machines\"", "host.name: it is taken"),
            ("\"core-2.example.com\"", "\"core-2:1\"", ":18:11: host.address: `core-2:1` is not a host"),
            ("\"core-2.example.com\"", "\"core-1.example.com\"", "host.ports: port 7410 is used twice"),
            ("[\"voter\", \"authority\"]", "[\"authority\"]", "host.roles: 2 hosts are voters; give 1, 3 or 5"),
            ("[\"voter\", \"authority\"]", "[\"voters\"]", ":14:10: unknown variant `voters`, expected one of `voter`"),
            ("roles = [\"voter\"]", "roles = [\"voter\"]\ndata_center = \"fra\"", "host.data_center: leave it out"),
            ("roles = [\"voter\"]", "roles = [\"voter\"]\npaths = { state = \"x\" }", "paths: x: must be absolute"),
            ("country = \"DE\"", "country = \"XX\"", "data center `fra`: "),
            ("data_center = \"fra\"\n", "data_center = \"ams\"\n", "machine `fra-1`: there is no data center `ams`"),
        ] {
            let old = if old.starts_with("data_center") { "id = \"fra-1\"\ndata_center = \"fra\"" } else { old };
            let new = if new.starts_with("data_center") { "id = \"fra-1\"\ndata_center = \"ams\"" } else { new };
            assert!(EXAMPLE.contains(old), "{old}");
            let refused = refused(&EXAMPLE.replacen(old, new, 1));
            assert!(refused.contains(problem), "{new}: {refused}");
        }
        assert!(refused(&EXAMPLE.replace(", \"authority\"]", "]")).contains("give 1 to 3 hosts the role `authority`"));
    }

    #[test]
    fn paths_and_users_that_are_unsafe_in_a_script_are_refused() {
        for path in ["/a/../../b", "/a b", "/a'b", "/$(id)", "/%h", "/a\\nb"] {
            let problem = refused(&format!("paths.state = \"{path}\"\n{EXAMPLE}"));
            assert!(problem.contains("write only letters, digits and `/._-`"), "{problem}");
        }
        for user in ["", "-R", ".a", "a;id", "a/b"] {
            let problem = refused(&format!("user = '{user}'\n{EXAMPLE}"));
            assert!(problem.starts_with(":1:8: user: "), "{problem}");
        }
        let text = format!("user = '_a.B-1'\npaths.state = '/_a/.B-1'\n{EXAMPLE}");
        let plan = Plan::parse(&text).map_err(|Fault(_, problem)| problem).unwrap();
        assert_eq!(plan.user("voter"), "_a.B-1");
    }
}
