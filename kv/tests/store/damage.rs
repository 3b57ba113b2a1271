//! Bits that flip in a running node's value files: the node reports the damage, and repairs it from another node.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;
use cinnabar_kv::local::Local;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::{AddVoterRequest, ScanRequest, StatusRequest};
use cinnabar_runtime::Role;

use crate::fixture::{Pki, Storage, TestNode, TestReplica, soon, until, voter, write};
use crate::joining::{led, voter_of};
use crate::snapshots::purge;

/// A value that is stored in a value file, and that no write puts into the cache.
pub fn long(fill: u8) -> Bytes {
    vec![fill; 2_000].into()
}

/// The first value file of a copy, with everything that is applied.
pub fn value_file(local: &Local) -> PathBuf {
    local.make_durable().unwrap();
    local.state().engine().dir().unwrap().join("0000000001.values")
}

/// Flips one bit of the value that [`long`] made.
pub fn flip(local: &Local, fill: u8) {
    let path = value_file(local);
    let at = std::fs::read(&path).unwrap().windows(100).position(|bytes| bytes == [fill; 100]).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[fill ^ 1], at as u64 + 500).unwrap();
}

pub async fn health(pki: &Pki, node: &TestNode) -> String {
    pki.kv(Role::Operator, &node.address).status(StatusRequest {}).await.unwrap().into_inner().health
}

/// Writes the records `a` and `b` at the first node, and waits until all have them.
pub async fn fill(pki: &Pki, nodes: &[TestNode]) {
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
