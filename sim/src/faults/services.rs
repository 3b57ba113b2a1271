//! The two authorities and the edge nodes of a history, on hosts next to the store's, started as their commands start
//! them.
//!
//! Flow: [`Authority::all`] creates the keys; [`Services::begin`] starts the authorities and enrols a machine for each
//! edge node. Then customers, operators, services of the machines and thieves send the requests of [`steps`]
//! ([`callers`]). [`Services::look`] returns the current state of all of them, [`Services::close`] collects the data
//! that the invariants need at the end.

mod attack;
pub mod authority;
mod callers;
mod edge;
pub mod ledger;
pub mod moment;
pub mod places;
mod process;
mod records;
mod rest;
pub mod steps;
mod thief;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context;
use cinnabar_authority::audit::read_merged;
use cinnabar_authority_api::records::State;
use cinnabar_authority_api::verify::AnyContent;
use cinnabar_authority_api::{Kind, RecordKey, Verifier};
use cinnabar_harness::random::Random;
use tempfile::TempDir;

use self::authority::Authority;
use self::callers::Callers;
use self::edge::Edge;
use self::ledger::Stored;
use self::moment::{AuditEntry, Closing, Follower, Moment};
use self::places::{POLICIES, Topology, ZONE, hostname};
use self::records::Records;
use self::steps::{Action, NAMES};
use self::thief::Loot;
use super::certificates::CLUSTER;
use super::host::Crash;
use super::input::Config;
use super::invariants::NodeView;
use super::network::HostId;
use super::system::System;

/// Pause before a supervisor restarts a process that ended itself.
const RESTART_MS: u64 = 500;

/// The authority's keys and directory, and the machines' places, before any process runs.
pub struct Prepared {
    directory: TempDir,
    places: Arc<Topology>,
    authorities: Vec<Authority>,
}

/// The authority, the edge nodes, and their callers.
pub struct Services {
    _directory: TempDir,
    places: Arc<Topology>,
    authorities: Vec<Authority>,
    edges: Vec<Edge>,
    callers: Callers,
    records: Records,
    loot: Loot,
    /// The generations of the system's keys, as the authority had them at the last look.
    generations: BTreeMap<u32, State>,
}

/// Creates the authority's keys, if the history has an authority. Processes that start later trust its CA.
///
/// # Errors
/// If they cannot be made.
pub fn prepare(system: &System, config: &Config) -> anyhow::Result<Option<Prepared>> {
    if config.edges == 0 {
        return Ok(None);
    }
    let directory = tempfile::tempdir()?;
    let places = Arc::new(Topology::new(config.edges, &CLUSTER.parse()?)?);
    let authorities = Authority::all(system, config, directory.path(), &places.inventory)?;
    Ok(Some(Prepared { directory, places, authorities }))
}

/// The active generation of a process; 0 for none.
fn active(follower: &Follower) -> u32 {
    follower.generations.iter().find(|(_, state)| **state == State::Active).map_or(0, |(generation, _)| *generation)
}

impl Services {
    /// Creates the hosts' files and the callers; no service runs yet.
    ///
    /// # Errors
    /// If a certificate or a directory cannot be made.
    pub fn new(system: &System, config: &Config, prepared: Prepared) -> anyhow::Result<Self> {
        let Prepared { directory, places, authorities } = prepared;
        let hosts = config.authorities().end..;
        let machines = hosts.zip(places.machines.iter().cloned());
        let edges = machines.map(|machine| Edge::new(system, config, machine, directory.path()));
        let edges = edges.collect::<anyhow::Result<_>>()?;
        let callers = Callers::new(system, config, places.clone())?;
        let records = Records::new(Verifier::new(CLUSTER.parse()?, authorities[0].record_key));
        let (loot, generations) = (Loot::new(system, CLUSTER.parse()?), BTreeMap::new());
        Ok(Self { _directory: directory, places, authorities, edges, callers, records, loot, generations })
    }

    // === Life ===

