//! Voters and replicas that join: their snapshot must lead on to the log, and a leader must not assume more of a new
//! voter than that voter has.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cinnabar_kv::raft::proto::InstallSnapshotRequest;
use cinnabar_kv::raft::proto::raft_client::RaftClient;
use cinnabar_kv::raft::{Voter, addressed, encode};
use cinnabar_kv_api::proto::AddVoterRequest;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_runtime::Role;
use futures::StreamExt;
use tonic::{Code, Status};

use crate::fixture::{Pki, Storage, TestNode, TestReplica, cluster, soon, until, voter, write_many};
use crate::hostile::{Hostile, Script};
use crate::snapshots::{purge_to, snapshot_of};

pub fn voter_of(node: &TestNode) -> &Voter {
    node.node.core().unwrap().voter.as_ref().unwrap()
}

/// Starts three voters; the leader comes first.
pub async fn led(pki: &Pki) -> Vec<TestNode> {
    let mut nodes = cluster(pki, &["v1", "v2", "v3"]).await;
    until("a leader", || nodes.iter().any(|node| voter_of(node).leads())).await;
    nodes.sort_by_key(|node| !voter_of(node).leads());
    nodes
}

#[tokio::test]
async fn a_new_voter_gets_no_snapshot_older_than_the_leader_believes() {
    let pki = Pki::new();
    let nodes = led(&pki).await;
    let leader = &nodes[0];
    let client = pki.client(Role::Authority, &leader.address);
    write_many(&client, "early", 20).await;
    // A replica fetches its first copy: the leader has a snapshot file, and serves it to others for a while.
    snapshot_of(leader).await;
    let old = leader.point().applied.index;
    write_many(&client, "late", 20).await;
    // The next purge: openraft now assumes a newer state than the file's, but the log still has the entries after the
    // file.
    purge_to(leader, old).await;
    let claimed = voter_of(leader).metrics().snapshot.unwrap().index + 1;
    assert!(claimed > old);
    let joiner = TestNode::start(&pki, Role::Voter, "v4");
    let mut operator = ClusterClient::new(pki.channel(Role::Operator, &leader.address));
    let added = operator.add_voter(AddVoterRequest { address: joiner.address.clone() });
    let added = soon("the new voter", added).await.unwrap().into_inner();
    assert!(added.voters.contains(&added.node_id), "{added:?}");
    // It is already a voter: it has the entry that made it one.
    let members = voter_of(&joiner).members();
    assert!(members.get(&added.node_id).is_some_and(|(_, votes)| *votes), "{members:?}");
    let installed = joiner.node.core().unwrap().log.purged().index;
    assert!(installed >= claimed, "it installed entry {installed}, the leader counts on entry {claimed}");
    assert_eq!(voter_of(leader).ended(), None);
    until("it has everything", || joiner.point().applied == leader.point().applied).await;
}

#[tokio::test]
async fn a_replica_with_a_wrong_state_is_offered_no_file_that_it_must_refuse() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let client = pki.client(Role::Authority, &node.address);
    write_many(&client, "early", 5).await;
    // This file is served to others for a minute.
    snapshot_of(&node).await;
    write_many(&client, "late", 5).await;
    let dir = tempfile::tempdir().unwrap();
    let open = || TestReplica::open(&pki, "r1", dir.path(), Storage::OnDisk, &[&node.address], None);
    let mut replica = open();
    replica.run();
    replica.reaches(&node).await;
    replica.local.found_wrong();
    replica.stop().await;
    let mut again = open();
    assert!(again.local.is_wrong());
    again.run();
    again.reaches(&node).await;
    again.stop().await;
}

#[tokio::test]
async fn a_voter_sends_no_other_voters_snapshot() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let asked = Arc::<AtomicUsize>::default();
    let counted = asked.clone();
    let script = Script::snapshot(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Err(Status::not_found("no snapshot here"))
    });
    let other = Hostile::start_as(pki.tls(Role::Voter, "v9"), &pki, script);
    let vote = encode(&voter_of(&node).metrics().vote).data;
    let request = InstallSnapshotRequest { vote, from: other.address.clone(), index: 1, term: 1 };
    let request = addressed(request, voter_of(&node).id(), &node.store_id());
    let sender = pki.channel(Role::Voter, &node.address);
    let refused = soon("an answer", RaftClient::new(sender).install_snapshot(request)).await.unwrap_err();
    assert_eq!(asked.load(Ordering::Relaxed), 0, "{refused}");
    assert!(refused.message().contains("expected the name `caller-voter`"), "{refused}");
}

#[tokio::test]
async fn a_second_snapshot_does_not_go_into_the_directory_of_the_first() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let asked = Arc::<AtomicUsize>::default();
    let counted = asked.clone();
    // A leader that is asked for its snapshot and sends nothing.
    let script = Script::snapshot(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(futures::stream::pending().boxed())
    });
    let silent = Hostile::start_as(pki.tls(Role::Voter, "caller-voter"), &pki, script);
    let install = || {
        let mut client = RaftClient::new(pki.channel(Role::Voter, &node.address));
        let vote = encode(&voter_of(&node).metrics().vote).data;
        let request = InstallSnapshotRequest { vote, from: silent.address.clone(), index: 1, term: 1 };
        let request = addressed(request, voter_of(&node).id(), &node.store_id());
        async move { client.install_snapshot(request).await }
    };
    let first = tokio::spawn(install());
    until("the first one fetches", || asked.load(Ordering::Relaxed) == 1).await;
    let refused = soon("an answer", install()).await.unwrap_err();
    assert_eq!((refused.code(), asked.load(Ordering::Relaxed)), (Code::Unavailable, 1), "{refused}");
    // Once the first leader has given up, the next one gets an answer.
    first.abort();
    let again = async {
        while asked.load(Ordering::Relaxed) == 1 {
            let _ = tokio::time::timeout(Duration::from_millis(200), install()).await;
        }
    };
    soon("the next one fetches", again).await;
}
