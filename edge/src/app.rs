//! The edge node's process, from its configuration to its exit. Only this module knows all parts.
//!
//! Order at the start: memory, configuration, pins, the embedded copy, its records, keys, servers. The copy begins to
//! follow the store last, so that the node already uses its saved data before it receives new data. Order at the end:
//! that of the embedded copy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use cinnabar_authority_api::records::MachineState;
use cinnabar_authority_api::trust::{CaFollower, TRUST_FILE};
use cinnabar_authority_api::{DataCenterId, MachineId, Verifier};
use cinnabar_edge_api::trace::{Service, Tracer};
use cinnabar_kv::node::Node;
use cinnabar_kv::process::EmbeddedReplica;
use cinnabar_kv::replica::Replica;
use cinnabar_runtime::env::BoxListener;
use cinnabar_runtime::health::Health;
use cinnabar_runtime::local::{LocalListener, bind};
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::threads::{self, blocking};
use cinnabar_runtime::{AcceptorLimits, Env, ProcessError, Role, Shutdown, Tls, descriptors, memory};
use tonic::service::Routes as Grpc;

use crate::adapter::Adapter;
use crate::authorities;
use crate::canary::history::History;
use crate::canary::{Prober, Sign};
use crate::config::EdgeConfig;
use crate::distance::{Distances, DistantNet};
use crate::identity::{Identity, KeyFile, Pins, Sealing, TlsKey, believed, follow_enrolment, pin};
use crate::keyless_listener::{KeylessListener, Listeners};
use crate::keyring::{Keyring, MachineKeys};
use crate::keyserver_client::KeyServerClient;
use crate::keyserver_client::addresses::{Sockets, system_resolver};
use crate::limits::{
    LINK_SOCKETS_MAX, LISTENER_CONNECTIONS_MAX, LISTENER_HANDSHAKES_MAX, LOCAL_CONNECTIONS_MAX, PEER_CONNECTIONS_MAX,
    POLL_INTERVAL, REFUSED_CONNECTIONS_MAX, STARTUP_CATCH_UP_MAX, STARTUP_POLL_INTERVAL,
};
use crate::metrics;
use crate::readiness::{Readiness, Sources};
use crate::record_index::{RecordIndex, RecordIndexParams, Staleness};
use crate::reports::{Contacts, Reports, UpstreamPath};
use crate::router::{Router, RouterConfig};
use crate::server::agent::AgentService;
use crate::server::catalog::Catalog;
use crate::server::local::users;
use crate::server::plain::Plain;
use crate::server::rates::{Rates, SignRates};
use crate::server::sign::{SignParams, SignService};
use crate::server::socket::Socket;
use crate::server::tickets::TicketService;
use crate::server::{peer_limits, serve_local, serve_peers, signer};
use crate::signer::{SignMetrics, Signer};
use crate::tickets::Tickets;

/// Running parts of an edge node, for code in the same process.
#[derive(Clone)]
pub struct Running {
    /// The node of the embedded copy.
    pub node: Arc<Node>,
    /// The verified records.
    pub record_index: RecordIndex,
    /// This machine's attribute keys.
    pub keys: MachineKeys,
    /// The keys that the attribute keys open.
    pub keyring: Keyring,
}

/// Serves until the shutdown.
///
/// # Errors
/// [`ProcessError`] with its exit code.
pub async fn run(env: Env, conf: EdgeConfig, version: &str) -> Result<(), ProcessError> {
    run_seen(env, conf, version, |_| {}).await
}

