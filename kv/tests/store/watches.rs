//! Watches that are resumed: after a restore, after a restart, and next to a busy prefix; and the client's mirror.

use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv::local::Local;
use cinnabar_kv::restore;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{PublishRequest, SetNamespaceRequest, TableRecord, WatchRequest, WatchResponse};
use cinnabar_kv_api::{COPY_ROLES, Client, ClientConfig, Mirror, Position, Target};
use cinnabar_runtime::Role;
use tonic::Streaming;

use crate::fixture::{Pki, Storage, TIMEOUT, TestNode, TestReplica, soon, until, voter, write, write_many};
use crate::snapshots::snapshot_of;

/// A watch of everything after an index of this copy.
fn after(local: &Local, index: u64) -> WatchRequest {
    Position { index, origin: Local::origin(&local.view()) }.request(Bytes::new())
}

async fn open(pki: &Pki, node: &TestNode, request: WatchRequest) -> Streaming<WatchResponse> {
    pki.kv(Role::Operator, &node.address).watch(request).await.unwrap().into_inner()
}

async fn next(stream: &mut Streaming<WatchResponse>) -> Message {
    soon("a message", stream.message()).await.unwrap().expect("the stream goes on").message.unwrap()
}

/// Restores a backup on an empty voter.
async fn restore_on(pki: &Pki, fresh: &TestNode, backup: impl AsRef<[u8]>) {
    let path = pki.directory.path().join("store.backup");
    std::fs::write(&path, backup).unwrap();
    restore::send(pki.channel(Role::Operator, &fresh.address), &path, &[]).await.unwrap();
    until("it leads", || fresh.node.core().unwrap().voter.as_ref().unwrap().leads()).await;
}

#[tokio::test]
async fn a_position_from_before_a_restore_gets_resync() {
    let pki = Pki::new();
    let old = voter(&pki, "v1").await;
    let backup = snapshot_of(&old).await;
    let last = write_many(&pki.client(Role::Authority, &old.address), "lost", 10).await;
    let fresh = TestNode::start(&pki, Role::Voter, "v2");
    restore_on(&pki, &fresh, backup).await;
    // First the position is ahead of the restored store, then that has another entry at the same index.
    for writes in [0, 12] {
        write_many(&pki.client(Role::Authority, &fresh.address), "new", writes).await;
        let message = next(&mut open(&pki, &fresh, after(old.local(), last)).await).await;
        assert!(matches!(&message, Message::Resync(resync) if resync.reason.contains("restored")), "{message:?}");
    }
}

#[tokio::test]
async fn a_recent_position_resumes_after_a_restart_of_a_replica() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    let node = voter(&pki, "v1").await;
    let last = write_many(&pki.client(Role::Authority, &node.address), "key", 3).await;
    let mut replica = TestReplica::open(&pki, "r1", dir.path(), Storage::OnDisk, &[&node.address], None);
    replica.run();
    replica.reaches(&node).await;
    let request = after(&replica.local, last - 1);
    replica.stop().await;

    let replica = TestReplica::open(&pki, "r1", dir.path(), Storage::OnDisk, &[&node.address], None);
    let served = replica.serve(&pki).await;
    let message = next(&mut open(&pki, &served, request).await).await;
    let Message::Changes(changes) = message else { panic!("{message:?}") };
    assert_eq!((changes.index, changes.events.len()), (last, 1));
    assert_eq!((&changes.events[0].key[..], &changes.events[0].value[..]), (&b"key/0002"[..], &b"value 2 of key"[..]));
}

#[tokio::test]
async fn a_quiet_watch_gets_progress_while_another_prefix_is_busy() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let client = pki.client(Role::Authority, &node.address);
    let first = write(&client, "busy", "0").await;
    let mut quiet = open(&pki, &node, WatchRequest { prefix: "quiet/".into(), ..after(node.local(), first) }).await;
    let busy = async {
        loop {
            write(&client, "busy", "1").await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let progress =
        async { while !matches!(next(&mut quiet).await, Message::Progress(at) if at.applied_index > first) {} };
    tokio::select! {
        () = busy => {}
        () = progress => {}
    }
}

#[tokio::test]
async fn a_position_without_an_origin_or_ahead_of_the_store_gets_resync() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let last = write(&pki.client(Role::Authority, &node.address), "key", "1").await;
    let bare = WatchRequest { origin: None, ..after(node.local(), last) };
    for (request, reason) in [(bare, "no origin"), (after(node.local(), last + 1000), "ahead")] {
        let mut stream = open(&pki, &node, request).await;
        let end = async {
            loop {
                if let Message::Resync(resync) = next(&mut stream).await {
                    return resync;
                }
            }
        };
        assert!(soon("a resync", end).await.reason.contains(reason));
    }
}

