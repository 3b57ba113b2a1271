//! The router over real connections between machines at simulated distances.

mod hedges;
mod pods;

use std::time::Duration;

use cinnabar_edge_api::Scheme;
use cinnabar_runtime::Clock;
use cinnabar_runtime::env::{SystemClock, SystemNet};
use futures::future::join_all;

use super::*;
use crate::distance::{Distances, DistantNet};
use crate::limits::{EJECT_AFTER, TARGETS_MAX};
use crate::record_index::Holder;
use crate::server::rates::SignRates;
use crate::testing::{Cluster, EC, Node, RSA, holders, verify_ec};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Health of a data center, as seen by a node.
#[derive(Debug, PartialEq, Eq)]
struct Health {
    /// Number of connected machines.
    connected: usize,
    /// Number of connected machines that accept requests.
    healthy: usize,
}

impl Router {
    fn health(&self, data_center: &DataCenterId) -> Health {
        let (now, mut there) = (self.env.clock.now(), self.pool.all());
        there.retain(|target| target.data_center == *data_center);
        Health { connected: there.len(), healthy: there.iter().filter(|target| target.is_usable(now)).count() }
    }
}

/// A node without keys, at simulated distances from holders in three data centers.
struct World {
    cluster: Cluster,
    distances: Arc<Distances>,
    asking: Node,
    fra: Node,
    iad: Node,
    gru: Node,
}

impl World {
    async fn new(config: RouterConfig) -> Self {
        let cluster = Cluster::new();
        let (fra, iad, gru) = (
            cluster.node("fra-1", "fra").start().await,
            cluster.node("iad-1", "iad").start().await,
            cluster.node("gru-1", "gru").start().await,
        );
        let distances = Arc::new(Distances::default());
        for (node, micros) in [(&fra, 5_000), (&iad, 30_000), (&gru, 60_000)] {
            distances.place(&node.address, node.data_center.clone()).unwrap();
            distances.set(node.data_center.clone(), micros).unwrap();
            node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
        }
        let mut asking = cluster.node("ams-1", "ams");
        asking.holds = false;
        asking.config = config;
        asking.net = Arc::new(DistantNet::new(Arc::new(SystemNet), distances.clone(), Arc::new(SystemClock)));
        let asking = asking.start().await;
        asking.records.set_holders(&[&fra, &iad, &gru]);
        Self { cluster, distances, asking, fra, iad, gru }
    }

    fn order(&self) -> Vec<String> {
        let order = self.asking.router.order(&holders(&[&self.fra, &self.iad, &self.gru]));
        order.into_iter().map(|ranked| ranked.data_center.to_string()).collect()
    }

