//! The authority's process, from its configuration to its exit: the only module that uses all parts.
//!
//! Order of a start: memory protection, configuration, identity, secrets, ports, renewals of certificates, the store,
//! its missing records, servers. Order of an end: report not ready, accept nothing new, finish what is in progress,
//! wipe the secrets.

pub mod gauges;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::Router;
use cinnabar_abe::SecretBytes;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::client::AUTHORITIES_MAX;
use cinnabar_authority_api::report::is_address;
use cinnabar_authority_api::trust::{CaFollower, TRUST_FILE};
use cinnabar_authority_api::{Schema, Verifier};
use cinnabar_key_storage::control::{Answer, Control, Handler, IssuedPem, Request};
use cinnabar_key_storage::directory::{KeyDirectory, Opener, Secret};
use cinnabar_key_storage::recipients::{self, KeySelection};
use cinnabar_key_storage::remote::Remote;
use cinnabar_key_storage::start::{cores, finish, open_directory, until_shutdown};
use cinnabar_kv_api::{Client, ClientConfig, Target, VOTER_ROLES};
use cinnabar_runtime::env::BoxListener;
use cinnabar_runtime::health::{self, Health};
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{
    Acceptor, Admin, Env, Hangup, ProcessError, Role, Shutdown, Tls, descriptors, memory, scrape, systemd, telemetry,
};
use parking_lot::RwLock;
use tokio::sync::watch;
use tonic::service::Routes;
use tower::ServiceBuilder;
use tower::util::MapRequest;

use crate::acme::{self, Acme};
use crate::app::reload::{Files, catch_up, reload_and_log};
use crate::app::replication::Replication;
use crate::app::restore::Restore;
use crate::app::{App, Build, put_what_is_missing};
use crate::audit::{Audit, actions};
use crate::canaries::Canaries;
use crate::config::{AuthorityConfig, VOTERS_MAX};
use crate::customers::policies::Policies;
use crate::customers::policies::retirement::Retirement;
use crate::customers::uploads::Uploads;
use crate::customers::uploads::certificates::{requests, undo};
use crate::customers::uploads::former;
use crate::customers::zones::Zones;
use crate::fleet::format;
use crate::fleet::preview::RoundTrips;
use crate::fleet::reports::{Reports, Sharing};
use crate::issuer::Issuer;
use crate::issuer::certifier::Certifier;
use crate::limits::{
    AUTHENTICATED_CONNECTIONS_MAX, ENDING_CONNECTIONS_MAX, MACHINES_MAX, MEMBER_CONNECTION_LIFE_S_MAX,
    NEW_CONNECTIONS_MAX, SILENT_CONNECTIONS_MAX, machines_port,
};
use crate::machines::heal::Healer;
use crate::machines::{self, Machines};
use crate::metrics;
use crate::peers::Peers;
use crate::records::follow::{Follower, Progress};
use crate::records::publisher::{PublishError, Publisher};
use crate::records::record_index::RecordIndex;
use crate::records::signers::Signers;
use crate::records::store_guard::StoreGuard;
use crate::records::{head, revoked, serving};
use crate::rotation::Rotations;
use crate::rotation::cluster_ca::{self, ClusterCa};
use crate::rotation::restriction::Restrictions;
use crate::rotation::wrapping::Wrapping;
use crate::server::access::{self, guard};
use crate::server::barrier::Barrier;
use crate::server::connections::Connections;
use crate::server::https::{self, Https, HttpsFiles};
use crate::server::machine_service::MachineService;
use crate::server::peer_service::PeerService;
use crate::server::renewal::Renewals;
use crate::server::{self, Administration, Api, startup};
use crate::watch::Watch;
use crate::watch::webhook::Webhook;