/// Mirrors a prefix from the first of these nodes that answers.
async fn mirror_of(pki: &Pki, nodes: &[&TestNode], prefix: &'static str) -> Mirror {
    let addresses = nodes.iter().map(|node| node.address.clone()).collect();
    let target = Target::Tcp { addresses, tls: pki.tls(Role::Operator, "reader"), roles: COPY_ROLES };
    let client = Client::new(ClientConfig { target, env: pki.env.clone(), deadline: TIMEOUT }).unwrap();
    client.mirror(prefix).await.unwrap()
}

#[tokio::test]
async fn a_mirror_shows_a_publish_of_many_messages_at_once() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let client = pki.client(Role::Operator, &node.address);
    client.create_namespace(SetNamespaceRequest { name: "maps".into(), settings: None }).await.unwrap();
    let mut mirror = mirror_of(&pki, &[&node], "service/maps/").await;
    let empty = mirror.table();
    for (byte, keys) in [(1u8, 0..1500), (2, 100..1600)] {
        let record = |n: u32| TableRecord { key: n.to_string().into(), value: vec![byte; 1000].into() };
        let records = keys.clone().map(record).collect();
        let request =
            PublishRequest { namespace: "maps".into(), force: true, records, end: true, ..Default::default() };
        let published = client.publish(|| futures::stream::iter([request])).await.unwrap();
        let table = soon("the next table", mirror.changed()).await;
        assert_eq!((table.position().index, table.len()), (published.index, 1500));
        assert!(keys.clone().all(|n| table.get(format!("service/maps/{n}")).unwrap()[0] == byte));
    }
    assert!(empty.is_empty(), "a table that a reader holds does not change");
    assert_eq!(mirror_of(&pki, &[&node], "service/maps/").await.table().len(), 1500, "a scan of two pages");
}

#[tokio::test]
async fn a_mirror_waits_for_a_restarted_replica_that_is_behind_it() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    let node = voter(&pki, "v1").await;
    let client = pki.client(Role::Authority, &node.address);
    write(&client, "key", "old").await;
    let start = || TestReplica::open(&pki, "r1", dir.path(), Storage::OnDisk, &[&node.address], None);
    let mut replica = start();
    replica.run();
    replica.reaches(&node).await;
    replica.stop().await;
    write(&client, "key", "new").await;
    let other = tempfile::tempdir().unwrap();
    let mut current = TestReplica::open(&pki, "r2", other.path(), Storage::InMemory, &[&node.address], None);
    current.run();
    current.reaches(&node).await;

    let mut replica = start();
    let (first, second) = (current.serve(&pki).await, replica.serve(&pki).await);
    let mut mirror = mirror_of(&pki, &[&first, &second], "key").await;
    assert_eq!(mirror.table().get("key").unwrap(), "new");
    drop(first);
    until("it notices", || mirror.problem().is_some()).await;
    until("it follows the other node", || mirror.problem().is_none()).await;
    assert_eq!(mirror.table().get("key").unwrap(), "new");
    write(&client, "key", "newest").await;
    replica.run();
    assert_eq!(soon("the next table", mirror.changed()).await.get("key").unwrap(), "newest");
}

#[tokio::test]
async fn a_mirror_follows_a_restore_to_a_lower_index() {
    let pki = Pki::new();
    let (old, fresh) = (voter(&pki, "v1").await, TestNode::start(&pki, Role::Voter, "v2"));
    let backup = snapshot_of(&old).await;
    write_many(&pki.client(Role::Authority, &old.address), "key/lost", 10).await;
    let mut mirror = mirror_of(&pki, &[&old, &fresh], "key/").await;
    assert_eq!(mirror.table().len(), 10);
    restore_on(&pki, &fresh, backup).await;
    drop(old);
    assert!(soon("the restored table", mirror.changed()).await.is_empty());
    write(&pki.client(Role::Authority, &fresh.address), "key/new", "1").await;
    assert_eq!(soon("the next table", mirror.changed()).await.get("key/new").unwrap(), "1");
}
