//! The attacks. Attacks that are `free` cost the attacker nothing: no data, slow data, half a request.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::limits::BUDGET_DEFAULT;
use cinnabar_edge_api::{Input, Scheme, SignRequest};
use cinnabar_kv_api::VOTER_ROLES;
use cinnabar_kv_api::proto::namespaces_client::NamespacesClient;
use cinnabar_kv_api::proto::writes_client::WritesClient;
use cinnabar_kv_api::proto::{PublishRequest, TableRecord, WriteRequest};
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};
use futures::{StreamExt, stream};
use rustls::pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::DosTest;
use super::flood::{AGAIN, From, attack, drip, drip_http, flood, flood_locally, say_nothing};
use super::honest::{HOST, POLICY, uploads};
use cinnabar_harness::cluster::{CLUSTER, Credentials};
use cinnabar_harness::deadline::Deadline;
use cinnabar_harness::https::{Https, presenting, trusting};

/// Connections to each terminator: more than its limit of concurrent handshakes.
const VISITORS: usize = 2_100;
/// Connections to each port with mutual TLS.
const PEERS: usize = 300;
/// Number of requests with incomplete bodies.
const HALVES: usize = 256;
/// Connections to a local socket.
const LOCAL: usize = 2_100;
/// Slow HTTP/1.1 callers at each store port, and at all local sockets together.
const HTTP_PEERS: usize = 60;
const HTTP_LOCAL: usize = 600;
/// Idle Redis connections: more than one user may have.
const REDIS: usize = 1_100;
/// Stalled publishes at each voter: more than one caller may have.
const STALLED: usize = 8;
/// Messages of a bulk table, and the records in each.
const BULK: (usize, usize) = (4, 500);
/// Streams of writes that are requested from each voter.
const STREAMS: usize = 500;
/// Maximum time until a voter accepts the first of them.
const FIRST_STREAM_MAX: Duration = Duration::from_secs(60);
/// Pause before the first one is requested again.
const FIRST_STREAM_PAUSE: Duration = Duration::from_millis(50);
/// Number of names that are requested at once, and the pause of each client.
const NAMES: (usize, Duration) = (8, Duration::from_millis(20));
/// Number of policies for which one zone requests keys.
const POLICIES: usize = 100;
/// Number of signatures that a peer requests at once.
const SIGNATURES: usize = 64;
/// Open requests for RSA-8192 at each edge node, per core: more than a lane of the signer holds.
const EXPENSIVE: usize = cinnabar_edge::limits::RSA_QUEUE_PER_CORE + 32;

/// One attack.
pub struct Attack {
    /// Name for the table.
    pub name: &'static str,
    /// Is the attack free for the attacker? Then no user may notice it.
    pub free: bool,
    /// Attacks until the deadline, and cleans up.
    pub run: fn(&mut DosTest, Deadline),
}

const fn free(name: &'static str, run: fn(&mut DosTest, Deadline)) -> Attack {
    Attack { name, free: true, run }
}

const fn costly(name: &'static str, run: fn(&mut DosTest, Deadline)) -> Attack {
    Attack { name, free: false, run }
}

/// All attacks in order; the first one shows the difference between two quiet periods.
pub const ATTACKS: [Attack; 17] = [
    free("nobody", |_, until| thread::sleep(until.left())),
    free("silent visitors, one address", |dos, until| silent_visitors(dos, From::One, until)),
    free("silent visitors, many addresses", |dos, until| silent_visitors(dos, From::Many, until)),
    free("visitors that send a byte a second", slow_visitors),
    free("silence at mutual TLS", silent_peers),
    free("half a body, anonymous", |dos, until| half_bodies(dos, None, until)),
    free("half a body, with a token", |dos, until| {
        let token = std::fs::read_to_string(&dos.fixture.token).unwrap();
        half_bodies(dos, Some(token), until);
    }),
    free("local sockets", local_sockets),
    free("silent streams of writes", silent_streams),
    free("slow callers of tables", slow_callers),
    costly("a zone minting policies", policies),
    costly("random server names", random_names),
    costly("a peer asking without end", greedy_peer),
    costly("replicas that join and leave", replicas),
    costly("a disk that fills", full_disk),
    costly("a service's bulk load", bulk_load),
    costly("a zone with RSA-8192", expensive_key),
];

fn terminators(dos: &DosTest) -> Vec<SocketAddr> {
    dos.fixture.edges.iter().map(|edge| edge.visitors).collect()
}

fn silent_visitors(dos: &mut DosTest, from: From, until: Deadline) {
    attack(flood(&terminators(dos), VISITORS, from, until, |stream, _| say_nothing(stream)));
}