/// Maximum duration of one call to the store, retries included.
const STORE_DEADLINE: Duration = Duration::from_secs(10);
/// Wait for the store, at a start, before each warning about it.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of the check for the first signed head.
const HEAD_POLL: Duration = Duration::from_millis(20);
/// Interval at which tokens of revoked certificates are ended.
const REVOKED_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum age of a voter's last checkpoint while the authority reports that it is ready.
const STORE_SILENT_MAX: Duration = Duration::from_secs(10);

/// Serves until it is asked to stop. `passphrase` opens the record-signing key. Passes the running parts to `show`
/// before the store is contacted, for observers within the process.
///
/// # Errors
/// [`ProcessError`] with its exit code.
pub async fn serve(
    env: Env,
    conf: AuthorityConfig,
    passphrase: SecretBytes,
    build: Build,
    show: impl FnOnce(&Arc<App>),
) -> Result<(), ProcessError> {
    telemetry::init_log(conf.log.format, &conf.log.filter).map_err(config)?;
    memory::protect().log();
    memory::use_small_pages();
    check(&conf)?;
    let mut hangup = Hangup::new().map_err(failed)?;
    let asked = Shutdown::from_signals().map_err(failed)?;
    let shutdown = Shutdown::new();
    // Before anything is counted: earlier counts, such as those of TLS, would be lost.
    let prometheus = telemetry::install_metrics(&shutdown).map_err(failed)?;
    let tls = Tls::load_checked(&conf.tls, &conf.cluster, env.clock.clone(), None).map_err(config)?;
    if tls.identity().role != Role::Authority {
        return Err(config(format!("tls.cert belongs to {}; role authority is needed", tls.identity())));
    }
    let files = Files::at_start(&conf)?;
    let schema = files.schema.clone();
    let customers =
        SILENT_CONNECTIONS_MAX + NEW_CONNECTIONS_MAX + AUTHENTICATED_CONNECTIONS_MAX + ENDING_CONNECTIONS_MAX;
    let machines = machines_port(files.inventory.machines().count(), conf.handshakes_per_source);
    descriptors::raise(machines.descriptors() + customers);
    let local = open_local(&conf, &env)?;
    let records = local.key_storage.records(Opener::Passphrase(&passphrase)).map_err(failed)?;
    drop(passphrase);
    let guard = Arc::new(StoreGuard::open(&conf.data_dir).map_err(config)?);
    metrics::describe();
    access::describe();
    let health = Health::new(asked.clone());
    // Not ready until callers are served; the first probe already sees this.
    let (serving, seen) = watch::channel(Err("starting".to_owned()));
    health.watch_ready("serving", seen);
    serve_pages(&conf, &env, &tls, health::router(health.clone(), prometheus))?;
    let control = Control::bind(&conf.data_dir).map_err(failed)?;
    shutdown.spawn(control.serve(local.clone(), shutdown.clone()));
    shutdown.spawn(tls.clone().watch(shutdown.clone()));
    let ca = Arc::new(Certifier::new(local.issuer.clone(), local.key_storage.clone()).map_err(failed)?);
    let renewals = Renewals::new(ca.clone(), tls.clone(), local.audit.clone(), env.clone());
    // Before the store is contacted, since voters refuse an expired certificate.
    until_shutdown(&shutdown, renewals.clone().keep_own());
    let ports = Ports::bind(&conf, &env, &tls, &renewals, &guard, &shutdown)?;
    let https = ports.customers.as_ref().map(|(_, https)| https.clone());
    if let Some(https) = https.clone() {
        shutdown.spawn(https.watch(shutdown.clone()));
    }
    let serving_app = local.app.clone();
    let app = assemble(conf, local, tls, files, records, guard, build.record_format)?;
    show(&app);
    let progress = follow(&app, &shutdown);
    check_health(&app, &health, progress.clone());
    // From here on it may wait for the store without a time limit.
    systemd::serving(health.clone());
    let done = asked.run_or_stop(bootstrap(&app, &schema, progress.clone())).await;
    let Some(()) = done.transpose()? else { return finish(shutdown).await };
    spawn_watchers(&app, &health, progress.clone(), &shutdown);
    let _ = serving_app.set(Arc::downgrade(&app));
    let Some(()) = asked.run_or_stop(prepare(&app)).await else { return finish(shutdown).await };
    serve_callers(&app, ca, renewals, ports, progress, &shutdown)?;
    let _ = serving.send_replace(Ok(String::new()));
    tracing::info!(version = build.version, cluster = %app.conf.cluster, "the authority is serving");
    until_asked(&app, &asked, &mut hangup, https).await;
    finish(shutdown).await
}