    /// Starts the authority, and enrols the machines.
    pub fn begin(&mut self, system: &mut System) {
        self.authorities.iter_mut().for_each(|authority| authority.start(system));
        let machines = self.edges.iter().map(|edge| (edge.machine.clone(), edge.papers.clone()));
        self.callers.enrol(system, machines.collect());
    }

    /// Starts the edge nodes, and stores a customer's certificate for each name.
    pub fn open(&mut self, system: &mut System) {
        self.edges.iter_mut().for_each(|edge| edge.start(system));
        // The authority refuses this until a machine that satisfies the policy has its keys.
        (0..NAMES).for_each(|name| self.callers.insist_on_upload(system, name, name % POLICIES.len()));
    }

    /// Does this host run the authority or an edge node?
    pub fn has(&self, host: HostId) -> bool {
        self.authority_at(host).or(self.edge_at(host)).is_some()
    }

    fn authority_at(&self, host: HostId) -> Option<usize> {
        self.authorities.iter().position(|authority| authority.process.host == host)
    }

    /// The authority that leads, or else the first one.
    fn leader(&self) -> &Authority {
        let leads = |authority: &&Authority| authority.process.running().is_some_and(|app| app.peers.is_leader());
        self.authorities.iter().find(leads).unwrap_or(&self.authorities[0])
    }

    fn edge_at(&self, host: HostId) -> Option<usize> {
        self.edges.iter().position(|edge| edge.process.host == host)
    }

    /// Ends a process, and schedules its restart after this time. False if it is down already.
    pub fn crash(&mut self, system: &mut System, host: HostId, how: Crash, down_ms: u64) -> bool {
        match self.edge_at(host) {
            Some(edge) => {
                let edge = &mut self.edges[edge];
                system.hosts.on(host, || edge.client = None);
                edge.process.crash(system, how, down_ms)
            }
            None => self.authority_at(host).is_some_and(|at| self.authorities[at].process.crash(system, how, down_ms)),
        }
    }

    /// Starts the processes that are due.
    pub fn restart_due(&mut self, system: &mut System) {
        let now_ms = system.now_ms();
        let due = self.authorities.iter_mut().filter(|authority| authority.process.is_due(now_ms));
        due.for_each(|authority| authority.start(system));
        let due = self.edges.iter_mut().filter(|edge| edge.process.is_due(now_ms));
        due.for_each(|edge| edge.start(system));
    }

    /// Starts every process that is down.
    pub fn restart_all(&mut self, system: &mut System) {
        let now_ms = system.now_ms();
        self.authorities.iter_mut().for_each(|authority| authority.process.hurry(now_ms));
        self.edges.iter_mut().for_each(|edge| edge.process.hurry(now_ms));
        self.restart_due(system);
    }

    /// Crashes processes that ended themselves, so that they start again; returns each host with the reason. `exits`
    /// are the processes that exited.
    pub fn ended(&mut self, system: &mut System, exits: Vec<(HostId, i32)>) -> Vec<(HostId, String)> {
        let mut ended: Vec<(HostId, String)> =
            exits.into_iter().map(|(host, code)| (host, format!("exit code {code}"))).collect();
        ended.extend(self.authorities.iter().filter_map(|one| Some((one.process.host, one.process.ended()?))));
        let edges = self.edges.iter().filter_map(|edge| Some((edge.process.host, edge.process.ended()?)));
        ended.extend(edges);
        let mut seen = BTreeSet::new();
        ended.retain(|(host, _)| seen.insert(*host));
        for (host, why) in &ended {
            system.trace.note(format_args!("{} ended itself: {why}", self.name(*host)));
            self.crash(system, *host, Crash::Killed, RESTART_MS);
        }
        ended
    }

    /// The name of a host.
    pub fn name(&self, host: HostId) -> &str {
        let authority = self.authority_at(host).map_or("", |at| &self.authorities[at].process.name);
        self.edge_at(host).map_or(authority, |edge| self.edges[edge].machine.as_str())
    }

    // === What happens ===

