//! A process of the store, from its configuration to its exit: the code of `cinnabar voter` and `cinnabar replica`.
//!
//! Order of a start: configuration, identity, directory, ports, copy, servers. Order of a shutdown: report not ready,
//! hand over leadership, accept nothing new, finish what is in flight, write the state to disk.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cinnabar_runtime::env::BoxListener;
use cinnabar_runtime::health::{self, Health};
use cinnabar_runtime::local::{self, LocalListener, Slots, bind_shared, bind_unix};
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::shutdown::Drained;
use cinnabar_runtime::threads::{blocking, exit};
use cinnabar_runtime::{
    AcceptorLimits, Admin, AuthoritiesCheck, Env, Hangup, Identity, NodeName, ProcessError, Role, Shutdown, Tls,
    allocator, descriptors, fs, memory, scrape, systemd, telemetry,
};

use crate::config::{NodeConfig, RaftConfig, ReplicaConfig, SocketsConfig, VoterConfig, resp_tcp};
use crate::directory;
use crate::files::unless_missing;
use crate::formats::Build;
use crate::limits::{FLUSH_BYTES, FLUSH_INTERVAL_MS, LOG_KEEP_BYTES_MIN, LOG_KEEP_PART, PURGE_INTERVAL_MS};
use crate::local::{CheckpointFile, Local, LocalOptions};
use crate::log::{Log, LogError};
use crate::metrics::Metrics;
use crate::milestones::Milestones;
use crate::node::{Core, EXIT_DISK, Node, NodeParams, log_options};
use crate::replica::{Replica, ReplicaParams, TailEnd};
use crate::server;
use crate::snapshot_files::{SnapshotFiles, Source};
use crate::state::Selection;
use crate::upgrade;

/// Longest wait for another voter to take over during a shutdown.
const HANDOVER_WAIT: Duration = Duration::from_secs(5);

/// The parts that both processes have before they have a copy.
struct Started {
    /// Triggered by signals, and before the node's own shutdown: the node reports that it is not ready before it stops
    /// serving.
    asked: Shutdown,
    node: Arc<Node>,
    tcp: BoxListener,
    unix: Option<LocalListener>,
    resp: Option<server::resp::Listeners>,
    fresh_within_ms: u64,
    slots: Slots,
    hangup: Hangup,
    health: Health,
}

/// Checks that the certificate has one of these roles, and the configured name. With a voter's certificate, a replica
/// would be a voter to all other nodes.
fn check_identity(ours: &Identity, roles: &[Role], name: Option<&NodeName>) -> Result<(), ProcessError> {
    if !roles.contains(&ours.role) {
        let needed = roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(" or ");
        return Err(config(format!("tls.cert is of {ours}; role {needed} is needed")));
    }
    match name.filter(|name| **name != ours.name) {
        Some(name) => Err(config(format!("name: is {name}, the certificate in tls.cert says {}", ours.name))),
        None => Ok(()),
    }
}

/// Requirements for a node's certificate and trust file.
struct Expected {
    roles: &'static [Role],
    /// An additional check of the trust file.
    authorities: Option<Box<AuthoritiesCheck>>,
}