fn check(conf: &AuthorityConfig) -> Result<(), ProcessError> {
    if conf.voters.is_empty() || conf.voters.len() > VOTERS_MAX {
        return Err(config(format!("voters: name 1 to {VOTERS_MAX}")));
    }
    if conf.peers.len() >= AUTHORITIES_MAX || !conf.peers.iter().all(|peer| is_address(peer) && !peer.contains(',')) {
        return Err(config(format!(
            "peers: name at most {} other authorities, each as host:port",
            AUTHORITIES_MAX - 1
        )));
    }
    Ok(())
}

/// Waits for the store, and writes the records that it lacks.
async fn bootstrap(
    app: &App,
    schema: &Schema,
    progress: watch::Receiver<Option<Progress>>,
) -> Result<(), ProcessError> {
    wait_for_store(progress).await;
    // Revocations must be known before any caller is served.
    revoked::until_read(app.publisher.client(), app.tls.revocations(), app.publisher.guard()).await;
    match app.publisher.guard().check() {
        Ok(()) => put_what_is_missing(app, schema, false).await,
        // An operator must first confirm that this store is ours: only that call is answered.
        Err(_) => Ok(()),
    }
}

/// Opens this process's directory, in which the issuer's keys must not be, and its audit log.
fn open_local(conf: &AuthorityConfig, env: &Env) -> Result<Local, ProcessError> {
    let (key_storage, audit) = open_directory(&conf.data_dir, env)?;
    audit.configure(conf.audit);
    if *key_storage.cluster() != conf.cluster {
        return Err(config(format!(
            "cluster: is {}, the keys in data_dir are of {}",
            conf.cluster,
            key_storage.cluster()
        )));
    }
    if key_storage.has(Secret::Ca) || !key_storage.generations().map_err(config)?.is_empty() {
        let problem =
            "data_dir: the issuer's keys are here: name the directory `serve` that `cinnabar-issuer init` made";
        return Err(config(problem));
    }
    Ok(Local { key_storage, audit, issuer: Arc::new(Remote::new(&conf.issuer)), env: env.clone(), app: Arc::default() })
}

/// Serves probes and metrics: to this machine, and to scrapers on other machines.
fn serve_pages(conf: &AuthorityConfig, env: &Env, tls: &Arc<Tls>, pages: Router) -> Result<(), ProcessError> {
    if let Some(address) = conf.admin_listen {
        let admin = Admin::bind(address, &*env.net).map_err(config)?;
        tokio::spawn(admin.serve(pages.clone()));
    }
    if let Some(address) = conf.metrics_listen {
        scrape::start(address, tls.clone(), pages, env).map_err(config)?;
    }
    Ok(())
}

/// Runs until it is asked to stop; a SIGHUP reloads the certificates, the inventory and the schema.
async fn until_asked(app: &Arc<App>, asked: &Shutdown, hangup: &mut Hangup, https: Option<Arc<Https>>) {
    while asked.run_or_stop(hangup.recv()).await.is_some() {
        let tls = app.tls.clone();
        match blocking(move || tls.reload()).await {
            Ok(Ok(outcome)) => tracing::info!(?outcome, "certificate files checked"),
            Ok(Err(error)) => tracing::error!(%error, "new certificates refused, the old ones stay in use"),
            Err(_) => {}
        }
        reload_and_log(app).await;
        if let Some(https) = https.clone() {
            https.look(&mut String::new()).await;
        }
    }
}