/// As [`run`], but passes the running parts to `show` before it serves.
///
/// # Errors
/// As [`run`].
pub async fn run_seen(
    env: Env,
    mut conf: EdgeConfig,
    version: &str,
    show: impl FnOnce(Running),
) -> Result<(), ProcessError> {
    let protected = memory::protect();
    conf.check().map_err(config)?;
    let pins =
        Pins::load(&conf.trust()).map_err(|error| config(format!("{error}; run `cinnabar edge enrol` first")))?;
    let sealing = sealing(&conf)?;
    // The key of this machine's certificate is unencrypted in memory only. TLS reads it from there, through
    // `key.path()`.
    let key = TlsKey::open(&conf.replica.tls.key, &sealing, &pins.cluster);
    let key = Arc::new(key.map_err(|error| config(format!("replica.tls.key: {error}")))?);
    conf.replica.tls.key = key.path();
    let begun = LoadedState::default();
    let checks = |health: &Health| check_health(health, &begun, conf.staleness());
    let believed = Some(believed(conf.trust()));
    let replica = EmbeddedReplica::start(env.clone(), &conf.replica, version, believed, checks).await?;
    metrics::describe();
    protected.log();
    descriptors::raise(descriptors_needed(&conf));
    let me = who(&conf, &pins, replica.tls())?;
    let record_index = open_record_index(&conf, &pins, &replica, &env, me).await?;
    let keys = MachineKeys::default();
    let keyring = Keyring::new(record_index.clone(), keys.clone());
    let node = replica.node().clone();
    show(Running { node, record_index: record_index.clone(), keys: keys.clone(), keyring: keyring.clone() });
    let shutdown = replica.shutdown().clone();
    let authority = authorities::connect(&conf, replica.tls(), &env, &shutdown);

    let (routing, canaries) = start_signing(&conf, &replica, &env, &record_index, &keyring, begun, version)?;
    shutdown.spawn(follow_enrolment(key.clone(), replica.tls().clone(), shutdown.clone()));
    shutdown.spawn(record_index.clone().run(shutdown.clone()));
    shutdown.spawn(keyring.clone().run(shutdown.clone()));
    let identity = Identity {
        record_index: record_index.clone(),
        keys,
        file: KeyFile::new(&conf.replica.data_dir, sealing, env.rng.clone()),
        authority: authority.clone(),
        tls: replica.tls().clone(),
        files: conf.replica.tls.clone(),
        trust: conf.trust(),
        env: env.clone(),
    };
    shutdown.spawn(identity.run(shutdown.clone()));
    let (follower, known) = (follow_ca(&conf, &pins, replica.tls())?, authority.clone());
    shutdown.spawn(follower.run(move || known.addresses(), env.clone(), shutdown.clone()));
    let reports = Reports {
        authority,
        record_index: record_index.clone(),
        keyring: keyring.clone(),
        address: conf.address(),
        version: version.to_owned(),
        contacts: contacts(routing.clone()),
        round_trips: Arc::new(move || routing.get().map_or_else(BTreeMap::new, |router| router.round_trips())),
        upstream_path: upstream_path(replica.replica().clone()),
        canaries,
        clock: env.clock.clone(),
    };
    shutdown.spawn(reports.run(shutdown.clone()));
    shutdown.spawn(look(conf, record_index, keyring, replica.node().clone(), shutdown.clone()));
    let ended = replica.run().await;
    drop(key);
    ended
}

/// The machines that the router probes, as soon as signing has started.
fn contacts(routing: Routing) -> Contacts {
    Box::new(move || routing.get().map_or_else(Vec::new, |router| router.contacts()))
}

/// The replica's path while it has an upstream.
fn upstream_path(replica: Arc<Replica>) -> UpstreamPath {
    Box::new(move || replica.upstreams().current_name().map_or_else(Vec::new, |_| replica.path()))
}

