//! A node in a separate process: the edge node's signer, router and servers, with given records and keys.
//!
//! It reads requests as JSON objects, one per line. Compared with an edge node it has no store, and no agent that
//! decrypts keys. It answers a terminator's requests to the agent itself: certificates by name, and readiness.

use std::collections::HashMap;
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use cinnabar_authority_api::records::Client;
use cinnabar_authority_api::{CertId, MachineId, ZoneId};
use cinnabar_edge::distance::{Distances, DistantNet};
use cinnabar_edge::limits::PEER_CONNECTIONS_MAX;
use cinnabar_edge::record_index::{CertRef, CertView, Holder, Holders, MachineView};
use cinnabar_edge::router::{Peers, Router, RouterConfig};
use cinnabar_edge::server::rates::{Rates, SignRates};
use cinnabar_edge::server::sign::{Keys, Records, SignParams, SignService};
use cinnabar_edge::server::socket::Socket;
use cinnabar_edge::server::{serve_local, serve_peers, signer};
use cinnabar_edge::signer::{SignMetrics, Signer, SigningKey};
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto::agent_server::{Agent, AgentServer};
use cinnabar_edge_api::proto::{self, Certificate, CertificatesRequest, CertificatesResponse};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, SignRequest};
use cinnabar_harness::helper::Helper;
use cinnabar_harness::machine::cpus;
use cinnabar_runtime::{Env, Shutdown, telemetry};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::Fallible;
use crate::material::{FAR, Material};

/// A limit that no benchmark reaches, in signatures per second.
const UNBOUND: u32 = 1_000_000_000;

/// Maximum wait for a connection to the other node.
const CONNECTED_MAX: Duration = Duration::from_secs(20);

/// A node, as seen by the benchmark.
pub struct Node {
    helper: Helper,
    /// Address of its signer for peers.
    pub address: String,
    /// Its Unix socket.
    pub socket: PathBuf,
}

impl Node {
    /// Starts a node; it holds its own keys from [`crate::material::CUSTOMERS`].
    pub async fn start(material: &Material, name: &str) -> Fallible<Self> {
        let helper = Helper::start()?;
        let answer = helper.ask(json!({ "start": name, "directory": material.directory })).await?;
        let text = |field: &str| answer[field].as_str().map(str::to_owned).ok_or("an answer without a place");
        Ok(Self { address: text("address")?, socket: text("socket")?.into(), helper })
    }

    /// Sends the other node's address and distance, in microseconds; returns after the node is connected and has
    /// measured the distance.
    pub async fn knows(&self, other: &Self, round_trip_us: u32) -> Fallible<()> {
        let question = json!({ "far": other.address, "round_trip_us": round_trip_us });
        self.helper.ask(question).await.map(drop)
    }

    /// A client with a separate connection.
    pub fn client(&self) -> EdgeClient {
        EdgeClient::new(&self.socket)
    }

    /// Id of its process.
    pub fn pid(&self) -> u32 {
        self.helper.id()
    }
}

// === inside the process ===

/// Answers requests until the end of the input.
pub fn serve() -> Fallible<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(cpus()).enable_all().build()?;
    let mut running = None;
    for line in std::io::stdin().lock().lines() {
        let question: Value = serde_json::from_str(&line?)?;
        let answer = answer(&runtime, &mut running, &question);
        let answer = answer.unwrap_or_else(|error| json!({ "error": error.to_string() }));
        let mut stdout = std::io::stdout().lock();
        writeln!(stdout, "{answer}")?;
        stdout.flush()?;
    }
    Ok(())
}

fn answer(runtime: &Runtime, running: &mut Option<Inside>, question: &Value) -> Fallible<Value> {
    let text = |field: &str| question[field].as_str().ok_or(format!("{field} is missing"));
    if let Ok(name) = text("start") {
        let material = Material::load(Path::new(text("directory")?))?;
        let inside = runtime.block_on(async { Inside::start(&material, name) })?;
        let answer = json!({ "address": inside.address, "socket": inside.socket });
        *running = Some(inside);
        return Ok(answer);
    }
    let inside = running.as_ref().ok_or("not started")?;
    let micros = question["round_trip_us"].as_u64().ok_or("round_trip_us is missing")?;
    runtime.block_on(inside.knows(text("far")?, u32::try_from(micros)?))?;
    Ok(json!({}))
}

