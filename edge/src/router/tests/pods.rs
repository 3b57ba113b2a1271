//! A pod of three machines over real connections: its owners, their failures, and attacks with relayed requests.

use super::*;
use crate::limits::{OWNER_SLOW, RELAYS_OPEN_PER_MACHINE_MAX};
use crate::signer::metrics::SignPath;

const IAD_US: u32 = 30_000;

/// The owners of `iad` in the order in which the requester uses them, the requester, and a holder.
struct Pod3 {
    cluster: Cluster,
    distances: Arc<Distances>,
    owners: [Node; 2],
    requester: Node,
    holder: Node,
}

impl Pod3 {
    async fn new(attempt_timeout: Duration, served_by: Option<&str>) -> Self {
        let (cluster, distances) = (Cluster::new(), Arc::new(Distances::default()));
        let start = async |machine: &str| {
            let mut node = cluster.node(machine, &machine[..3]);
            node.holds = machine == "iad-1";
            node.served_by = served_by.map(str::to_owned);
            node.config = RouterConfig { attempt_timeout, deadline: TIMEOUT, pod_size: Some(3), ..fast() };
            node.net = Arc::new(DistantNet::new(Arc::new(SystemNet), distances.clone(), Arc::new(SystemClock)));
            let node = node.start().await;
            // Each machine has its own distance.
            distances.set(place(&node), if machine == "iad-1" { IAD_US } else { 0 }).unwrap();
            distances.place(&node.address, place(&node)).unwrap();
            node
        };
        let mut owners = [start("fra-1").await, start("fra-2").await];
        let (requester, holder) = (start("fra-3").await, start("iad-1").await);
        owners.sort_by_key(|owner| requester.router.pool.draw(&owner.machine));
        let pod = Self { cluster, distances, owners, requester, holder };
        for node in pod.all() {
            for machine in ["fra-1", "fra-2", "fra-3", "iad-1", "ams-1"] {
                node.records.add(&pod.cluster, machine, &machine[..3], &[("country", "DE")]);
            }
            node.records.set_holders(&[&pod.holder]);
            node.records.set_peers(holders(&pod.all()));
        }
        pod.probe_until(|pod| pod.usable_owners() == 2).await;
        pod
    }

    fn all(&self) -> [&Node; 4] {
        [&self.owners[0], &self.owners[1], &self.requester, &self.holder]
    }

