//! Ticket keys over time, and between nodes with signed records and mutual TLS.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use cinnabar_authority_api::records::{Machine, MachineState, Mode};
use cinnabar_edge_api::limits::TICKET_KEYS_MAX;
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::{Acceptor, AcceptorLimits, Revocation, grpc};
use tonic::Code;
use tonic::service::Routes;

use super::*;
use crate::fixture::{NOW_MS, World};
use crate::limits::{TICKET_AHEAD_MS, TICKET_HOUR_MS, TICKET_KEYS_PER_HOUR_MAX};
use crate::server::serve_local;
use crate::server::socket::Socket;
use crate::server::tickets::TicketService;
use crate::signer::SignMetrics;
use crate::testing::Cluster;

const HEAD_MAX_MS: u64 = 24 * TICKET_HOUR_MS;

fn secrets(keys: proto::TicketKeys) -> Vec<Bytes> {
    keys.keys.into_iter().map(|key| key.secret).collect()
}

fn set_at(now_ms: u64) -> KeySet {
    let mut keys = KeySet::default();
    keys.advance(now_ms, &SystemRng).unwrap();
    keys
}

#[test]
fn a_key_is_known_before_its_hour_encrypts_during_it_and_decrypts_for_one_more() {
    let mut keys = set_at(NOW_MS);
    let mut at = |after_ms| {
        keys.advance(NOW_MS + after_ms, &SystemRng).unwrap();
        secrets(keys.message())
    };
    let [first] = &at(TICKET_HOUR_MS - TICKET_AHEAD_MS - 1)[..] else { panic!("one key") };
    let [encrypts, second] = &at(TICKET_HOUR_MS - 1)[..] else { panic!("two keys") };
    assert!(encrypts == first && second != first);
    assert_eq!(at(TICKET_HOUR_MS), [second.clone(), first.clone()]);
    assert_eq!(at(2 * TICKET_HOUR_MS)[1..], *std::slice::from_ref(second));
    assert_eq!(at(0).len(), 2, "a clock that went back keeps no key of a later hour than the next");
}

#[test]
fn merged_keys_do_not_depend_on_the_order_and_the_oldest_encrypts() {
    let nodes: Vec<KeySet> = (0..20).map(|n| set_at(NOW_MS + n)).collect();
    let (mut forward, mut backward) = (set_at(NOW_MS + 100), set_at(NOW_MS + 100));
    for (one, other) in nodes.iter().zip(nodes.iter().rev()) {
        forward.merge(&one.message());
        backward.merge(&other.message());
    }
    let merged = secrets(forward.message());
    assert_eq!(merged, secrets(backward.message()));
    assert_eq!((merged.len(), &merged[0]), (TICKET_KEYS_PER_HOUR_MAX, &secrets(nodes[0].message())[0]));
    assert!(nodes.iter().all(|node| !forward.merge(&node.message())), "the exchange comes to rest");
}

#[test]
fn a_lying_sibling_adds_no_short_key_no_lasting_key_and_no_unbounded_number() {
    let (mut keys, hour) = (set_at(NOW_MS), NOW_MS / TICKET_HOUR_MS);
    let key = |bytes, hour, made_ms| proto::TicketKey { secret: vec![1; bytes].into(), hour, made_ms };
    let bad = [(0, hour), (31, hour), (33, hour), (32, hour - 2), (32, hour + 2), (32, u64::MAX)];
    assert!(!keys.merge(&proto::TicketKeys { keys: bad.map(|(bytes, hour)| key(bytes, hour, 0)).into() }));
    for round in 0..10 {
        keys.merge(&proto::TicketKeys { keys: (0..999).map(|n| key(32, hour - 1 + n % 3, round * 999 + n)).collect() });
    }
    assert_eq!(keys.message().keys.len(), TICKET_KEYS_MAX);
    keys.advance(NOW_MS + 3 * TICKET_HOUR_MS, &SystemRng).unwrap();
    assert_eq!(keys.message().keys.len(), 1);
}

struct Network {
    world: World,
    cluster: Cluster,
}

/// A node that serves its keys. It reads new records only in [`Node::catch_up`].
struct Node {
    tickets: Arc<Tickets>,
    address: String,
}

impl Network {
    fn new() -> Self {
        Self { world: World::new(Mode::Production), cluster: Cluster::new() }
    }

