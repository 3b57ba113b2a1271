//! A cluster of production code on simulated hosts: voters, relays and copies, started as their commands start them.
//!
//! Flow: [`System::start`] runs `kv::process` on a host; [`System::look`] reads the node's state directly, not over the
//! network; [`System::ended`] records processes that ended themselves, and a supervisor restarts them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cinnabar_harness::load::LocalCopy;
use cinnabar_harness::random::Random;
use cinnabar_kv::config::{LogConfig, RaftConfig, ReplicaConfig, VoterConfig};
use cinnabar_kv::node::Node;
use cinnabar_kv::process::{EmbeddedReplica, run_voter};
use cinnabar_kv::raft::{Voter, stored_membership};
use cinnabar_kv::state::Point;
use cinnabar_runtime::config::{Bytes, DurationMs};
use cinnabar_runtime::disk::Disk;
use cinnabar_runtime::{NodeName, Role, TlsFiles};

use super::certificates::{CLUSTER, Certificates};
use super::host::{Crash, Hosts};
use super::input::{BLOBS, Config, TABLES};
use super::invariants::{NodeView, ResourceUse, VoterSeen};
use super::liar::lie;
use super::network::{HostId, Network, ip};
use super::planted::Defect;
use super::trace::Trace;

/// Port of every node.
const PORT: u16 = 7_000;
/// Pause before a supervisor restarts a process that ended itself.
const RESTART_MS: u64 = 500;

/// State of a process: the node while it runs, and the reason of its end.
#[derive(Default)]
struct Process {
    node: Option<Arc<Node>>,
    refused: Option<String>,
}

fn lock(process: &Mutex<Process>) -> MutexGuard<'_, Process> {
    process.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Member {
    name: String,
    role: Role,
    tls: TlsFiles,
    upstreams: Vec<String>,
    /// Its tier as a relay, or 0; none if its upstreams are pinned.
    tier: Option<u32>,
    keep_namespaces: Option<Vec<NodeName>>,
    process: Arc<Mutex<Process>>,
    copy: LocalCopy,
    /// Time of the next start, in milliseconds of simulated time.
    restart_ms: Option<u64>,
}

/// The cluster.
pub struct System {
    /// Its machines.
    pub hosts: Hosts,
    /// The network between the hosts.
    pub network: Network,
    /// Certificates of all hosts.
    pub certificates: Certificates,
    /// The record of the run.
    pub trace: Trace,
    members: Vec<Member>,
    keep_bytes: u64,
    cache_host: Option<HostId>,
}

impl Drop for System {
    /// Ends the processes while their disks are still the simulated ones: otherwise the last writes of production code
    /// would reach the disk of the real machine.
    fn drop(&mut self) {
        for host in self.hosts.all().filter(|host| self.hosts.is_up(*host)).collect::<Vec<_>>() {
            let process = self.members.get_mut(host).map(|member| std::mem::take(&mut member.process));
            self.hosts.crash(host, Crash::Killed, process);
        }
    }
}

/// Address of a host's node, for other hosts.
pub fn address(host: HostId) -> String {
    format!("{}:{PORT}", ip(host))
}

/// Names of the members in the last committed membership, according to this state.
fn named(point: &Point) -> Vec<String> {
    let stored = stored_membership(point).expect("a membership that was applied can be read");
    stored.membership().nodes().map(|(_, node)| node.name.clone()).collect()
}

/// Upstreams of a replica on this host, in the order of preference.
pub fn upstreams(config: &Config, host: HostId) -> Vec<String> {
    // Includes voters that may join later: the first ones may all leave.
    let voters = 0..config.all_voters();
    let relays = config.all_voters()..config.all_voters() + config.relays;
    let mut upstreams: Vec<HostId> = if relays.contains(&host) { Vec::new() } else { relays.collect() };
    upstreams.extend(voters);
    // The preferred upstream differs from host to host.
    let first = host % upstreams.len().min(config.relays.max(1));
    upstreams.swap(0, first);
    let liars = config.nodes()..config.nodes() + config.liars;
    liars.chain(upstreams).map(address).collect()
}

