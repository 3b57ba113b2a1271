//! An operator's working directory, as in the walkthroughs of the documentation, with a whole system behind it.
//!
//! The harness starts the system and chooses the places of its files. The desk has these files under the names that the
//! pages use, and replaces the pages' addresses by those of this run. The harness handles `systemctl`, because it
//! started the processes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use super::page::Page;
use cinnabar_harness::authority::{Fixture, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::disk::Disk;
use cinnabar_harness::edge::EdgeFixture;
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{BINARY, Program, skipped};
use cinnabar_harness::sites;

/// Data centers: the one in the walkthroughs, another one that holds the same keys, one that must request signatures,
/// and one to be revoked.
const SITES: [&str; 4] = [WALKS, "ams", "cdg", SPARE];
/// The data center to be revoked, which has no visitors.
pub const SPARE: &str = "nrt";
/// Size of each voter's disk.
pub const DISK: &str = "1g";
/// The replica in the walkthroughs.
const RELAY: &str = "relay1";
/// The data center of the edge node in the walkthroughs.
const WALKS: &str = "fra";
/// Number of times that a block is repeated if the store had no leader.
const TRIES_MORE: usize = 2;
/// Time limit of a block of commands.
const BLOCK_MAX: Duration = Duration::from_secs(120);
/// File with a block's request to `systemctl`: a shell function writes it, and it is removed after the request is done.
const ASKED: &str = "systemctl.asked";

/// An operator's working directory and the system behind it.
pub struct Workstation {
    /// The system.
    pub fixture: EdgeFixture,
    /// The page whose commands are run.
    pub page: Page,
    /// The voters' disks; empty if nothing can be mounted.
    pub disks: Vec<Disk>,
    /// Words of the page, and their replacements in this run.
    words: Vec<(String, String)>,
    blocks: usize,
}

/// Moves a file or directory to its place on the desk. The harness still finds it at its old path.
fn adopt(from: &Path, to: &Path) {
    fs::create_dir_all(to.parent().expect("it lies in the desk")).unwrap();
    fs::rename(from, to).unwrap();
    symlink(to, from).unwrap();
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}

impl Workstation {
    /// Starts voters, a relay, an authority and data centers.
    pub fn new() -> Self {
        let mut cluster = Cluster::prepared(3, Directory::new());
        let voters = cluster.names_of(true);
        let disks = voters.iter().map(|voter| Disk::mount(&cluster.node(voter).data, DISK));
        let disks = disks.collect::<Result<_, _>>().inspect_err(|why| skipped(why)).unwrap_or_default();
        cluster.start_all();
        cluster.init();
        cluster.add_replica(RELAY, &["voter2", "voter3", "voter1"]);
        let desk = cluster.directory().path().to_owned();
        let fixture = Setup { demo: true, inventory: &sites::inventory(), schema: None };
        let mut fixture = Fixture::prepared_with(cluster, &fixture);
        adopt(&fixture.directory.join("data"), &desk.join("authority"));
        for file in
            ["authority.toml", "issuer.toml", "inventory.toml", "schema.toml", "passphrase", "web.pem", "web.key"]
        {
            adopt(&fixture.directory.join(file), &desk.join(file));
        }
        fixture.cluster.credentials("operator", "alice");
        for name in ["operator-alice", "authority-authority", "replica-relay1"].into_iter().chain([
            "voter-voter1",
            "voter-voter2",
            "voter-voter3",
        ]) {
            let (_, plain) = name.split_once('-').expect("a role and a name");
            for ending in ["pem", "key"] {
                let file = |name| desk.join("certs").join(name).with_extension(ending);
                adopt(&file(name), &file(plain));
            }
        }
        fs::create_dir(desk.join("data")).unwrap();
        for node in fixture.cluster.names() {
            symlink(&fixture.cluster.node(&node).data, desk.join("data").join(&node)).unwrap();
        }
        fixture.start();
        let fixture = EdgeFixture::over(fixture, &SITES, sites::round_trip_us);
        let words = words(&fixture.core);
        let mut desk = Self { fixture, page: Page::read(), disks, words, blocks: 0 };
        desk.place_edge();
        desk
    }

    /// Moves the files of the walkthroughs' edge node to the places that its configuration names.
    fn place_edge(&mut self) {
        self.fixture.edge_mut(WALKS).stop_node();
        let (original, data) = (self.fixture.edge(WALKS).dir.clone(), self.place("data/fra-1"));
        adopt(&original.join("data"), &data);
        let config = self.place("edge.toml");
        adopt(&original.join("edge.toml"), &config);
        let mut text = fs::read_to_string(&config).unwrap();
        for (from, to) in [("ca.pem", "ca.pem"), ("machine.pem", "tls.crt"), ("machine.key", "tls.key")] {
            adopt(&original.join(from), &data.join(to));
            text = text.replace(&shown(&original.join(from)), &shown(&data.join(to)));
        }
        fs::write(&config, text.replace(&shown(&original.join("data")), &shown(&data))).unwrap();
        self.fixture.edge_mut(WALKS).launch_node();
        self.fixture.edge(WALKS).await_ready();
    }

    /// A path on the desk.
    pub fn place(&self, name: &str) -> PathBuf {
        self.fixture.core.cluster.place(name)
    }

    /// Sets the replacement for a word of the page in this run.
    pub fn name(&mut self, word: &str, meaning: &str) {
        self.words.push((word.to_owned(), meaning.to_owned()));
    }

    /// Runs a block of the page as it is printed. It must succeed, and print the output that the page shows; returns
    /// all its output.
    pub fn run(&mut self, section: &str, number: usize) -> String {
        let block = self.page.block(section, number);
        let mut text = format!("{}\n{}", self.page.environment(), block.script);
        for (word, meaning) in &self.words {
            text = text.replace(word.as_str(), meaning);
        }
        let script = format!(
            "set -euo pipefail\ncd '{}'\nexport PATH='{}':\"$PATH\" XDG_CONFIG_HOME=\"$PWD\"\n\
             systemctl() {{ echo \"$@\" > {ASKED}.new; mv {ASKED}.new {ASKED}; while [ -e {ASKED} ]; do sleep 0.02; done; }}\n\
             {text}",
            self.place("").display(),
            Path::new(&BINARY).parent().expect("it lies in a directory").display(),
        );
        let (mut ended, mut output) = self.give(section, number, &script);
        // The store may have no leader for a moment. It reports this, and an operator then repeats the command.
        for _ in 0..TRIES_MORE {
            if ended.success() || !output.contains("error[unavailable]") {
                break;
            }
            (ended, output) = self.give(section, number, &script);
        }
        assert!(ended.success(), "{section}, block {number}: {ended}\n{text}\n{output}");
        for part in block.parts() {
            assert!(output.contains(part), "{section}, block {number}: no {part:?} in\n{output}");
        }
        output
    }

    fn give(&mut self, section: &str, number: usize, script: &str) -> (ExitStatus, String) {
        self.blocks += 1;
        let log = self.place(&format!("block{}.log", self.blocks));
        let mut shell = Program::other(Path::new("bash"), ["-c", script], log).start();
        let asked = self.place(ASKED);
        let ended = eventually(BLOCK_MAX, &format!("{section}, block {number}"), || {
            if let Ok(order) = fs::read_to_string(&asked) {
                self.service(&order);
                fs::remove_file(&asked).unwrap();
            }
            shell.ended()
        });
        (ended, shell.output())
    }

    /// Does the work of `systemctl VERB NAME..` for the processes of the system.
    fn service(&mut self, order: &str) {
        let mut words = order.split_whitespace();
        let verb = words.next().unwrap_or_default();
        for name in words {
            if matches!(verb, "stop" | "restart") {
                self.stop(name);
            }
            if matches!(verb, "start" | "restart") {
                self.launch(name);
            }
            assert!(matches!(verb, "stop" | "start" | "restart" | "reload"), "systemctl {order}");
            if verb == "reload" {
                assert_eq!(name, "authority", "what is read again by other processes needs no signal");
                self.fixture.core.reload();
            }
        }
    }

    fn stop(&mut self, name: &str) {
        match name.strip_suffix("-1") {
            Some(edge) => self.fixture.edge_mut(edge).stop_node(),
            None if name == "authority" => drop(self.fixture.core.stop()),
            // The harness stops and starts the issuer with the authority.
            None if name == "issuer" => {}
            None if self.fixture.core.cluster.runs(name) => drop(self.fixture.core.cluster.stop(name)),
            // Its machine no longer exists.
            None => {}
        }
    }

    fn launch(&mut self, name: &str) {
        let cluster = &mut self.fixture.core.cluster;
        // The harness still lists a process that ended by itself.
        if cluster.names().iter().any(|node| node == name) && cluster.runs(name) {
            assert!(cluster.child(name).ended().is_some(), "{name} runs");
            cluster.kill_9(name);
        }
        match name.strip_suffix("-1") {
            Some(edge) => self.fixture.edge_mut(edge).launch_node(),
            None if name == "authority" => self.fixture.core.start(),
            None if name == "issuer" => {}
            None => self.fixture.core.cluster.launch(name),
        }
    }
}

/// Addresses on the pages, and their replacements in this run.
fn words(fixture: &Fixture) -> Vec<(String, String)> {
    let nodes = [("voter1", 7410), ("voter2", 7420), ("voter3", 7430), (RELAY, 7450)];
    let nodes = nodes.map(|(name, port)| (port, fixture.cluster.node(name).advertise));
    let all = nodes.into_iter().chain([(7500, fixture.listen), (7443, fixture.customers)]);
    all.map(|(port, at)| (format!("127.0.0.1:{port}"), at.to_string())).collect()
}