async fn start(
    env: Env,
    expected: Expected,
    conf: &NodeConfig,
    build: Build,
    in_memory: bool,
    timing: RaftConfig,
    more_checks: impl FnOnce(&Health),
) -> Result<Started, ProcessError> {
    memory::use_small_pages();
    telemetry::init_log(conf.log.format, &conf.log.filter).map_err(config)?;
    descriptors::raise(AcceptorLimits::default().descriptors().saturating_add(conf.sockets.descriptors()));
    let hangup = Hangup::new().map_err(failed)?;
    let asked = Shutdown::from_signals().map_err(failed)?;
    let shutdown = Shutdown::new();
    // Before any metric is counted: earlier counts, such as those of TLS, would be lost.
    let prometheus = telemetry::install_metrics(&shutdown).map_err(failed)?;
    let tls = Tls::load_checked(&conf.tls, &conf.cluster, env.clock.clone(), expected.authorities).map_err(config)?;
    check_identity(tls.identity(), expected.roles, conf.name.as_ref())?;
    let metrics = Metrics::new();
    let node = Node::new(NodeParams {
        env: env.clone(),
        tls: tls.clone(),
        metrics,
        shutdown: shutdown.clone(),
        advertise: conf.advertise.clone(),
        build,
        data_dir: conf.data_dir.clone(),
        in_memory,
        cache_bytes: conf.cache_bytes,
        timing,
    })
    .map_err(failed)?;
    node.scrub_bytes_per_second.store(conf.scrub_bytes_per_second, Ordering::Relaxed);
    *node.callers.lock() = conf.callers;
    node.configure_attributes(conf.attributes().map_err(config)?);
    if !in_memory {
        directory::claim(&conf.data_dir, tls.identity()).map_err(config)?;
    }
    let tcp = env.net.listen(conf.listen).map_err(|error| config(format!("listen: {}: {error}", conf.listen)))?;
    let unix = bind_socket("socket", conf.socket.as_deref(), &conf.sockets, |path| local::bind(path, None))?;
    let slots = conf.sockets.slots(&node.metrics);
    let resp = bind_resp(&env, conf, slots.clone())?;
    let health = Health::new(asked.clone());
    // Before the first request: without a check, the process counts as ready.
    check_health(&node, &health);
    check_freshness(&node, conf, &health);
    more_checks(&health);
    let pages = health::router(health.clone(), prometheus);
    if let Some(address) = conf.admin_listen {
        let admin = Admin::bind(address, &*env.net).map_err(config)?;
        tokio::spawn(admin.serve(pages.clone()));
    }
    if let Some(address) = conf.metrics_listen {
        let mut pages = pages;
        for (name, admin) in [("terminator", conf.terminator_admin), ("sync", conf.sync_admin)] {
            if let Some(admin) = admin {
                pages = scrape::with_proxy(pages, name, admin, env.net.clone()).map_err(config)?;
            }
        }
        scrape::start(address, tls.clone(), pages, &env).map_err(config)?;
    }
    if !conf.renew_from.is_empty() {
        shutdown.spawn(tls.clone().keep_renewed(conf.renew_from.clone(), env, shutdown.clone()));
    }
    shutdown.spawn(tls.watch(shutdown.clone()));
    Ok(Started { asked, node, tcp, unix, resp, fresh_within_ms: conf.fresh_within.0, slots, hangup, health })
}

/// Listens for the Redis protocol, if it is configured.
fn bind_resp(env: &Env, conf: &NodeConfig, slots: Slots) -> Result<Option<server::resp::Listeners>, ProcessError> {
    let listen = |(address, user): (SocketAddr, u32)| match env.net.listen(address) {
        Ok(listener) => Ok((listener, user)),
        Err(error) => Err(config(format!("resp_listen: {address}: {error}"))),
    };
    let tcp = resp_tcp(conf.resp_listen, conf.resp_listen_user.as_deref()).map_err(config)?.map(listen).transpose()?;
    let unix = bind_socket("resp_socket", conf.resp_socket.as_deref(), &conf.sockets, bind_unix)?;
    let listeners = server::resp::Listeners { unix, tcp, slots, tracked_keys_max: conf.resp_tracked_keys_max };
    Ok((listeners.unix.is_some() || listeners.tcp.is_some()).then_some(listeners))
}

/// Listens on the socket of the configuration key `key`, if it is set.
fn bind_socket<L>(
    key: &str,
    path: Option<&Path>,
    sockets: &SocketsConfig,
    bind: impl FnOnce(&Path) -> std::io::Result<L>,
) -> Result<Option<L>, ProcessError> {
    let mode = sockets.mode_bits().map_err(config)?;
    let Some(path) = path else { return Ok(None) };
    let bound = bind_shared(path, mode, sockets.group.as_deref(), bind);
    bound.map(Some).map_err(|error| config(format!("{key}: {}: {error}", path.display())))
}

