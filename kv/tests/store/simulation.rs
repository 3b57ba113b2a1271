//! A whole cluster of voters on one thread: clock and network are simulated, the disk is the machine's real one.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cinnabar_kv::process::run_voter;
use cinnabar_kv::store::{self, Engine, MemoryEngine};
use cinnabar_kv_api::proto::InitRequest;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::{COPY_ROLES, Client, ClientConfig, Key, Op, Target};
use cinnabar_runtime::config::load_with;
use cinnabar_runtime::env::{BoxIo, BoxListener, Listener, SystemRng};
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Clock, Env, Net, Role, Tls, TlsFiles, simulation};
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::child;

/// Wall time at the start: 2026-01-01.
const START_MS: u64 = 1_767_225_600_000;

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
struct Wires(Mutex<HashMap<SocketAddr, mpsc::UnboundedSender<Incoming>>>);

impl Net for Wires {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>> {
        let address: SocketAddr = address.parse().unwrap();
        let (near, far) = tokio::io::duplex(64 * 1024);
        let ports = self.0.lock().unwrap();
        let taken = ports.get(&address).is_some_and(|port| port.send((Box::new(far), address)).is_ok());
        let refused = io::ErrorKind::ConnectionRefused;
        Box::pin(async move { if taken { Ok(Box::new(near) as BoxIo) } else { Err(refused.into()) } })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener> {
        let (port, incoming) = mpsc::unbounded_channel();
        self.0.lock().unwrap().insert(address, port);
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

#[tokio::test(start_paused = true)]
async fn voters_elect_write_and_sync_on_one_thread() {
    // Other tests of this program start threads.
    let Some(directory) = child::argument() else {
        let directory = tempfile::tempdir().unwrap();
        return child::run("simulation::voters_elect_write_and_sync_on_one_thread", directory.path());
    };
    let before = threads();
    let _simulated = simulation::enter(Rc::new(Machine));
    store::simulate_with(|_| Ok(Arc::new(MemoryEngine::default()) as Arc<dyn Engine>));
    let env = Env { clock: Arc::new(Time(Instant::now())), rng: Arc::new(SystemRng), net: Arc::new(Wires::default()) };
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
    let addresses = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"].map(str::to_owned);
    for (n, address) in addresses.iter().enumerate() {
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
        tokio::spawn(run_voter(env.clone(), load_with(Some(&conf), "TEST", [], &[]).unwrap(), "test", |_| Ok(())));
    }
    let load = |files: &TlsFiles| Tls::load(files, &cluster, env.clock.clone()).unwrap();
    let operator = load(&certify(Role::Operator, "olga"));
    let channel = operator.channel(&addresses[0], &[Role::Voter], None, env.net.clone());
    tokio::time::sleep(Duration::from_secs(1)).await;
    ClusterClient::new(channel).init(InitRequest { addresses: addresses.to_vec() }).await.unwrap();

    let tls = load(&certify(Role::Authority, "anna"));
    let target = Target::Tcp { addresses: addresses.to_vec(), tls, roles: COPY_ROLES };
    let client = Client::new(ClientConfig { target, env: env.clone(), deadline: Duration::from_secs(30) }).unwrap();
    for n in 0..20 {
        let op = Op::Put { key: Key::new(format!("k/{n}").into_bytes()).unwrap(), value: vec![n; 100].into() };
        client.write(Vec::new(), vec![op]).await.unwrap();
    }
    // Long enough for the state to be flushed and the log to be purged.
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(threads(), before, "something works on a separate thread");
}
