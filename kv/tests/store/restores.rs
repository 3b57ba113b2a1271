//! A store that was restored from a backup: empty voters accept it only from an operator; every copy, even one with a
//! longer log, follows it only by a history that the authority signed; and nothing older moves a copy back.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv::restore;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::{AddVoterRequest, BackupPoint, RestoreRequest, RestoreResponse};
use cinnabar_kv_api::{ClientError, History, SignedHistory, StoreId};
use cinnabar_runtime::{Role, Tls};
use futures::stream;
use tonic::{Code, Status};

use crate::fixture::{Pki, Storage, TestNode, TestReplica, until, voter, write, write_many};
use crate::hostile::{Hostile, Script};
use crate::snapshots::snapshot_of;

/// A cluster with a backup, and entries after it.
struct Scene {
    pki: Pki,
    old: TestNode,
    backup: PathBuf,
}

impl Scene {
    async fn new() -> Self {
        let pki = Pki::new();
        let old = voter(&pki, "v1").await;
        let client = pki.client(Role::Authority, &old.address);
        write_many(&client, "kept", 3).await;
        let backup = pki.directory.path().join("store.backup");
        std::fs::write(&backup, snapshot_of(&old).await).unwrap();
        write_many(&client, "lost", 20).await;
        Self { pki, old, backup }
    }

    async fn send(&self, to: &TestNode, backup: &Path) -> Result<RestoreResponse, Status> {
        restore::send(self.pki.channel(Role::Operator, &to.address), backup, &[]).await
    }

    /// Restores the backup on an empty voter.
    async fn restored(&self, name: &str) -> TestNode {
        let fresh = TestNode::start(&self.pki, Role::Voter, name);
        let restored = self.send(&fresh, &self.backup).await.unwrap();
        assert_eq!(restored.store_id, fresh.store_id().to_bytes());
        assert_ne!(fresh.store_id(), self.old.store_id());
        until("it leads", || fresh.node.core().unwrap().voter.as_ref().unwrap().leads()).await;
        fresh
    }

    fn history(&self, node: &TestNode, number: u64) -> History {
        let point = node.point();
        History {
            cluster: self.pki.authority.cluster().clone(),
            number,
            replaced: self.old.store_id(),
            store_id: node.store_id(),
            index: point.applied.index,
            chain_head: point.applied.head,
            state_hash: point.state_hash,
            unix_ms: self.pki.env.clock.unix_ms(),
        }
    }

    async fn publish(&self, node: &TestNode, signer: &Tls, history: &History) -> Result<u64, ClientError> {
        let signed = SignedHistory::sign(signer, history).unwrap();
        self.pki.client(Role::Authority, &node.address).publish_history(&signed).await
    }

    fn authority(&self) -> Arc<Tls> {
        self.pki.tls(Role::Authority, "a1")
    }
}

