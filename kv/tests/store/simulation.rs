//! A whole cluster of voters on one thread: clock and network are simulated, the disk is the machine's real one.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cinnabar_kv::process::run_voter;
use cinnabar_kv::store::{self, Engine, MemoryEngine};
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::{GetRequest, InitRequest};
use cinnabar_kv_api::{COPY_ROLES, Client, ClientConfig, Target};
use cinnabar_runtime::config::load_with;
use cinnabar_runtime::env::{BoxIo, BoxListener, DIAL_TIMEOUT, Listener, SystemRng};
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Clock, Env, Net, Role, Tls, TlsFiles, simulation};
use futures::future::BoxFuture;
use tokio::sync::{SetOnce, mpsc};
use tokio::time::Instant;

use crate::child;
use crate::fixture::put;

/// Wall time at the start: 2026-01-01.
const START_MS: u64 = 1_767_225_600_000;
const ADDRESSES: [&str; 3] = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"];

struct Machine;

impl simulation::Machine for Machine {
    fn exited(&self, code: i32) {
        panic!("a voter ended itself with {code}");
    }
}

struct Time(Instant);

impl Clock for Time {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn unix_ms(&self) -> u64 {
        START_MS + u64::try_from(self.0.elapsed().as_millis()).unwrap()
    }
}

type Incoming = (BoxIo, SocketAddr);

/// Connections that never leave this process.
#[derive(Default)]
struct Wires {
    ports: Mutex<HashMap<SocketAddr, mpsc::UnboundedSender<Incoming>>>,
    /// The host that has become silent.
    cut: SetOnce<&'static str>,
}

