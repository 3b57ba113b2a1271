//! A removed voter: its certificate stays valid until it expires, but gives it no power.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_kv::limits::VOTERS_AFTER_MS;
use cinnabar_kv::raft::addressed;
use cinnabar_kv::raft::proto::Body;
use cinnabar_kv::raft::proto::raft_client::RaftClient;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_kv_api::proto::{
    AddVoterRequest, RemoveVoterRequest, ReplaceVoterRequest, TransferLeaderRequest, WriteRequest,
};
use cinnabar_kv_api::{ClientId, Command, Key, Op, Write};
use cinnabar_runtime::env::{BoxIo, BoxListener};
use cinnabar_runtime::{Clock, Env, Net, Role};
use futures::future::BoxFuture;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::fixture::{Pki, Storage, TestNode, TestReplica, soon, until, write};
use crate::joining::{self, voter_of};
use crate::outsider;

const PAUSE: Duration = Duration::from_millis(20);
/// Longest time that a replica may stay with a removed upstream: less than it waits for a silent one.
const AT_ONCE: Duration = Duration::from_millis(2_500);

fn deletion(sequence: u64, key: &str) -> Write {
    let ops = vec![Op::Delete { key: Key::new(key.as_bytes().to_vec()).unwrap() }];
    Write { client: ClientId([7; 16]), sequence, answered_below: sequence, conditions: Vec::new(), ops }
}

/// Forwards a deletion with a voter's certificate, as voters do for their clients.
async fn propose(channel: Channel, to: &TestNode, key: &str) -> Result<(), Status> {
    let body = Body { data: Command::Write(deletion(1, key)).to_payload() };
    let request = addressed(body, voter_of(to).id(), &to.store_id());
    soon("an answer", RaftClient::new(channel).propose(request)).await.map(drop)
}

/// Requests every change of the membership and of the leader.
async fn change_cluster(channel: Channel, names: [&str; 2]) -> Vec<(&'static str, Result<(), Status>)> {
    let client = ClusterClient::new(channel);
    let [name, address] = names.map(str::to_owned);
    let remove = RemoveVoterRequest { name: name.clone(), ..RemoveVoterRequest::default() };
    let add = AddVoterRequest { address };
    let replace = ReplaceVoterRequest { remove: Some(remove.clone()), add: Some(add.clone()) };
    let transfer = TransferLeaderRequest { name, ..TransferLeaderRequest::default() };
    vec![
        ("transfer", soon("an answer", client.clone().transfer_leader(transfer)).await.map(drop)),
        ("add", soon("an answer", client.clone().add_voter(add)).await.map(drop)),
        ("replace", soon("an answer", client.clone().replace_voter(replace)).await.map(drop)),
        ("remove", soon("an answer", client.clone().remove_voter(remove)).await.map(drop)),
    ]
}

/// Repeats a request while there is no leader: on a busy machine the leader may change at any time.
async fn led<T, F: Future<Output = Result<T, Status>>>(what: &str, mut ask: impl FnMut() -> F) -> T {
    let asking = async {
        loop {
            match ask().await {
                Err(status) if status.code() == Code::Unavailable => tokio::time::sleep(PAUSE).await,
                answer => return answer.unwrap(),
            }
        }
    };
    soon(what, asking).await
}

#[tokio::test]
async fn a_removed_voter_writes_nothing_and_changes_no_member() {
    let pki = Pki::new();
    let nodes = joining::led(&pki).await;
    let [leader, follower, removed] = &nodes[..] else { panic!("three voters") };
    let authority = pki.client(Role::Authority, &leader.address);
    write(&authority, "sni/a", "1").await;
    write(&authority, "sni/b", "1").await;
    let name = removed.node.name().to_string();
    let operator = ClusterClient::new(pki.channel(Role::Operator, &leader.address));
    let removal = RemoveVoterRequest { name: name.clone(), ..RemoveVoterRequest::default() };
    led("the removal", || {
        let (mut operator, removal) = (operator.clone(), removal.clone());
        async move { operator.remove_voter(removal).await }
    })
    .await;
    // If the leader changed in the meantime, these two may learn of the removal later than the operator.
    let is_out = |node: &TestNode| voter_of(node).members().values().all(|(member, _)| member.name != name);
    until("the removal is known", || is_out(leader) && is_out(follower)).await;

    let certificate = pki.issue(Role::Voter, &name);
    let members = voter_of(leader).members();
    let fresh = TestNode::start(&pki, Role::Voter, "v9");
    for node in [leader, follower] {
        let channel = || outsider::channel(&node.address, Some(&certificate));
        let refused = propose(channel(), node, "sni/a").await.unwrap_err();
        assert!(matches!(refused.code(), Code::PermissionDenied | Code::Unavailable), "{refused:?}");
        let refused = KvClient::new(channel()).write(WriteRequest::from(deletion(2, "sni/a"))).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused:?}");
        for (what, answer) in change_cluster(channel(), [follower.node.name().as_str(), &fresh.address]).await {
            let refused = answer.expect_err(what);
            assert!(matches!(refused.code(), Code::PermissionDenied | Code::Unavailable), "{what}: {refused:?}");
        }
    }
    assert_eq!(voter_of(leader).members(), members);
    assert!(leader.local().get(b"sni/a").unwrap().record.is_some());
    // A voter that was away during the removal must still be able to vote and to catch up: it does not know of the
    // removal.
    let votes = RaftClient::new(outsider::channel(&leader.address, Some(&certificate)));
    let vote = addressed(Body::default(), voter_of(leader).id(), &leader.store_id());
    assert_eq!(votes.clone().vote(vote).await.unwrap_err().code(), Code::InvalidArgument);
    // The removed voter refers clients to another one.
    let lost =
        pki.kv(Role::Authority, &removed.address).write(WriteRequest::from(deletion(3, "sni/a"))).await.unwrap_err();
    assert_eq!(lost.code(), Code::Unavailable, "{lost:?}");

    led("a member's deletion", || {
        let (to, from) = if voter_of(follower).leads() { (follower, leader) } else { (leader, follower) };
        let member = pki.issue(Role::Voter, from.node.name().as_str());
        propose(outsider::channel(&to.address, Some(&member)), to, "sni/b")
    })
    .await;
    until("it is deleted", || leader.local().get(b"sni/b").unwrap().record.is_none()).await;
}