fn code(answer: Result<u64, ClientError>) -> Code {
    match answer {
        Err(ClientError::Refused(status)) => status.code(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn copies_with_a_longer_log_follow_the_restored_store_once_the_authority_confirms_it() {
    let scene = Scene::new().await;
    let (pki, dirs) = (&scene.pki, [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let open = |n: usize, upstreams: &[&str]| {
        let mut replica = TestReplica::open(pki, &format!("r{n}"), dirs[n].path(), Storage::OnDisk, upstreams, None);
        replica.run();
        replica
    };
    let fresh = TestNode::start(pki, Role::Voter, "v2");
    let relay = open(0, &[&scene.old.address, &fresh.address]);
    relay.reaches(&scene.old).await;
    // As after a snapshot: its log begins after the backup.
    relay.replica.log().purge(relay.local.point().applied, Box::new(|_| {}));
    let served = relay.serve(pki).await;
    let below = open(1, &[&served.address]);
    below.reaches(&scene.old).await;

    scene.send(&fresh, &scene.backup).await.unwrap();
    let client = pki.client(Role::Authority, &fresh.address);
    write(&client, "new", "first").await;
    scene.old.node.shutdown.trigger();
    until("the new store is refused", || relay.upstreams()[1].1.contains("follows store")).await;
    assert_eq!(relay.value("lost/0019").unwrap(), Bytes::from_static(b"value 19 of lost"), "it serves what it has");

    scene.publish(&fresh, &scene.authority(), &scene.history(&fresh, 7)).await.unwrap();
    for replica in [&relay, &below] {
        replica.reaches(&fresh).await;
        write(&client, "new", "second").await;
        replica.reaches(&fresh).await;
        assert_eq!((replica.value("lost/0000"), replica.value("new").unwrap()), (None, Bytes::from_static(b"second")));
        assert!(!replica.local.is_stale());
    }
    // It passes on the new log from the point where that begins here, also after a restart.
    let reached = relay.index();
    below.stop().await;
    let below = open(1, &[&served.address]);
    write(&client, "new", "third").await;
    below.reaches(&fresh).await;
    assert!(below.index() > reached);
}

#[tokio::test]
async fn nothing_older_moves_a_copy_back_even_one_that_lost_its_state() {
    let scene = Scene::new().await;
    let (first, second) = (scene.restored("v2").await, scene.restored("v3").await);
    for (node, number) in [(&first, 7), (&second, 8)] {
        scene.publish(node, &scene.authority(), &scene.history(node, number)).await.unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let open = |upstreams: &[&str]| {
        let mut replica = TestReplica::open(&scene.pki, "r1", dir.path(), Storage::OnDisk, upstreams, None);
        replica.run();
        replica
    };
    let replica = open(&[&scene.old.address]);
    replica.reaches(&scene.old).await;
    replica.stop().await;
    // From the oldest to the newest, whichever is seen in between.
    let replica = open(&[&first.address, &second.address]);
    replica.reaches(&first).await;
    replica.stop().await;
    let replica = open(&[&second.address]);
    replica.reaches(&second).await;
    let kept = || {
        let signed = SignedHistory::decode(&std::fs::read(dir.path().join("history")).unwrap_or_default());
        signed.and_then(|signed| signed.decode_body()).is_ok_and(|history| history.store_id == second.store_id())
    };
    until("the history is kept", kept).await;
    replica.stop().await;
    // The state after the process ended between storing the state and its history.
    std::fs::remove_file(dir.path().join("history")).unwrap();
    let replica = open(&[&first.address]);
    until("it is refused", || replica.upstreams()[0].1.contains("follows store")).await;
    assert_eq!(replica.replica.store_id(), Some(second.store_id()));
    replica.stop().await;
    for part in ["state", "log"] {
        std::fs::remove_dir_all(dir.path().join(part)).unwrap();
    }
    let replica = open(&[&first.address, &scene.old.address]);
    until("both are refused", || replica.upstreams().iter().all(|(_, why)| why.contains("follows store"))).await;
    assert_eq!((replica.replica.store_id(), replica.index()), (Some(second.store_id()), 0));
}

#[tokio::test]
async fn only_an_authority_of_this_cluster_names_the_store_that_comes_next() {
    let scene = Scene::new().await;
    let node = scene.restored("v2").await;
    let genuine = scene.history(&node, 7);
    let authority = scene.authority();
    for role in [Role::Voter, Role::Operator, Role::Edge] {
        let answer = scene.publish(&node, &scene.pki.tls(role, "x"), &genuine).await;
        assert_eq!(code(answer), Code::InvalidArgument, "{role}");
    }
    let elsewhere = Pki::new().tls(Role::Authority, "a1");
    assert_eq!(code(scene.publish(&node, &elsewhere, &genuine).await), Code::InvalidArgument);
    let before = History { unix_ms: genuine.unix_ms - 30 * 86_400_000, ..genuine.clone() };
    assert_eq!(code(scene.publish(&node, &authority, &before).await), Code::InvalidArgument, "before its certificate");
    let mut other_log = genuine.clone();
    other_log.chain_head.0[0] ^= 1;
    let other_store = History { store_id: StoreId([7; 16]), ..genuine.clone() };
    let to_come = History { index: genuine.index + 1000, ..genuine.clone() };
    for wrong in [other_log, other_store, to_come] {
        assert_eq!(code(scene.publish(&node, &authority, &wrong).await), Code::FailedPrecondition, "{wrong:?}");
    }
    let signed = SignedHistory::sign(&authority, &genuine).unwrap();
    let client = scene.pki.client(Role::Authority, &node.address);
    let index = client.publish_history(&signed).await.unwrap();
    assert_eq!(client.publish_history(&signed).await.unwrap(), index, "the same again changes nothing");
    // A number so high that no later restore could reach it is refused.
    let now_s = genuine.unix_ms / 1_000;
    for (number, unix_ms) in
        [(u64::MAX, genuine.unix_ms), (now_s + 600, genuine.unix_ms), (8, genuine.unix_ms + 600_000)]
    {
        let ahead = History { number, unix_ms, ..genuine.clone() };
        assert_eq!(code(scene.publish(&node, &authority, &ahead).await), Code::InvalidArgument, "{number} {unix_ms}");
    }
    for number in [6, 7] {
        let again = History { number, unix_ms: genuine.unix_ms + 1, ..genuine.clone() };
        assert_eq!(code(scene.publish(&node, &authority, &again).await), Code::FailedPrecondition, "{number}");
    }
}

#[tokio::test]
async fn a_replica_does_not_switch_stores_on_an_upstreams_claim() {
    let scene = Scene::new().await;
    let elsewhere = scene.restored("v2").await;
    let genuine = scene.history(&elsewhere, 7);
    let expired = History { unix_ms: genuine.unix_ms - 30 * 86_400_000, ..genuine.clone() };
    let of_cluster = History { cluster: "other".parse().unwrap(), ..genuine.clone() };
    let signed = |tls: &Tls, history: &History| SignedHistory::sign(tls, history).unwrap();
    let authority = scene.authority();
    let mut altered = signed(&authority, &genuine);
    altered.body = History { number: 8, ..genuine.clone() }.encode();
    let forged = [
        signed(&scene.pki.tls(Role::Voter, "v9"), &genuine).encode(),
        signed(&Pki::new().tls(Role::Authority, "a1"), &genuine).encode(),
        signed(&authority, &expired).encode(),
        signed(&authority, &of_cluster).encode(),
        altered.encode(),
        vec![0xff; 4096],
    ];
    let hostile = forged.map(|history| Hostile::start(&scene.pki, Script::history(history)));
    let upstreams: Vec<&str> = hostile.iter().map(|hostile| &hostile.address[..]).collect();
    let dir = tempfile::tempdir().unwrap();
    let mut replica = TestReplica::open(&scene.pki, "r1", dir.path(), Storage::OnDisk, &[&scene.old.address], None);
    replica.run();
    replica.reaches(&scene.old).await;
    replica.stop().await;
    let mut replica = TestReplica::open(&scene.pki, "r1", dir.path(), Storage::OnDisk, &upstreams, None);
    replica.run();
    until("each was asked", || replica.upstreams().iter().all(|(_, why)| why.contains("follows store"))).await;
    assert_eq!(replica.replica.store_id(), Some(scene.old.store_id()));
    assert!(!replica.local.is_stale() && !dir.path().join("history").exists());
}

#[tokio::test]
async fn a_restore_can_be_repeated_and_takes_no_voter_from_another_store() {
    let scene = Scene::new().await;
    let node = scene.restored("v2").await;
    let again = scene.send(&node, &scene.backup).await.unwrap();
    assert_eq!(again.store_id, node.store_id().to_bytes());
    let refused = scene.send(&scene.old, &scene.backup).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("empty its data_dir"), "{refused}");

    // The other voters join the restored one.
    let joiner = TestNode::start(&scene.pki, Role::Voter, "v3");
    let mut operator = ClusterClient::new(scene.pki.channel(Role::Operator, &node.address));
    operator.add_voter(AddVoterRequest { address: joiner.address.clone() }).await.unwrap();
    until("it has the store", || joiner.node.core().is_some_and(|core| core.local.point().store_id().is_some())).await;
    assert_eq!(joiner.store_id(), node.store_id());

    // Days later, the log no longer reaches back to the backup.
    let core = node.node.core().unwrap();
    core.log.purge(core.local.point().applied, Box::new(|_| {}));
    assert_eq!(scene.send(&node, &scene.backup).await.unwrap(), again);
}

#[tokio::test]
async fn an_invalid_backup_leaves_the_voter_empty() {
    let scene = Scene::new().await;
    let node = TestNode::start(&scene.pki, Role::Voter, "v2");
    let good = std::fs::read(&scene.backup).unwrap();
    let place = scene.pki.directory.path().join("damaged");
    let mut flipped = good.clone();
    let at = flipped.len() - 60;
    flipped[at] ^= 1;
    std::fs::write(&place, flipped).unwrap();
    assert_eq!(scene.send(&node, &place).await.unwrap_err().code(), Code::InvalidArgument);
    // More bytes than announced, and fewer.
    let channel = scene.pki.channel(Role::Operator, &node.address);
    for (total_bytes, data) in [(10, 11), (10, 9), (10, 0), (u64::MAX, 1)] {
        let backup = BackupPoint { total_bytes, ..BackupPoint::default() };
        let first = RestoreRequest { backup: Some(backup), ..RestoreRequest::default() };
        let part = RestoreRequest { data: vec![0; data].into(), ..RestoreRequest::default() };
        let refused = ClusterClient::new(channel.clone()).restore(stream::iter([first, part])).await.unwrap_err();
        let expected = if total_bytes == u64::MAX { Code::ResourceExhausted } else { Code::InvalidArgument };
        assert_eq!(refused.code(), expected, "{total_bytes} {data}: {refused}");
    }
    assert!(node.node.core().is_none() && node.node.assignment().unwrap().is_none());
    // The remains of an interrupted restore do not prevent the next one.
    scene.send(&node, &scene.backup).await.unwrap();
    assert_eq!(node.local().get(b"kept/0000").unwrap().record.unwrap().value, Bytes::from_static(b"value 0 of kept"));
}

#[tokio::test]
async fn a_backup_from_before_the_ca_was_replaced_needs_the_operator_to_name_the_old_one() {
    let scene = Scene::new().await;
    let (now, untrusted) = (Pki::new(), Pki::new());
    let fresh = TestNode::start(&now, Role::Voter, "v2");
    let send = async |old_ca: &str| {
        restore::send(now.channel(Role::Operator, &fresh.address), &scene.backup, old_ca.as_bytes()).await
    };
    for old_ca in ["", untrusted.authority.certificate_pem()] {
        assert_eq!(send(old_ca).await.unwrap_err().code(), Code::InvalidArgument);
    }
    let foreign = send(Pki::of("other").authority.certificate_pem()).await.unwrap_err();
    assert!(foreign.message().starts_with("old_ca: "), "{foreign}");
    send(scene.pki.authority.certificate_pem()).await.unwrap();
    // The old CA is accepted only for this one signature.
    assert_eq!(fresh.node.tls.authorities().len(), 1);
}
