//! Replicas that keep only some namespaces: they verify what they keep, and never call another key missing.

use std::path::Path;

use bytes::Bytes;
use cinnabar_kv::local::ReadError;
use cinnabar_kv::replica::TailEnd;
use cinnabar_kv::snapshot_files::Fetch;
use cinnabar_kv::state::Selection;
use cinnabar_kv::state::hash::CORE;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{GetRequest, NamespaceSettings, ScanRequest, StatusRequest, WatchRequest};
use cinnabar_kv_api::{Client, Frame, Position, StateHash};
use cinnabar_runtime::Role;
use tonic::Code;

use crate::fixture::{Pki, Recording, Storage, TestNode, TestReplica, create_namespace, soon, until, voter, write};
use crate::forge::{Signer, SnapshotFile, chunks, join};
use crate::hostile::{Hostile, Script, ended};
use crate::snapshots::purge;

const FLAG: &str = "service/flags/k";
const PAGE: &str = "service/pages/k";
const OMITTED: &str = "a value that stays on full nodes";

/// A voter with one record in each of the namespaces `flags` and `pages`, and one outside.
struct Scene {
    pki: Pki,
    node: TestNode,
    operator: Client,
}

fn keeping(name: &str) -> Selection {
    Selection { kept: Some([name.parse().unwrap()].into()), ..Selection::default() }
}

impl Scene {
    async fn new() -> Self {
        let pki = Pki::new();
        let node = voter(&pki, "v1").await;
        let operator = pki.client(Role::Operator, &node.address);
        write(&operator, "operator/k", "core").await;
        for (name, key, value) in [("flags", FLAG, "on"), ("pages", PAGE, OMITTED)] {
            create_namespace(&pki, &node, name, NamespaceSettings::default()).await;
            write(&operator, key, value).await;
        }
        Self { pki, node, operator }
    }

    fn replica(&self, dir: &Path, kept: &str, upstreams: &[&str]) -> TestReplica {
        TestReplica::open_selected(&self.pki, "r1", dir, Storage::OnDisk, upstreams, None, &keeping(kept))
    }

    async fn reached_by(&self, replica: &TestReplica) {
        until("it is current", || replica.index() == self.node.point().applied.index && !replica.local.is_stale())
            .await;
    }

    /// The voter's file for a node that keeps this namespace.
    async fn snapshot(&self, dir: &Path, kept: &str) -> Bytes {
        let tls = self.pki.tls(Role::Replica, kept);
        let channel = tls.channel(&self.node.address, &[Role::Voter], None, self.pki.env.net.clone());
        let mut fetch = Fetch::open(dir).unwrap();
        fetch.select(&keeping(kept));
        let path = fetch.run(&mut cinnabar_kv::snapshot_files::client(channel), None).await.unwrap();
        std::fs::read(path).unwrap().into()
    }
}

#[tokio::test]
async fn reads_of_an_omitted_namespace_fail_and_listings_leave_it_out() {
    let (scene, dir) = (Scene::new().await, tempfile::tempdir().unwrap());
    let mut replica = scene.replica(dir.path(), "flags", &[&scene.node.address]);
    replica.run();
    scene.reached_by(&replica).await;
    let served = replica.serve(&scene.pki).await;
    let mut kv = scene.pki.kv(Role::Operator, &served.address);
    let scan = |prefix: &'static str| ScanRequest { prefix: prefix.into(), ..Default::default() };
    let watch = WatchRequest { prefix: "service/pages/".into(), from_now: true, ..Default::default() };
    for refused in [
        kv.get(GetRequest { key: PAGE.into(), ..Default::default() }).await.unwrap_err(),
        kv.scan(scan("service/pages/")).await.unwrap_err(),
        kv.watch(watch).await.map(drop).unwrap_err(),
    ] {
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().starts_with("not-kept: ") && refused.message().contains("keep_namespaces"));
    }
    let page = kv.scan(scan("service/")).await.unwrap().into_inner();
    assert_eq!(page.records.iter().map(|record| &record.key[..]).collect::<Vec<_>>(), [FLAG.as_bytes()]);
    assert!(kv.status(StatusRequest {}).await.unwrap().into_inner().state_hash.is_empty());

    // A reader that listed all namespaces here lacks records that a full node would never send it.
    let position = Position::of_scan(&page);
    let mut full = scene.pki.kv(Role::Operator, &scene.node.address);
    write(&scene.operator, PAGE, "new").await;
    let index = write(&scene.operator, FLAG, "off").await;
    for (client, continues) in [(&mut kv, true), (&mut full, false)] {
        let mut stream = client.watch(position.request(Bytes::from_static(b"service/"))).await.unwrap().into_inner();
        loop {
            match soon("a message", stream.message()).await.unwrap().unwrap().message.unwrap() {
                Message::Progress(_) => continue,
                Message::Changes(changes) => assert_eq!((changes.index, continues), (index, true)),
                Message::Resync(resync) => assert!(!continues, "{}", resync.reason),
            }
            break;
        }
    }

    // It passes the whole log on.
    let dir = tempfile::tempdir().unwrap();
    let mut below = TestReplica::open(&scene.pki, "r2", dir.path(), Storage::InMemory, &[&served.address], None);
    below.run();
    below.reaches(&scene.node).await;
}