fn check_health(node: &Arc<Node>, health: &Health) {
    let live = node.clone();
    health.check_live("disk", move || match live.core() {
        Some(core) if core.local.state().failed() => Err("the state cannot be written".to_owned()),
        _ => Ok("ok".to_owned()),
    });
    let ready = node.clone();
    health.check_ready("store", move || {
        let core = ready.core().ok_or("this voter belongs to no cluster yet")?;
        core.local.check_serving().map_err(|error| {
            let upstreams = core.replica.iter().flat_map(|replica| replica.upstreams().describe());
            let failed = upstreams.filter(|upstream| !upstream.problem.is_empty());
            failed
                .fold(error.to_string(), |text, upstream| format!("{text}; {}: {}", upstream.address, upstream.problem))
        })?;
        // The node stays ready: it serves all other records.
        let damaged = match core.local.state().damage().count() {
            0 => String::new(),
            count => format!(", damaged records that wait for repair: {count}"),
        };
        let stale = if core.local.is_stale() { ", stale: a newer state is being built" } else { "" };
        Ok(format!("at entry {}{stale}{damaged}", core.local.applied_index()))
    });
    let tls = node.tls.clone();
    health.check_ready("certificate", move || Ok(tls.remark()));
    let leader = node.clone();
    health.check_ready("leader", move || match leader.core().and_then(|core| core.voter.as_ref()) {
        Some(voter) if voter.leader().is_none() => Err("no leader is known".to_owned()),
        Some(voter) if !voter.is_in_touch() => Err("no contact with the leader or a quorum".to_owned()),
        Some(voter) => Ok(voter.leader().map_or(String::new(), |(_, node)| node.name)),
        None => Ok("not a voter".to_owned()),
    });
}

/// By default a node that is cut off stays ready: when the voters fail, all nodes are cut off at once.
fn check_freshness(node: &Arc<Node>, conf: &NodeConfig, health: &Health) {
    let (node, within) = (node.clone(), conf.fresh_within);
    let check = move || match node.core().map_or(u64::MAX, |core| server::behind_ms(&node, &core.local)) {
        u64::MAX => Err("the age of the data is unknown: no contact with the cluster yet".to_owned()),
        behind_ms if behind_ms > within.0 => {
            Err(format!("{behind_ms} ms behind the cluster; fresh_within is {within}"))
        }
        behind_ms => Ok(format!("{behind_ms} ms behind the cluster")),
    };
    if conf.ready_needs_fresh { health.check_ready("fresh", check) } else { health.check_on_request("fresh", check) }
}

fn serve(started: Started) -> (Arc<Node>, Shutdown) {
    let Started { node, tcp, unix, resp, fresh_within_ms, slots, mut hangup, health, .. } = started;
    let shutdown = node.shutdown.clone();
    let (served, ready, stop) = (node.clone(), health.clone(), shutdown.clone());
    shutdown.spawn(async move {
        if let Err(error) = server::serve_tcp(served, tcp, ready, stop).await {
            tracing::error!(%error, "the TCP server ended");
        }
    });
    if let Some(listener) = unix {
        let (served, slots, ready, stop) = (node.clone(), slots.clone(), health.clone(), shutdown.clone());
        shutdown.spawn(async move {
            if let Err(error) = server::serve_unix(served, listener, slots, ready, stop).await {
                tracing::error!(%error, "the Unix socket's server ended");
            }
        });
    }
    if let Some(listeners) = resp {
        shutdown.spawn(server::serve_resp(node.clone(), listeners, fresh_within_ms, shutdown.clone()));
    }
    systemd::serving(health);
    let tls = node.tls.clone();
    tokio::spawn(async move {
        loop {
            hangup.recv().await;
            let tls = tls.clone();
            match blocking(move || tls.reload()).await {
                Ok(Ok(outcome)) => tracing::info!(?outcome, "certificate files checked"),
                Ok(Err(error)) => tracing::error!(%error, "new certificates refused, the old ones stay in use"),
                Err(_) => {}
            }
        }
    });
    (node, shutdown)
}