/// Starts to sign as soon as this machine's record and keys are known. The returned cell contains the router from then
/// on; the history has the results of the probes of canaries.
fn start_signing(
    conf: &EdgeConfig,
    replica: &EmbeddedReplica,
    env: &Env,
    record_index: &RecordIndex,
    keyring: &Keyring,
    begun: LoadedState,
    version: &str,
) -> Result<(Routing, Arc<History>), ProcessError> {
    let routing = Routing::default();
    let canaries = Arc::new(History::load((!conf.replica.in_memory).then(|| conf.replica.data_dir.clone())));
    replica.shutdown().spawn(canaries.clone().run(replica.shutdown().clone()));
    let here = SigningSetup {
        distances: load_distances(conf)?,
        env: env.clone(),
        record_index: record_index.clone(),
        keyring: keyring.clone(),
        replica: replica.replica().clone(),
        tls: replica.tls().clone(),
        begun,
        routing: routing.clone(),
        canaries: canaries.clone(),
        version: version.to_owned(),
        shutdown: replica.shutdown().clone(),
        conf: conf.clone(),
    };
    let peers = env.net.listen(conf.signer.listen);
    let peers = peers.map_err(|error| config(format!("signer.listen: {}: {error}", conf.signer.listen)))?;
    let local = bind_local(&conf.local.socket)?;
    let listener = Listeners::bind(&conf.keyless, record_index, env)?;
    replica.shutdown().spawn(async move {
        if let Err(error) = here.start(peers, local, listener).await {
            tracing::error!(error = %error.message, "exiting");
            threads::exit(i32::from(error.code));
        }
    });
    Ok((routing, canaries))
}

/// The users in the two lists of `[local]`, each once.
fn listed_users(conf: &EdgeConfig) -> Vec<u32> {
    let both = [users(&conf.local.allow_uids), users(&conf.local.secret_uids)].concat();
    BTreeSet::from_iter(both).into_iter().collect()
}

/// Maximum number of file descriptors for connections.
fn descriptors_needed(conf: &EdgeConfig) -> usize {
    let listener =
        conf.keyless.files().ok().flatten().map_or(0, |_| LISTENER_HANDSHAKES_MAX + LISTENER_CONNECTIONS_MAX);
    let listed = listed_users(conf).len() * conf.local.connections_per_user_max as usize;
    // A plain connection has a second descriptor while its caller does not read.
    let local = 2 * (listed + LOCAL_CONNECTIONS_MAX) + REFUSED_CONNECTIONS_MAX;
    // Two ports, that of the copy and that for peers, and outgoing connections to peers: at most as many as a port has.
    2 * AcceptorLimits::default().descriptors() + peer_limits().descriptors() + LINK_SOCKETS_MAX + listener + local
}

/// Trusts a new CA of the cluster as soon as the authority's records name it.
fn follow_ca(conf: &EdgeConfig, pins: &Pins, tls: &Arc<Tls>) -> Result<CaFollower, ProcessError> {
    let trust = conf.trust();
    let key = pins.record_key().map_err(|problem| config(format!("{}: {problem}", trust.display())))?;
    let follower = CaFollower::new(tls.clone(), conf.replica.data_dir.join(TRUST_FILE)).map_err(config)?;
    Ok(follower.pinned(key, Box::new(move |added, removed| pin(&trust, added, removed))))
}

fn sealing(conf: &EdgeConfig) -> Result<Sealing, ProcessError> {
    match &conf.machine.sealing_key {
        Some(path) => Sealing::load(path).map_err(|error| config(format!("machine.sealing_key: {error}"))),
        None => Ok(Sealing::Plain),
    }
}

/// The id of this machine, if its certificate and its pins agree.
fn who(conf: &EdgeConfig, pins: &Pins, tls: &Tls) -> Result<MachineId, ProcessError> {
    let us = tls.identity();
    if us.role != Role::Edge {
        return Err(config(format!("replica.tls.cert is of {us}; role edge is needed")));
    }
    if pins.cluster != us.cluster || pins.machine.as_str() != us.name.as_str() {
        let path = conf.trust();
        let pinned = format!("{} of {}", pins.machine, pins.cluster);
        return Err(config(format!("{}: is for {pinned}, the certificate for {us}", path.display())));
    }
    Ok(pins.machine.clone())
}

