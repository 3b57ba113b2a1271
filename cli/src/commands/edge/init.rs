//! `cinnabar edge enrol --init`: the configuration of a new machine's edge node and terminator, and its directories.
//!
//! Flow: [`NewMachine::write`] writes both files before the request to the authority, so that a full or read-only disk
//! costs no token, and again with the addresses in the answer. Invariant: no existing file is changed, and the files
//! are removed again if the enrolment fails.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::http::Enrolled;
use cinnabar_edge::config::EdgeConfig;
use cinnabar_edge_api::terminator::TerminatorConfig;
use cinnabar_runtime::cli::overrides;
use cinnabar_runtime::config::{self, ENV_PREFIX};
use cinnabar_runtime::{ClusterId, file, process, users};
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::Value as Toml;

use crate::commands::error::{CliError, failed};

/// Default path of the edge node's file.
const CONFIG: &str = "/etc/cinnabar/edge.toml";
/// Name of the terminator's file, in the same directory.
const TERMINATOR_FILE: &str = "terminate.toml";
/// Prefix of the terminator's keys in `--set`.
const TERMINATOR: &str = "terminator.";
/// Default `admin_listen` of the terminator; the edge node passes its pages on to scrapers.
const TERMINATOR_ADMIN: &str = "127.0.0.1:7471";
/// The user of the terminator's unit, which requests signatures from the edge node.
const TERMINATOR_USER: &str = "cinnabar-terminate";
/// Directories of the units below `deploy/systemd`.
const DATA_DIR: &str = "/var/lib/cinnabar/edge";
const SEALING_KEY: &str = "/var/lib/cinnabar/edge-key/sealing.key";
/// Usual ports of the authority and of a voter, until the authority's answer contains the addresses.
const AUTHORITY_PORT: u16 = 7500;
const VOTER_PORT: u16 = 7410;

type Pair = (String, String);

/// The files of a machine during its enrolment.
pub struct NewMachine {
    /// Configuration of the edge node, and of the terminator.
    files: [PathBuf; 2],
    cluster: ClusterId,
    /// Host of the authority's HTTPS.
    host: String,
    /// This machine's address on the route to that host.
    own: IpAddr,
    /// Keys that the operator set.
    set: Vec<Pair>,
    /// Files that were written; they are removed if the enrolment fails.
    drafts: Vec<PathBuf>,
}

impl NewMachine {
    /// Determines the paths of the files and this machine's address. Nothing is written.
    pub fn begin(config: Option<PathBuf>, set: &[String], token: &str, url: &str) -> Result<Self, CliError> {
        let path = config.unwrap_or_else(|| CONFIG.into());
        let files = [path.clone(), path.with_file_name(TERMINATOR_FILE)];
        if let Some(path) = files.iter().find(|path| path.exists()) {
            let problem = "already exists: leave out --init to use it, or name another file with --config";
            return Err(CliError::file(path, problem));
        }
        let token = EnrolmentToken::parse(token).map_err(failed)?;
        let wrong = || CliError::Usage(format!("--authority {url}: write https://HOST or https://HOST:PORT"));
        let place: hyper::Uri = url.parse().map_err(|_| wrong())?;
        let host = place.host().ok_or_else(wrong)?.to_owned();
        let own = own_address(&host).map_err(|error| CliError::Unreachable(format!("{host}: {error}")))?;
        let set = overrides(set)?;
        Ok(Self { files, cluster: token.cluster.clone(), host, own, set, drafts: Vec::new() })
    }

    /// Writes both files, with the addresses in the authority's answer if it has arrived, and creates the directories
    /// that they name. Returns the edge node's configuration.
    pub fn write(&mut self, answer: Option<&Enrolled>) -> Result<EdgeConfig, CliError> {
        let (edge, edge_text) = self.edge(answer)?;
        let (terminator, terminator_text) = self.terminator(&edge)?;
        edge.check().and_then(|()| terminator.check()).map_err(process::config)?;
        make_directories(&edge)?;
        for (path, text) in self.files.iter().zip([edge_text, terminator_text]) {
            let wrong = |error| CliError::file(path, error);
            if self.drafts.contains(path) {
                std::fs::write(path, text).map_err(wrong)?;
            } else {
                file::write_new(path, text.as_bytes(), file::PUBLIC).map_err(wrong)?;
                self.drafts.push(path.clone());
            }
        }
        Ok(edge)
    }

