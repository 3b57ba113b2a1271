//! Revoked certificates: a thief of one is cut off everywhere, and the cluster continues.

use std::sync::Arc;

use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_kv_api::proto::{
    RemoveVoterRequest, RevokeRequest, RevokeResponse, StatusRequest, WatchRequest, WatchResponse,
};
use cinnabar_kv_api::{Client, ClientConfig, Target, VOTER_ROLES, revocations};
use cinnabar_runtime::{Revocation, Role, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::fixture::{
    Pki, Recording, Storage, TIMEOUT, TestNode, TestReplica, cluster, soon, until, voter, write, write_many,
};
use crate::outsider::{self, is_transport};

fn connect(pki: &Pki, tls: &Arc<Tls>, node: &TestNode) -> Channel {
    tls.channel(&node.address, &[Role::Voter, Role::Replica], None, pki.env.net.clone())
}

async fn status(pki: &Pki, tls: &Arc<Tls>, node: &TestNode) -> Result<(), Status> {
    soon("a status", KvClient::new(connect(pki, tls, node)).status(StatusRequest {})).await.map(drop)
}

async fn watch(pki: &Pki, tls: &Arc<Tls>, node: &TestNode) -> Streaming<WatchResponse> {
    let request = WatchRequest { from_now: true, ..WatchRequest::default() };
    soon("a watch", KvClient::new(connect(pki, tls, node)).watch(request)).await.unwrap().into_inner()
}

/// Waits for the end of a stream that would otherwise continue.
async fn is_cut(mut stream: Streaming<WatchResponse>) {
    let end = async { while let Ok(Some(_)) = stream.message().await {} };
    soon("the end of an open stream", end).await;
}

async fn revoke(pki: &Pki, node: &TestNode, role: Role, name: &str) -> Result<RevokeResponse, Status> {
    revoke_before(pki, node, role, name, 0).await
}

async fn revoke_before(
    pki: &Pki,
    node: &TestNode,
    role: Role,
    name: &str,
    issued_before_s: u64,
) -> Result<RevokeResponse, Status> {
    let request =
        RevokeRequest { role: role.to_string(), name: name.to_owned(), issued_before_s, ..Default::default() };
    let mut operator = ClusterClient::new(pki.channel(Role::Operator, &node.address));
    soon("a revocation", operator.revoke(request)).await.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn a_revoked_operator_is_cut_off_from_voters_and_replicas_until_its_next_certificate() {
    let pki = Pki::new();
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    let dir = tempfile::tempdir().unwrap();
    let mut replica = TestReplica::open(&pki, "r1", dir.path(), Storage::InMemory, &[&nodes[2].address], None);
    replica.run();
    replica.reaches(&nodes[2]).await;
    let relay = replica.serve(&pki).await;
    let (alice, bob) = (pki.tls(Role::Operator, "alice"), pki.tls(Role::Operator, "bob"));
    let open = [watch(&pki, &alice, &nodes[1]).await, watch(&pki, &alice, &relay).await];
    let mut bobs = watch(&pki, &bob, &relay).await;

    revoke(&pki, &nodes[0], Role::Operator, "alice").await.unwrap();
    for stream in open {
        is_cut(stream).await;
    }
    for node in [&nodes[1], &relay] {
        assert!(is_transport(&status(&pki, &alice, node).await.unwrap_err()));
        status(&pki, &bob, node).await.unwrap();
        status(&pki, &pki.tls(Role::Operator, "alice"), node).await.unwrap();
    }
    assert!(soon("bob's stream", bobs.message()).await.unwrap().is_some());

    // A node that starts with the record refuses the certificate from its first connection on.
    let late = replica.serve(&pki).await;
    assert!(is_transport(&status(&pki, &alice, &late).await.unwrap_err()));
    status(&pki, &bob, &late).await.unwrap();
}

#[tokio::test]
async fn a_revoked_caller_gets_no_further_response_over_http1() {
    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let thief = pki.issue(Role::Service, "thief");
    let mut open = outsider::connect(&node.address, &thief, &["http/1.1"]).await;
    open.write_all(REQUEST).await.unwrap();
    assert_eq!(open.read_u8().await.unwrap(), b'H');
    revoke(&pki, &node, Role::Service, "thief").await.unwrap();
    // Well before the 30 s after which every idle connection ends.
    let end = tokio::time::timeout(TIMEOUT / 2, open.read_to_end(&mut Vec::new())).await.is_ok();
    assert!(end, "the connection is still open");
    let mut again = outsider::connect(&node.address, &thief, &["http/1.1"]).await;
    let _ = again.write_all(REQUEST).await;
    assert!(again.read_u8().await.is_err());
}

fn is_the_last_but_one(answer: Result<RevokeResponse, Status>) {
    let refused = answer.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(refused.message().contains("1 of 3 voters would be left"), "{refused}");
}

#[tokio::test]
async fn two_voters_that_are_revoked_at_once_do_not_cost_the_quorum() {
    let pki = Pki::new();
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    let revoke = |name| revoke(&pki, &nodes[0], Role::Voter, name);
    let answers = tokio::join!(revoke("v2"), revoke("v3"));
    let ((Ok(_), Err(refused)) | (Err(refused), Ok(_))) = answers else { panic!("{answers:?}") };
    // Each revocation relied on the other one's voter, so the second is refused.
    assert!(matches!(refused.code(), Code::Aborted | Code::FailedPrecondition), "{refused}");
}

#[tokio::test]
async fn a_voter_that_was_removed_takes_no_revocation_back() {
    let pki = Pki::new();
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    let mut operator = ClusterClient::new(pki.channel(Role::Operator, &nodes[0].address));
    let removal = RemoveVoterRequest { name: "v3".to_owned(), ..RemoveVoterRequest::default() };
    soon("the removal", operator.remove_voter(removal)).await.unwrap();
    revoke(&pki, &nodes[0], Role::Edge, "e1").await.unwrap();

    let (addresses, tls) = ([2, 0].map(|n| nodes[n].address.clone()).to_vec(), pki.tls(Role::Authority, "a1"));
    let target = Target::Tcp { addresses, tls: tls.clone(), roles: VOTER_ROLES };
    let client = Client::new(ClientConfig { target, env: pki.env.clone(), deadline: TIMEOUT }).unwrap();
    let committed = async {
        loop {
            if let Ok(found) = revocations::scan_committed(&client).await {
                return found;
            }
        }
    };
    tls.revocations().replace(soon("the revocations", committed).await);
    assert!(tls.revocations().is_revoked(Role::Edge, &"e1".parse().unwrap(), 0));
}

#[tokio::test]
async fn a_revoked_voter_is_left_out_and_a_quorum_is_never_revoked_by_mistake() {
    let pki = Pki::new();
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    let stolen = nodes[2].tls.clone();
    let answer = revoke(&pki, &nodes[0], Role::Voter, "v3").await.unwrap();
    assert!(answer.warning.contains("v3 is still a member"), "{answer:?}");
    // Immediately afterwards, while v3 can still reach the others, and later.
    is_the_last_but_one(revoke(&pki, &nodes[0], Role::Voter, "v2").await);
    let refused = async { while status(&pki, &stolen, &nodes[0]).await.is_ok() {} };
    soon("the rejection of a stolen certificate", refused).await;
    let authority = pki.client(Role::Authority, &nodes[0].address);
    write(&authority, "zone/a", "two voters go on").await;
    is_the_last_but_one(revoke(&pki, &nodes[0], Role::Voter, "v2").await);

    // Once v2 has another certificate, its old ones can be revoked, and it stays.
    let renewed_s = pki.env.clock.unix_ms() / 1000;
    pki.place(Role::Voter, "v2");
    nodes[1].tls.reload().unwrap();
    let answer = revoke_before(&pki, &nodes[0], Role::Voter, "v2", renewed_s).await.unwrap();
    assert_eq!(answer, RevokeResponse { issued_before_s: renewed_s, warning: String::new() });
    let known = || nodes.iter().take(2).all(|node| format!("{:?}", node.tls.revocations()).contains("Revocations(2,"));
    until("both voters know", known).await;
    write(&authority, "zone/a", "still two").await;

    // And v3 returns with a new certificate.
    pki.place(Role::Voter, "v3");
    nodes[2].tls.reload().unwrap();
    let index = write(&authority, "zone/a", "three").await;
    until("v3 has caught up", || nodes[2].local().applied_index() >= index).await;
}

#[tokio::test]
async fn a_relay_passes_on_nothing_that_a_revoked_voter_signed() {
    let pki = Pki::new();
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let upstreams = [nodes[2].address.as_str(), &nodes[0].address];
    let mut relay = TestReplica::open(&pki, "r1", dirs[0].path(), Storage::InMemory, &upstreams, None);
    relay.run();
    relay.reaches(&nodes[2]).await;
    let served = relay.serve(&pki).await;
    // Downstreams make the relay keep frames for others.
    let _recording = Recording::start(&pki, &served.address).await;
    write_many(&pki.client(Role::Authority, &nodes[0].address), "zone", 20).await;
    relay.reaches(&nodes[0]).await;
    revoke(&pki, &nodes[0], Role::Voter, "v3").await.unwrap();

    let mut late = TestReplica::open(&pki, "r2", dirs[1].path(), Storage::InMemory, &[&served.address], None);
    let issued_before_ms = pki.env.clock.unix_ms() + 60_000;
    late.tls.revocations().replace([Revocation { role: Role::Voter, name: "v3".parse().unwrap(), issued_before_ms }]);
    late.run();
    late.reaches(&nodes[0]).await;
}

#[tokio::test]
async fn operators_cannot_lock_themselves_out_and_a_revocation_never_moves_back() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    // The operator that sends the revocation.
    let refused = revoke(&pki, &node, Role::Operator, "caller-operator").await.unwrap_err();
    assert!(refused.code() == Code::FailedPrecondition && refused.message().contains("--issued-before"), "{refused}");
    let now_s = pki.env.clock.unix_ms() / 1000;
    let future = revoke_before(&pki, &node, Role::Edge, "e1", now_s + 3600).await.unwrap_err();
    assert_eq!(future.code(), Code::InvalidArgument);
    // An issuer's clock may be ahead.
    revoke_before(&pki, &node, Role::Edge, "e3", now_s + 299).await.unwrap();
    let first = revoke(&pki, &node, Role::Edge, "e1").await.unwrap();
    let second = revoke_before(&pki, &node, Role::Edge, "e1", 1000).await.unwrap();
    assert_eq!(first, second, "what is revoked stays revoked");
    for (role, name) in [(Role::Edge, ""), (Role::Edge, "e/1")] {
        assert_eq!(revoke(&pki, &node, role, name).await.unwrap_err().code(), Code::InvalidArgument, "{name}");
    }

    let edge = pki.tls(Role::Edge, "e2");
    revoke(&pki, &node, Role::Edge, "e2").await.unwrap();
    let refused = async { while status(&pki, &edge, &node).await.is_ok() {} };
    soon("the rejection", refused).await;
    let forget = RevokeRequest { role: "edge".to_owned(), name: "e2".to_owned(), forget: true, ..Default::default() };
    ClusterClient::new(pki.channel(Role::Operator, &node.address)).revoke(forget).await.unwrap();
    let taken = async { while status(&pki, &edge, &node).await.is_err() {} };
    soon("a revocation that was taken back", taken).await;
}

#[tokio::test]
async fn the_authority_writes_revocations_and_takes_none_back() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let lost = Revocation { role: Role::Edge, name: "e1".parse().unwrap(), issued_before_ms: 1_500 };
    let authority = pki.client(Role::Authority, &node.address);
    soon("a revocation", authority.revoke(&lost)).await.unwrap();
    let known = revocations::scan_committed(&authority).await.unwrap();
    // Certificates contain whole seconds.
    assert_eq!(known, [Revocation { issued_before_ms: 2_000, ..lost }]);
    for (forget, force) in [(true, false), (false, true)] {
        let request =
            RevokeRequest { role: "edge".to_owned(), name: "e1".to_owned(), forget, force, ..Default::default() };
        let mut cluster = ClusterClient::new(pki.channel(Role::Authority, &node.address));
        assert_eq!(cluster.revoke(request).await.unwrap_err().code(), Code::PermissionDenied);
    }
}