/// Waits until the store has a signed head, which changes of zones need, and applies changes that were made to the
/// files while no process ran.
async fn prepare(app: &Arc<App>) {
    while app.publisher.record_index().read().head().is_none() && app.publisher.guard().check().is_ok() {
        tokio::time::sleep(HEAD_POLL).await;
    }
    catch_up(app).await;
}

/// Follows the other authorities, signs heads, destroys unused policy keys, restores missing records and updates the
/// gauges, until the shutdown.
fn spawn_watchers(app: &Arc<App>, health: &Health, progress: watch::Receiver<Option<Progress>>, shutdown: &Shutdown) {
    let (replication, peers) = (app.replication.clone(), app.peers.clone());
    // Remarks only: a standby serves callers like the leader, and so does an authority whose peers fail.
    health.check_ready("leader", move || Ok(role(&peers).to_owned()));
    health.check_ready("peers", move || Ok(replication.problems().join(" ")));
    let own = Arc::downgrade(app);
    health.check_ready("record_key", move || match own.upgrade() {
        Some(app) if !app.can_sign() => Err(PublishError::SignerEnded.to_string()),
        _ => Ok(String::new()),
    });
    let own = app.clone();
    until_shutdown(shutdown, async move { own.replication.run(&own).await });
    let retirement = Retirement::new(app.publisher.clone(), app.audit.clone(), app.env.clone());
    let retired = retirement.run(progress.clone());
    let (publisher, env) = (app.publisher.clone(), app.env.clone());
    let signed = app.peers.clone().while_leader(move || head::run(publisher.clone(), progress.clone(), env.clone()));
    let (publisher, audit) = (app.publisher.clone(), app.audit.clone());
    let healer = Healer { publisher, audit, inventory: app.inventory.clone(), clock: app.env.clock.clone() };
    let healed = healer.run();
    let looked = gauges::run(app.clone());
    let resumed = actions::resume(app.audit.clone());
    let issuer = app.issuer.clone();
    until_shutdown(shutdown, async move {
        tokio::select! {
            () = signed => {}
            () = retired => {}
            () = healed => {}
            () = looked => {}
            () = resumed => {}
            () = issuer.keys.watch() => {}
        }
    });
}

fn role(peers: &Peers) -> &'static str {
    if peers.is_leader() { "leader" } else { "standby" }
}

fn assemble(
    conf: AuthorityConfig,
    local: Local,
    tls: Arc<Tls>,
    Files { inventory, digest, .. }: Files,
    records: RecordSigningKey,
    guard: Arc<StoreGuard>,
    record_format: u8,
) -> Result<Arc<App>, ProcessError> {
    let (Local { key_storage, audit, issuer: keys, env, .. }, cores) = (local, cores());
    let cluster = conf.cluster.clone();
    let target = Target::Tcp { addresses: conf.voters.clone(), tls: tls.clone(), roles: VOTER_ROLES };
    let client = Client::new(ClientConfig { target, env: env.clone(), deadline: STORE_DEADLINE }).map_err(failed)?;
    let verifier = Verifier::knowing(cluster.clone(), key_storage.signers()).reading(record_format);
    let record_index = RecordIndex::new(verifier).with_policy_key_max_age(conf.policy_key_max_age.0);
    let record_index = Arc::new(RwLock::new(record_index.obeying(tls.revocations().clone())));
    let publisher = Publisher::new(client, record_index.clone(), cluster.clone(), records, env.clone()).guarded(guard);
    let publisher = Arc::new(publisher);
    // The records may name this key already, if an earlier start was interrupted.
    for next in [key_storage.next_records(), key_storage.offered_records()] {
        next.map_err(failed)?.into_iter().for_each(|next| publisher.add_record_key(Arc::new(next)));
    }
    let (inventory, measured) = (Arc::new(ArcSwap::from_pointee(inventory)), Arc::<ArcSwap<RoundTrips>>::default());
    let (rng, seen) = (env.rng.clone(), measured.clone());
    let policies = Arc::new(Policies::new(cluster.clone(), record_index, inventory.clone(), seen, rng));
    let issuer = Issuer { publisher: publisher.clone(), keys, audit: audit.clone(), env: env.clone() };
    let issuer = Arc::new(issuer);
    let uploads = Arc::new(Uploads {
        cluster,
        publisher: publisher.clone(),
        policies: policies.clone(),
        audit: audit.clone(),
        env: env.clone(),
        cores,
    });
    let wrapping = Arc::new(Wrapping::new(uploads.clone(), issuer.clone()));
    let reloading = tokio::sync::Mutex::default();
    Ok(Arc::new(App {
        publisher,
        policies,
        uploads,
        key_storage,
        issuer,
        wrapping,
        peers: Arc::new(Peers::new(&conf.peers, &process_name(&conf), &tls, &env)),
        replication: Arc::<Replication>::default(),
        audit,
        inventory,
        inventory_digest: digest.into(),
        measured,
        tls,
        env,
        record_format,
        conf,
        reloading,
    }))
}