fn slow_visitors(dos: &mut DosTest, until: Deadline) {
    attack(flood(&terminators(dos), VISITORS, From::Many, until, |stream, _| drip(stream)));
}

fn silent_peers(dos: &mut DosTest, until: Deadline) {
    let authority = &dos.fixture.core;
    let edges = dos.fixture.edges.iter().flat_map(|edge| [edge.store, edge.signer]);
    let ports: Vec<_> =
        authority.cluster.voter_addresses().into_iter().chain(edges).chain([authority.listen]).collect();
    attack(flood(&ports, PEERS, From::Many, until, |stream, _| say_nothing(stream)));
}

fn half_bodies(dos: &mut DosTest, token: Option<String>, until: Deadline) {
    let authority = &dos.fixture.core;
    let trust = TlsConnector::from(trusting(&authority.directory.join("web.pem")).unwrap());
    let at = authority.customers;
    let who = token.map(|token| format!("Authorization: Bearer {}\r\n", token.trim())).unwrap_or_default();
    let half = format!(
        "POST /v1/policies:check HTTP/1.1\r\nHost: {at}\r\n{who}Content-Type: application/json\r\nContent-Length: 400\r\n\
         \r\n{{\"policy\": \""
    );
    let half = Arc::new(half);
    attack(flood(&[at], HALVES, From::Many, until, move |stream, _| {
        let (trust, half) = (trust.clone(), half.clone());
        async move {
            let mut stream = trust.connect(ServerName::from(at.ip()), stream).await?;
            stream.write_all(half.as_bytes()).await?;
            say_nothing(stream).await
        }
    }));
}

fn local_sockets(dos: &mut DosTest, until: Deadline) {
    let sockets: Vec<_> = dos.fixture.edges.iter().flat_map(|edge| [edge.socket(), edge.dir.join("kv.sock")]).collect();
    attack(flood_locally(&sockets, LOCAL, until, |stream, _| say_nothing(stream)));
}

/// Callers that hold every listener for tables, and do next to nothing.
fn slow_callers(dos: &mut DosTest, until: Deadline) {
    let (cluster, edges) = (&dos.fixture.core.cluster, &dos.fixture.edges);
    let env = Env::system();
    let tls = writer(dos, "slow", &env);
    let ports: Vec<_> = cluster.voter_addresses().into_iter().chain(edges.iter().map(|edge| edge.store)).collect();
    let sockets: Vec<_> = edges.iter().map(|edge| edge.dir.join("kv.sock")).collect();
    let trust = TlsConnector::from(presenting(&cluster.credentials("service", "slow")).unwrap());
    let remote = flood(&ports, HTTP_PEERS, From::Many, until, move |stream, n| {
        let trust = trust.clone();
        async move { drip_http(trust.connect(ServerName::from(stream.peer_addr()?.ip()), stream).await?, n).await }
    });
    let local = flood_locally(&sockets, HTTP_LOCAL, until, drip_http);
    let redis = [dos.redis];
    let idle = flood(&redis, REDIS, From::One, until, |stream, _| say_nothing(stream));
    attack(async {
        let mut stalled = JoinSet::new();
        for voter in cluster.voter_addresses().repeat(STALLED) {
            let mut client = NamespacesClient::new(tls.channel(&voter.to_string(), VOTER_ROLES, None, env.net.clone()));
            stalled.spawn(async move {
                while !until.passed() {
                    let records = stream::iter([part("slow", 0..1, 0)]).chain(stream::pending());
                    let _ = timeout(until.left(), client.publish(records)).await;
                    sleep(AGAIN.min(until.left())).await;
                }
            });
        }
        futures::future::join4(remote, local, idle, stalled.join_all()).await;
    });
}

/// A service that replaces all records of its table, again and again.
fn bulk_load(dos: &mut DosTest, until: Deadline) {
    let (env, voter) = (Env::system(), dos.fixture.core.cluster.voter_addresses()[0]);
    let tls = writer(dos, "bulk", &env);
    attack(async {
        let mut client = NamespacesClient::new(tls.channel(&voter.to_string(), VOTER_ROLES, None, env.net.clone()));
        let (first, mut round) = (Deadline::after(FIRST_STREAM_MAX), 0);
        // Without a committed table nothing was attacked.
        while round == 0 || !until.passed() {
            let mut parts: Vec<_> = (0..BULK.0).map(|n| part("bulk", n * BULK.1..(n + 1) * BULK.1, round)).collect();
            parts.push(PublishRequest { end: true, ..PublishRequest::default() });
            match timeout(FIRST_STREAM_MAX, client.publish(stream::iter(parts))).await {
                Ok(Ok(_)) => round += 1,
                rejection => {
                    assert!(round > 0 || !first.passed(), "no table was accepted: {rejection:?}");
                    sleep(FIRST_STREAM_PAUSE).await;
                }
            }
        }
    });
}