/// A running node.
struct Inside {
    address: String,
    socket: PathBuf,
    facts: Arc<Facts>,
    router: Arc<Router>,
    distances: Arc<Distances>,
}

impl Inside {
    fn start(material: &Material, name: &str) -> Fallible<Self> {
        let shutdown = Shutdown::new();
        // As in a real node: before any metric is used.
        telemetry::install_metrics(&shutdown)?;
        let (system, metrics) = (Env::system(), SignMetrics::new());
        let distances = Arc::new(Distances::default());
        let net = Arc::new(DistantNet::new(system.net.clone(), distances.clone(), system.clock.clone()));
        let env = Env { net, ..system };
        let held = material.customers.iter().filter(|customer| customer.held_by == name);
        let facts = Arc::new(Facts {
            certs: material.certs()?,
            machines: material.machines()?,
            holders: RwLock::default(),
            keys: held.map(|held| Ok((held.shown.id.parse()?, held.key.clone()))).collect::<Fallible<_>>()?,
        });
        let (me, tls) = (name.parse::<MachineId>()?, material.tls(name)?);
        let data_center: cinnabar_authority_api::DataCenterId = name.parse()?;
        let times = RouterConfig::default();
        let router = Router::new(
            times,
            me.clone(),
            data_center.clone(),
            tls.clone(),
            env.clone(),
            facts.clone(),
            metrics.clone(),
        );
        let service = SignService::new(SignParams {
            me,
            data_center,
            records: facts.clone(),
            keys: facts.clone(),
            signer: Arc::new(Signer::start(cpus(), env.clock.clone(), &metrics)?),
            router: router.clone(),
            // The benchmark is one peer with one key: with normal limits it would only measure the limit for one peer.
            rates: Rates::new(
                SignRates { peer_per_second: UNBOUND, zone_per_second: UNBOUND, key_per_second: UNBOUND },
                env.clock.clone(),
            ),
            uids: vec![rustix::process::getuid().as_raw()],
            clock: env.clock.clone(),
            metrics: metrics.clone(),
            shutdown: shutdown.clone(),
        });
        let listener = env.net.listen(([127, 0, 0, 1], 0).into())?;
        let address = listener.local_addr()?.to_string();
        tokio::spawn(serve_peers(
            Routes::default(),
            service.clone(),
            tls,
            listener,
            PEER_CONNECTIONS_MAX,
            metrics.clone(),
            shutdown.clone(),
        ));
        let socket = material.directory.join(format!("{name}-{}.sock", std::process::id()));
        let shown = material.customers.iter().map(|customer| (customer.hostname, customer.shown.clone())).collect();
        let routes = Routes::new(signer(service)).add_service(AgentServer::new(Names { me: name.to_owned(), shown }));
        let (listener, listed) = (UnixListener::bind(&socket)?.into(), vec![rustix::process::getuid().as_raw()]);
        tokio::spawn(serve_local(routes, Socket::grpc(listener, listed), metrics, shutdown.clone()));
        tokio::spawn(router.clone().run(shutdown));
        Ok(Self { address, socket, facts, router, distances })
    }

    async fn knows(&self, far: &str, round_trip_us: u32) -> Fallible<()> {
        let data_center: cinnabar_authority_api::DataCenterId = FAR.parse()?;
        self.distances.place(far, data_center.clone())?;
        self.distances.set(data_center.clone(), round_trip_us)?;
        let holder = Holder { machine: FAR.parse()?, address: far.to_owned() };
        let holders = Holders { data_centers: [(data_center.clone(), vec![holder])].into() };
        *self.facts.holders.write().map_err(|_| "poisoned")? = Arc::new(holders);
        let measured = async {
            loop {
                tokio::time::sleep(Duration::from_millis(20)).await;
                let trip = self.router.round_trips().get(&data_center).copied();
                // Measurements from before the change of the distance lose their weight over time.
                let near = trip.is_some_and(|trip| trip.abs_diff(round_trip_us) < 5_000 + round_trip_us / 5);
                if near && self.router.order(&self.facts.all_peers()).iter().any(|ranked| ranked.healthy > 0) {
                    return;
                }
            }
        };
        Ok(tokio::time::timeout(CONNECTED_MAX, measured).await.map_err(|_| "the nodes do not reach each other")?)
    }
}