/// The ports, bound before anything else can fail, the webhook and the ACME CA.
struct Ports {
    /// Takes the router of the members' port, which so far serves only renewals.
    members: watch::Sender<Option<Router>>,
    customers: Option<(BoxListener, Arc<Https>)>,
    webhook: Option<Webhook>,
    acme: Option<acme::Ca>,
}

impl Ports {
    fn bind(
        conf: &AuthorityConfig,
        env: &Env,
        tls: &Arc<Tls>,
        renewals: &Renewals,
        store: &StoreGuard,
        shutdown: &Shutdown,
    ) -> Result<Self, ProcessError> {
        let webhook = conf.webhook.clone().map(|webhook| Webhook::load(webhook, conf.cluster.clone(), env.clone()));
        let webhook = webhook.transpose().map_err(config)?;
        let acme = conf.acme.clone().map(|acme| acme::Ca::load(acme, env)).transpose().map_err(config)?;
        let bound =
            |key: &str, address| env.net.listen(address).map_err(|error| config(format!("{key}: {address}: {error}")));
        let customers = conf.customers.as_ref().map(|customers| {
            let files = HttpsFiles { cert: customers.cert.clone(), key: customers.key.clone() };
            let tls = Https::load(files, env.clock.clone()).map_err(config)?;
            Ok::<_, ProcessError>((bound("customers.listen", customers.listen)?, tls))
        });
        let (listener, customers) = (bound("listen", conf.listen)?, customers.transpose()?);
        let (members, started) = watch::channel(None);
        let renewals = with_grpc(Router::new(), Routes::new(renewals.early(store.revoked()).server()));
        let router = startup::router(renewals, started, tls.clone(), shutdown.clone());
        // The inventory may grow while this process runs.
        let limits = machines_port(MACHINES_MAX, conf.handshakes_per_source);
        let acceptor = Acceptor::for_authority(listener, tls.clone(), limits);
        let life = Duration::from_secs(MEMBER_CONNECTION_LIFE_S_MAX);
        shutdown.spawn(https::serve_members(acceptor, router, life, shutdown.clone()));
        Ok(Self { members, customers, webhook, acme })
    }
}

/// Adds the gRPC services, behind their table of roles.
fn with_grpc(router: Router, grpc: Routes) -> Router {
    let calls = ServiceBuilder::new().layer(guard()).service(grpc);
    let calls =
        MapRequest::new(calls, |request| server::browser::without_identity(request).map(tonic::body::Body::new));
    let router = router.route_service("/cinnabar.authority.v1.Machine/{call}", calls.clone());
    let router = router.route_service("/cinnabar.authority.v1.Peer/{call}", calls.clone());
    router.route_service("/cinnabar.authority.v1.Renewal/{call}", calls)
}

