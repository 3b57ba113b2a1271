//! A data center's edge node and terminator are replaced, one after the other, while visitors come.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::fixture::{EdgeFixture, READY_MAX};
use super::visits::HOST;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::http;
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::Program;

/// Number of concurrent visitors.
const VISITORS: usize = 4;
/// Number of times that each process is replaced.
const ROUNDS: usize = 3;
/// Number of visits between two changes.
const BETWEEN: usize = 20;
/// Maximum time for a process to end.
const END_MAX: Duration = Duration::from_secs(40);
/// A visitor's time limit: longer than the terminator's, so that a busy machine does not count as a failure.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Ends the visits, even if the test panics, because it waits for their threads.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// A client that trusts this CA and resumes no session.
fn client(ca: &Path) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// One full handshake and one request.
fn visit(config: &Arc<ClientConfig>, at: SocketAddr) -> io::Result<()> {
    let socket = TcpStream::connect_timeout(&at, TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let name = ServerName::try_from(HOST).map_err(io::Error::other)?;
    let connection = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
    let mut tls = StreamOwned::new(connection, socket);
    tls.write_all(format!("GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    tls.read_to_string(&mut answer)?;
    if answer.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(io::Error::other(format!("answered {answer:?}"))) }
}

#[test]
fn a_rolling_restart_of_an_edge_node_and_its_terminator_fails_no_handshake() {
    let mut fixture = EdgeFixture::running(93, &["fra"]);
    fixture.upload("ecdsa", &[HOST], false, "region: EU");
    fixture.await_served(HOST);
    // From here on this test runs both processes itself.
    fixture.edge_mut("fra").kill_9();
    let (fixture, edge) = (&fixture, fixture.edge("fra"));
    let [node, config] = ["edge.toml", "terminate.toml"].map(|file| edge.dir.join(file).display().to_string());
    let node = Program::cinnabar("fra-node", ["edge", "--config", &node], &edge.dir);
    // As described in docs/upgrading.md: two services with different administrative addresses.
    let terminators = ["a", "b"].map(|name| {
        let admin = free_address();
        let sets = [format!("admin_listen={admin}"), "limits.handshake_time=30s".to_owned()];
        let args = ["--config", &config, "--set", &sets[0], "--set", &sets[1]];
        (Program::built("cinnabar-terminator", &format!("fra-terminate-{name}"), args, &edge.dir), admin)
    });
    let node_is_ready = || {
        eventually(READY_MAX, "the edge node is ready", || edge.readiness().filter(|answer| answer.status == 200));
    };
    let is_ready = |admin: SocketAddr| {
        eventually(READY_MAX, "the terminator is ready", || {
            http::get(admin, "/readyz").ok().filter(|answer| answer.status == 200)
        });
    };
    let mut running_node = node.start();
    node_is_ready();
    let mut running = terminators[0].0.start();
    is_ready(terminators[0].1);

    let config = client(&fixture.shop_ca());
    // The kill may have lost the upload. A node is ready with the copy on its disk, and catches up afterwards.
    eventually(READY_MAX, "the site is served again", || visit(&config, edge.visitors).ok());
    let (visits, over, failures) = (AtomicUsize::new(0), AtomicBool::new(false), Mutex::new(Vec::new()));
    let more_visits = || {
        let wanted = visits.load(Ordering::SeqCst) + BETWEEN;
        eventually(READY_MAX, "visits go on", || (visits.load(Ordering::SeqCst) >= wanted).then_some(()));
    };
    thread::scope(|scope| {
        for _ in 0..VISITORS {
            scope.spawn(|| {
                while !over.load(Ordering::SeqCst) {
                    if let Err(error) = visit(&config, edge.visitors) {
                        failures.lock().unwrap().push(error.to_string());
                    }
                    visits.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        let _over = StopGuard(&over);
        for round in 0..ROUNDS {
            more_visits();
            assert_eq!(running_node.terminate(END_MAX), Some(0));
            running_node = node.start();
            node_is_ready();
            more_visits();
            let (next, admin) = &terminators[(round + 1) % 2];
            let mut last = std::mem::replace(&mut running, next.start());
            is_ready(*admin);
            assert_eq!(last.terminate(END_MAX), Some(0));
        }
        more_visits();
    });
    let (visits, failures) = (visits.into_inner(), failures.into_inner().unwrap());
    let kinds: BTreeSet<&String> = failures.iter().collect();
    assert!(failures.is_empty(), "{} of {visits} visits failed: {kinds:?}", failures.len());
}