#[tokio::test]
async fn a_wrong_hash_of_a_kept_partition_stops_the_state() {
    let scene = Scene::new().await;
    let recording = Recording::start(&scene.pki, &scene.node.address).await;
    let genuine = join(&recording.up_to(scene.node.point().applied.index).await);
    let signer = Signer::new(&scene.pki.issue(Role::Voter, "v1"));
    for (partition, is_kept) in [(CORE, true), (&b"flags"[..], true), (&b"pages"[..], false)] {
        let mut checkpoint = genuine.checkpoint.decode_body().unwrap();
        checkpoint.partitions.iter_mut().find(|(name, _)| name[..] == *partition).unwrap().1 = StateHash([7; 32]);
        let range = Frame { checkpoint: signer.sign(&checkpoint), ..genuine.clone() };
        let heartbeat = Frame { after_index: range.last_index(), entries: Vec::new(), ..range.clone() };
        for lie in [&range, &heartbeat] {
            let dir = tempfile::tempdir().unwrap();
            let replica = scene.replica(dir.path(), "flags", &[]);
            if lie.entries.is_empty() {
                replica.replica.take_frame(&genuine.encode()).unwrap();
            }
            // A relay has no voter's key.
            let mut forged = lie.clone();
            forged.checkpoint.signature = genuine.checkpoint.signature.clone();
            assert!(matches!(replica.replica.take_frame(&forged.encode()), Err(TailEnd::Unverified(_))));
            let taken = replica.replica.take_frame(&lie.encode());
            assert_eq!(matches!(taken, Err(TailEnd::WrongState(_))), is_kept, "{partition:?}: {taken:?}");
            assert_eq!(replica.local.get(FLAG.as_bytes()).is_err(), is_kept);
        }
    }
}

#[tokio::test]
async fn a_snapshot_that_omits_anything_that_is_kept_is_refused() {
    let (scene, dir) = (Scene::new().await, tempfile::tempdir().unwrap());
    let genuine = scene.snapshot(&dir.path().join("flags"), "flags").await;
    assert!(!genuine.windows(OMITTED.len()).any(|window| window == OMITTED.as_bytes()));
    let mut short = SnapshotFile::read(&genuine);
    short.records.retain(|record| record.1 != FLAG.as_bytes());
    short.recount();
    let other = scene.snapshot(&dir.path().join("pages"), "pages").await;
    let index = short.header.index;
    purge(&scene.node).await;
    for file in [short.write(), other] {
        let script = Script::snapshot(move |_| Ok(ended(chunks(index, &file, 4096).into_iter().map(Ok).collect())));
        let (hostile, dir) = (Hostile::start(&scene.pki, script), tempfile::tempdir().unwrap());
        let mut replica = scene.replica(dir.path(), "flags", &[&hostile.address, &scene.node.address]);
        replica.run();
        scene.reached_by(&replica).await;
        assert_eq!(replica.value(FLAG).unwrap(), "on");
        assert_eq!(*replica.local.state().selection(), keeping("flags"));
    }
}

#[tokio::test]
async fn another_selection_takes_a_snapshot_and_a_partial_node_serves_none() {
    let (scene, dir) = (Scene::new().await, tempfile::tempdir().unwrap());
    let mut relay = scene.replica(dir.path(), "flags", &[&scene.node.address]);
    relay.run();
    scene.reached_by(&relay).await;
    relay.stop().await;
    write(&scene.operator, "operator/k", "missed").await;

    let mut relay = scene.replica(dir.path(), "pages", &[&scene.node.address]);
    assert!(relay.local.is_stale() && relay.value(FLAG).is_some());
    relay.run();
    scene.reached_by(&relay).await;
    assert_eq!(relay.value(PAGE).unwrap(), OMITTED);
    assert!(matches!(relay.local.get(FLAG.as_bytes()), Err(ReadError::NotKept(_))));

    let (served, dir) = (relay.serve(&scene.pki).await, tempfile::tempdir().unwrap());
    let mut fetch = Fetch::open(&dir.path().join("refused")).unwrap();
    let refused = fetch.run(&mut scene.pki.replication(&served.address), None).await.unwrap_err();
    assert!(refused.code() == Code::Unavailable && refused.message().contains("keep_namespaces"), "{refused}");
    // The relay's log begins at its snapshot, so a new node goes on to the next upstream.
    let upstreams = [served.address.as_str(), scene.node.address.as_str()];
    let mut full = TestReplica::open(&scene.pki, "r2", dir.path(), Storage::InMemory, &upstreams, None);
    full.run();
    write(&scene.operator, FLAG, "off").await;
    full.reaches(&scene.node).await;
}