impl System {
    /// Creates machines and certificates; no process runs yet.
    ///
    /// # Errors
    /// If a certificate cannot be made.
    pub fn new(config: &Config, seed: u64, trace: Trace, planted: Option<Defect>) -> anyhow::Result<Self> {
        let mut random = Random::from_seed(seed);
        let names = config.names();
        let latency = (Duration::from_millis(config.latency_ms.0), Duration::from_millis(config.latency_ms.1));
        let network = Network::new(names.len(), latency, Random::from_seed(random.bits()));
        let hosts = Hosts::new(&names, &network, random, planted);
        let certificates = Certificates::new()?;
        let member = |(host, name): (HostId, &String)| {
            let role = if host < config.all_voters() { Role::Voter } else { Role::Replica };
            let number = u32::try_from(host)?;
            let tier = (host + 1).checked_sub(config.all_voters()).filter(|tier| *tier <= config.relays).unwrap_or(0);
            Ok(Member {
                name: name.clone(),
                role,
                tls: certificates.issue(role, name)?,
                upstreams: if role == Role::Voter { Vec::new() } else { upstreams(config, host) },
                tier: config.discovery.then_some(u32::try_from(tier)?),
                keep_namespaces: config
                    .is_partial(host)
                    .then(|| TABLES.parse::<NodeName>())
                    .transpose()?
                    .map(|name| vec![name]),
                process: Arc::default(),
                copy: LocalCopy::new(PathBuf::new(), number),
                restart_ms: None,
            })
        };
        let members: anyhow::Result<_> = names.iter().enumerate().take(config.nodes()).map(member).collect();
        let members = members?;
        Ok(Self {
            hosts,
            network,
            certificates,
            trace,
            members,
            keep_bytes: config.keep_bytes,
            cache_host: config.cache_host(),
        })
    }

    /// Starts the relays that lie.
    ///
    /// # Errors
    /// If a certificate cannot be made.
    pub fn start_liars(&mut self, config: &Config, random: &mut Random) -> anyhow::Result<()> {
        for host in config.nodes()..config.nodes() + config.liars {
            let env = self.hosts.env(host).clone();
            let tls = self.certificates.tls(Role::Replica, &format!("liar{host}"), env.clock.clone())?;
            let (voter, lies) = (address(random.below(config.voters)), Random::from_seed(random.bits()));
            self.hosts.start(host, lie(env, tls, PORT, voter, lies));
        }
        Ok(())
    }

    /// The name of a host.
    pub fn name(&self, host: HostId) -> &str {
        self.members.get(host).map_or("clients", |member| &member.name)
    }

    /// The copy on a host, for histories.
    pub fn copy(&self, host: HostId) -> &LocalCopy {
        &self.members[host].copy
    }

    /// All hosts that run a node.
    pub fn nodes(&self) -> std::ops::Range<HostId> {
        0..self.members.len()
    }

    fn voter_config(&self, host: HostId) -> VoterConfig {
        let member = &self.members[host];
        VoterConfig {
            cluster: CLUSTER.parse().expect("it is a name"),
            name: None,
            listen: ([0, 0, 0, 0], PORT).into(),
            advertise: Some(address(host)),
            data_dir: "/data".into(),
            socket: None,
            resp_socket: None,
            sockets: Default::default(),
            callers: Default::default(),
            resp_listen: None,
            resp_listen_user: None,
            resp_tracked_keys_max: 0,
            fresh_within: DurationMs(30_000),
            ready_needs_fresh: false,
            admin_listen: None,
            metrics_listen: None,
            terminator_admin: None,
            sync_admin: None,
            tls: member.tls.clone(),
            renew_from: Vec::new(),
            attributes: Vec::new(),
            log: LogConfig::default(),
            cache_bytes: Bytes(1 << 20),
            log_keep_bytes: Bytes(self.keep_bytes),
            scrub_bytes_per_second: Bytes(1024),
            raft: RaftConfig::default(),
            prometheus: None,
        }
    }