/// Creates a namespace if it is missing; returns the identity of its service.
fn writer(dos: &DosTest, name: &str, env: &Env) -> Arc<Tls> {
    let cluster = &dos.fixture.core.cluster;
    if let Err(failed) = cluster.operate(&cluster.await_leader(None), ["namespace", "create", name]) {
        assert!(failed.stderr.contains("namespace-exists"), "{failed}");
    }
    tls_of(dos, "service", name, env)
}

/// Records of a table, with values of 100 bytes that differ in each round.
fn part(namespace: &str, keys: Range<usize>, round: usize) -> PublishRequest {
    let record = |n: usize| TableRecord { key: n.to_string().into(), value: format!("{round:0100}").into() };
    PublishRequest { namespace: namespace.to_owned(), records: keys.map(record).collect(), ..PublishRequest::default() }
}

/// A service that opens streams of writes to every voter, and sends nothing.
fn silent_streams(dos: &mut DosTest, until: Deadline) {
    let (env, voters) = (Env::system(), dos.fixture.core.cluster.voter_addresses());
    let tls = tls_of(dos, "service", "silent", &env);
    attack(async move {
        let mut open = Vec::new();
        for voter in voters {
            let mut client = WritesClient::new(tls.channel(&voter.to_string(), VOTER_ROLES, None, env.net.clone()));
            let silence = stream::pending::<WriteRequest>;
            // Without a stream nothing is attacked, and the voter may still count those of the round before.
            let first = Deadline::after(FIRST_STREAM_MAX);
            open.push(loop {
                match timeout(first.left(), client.stream(silence())).await {
                    Ok(Ok(stream)) => break stream,
                    rejection => assert!(!first.passed(), "{voter} accepted no stream: {rejection:?}"),
                }
                sleep(FIRST_STREAM_PAUSE).await;
            });
            for _ in 1..STREAMS {
                open.extend(timeout(until.left(), client.stream(silence())).await.ok().and_then(Result::ok));
            }
        }
        sleep(until.left()).await;
    });
}

/// A valid identity for an attacker.
fn tls_of(dos: &DosTest, role: &str, name: &str, env: &Env) -> Arc<Tls> {
    let Credentials { ca, cert, key } = dos.fixture.core.cluster.credentials(role, name);
    Tls::load(&TlsFiles { ca, cert, key }, &CLUSTER.parse().unwrap(), env.clock.clone()).unwrap()
}

/// Uploads with a new policy each time: each one excludes another set of countries.
fn policies(dos: &mut DosTest, until: Deadline) {
    const OTHERS: [&str; 8] = ["US", "JP", "BR", "IN", "ZA", "AU", "CA", "MX"];
    let policy = |n: usize| {
        let others = OTHERS.iter().enumerate().filter(|(bit, _)| (n + 1) >> bit & 1 == 1);
        others.fold(POLICY.to_owned(), |policy, (_, country)| format!("{policy} and (not country: {country})"))
    };
    let fixture = &dos.fixture.core;
    let (zone, domain) = ("minting", "minting.example");
    let token = fixture.operate(&["token", "create", "--zone", zone]).ok();
    let token = token.and_then(|made| made["token"].as_str().map(str::to_owned));
    let token = token.unwrap_or_else(|| fixture.zone(zone, domain, &[]));
    let bodies = uploads(&dos.fixture, domain, (0..POLICIES).map(policy));
    let customer = Https::new(fixture.customers, trusting(&fixture.directory.join("web.pem")).unwrap());
    attack(async {
        for body in bodies {
            let _ = timeout(until.left(), customer.post("/v1/zones/minting/certificates", &token, body)).await;
        }
        sleep(until.left()).await;
    });
}

/// Complete handshakes for names that one wildcard serves, and for names that are not served.
fn random_names(dos: &mut DosTest, until: Deadline) {
    dos.fixture.upload("wild", &["*.wild.shop.example"], false, POLICY);
    let trust = TlsConnector::from(dos.fixture.visitor().forgetful().config());
    let next = Arc::new(AtomicUsize::new(0));
    attack(flood(&terminators(dos), NAMES.0, From::Many, until, move |stream, _| {
        let (trust, n) = (trust.clone(), next.fetch_add(1, Ordering::Relaxed));
        let name = if n.is_multiple_of(4) { format!("x{n}.{HOST}") } else { format!("x{n}.wild.shop.example") };
        async move {
            let name = ServerName::try_from(name).map_err(io::Error::other)?;
            trust.connect(name, stream).await.map(drop)
        }
    }));
}

