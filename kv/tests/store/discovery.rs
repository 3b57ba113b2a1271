//! Nodes that find their upstreams, with real relays: tiers, fan-out, failover, and relays that register nonsense.

use cinnabar_kv::config::ReplicaConfig;
use cinnabar_kv::relays::{self, Discovery, Relay};
use cinnabar_kv::rollout::report::Report;
use cinnabar_kv_api::namespace::Machine;
use cinnabar_kv_api::proto::rollouts_client::RolloutsClient;
use cinnabar_kv_api::proto::{ReportRequest, TailRequest};
use cinnabar_runtime::{Role, config};
use tempfile::TempDir;
use tonic::Code;

use crate::fixture::{Counted, Pki, Storage, TestNode, TestReplica, until, voter, write};

struct Member {
    copy: TestReplica,
    served: TestNode,
    _dir: TempDir,
}

impl Member {
    async fn start(pki: &Pki, name: &str, seed: &TestNode, center: &str, discovery: Discovery) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let seeds = [seed.address.as_str()];
        let mut copy = TestReplica::try_open(
            pki,
            name,
            dir.path(),
            Storage::InMemory,
            &seeds,
            None,
            (discovery, Default::default()),
        )
        .unwrap();
        let served = copy.serve(pki).await;
        served.node.configure_attributes([("dc".to_owned(), center.to_owned())].into());
        copy.run();
        Self { copy, served, _dir: dir }
    }

    /// The nodes above it, as its status shows them.
    fn path(&self) -> String {
        let replica = &self.copy.replica;
        replica.upstreams().current_name().map_or(String::new(), |_| replica.path().join(" "))
    }

    async fn follows(&self, path: &str) {
        until(path, || self.path() == path).await;
    }
}

fn relay(tier: u32, fan_out: usize) -> Discovery {
    Discovery { tier, fan_out, is_pinned: false }
}

async fn registered(voter: &TestNode, name: &str) {
    let key = format!("{}replica/{name}", relays::PREFIX);
    until(&key, || voter.local().get(key.as_bytes()).unwrap().record.is_some()).await;
}

#[tokio::test]
async fn nodes_form_a_tree_within_the_fan_out_and_outlive_their_relay() {
    let pki = Pki::new();
    let v1 = voter(&pki, "v1").await;
    let near = Member::start(&pki, "near", &v1, "fra", relay(1, 1)).await;
    let far = Member::start(&pki, "far", &v1, "ams", relay(1, 8)).await;
    let pinned = Member::start(&pki, "pinned", &v1, "fra", Discovery { is_pinned: true, ..Discovery::default() }).await;
    registered(&v1, "near").await;
    registered(&v1, "far").await;
    // Both choose at the same time, and the near relay has room for one.
    let one = Member::start(&pki, "one", &v1, "fra", Discovery::default()).await;
    let two = Member::start(&pki, "two", &v1, "fra", Discovery::default()).await;
    let (a, b) = (["v1 near", "v1 far"], ["v1 far", "v1 near"]);
    until("one leaf at each relay", || [a, b].iter().any(|paths| [one.path(), two.path()] == *paths)).await;
    assert_eq!([near.path(), far.path(), pinned.path()], ["v1"; 3]);

    drop(near);
    write(&pki.client(Role::Authority, &v1.address), "sni/after", "1").await;
    for leaf in [&one, &two] {
        leaf.follows("v1 far").await;
        leaf.copy.reaches(&v1).await;
    }
    drop(far);
    one.follows("v1").await;
}

