//! Three voters and a replica as real processes, with their directories on one disk.
//!
//! Invariant: no power cut makes a voter's term decrease, gives a term two leaders, or makes the replica's newest
//! checkpoint on disk older.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_harness::cluster::Cluster as Processes;
use cinnabar_harness::ports::Directory;
use cinnabar_kv_api::proto::{GetRequest, ScanRequest, StatusResponse};
use cinnabar_kv_api::{Client, SignedCheckpoint};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::ledger::{PREFIX, Slot};
use crate::{Rng, Step, problem};

/// Number of voters.
pub const VOTERS: usize = 3;
/// The replica's name.
const REPLICA: &str = "replica";
/// Settings for short elections: every cut is followed by one.
const ELECTIONS: [(&str, &str); 3] = [
    ("CINNABAR_RAFT__HEARTBEAT", "60ms"),
    ("CINNABAR_RAFT__ELECTION_MIN", "250ms"),
    ("CINNABAR_RAFT__ELECTION_MAX", "500ms"),
];
/// Time limit of one question.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
/// Number of log lines that are printed when a process ended too early.
const TAIL_LINES: usize = 12;

/// One process.
pub struct Node {
    /// Its name.
    pub name: String,
    role: &'static str,
    /// Size of its log file after the newest cut, in bytes.
    log_seen: u64,
    client: Client,
    term: u64,
    first_log_index: u64,
}

/// All processes.
pub struct Cluster {
    /// The voters, then the replica.
    pub nodes: Vec<Node>,
    processes: Processes,
    disk: PathBuf,
    leaders: BTreeMap<u64, String>,
    /// Number of times that a voter purged its log.
    pub purges: u64,
    /// The replica's checkpoints: the last one seen, and the one before it, which is certainly synced.
    checkpoints: [(u64, u64); 2],
    /// Maximum wait for a leader and for equal states.
    pub timeout: Duration,
}

impl Cluster {
    /// Writes certificates and configuration into `dir`; the data will be on `disk`. `preload` is a library that
    /// disables the sync calls, for the control.
    pub fn new(preload: Option<&Path>, dir: &Path, disk: &Path) -> Self {
        let mut processes = Processes::prepared(VOTERS, Directory::within(dir).kept());
        let voters = processes.names_of(true);
        processes.prepare(REPLICA, Some(&voters.iter().map(String::as_str).collect::<Vec<_>>()));
        for name in processes.names() {
            processes.set_env(&name, "CINNABAR_DATA_DIR", &disk.join(&name).display().to_string());
            if let Some(library) = preload {
                processes.set_env(&name, "LD_PRELOAD", &library.display().to_string());
            }
        }
        for name in &voters {
            for (variable, value) in ELECTIONS {
                processes.set_env(name, variable, value);
            }
        }
        let nodes = voters.iter().map(|name| (name.as_str(), "voter")).chain([(REPLICA, "replica")]);
        let node = |(name, role): (&str, _)| Node {
            name: name.to_owned(),
            role,
            log_seen: 0,
            client: processes.client_of(&[name], REQUEST_TIMEOUT),
            term: 0,
            first_log_index: 1,
        };
        let nodes = nodes.map(node).collect();
        let (leaders, checkpoints, timeout) = (BTreeMap::new(), [(0, 0); 2], Duration::from_secs(60));
        Self { nodes, processes, disk: disk.to_owned(), leaders, purges: 0, checkpoints, timeout }
    }

    /// Makes the voters one cluster.
    pub fn init(&self) {
        self.processes.init();
    }

    /// A client of all voters.
    pub fn client(&self, deadline: Duration) -> Client {
        let voters = self.processes.names_of(true);
        self.processes.client_of(&voters.iter().map(String::as_str).collect::<Vec<_>>(), deadline)
    }

    /// Starts a process.
    pub fn start(&mut self, n: usize, keep: &str) {
        let name = &self.nodes[n].name;
        self.processes.set_env(name, "CINNABAR_LOG_KEEP_BYTES", keep);
        self.processes.launch(name);
    }

