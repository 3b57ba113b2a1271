//! An edge node, a terminator in its own process, an upstream that answers, and clients.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::{ClientSessionMemoryCache, ClientSessionStore, Resumption};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, NamedGroup, RootCertStore, SupportedProtocolVersion};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;

use crate::edge::{Ca, Server, State};

pub const TLS12: &SupportedProtocolVersion = &rustls::version::TLS12;
pub const TLS13: &SupportedProtocolVersion = &rustls::version::TLS13;
/// Maximum wait for any expected event.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub type Stream = TlsStream<TcpStream>;

pub struct World {
    pub directory: TempDir,
    pub socket: PathBuf,
    pub edge: Arc<State>,
    pub ca: Ca,
    server: Option<Server>,
}

impl World {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("edge.sock");
        let mut world = Self { directory, socket, edge: Arc::default(), ca: Ca::new(), server: None };
        world.start_edge();
        world
    }

    pub fn start_edge(&mut self) {
        self.server = Some(Server::start(&self.socket, &self.edge));
    }

    pub fn kill_edge(&mut self) {
        self.server = None;
    }

    /// Starts a terminator; `more` are lines of its configuration, tables last.
    pub async fn terminate(&self, more: &str) -> Terminator {
        let admin = crate::free_address();
        let text = format!(
            "listen = [\"127.0.0.1:0\"]\nedge_socket = {:?}\nadmin_listen = \"{admin}\"\n{more}\n",
            self.socket.display().to_string(),
        );
        let path = self.directory.path().join(format!("terminate-{}.toml", admin.port()));
        std::fs::write(&path, text).unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "child", "--ignored", "--nocapture"])
            .env(crate::CHILD, &path)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stderr = child.stderr.take().unwrap();
        let mut terminator = Terminator { child, address: admin, admin };
        let (found, address) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                eprintln!("terminator: {line}");
                if let Some((_, rest)) = line.split_once("listening=") {
                    let _ = found.send(rest.split_whitespace().next().unwrap_or_default().to_owned());
                }
            }
        });
        let address = tokio::task::spawn_blocking(move || address.recv_timeout(TIMEOUT)).await.unwrap();
        terminator.address = address.expect("it listens").parse().unwrap();
        terminator
    }

    /// A client that trusts our CA, supports only this version, and finds its stored sessions under any name.
    pub fn client(&self, version: &'static SupportedProtocolVersion) -> Arc<ClientConfig> {
        self.client_with(version, |_| true)
    }

    /// The same with these cipher suites only.
    pub fn client_with(
        &self,
        version: &'static SupportedProtocolVersion,
        suites: impl Fn(rustls::CipherSuite) -> bool,
    ) -> Arc<ClientConfig> {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        provider.cipher_suites.retain(|suite| suites(suite.suite()));
        self.client_of(version, provider)
    }

    /// The same with this cryptography.
    pub fn client_of(
        &self,
        version: &'static SupportedProtocolVersion,
        provider: rustls::crypto::CryptoProvider,
    ) -> Arc<ClientConfig> {
        let provider = Arc::new(provider);
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(self.ca.der.clone())).unwrap();
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.resumption = Resumption::store(Arc::new(AnyName(ClientSessionMemoryCache::new(256))));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Arc::new(config)
    }
}

/// Stores the sessions of all names under one name.
#[derive(Debug)]
struct AnyName(ClientSessionMemoryCache);

fn one() -> ServerName<'static> {
    ServerName::try_from("one.example").unwrap()
}

impl ClientSessionStore for AnyName {
    fn set_kx_hint(&self, _: ServerName<'static>, group: NamedGroup) {
        self.0.set_kx_hint(one(), group);
    }

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        self.0.kx_hint(&one())
    }

    fn set_tls12_session(&self, _: ServerName<'static>, value: rustls::client::Tls12ClientSessionValue) {
        self.0.set_tls12_session(one(), value);
    }

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<rustls::client::Tls12ClientSessionValue> {
        self.0.tls12_session(&one())
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {
        self.0.remove_tls12_session(&one());
    }

    fn insert_tls13_ticket(&self, _: ServerName<'static>, value: rustls::client::Tls13ClientSessionValue) {
        self.0.insert_tls13_ticket(one(), value);
    }

    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<rustls::client::Tls13ClientSessionValue> {
        self.0.take_tls13_ticket(&one())
    }
}

/// Repeats a check until it holds.
pub async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("never: {what}"));
}

/// Full or resumed; a request for another key share before it makes no difference.
pub fn kind(stream: &Stream) -> rustls::HandshakeKind {
    match stream.get_ref().1.handshake_kind().unwrap() {
        rustls::HandshakeKind::FullWithHelloRetryRequest => rustls::HandshakeKind::Full,
        kind => kind,
    }
}

pub struct Terminator {
    child: Child,
    pub address: SocketAddr,
    pub admin: SocketAddr,
}

impl Terminator {
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub async fn connect(&self, client: &Arc<ClientConfig>, name: &str) -> std::io::Result<Stream> {
        let tcp = TcpStream::connect(self.address).await?;
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let connecting = tokio_rustls::TlsConnector::from(client.clone()).connect(name, tcp);
        tokio::time::timeout(TIMEOUT, connecting).await.expect("the handshake ends")
    }

    /// Connects, sends a line that is echoed, and disconnects; returns the kind of handshake.
    pub async fn visit(&self, client: &Arc<ClientConfig>, name: &str) -> rustls::HandshakeKind {
        let mut stream = self.connect(client, name).await.unwrap();
        stream.write_all(b"hello\n").await.unwrap();
        let mut read = [0; 6];
        stream.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"hello\n");
        stream.shutdown().await.unwrap();
        assert_eq!(stream.read(&mut read).await.unwrap(), 0, "close_notify answers close_notify");
        kind(&stream)
    }

    /// A page of the administrative listener.
    pub async fn page(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.admin).await.unwrap();
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).await.unwrap();
        page
    }

    /// The sum of a metric's values whose line contains all of `with`.
    pub async fn metric(&self, name: &str, with: &[&str]) -> f64 {
        let page = self.page("/metrics").await;
        let lines = page.lines().filter(|line| line.starts_with(name) && with.iter().all(|word| line.contains(word)));
        let values: Vec<f64> = lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
        assert!(!values.is_empty(), "no metric {name} {with:?}");
        values.iter().sum()
    }

    /// Waits until a metric has at least this value.
    pub async fn until(&self, name: &str, with: &[&str], least: f64) {
        let waiting = async {
            while self.metric(name, with).await < least {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("{name} {with:?} stays below {least}"));
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_raw(i32::try_from(self.pid()).unwrap()).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Requests a shutdown, and waits; returns the exit code.
    pub async fn stop(mut self) -> Option<i32> {
        self.signal(rustix::process::Signal::TERM);
        self.wait().await
    }

    /// Waits for the end of the process; returns the exit code.
    pub async fn wait(&mut self) -> Option<i32> {
        for _ in 0..TIMEOUT.as_millis() / 20 {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("it does not end");
    }
}

impl Drop for Terminator {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts an upstream that sends back what it receives and then ends; returns the line for the configuration.
pub async fn echo() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                let _ = tokio::io::copy(&mut from, &mut to).await;
                let _ = to.shutdown().await;
            });
        }
    });
    format!("upstream = \"{address}\"")
}
