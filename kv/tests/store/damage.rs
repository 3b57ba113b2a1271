//! Bits that flip in a running node's files: the node reports the damage, and repairs it from parity or another node.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cinnabar_kv::local::Local;
use cinnabar_kv::state::scan::ScanError;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::{AddVoterRequest, ScanRequest, StatusRequest};
use cinnabar_runtime::Role;

use crate::fixture::{Counted, Pki, Storage, TestNode, TestReplica, soon, until, voter, write};
use crate::hostile::{Hostile, Script};
use crate::joining::{led, voter_of};
use crate::snapshots::{purge, snapshot_of};

/// A value that is stored in a value file, and that no write puts into the cache.
fn long(fill: u8) -> Bytes {
    vec![fill; 2_000].into()
}

/// The first value file of a copy, with everything that is applied.
fn value_file(local: &Local) -> PathBuf {
    local.make_durable().unwrap();
    local.state().engine().dir().unwrap().join("0000000001.values")
}

/// The file of a small state's only table, with everything that is applied.
pub fn table_file(local: &Local) -> PathBuf {
    local.make_durable().unwrap();
    let files = std::fs::read_dir(local.state().engine().dir().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|end| end == "sst")).max().unwrap()
}

/// Changes a file in place, so that a node that has mapped it sees the change.
pub fn edit(path: &Path, change: impl FnOnce(&mut [u8])) {
    let mut bytes = std::fs::read(path).unwrap();
    change(&mut bytes);
    std::fs::OpenOptions::new().write(true).open(path).unwrap().write_all_at(&bytes, 0).unwrap();
}

/// Flips one bit of the value that [`long`] made.
fn flip(local: &Local, fill: u8) {
    let path = value_file(local);
    let at = std::fs::read(&path).unwrap().windows(100).position(|bytes| bytes == [fill; 100]).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[fill ^ 1], at as u64 + 500).unwrap();
}

async fn health(pki: &Pki, node: &TestNode) -> String {
    pki.kv(Role::Operator, &node.address).status(StatusRequest {}).await.unwrap().into_inner().health
}

/// Writes the records `a` and `b` at the first node, and waits until all have them.
async fn fill(pki: &Pki, nodes: &[TestNode]) {
    let client = pki.client(Role::Authority, &nodes[0].address);
    write(&client, "a", long(b'a')).await;
    let index = write(&client, "b", long(b'b')).await;
    until("all have the records", || nodes.iter().all(|node| node.local().applied_index() >= index)).await;
}

#[tokio::test]
async fn a_node_that_has_read_a_damaged_record_is_not_healthy() {
    let pki = Pki::new();
    let nodes = [voter(&pki, "v1").await];
    fill(&pki, &nodes).await;
    flip(nodes[0].local(), b'a');
    assert!(nodes[0].local().get(b"a").is_err());
    assert_eq!(health(&pki, &nodes[0]).await, "damaged");
    assert_eq!(nodes[0].local().get(b"b").unwrap().record.unwrap().value, long(b'b'));
}

#[tokio::test]
async fn keys_are_listed_although_a_value_is_damaged() {
    let pki = Pki::new();
    let nodes = [voter(&pki, "v1").await];
    fill(&pki, &nodes).await;
    flip(nodes[0].local(), b'a');
    let request = ScanRequest { keys_only: true, ..ScanRequest::default() };
    let listed = pki.kv(Role::Operator, &nodes[0].address).scan(request).await.unwrap().into_inner();
    assert_eq!(listed.records.iter().map(|record| &record.key[..]).collect::<Vec<_>>(), [b"a", b"b"]);
}

#[tokio::test]
async fn a_voter_repairs_a_record_from_another_and_keeps_its_state_hash() {
    let pki = Pki::new();
    let nodes = led(&pki).await;
    fill(&pki, &nodes).await;
    let (local, before) = (nodes[1].local(), nodes[1].point().state_hash);
    flip(local, b'a');
    until("the record is repaired", || local.get(b"a").is_ok()).await;
    assert_eq!(local.get(b"a").unwrap().record, nodes[0].local().get(b"a").unwrap().record);
    assert_eq!(local.point().state_hash, before);
}

#[tokio::test]
async fn a_replica_and_a_voter_join_below_a_damaged_leader() {
    let pki = Pki::new();
    let nodes = led(&pki).await;
    let leader = &nodes[0];
    fill(&pki, &nodes).await;
    purge(leader).await;
    flip(leader.local(), b'a');
    let dir = tempfile::tempdir().unwrap();
    let mut replica = TestReplica::open(&pki, "r1", dir.path(), Storage::InMemory, &[&leader.address], None);
    replica.run();
    let joiner = TestNode::start(&pki, Role::Voter, "v4");
    let mut operator = ClusterClient::new(pki.channel(Role::Operator, &leader.address));
    soon("the new voter", operator.add_voter(AddVoterRequest { address: joiner.address.clone() })).await.unwrap();
    replica.reaches(leader).await;
    assert_eq!(replica.value("a").unwrap(), long(b'a'));
}

#[tokio::test]
async fn a_leader_with_a_full_disk_hands_over() {
    let pki = Pki::new();
    let nodes = led(&pki).await;
    nodes[0].node.set_disk_full(true);
    until("another voter leads", || nodes[1..].iter().any(|node| voter_of(node).leads())).await;
    write(&pki.client(Role::Authority, &nodes[1].address), "key", "value").await;
}