async fn open_record_index(
    conf: &EdgeConfig,
    pins: &Pins,
    replica: &EmbeddedReplica,
    env: &Env,
    me: MachineId,
) -> Result<RecordIndex, ProcessError> {
    let key = pins.record_key().map_err(|problem| config(format!("{}: {problem}", conf.trust().display())))?;
    let log = replica.log().clone();
    let params = RecordIndexParams {
        verifier: Verifier::new(pins.cluster.clone(), key),
        local: replica.local().clone(),
        chain: Box::new(move |index| log.head_at(index)),
        clock: env.clock.clone(),
        me,
        dir: (!conf.replica.in_memory).then(|| conf.replica.data_dir.clone()),
    };
    blocking(move || RecordIndex::open(params)).await.map_err(failed)?.map_err(failed)
}

/// Refuses settings that are allowed in demonstrations only.
fn refuse_demo_only(conf: &EdgeConfig) -> Result<(), ProcessError> {
    let refused = |field: &str| {
        let problem = "is for demonstrations; the signed system record is not in mode demo";
        Err(config(format!("{field}: {problem}")))
    };
    if conf.machine.insecure_machine_key {
        return refused("machine.insecure_machine_key");
    }
    if conf.router.distance.is_some() {
        return refused("router.distance");
    }
    Ok(())
}

/// The inputs of the readiness checks, as soon as they are loaded and the copy has had time to catch up.
type LoadedState = Arc<OnceLock<(RecordIndex, Keyring, Readiness)>>;

fn check_health(health: &Health, begun: &LoadedState, limits: Staleness) {
    const READING: &str = "the copy's records are being read and brought up to date";
    let known = begun.clone();
    health.check_ready("records", move || {
        let record_index = &known.get().ok_or(READING)?.0;
        let remark = record_index.alarms(&limits).join("; ");
        if record_index.trust().may_sign_local() { Ok(remark) } else { Err(remark) }
    });
    let known = begun.clone();
    health.check_ready("policies", move || {
        let keyring = &known.get().ok_or(READING)?.1;
        let open = keyring.open_policies();
        if keyring.initial_scan_done() { Ok(format!("{open} open")) } else { Err(format!("{open} open, more pending")) }
    });
    let known = begun.clone();
    health.check_ready("signatures", move || known.get().ok_or(READING)?.2.check());
    let known = begun.clone();
    health.check_on_request("holders", move || known.get().ok_or(READING)?.2.check_all());
}

/// Updates the gauges, this machine's labels in the store's status, and its attributes for rollouts.
async fn look(conf: EdgeConfig, record_index: RecordIndex, keyring: Keyring, node: Arc<Node>, shutdown: Shutdown) {
    let limits = conf.staleness();
    loop {
        let trust = record_index.trust();
        metrics::look(trust.head_age_ms, trust.is_trusted(), record_index.refused(), keyring.open_policies());
        let own = record_index.machine(record_index.me());
        if let Some(issued) = own.as_ref().and_then(|own| own.machine.issued.last())
            && let Err(error) = node.learn_attributes(issued.attributes.iter().cloned().collect())
        {
            tracing::error!(%error, "this machine's attributes cannot be stored: rollouts use the old ones");
        }
        metrics::draining(own.is_some_and(|own| own.machine.state == MachineState::Draining));
        let word = if trust.word() == "ready" { "ok" } else { trust.word() };
        let labels = [
            ("data_center", record_index.data_center().map(|center| center.to_string()).unwrap_or_default()),
            ("country", record_index.country().unwrap_or_default()),
            ("generation", keyring.generation().to_string()),
            ("proven_generation", keyring.proven_generation().to_string()),
            ("health", word.to_owned()),
            ("alarms", record_index.alarms(&limits).join("; ")),
        ];
        node.labels.lock().extend(labels.map(|(name, value)| (name.to_owned(), value)));
        let Some(()) = shutdown.run_or_stop(tokio::time::sleep(POLL_INTERVAL)).await else { return };
    }
}

fn load_distances(conf: &EdgeConfig) -> Result<Option<Arc<Distances>>, ProcessError> {
    let Some(path) = &conf.router.distance else { return Ok(None) };
    let read =
        Distances::load(path).map_err(|error| config(format!("router.distance: {}: {error}", path.display())))?;
    Ok(Some(Arc::new(read)))
}