/// Serves machines and operators on one port, customers on the other.
fn serve_callers(
    app: &Arc<App>,
    ca: Arc<Certifier>,
    renewals: Arc<Renewals>,
    ports: Ports,
    progress: watch::Receiver<Option<Progress>>,
    shutdown: &Shutdown,
) -> Result<(), ProcessError> {
    let reports = Arc::new(Reports::new(app.env.clock.clone(), app.measured.clone()));
    let raised = format::run(app.publisher.record_index().clone(), reports.clone(), app.record_format);
    until_shutdown(shutdown, raised);
    let publisher = app.publisher.clone();
    until_shutdown(shutdown, async move { serving::run(&publisher).await });
    let process = process_name(&app.conf);
    let sharing = Sharing::new(&process, app.publisher.clone(), reports.clone(), app.env.clock.clone());
    until_shutdown(shutdown, sharing.run());
    let rotations = Rotations::new(&process, app.issuer.clone(), reports.clone(), app.inventory.clone());
    let rotations = Arc::new(rotations.with_peers(app.peers.clone()));
    until_shutdown(shutdown, rotations.clone().run());
    let machines = Machines::new(machines::Dependencies {
        publisher: app.publisher.clone(),
        inventory: app.inventory.clone(),
        issuer: app.issuer.clone(),
        ca: ca.clone(),
        audit: app.audit.clone(),
        reports: reports.clone(),
        env: app.env.clone(),
    });
    let machines = Arc::new(machines.map_err(|problem| failed(problem.detail()))?);
    let zones = Arc::new(Zones { publisher: app.publisher.clone(), audit: app.audit.clone(), env: app.env.clone() });
    until_shutdown(shutdown, end_revoked(zones.clone()));
    let wrapping = app.wrapping.clone();
    until_shutdown(shutdown, app.peers.clone().while_leader(move || wrapping.clone().run()));
    let api = Api::new(app.uploads.clone(), zones, Some(machines.clone()));
    keep_certificates(app, &api, &reports, ports.acme, shutdown);
    let (publisher, key_storage) = (app.publisher.clone(), app.key_storage.clone());
    let signers = Signers::new(publisher, key_storage, app.audit.clone(), app.env.clone());
    let signers = Arc::new(signers.with_peers(app.peers.clone()));
    let peers = PeerService::server(app.clone(), signers.clone());
    until_shutdown(shutdown, signers.clone().run());
    let cluster_ca = replace_ca(app, ca, &renewals, &reports, shutdown)?;
    let restrictions = Arc::new(Restrictions::new(app.uploads.clone()));
    until_shutdown(shutdown, restrictions.clone().run());
    let _ = (api.watch.set(watch_holders(app, reports, ports.webhook, shutdown)), api.app.set(app.clone()));
    if !app.peers.all.is_empty() {
        let _ = api.barrier.set(Barrier::new(app.publisher.client().clone(), progress.clone()));
    }
    let restore = Arc::new(Restore::new(app.clone(), progress));
    let admin = Administration { restore: restore.clone(), rotations, signers, cluster_ca, restrictions };
    let _ = (api.admin.set(admin), api.shutdown.set(shutdown.clone()));
    until_shutdown(shutdown, async move { restore.run().await });
    let router = server::router(api);
    if let (Some((listener, tls)), Some(conf)) = (ports.customers, &app.conf.customers) {
        let room = Connections::new(conf.per_source);
        shutdown.spawn(https::serve_customers(listener, tls, room, router.clone(), shutdown.clone()));
    }
    let grpc = Routes::new(MachineService::server(machines, authorities(&app.conf)));
    let grpc = grpc.add_service(renewals.server()).add_service(peers);
    ports.members.send_replace(Some(with_grpc(router, grpc)));
    Ok(())
}

/// The addresses that machines learn: none for a single authority, which they know already.
fn authorities(conf: &AuthorityConfig) -> Vec<String> {
    let all = conf.address();
    all.split(',').filter(|address| !conf.peers.is_empty() && is_address(address)).map(str::to_owned).collect()
}