/// Bytes of log to keep, at most as many as configured, for this number of live bytes.
fn worth_keeping(configured: u64, live_bytes: u64) -> u64 {
    configured.min((live_bytes / LOG_KEEP_PART).max(LOG_KEEP_BYTES_MIN))
}

/// Frees the memory of entries and frames that are older than two ticks: downstreams that keep up have them.
#[derive(Default)]
struct Eviction {
    /// The applied index at the last two ticks.
    applied: [u64; 2],
    /// Bytes that were freed since memory was last returned to the system.
    bytes: usize,
}

impl Eviction {
    fn tick(&mut self, core: &Core) {
        let [before, last] = self.applied;
        self.applied = [last, core.local.applied_index()];
        core.feed.evict_before(before);
        let bytes = core.log.evict_before(before);
        self.bytes += bytes;
        // After a burst of writes, nothing may allocate again, which is when the allocator would return it.
        if bytes < FLUSH_BYTES / 16 && self.bytes >= FLUSH_BYTES {
            self.bytes = 0;
            allocator::give_back();
        }
    }
}

/// Keeps the state durable, the log short, the gauges current, and the disk from filling up.
async fn keep(node: Arc<Node>, log_keep_bytes: u64) {
    let mut tick = tokio::time::interval(Duration::from_millis(FLUSH_INTERVAL_MS));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let purge_interval = PURGE_INTERVAL_MS.div_ceil(FLUSH_INTERVAL_MS).max(1);
    let (mut turn, mut leader_seen) = (0u64, String::new());
    let mut eviction = Eviction::default();
    loop {
        tick.tick().await;
        let Some(core) = node.core() else { continue };
        let local = core.local.clone();
        local.state().end_stale_scans(node.env.clock.unix_ms());
        match blocking(move || local.make_durable()).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "the state's disk failed: exiting");
                exit(EXIT_DISK);
            }
            Err(_) => continue,
        }
        if let Some(reason) = core.voter.as_ref().and_then(|voter| voter.ended())
            && !node.shutdown.is_triggered()
        {
            tracing::error!(%reason, "the Raft core ended: exiting");
            exit(EXIT_DISK);
        }
        turn += 1;
        if turn.is_multiple_of(purge_interval) {
            core.snapshots.remove_idle();
            // The live bytes include the values that a node in cache mode is meant not to store.
            let live_bytes = if core.local.fetcher().is_some() { 0 } else { core.local.point().record_bytes };
            let log_keep_bytes = worth_keeping(log_keep_bytes, live_bytes);
            if let Some(voter) = &core.voter
                && let Err(error) = voter.purge(log_keep_bytes).await
            {
                tracing::error!(%error, "the Raft core failed: exiting");
                exit(EXIT_DISK);
            }
            if let Some(replica) = &core.replica {
                replica.purge(log_keep_bytes);
            }
        }
        eviction.tick(core);
        watch_disk(&node, core);
        gauges(&node, core, &mut leader_seen, turn);
    }
}

fn watch_disk(node: &Node, core: &Core) {
    match node.disk.look(core.local.point().record_bytes) {
        Ok(full) => node.set_disk_full(full),
        Err(error) => tracing::warn!(%error, "cannot read free disk space"),
    }
    if node.disk.is_scarce() {
        core.log.release_holds();
    }
}