    /// Keeps the files. Returns their paths.
    pub fn keep(mut self) -> [PathBuf; 2] {
        self.drafts.clear();
        self.files.clone()
    }

    fn edge(&self, answer: Option<&Enrolled>) -> Result<(EdgeConfig, String), CliError> {
        let mut keys = Keys::of(self.set.iter().filter(|(key, _)| !key.starts_with(TERMINATOR)).cloned());
        keys.add("replica.cluster", self.cluster.as_str());
        let listen = keys.add("replica.listen", "[::]:7600");
        self.advertise(&mut keys, "replica.advertise", &listen);
        let data = keys.add("replica.data_dir", DATA_DIR);
        keys.add("replica.admin_listen", "127.0.0.1:7602");
        keys.add("replica.metrics_listen", "[::]:7603");
        let chosen = self.set.iter().rev().find(|(key, _)| key.strip_prefix(TERMINATOR) == Some("admin_listen"));
        keys.add("replica.terminator_admin", chosen.map_or(TERMINATOR_ADMIN, |(_, address)| address));
        let network = answer.and_then(|answer| answer.network.as_ref());
        let upstreams = network.map(|network| network.upstreams.join(",")).unwrap_or_default();
        let guess = |port| if answer.is_none() { format!("{}:{port}", self.host) } else { String::new() };
        keys.add("replica.upstreams", if upstreams.is_empty() { guess(VOTER_PORT) } else { upstreams });
        for (key, name) in [("ca", "ca.pem"), ("cert", "tls.crt"), ("key", "tls.key")] {
            keys.add(&format!("replica.tls.{key}"), format!("{data}/{name}"));
        }
        let address = network.and_then(|network| network.address.as_deref());
        let listen = keys.add("signer.listen", "[::]:7601");
        match address {
            Some(address) => drop(keys.add("signer.advertise", address)),
            None => self.advertise(&mut keys, "signer.advertise", &listen),
        }
        let socket = PathBuf::from(keys.add("local.socket", super::SOCKET));
        for (key, name) in [("replica.socket", "kv.sock"), ("replica.resp_socket", "redis.sock")] {
            keys.add(key, socket.with_file_name(name).display().to_string());
        }
        if let Some(user) = users::number(TERMINATOR_USER) {
            keys.add("local.allow_uids", user.to_string());
        }
        keys.add("machine.sealing_key", SEALING_KEY);
        let authority = match network.map(|network| network.authority.as_str()) {
            Some(port) if port.starts_with(':') => format!("{}{port}", self.host),
            Some(address) => address.to_owned(),
            None => guess(AUTHORITY_PORT),
        };
        keys.add("authority.address", authority);
        let needed = ["replica.upstreams", "authority.address"];
        let is_missing = |(key, value): &&Pair| value.is_empty() && needed.contains(&key.as_str());
        if let Some((key, _)) = keys.pairs.iter().find(is_missing) {
            let unsent = "the authority did not send";
            return Err(CliError::Failed(format!("{unsent} `{key}`: make a new token, and add --set {key}=HOST:PORT")));
        }
        keys.read()
    }

    fn terminator(&self, edge: &EdgeConfig) -> Result<(TerminatorConfig, String), CliError> {
        let own =
            self.set.iter().filter_map(|(key, value)| Some((key.strip_prefix(TERMINATOR)?.to_owned(), value.clone())));
        let mut keys = Keys::of(own);
        keys.add("listen", "[::]:443");
        keys.add("edge_socket", edge.local.socket.display().to_string());
        keys.add("upstream", "127.0.0.1:8080");
        keys.add("admin_listen", TERMINATOR_ADMIN);
        keys.read()
    }

