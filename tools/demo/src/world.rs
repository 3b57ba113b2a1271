//! The demonstration's system: started by the harness, listed in a file, and ended with the help of this file.
//!
//! Invariant: a process is identified by its id and its start time, so that another process with the same id is never
//! ended.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use cinnabar_harness::Fallible;
use cinnabar_harness::authority::{Fixture, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::poll;
use cinnabar_harness::edge::{EdgeFixture, LONG_TIMEOUTS};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{BINARY, Child, installed, run};
use cinnabar_harness::sites::{self, SITES};
use cinnabar_runtime::file;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::probe::Visitor;
use crate::{customer, say};

/// Name of the file that lists the processes.
const FILE: &str = "cluster.json";
/// File that marks a directory as a demonstration's, also after its end.
const MARK: &str = "DEMONSTRATION";
/// The replica between voters and edge nodes.
const RELAY: &str = "relay";
/// The one data center with more machines, and these machines. Three are the smallest pod.
pub const SIBLINGS: [&str; 3] = ["syd", "syd-2", "syd-3"];
/// Time limit of a command.
const COMMAND_MAX: Duration = Duration::from_secs(30);
/// Maximum time for the processes to end once asked.
const END_MAX: Duration = Duration::from_secs(15);
/// Field of `/proc/<pid>/stat` after the name: when the process started, in clock ticks since boot; proc(5).
const START_FIELD: usize = 19;

/// A running system. It ends when it is dropped.
pub struct World {
    /// Its directory.
    pub dir: PathBuf,
    /// Voters, relay, authority, and data centers.
    pub fixture: EdgeFixture,
    /// The process that serves the console on loopback.
    pub console: Option<Child>,
}

/// Ends an earlier demonstration, and empties its directory. Other directories are not touched.
pub fn directory(dir: &Path) -> Fallible<PathBuf> {
    if dir.join(FILE).exists() {
        down(dir)?;
    }
    let mark = dir.join(MARK);
    if !mark.exists() && dir.exists() && fs::read_dir(dir)?.next().is_some() {
        let problem = "not empty, and not a demo directory: name another directory with --dir";
        return Err(format!("{}: {problem}", dir.display()).into());
    }
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    fs::create_dir_all(dir)?;
    fs::write(&mark, "A demonstration of cinnabar: the next one removes this directory.\n")?;
    Ok(fs::canonicalize(dir)?)
}

/// Starts voters, relay and authority.
pub fn core(dir: &Path) -> Fixture {
    let mut cluster = Cluster::prepared(3, Directory::at(dir));
    let voters = cluster.names_of(true);
    cluster.prepare(RELAY, Some(&voters.iter().rev().map(String::as_str).collect::<Vec<_>>()));
    let [center, more @ ..] = SIBLINGS;
    let more = more.map(|id| format!("[[machine]]\nid = \"{id}\"\ndata_center = \"{center}\"\n"));
    let inventory = sites::inventory() + &more.concat();
    Fixture::renewing_with(cluster, &Setup { demo: true, inventory: &inventory, schema: None }, Fixture::keep_canaries)
}

impl World {
    /// Adds the data centers, and unseals the authority's keys for an hour.
    pub fn new(dir: PathBuf, core: Fixture) -> Self {
        let ids = [&SITES.map(|site| site.id)[..], &SIBLINGS[1..]].concat();
        let fixture = EdgeFixture::routed(core, &ids, sites::round_trip_us, &format!("{LONG_TIMEOUTS}pod_size = 32\n"));
        Self { dir, fixture, console: None }
    }

    /// Address for visitors of a data center.
    pub fn at(&self, id: &str) -> SocketAddr {
        self.fixture.edge(id).visitors
    }

    /// The console's address, once its process has printed it.
    pub fn console_address(&self) -> Option<String> {
        let printed: Value = serde_json::from_str(self.console.as_ref()?.output().lines().next()?).ok()?;
        printed["url"].as_str().map(str::to_owned)
    }

    /// Names and ids of all running processes.
    pub fn processes(&self) -> Vec<(String, u32)> {
        let cluster = &self.fixture.core.cluster;
        let nodes = cluster.names().into_iter().map(|name| (name.clone(), cluster.pid(&name)));
        let running = self.fixture.edges.iter().filter(|edge| edge.runs());
        let edges = running.flat_map(|edge| {
            let [node, terminator] = edge.pids();
            [(format!("{} edge", edge.id), node), (format!("{} terminator", edge.id), terminator)]
        });
        let fixture = &self.fixture.core;
        let authority = [("issuer".to_owned(), fixture.issuer_pid()), ("authority".to_owned(), fixture.pid())];
        let console = self.console.iter().map(|console| ("console".to_owned(), console.id()));
        nodes.chain(authority).chain(edges).chain(console).collect()
    }

    /// Writes the running processes and their addresses to the file.
    pub fn save(&self) -> Fallible<()> {
        let processes = self.processes();
        let processes =
            processes.iter().map(|(name, pid)| json!({ "name": name, "pid": pid, "started": started(*pid) }));
        let centers = SITES.iter().map(|site| {
            let edge = self.fixture.edge(site.id);
            json!({ "data_center": site.id, "city": site.city, "country": site.country, "folder": edge.dir,
                "visitors": edge.visitors, "store": edge.store, "signer": edge.signer })
        });
        let fixture = &self.fixture.core;
        let written = json!({
            "version": 2, "processes": processes.collect::<Vec<_>>(), "voters": fixture.cluster.voter_addresses(),
            "relay": fixture.cluster.node(RELAY).advertise, "authority": fixture.listen, "customers": fixture.customers,
            "data_centers": centers.collect::<Vec<_>>(), "console": self.console_address(), "token_file": self.fixture.token,
            "spare_certificate": fixture.directory.join("try.pem"), "spare_key": fixture.directory.join("try.key"),
        });
        // The console's address is a secret.
        Ok(file::write_synced(&self.dir.join(FILE), format!("{written:#}\n").as_bytes(), file::PRIVATE, true)?)
    }

    /// Creates contexts for the operator and the customer, and a file that sets them and the program's path in a shell.
    /// Other contexts are not touched.
    pub fn make_contexts(&self) -> Fallible<()> {
        let (fixture, home) = (&self.fixture.core, self.dir.join("home"));
        let (cluster, operator) = (&fixture.cluster, &fixture.operator);
        let nodes = cluster.names().into_iter().map(|name| cluster.node(&name).advertise);
        let nodes: Vec<String> =
            nodes.chain(self.fixture.edges.iter().map(|edge| edge.store)).map(|at| at.to_string()).collect();
        let ours = |args: &[&str]| run(Command::new(BINARY).args(args).env("CINNABAR_HOME", &home), COMMAND_MAX);
        let text = |path: &Path| path.display().to_string();
        let (ca, cert, key) = (text(&operator.ca), text(&operator.cert), text(&operator.key));
        let (authority, url) = (fixture.listen.to_string(), format!("https://{}", fixture.customers));
        let (web, token) = (text(&fixture.directory.join("web.pem")), text(&self.fixture.token));
        let system = ["--server", &nodes.join(","), "--authority", &authority];
        ours(&[&["context", "add", "operator"][..], &system, &["--ca", &ca, "--cert", &cert, "--key", &key]].concat())?;
        ours(&["context", "add", "shop", "--url", &url, "--ca", &web, "--token-file", &token])?;
        // This command stores the names of all nodes, so that they are known when nodes do not answer later.
        ours(&["status"])?;
        let program = PathBuf::from(&BINARY);
        let program = program.parent().ok_or("the program's path has no parent directory")?;
        let environment = format!(
            "# For a shell: the program, and contexts for the operator and the customer of this demonstration.\n\
             export PATH={}:\"$PATH\"\nexport CINNABAR_HOME={}\n\
             unset CINNABAR_SERVER CINNABAR_AUTHORITY CINNABAR_URL CINNABAR_CA CINNABAR_CERT CINNABAR_KEY\n",
            quoted(program),
            quoted(&home),
        );
        Ok(fs::write(self.dir.join("env"), environment)?)
    }

    /// Prints commands to try next; with `check` each one also runs after it is printed. The last one ends everything.
    pub fn hints(&self, visitor: &Visitor, check: bool) -> Fallible<()> {
        let environment = format!(". {}", quoted(&self.dir.join("env")));
        let policy = customer::POLICY;
        let mut lines = vec![
            format!("{environment}; cinnabar status"),
            "cinnabar status --profiles".to_owned(),
            "cinnabar machine list".to_owned(),
            "cinnabar cert list shop".to_owned(),
            format!("cinnabar policy check '{policy}'"),
            "cinnabar cert list shop --context shop".to_owned(),
            format!("cinnabar explain {} --edge-socket {}", customer::HOST, quoted(&self.fixture.edge("cdg").socket())),
        ];
        if installed("curl").is_some() {
            lines.push(visitor.shown(customer::HOST, self.at("nrt")));
        }
        if installed("redis-cli").is_some() {
            let socket = self.fixture.edge("nrt").dir.join("resp.sock");
            lines.push(format!("redis-cli -s {} GET sni/{}", quoted(&socket), customer::HOST));
        }
        lines.push(format!("cinnabar-demo down --dir {}", quoted(&self.dir)));
        for line in lines {
            say(format!("  {line}"))?;
            // A person types the first command first, which reads this file.
            let typed = format!("{environment}\n{line}");
            let typed = if line.starts_with(&environment) { &line } else { &typed };
            if check && run(Command::new("sh").args(["-c", typed]).current_dir("/"), COMMAND_MAX)?.is_empty() {
                return Err(format!("`{line}` prints nothing").into());
            }
        }
        Ok(())
    }

    /// Keeps the system running when this program ends.
    pub fn leave(self) {
        std::mem::forget(self);
    }
}

/// A path, quoted for a shell.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    if text.chars().all(plain) { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

/// Start time of a process; `None` after its end, even if its parent has not waited for it yet.
fn started(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name before these fields may contain any character, so the last parenthesis counts.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    (fields.first() != Some(&"Z")).then(|| fields.get(START_FIELD)?.parse().ok())?
}

/// Ends the processes that a directory's file lists; returns their number.
pub fn down(dir: &Path) -> Fallible<usize> {
    let path = dir.join(FILE);
    let text = fs::read(&path).map_err(|error| format!("no demonstration runs in {}: {error}", dir.display()))?;
    let written: Value = serde_json::from_slice(&text)?;
    let running = || {
        let all = written["processes"].as_array().into_iter().flatten();
        let known = all
            .filter_map(|process| Some((u32::try_from(process["pid"].as_u64()?).ok()?, process["started"].as_u64()?)));
        let running = known.filter(|(pid, since)| started(*pid) == Some(*since));
        running.filter_map(|(pid, _)| Pid::from_raw(i32::try_from(pid).ok()?)).collect::<Vec<_>>()
    };
    let signal = |signal| {
        for pid in running().into_iter().rev() {
            // The process may have ended a moment ago.
            let _ = kill_process(pid, signal);
        }
    };
    let count = running().len();
    signal(Signal::TERM);
    if poll(END_MAX, || running().is_empty().then_some(())).is_none() {
        signal(Signal::KILL);
        thread::sleep(Duration::from_millis(100));
    }
    fs::remove_file(&path)?;
    Ok(count)
}