fn gauges(node: &Arc<Node>, core: &Arc<Core>, leader_seen: &mut String, turn: u64) {
    let metrics = &node.metrics;
    let point = core.local.point();
    metrics.applied_index.set(point.applied.index as f64);
    let committed = core.voter.as_ref().map_or(0, |voter| voter.committed()).max(core.local.committed());
    metrics.behind_entries.set(committed.saturating_sub(point.applied.index) as f64);
    let behind_ms = server::behind_ms(node, &core.local);
    metrics.behind_seconds.set(if behind_ms == u64::MAX { f64::INFINITY } else { behind_ms as f64 / 1000.0 });
    metrics.records.set(point.records as f64);
    metrics.live_bytes.set(point.record_bytes as f64);
    let state = core.local.state();
    metrics.pending_bytes.set(state.pending_bytes() as f64);
    metrics.sorted_runs.set(state.runs() as f64);
    metrics.cache_misses.absolute(state.cache_misses());
    metrics.log_bytes.set(core.log.disk_bytes() as f64);
    // Measuring reads the whole directory, so it is done seldom.
    if turn % 10 == 1 {
        metrics.store_bytes.set(state.engine().disk_bytes() as f64);
    }
    if let Some(voter) = &core.voter {
        let leader = voter.leader().map_or(String::new(), |(_, node)| node.name);
        metrics.is_leader.set(f64::from(u8::from(voter.leads())));
        metrics.has_leader.set(f64::from(u8::from(!leader.is_empty() && voter.is_in_touch())));
        if !leader.is_empty() && leader != *leader_seen {
            metrics.leader_changes.increment(1);
            *leader_seen = leader;
        }
    }
}

async fn finish(node: Arc<Node>, shutdown: Shutdown) -> Result<(), ProcessError> {
    if let Drained::TimedOut { left } = shutdown.drain().await {
        tracing::warn!(left, "tasks aborted at shutdown");
    }
    if let Some(core) = node.core().cloned() {
        if let Some(voter) = &core.voter {
            voter.stop().await;
        }
        let durable = blocking(move || core.local.close()).await;
        let index = durable
            .map_err(failed)?
            .map_err(|error| ProcessError { message: error.to_string(), code: u8::try_from(EXIT_DISK).unwrap_or(1) })?;
        tracing::info!(index, "stopped, everything is on disk");
    }
    Ok(())
}

/// Runs a voter until shutdown. Calls `begin` with the node before it serves, for code in the same process that
/// observes it. Tasks that `begin` spawns on the node's shutdown are waited for.
///
/// # Errors
/// [`ProcessError`] with its exit code.
pub async fn run_voter(
    env: Env,
    conf: VoterConfig,
    build: impl Into<Build>,
    begin: impl FnOnce(&Arc<Node>) -> Result<(), ProcessError>,
) -> Result<(), ProcessError> {
    let timing = conf.timing().map_err(config)?;
    let common = conf.node();
    let expected = Expected { roles: &[Role::Voter], authorities: None };
    let started = start(env, expected, &common, build.into(), false, timing, |_| {}).await?;
    let node = started.node.clone();
    if let Some(address) = conf.prometheus {
        node.prometheus.get_or_init(|| address);
    }
    begin(&node)?;
    if let Some(assignment) = node.assignment().map_err(failed)? {
        node.start_voter(&assignment).await.map_err(failed)?;
        tracing::info!(node_id = assignment.node_id, store_id = %assignment.store_id, "voter started");
    } else {
        tracing::info!("voter started; it waits for `cinnabar cluster init` or `cluster add-voter`");
    }
    let listening = started.tcp.local_addr().unwrap_or(common.listen);
    announce(&node, listening);
    let asked = started.asked.clone();
    let (node, shutdown) = serve(started);
    tokio::spawn(keep(node.clone(), common.log_keep_bytes));
    tokio::spawn(upgrade::agree(node.clone()));
    // Leadership is handed over before the servers stop accepting calls, so that a write in flight finds the next
    // leader.
    asked.wait().await;
    if let Some(voter) = node.core().and_then(|core| core.voter.clone())
        && voter.leads()
        && let Err(error) = voter.transfer_leader(None, HANDOVER_WAIT).await
    {
        tracing::warn!(%error, "leadership was not handed over");
    }
    shutdown.trigger();
    finish(node, shutdown).await
}

fn announce(node: &Node, listening: SocketAddr) {
    tracing::info!(name = %node.name(), cluster = %node.cluster(), %listening, advertise = %node.advertise, "serving");
}