#[tokio::test]
async fn a_replica_leaves_a_voter_that_is_removed_at_once() {
    let pki = Pki::new();
    let nodes = joining::led(&pki).await;
    let [leader, follower, removed] = &nodes[..] else { panic!("three voters") };
    let directory = tempfile::tempdir().unwrap();
    let upstreams = [removed.address.as_str(), &follower.address];
    let mut replica = TestReplica::open(&pki, "r1", directory.path(), Storage::InMemory, &upstreams, None);
    replica.run();
    replica.reaches(leader).await;
    assert_eq!(replica.upstreams()[0], (true, String::new()), "it follows the one that goes");

    let name = removed.node.name().to_string();
    let operator = ClusterClient::new(pki.channel(Role::Operator, &leader.address));
    let removal = RemoveVoterRequest { name, ..RemoveVoterRequest::default() };
    led("the removal", || {
        let (mut operator, removal) = (operator.clone(), removal.clone());
        async move { operator.remove_voter(removal).await }
    })
    .await;
    // A revocation that is written now must reach the replica.
    write(&pki.client(Role::Authority, &follower.address), "sni/after", "1").await;
    tokio::time::timeout(AT_ONCE, replica.reaches(follower))
        .await
        .expect("the replica leaves the removed voter at once");
    let (followed, problem) = replica.upstreams()[0].clone();
    assert!(!followed && problem.contains("not a voter of the cluster"), "{problem}");
}

/// A machine whose clock can be set ahead, and for which one host can replace all others except its upstream.
struct Machine {
    env: Env,
    ahead_ms: AtomicU64,
    upstream: String,
    impostor: String,
    is_misled: AtomicBool,
}

impl Clock for Machine {
    fn now(&self) -> Instant {
        self.env.clock.now() + Duration::from_millis(self.ahead_ms.load(Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        self.env.clock.unix_ms()
    }
}

impl Net for Machine {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>> {
        let is_misled = self.is_misled.load(Ordering::Relaxed) && address != self.upstream;
        self.env.net.dial(if is_misled { &self.impostor } else { address })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener> {
        self.env.net.listen(address)
    }
}

#[tokio::test]
async fn a_replica_whose_upstreams_left_the_cluster_follows_the_voters_that_its_copy_names() {
    let mut pki = Pki::new();
    let nodes = joining::led(&pki).await;
    let [leader, _, removed] = &nodes[..] else { panic!("three voters") };
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let client = pki.client(Role::Authority, &leader.address);
    let operator = ClusterClient::new(pki.channel(Role::Operator, &leader.address));
    // It has the whole copy, and may feed the nodes that list it as an upstream.
    let mut relay = TestReplica::open(&pki, "r2", other.path(), Storage::InMemory, &[&leader.address], None);
    relay.run();
    let impostor = relay.serve(&pki).await;
    let machine = Arc::new(Machine {
        env: pki.env.clone(),
        ahead_ms: AtomicU64::new(0),
        upstream: removed.address.clone(),
        impostor: impostor.address.clone(),
        is_misled: AtomicBool::new(false),
    });
    pki.env = Env { clock: machine.clone(), net: machine.clone(), ..pki.env };
    let mut replica = TestReplica::open(&pki, "r1", directory.path(), Storage::InMemory, &[&removed.address], None);
    replica.run();
    replica.reaches(leader).await;

    let removal = RemoveVoterRequest { name: removed.node.name().to_string(), ..RemoveVoterRequest::default() };
    led("the removal", || {
        let (mut operator, removal) = (operator.clone(), removal.clone());
        async move { operator.remove_voter(removal).await }
    })
    .await;
    write(&client, "sni/after", "1").await;
    relay.reaches(leader).await;
    until("it is refused", || replica.upstreams()[0].1.contains("not a voter of the cluster")).await;
    assert_eq!(replica.upstreams().len(), 1, "a node that restarts is waited for");
    // Only the named voter may answer at a voter's address: a copy may have come with wrong addresses.
    machine.is_misled.store(true, Ordering::Relaxed);
    machine.ahead_ms.store(2 * VOTERS_AFTER_MS, Ordering::Relaxed);
    let refused = || replica.upstreams().iter().skip(1).filter(|(_, problem)| !problem.is_empty()).count();
    until("every voter was tried", || refused() >= 2).await;
    assert_eq!(replica.value("sni/after"), None, "{:?}", replica.upstreams());
    machine.is_misled.store(false, Ordering::Relaxed);
    replica.reaches(leader).await;
    assert!(!replica.upstreams()[0].0, "it follows one that was not configured");
}