    /// Sends a request or causes a fault; returns whether that changed anything. Cutting off a host is left to the
    /// network.
    pub fn act(&mut self, system: &mut System, action: &Action) -> bool {
        match *action {
            Action::Upload { name, policy } => self.callers.upload(system, name, policy, None),
            Action::Replace { name, policy } => {
                let replaced = self.callers.ledger().newest(name).map(|stored| stored.id.clone());
                self.callers.upload(system, name, policy, replaced);
            }
            Action::Sign { edge, name } => self.callers.sign(system, &self.edges[edge], name),
            Action::Ask { from, of, name } => self.callers.ask(system, &self.edges[from], &self.edges[of], name, false),
            Action::Rotate => self.callers.rotate(system, Vec::new()),
            Action::Revoke { edge } => self.callers.rotate(system, vec![self.edges[edge].machine.to_string()]),
            Action::Exclude { edge } => self.callers.exclude(system, self.edges[edge].machine.to_string()),
            Action::PutBack { of_machine, pick } => match self.records.replaced(of_machine, pick) {
                Some((key, old)) if !self.callers.is_attacked() => self.callers.put_back(system, key, old),
                _ => return false,
            },
            Action::EndAt { ref point } => return system.hosts.end_at(self.leader().process.host, point),
            Action::CutOff { .. } => return false,
        }
        true
    }

    // === What is seen ===

    /// The embedded copies of the edge nodes, in the form of the store's nodes.
    pub fn copies(&self, system: &System) -> Vec<NodeView> {
        let copy = |edge: &Edge| {
            let (process, running) = (&edge.process, edge.process.running()?);
            system.look_at(process.host, &process.name, process.lives, &running.node)
        };
        self.edges.iter().filter_map(copy).collect()
    }

    /// The state that the authority and the edge nodes currently use. `copy` is the node of the store whose records are
    /// read.
    pub fn look(&mut self, system: &System, copy: Option<HostId>) -> Moment {
        self.loot.collect(system, &self.edges);
        let node = copy.and_then(|host| Some((host, system.node(host)?)));
        if let Some((host, node)) = node {
            system.hosts.on(host, || {
                let local = node.core().map(|core| core.local.clone());
                local.into_iter().for_each(|local| self.records.read(&local, system.hosts.env(host).clock.clone()));
            });
        }
        let follower = |Authority { process, .. }: &Authority| {
            let app = process.running()?;
            let record_index = app.publisher.record_index().read();
            let generations = record_index.systems().values().map(|system| (system.generation.get(), system.state));
            let (name, life) = (process.name.clone(), process.lives);
            Some(Follower { name, life, generations: generations.collect(), opened: Vec::new() })
        };
        let authorities: Vec<Follower> = self.authorities.iter().filter_map(follower).collect();
        // Both accept uploads, so the one that lags behind decides which generation a customer may count on.
        let slowest = authorities.iter().filter(|one| !one.generations.is_empty()).min_by_key(|one| active(one));
        if let Some(authority) = slowest.filter(|authority| authority.generations != self.generations) {
            self.generations.clone_from(&authority.generations);
            system.trace.note(format_args!("generations: {:?}", self.generations));
            self.callers.ledger().generation = active(authority);
        }
        let edges = self.edges.iter().filter_map(|edge| self.look_at(edge));
        Moment { followers: authorities.into_iter().chain(edges).collect(), names: self.records.names() }
    }

    fn look_at(&self, edge: &Edge) -> Option<Follower> {
        let running = edge.process.running()?;
        let states = running.record_index.states().into_iter();
        let opened = running.keyring.opened().into_iter().filter_map(|policy| {
            let view = running.record_index.policy(&policy)?;
            Some((view.record.canonical.clone(), self.places.satisfies(edge.machine.as_str(), &view.policy)))
        });
        Some(Follower {
            name: edge.machine.to_string(),
            life: edge.process.lives,
            generations: states.map(|(generation, state)| (generation.get(), state)).collect(),
            opened: opened.collect(),
        })
    }

    // === The end ===

    /// Stores a customer's certificate.
    pub fn store(&self, system: &System) {
        self.callers.insist_on_upload(system, 0, 0);
    }

    /// Follows the rotation to its end, as an operator does.
    pub fn follow_rotation(&self, system: &System) {
        self.callers.follow_rotation(system);
    }