    fn replica_config(&self, host: HostId) -> ReplicaConfig {
        let (voter, member) = (self.voter_config(host), &self.members[host]);
        ReplicaConfig {
            cluster: voter.cluster,
            name: voter.name,
            listen: voter.listen,
            advertise: voter.advertise,
            data_dir: voter.data_dir,
            socket: None,
            resp_socket: None,
            sockets: Default::default(),
            callers: Default::default(),
            resp_listen: None,
            resp_listen_user: None,
            resp_tracked_keys_max: 0,
            fresh_within: DurationMs(30_000),
            ready_needs_fresh: false,
            admin_listen: None,
            metrics_listen: None,
            terminator_admin: None,
            sync_admin: None,
            tls: voter.tls,
            renew_from: Vec::new(),
            attributes: Vec::new(),
            log: voter.log,
            cache_bytes: voter.cache_bytes,
            log_keep_bytes: voter.log_keep_bytes,
            scrub_bytes_per_second: voter.scrub_bytes_per_second,
            upstreams: member.upstreams.clone(),
            pin_upstreams: member.tier.is_none(),
            relay_tier: member.tier.unwrap_or(0),
            relay_fan_out: 2,
            follow_store: None,
            in_memory: false,
            keep_namespaces: member.keep_namespaces.clone(),
            cache_namespaces: BLOBS.parse::<NodeName>().into_iter().filter(|_| self.cache_host == Some(host)).collect(),
            value_cache_bytes: Bytes(8 * 1024),
        }
    }

    /// Starts a host's process.
    pub fn start(&mut self, host: HostId) {
        self.trace.note(format_args!("{} starts", self.name(host)));
        self.members[host].restart_ms = None;
        self.members[host].copy.begin_life();
        let process = Arc::<Mutex<Process>>::default();
        self.members[host].process = process.clone();
        let (env, seen) = (self.hosts.env(host).clone(), process.clone());
        if self.members[host].role == Role::Voter {
            let config = self.voter_config(host);
            self.hosts.start(host, async move {
                let show = move |node: &Arc<Node>| {
                    lock(&seen).node = Some(node.clone());
                    Ok(())
                };
                let ended = run_voter(env, config, "simulated", show).await;
                lock(&process).refused = Some(ended.err().map_or("it ended".to_owned(), |error| error.message));
            });
            return;
        }
        let config = self.replica_config(host);
        self.hosts.start(host, async move {
            let running = async {
                let replica = EmbeddedReplica::start(env, &config, "simulated", None, |_| {}).await?;
                lock(&seen).node = Some(replica.node().clone());
                replica.run().await
            };
            lock(&process).refused = Some(running.await.err().map_or("it ended".to_owned(), |error| error.message));
        });
    }

    /// Ends a host's process, and schedules its restart after this time, or after that of an earlier crash if that is
    /// later. False if the host was already down in the same way: a power cut also affects a host whose process was
    /// killed.
    pub fn crash(&mut self, host: HostId, how: Crash, down_ms: u64) -> bool {
        let is_up = self.hosts.is_up(host);
        if !is_up && (how == Crash::Killed || self.hosts.disk(host).is_dark()) {
            return false;
        }
        self.trace.note(format_args!("{} is down: {how:?}", self.name(host)));
        let restart_ms = self.now_ms() + down_ms;
        let member = &mut self.members[host];
        member.restart_ms = member.restart_ms.max(Some(restart_ms));
        let process = std::mem::take(&mut member.process);
        self.hosts.crash(host, how, process);
        true
    }

    /// Ends a host's process for good.
    pub fn retire(&mut self, host: HostId) {
        self.crash(host, Crash::Killed, 0);
        self.members[host].restart_ms = None;
    }