    /// Starts all processes in random order.
    pub fn start_all(&mut self, keep: &str, rng: &mut Rng) {
        let first = rng.below(self.nodes.len() as u64) as usize;
        let count = self.nodes.len();
        (0..count).map(|n| (first + n) % count).for_each(|n| self.start(n, keep));
    }

    /// Kills a process.
    pub fn kill(&mut self, n: usize) {
        if self.processes.runs(&self.nodes[n].name) {
            self.processes.kill_9(&self.nodes[n].name);
        }
    }

    /// Kills all processes.
    pub fn kill_all(&mut self) {
        self.signal(Signal::KILL);
        (0..self.nodes.len()).for_each(|n| self.kill(n));
    }

    /// Pauses all processes.
    pub fn freeze(&mut self) {
        self.signal(Signal::STOP);
    }

    fn signal(&mut self, signal: Signal) {
        for node in &self.nodes {
            if self.processes.runs(&node.name) {
                self.processes.child(&node.name).signal(signal);
            }
        }
    }

    /// New lines in a node's log since the last [`Cluster::mark_logs`].
    pub fn news(&self, n: usize) -> String {
        let read = || -> std::io::Result<Vec<u8>> {
            let mut file = fs::File::open(self.processes.log(&self.nodes[n].name))?;
            file.seek(SeekFrom::Start(self.nodes[n].log_seen))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
    }

    /// Sets the start of the new lines in all logs.
    pub fn mark_logs(&mut self) {
        for node in &mut self.nodes {
            node.log_seen = fs::metadata(self.processes.log(&node.name)).map_or(0, |found| found.len());
        }
    }

    /// Checks that every started process still runs.
    pub fn check_running(&mut self) -> Step<()> {
        for n in 0..self.nodes.len() {
            let name = &self.nodes[n].name;
            if self.processes.runs(name)
                && let Some(status) = self.processes.child(name).ended()
            {
                let news = self.news(n);
                let lines: Vec<&str> = news.lines().collect();
                let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n    ");
                return Err(problem(format!("{} ended ({status}):\n    {tail}", self.nodes[n].name)));
            }
        }
        Ok(())
    }

    /// Requests the status of every running node.
    pub async fn statuses(&mut self) -> Step<Vec<Option<StatusResponse>>> {
        let running = self.nodes.iter().map(|node| self.processes.runs(&node.name).then(|| node.client.clone()));
        let running: Vec<_> = running.collect();
        let asked = running.into_iter().map(|client| async move {
            match client {
                Some(client) => client.status().await.ok(),
                None => None,
            }
        });
        let answers = futures::future::join_all(asked).await;
        for (node, status) in self.nodes.iter_mut().zip(&answers) {
            // The term is unknown until the node's Raft core has reported.
            let Some(status) = status.as_ref().filter(|status| node.role == "voter" && status.term > 0) else {
                continue;
            };
            if status.term < node.term {
                return Err(problem(format!("{}: term {} after it was {}", node.name, status.term, node.term)));
            }
            node.term = status.term;
            self.purges += u64::from(status.first_log_index > node.first_log_index);
            node.first_log_index = node.first_log_index.max(status.first_log_index);
            if status.role == "leader" {
                let leader = self.leaders.entry(status.term).or_insert_with(|| status.node.clone());
                if *leader != status.node {
                    return Err(problem(format!("term {} has two leaders: {leader}, {}", status.term, status.node)));
                }
            }
        }
        Ok(answers)
    }

    /// Number of terms in which a leader was seen.
    pub fn terms(&self) -> usize {
        self.leaders.len()
    }

    /// The current leader, with its status.
    pub async fn leader(&mut self) -> Step<Option<(usize, StatusResponse)>> {
        let statuses = self.statuses().await?;
        let leading = |(n, status): (usize, Option<StatusResponse>)| Some((n, status?));
        let leading =
            statuses.into_iter().enumerate().filter_map(leading).filter(|(_, status)| status.role == "leader");
        Ok(leading.max_by_key(|(_, status)| status.term))
    }

    /// Waits until a leader answers a linearizable read; returns the index that it had applied.
    pub async fn await_leader(&mut self) -> Step<u64> {
        let begun = Instant::now();
        loop {
            self.check_running()?;
            if let Some((n, _)) = self.leader().await? {
                let read = GetRequest { linearizable: true, ..Client::get_request(format!("{PREFIX}leader")) };
                if let Ok(answer) = self.nodes[n].client.get(read).await {
                    return Ok(answer.stamp.unwrap_or_default().applied_index);
                }
            }
            if begun.elapsed() > self.timeout {
                return Err(problem(format!("no leader within {:?}", self.timeout)));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until every node has applied the same entries; their states must then be equal.
    pub async fn await_equal(&mut self) -> Step<u64> {
        let begun = Instant::now();
        loop {
            self.check_running()?;
            let statuses: Vec<StatusResponse> = self.statuses().await?.into_iter().flatten().collect();
            if let Some(wrong) = statuses.iter().find(|status| status.health == "damaged") {
                return Err(problem(format!("{}: its state is not the signed one", wrong.node)));
            }
            let mut seen: BTreeMap<u64, &StatusResponse> = BTreeMap::new();
            for status in &statuses {
                let other = seen.entry(status.applied_index).or_insert(status);
                if (&other.state_hash, &other.chain_head) != (&status.state_hash, &status.chain_head) {
                    let at = status.applied_index;
                    return Err(problem(format!("{} and {} differ at entry {at}", other.node, status.node)));
                }
            }
            if statuses.len() == self.nodes.len() && seen.len() == 1 {
                return Ok(statuses[0].applied_index);
            }
            if begun.elapsed() > self.timeout {
                let at: Vec<_> =
                    statuses.iter().map(|s| format!("{} {} {}", s.node, s.health, s.applied_index)).collect();
                return Err(problem(format!("not equal within {:?}: {}", self.timeout, at.join(", "))));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// All records under [`PREFIX`] in one node's copy.
    pub async fn scan(&self, n: usize, at_least: u64) -> Step<BTreeMap<String, Slot>> {
        let node = &self.nodes[n];
        let mut request = ScanRequest { prefix: PREFIX.into(), at_least, wait_ms: 30_000, ..ScanRequest::default() };
        let client = self.processes.client_of(&[&node.name], self.timeout);
        let mut found = BTreeMap::new();
        loop {
            let page = client.scan(request.clone()).await;
            let page = page.map_err(|error| problem(format!("{}: scan: {error}", node.name)))?;
            for record in page.records {
                let key = String::from_utf8_lossy(&record.key).into_owned();
                found.insert(key, Slot::of(&record.value, record.mod_index));
            }
            if page.next_token.is_empty() {
                return Ok(found);
            }
            request.token = page.next_token;
        }
    }

    /// Reads the replica's newest checkpoint on disk. A checkpoint that was replaced by another one was synced before.
    pub fn note_checkpoint(&mut self) -> Step<()> {
        let Some(found) = self.checkpoint()? else { return Ok(()) };
        if found > self.checkpoints[0] {
            self.checkpoints = [found, self.checkpoints[0]];
        }
        Ok(())
    }

    /// After a cut: the newest checkpoint must not be older than the newest one that was certainly synced.
    pub fn check_checkpoint(&mut self) -> Step<()> {
        let (found, least) = (self.checkpoint()?.unwrap_or_default(), self.checkpoints[1]);
        if found < least {
            return Err(problem(format!("the replica's checkpoint went back from {least:?} to {found:?}")));
        }
        self.checkpoints = [found, found];
        Ok(())
    }

    fn checkpoint(&self) -> Step<Option<(u64, u64)>> {
        let file = self.disk.join(REPLICA).join("checkpoint");
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(problem(format!("{}: {error}", file.display()))),
        };
        let signed = SignedCheckpoint::decode(&bytes).map_err(problem)?;
        let checkpoint = signed.decode_body().map_err(problem)?;
        Ok(Some((checkpoint.index, checkpoint.unix_ms)))
    }
}
