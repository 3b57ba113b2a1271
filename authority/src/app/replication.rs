//! Keeps the other authorities complete: the lease, the generations that they lack, and copies of their audit logs.
//!
//! Invariant: each peer has its own loop, so a silent one delays no other. A peer's lines are on this host about a
//! second after they were written.

use std::collections::BTreeMap;
use std::time::Duration;

use ::metrics::gauge;
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::proto::HoldingsResponse;
use cinnabar_authority_api::records::State;
use cinnabar_key_storage::calls::{Exported, PublicKeyDigest};
use cinnabar_runtime::NodeName;
use cinnabar_runtime::threads::blocking;
use futures::future::{join_all, join3};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::app::App;
use crate::audit::mirror::Mirror;
use crate::digest::sha256;
use crate::metrics;
use crate::peers::{Peer, lease};

/// Interval between two rounds with a peer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a peer has refused a key: each attempt adds lines to the audit logs.
const OFFER_AGAIN: Duration = Duration::from_secs(30);

/// The state of the replication to the other authorities.
#[derive(Default)]
pub struct Replication {
    /// The last problem of each peer that has one, by address.
    problems: Mutex<BTreeMap<String, String>>,
    /// Generations for which the issuer has another key than the records name: a failed start of a rotation left it.
    unnamed: Mutex<Vec<Generation>>,
}

impl Replication {
    /// The problems of all peers, for operators.
    pub fn problems(&self) -> Vec<String> {
        self.problems
            .lock()
            .iter()
            .map(|(address, problem)| format!("The authority at {address}: {problem}."))
            .collect()
    }

    /// Runs until it is dropped.
    pub async fn run(&self, app: &App) {
        let mut peers = Vec::new();
        for peer in &app.peers.all {
            peers.push(self.follow(app, peer));
        }
        let compared = async {
            while !app.peers.all.is_empty() {
                self.compare_keys(app).await;
                sleep(OFFER_AGAIN).await;
            }
        };
        join3(self.keep_lease(app), join_all(peers), compared).await;
    }

    /// Compares the issuer's public keys with those of the records.
    pub async fn compare_keys(&self, app: &App) {
        let mut unnamed = Vec::new();
        for (generation, digest) in named(app) {
            if app.issuer.keys.public_key(generation).await.is_ok_and(|public| sha256(&public) != digest) {
                unnamed.push(generation);
            }
        }
        *self.unnamed.lock() = unnamed;
    }

    async fn keep_lease(&self, app: &App) {
        let mut was_leader = false;
        loop {
            if let (Some(lease), Ok(()), true) = (&app.peers.lease, app.publisher.guard().check(), app.can_sign()) {
                let open = {
                    let (all, record_index) = (in_use(app), app.publisher.record_index().read());
                    all.into_iter().map(|generation| u32::from(app.issuer.is_open(&record_index, generation))).sum()
                };
                if let Err(error) = lease.look(app.publisher.client(), open).await {
                    tracing::debug!(%error, "cannot read or write the lease");
                }
            }
            let is_leader = app.peers.is_leader();
            if std::mem::replace(&mut was_leader, is_leader) != is_leader && app.peers.lease.is_some() {
                tracing::info!(is_leader, "this authority's role has changed");
            }
            gauge!(metrics::LEADER).set(f64::from(u8::from(is_leader)));
            gauge!(metrics::PEERS_FAILING).set(self.problems.lock().len() as f64);
            sleep(lease::POLL_INTERVAL).await;
        }
    }

    async fn follow(&self, app: &App, peer: &Peer) {
        let mut refused = None;
        loop {
            let problem = round(app, peer, &mut refused).await.err();
            let before = match problem.clone() {
                Some(problem) => self.problems.lock().insert(peer.address.clone(), problem),
                None => self.problems.lock().remove(&peer.address),
            };
            match (before, problem) {
                (None, Some(problem)) => {
                    tracing::warn!(peer = peer.address, problem, "another authority has a problem")
                }
                (Some(_), None) => tracing::info!(peer = peer.address, "the other authority is complete again"),
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The response to another authority's request for what this one has.
pub fn holdings(app: &App) -> HoldingsResponse {
    let mut generations = app.issuer.generations();
    let has_issuer = !generations.is_empty();
    generations.retain(|generation| !app.replication.unnamed.lock().contains(generation));
    HoldingsResponse {
        has_issuer,
        name: app.tls.identity().name.to_string(),
        generations: generations.into_iter().map(Generation::get).collect(),
        inventory: app.inventory_digest.lock().clone(),
    }
}

/// The generations in use, each with its public key according to the records.
pub fn named(app: &App) -> Vec<(Generation, PublicKeyDigest)> {
    let record_index = app.publisher.record_index().read();
    let systems = record_index.systems().values().filter(|system| system.state != State::Destroyed);
    systems.map(|system| (system.generation, sha256(&system.public_key))).collect()
}

fn in_use(app: &App) -> Vec<Generation> {
    named(app).into_iter().map(|(generation, _)| generation).collect()
}

/// One round with a peer. `refused` is the time and the reason of its last refusal of a key.
async fn round(app: &App, peer: &Peer, refused: &mut Option<(Instant, String)>) -> Result<(), String> {
    let (theirs, ours) = (peer.holdings().await?, holdings(app));
    let name: NodeName = theirs.name.parse().map_err(|_| "its name is invalid".to_owned())?;
    if theirs.name == ours.name {
        return Err(format!("its certificate has this authority's name, {name}: each authority needs another one"));
    }
    let copied = copy_log(app, peer, &name, "serve").await;
    if !theirs.has_issuer {
        return Err("its issuer does not answer".to_owned());
    }
    let is_lacking = |generation: &Generation| {
        ours.generations.contains(&generation.get()) && !theirs.generations.contains(&generation.get())
    };
    let now = app.env.clock.now();
    refused.take_if(|(at, _)| now.duration_since(*at) >= OFFER_AGAIN);
    let lacking: Vec<Generation> = in_use(app).into_iter().filter(is_lacking).collect();
    for generation in lacking.iter().copied() {
        // A store that is not ours may name any generation.
        if refused.is_none() && app.publisher.guard().check().is_ok() {
            let offered = match app.issuer.export(Exported::Generation(generation)).await {
                Ok(key) => peer.offer(key).await,
                Err(problem) => Err(problem.detail().to_owned()),
            };
            *refused = offered.err().map(|problem| (now, format!("it lacks generation {generation}: {problem}")));
        }
    }
    copy_log(app, peer, &name, "issuer").await.and(copied)?;
    match refused {
        Some((_, problem)) if !lacking.is_empty() => Err(problem.clone()),
        _ if theirs.inventory != ours.inventory => {
            Err("it has another inventory or schema: run `cinnabar-authority apply`".to_owned())
        }
        _ => Ok(()),
    }
}

/// Brings the copy of the audit log of one of a peer's processes up to date.
async fn copy_log(app: &App, peer: &Peer, name: &NodeName, process: &str) -> Result<(), String> {
    let mirror = Mirror::new(&app.conf.data_dir, name, process);
    let failed = |error: &dyn std::fmt::Display| format!("cannot copy its audit log: {error}");
    loop {
        let copy = mirror.clone();
        let position = blocking(move || copy.position()).await;
        let position = position.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        let lines = peer.audit_lines(process == "issuer", position).await.map_err(|error| failed(&error))?;
        let (copy, now_ms, is_last) = (mirror.clone(), app.env.clock.unix_ms(), lines.bytes.is_empty());
        let appended = blocking(move || copy.append(&lines, now_ms)).await;
        appended.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        if is_last {
            return Ok(());
        }
    }
}