/// Opens a replica's copy and log. After a power cut, sled may be unable to read the manifest, because it orders its
/// writes by the kernel's cache and not by the disk. Other nodes have the same data, so a replica with a damaged state
/// starts with an empty copy.
fn open_copy(
    node: &Node,
    selection: Selection,
    data_dir: &Path,
    log_dir: &Path,
) -> Result<(Arc<Local>, Log), ProcessError> {
    let state_dir = data_dir.join("state");
    let options = LocalOptions { selection, ..node.local_options() };
    let open = || Local::open_as(options.clone(), node.formats.clone());
    let local = match open() {
        Err(error) if error.is_damage() => {
            let path = state_dir.display();
            tracing::error!(%error, %path, "the state on this disk is damaged: removing it and fetching a snapshot");
            remove_directory(&state_dir)?;
            open().map_err(failed)?
        }
        opened => opened.map_err(failed)?,
    };
    let open_log = || Log::open(log_dir, log_options(&node.metrics, false));
    let log = match open_log() {
        Err(error @ (LogError::Damaged { .. } | LogError::Gap { .. })) => {
            let path = log_dir.display();
            tracing::error!(%error, %path, "the log on this disk is damaged: resetting it to start after the state");
            remove_directory(log_dir)?;
            open_log().map_err(failed)?
        }
        opened => opened.map_err(failed)?,
    };
    // If the log begins after the state, the entries between them are missing.
    if log.purged().index <= local.applied_index() {
        return Ok((local, log));
    }
    tracing::warn!(
        state = local.applied_index(),
        log = log.purged().index,
        "the log begins after the state: removing it"
    );
    drop(log);
    remove_directory(log_dir)?;
    Ok((local, open_log().map_err(failed)?))
}

fn remove_directory(dir: &Path) -> Result<(), ProcessError> {
    unless_missing(fs::remove_dir_all(dir)).map_err(|error| failed(format!("{}: {error}", dir.display())))
}

/// A replica inside a process: the process of `cinnabar replica`, or one that reads the copy directly. It uses the
/// process's log output, metrics, signals and administrative listener.
pub struct EmbeddedReplica {
    started: Started,
    replica: Arc<Replica>,
    local: Arc<Local>,
    log_keep_bytes: u64,
}

impl EmbeddedReplica {
    /// Opens the copy and listens; nothing is followed or answered before [`EmbeddedReplica::run`]. `believed` checks
    /// which authorities may be in `tls.ca`, now and later. `more_checks` are health checks of the surrounding process,
    /// which can be asked from the start whether it is ready.
    ///
    /// # Errors
    /// [`ProcessError`] with its exit code.
    pub async fn start(
        env: Env,
        conf: &ReplicaConfig,
        build: impl Into<Build>,
        believed: Option<Box<AuthoritiesCheck>>,
        more_checks: impl FnOnce(&Health),
    ) -> Result<Self, ProcessError> {
        let follow = conf.follow().map_err(config)?;
        let discovery = conf.discovery().map_err(config)?;
        let selection = conf.selection().map_err(config)?;
        let common = conf.node();
        let expected = Expected { roles: &[Role::Replica, Role::Edge], authorities: believed };
        let timing = RaftConfig::default();
        let started = start(env, expected, &common, build.into(), conf.in_memory, timing, more_checks).await?;
        let node = started.node.clone();
        let log_dir = common.data_dir.join("log");
        let (local, log) = open_copy(&node, selection, &common.data_dir, &log_dir)?;
        let milestones = Arc::new(Milestones::open(Some(&log_dir), log.last().index).map_err(failed)?);
        let checkpoint_dir = (!conf.in_memory).then(|| common.data_dir.clone());
        let replica = Replica::open(ReplicaParams {
            local: local.clone(),
            log: log.clone(),
            milestones,
            fetch_dir: common.data_dir.join("fetch"),
            checkpoint_file: CheckpointFile::new(checkpoint_dir),
            follow,
            upstreams: conf.upstreams.clone(),
            discovery,
            env: node.env.clone(),
            tls: node.tls.clone(),
            metrics: node.metrics.clone(),
        })
        .map_err(failed)?;
        let cache = replica.open_value_cache(&common.data_dir, conf.value_cache_bytes.0).await;
        cache.map_err(|error| failed(format!("{}: value cache: {error}", common.data_dir.display())))?;
        let witness = replica.clone();
        let source = Source {
            local: local.clone(),
            log: log.clone(),
            disk: node.disk.clone(),
            clock: node.env.clock.clone(),
            witness: Box::new(move |point| witness.witness(point)),
            is_revoked: node.is_revoked(),
        };
        let snapshots = SnapshotFiles::open(common.data_dir.join("snapshots"), source).map_err(failed)?;
        let (feed, own) = (replica.feed().clone(), Some(replica.clone()));
        node.set_core(Core { local: local.clone(), feed, snapshots, log, voter: None, replica: own });
        announce(&node, started.tcp.local_addr().unwrap_or(common.listen));
        Ok(Self { started, replica, local, log_keep_bytes: common.log_keep_bytes })
    }