    /// Starts machines, each in the data center with which its name begins.
    fn start<const N: usize>(&mut self, machines: [&str; N]) -> [Node; N] {
        let nodes = machines.map(|machine| {
            let env = Env { clock: self.world.store.clock.clone(), ..Env::system() };
            let listener = env.net.listen("127.0.0.1:0".parse().unwrap()).unwrap();
            let address = listener.local_addr().unwrap().to_string();
            self.place(machine, &machine[..3], &address);
            self.world.store.cover();
            let tls = self.cluster.tls(&format!("spiffe://acme/edge/{machine}"));
            let staleness = Staleness { head_max_ms: HEAD_MAX_MS, remote_stale_max_ms: u64::MAX };
            let tickets = Tickets::new(self.world.store.record_index_of(machine, None), staleness, tls.clone(), env);
            let service = TicketService::server(tickets.clone(), Vec::new(), Shutdown::new());
            let incoming = Acceptor::new(listener, tls, AcceptorLimits::default());
            tokio::spawn(grpc::server().add_service(service).serve_with_incoming(incoming));
            Node { tickets, address }
        });
        nodes.iter().for_each(Node::catch_up);
        nodes
    }

    fn place(&mut self, machine: &str, data_center: &str, address: &str) {
        let (id, data_center) = (machine.parse().unwrap(), data_center.parse().unwrap());
        let (address, state) = (address.to_owned(), MachineState::Live);
        self.world.store.put(Machine { id, data_center, issued: Vec::new(), address, state });
    }

    /// Requests a node's keys with its own hash of the roster, which every member can compute.
    async fn steal(&self, identity: &str, from: &Node) -> Code {
        let tls = self.cluster.tls(&format!("spiffe://acme/{identity}"));
        let mut client = EdgeClient::over(tls.channel(&from.address, &[Role::Edge], None, Env::system().net)).tickets();
        let roster_sha256 = from.tickets.state.borrow().roster_sha256.clone().into();
        let answer = client.fetch(proto::FetchTicketKeysRequest { roster_sha256 }).await;
        answer.map_or_else(|status| status.code(), |_| Code::Ok)
    }
}

impl Node {
    fn catch_up(&self) {
        self.tickets.record_index.catch_up();
        self.tickets.look();
    }

    fn secrets(&self) -> Vec<Bytes> {
        secrets(self.tickets.state.borrow().keys())
    }

    fn has_none_of(&self, old: &[Bytes]) -> bool {
        self.secrets().iter().all(|secret| !old.contains(secret))
    }

    async fn fetch(&self, from: &Self) -> Result<(), RejectionCode> {
        self.tickets.fetch(from.tickets.record_index.me(), &from.address).await.map_err(|rejection| rejection.code)
    }
}

/// Lets nodes exchange their keys by themselves, until all have the same ones; returns these.
async fn converge(nodes: &[&Node]) -> Vec<Bytes> {
    let shutdown = Shutdown::new();
    for node in nodes {
        shutdown.spawn(node.tickets.clone().run(shutdown.clone()));
    }
    let agreeing = async {
        while nodes.iter().any(|node| node.secrets() != nodes[0].secrets()) {
            sleep(TICKET_FETCH_PAUSE_FIRST).await;
        }
    };
    timeout(12 * TICKET_FETCH_PAUSE_MAX, agreeing).await.expect("the nodes converge");
    shutdown.trigger();
    nodes[0].secrets()
}

#[tokio::test]
async fn siblings_converge_after_a_partition_and_a_restart_and_lose_no_key() {
    let mut network = Network::new();
    let [a, b, c] = network.start(["fra-1", "fra-2", "fra-3"]);
    a.fetch(&b).await.unwrap();
    let sides = [a.secrets(), c.secrets()].concat();
    let healed = converge(&[&a, &b, &c]).await;
    assert_eq!(healed, sides);
    let [restarted, joined] = network.start(["fra-1", "fra-4"]);
    [&b, &c].into_iter().for_each(Node::catch_up);
    assert_eq!(converge(&[&restarted, &b, &c, &joined]).await[..3], healed);
}

#[tokio::test]
async fn only_a_machine_of_the_same_data_center_that_is_not_revoked_gets_keys() {
    let mut network = Network::new();
    let [node, _, _] = network.start(["fra-1", "fra-2", "iad-1"]);
    assert_eq!(network.steal("edge/fra-2", &node).await, Code::Ok);
    for untrusted in ["edge/iad-1", "edge/fra-9", "operator/fra-2", "service/fra-2", "replica/fra-2"] {
        assert_eq!(network.steal(untrusted, &node).await, Code::PermissionDenied, "{untrusted}");
    }
    network.world.revoke("fra-2");
    node.tickets.record_index.catch_up();
    assert_eq!(network.steal("edge/fra-2", &node).await, Code::PermissionDenied, "before the roster is read again");
    node.catch_up();
    assert_eq!(network.steal("edge/fra-2", &node).await, Code::PermissionDenied);
}