/// Deletes expired copies, former keys and requests. The leader also keeps the canaries, and gets certificates from
/// the ACME CA if there is one.
fn keep_certificates(app: &App, api: &Api, reports: &Arc<Reports>, ca: Option<acme::Ca>, shutdown: &Shutdown) {
    let canaries = Canaries { uploads: app.uploads.clone(), reports: reports.clone(), is_on: app.conf.canaries };
    let canaries = api.canaries.get_or_init(|| Arc::new(canaries)).clone();
    until_shutdown(shutdown, app.peers.clone().while_leader(move || canaries.clone().run()));
    until_shutdown(shutdown, undo::expire(api.uploads.clone()));
    until_shutdown(shutdown, former::expire(api.uploads.clone()));
    until_shutdown(shutdown, requests::expire(api.uploads.clone()));
    if let Some(ca) = ca {
        let acme = api.acme.get_or_init(|| Acme::new(api.uploads.clone(), reports.clone(), ca)).clone();
        until_shutdown(shutdown, app.peers.clone().while_leader(move || acme.clone().run()));
    }
}

/// A name that differs from those of the authority's other processes and stays the same after a restart.
fn process_name(conf: &AuthorityConfig) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    // Copied machines may have the same host name.
    let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    format!("{} {}:{} {}", machine.trim(), host.trim(), conf.data_dir.display(), conf.listen)
}

/// Replaces the cluster's CA when an operator asks for it.
fn replace_ca(
    app: &App,
    certifier: Arc<Certifier>,
    renewals: &Renewals,
    reports: &Arc<Reports>,
    shutdown: &Shutdown,
) -> Result<Arc<ClusterCa>, ProcessError> {
    let known = app.conf.data_dir.join(TRUST_FILE);
    let (tls, follower) = (app.tls.clone(), CaFollower::new(app.tls.clone(), known).map_err(config)?);
    let (publisher, audit, env) = (app.publisher.clone(), app.audit.clone(), app.env.clone());
    let (follower, reports) = (Arc::new(follower), reports.clone());
    let deps =
        cluster_ca::Dependencies { publisher, certifier, audit, tls, follower, reports, peers: app.peers.clone(), env };
    let cluster_ca = Arc::new(ClusterCa::new(&process_name(&app.conf), deps));
    let _ = renewals.cluster_ca.set(cluster_ca.clone());
    until_shutdown(shutdown, cluster_ca.clone().run());
    Ok(cluster_ca)
}

/// Watches the holders of the policies in use, and sends changes to the webhook.
fn watch_holders(app: &App, reports: Arc<Reports>, webhook: Option<Webhook>, shutdown: &Shutdown) -> Arc<Watch> {
    let (publisher, clock) = (app.publisher.clone(), app.env.clock.clone());
    let watch = Arc::new(Watch::new(publisher, reports, app.inventory.clone(), app.measured.clone(), clock));
    until_shutdown(shutdown, watch.clone().run());
    if let Some(webhook) = webhook {
        let (peers, notices) = (app.peers.clone(), watch.notices());
        until_shutdown(shutdown, async move { peers.while_leader(|| webhook.run(notices.clone())).await });
    }
    watch
}

/// Ends tokens of revoked certificates, as long as this process runs.
async fn end_revoked(zones: Arc<Zones>) {
    loop {
        if let Err(problem) = zones.end_revoked().await {
            tracing::warn!(
                problem = problem.detail(),
                "failed to revoke the tokens of a revoked certificate; retrying"
            );
        }
        tokio::time::sleep(REVOKED_POLL_INTERVAL).await;
    }
}

fn follow(app: &Arc<App>, shutdown: &Shutdown) -> watch::Receiver<Option<Progress>> {
    let (progress, seen) = watch::channel(None);
    let follower = Follower {
        client: app.publisher.client().clone(),
        tls: app.tls.clone(),
        env: app.env.clone(),
        record_index: app.publisher.record_index().clone(),
        guard: app.publisher.guard().clone(),
        progress,
    };
    let (client, guard) = (app.publisher.client().clone(), app.publisher.guard().clone());
    let revoked = revoked::follow(client, app.tls.revocations().clone(), guard);
    until_shutdown(shutdown, async move {
        tokio::select! { () = follower.run() => {}, () = revoked => {} }
    });
    seen
}