/// Records and keys.
struct Facts {
    certs: HashMap<CertId, CertRef>,
    machines: HashMap<MachineId, Arc<MachineView>>,
    keys: HashMap<CertId, Arc<SigningKey>>,
    holders: RwLock<Arc<Holders>>,
}

impl Records for Facts {
    fn cert(&self, _: &ZoneId, id: &CertId) -> Result<CertRef, Rejection> {
        self.certs.get(id).cloned().ok_or_else(|| Rejection::new(RejectionCode::UnknownCertificate, "none"))
    }

    fn cert_shown(&self, zone: &ZoneId, id: &CertId, _: &[u8; 32]) -> Result<CertRef, Rejection> {
        self.cert(zone, id)
    }

    fn client(&self, _: &CertId) -> Option<Arc<Client>> {
        None
    }

    fn may_serve(&self, _: &MachineId) -> bool {
        true
    }

    fn throttle(&self, _: &ZoneId) -> Option<u32> {
        None
    }

    fn machine(&self, id: &MachineId) -> Option<Arc<MachineView>> {
        self.machines.get(id).cloned()
    }

    fn is_revoked(&self, _: &MachineId) -> bool {
        false
    }

    fn holders(&self, _: &CertView) -> Arc<Holders> {
        self.holders.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn may_sign_local(&self) -> Result<(), Rejection> {
        Ok(())
    }

    fn may_sign_for_others(&self) -> Result<(), Rejection> {
        Ok(())
    }
}

impl Peers for Facts {
    fn all_peers(&self) -> Arc<Holders> {
        self.holders.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Keys for Facts {
    fn ask_key_server<'a>(
        &'a self,
        _: &'a CertRef,
        _: &'a SignRequest,
        _: Instant,
    ) -> BoxFuture<'a, Result<proto::Signature, Rejection>> {
        Box::pin(async { Err(Rejection::new(RejectionCode::NotPermitted, "this machine connects to no key server")) })
    }

    fn key<'a>(&'a self, cert: &'a CertRef) -> BoxFuture<'a, Result<Arc<SigningKey>, Rejection>> {
        let held = self.keys.get(&cert.cert.id).cloned();
        Box::pin(async { held.ok_or_else(|| Rejection::new(RejectionCode::NotPermitted, "not held here")) })
    }
}

/// Answers a terminator's requests other than signatures.
struct Names {
    me: String,
    shown: HashMap<&'static str, Certificate>,
}

fn not_here<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("a node of the benchmark"))
}

#[tonic::async_trait]
impl Agent for Names {
    async fn certificates(
        &self,
        request: Request<CertificatesRequest>,
    ) -> Result<Response<CertificatesResponse>, Status> {
        let found = self.shown.get(request.into_inner().hostname.as_str());
        Ok(Response::new(CertificatesResponse {
            certificates: found.into_iter().cloned().collect(),
            ..Default::default()
        }))
    }

    async fn list_certificates(
        &self,
        _: Request<proto::ListCertificatesRequest>,
    ) -> Result<Response<proto::ListCertificatesResponse>, Status> {
        not_here()
    }

    type WatchCertificatesStream = BoxStream<'static, Result<proto::CertificatesChanged, Status>>;

    async fn watch_certificates(
        &self,
        _: Request<proto::WatchCertificatesRequest>,
    ) -> Result<Response<Self::WatchCertificatesStream>, Status> {
        Ok(Response::new(stream::iter([Ok(Default::default())]).chain(stream::pending()).boxed()))
    }

    async fn secret(&self, _: Request<proto::SecretRequest>) -> Result<Response<proto::SecretResponse>, Status> {
        not_here()
    }

    async fn explain(&self, _: Request<proto::ExplainRequest>) -> Result<Response<proto::ExplainResponse>, Status> {
        not_here()
    }

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        let (machine, data_center) = (self.me.clone(), self.me.clone());
        Ok(Response::new(proto::StatusResponse { machine, data_center, ..Default::default() }))
    }

    async fn set_distance(
        &self,
        _: Request<proto::SetDistanceRequest>,
    ) -> Result<Response<proto::SetDistanceResponse>, Status> {
        not_here()
    }
}
