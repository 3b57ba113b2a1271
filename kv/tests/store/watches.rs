//! Watches that are resumed: after a restore, after a restart, and next to a busy prefix.

use std::time::Duration;

use cinnabar_kv::local::Local;
use cinnabar_kv::restore;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{WatchRequest, WatchResponse};
use cinnabar_runtime::Role;
use tonic::Streaming;

use crate::fixture::{Pki, Storage, TestNode, TestReplica, soon, until, voter, write, write_many};
use crate::snapshots::snapshot_of;

/// A watch of everything after an index of this copy.
fn after(_local: &Local, after_index: u64) -> WatchRequest {
    WatchRequest { after_index, ..WatchRequest::default() }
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