    /// Runs rounds of probes in the pod. There are no others, so the nodes learn nothing between two calls.
    async fn probe_until(&self, reached: impl Fn(&Self) -> bool) {
        let rounds = async {
            loop {
                for Node { router, .. } in &self.all()[..3] {
                    router.refresh(&router.peers.all_peers());
                    join_all(router.pool.all().into_iter().map(|target| router.clone().probe(target))).await;
                    router.refresh(&router.peers.all_peers());
                }
                if reached(self) {
                    return;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, rounds).await.expect("the probes have their effect");
    }

    fn usable_owners(&self) -> usize {
        self.requester.router.owners_of(&self.holder.data_center, SystemClock.now()).len()
    }

    fn is_direct(&self) -> bool {
        self.requester.router.health(&self.holder.data_center).connected > 0
    }

    fn request(&self) -> SignRequest {
        SignRequest { budget: TIMEOUT, ..self.cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) }
    }

    async fn sign(&self) -> Result<Signature, Rejection> {
        self.requester.local().sign(self.request()).await
    }

    fn slow_down(&self, node: &Node, round_trip: Duration) {
        self.distances.set(place(node), micros(round_trip)).unwrap();
    }

    /// Sends a relayed request with a machine's certificate.
    async fn send(&self, from: &str, to: &Node, hop: Hop) -> Result<Signature, Rejection> {
        self.cluster.peer(&format!("spiffe://acme/edge/{from}"), to).sign_message(relayed(self.request(), hop)).await
    }
}

fn place(node: &Node) -> DataCenterId {
    node.machine.as_str().replace('-', "_").parse().unwrap()
}

fn requester(machine: &str) -> Hop {
    Hop::Requester(machine.to_owned())
}

fn to(data_center: &str) -> Hop {
    Hop::To(data_center.to_owned())
}

#[track_caller]
fn assert_refused(answer: Result<Signature, Rejection>, code: RejectionCode, words: &str) {
    let rejection = answer.unwrap_err();
    assert!(rejection.code == code && rejection.message.contains(words), "{rejection:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_signs_and_learns_distance_and_health_through_its_owners() {
    let pod = Pod3::new(TIMEOUT, None).await;
    let signature = pod.sign().await.unwrap();
    verify_ec(&pod.cluster, &signature);
    assert!(signature.remote && signature.machine == "iad-1" && signature.data_center == "iad", "{signature:?}");
    assert!(!pod.is_direct());
    assert_eq!(pod.all().map(|node| node.service.signed(SignPath::Peer)), [0, 0, 0, 1]);

    let ranked = |pod: &Pod3| pod.requester.router.order(&holders(&[&pod.holder])).remove(0);
    pod.slow_down(&pod.holder, Duration::from_millis(200));
    pod.probe_until(|pod| !pod.is_direct() && ranked(pod).round_trip > Some(Duration::from_millis(150))).await;
    assert!(pod.requester.router.round_trips().is_empty(), "only owners report to the authority");
    pod.holder.stop().await;
    pod.probe_until(|pod| !pod.is_direct() && ranked(pod).healthy == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_dead_owner_comes_the_second_and_then_a_direct_connection() {
    let pod = Pod3::new(TIMEOUT, None).await;
    for (owner, is_direct) in pod.owners.iter().zip([false, true]) {
        owner.stop().await;
        assert_eq!(pod.sign().await.unwrap().machine, "iad-1");
        assert_eq!(pod.is_direct(), is_direct);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_owner_costs_one_attempt_and_a_slow_one_gets_no_requests() {
    let pod = Pod3::new(Duration::from_secs(1), None).await;
    pod.slow_down(&pod.owners[0], Duration::from_secs(2));
    assert_eq!(pod.sign().await.unwrap().machine, "iad-1");
    assert!(!pod.is_direct());
    pod.owners.iter().for_each(|owner| pod.slow_down(owner, OWNER_SLOW));
    pod.probe_until(|pod| pod.usable_owners() == 0 && pod.is_direct()).await;
    pod.owners.iter().for_each(|owner| pod.slow_down(owner, Duration::ZERO));
    pod.probe_until(|pod| pod.usable_owners() == 2 && !pod.is_direct()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_holder_ejects_no_owner() {
    let pod = Pod3::new(TIMEOUT, None).await;
    pod.holder.stop().await;
    for _ in 0..2 * EJECT_AFTER {
        let rejection = pod.sign().await.unwrap_err();
        assert_eq!(rejection.tried.iter().map(|attempt| &attempt.machine).collect::<Vec<_>>(), ["iad-1"]);
    }
    assert_eq!(pod.usable_owners(), 2);
    assert!(!pod.is_direct());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_holder_checks_owner_and_requester() {
    use RejectionCode::{Malformed, NotPermitted};
    let pod = Pod3::new(TIMEOUT, Some("country: DE")).await;
    let (holder, records) = (&pod.holder, &pod.holder.records);
    pod.send("fra-1", holder, requester("fra-3")).await.unwrap();
    assert_refused(pod.send("ams-1", holder, requester("fra-3")).await, NotPermitted, "is not in ams");
    assert_refused(pod.send("fra-1", holder, requester("fra-9")).await, NotPermitted, "no machine fra-9");
    assert_refused(pod.send("fra-1", holder, requester("fra 3")).await, Malformed, "relay.requester");
    // The owners know nothing of these changes.
    records.add(&pod.cluster, "fra-3", "fra", &[("country", "FR")]);
    assert_refused(pod.send("fra-1", holder, requester("fra-3")).await, NotPermitted, "leaves fra-3 out");
    assert_refused(pod.send("fra-3", holder, requester("fra-1")).await, NotPermitted, "leaves fra-3 out");
    records.add(&pod.cluster, "fra-3", "fra", &[("country", "DE")]);
    records.revoke("fra-3");
    assert_refused(pod.send("fra-3", holder, requester("fra-1")).await, NotPermitted, "fra-3 is revoked");
    assert_refused(pod.send("fra-3", &pod.owners[0], to("iad")).await, NotPermitted, "fra-3 is revoked");
    assert_eq!(holder.service.signed(SignPath::Peer), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relayed_request_counts_for_the_rates_of_both() {
    let pod = Pod3::new(TIMEOUT, None).await;
    let mut holder = pod.cluster.node("iad-2", "iad");
    holder.rates = SignRates { peer_per_second: 1, ..SignRates::default() };
    let holder = holder.start().await;
    let machines: Vec<String> = (0..20).map(|n| format!("fra-{n}")).collect();
    machines.iter().for_each(|machine| holder.records.add(&pod.cluster, machine, "fra", &[("country", "DE")]));
    // One requester behind many owners, and one owner for many requesters.
    let pairs = machines[2..11].iter().map(|owner| (owner, &machines[0]));
    let others = machines[11..].iter().map(|named| (&machines[1], named));
    for pairs in [pairs.collect::<Vec<_>>(), others.collect()] {
        let mut answers = Vec::new();
        for (owner, named) in pairs {
            answers.push(pod.send(owner, &holder, requester(named)).await);
        }
        let is_overloaded =
            |answer: &Result<_, Rejection>| answer.as_ref().is_err_and(|r| r.code == RejectionCode::Overloaded);
        assert!(answers.iter().any(Result::is_ok) && answers.iter().any(is_overloaded), "{answers:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_relays_only_for_its_pod_and_only_once() {
    use RejectionCode::NotPermitted;
    let pod = Pod3::new(TIMEOUT, Some("country: DE")).await;
    let owner = &pod.owners[0];
    owner.records.add(&pod.cluster, "fra-9", "fra", &[("country", "DE")]);
    assert_refused(pod.send("ams-1", owner, to("iad")).await, NotPermitted, "another data center");
    assert_refused(pod.send("fra-9", owner, to("iad")).await, NotPermitted, "not its owner");
    assert_refused(pod.send("fra-3", owner, to("fra")).await, NotPermitted, "not its owner");
    assert_refused(pod.send("fra-1", &pod.requester, to("iad")).await, NotPermitted, "not its owner");
    // A request that was relayed is signed or refused, also by a machine that could relay it.
    assert_refused(pod.send("fra-3", owner, requester("fra-9")).await, NotPermitted, "not held here");
    owner.records.add(&pod.cluster, "fra-3", "fra", &[("country", "FR")]);
    assert_refused(pod.send("fra-3", owner, to("iad")).await, NotPermitted, "leaves fra-3 out");
    assert_eq!(pod.holder.keys_opened(), 0);
    assert!(owner.router.routes(&"ams-1".parse().unwrap()).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn owners_that_the_holder_refuses_do_not_shut_out_their_pod() {
    let pod = Pod3::new(TIMEOUT, None).await;
    pod.owners.iter().for_each(|owner| pod.holder.records.revoke(owner.machine.as_str()));
    assert_eq!(pod.sign().await.unwrap().machine, "iad-1");
    assert!(pod.is_direct());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_greedy_member_fills_only_its_share_and_then_asks_directly() {
    const GREEDY: usize = 2 * RELAYS_OPEN_PER_MACHINE_MAX + 1;
    let pod = Pod3::new(TIMEOUT, None).await;
    pod.holder.keys.park(EC);
    let parked = async {
        while pod.holder.keys_opened() < GREEDY {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(pod.is_direct());
        assert_eq!(pod.owners.each_ref().map(|owner| owner.router.open_relays.len()), [GREEDY / 2; 2]);
        let other = relayed(pod.cluster.request(RSA, Scheme::RsaPssRsaeSha256), to("iad"));
        let member = format!("spiffe://acme/edge/{}", pod.owners[1].machine);
        pod.cluster.peer(&member, &pod.owners[0]).sign_message(other).await.unwrap();
        pod.holder.keys.release();
    };
    let (answers, parked) =
        tokio::join!(join_all((0..GREEDY).map(|_| pod.sign())), tokio::time::timeout(TIMEOUT, parked));
    assert!(parked.is_ok() && answers.iter().all(Result::is_ok));
}