#[tokio::test]
async fn leadership_stays_while_a_majority_of_the_disks_is_full() {
    let pki = Pki::new();
    let nodes = led(&pki).await;
    let term = voter_of(&nodes[0]).metrics().current_term;
    nodes[..2].iter().for_each(|node| node.node.set_disk_full(true));
    // The leader checks once a second.
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    assert_eq!(voter_of(&nodes[0]).metrics().current_term, term);
}

#[tokio::test]
async fn the_scrub_finds_a_truncated_file_and_a_lying_upstream_changes_nothing() {
    let (counted, pki) = (Counted::here(), Pki::new());
    let nodes = [voter(&pki, "v1").await];
    fill(&pki, &nodes).await;
    let liar = Hostile::start(&pki, Script::tail(|_| Err(tonic::Status::unavailable("only records"))));
    let dir = tempfile::tempdir().unwrap();
    let upstreams = [&liar.address[..], &nodes[0].address];
    let mut replica = TestReplica::open(&pki, "r1", dir.path(), Storage::OnDisk, &upstreams, None);
    replica.run();
    replica.reaches(&nodes[0]).await;
    std::fs::write(value_file(&replica.local), "").unwrap();
    let served = replica.serve(&pki).await;
    until("both are repaired", || counted.value("cinnabar_store_repaired_records_total") == 2.0).await;
    for key in [b"a", b"b"] {
        assert_eq!(replica.local.get(key).unwrap().record, nodes[0].local().get(key).unwrap().record);
    }
    assert_eq!(health(&pki, &served).await, "ok");
    assert!(counted.value("cinnabar_store_scrub_completed_unix_seconds") > 0.0);
}

#[tokio::test]
async fn a_damaged_record_can_be_overwritten_under_an_open_scan_which_ends_its_report() {
    let pki = Pki::new();
    let nodes = [voter(&pki, "v1").await];
    fill(&pki, &nodes).await;
    let state = nodes[0].local().state();
    flip(nodes[0].local(), b'a');
    let now_ms = pki.env.clock.unix_ms();
    let scan = state.open_scan(now_ms).unwrap();
    write(&pki.client(Role::Authority, &nodes[0].address), "a", "new").await;
    let page = state.scan_page(scan, now_ms, b"", &Bytes::new(), 9, 9_000);
    assert!(matches!(page, Err(ScanError::Store(error)) if error.is_damage()));
    until("the report ends", || state.damage().count() == 0).await;
    assert_eq!(state.get(b"a").unwrap().record.unwrap().value, "new");
}

#[tokio::test]
async fn an_entry_that_needs_a_damaged_table_ends_neither_a_voter_nor_a_replica() {
    let pki = Pki::new();
    let nodes = [voter(&pki, "v1").await];
    let node = &nodes[0];
    fill(&pki, &nodes).await;
    let dir = tempfile::tempdir().unwrap();
    let mut replica = TestReplica::open(&pki, "r1", dir.path(), Storage::OnDisk, &[&node.address], None);
    replica.run();
    replica.reaches(node).await;
    // The record `a` begins the first block. The second half of a small table is its parity: the replica loses both.
    edit(&table_file(&replica.local), |bytes| {
        bytes[8] ^= 1;
        bytes[bytes.len() / 2 + 8] ^= 1;
    });
    assert!(replica.local.get(b"a").is_err());
    edit(&table_file(node.local()), |bytes| bytes[8] ^= 1);
    write(&pki.client(Role::Authority, &node.address), "a", "new").await;
    assert_eq!(node.local().get(b"b").unwrap().record.unwrap().value, long(b'b'));
    assert_eq!(voter_of(node).ended(), None);
    replica.reaches(node).await;
    assert_eq!(replica.value("a").unwrap(), "new");
    replica.stop().await;
}

#[tokio::test]
async fn a_voter_that_applies_nothing_stops_calling_its_state_current() {
    let pki = Pki::new();
    let nodes = [voter(&pki, "v1").await];
    fill(&pki, &nodes).await;
    let node = &nodes[0];
    edit(&table_file(node.local()), |bytes| {
        bytes[8] ^= 1;
        bytes[bytes.len() / 2 + 8] ^= 1;
    });
    let client = pki.client(Role::Authority, &node.address);
    let stalled = until("the voter waits for a repair", || node.local().is_stale());
    tokio::select! {
        _ = write(&client, "a", "new") => panic!("the table is beyond repair"),
        () = stalled => {}
    }
    let (voter, now_ms) = (voter_of(node), pki.env.clock.unix_ms());
    until("its time stops", || {
        voter.current_at(now_ms) == now_ms && voter.current_at(now_ms + 60_000) < now_ms + 30_000
    })
    .await;
}

/// The thief (`tests/thief`) searches raw bytes. If values were compressed or split, it would find nothing to open.
#[tokio::test]
async fn every_value_is_in_one_piece_in_the_state_and_in_its_snapshot() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let client = pki.client(Role::Authority, &node.address);
    let values = [(1, 100), (2, 512), (3, 513), (4, 20_000)].map(|(fill, length)| Bytes::from(vec![fill; length]));
    for (n, value) in values.iter().enumerate() {
        write(&client, &format!("key/{n}"), value.clone()).await;
    }
    let state = [table_file(node.local()), value_file(node.local())].map(|path| std::fs::read(path).unwrap()).concat();
    for file in [state.into(), snapshot_of(&node).await] {
        assert!(values.iter().all(|value| file.windows(value.len()).any(|bytes| bytes == &value[..])));
    }
}