#[tokio::test]
async fn an_upstream_checks_tier_and_fan_out_whatever_the_caller_has_read() {
    let pki = Pki::new();
    let v1 = voter(&pki, "v1").await;
    let counted = Counted::here();
    let pinned = Discovery { is_pinned: true, ..Discovery::default() };
    let plain = Member::start(&pki, "plain", &v1, "fra", pinned).await;
    let second = Member::start(&pki, "second", &v1, "fra", relay(2, 2)).await;
    // It would close a circle as soon as its seed found it.
    let below = Member::start(&pki, "below", &plain.served, "fra", relay(1, 2)).await;
    plain.follows("v1").await;
    second.follows("v1").await;
    until("the refusal", || below.copy.upstreams()[0].1.contains("relay_tier")).await;

    let tail = async |caller: &str, member: &Member, below_tier: u32| {
        let (tls, roles) = (pki.tls(Role::Replica, caller), cinnabar_kv_api::COPY_ROLES);
        let channel = tls.channel(&member.served.address, roles, None, pki.env.net.clone());
        let mut client = cinnabar_kv_api::proto::replication_client::ReplicationClient::new(channel);
        client.tail(TailRequest { below_tier, ..TailRequest::default() }).await.map_err(|status| status.code())
    };
    for (member, below_tier) in [(&second, 1), (&second, 2), (&plain, Discovery::default().below_tier(true))] {
        assert_eq!(tail("a", member, below_tier).await.err(), Some(Code::Unavailable), "{below_tier}");
    }
    let _first = tail("a", &second, 3).await.unwrap();
    assert_eq!(tail("a", &second, 3).await.err(), Some(Code::ResourceExhausted), "one caller does not fill it");
    let _second = tail("b", &second, 0).await.unwrap();
    assert_eq!(tail("c", &second, 3).await.err(), Some(Code::ResourceExhausted));
    assert_eq!(counted.value("cinnabar_kv_limit_refusals_total{limit=\"downstreams\"}"), 2.0);
}

#[tokio::test]
async fn only_the_registered_identity_may_answer_at_an_address() {
    let pki = Pki::new();
    let v1 = voter(&pki, "v1").await;
    let honest = Member::start(&pki, "honest", &v1, "ams", relay(1, 8)).await;
    let claim = |name: &str, tier: u32| {
        let attributes = [("role".to_owned(), "replica".to_owned())].into();
        let relay = Relay { tier, address: honest.served.address.clone(), data_center: "fra".to_owned() };
        let (store_id, unix_ms) = (v1.store_id(), pki.env.clock.unix_ms());
        let machine = Machine { name: name.to_owned(), attributes };
        let report =
            Report { store_id, unix_ms, machine, relay: Some(relay), kept: Default::default(), verdicts: Vec::new() };
        report.sign(&pki.tls(Role::Replica, name)).unwrap().signed
    };
    let reports = vec![claim("invalid", 0), claim("liar", 1)];
    RolloutsClient::new(pki.channel(Role::Replica, &v1.address)).report(ReportRequest { reports }).await.unwrap();
    registered(&v1, "liar").await;
    registered(&v1, "honest").await;
    let is_registered = |key: &str| v1.local().get(key.as_bytes()).unwrap().record.is_some();
    assert!(!is_registered("cluster/relays/replica/invalid"));

    let leaf = Member::start(&pki, "leaf", &v1, "fra", Discovery::default()).await;
    leaf.follows("v1 honest").await;
    let others = leaf.copy.replica.other_relays();
    assert!(others.len() == 1 && !others[0].problem.is_empty(), "{others:?}");
    assert!(!is_registered("cluster/nodes/replica/leaf"), "without a namespace, only relays register");

    pki.client(Role::Operator, &v1.address).forget_node("replica/liar").await.unwrap();
    assert!(!is_registered("cluster/relays/replica/liar"));
}

#[test]
fn a_relay_needs_a_whole_copy_and_an_address_that_others_can_dial() {
    let refused = |key: &str, value: &str| {
        let keys = [("cluster", "prod"), ("listen", "127.0.0.1:1"), ("upstreams", "v1:1"), ("relay_tier", "1")];
        let paths = ["data_dir", "tls.ca", "tls.cert", "tls.key"].map(|path| (path, "/none"));
        let keys = keys.into_iter().chain(paths).filter(|(known, _)| *known != key).chain([(key, value)]);
        let keys: Vec<_> = keys.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let conf: ReplicaConfig = config::load_with(None, config::ENV_PREFIX, [], &keys).unwrap();
        conf.discovery().err().map(|invalid| invalid.field)
    };
    assert_eq!(refused("relay_tier", "8"), None);
    assert_eq!(refused("relay_tier", "9"), Some("relay_tier"));
    assert_eq!(refused("relay_fan_out", "0"), Some("relay_fan_out"));
    assert_eq!(refused("listen", "0.0.0.0:1"), Some("advertise"));
    assert_eq!(refused("cache_namespaces", "shop"), Some("relay_tier"));
}