    /// The copy.
    pub fn local(&self) -> &Arc<Local> {
        &self.local
    }

    /// The log of entries that are passed on; it has the chain head at an index.
    pub fn log(&self) -> &Log {
        self.replica.log()
    }

    /// The replica itself: it knows its upstream.
    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    /// Identity, certificate and key of this process.
    pub fn tls(&self) -> &Arc<Tls> {
        &self.started.node.tls
    }

    /// The node. Its `labels` add information about this process to the status, such as its data center.
    pub fn node(&self) -> &Arc<Node> {
        &self.started.node
    }

    /// Triggered while [`EmbeddedReplica::run`] ends, which waits for the tasks spawned on it.
    pub fn shutdown(&self) -> &Shutdown {
        &self.started.node.shutdown
    }

    /// Follows and serves until shutdown.
    ///
    /// # Errors
    /// [`ProcessError`] with its exit code.
    pub async fn run(self) -> Result<(), ProcessError> {
        let asked = self.started.asked.clone();
        let (node, shutdown) = serve(self.started);
        tokio::spawn(keep(node.clone(), self.log_keep_bytes));
        let following = self.replica.run(shutdown.clone());
        tokio::select! {
            end = following => {
                if let Err(TailEnd::Own(problem)) = end {
                    tracing::error!(%problem, "this node's disk failed: exiting");
                    exit(EXIT_DISK);
                }
            }
            () = asked.wait() => {}
        }
        shutdown.trigger();
        finish(node, shutdown).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_replica_starts_as_a_voter_and_no_voter_as_another() {
        let starts = |identity: &str, roles: &[Role]| check_identity(&identity.parse().unwrap(), roles, None).is_ok();
        assert!(starts("spiffe://prod/voter/v1", &[Role::Voter]));
        assert!(!starts("spiffe://prod/replica/r1", &[Role::Voter]));
        assert!(!starts("spiffe://prod/voter/v1", &[Role::Replica, Role::Edge]));
    }

    #[test]
    fn tcp_callers_are_local_and_never_have_all_rights() {
        let refused = |address: &str, user| resp_tcp(address.parse().ok(), user).err().map(|invalid| invalid.field);
        assert_eq!(refused("[::1]:6379", Some("54321")), None);
        assert_eq!(refused("0.0.0.0:6379", Some("54321")), Some("resp_listen"));
        let own = local::LocalPeer::own().user.to_string();
        for user in [None, Some("root"), Some("0"), Some(own.as_str()), Some("no such user")] {
            assert_eq!(refused("127.0.0.1:6379", user), Some("resp_listen_user"), "{user:?}");
        }
    }

    #[test]
    fn the_log_is_as_long_as_configured_and_no_burden_to_a_small_store() {
        const MIB: u64 = 1024 * 1024;
        for (configured, live, kept) in [(256, 0, 64), (256, 266, 66), (256, 4096, 256), (1, 4096, 1), (1, 0, 1)] {
            assert_eq!(worth_keeping(configured * MIB, live * MIB) / MIB, kept, "{configured} {live}");
        }
    }
}