/// A machine that requests signatures from another machine as fast as it gets them, with its own certificate.
fn greedy_peer(dos: &mut DosTest, until: Deadline) {
    let (peer, asked) = (dos.fixture.edge("cdg"), dos.fixture.edge("fra"));
    let env = Env::system();
    let tls = tls_of(dos, "edge", "cdg-1", &env);
    let (local, address) = (peer.socket(), asked.signer.to_string());
    attack(async move {
        let request = request_for(&EdgeClient::new(&local), HOST, Scheme::EcdsaSecp256r1Sha256).await;
        let client = EdgeClient::over(tls.channel(&address, &[Role::Edge], None, env.net));
        let mut asking = JoinSet::new();
        for _ in 0..SIGNATURES {
            let (client, request) = (client.clone(), request.clone());
            asking.spawn(async move {
                while !until.passed() {
                    let _ = client.sign(request.clone()).await;
                }
            });
        }
        asking.join_all().await;
    });
}

/// A request for a signature with the key of a site.
async fn request_for(node: &EdgeClient, host: &str, scheme: Scheme) -> SignRequest {
    let found = node.certificates(host).await.unwrap().remove(0);
    SignRequest {
        id: 0,
        zone: found.zone,
        certificate: found.id,
        spki_sha256: found.spki_sha256.as_ref().try_into().unwrap(),
        scheme,
        input: Input::certificate_verify(&[7; 32]),
        budget: BUDGET_DEFAULT,
        client: None,
        traceparent: String::new(),
    }
}

/// A zone with the most expensive key, whose visitors request more signatures than any edge node can make or forward.
fn expensive_key(dos: &mut DosTest, until: Deadline) {
    let (zone, host, length) = ("expensive", "expensive.example", until.left());
    let (fixture, key) = (&dos.fixture, cinnabar_harness::process::root().join("authority/testdata/rsa8192.key"));
    let pair = rcgen::KeyPair::from_pem(&std::fs::read_to_string(&key).unwrap()).unwrap();
    let (certificate, _) = fixture.certificate_for(zone, &[host], &pair);
    let token = fixture.core.directory.join("expensive.token");
    cinnabar_runtime::file::write_synced(&token, fixture.core.zone(zone, host, &[]).as_bytes(), 0o600, true).unwrap();
    let add = ["cert", "add", zone, "--certificate", &certificate, "--key-file", key.to_str().unwrap()];
    let policy = ["--policy", POLICY, "--acknowledge", "few-holders"];
    fixture.core.ask_as_customer(&[&add[..], &policy[..]].concat(), &token).unwrap();
    fixture.await_served(host);
    // The upload takes a good part of a short attack.
    let (until, count) = (Deadline::after(length), EXPENSIVE * cinnabar_harness::machine::cpus());
    attack(async {
        let mut asking = JoinSet::new();
        for edge in &fixture.edges {
            let client = EdgeClient::new(&edge.socket());
            let request = request_for(&client, host, Scheme::RsaPssRsaeSha256).await;
            for n in 0..count {
                let (client, request) = (client.clone(), request.clone());
                asking.spawn(async move {
                    sleep(AGAIN.mul_f64(n as f64 / count as f64)).await;
                    while !until.passed() {
                        let _ = timeout(until.left(), client.sign(request.clone())).await;
                        sleep(AGAIN.min(until.left())).await;
                    }
                });
            }
        }
        asking.join_all().await;
    });
}

fn replicas(dos: &mut DosTest, until: Deadline) {
    let cluster = &mut dos.fixture.core.cluster;
    let voters = cluster.names_of(true);
    let voters: Vec<&str> = voters.iter().map(String::as_str).collect();
    for n in 0.. {
        if until.passed() {
            return;
        }
        let name = format!("guest{n}");
        cluster.add_replica(&name, &voters);
        thread::sleep(Duration::from_millis(300).min(until.left()));
        cluster.kill_9(&name);
    }
}

/// Fills the disk of a voter that is not the leader; frees the space and restarts the voter at the end.
fn full_disk(dos: &mut DosTest, until: Deadline) {
    let cluster = &mut dos.fixture.core.cluster;
    let leader = cluster.await_leader(None);
    let voters = cluster.names_of(true);
    let place = voters.iter().position(|name| *name != leader).expect("three voters");
    let Some(disk) = dos.disks.get(place) else { return thread::sleep(until.left()) };
    let filler = disk.fill();
    thread::sleep(until.left());
    std::fs::remove_file(filler).unwrap();
    cluster.kill_9(&voters[place]);
    cluster.start(&voters[place]);
}