    async fn until(&self, what: &str, reached: impl Fn(&Self) -> bool) {
        let waiting = async {
            while !reached(self) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(tokio::time::timeout(TIMEOUT, waiting).await.is_ok(), "{what}: {:?}", self.order());
    }

    async fn measured(&self) {
        self.asking.probe();
        self.until("the order of distance", |world| {
            world.asking.router.round_trips().len() == 3 && world.order() == ["fra", "iad", "gru"]
        })
        .await;
    }

    async fn sign(&self) -> Result<Signature, Rejection> {
        self.asking.local().sign(self.cluster.request(EC, Scheme::EcdsaSecp256r1Sha256)).await
    }
}

/// Settings with twenty times as many probes as a real node.
fn fast() -> RouterConfig {
    RouterConfig {
        deadline: Duration::from_millis(900),
        attempt_timeout: Duration::from_millis(250),
        probe_interval: Duration::from_millis(100),
        pod_size: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_nearest_signs_then_the_second_then_the_third_then_none() {
    let world = World::new(fast()).await;
    world.measured().await;
    for (data_center, gone) in [("fra", &world.fra), ("iad", &world.iad), ("gru", &world.gru)] {
        let signature = world.sign().await.unwrap();
        verify_ec(&world.cluster, &signature);
        assert!(signature.remote && signature.data_center == data_center, "{signature:?}");
        gone.stop().await;
    }
    let rejection = world.sign().await.unwrap_err();
    assert_eq!(rejection.code, RejectionCode::NoHolder, "{rejection:?}");
    // The number of attempts depends on the machines that are known to be down by now.
    assert!(!rejection.tried.is_empty(), "{rejection:?}");
    // After the probes, all machines are considered down.
    world
        .until("nobody is well", |world| {
            ["fra", "iad", "gru"].iter().all(|name| world.asking.router.health(&name.parse().unwrap()).healthy == 0)
        })
        .await;
    let rejection = world.sign().await.unwrap_err();
    assert_eq!((rejection.code, rejection.tried.len()), (RejectionCode::NoHolder, 1), "no retry where all are down");
    world.asking.records.set_holders(&[]);
    assert_eq!(world.sign().await.unwrap_err().tried, []);
    world
        .until("who left is not connected", |world| world.asking.router.health(&"fra".parse().unwrap()).connected == 0)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_by_a_possibly_stale_peer_is_retried_at_the_next() {
    let world = World::new(fast()).await;
    world.measured().await;
    world.fra.records.revoke("ams-1");
    world.iad.records.stale.store(true, Ordering::SeqCst);
    let signature = world.sign().await.unwrap();
    assert_eq!(signature.data_center, "gru");
    // A scheme that does not fit the key does not fit on any machine.
    let wrong = world.cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    let wrong = SignRequest { zone: "other".to_owned(), ..wrong };
    let deadline = SystemClock.now() + TIMEOUT;
    let all = holders(&[&world.fra, &world.iad, &world.gru]);
    let rejection = world.asking.router.sign(&wrong, &all, deadline).await.unwrap_err();
    let codes: Vec<RejectionCode> = rejection.tried.iter().map(|attempt| attempt.code()).collect();
    assert_eq!(rejection.code, RejectionCode::NoHolder);
    assert!(
        codes.contains(&RejectionCode::NotPermitted) && codes.contains(&RejectionCode::UnknownCertificate),
        "{codes:?}"
    );
    world.fra.records.add(&world.cluster, "ams-1", "ams", &[("country", "NL")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_distance_changes_the_order() {
    let world = World::new(fast()).await;
    world.measured().await;
    // With a probe every 2 s, ten seconds are five probes. Here there is a probe every 0.1 s, so the limit is 0.5 s
    // plus the effect of the machine's load. The tests of `latency` prove the number of probes.
    world.distances.set("fra".parse().unwrap(), 175_000).unwrap();
    world.until("fra is last", |world| world.order() == ["iad", "gru", "fra"]).await;
    assert_eq!(world.sign().await.unwrap().data_center, "iad");
    world.distances.set("fra".parse().unwrap(), 1_000).unwrap();
    world.until("fra is first", |world| world.order() == ["fra", "iad", "gru"]).await;
    let trips = world.asking.router.round_trips();
    assert!((25_000..60_000).contains(&trips[&"iad".parse().unwrap()]), "{trips:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn parked_remote_requests_delay_no_local_one() {
    let config = RouterConfig { attempt_timeout: TIMEOUT, deadline: TIMEOUT, ..fast() };
    let cluster = Cluster::new();
    let parked = cluster.node("iad-1", "iad").start().await;
    parked.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let mut asking = cluster.node("ams-1", "ams");
    asking.config = config;
    let asking = Arc::new(asking.start().await);
    asking.records.set_holders(&[&parked]);
    asking.keys.forget(RSA);
    parked.keys.park(RSA);
    let remote = cluster.request(RSA, Scheme::RsaPssRsaeSha256);
    let waiting: Vec<_> = (0..2000)
        .map(|_| {
            let (asking, remote) = (asking.clone(), remote.clone());
            tokio::spawn(async move { asking.local().sign(remote).await })
        })
        .collect();
    while parked.keys_opened() < 2000 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let signature = asking.local().sign(cluster.request(EC, Scheme::EcdsaSecp256r1Sha256)).await.unwrap();
    assert!(!signature.remote);
    verify_ec(&cluster, &signature);
    assert!(waiting.iter().all(|task| !task.is_finished()), "they are parked still");
    parked.keys.release();
    let signatures = join_all(waiting).await;
    let refused = signatures.iter().filter(|answer| !matches!(answer, Ok(Ok(signature)) if signature.remote)).count();
    // The signer's lane has space for 512; further requests are refused at once, and there is no other holder.
    assert!(refused <= 2000 - 512, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_peer_is_ejected_and_tried_again_later() {
    // Long enough for the others to answer on a busy machine.
    let config = RouterConfig { attempt_timeout: Duration::from_secs(1), deadline: TIMEOUT, ..fast() };
    let world = World::new(config).await;
    world.measured().await;
    world.fra.keys.park(EC);
    for n in 1..=EJECT_AFTER {
        // Its latency includes earlier requests: without this reset the next ones would still use it.
        world.asking.router.latency.retain(|_| false);
        world.until("fra is measured and first", |world| world.order() == ["fra", "iad", "gru"]).await;
        let signature = world.sign().await.unwrap();
        assert_eq!(signature.data_center, "iad", "{n}");
    }
    assert_eq!(world.asking.router.health(&"fra".parse().unwrap()).healthy, 0);
    let opened = world.fra.keys_opened();
    assert_eq!(world.sign().await.unwrap().data_center, "iad");
    assert_eq!(world.fra.keys_opened(), opened, "it is left alone");
    world.fra.keys.release();
    world.asking.router.latency.retain(|_| false);
    world
        .until("it is looked at again", |world| {
            world.asking.router.health(&"fra".parse().unwrap()).healthy == 1 && world.order()[0] == "fra"
        })
        .await;
    assert_eq!(world.sign().await.unwrap().data_center, "fra");
    assert_eq!(world.sign().await.unwrap().data_center, "fra");
}

/// A network whose first connection stalls when the test sets this.
struct Stalling {
    dialed: std::sync::atomic::AtomicUsize,
    stalled: tokio::sync::watch::Sender<bool>,
}

impl cinnabar_runtime::Net for Stalling {
    fn dial<'a>(
        &'a self,
        address: &'a str,
    ) -> futures::future::BoxFuture<'a, std::io::Result<cinnabar_runtime::env::BoxIo>> {
        Box::pin(async move {
            let mut stream = SystemNet.dial(address).await?;
            if self.dialed.fetch_add(1, Ordering::SeqCst) > 0 {
                return Ok(stream);
            }
            let (near, mut far) = tokio::io::duplex(64 * 1024);
            let mut stalled = self.stalled.subscribe();
            tokio::spawn(async move {
                let signaled = async { drop(stalled.wait_for(|stalled| *stalled).await) };
                tokio::select! {
                    biased;
                    () = signaled => {}
                    _ = tokio::io::copy_bidirectional(&mut far, &mut stream) => return,
                }
                // Both ends stay open, but no data is transmitted.
                std::future::pending::<()>().await;
            });
            Ok(Box::new(near) as cinnabar_runtime::env::BoxIo)
        })
    }

    fn listen(&self, address: std::net::SocketAddr) -> std::io::Result<cinnabar_runtime::env::BoxListener> {
        SystemNet.listen(address)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_stalls_is_left_for_the_other() {
    let cluster = Cluster::new();
    let holder = cluster.node("fra-1", "fra").start().await;
    holder.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let net = Arc::new(Stalling { dialed: 0.into(), stalled: tokio::sync::watch::Sender::new(false) });
    let mut asking = cluster.node("ams-1", "ams");
    (asking.holds, asking.net) = (false, net.clone());
    // Long enough for a new connection on a busy machine.
    asking.config =
        RouterConfig { probe_interval: TIMEOUT, attempt_timeout: Duration::from_secs(1), deadline: TIMEOUT, ..fast() };
    let asking = asking.start().await;
    asking.records.set_holders(&[&holder]);
    let sign = || asking.local().sign(cluster.request(EC, Scheme::EcdsaSecp256r1Sha256));
    // There are no probes: the first request opens the first connection, and only this one is used.
    sign().await.unwrap();
    sign().await.unwrap();
    assert_eq!(net.dialed.load(Ordering::SeqCst), 1);
    net.stalled.send_replace(true);
    let rejection = sign().await.unwrap_err();
    assert_eq!(rejection.tried.len(), 1, "one machine, one attempt: {rejection:?}");
    for _ in 0..3 {
        assert_eq!(sign().await.unwrap().machine, "fra-1");
    }
    assert_eq!(net.dialed.load(Ordering::SeqCst), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_open_one_connection_to_a_machine() {
    let cluster = Cluster::new();
    let holder = cluster.node("fra-1", "fra").start().await;
    holder.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let net = Arc::new(Stalling { dialed: 0.into(), stalled: tokio::sync::watch::Sender::new(false) });
    let mut asking = cluster.node("ams-1", "ams");
    (asking.holds, asking.net, asking.config) = (false, net.clone(), fast());
    let asking = asking.start().await;
    asking.records.set_holders(&[&holder]);
    asking.router.refresh(&asking.router.peers.all_peers());
    let target = asking.router.pool.all().remove(0);
    for _ in 0..2 {
        assert!(matches!(target.probe(None, &SystemClock).await, Probed::Answered(..)));
    }
    assert_eq!(net.dialed.load(Ordering::SeqCst), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_returns_gets_one_connection() {
    let cluster = Cluster::new();
    let (holder, asking) = (cluster.node("fra-1", "fra").start().await, cluster.node("ams-1", "ams").start().await);
    asking.records.set_holders(&[&holder]);
    asking.router.refresh(&asking.router.peers.all_peers());
    let target = asking.router.pool.all().remove(0);
    for _ in 0..2 {
        assert_eq!(target.probe(None, &SystemClock).await, Probed::Failed, "it has no record of the prober");
    }
    holder.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    assert!(matches!(target.probe(None, &SystemClock).await, Probed::Answered(..)));
    assert_eq!(target.open_connections(), 1);
}

/// Data centers with four machines each, none of which exists.
fn large(count: usize) -> Holders {
    let machine = |n: usize, m: usize| Holder {
        machine: format!("m{n:03}-{m}").parse().unwrap(),
        address: format!("127.0.0.1:{}", 1 + m),
    };
    let data_center = |n: usize| (format!("dc{n:03}").parse().unwrap(), (0..4).map(|m| machine(n, m)).collect());
    Holders { data_centers: (0..count).map(data_center).collect() }
}

#[tokio::test]
async fn every_data_center_of_a_large_system_can_be_asked() {
    let cluster = Cluster::new();
    let node = cluster.node("ams-1", "ams").start().await;
    let peers = large(600);
    node.records.set_all(peers.clone());
    node.router.refresh(&node.router.peers.all_peers());
    for (data_center, machines) in &peers.data_centers {
        let only = Holders { data_centers: [(data_center.clone(), machines.clone())].into() };
        let order = node.router.order(&only);
        assert!(node.router.next(&order, &only, 0, &[]).is_some(), "{data_center} cannot be asked");
    }
    assert!(node.router.pool.all().len() <= TARGETS_MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_centers_without_a_connection_are_measured_and_only_near_ones_connected() {
    let cluster = Cluster::new();
    let real = cluster.node("zrh-1", "zrh").start().await;
    real.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let mut asking = cluster.node("ams-1", "ams");
    asking.config = fast();
    let asking = asking.start().await;
    let mut peers = large(40);
    peers.data_centers.extend(holders(&[&real]).data_centers);
    asking.records.set_all(peers);
    asking.probe();
    let measured = async {
        while asking.router.health(&real.data_center).connected == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, measured).await.expect("it is measured, and then it is near");
    assert_eq!(asking.router.pool.all().len(), 1, "nobody needed the others");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_with_short_deadlines_eject_no_peer() {
    let world = World::new(fast()).await;
    world.measured().await;
    world.fra.keys.park(EC);
    let request = world.cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    for _ in 0..2 * EJECT_AFTER {
        let deadline = SystemClock.now() + Duration::from_millis(20);
        let rejection = world.asking.router.sign(&request, &holders(&[&world.fra]), deadline).await.unwrap_err();
        assert_eq!(rejection.code, RejectionCode::Deadline);
    }
    assert_eq!(world.asking.router.health(&"fra".parse().unwrap()).healthy, 1);
    assert_eq!(world.order()[0], "fra", "nor is it thought to be far away");
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_peers_are_asked_once_more_and_not_three_times() {
    let cluster = Cluster::new();
    let mut nodes = Vec::new();
    for name in ["fra", "iad", "gru"] {
        let mut node = cluster.node(&format!("{name}-1"), name);
        node.rates = SignRates { peer_per_second: 0, ..SignRates::default() };
        let node = node.start().await;
        node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
        nodes.push(node);
    }
    let mut asking = cluster.node("ams-1", "ams");
    (asking.holds, asking.config) = (false, RouterConfig { deadline: TIMEOUT, attempt_timeout: TIMEOUT, ..fast() });
    let asking = asking.start().await;
    asking.records.set_holders(&nodes.iter().collect::<Vec<_>>());
    let rejection = asking.local().sign(cluster.request(EC, Scheme::EcdsaSecp256r1Sha256)).await.unwrap_err();
    assert_eq!((rejection.code, rejection.tried.len()), (RejectionCode::Overloaded, 2), "{rejection:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_request_to_a_far_data_center_has_time_for_its_handshakes() {
    const FAR: Duration = Duration::from_millis(400);
    let cluster = Cluster::new();
    let far = cluster.node("syd-1", "syd").start().await;
    far.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let distances = Arc::new(Distances::default());
    distances.place(&far.address, far.data_center.clone()).unwrap();
    distances.set(far.data_center.clone(), u32::try_from(FAR.as_micros()).unwrap()).unwrap();
    let mut asking = cluster.node("ams-1", "ams");
    asking.net = Arc::new(DistantNet::new(Arc::new(SystemNet), distances, Arc::new(SystemClock)));
    (asking.holds, asking.config) = (false, RouterConfig { deadline: TIMEOUT, ..RouterConfig::default() });
    let asking = asking.start().await;
    asking.records.set_holders(&[&far]);
    asking.router.latency.probed(&far.data_center, FAR, SystemClock.now());
    let request = SignRequest { budget: TIMEOUT, ..cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) };
    assert_eq!(asking.local().sign(request).await.unwrap().data_center, "syd");
}