#[tokio::test]
async fn a_sibling_that_missed_a_revocation_brings_no_old_key_back_and_gets_no_new_one() {
    let mut network = Network::new();
    let [knows, late, stolen] = network.start(["fra-1", "fra-2", "fra-3"]);
    let old = converge(&[&knows, &late, &stolen]).await;
    network.world.revoke("fra-3");
    knows.catch_up();
    assert_eq!(knows.fetch(&late).await, Err(RejectionCode::Stale));
    assert_eq!(late.fetch(&knows).await, Err(RejectionCode::Stale));
    assert_eq!(knows.fetch(&stolen).await, Err(RejectionCode::NotPermitted));
    assert!(knows.has_none_of(&old) && late.secrets() == old);
    [&late, &stolen].into_iter().for_each(Node::catch_up);
    assert_eq!(converge(&[&knows, &late]).await.len(), 2);
    assert!(late.has_none_of(&old) && stolen.secrets().is_empty());
}

#[tokio::test]
async fn an_answer_that_crosses_a_revocation_is_not_used() {
    let mut network = Network::new();
    let [node, stolen] = network.start(["fra-1", "fra-2"]);
    let mut fetching = Box::pin(node.fetch(&stolen));
    assert!(futures::poll!(&mut fetching).is_pending());
    network.world.revoke("fra-2");
    node.catch_up();
    fetching.await.unwrap();
    assert!(node.has_none_of(&stolen.secrets()));
}

#[tokio::test]
async fn keys_are_dropped_whenever_somebody_who_may_know_them_is_no_longer_trusted() {
    let mut network = Network::new();
    let [node, _, _] = network.start(["fra-1", "fra-2", "fra-3"]);
    let mut drops = |change: &dyn Fn(&mut Network)| {
        let old = node.secrets();
        change(&mut network);
        node.catch_up();
        assert!(!old.is_empty());
        node.has_none_of(&old)
    };
    assert!(!drops(&|network| network.world.revoke("iad-1")), "another data center");
    assert!(!drops(&|network| network.place("fra-4", "fra", "")), "a new machine");
    assert!(drops(&|network| network.place("fra-2", "ams", "")), "a sibling moved away");
    let certificates = Revocation { role: Role::Edge, name: "fra-3".parse().unwrap(), issued_before_ms: 7 };
    assert!(drops(&|_| assert!(node.tickets.tls.revocations().replace([certificates.clone()]))), "its certificates");
    for key in [[1; 32], [2; 32]] {
        assert!(drops(&|_| node.tickets.tls.revocations().revoke_machine("fra-3", Some(key))), "it enrolled again");
    }
    let came_and_went = |network: &mut Network| {
        network.place("fra-5", "fra", "");
        network.world.revoke("fra-5");
    };
    assert!(drops(&came_and_went));
    assert!(drops(&|network| network.place("fra-1", "iad", "")), "this machine moved away");
    network.world.store.clock.0.fetch_add(HEAD_MAX_MS + 1, Ordering::Relaxed);
    node.catch_up();
    assert!(node.secrets().is_empty(), "its copy is too old to show a revocation");
}

#[tokio::test]
async fn only_listed_users_get_keys_and_each_change_is_pushed() {
    let mut network = Network::new();
    let [node, _] = network.start(["fra-1", "fra-2"]);
    let (directory, shutdown, user) =
        (tempfile::tempdir().unwrap(), Shutdown::new(), rustix::process::getuid().as_raw());
    let watch = async |listed: u32| {
        let socket = directory.path().join(listed.to_string());
        let routes = Routes::new(TicketService::server(node.tickets.clone(), vec![listed], shutdown.clone()));
        let listener = tokio::net::UnixListener::bind(&socket).unwrap().into();
        tokio::spawn(serve_local(routes, Socket::grpc(listener, vec![listed]), SignMetrics::new(), shutdown.clone()));
        EdgeClient::new(&socket).tickets().watch(proto::WatchTicketKeysRequest {}).await
    };
    assert_eq!(watch(user + 1).await.err().map(|status| status.code()), Some(Code::PermissionDenied));
    let mut stream = watch(user).await.unwrap().into_inner();
    let first = secrets(stream.message().await.unwrap().unwrap());
    assert_eq!(first, node.secrets());
    network.world.revoke("fra-2");
    node.catch_up();
    assert!(secrets(stream.message().await.unwrap().unwrap()) == node.secrets() && node.has_none_of(&first));
    shutdown.trigger();
    assert!(stream.message().await.unwrap().is_none(), "an open stream does not delay a shutdown");
}