/// Every user who can reach the socket's directory may connect: the services check the user id.
fn bind_local(path: &Path) -> Result<LocalListener, ProcessError> {
    bind(path, Some(0o666)).map_err(|error| config(format!("local.socket: {}: {error}", path.display())))
}

// === signing ===

/// The router, as soon as signing has started.
type Routing = Arc<OnceLock<Arc<Router>>>;

/// The data center in which this machine signs; none until its record is known and the keys of an earlier process are
/// loaded.
pub(crate) fn signs_in(record_index: &RecordIndex, keyring: &Keyring) -> Option<DataCenterId> {
    record_index.data_center().filter(|_| keyring.is_settled())
}

/// Everything that signing needs except this machine's data center, which its record names.
struct SigningSetup {
    conf: EdgeConfig,
    env: Env,
    record_index: RecordIndex,
    keyring: Keyring,
    replica: Arc<Replica>,
    tls: Arc<Tls>,
    distances: Option<Arc<Distances>>,
    begun: LoadedState,
    routing: Routing,
    canaries: Arc<History>,
    version: String,
    shutdown: Shutdown,
}

impl SigningSetup {
    /// Waits until this machine's data center and keys are known, and signs from then on.
    async fn start(
        self,
        peers: BoxListener,
        local: LocalListener,
        listener: Option<Listeners>,
    ) -> Result<(), ProcessError> {
        self.shutdown.run_or_stop(self.catch_up()).await;
        let readiness = Readiness::default();
        let _ = self.begun.set((self.record_index.clone(), self.keyring.clone(), readiness.clone()));
        let Some(data_center) = self.placed().await? else { return Ok(()) };
        let Self { conf, env, record_index, tls, shutdown, .. } = &self;
        let mut metrics = SignMetrics::new();
        let traced = Service { name: "cinnabar-edge", machine: Some(record_index.me().to_string()) };
        metrics.tracer = Tracer::start(conf.trace_collector, traced, env);
        let (router, service) = self.signer(data_center.clone(), &metrics)?;
        shutdown.spawn(router.clone().run(shutdown.clone()));
        // This is the only place that sets it.
        let _ = self.routing.set(router.clone());
        self.probe_canaries(service.clone());
        let (keyring, tls) = (self.keyring.clone(), tls.clone());
        let sources = Sources { record_index: record_index.clone(), keyring, router: router.clone(), tls: tls.clone() };
        shutdown.spawn(readiness.clone().run(sources, env.clock.clone(), shutdown.clone()));
        let catalog = Arc::new(Catalog::new(record_index.clone()));
        let agent = AgentService {
            catalog: catalog.clone(),
            record_index: record_index.clone(),
            keyring: self.keyring.clone(),
            router,
            readiness,
            sign: service.clone(),
            distances: self.distances.clone(),
            replica: self.replica.clone(),
            secret_uids: users(&conf.local.secret_uids),
            staleness: conf.staleness(),
            insecure: conf.machine.insecure_machine_key,
            version: self.version.clone(),
            shutdown: shutdown.clone(),
        };
        if let Some(listeners) = listener {
            let listener =
                KeylessListener::new(record_index.clone(), data_center.clone(), service.clone(), env.clock.clone());
            shutdown.spawn(listener.run(listeners, shutdown.clone()));
        }
        let tickets = Tickets::new(record_index.clone(), conf.staleness(), tls.clone(), env.clone());
        shutdown.spawn(tickets.clone().run(shutdown.clone()));
        let tickets = TicketService::server(tickets, users(&conf.local.allow_uids), shutdown.clone());
        let grpc = Grpc::new(signer(service.clone())).add_service(agent.into_server()).add_service(tickets.clone());
        tracing::info!(machine = %record_index.me(), %data_center, "signing");
        let stop = shutdown.clone();
        let socket = Socket {
            listener: local,
            listed: listed_users(conf),
            connections_per_user_max: conf.local.connections_per_user_max,
            plain: Some(Plain { sign: service.clone(), catalog }),
        };
        let local = serve_local(grpc, socket, metrics.clone(), stop.clone());
        let peers = serve_peers(Grpc::new(tickets), service, tls.clone(), peers, PEER_CONNECTIONS_MAX, metrics, stop);
        let (local, peers) = tokio::join!(local, peers);
        local.and(peers).map_err(failed)
    }