async fn wait_for_store(mut progress: watch::Receiver<Option<Progress>>) {
    let known = progress.wait_for(Option::is_some);
    tokio::pin!(known);
    loop {
        match tokio::time::timeout(STORE_TIMEOUT, &mut known).await {
            Ok(_) => return,
            Err(_) => tracing::warn!("still waiting for a voter of the store"),
        }
    }
}

fn check_health(app: &Arc<App>, health: &Health, progress: watch::Receiver<Option<Progress>>) {
    let (clock, guard) = (app.env.clock.clone(), app.publisher.guard().clone());
    health.check_ready("store", move || {
        guard.check().map_err(|replaced| replaced.to_string())?;
        let progress = progress.borrow();
        let found = progress.as_ref().ok_or("no contact with a voter yet")?;
        let silent_ms = clock.unix_ms().saturating_sub(found.checkpoint.unix_ms);
        if u128::from(silent_ms) > STORE_SILENT_MAX.as_millis() {
            return Err(format!("last contact with a voter was {} s ago", silent_ms / 1_000));
        }
        Ok(format!("at entry {}", found.checkpoint.index))
    });
    let tls = app.tls.clone();
    health.check_ready("certificate", move || Ok(tls.remark()));
    let issuer = app.issuer.clone();
    health.check_ready("system_keys", move || {
        // Uploads and handshakes work without the issuer.
        let status = match issuer.keys.state() {
            Ok(state) => state.to_string(),
            Err(problem) => return Ok(problem.detail().to_owned()),
        };
        let missing = issuer.missing().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        Ok(if missing.is_empty() { status } else { format!("{status}; none of generation {missing} here") })
    });
    let audit = app.audit.clone();
    health.check_ready("audit_log", move || match audit.failing() {
        Some(problem) => Err(format!("{problem}: nothing can be changed until the disk of data_dir has room")),
        None => Ok(String::new()),
    });
    let publisher = app.publisher.clone();
    health.check_ready("system", move || {
        let record_index = publisher.record_index().read();
        let active = record_index.active_system().ok_or("no generation of the system is active")?;
        Ok(format!("generation {}", active.generation))
    });
}

/// The parts of the process that work without the store.
#[derive(Clone)]
struct Local {
    key_storage: Arc<KeyDirectory>,
    audit: Arc<Audit>,
    issuer: Arc<Remote>,
    env: Env,
    /// All other parts, once the store is read.
    app: Arc<OnceLock<Weak<App>>>,
}

/// The control socket of `serve`: it reports the status, and seals the record-signing key to other recipients.
impl Handler for Local {
    fn execute(&self, request: Request, actor: &str) -> Result<Option<IssuedPem>, String> {
        match request {
            Request::Status => Ok(None),
            Request::Recipients { with, wanted } if wanted.which == KeySelection::Records => {
                let changed =
                    recipients::change(&self.key_storage, &self.audit, actor, &with, &wanted, |_, opener, to| {
                        self.key_storage.change_record_recipients(opener, to, &*self.env.rng)
                    });
                changed.map(|()| None)
            }
            _ => {
                Err("the keys are in the issuer's directory: name that one, or the one above both, with --dir"
                    .to_owned())
            }
        }
    }

    async fn status(&self) -> Answer {
        self.issuer.refresh().await;
        let status = Answer::status(&self.key_storage, &self.audit, self.issuer.state().ok());
        match self.app.get().and_then(Weak::upgrade) {
            Some(app) => Answer { role: role(&app.peers).to_owned(), cannot_open: app.cannot_open(), ..status },
            None => Answer { role: "starting".to_owned(), ..status },
        }
    }
}