    /// Milliseconds of simulated time.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.hosts.now().as_millis()).expect("runs are short")
    }

    /// Starts the hosts that are due.
    pub fn restart_due(&mut self) {
        let now_ms = self.now_ms();
        for host in self.nodes() {
            if self.members[host].restart_ms.is_some_and(|at| at <= now_ms) {
                self.start(host);
            }
        }
    }

    /// Crashes processes that ended themselves, so that they start again; returns each host with the reason.
    pub fn ended(&mut self, exits: Vec<(HostId, i32)>) -> Vec<(HostId, String)> {
        let mut ended: Vec<(HostId, String)> =
            exits.into_iter().map(|(host, code)| (host, format!("exit code {code}"))).collect();
        for host in self.nodes() {
            ended.extend(lock(&self.members[host].process).refused.clone().map(|why| (host, why)));
        }
        let mut seen = BTreeSet::new();
        ended.retain(|(host, _)| seen.insert(*host));
        for (host, why) in &ended {
            self.trace.note(format_args!("{} ended itself: {why}", self.name(*host)));
            self.crash(*host, Crash::Killed, RESTART_MS);
        }
        ended
    }

    /// The node of a host, while it runs.
    pub fn node(&self, host: HostId) -> Option<Arc<Node>> {
        lock(&self.members[host].process).node.clone()
    }

    /// Current state of every node.
    pub fn look(&self) -> Vec<NodeView> {
        let look = |host| self.look_at(host, self.name(host), self.copy(host).now(), &*self.node(host)?);
        self.nodes().filter_map(look).collect()
    }

    /// Current state of a host's node; `life` is the number of the process's start.
    pub fn look_at(&self, host: HostId, name: &str, life: u32, node: &Node) -> Option<NodeView> {
        self.hosts.on(host, || {
            let core = node.core()?;
            let point = core.local.point();
            Some(NodeView {
                host,
                name: name.to_owned(),
                life,
                last: core.log.last(),
                purged: core.log.purged().index,
                is_held: core.log.is_held(self.hosts.env(host).clock.now()),
                is_serving: core.local.check_serving().is_ok(),
                voter: core.voter.as_ref().map(|voter| voter_seen(voter, named(&point))),
                point,
                selection: core.local.state().selection().clone(),
                kept: None,
            })
        })
    }

    /// Adds each node's use of memory and disk.
    pub fn measure(&self, seen: &mut [NodeView]) {
        for node in seen {
            node.kept = self.hosts.on(node.host, || self.kept_by(node.host));
        }
    }

    fn kept_by(&self, host: HostId) -> Option<ResourceUse> {
        let node = self.node(host)?;
        let core = node.core()?;
        let (disk, now) = (self.hosts.disk(host), self.hosts.env(host).clock.now());
        let mut snapshots = disk.list(Path::new("/data/snapshots")).unwrap_or_default();
        // A file with a selection has its caller's name after a dash, and its own limit.
        snapshots.retain(|name| !name.to_string_lossy().contains('-'));
        Some(ResourceUse {
            change_bytes: core.local.changes().bytes(),
            frame_bytes: core.feed.ring_bytes(),
            downstreams: core.feed.downstreams(),
            snapshots: snapshots.iter().filter(|name| name.to_string_lossy().ends_with(".snap")).count(),
            purgeable: core.log.purgeable(self.keep_bytes, now),
            free: disk.free(),
        })
    }
}

/// A voter's view of the cluster; `members` are those of its applied state.
fn voter_seen(voter: &Voter, members: Vec<String>) -> VoterSeen {
    let metrics = voter.metrics();
    let membership = metrics.membership_config.membership();
    let is_leader = metrics.state.is_leader();
    VoterSeen {
        id: voter.id(),
        term: metrics.current_term,
        is_leader,
        leads: is_leader && voter.leads(),
        knows_leader: metrics.current_leader.filter(|leader| membership.get_node(leader).is_some()),
        voters: membership.voter_ids().filter_map(|id| Some(membership.get_node(&id)?.name.clone())).collect(),
        members,
    }
}