    /// The edge nodes, and whether their machines are revoked.
    fn sides(&self) -> (Vec<&Edge>, Vec<&Edge>) {
        let ledger = self.callers.ledger();
        self.edges.iter().partition(|edge| ledger.revoked.contains(edge.machine.as_str()))
    }

    /// Requests a signature from every edge node that is not revoked, for every name that has a holder.
    pub fn sign_all(&self, system: &System) {
        let (_, live) = self.sides();
        let has_holder = |name: &usize| {
            let key = hostname(*name).parse().ok().and_then(|hostname| self.records.serving(&hostname));
            let policy = key.and_then(|key| self.callers.ledger().keys.get(&key).map(|key| key.policy));
            policy.is_some_and(|policy| live.iter().any(|edge| self.places.may_hold(edge.machine.as_str(), policy)))
        };
        let names: Vec<usize> = (0..NAMES).filter(has_holder).collect();
        self.callers.sign_all(system, &live, &names);
    }

    /// Requests signatures from every live node with the certificates of revoked machines; all nodes must know the
    /// revocations.
    pub fn steal(&self, system: &System) {
        let (revoked, live) = self.sides();
        for (from, of) in revoked.iter().flat_map(|from| live.iter().map(move |of| (from, of))) {
            (0..NAMES).for_each(|name| self.callers.ask(system, from, of, name, true));
        }
    }

    /// Did an attacker restore old records?
    pub fn was_attacked(&self) -> bool {
        self.callers.ledger().was_attacked
    }

    /// Requests that are still open, in a line; empty if there are none.
    pub fn problem(&self) -> String {
        self.callers.ledger().problem()
    }

    /// Has the authority that [`Services::close`] asks read the other one's uploads? A request would wait for that.
    pub fn is_read(&self) -> bool {
        self.leader().process.running().is_some_and(|app| {
            let record_index = app.publisher.record_index().read();
            let mut keys = self.records.indexes().filter(|(key, _)| matches!(key.kind(), Kind::Cert | Kind::Former));
            keys.all(|(key, index)| record_index.standing(key).mod_index >= index)
        })
    }

    /// All data that the invariants need at the end.
    ///
    /// # Errors
    /// If the audit log is inconsistent, or the authority does not run.
    pub fn close(&mut self, random: &mut Random) -> anyhow::Result<Closing> {
        let mut actions = Vec::new();
        let logs: Vec<_> = self.authorities.iter().map(Authority::audit_file).collect();
        read_merged(&logs, |_, line| {
            actions.push(AuditEntry { action: line.action, subject: line.subject, details: line.details });
        })?;
        let keys = |edge: &Edge| edge.process.running().map(|running| running.keys.newest());
        let machines = self.edges.iter().filter_map(|edge| Some((edge.machine.as_str(), keys(edge)?)));
        let machines: Vec<_> = machines.collect();
        let ledger = self.callers.ledger();
        let attacks = attack::attack(&self.records, &self.places, &machines, random);
        let app = self.leader().process.running().context("the authority does not run")?;
        let theft = self.loot.open(&ledger, &self.places, &app.publisher.record_index().read(), random);
        Ok(Closing {
            signed: ledger.signed.clone(),
            attacks,
            theft,
            actions,
            lines: moment::lines(&self.records),
            lost: ledger.stored.iter().filter_map(|stored| self.lost(stored)).collect(),
        })
    }

    /// Describes the problem of a certificate that the authority reported as stored, if there is one.
    fn lost(&self, stored: &Stored) -> Option<String> {
        let key = RecordKey::Cert(ZONE.parse().ok()?, stored.id.parse().ok()?);
        let version = self.records.version(&key);
        let problem = match self.records.get(&key) {
            Some(AnyContent::Cert(_)) if version > stored.version => return None,
            Some(AnyContent::Cert(cert)) if cert.spki_sha256 != stored.spki_sha256 => "has another key",
            Some(AnyContent::Cert(_)) if version == stored.version => return None,
            Some(_) => "is an older one",
            None => "is not there",
        };
        Some(format!("{key}, version {}, {problem}", stored.version))
    }
}