    /// Adds the address at which others reach a port, if the listening address does not determine it.
    fn advertise(&self, keys: &mut Keys, key: &str, listen: &str) {
        if let Ok(listen) = listen.parse::<SocketAddr>()
            && listen.ip().is_unspecified()
        {
            keys.add(key, SocketAddr::new(self.own, listen.port()).to_string());
        }
    }
}

impl Drop for NewMachine {
    fn drop(&mut self) {
        for path in &self.drafts {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// This machine's address on the route to a host. Nothing is sent.
fn own_address(host: &str) -> std::io::Result<IpAddr> {
    let to = (host.trim_matches(['[', ']']), AUTHORITY_PORT).to_socket_addrs()?.next();
    let to = to.ok_or(std::io::ErrorKind::NotFound)?;
    let any = if to.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

fn make_directories(conf: &EdgeConfig) -> Result<(), CliError> {
    let above = |path: &Path| path.parent().unwrap_or(path).to_owned();
    let mut directories = vec![(conf.replica.data_dir.clone(), 0o700), (above(&conf.local.socket), file::PASSABLE)];
    directories.extend(conf.machine.sealing_key.as_ref().map(|key| (above(key), 0o700)));
    for (directory, mode) in directories.iter().filter(|(directory, _)| !directory.as_os_str().is_empty()) {
        file::make_directory(directory, *mode).map_err(|error| CliError::file(directory, error))?;
    }
    Ok(())
}

/// Keys of a configuration in the order of its file.
struct Keys {
    /// Keys that the operator set.
    set: Vec<Pair>,
    pairs: Vec<Pair>,
}

impl Keys {
    fn of(set: impl Iterator<Item = Pair>) -> Self {
        Self { set: set.collect(), pairs: Vec::new() }
    }

    /// Adds a key, with the operator's value or else this one. Returns the value.
    fn add(&mut self, key: &str, usual: impl Into<String>) -> String {
        let chosen = self.set.iter().rev().find(|(chosen, _)| chosen == key).map(|(_, value)| value.clone());
        let value = chosen.unwrap_or_else(|| usual.into());
        self.pairs.push((key.to_owned(), value.clone()));
        value
    }

    /// The configuration, and the text of its file: these keys, and all others that the operator set.
    fn read<T: DeserializeOwned + Serialize>(mut self) -> Result<(T, String), CliError> {
        let is_new = |(key, _): &Pair| !self.pairs.iter().any(|(known, _)| known == key);
        let others: Vec<Pair> = self.set.iter().filter(|pair| is_new(pair)).cloned().collect();
        self.pairs.extend(others);
        let conf: T = config::load_with(None, ENV_PREFIX, [], &self.pairs).map_err(process::config)?;
        let values = Toml::try_from(&conf).map_err(failed)?;
        let mut tables: Vec<(&str, String)> = vec![("", String::new())];
        for (key, _) in &self.pairs {
            let Some(value) = key.split('.').try_fold(&values, |table, part| table.get(part)) else { continue };
            let (table, name) = key.split_once('.').unwrap_or(("", key));
            let line = format!("{name} = {value}\n");
            match tables.iter_mut().find(|(known, _)| *known == table) {
                Some((_, lines)) => *lines += &line,
                None => tables.push((table, line)),
            }
        }
        let mut text = "# Written by `cinnabar edge enrol --init`; docs/configuration.md lists all keys.\n".to_owned();
        for (table, lines) in tables {
            text += &if table.is_empty() { lines } else { format!("\n[{table}]\n{lines}") };
        }
        Ok((conf, text))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    fn new_machine(directory: &Path, set: &[&str]) -> NewMachine {
        let at = |name: &str| directory.join(name).display().to_string();
        let own = [
            format!("replica.data_dir={}", at("data")),
            format!("machine.sealing_key={}", at("key/sealing.key")),
            format!("local.socket={}", at("run/edge.sock")),
        ];
        let set: Vec<String> = own.into_iter().chain(set.iter().map(|set| (*set).to_owned())).collect();
        NewMachine {
            files: ["edge.toml", "terminate.toml"].map(|name| directory.join("etc").join(name)),
            cluster: "prod".parse().unwrap(),
            host: "keys.example".to_owned(),
            own: [10, 0, 0, 7].into(),
            set: overrides(&set).unwrap(),
            drafts: Vec::new(),
        }
    }

    #[test]
    fn the_files_contain_the_authoritys_answer_and_the_chosen_options() {
        let directory = tempfile::tempdir().unwrap();
        let mut new = new_machine(directory.path(), &["terminator.upstream=site:80", "replica.cache_bytes=64MiB"]);
        new.write(None).unwrap();
        let answer =
            json!({ "certificate": "", "ca": "", "authority": ":7555", "upstreams": ["relay:7450", "core-1:7410"] });
        let answer = serde_json::from_value(answer).unwrap();
        let conf = new.write(Some(&answer)).unwrap();
        let [edge, terminator] = new.keep();
        let loaded: EdgeConfig = config::load_with(Some(&edge), ENV_PREFIX, [], &[]).unwrap();
        assert_eq!(loaded, conf);
        assert_eq!(loaded.replica.upstreams, ["relay:7450", "core-1:7410"]);
        assert_eq!(
            (loaded.authority.address.as_str(), loaded.address().as_str()),
            ("keys.example:7555", "10.0.0.7:7601")
        );
        assert_eq!(loaded.replica.resp_socket, Some(directory.path().join("run/redis.sock")));
        assert_eq!(loaded.replica.cache_bytes.0, 64 << 20);
        assert!(directory.path().join("data").is_dir() && directory.path().join("key").is_dir());
        let terminator: TerminatorConfig = config::load_with(Some(&terminator), ENV_PREFIX, [], &[]).unwrap();
        assert_eq!(terminator.upstream.unwrap().to_string(), "site:80");
        assert_eq!(terminator.edge_socket, loaded.local.socket);
        assert!(!fs::read_to_string(&edge).unwrap().contains("log_keep_bytes"), "only what is not the default");
    }

    #[test]
    fn a_machine_listens_on_the_ipv6_address_that_it_advertises() {
        let directory = tempfile::tempdir().unwrap();
        let mut new = new_machine(directory.path(), &[]);
        new.own = "2001:db8::7".parse().unwrap();
        let conf = new.write(None).unwrap();
        assert_eq!(conf.address(), "[2001:db8::7]:7601");
        assert!(conf.signer.listen.is_ipv6() && conf.replica.listen.is_ipv6());
        assert!(new.terminator(&conf).unwrap().1.contains("[::]:443"));
    }

    #[test]
    fn an_ipv4_machine_listens_on_both_families_and_serves_its_terminators_metrics() {
        let directory = tempfile::tempdir().unwrap();
        let conf = new_machine(directory.path(), &["terminator.admin_listen=127.0.0.1:9"]).write(None).unwrap();
        let replica = &conf.replica;
        let listen = [replica.listen, conf.signer.listen, replica.metrics_listen.unwrap()].map(|at| at.to_string());
        assert_eq!(listen, ["[::]:7600", "[::]:7601", "[::]:7603"]);
        assert_eq!(replica.terminator_admin.unwrap().to_string(), "127.0.0.1:9");
    }

    #[test]
    fn nothing_is_left_of_a_machine_that_was_not_let_in() {
        let directory = tempfile::tempdir().unwrap();
        let mut new = new_machine(directory.path(), &[]);
        new.write(None).unwrap();
        assert!(new.files.iter().all(|path| path.exists()));
        let answer = Enrolled { certificate: String::new(), ca: String::new(), network: None };
        let refused = new.write(Some(&answer)).unwrap_err().to_string();
        assert!(refused.contains("--set replica.upstreams=HOST:PORT"), "{refused}");
        let files = new.files.clone();
        drop(new);
        assert!(!files.iter().any(|path| path.exists()));
        let wrong = new_machine(directory.path(), &["replica.colour=red"]).write(None).unwrap_err().to_string();
        assert!(wrong.contains("unknown key `replica.colour`"), "{wrong}");
    }
}