    fn probe_canaries(&self, service: Arc<SignService>) {
        let sign: Sign = Box::new(move |request| {
            let service = service.clone();
            Box::pin(async move { service.sign_canary(request).await })
        });
        let (record_index, history, env) = (self.record_index.clone(), self.canaries.clone(), self.env.clone());
        self.shutdown.spawn(Prober { record_index, sign, history, env }.run(self.shutdown.clone()));
    }

    /// Gives the copy a moment to catch up with its upstream. A crash loses the newest entries, and their sites would
    /// be unknown again. Callers wait in the sockets' backlogs meanwhile.
    async fn catch_up(&self) {
        let deadline = self.env.clock.now() + STARTUP_CATCH_UP_MAX;
        // The path is known from the first frame on.
        let is_current = || !self.replica.path().is_empty() && self.record_index.is_caught_up();
        while !is_current() && self.env.clock.now() < deadline {
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }
    }

    /// Waits until signing may begin, and returns this machine's data center; none at a shutdown. Refuses settings that
    /// are allowed in demonstrations only.
    async fn placed(&self) -> Result<Option<DataCenterId>, ProcessError> {
        loop {
            let trust = self.record_index.trust();
            if trust.is_trusted() {
                if !trust.demo {
                    refuse_demo_only(&self.conf)?;
                }
                if let Some(data_center) = signs_in(&self.record_index, &self.keyring) {
                    return Ok(Some(data_center));
                }
            }
            let Some(()) = self.shutdown.run_or_stop(tokio::time::sleep(STARTUP_POLL_INTERVAL)).await else {
                return Ok(None);
            };
        }
    }

    fn keyserver_client(&self) -> KeyServerClient {
        let (allowed, is_demo) = (&self.conf.router.key_server_networks, self.record_index.trust().demo);
        let sockets = Sockets::new(self.env.clone(), system_resolver(), allowed, is_demo);
        KeyServerClient::new(self.record_index.clone(), self.keyring.clone(), sockets, self.shutdown.clone())
    }

    fn signer(
        &self,
        data_center: DataCenterId,
        metrics: &SignMetrics,
    ) -> Result<(Arc<Router>, Arc<SignService>), ProcessError> {
        let Self { conf, record_index, keyring, tls, .. } = self;
        let (clock, mut env) = (self.env.clock.clone(), self.env.clone());
        if let Some(distances) = &self.distances {
            env.net = Arc::new(DistantNet::new(env.net.clone(), distances.clone(), clock.clone()));
        }
        let adapter = Adapter::new(record_index.clone(), keyring.clone(), conf.staleness());
        let adapter = Arc::new(adapter.with_keyserver_client(self.keyserver_client()));
        let times = RouterConfig {
            deadline: conf.router.deadline.as_duration(),
            attempt_timeout: conf.router.attempt.as_duration(),
            pod_size: conf.router.pod_size,
            ..RouterConfig::default()
        };
        let me = record_index.me().clone();
        let router =
            Router::new(times, me.clone(), data_center.clone(), tls.clone(), env, adapter.clone(), metrics.clone());
        let cores = threads::cores();
        let service = SignService::new(SignParams {
            me,
            data_center,
            records: adapter.clone(),
            keys: adapter,
            signer: Arc::new(Signer::start(cores, clock.clone(), metrics).map_err(failed)?),
            router: router.clone(),
            rates: Rates::new(SignRates::default(), clock.clone()),
            uids: users(&self.conf.local.allow_uids),
            clock,
            metrics: metrics.clone(),
            shutdown: self.shutdown.clone(),
        });
        Ok((router, service))
    }
}