/// The network as the host with this address sees it.
struct Host(Arc<Wires>, &'static str);

impl Net for Host {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>> {
        let (wires, ends) = (self.0.clone(), [self.1.to_owned(), address.to_owned()]);
        let is_cut = move |host: &&str| ends.iter().any(|end| end == host);
        let address: SocketAddr = address.parse().unwrap();
        Box::pin(async move {
            if wires.cut.get().is_some_and(&is_cut) {
                tokio::time::sleep(DIAL_TIMEOUT).await;
                return Err(io::ErrorKind::TimedOut.into());
            }
            let ((near, mut from), (far, mut to)) = (tokio::io::duplex(64 * 1024), tokio::io::duplex(64 * 1024));
            let port = wires.ports.lock().unwrap().get(&address).cloned();
            port.and_then(|port| port.send((Box::new(far), address)).ok()).ok_or(io::ErrorKind::ConnectionRefused)?;
            tokio::spawn(async move {
                tokio::select! {
                    true = async { is_cut(wires.cut.wait().await) } => std::future::pending().await,
                    _ = tokio::io::copy_bidirectional(&mut from, &mut to) => {}
                }
            });
            Ok(Box::new(near) as BoxIo)
        })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener> {
        let (port, incoming) = mpsc::unbounded_channel();
        self.0.ports.lock().unwrap().insert(address, port);
        Ok(Box::new(Port { address, incoming: incoming.into() }))
    }
}

struct Port {
    address: SocketAddr,
    incoming: tokio::sync::Mutex<mpsc::UnboundedReceiver<Incoming>>,
}

impl Listener for Port {
    fn accept(&self) -> BoxFuture<'_, io::Result<Incoming>> {
        Box::pin(async { self.incoming.lock().await.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into()) })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

fn threads() -> usize {
    std::fs::read_dir("/proc/self/task").unwrap().count()
}

/// Starts a cluster, and returns a client of each voter.
async fn start(directory: &Path, wires: &Arc<Wires>) -> [Client; 3] {
    store::simulate_with(|_| Ok(Arc::new(MemoryEngine::default()) as Arc<dyn Engine>));
    let net = |address| Arc::new(Host(wires.clone(), address));
    let env = Env { clock: Arc::new(Time(Instant::now())), rng: Arc::new(SystemRng), net: net("client") };
    let cluster = "prod".parse().unwrap();
    let place = |name: &str| directory.join(name);
    let authority = CertificateAuthority::create(&cluster, Validity::days(9, START_MS), &*env.rng).unwrap();
    authority.write(&place("ca.pem"), &place("ca.key"), false).unwrap();
    let certify = |role: Role, name: &str| {
        let files =
            TlsFiles { ca: place("ca.pem"), cert: place(&format!("{name}.pem")), key: place(&format!("{name}.key")) };
        let identity = format!("spiffe://{cluster}/{role}/{name}").parse().unwrap();
        let issued = authority.issue(&identity, &[], Validity::days(1, START_MS), &*env.rng).unwrap();
        issued.write(&files.cert, &files.key, false).unwrap();
        files
    };
    let addresses = ADDRESSES.map(str::to_owned);
    for (n, address) in ADDRESSES.into_iter().enumerate() {
        let files = certify(Role::Voter, &format!("v{n}"));
        let text = format!(
            "cluster = \"{cluster}\"\nlisten = \"{address}\"\ndata_dir = {:?}\n[tls]\nca = {:?}\ncert = {:?}\nkey = {:?}\n",
            place(&format!("data-{n}")),
            files.ca,
            files.cert,
            files.key
        );
        let conf = place(&format!("v{n}.toml"));
        std::fs::write(&conf, text).unwrap();
        let env = Env { net: net(address), ..env.clone() };
        tokio::spawn(run_voter(env, load_with(Some(&conf), "TEST", [], &[]).unwrap(), "test", |_| Ok(())));
    }
    let load = |files: &TlsFiles| Tls::load(files, &cluster, env.clock.clone()).unwrap();
    let operator = load(&certify(Role::Operator, "olga"));
    let channel = operator.channel(&addresses[0], &[Role::Voter], None, env.net.clone());
    tokio::time::sleep(Duration::from_secs(1)).await;
    ClusterClient::new(channel).init(InitRequest { addresses: addresses.to_vec() }).await.unwrap();

    let tls = load(&certify(Role::Authority, "anna"));
    addresses.map(|address| {
        let target = Target::Tcp { addresses: vec![address], tls: tls.clone(), roles: COPY_ROLES };
        Client::new(ClientConfig { target, env: env.clone(), deadline: Duration::from_secs(30) }).unwrap()
    })
}

#[tokio::test(start_paused = true)]
async fn voters_elect_write_and_sync_on_one_thread() {
    // Other tests of this program start threads.
    let Some(directory) = child::argument() else {
        let directory = tempfile::tempdir().unwrap();
        return child::run("simulation::voters_elect_write_and_sync_on_one_thread", directory.path());
    };
    let before = threads();
    let _simulated = simulation::enter(Rc::new(Machine));
    let [client, ..] = start(&directory, &Arc::default()).await;
    for n in 0..20 {
        client.write(Vec::new(), vec![put(&format!("k/{n}"), vec![n; 100])]).await.unwrap();
    }
    // Long enough for the state to be flushed and the log to be purged.
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(threads(), before, "something works on a separate thread");
}

#[tokio::test(start_paused = true)]
async fn a_call_that_was_forwarded_to_a_silent_leader_goes_to_the_next_one() {
    let Some(directory) = child::argument() else {
        let (name, directory) =
            ("a_call_that_was_forwarded_to_a_silent_leader_goes_to_the_next_one", tempfile::tempdir());
        return child::run(&format!("simulation::{name}"), directory.unwrap().path());
    };
    let (_simulated, wires) = (simulation::enter(Rc::new(Machine)), Arc::default());
    let clients = start(&directory, &wires).await;
    for client in &clients {
        client.write(Vec::new(), vec![put("k", "before")]).await.unwrap();
    }
    let leader = clients[0].status().await.unwrap().leader;
    let leader = (0..3).find(|n| leader == format!("v{n}")).unwrap();
    wires.cut.set(ADDRESSES[leader]).unwrap();

    let (client, began) = (&clients[(leader + 1) % 3], Instant::now());
    let write = async { client.write(Vec::new(), vec![put("k", "after")]).await.map(|_| began.elapsed()) };
    let request = GetRequest { linearizable: true, ..Client::get_request("k") };
    let read = async { client.get(request).await.map(|_| began.elapsed()) };
    let (written, read) = tokio::try_join!(write, read).unwrap();
    // Simulated time: an election takes up to 4 s, and a connection notices the silence only after 10 s.
    assert!(written.max(read) < Duration::from_secs(7), "write: {written:?}, read: {read:?}");
}
