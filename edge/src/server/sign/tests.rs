//! Requests over real connections: a Unix socket, and mutual TLS between machines of one authority.

mod attacks;

use std::time::Duration;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, RSA_PSS_2048_8192_SHA256, UnparsedPublicKey};
use bytes::Bytes;
use cinnabar_edge_api::Input;
use cinnabar_edge_api::limits::STREAM_OPEN_MAX;
use cinnabar_edge_api::proto::SignAnswer;
use cinnabar_edge_api::proto::peer_client::PeerClient;
use cinnabar_edge_api::proto::sign_answer::Outcome;
use cinnabar_edge_api::proto::signer_client::SignerClient;
use cinnabar_runtime::Revocation;
use metrics::Counter;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use super::super::rates::SignRates;
use super::*;
use crate::limits::{PEER_REQUESTS_OPEN_MAX, PEER_STREAMS_MAX};
use crate::testing::{Cluster, DIGEST, EC, Node, RSA, verify_ec};

const TIMEOUT: Duration = Duration::from_secs(20);

fn code<T: std::fmt::Debug>(answer: Result<T, Rejection>) -> RejectionCode {
    answer.unwrap_err().code
}

#[tokio::test]
async fn a_local_service_gets_signatures_of_both_kinds_by_call_and_by_stream() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    let client = node.local();
    for (certificate, scheme) in [(EC, Scheme::EcdsaSecp256r1Sha256), (RSA, Scheme::RsaPssRsaeSha256)] {
        let request = cluster.request(certificate, scheme);
        for answer in [client.sign(request.clone()).await, client.sign_once(request.clone()).await] {
            let signature = answer.unwrap();
            assert_eq!((signature.machine.as_str(), signature.data_center.as_str()), ("fra-1", "fra"));
            assert!(!signature.remote && signature.elapsed_us > 0);
            let public = cluster.key(certificate).public_key().to_vec();
            match certificate {
                EC => UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public)
                    .verify_digest(&crate::testing::digest(), &signature.signature)
                    .unwrap(),
                _ => UnparsedPublicKey::new(&RSA_PSS_2048_8192_SHA256, public)
                    .verify_digest(&crate::testing::digest(), &signature.signature)
                    .unwrap(),
            }
        }
    }
    assert_eq!([SignPath::Local, SignPath::Remote, SignPath::Peer].map(|path| node.service.signed(path)), [4, 0, 0]);
}

#[tokio::test]
async fn every_wrong_request_of_a_local_service_is_refused_for_its_reason() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    let client = node.local();
    let good = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    client.sign(good.clone()).await.unwrap();
    let refused = |request: SignRequest| async {
        (code(client.sign(request.clone()).await), code(client.sign_once(request).await))
    };
    let both = |code| (code, code);

    let other_key = SignRequest { spki_sha256: [9; 32], ..good.clone() };
    assert_eq!(refused(other_key).await, both(RejectionCode::UnknownCertificate));
    let unknown = SignRequest { certificate: "f".repeat(32), ..good.clone() };
    assert_eq!(refused(unknown).await, both(RejectionCode::UnknownCertificate));
    for name in ["UPPER", "a/b", "-"] {
        let named = SignRequest { zone: name.to_owned(), ..good.clone() };
        assert_eq!(refused(named).await, both(RejectionCode::Malformed), "{name}");
    }
    for digest in [&DIGEST[..31], &[&DIGEST[..], &[0]].concat()] {
        let cut = SignRequest { input: Input::Digest(Bytes::copy_from_slice(digest)), ..good.clone() };
        assert_eq!(refused(cut).await, both(RejectionCode::BadScheme));
    }
    // A scheme for the other kind of key, and one for another curve: no key is requested.
    let opened = node.keys_opened();
    for (certificate, scheme) in [
        (EC, Scheme::RsaPssRsaeSha256),
        (EC, Scheme::EcdsaSecp384r1Sha384),
        (RSA, Scheme::EcdsaSecp256r1Sha256),
        (RSA, Scheme::Ed25519),
    ] {
        let mut other = cluster.request(certificate, scheme);
        other.input = Input::Message(Bytes::from_static(b"m"));
        assert_eq!(refused(other).await, both(RejectionCode::BadScheme), "{scheme}");
    }
    assert_eq!(node.keys_opened(), opened);
    node.records.stale.store(true, Ordering::SeqCst);
    assert_eq!(refused(good.clone()).await, both(RejectionCode::Stale));
    assert_eq!(node.service.signed(SignPath::Local), 1);
}

#[tokio::test]
async fn a_machine_that_may_not_serve_gets_no_signature_by_any_way() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    ["ams-1", "ams-2"].iter().for_each(|id| node.records.add(&cluster, id, "ams", &[("country", "NL")]));
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    let (peer, owner) = (cluster.peer("spiffe://acme/edge/ams-1", &node), "ams-2".parse::<MachineId>().unwrap());
    let relay = proto::Relay { zone: "shop".to_owned(), hop: Some(proto::relay::Hop::Requester("ams-1".to_owned())) };
    let relayed = proto::SignRequest { relay: Some(relay), ..request.clone().into() };
    let answers = async || {
        let relayed = node.service.sign_checked(&owner, relayed.clone(), node.service.params.clock.now()).await;
        [node.local().sign(request.clone()).await, peer.sign(request.clone()).await, relayed].map(|one| one.is_ok())
    };
    node.records.not_serving.write().extend(["fra-1", "ams-1"].map(|id| id.parse::<MachineId>().unwrap()));
    assert_eq!(answers().await, [false; 3]);
    node.records.not_serving.write().clear();
    assert_eq!(answers().await, [true; 3]);
}

#[test]
fn a_scheme_fits_one_kind_of_key() {
    let kinds = [KeyType::Rsa(2048), KeyType::P256, KeyType::P384, KeyType::Ed25519];
    for scheme in Scheme::ALL {
        let fitting = kinds.into_iter().filter(|kind| fits(*kind, scheme)).count();
        assert_eq!(fitting, usize::from(scheme != Scheme::EcdsaSecp521r1Sha512), "{scheme}");
    }
}

#[tokio::test]
async fn a_user_who_is_not_on_the_list_is_refused() {
    let cluster = Cluster::new();
    let mut node = cluster.node("fra-1", "fra");
    node.uids = vec![rustix::process::getuid().as_raw() + 1];
    let node = node.start().await;
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    assert_eq!(code(node.local().sign(request.clone()).await), RejectionCode::NotPermitted);
    assert_eq!(code(node.local().sign_once(request).await), RejectionCode::NotPermitted);
    assert_eq!(node.keys_opened(), 0);
}

#[tokio::test]
async fn a_peer_gets_signatures_and_every_other_caller_is_refused() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    node.records.add(&cluster, "waw-1", "waw", &[("country", "PL")]);
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    let peer = cluster.peer("spiffe://acme/edge/ams-1", &node);
    let signature = peer.sign(request.clone()).await.unwrap();
    verify_ec(&cluster, &signature);
    assert_eq!(node.service.signed(SignPath::Peer), 1);

    for identity in ["voter/v1", "replica/r1", "operator/o1", "authority/a1"] {
        let other = cluster.peer(&format!("spiffe://acme/{identity}"), &node);
        assert_eq!(code(other.sign(request.clone()).await), RejectionCode::NotPermitted, "{identity}");
        assert_eq!(code(other.sign_once(request.clone()).await), RejectionCode::NotPermitted, "{identity}");
    }
    let untrusted = cluster.peer("spiffe://acme/edge/xxx-1", &node);
    assert_eq!(code(untrusted.sign(request.clone()).await), RejectionCode::NotPermitted);

    // Its key and scheme are checked like those of a local request.
    let other_key = SignRequest { spki_sha256: [9; 32], ..request.clone() };
    assert_eq!(code(peer.sign(other_key).await), RejectionCode::UnknownCertificate);
    let cut = SignRequest { input: Input::Digest(Bytes::from_static(&[0; 31])), ..request.clone() };
    assert_eq!(code(peer.sign(cut).await), RejectionCode::BadScheme);
    let opened = node.keys_opened();
    assert_eq!(code(peer.sign(cluster.request(EC, Scheme::RsaPkcs1Sha256)).await), RejectionCode::BadScheme);
    assert_eq!(node.keys_opened(), opened);

    // Revoked inside the open stream: the next request is refused.
    node.records.revoke("ams-1");
    assert_eq!(code(peer.sign(request.clone()).await), RejectionCode::NotPermitted);
    assert_eq!(code(peer.sign_once(request.clone()).await), RejectionCode::NotPermitted);
    let waw = cluster.peer("spiffe://acme/edge/waw-1", &node);
    waw.sign(request.clone()).await.unwrap();
    node.records.stale.store(true, Ordering::SeqCst);
    assert_eq!(code(waw.sign(request).await), RejectionCode::Stale);
}

#[tokio::test]
async fn served_by_limits_which_peers_may_ask() {
    let cluster = Cluster::new();
    let mut node = cluster.node("fra-1", "fra");
    node.served_by = Some("country: NL".to_owned());
    let node = node.start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    node.records.add(&cluster, "waw-1", "waw", &[("country", "PL")]);
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    for _ in 0..2 {
        cluster.peer("spiffe://acme/edge/ams-1", &node).sign(request.clone()).await.unwrap();
        let waw = cluster.peer("spiffe://acme/edge/waw-1", &node);
        assert_eq!(code(waw.sign(request.clone()).await), RejectionCode::NotPermitted);
    }
    // Its current attributes count, not the earlier ones.
    node.records.add(&cluster, "ams-1", "ams", &[("country", "DE")]);
    let moved = cluster.peer("spiffe://acme/edge/ams-1", &node);
    assert_eq!(code(moved.sign(request).await), RejectionCode::NotPermitted);
}

#[tokio::test]
async fn a_peers_request_is_never_forwarded() {
    let cluster = Cluster::new();
    let holder = cluster.node("iad-1", "iad").start().await;
    let mut middle = cluster.node("fra-1", "fra");
    middle.holds = false;
    let middle = middle.start().await;
    for node in [&holder, &middle] {
        for (machine, dc) in [("fra-1", "fra"), ("iad-1", "iad"), ("ams-1", "ams")] {
            node.records.add(&cluster, machine, dc, &[("country", "DE")]);
        }
    }
    middle.records.set_holders(&[&holder]);
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    // A request of a local service is forwarded to the holder; a peer's request is not.
    let signature = middle.local().sign(request.clone()).await.unwrap();
    assert!(signature.remote && signature.machine == "iad-1" && signature.data_center == "iad");
    verify_ec(&cluster, &signature);
    let peer = cluster.peer("spiffe://acme/edge/ams-1", &middle);
    assert_eq!(code(peer.sign(request).await), RejectionCode::NotPermitted);
    assert_eq!(holder.service.signed(SignPath::Peer), 1);
    assert_eq!([SignPath::Local, SignPath::Remote, SignPath::Peer].map(|path| middle.service.signed(path)), [0, 1, 0]);
}

#[tokio::test]
async fn a_peer_that_asks_too_often_is_refused_and_this_machine_is_not() {
    let cluster = Cluster::new();
    let mut node = cluster.node("fra-1", "fra");
    node.rates = SignRates { peer_per_second: 2, ..SignRates::default() };
    let node = node.start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let peer = cluster.peer("spiffe://acme/edge/ams-1", &node);
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    let mut refused = 0;
    for _ in 0..20 {
        match peer.sign(request.clone()).await {
            Ok(_) => {}
            Err(rejection) => {
                assert_eq!(rejection.code, RejectionCode::Overloaded);
                refused += 1;
            }
        }
        node.local().sign(request.clone()).await.unwrap();
    }
    assert!(refused > 0);
}

#[tokio::test]
async fn answers_of_a_stream_come_as_they_are_ready() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    let (sender, requests) = mpsc::channel(8);
    let channel = cinnabar_runtime::mtls::uds_channel(&node.socket);
    let mut answers = SignerClient::new(channel).sign_stream(ReceiverStream::new(requests)).await.unwrap().into_inner();
    node.keys.park(RSA);
    let first = SignRequest { id: 1, ..cluster.request(RSA, Scheme::RsaPssRsaeSha256) };
    let second = SignRequest { id: 2, ..cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) };
    sender.send(first.into()).await.unwrap();
    sender.send(second.into()).await.unwrap();
    assert_eq!(answers.message().await.unwrap().unwrap().id, 2);
    node.keys.release();
    let answer = answers.message().await.unwrap().unwrap();
    assert_eq!(answer.id, 1);
    assert!(matches!(answer.outcome, Some(Outcome::Signature(_))));
    // The stream ends with the node, although its client keeps it open.
    node.shutdown.trigger();
    assert!(answers.message().await.unwrap().is_none());
}

#[tokio::test]
async fn a_peers_stream_with_too_many_open_requests_refuses_the_next_one_at_once() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let (sender, mut answers) = stream(&cluster, &node).await.unwrap();
    node.keys.park(RSA);
    let request = cluster.request(RSA, Scheme::RsaPssRsaeSha256);
    for id in 0..=STREAM_OPEN_MAX as u64 {
        sender.send(SignRequest { id, ..request.clone() }.into()).await.unwrap();
    }
    let answer = answers.message().await.unwrap().unwrap();
    assert_eq!(answer.id, STREAM_OPEN_MAX as u64);
    let Some(Outcome::Rejection(rejection)) = answer.outcome else { panic!("a signature") };
    assert_eq!(rejection.code(), RejectionCode::Overloaded);
}

#[tokio::test]
async fn probes_are_for_peers_only_and_report_readiness_to_sign() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let mut peer = PeerClient::new(cluster.channel("spiffe://acme/edge/ams-1", &node));
    let answer = peer.probe(proto::ProbeRequest {}).await.unwrap().into_inner();
    assert!(answer.signs);
    node.records.stale.store(true, Ordering::SeqCst);
    assert!(!peer.probe(proto::ProbeRequest {}).await.unwrap().into_inner().signs);
    let mut voter = PeerClient::new(cluster.channel("spiffe://acme/voter/v1", &node));
    assert_eq!(voter.probe(proto::ProbeRequest {}).await.unwrap_err().code(), tonic::Code::PermissionDenied);
}

type Requests = mpsc::Sender<proto::SignRequest>;

/// A stream of the machine `ams-1` over a separate connection.
async fn stream(cluster: &Cluster, node: &Node) -> Result<(Requests, Streaming<SignAnswer>), Status> {
    let (sender, requests) = mpsc::channel(STREAM_OPEN_MAX);
    let mut client = SignerClient::new(cluster.channel("spiffe://acme/edge/ams-1", node));
    let answers = client.sign_stream(ReceiverStream::new(requests)).await?.into_inner();
    Ok((sender, answers))
}

#[tokio::test]
async fn a_peers_streams_share_one_bound_of_unanswered_requests() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    node.keys.park(EC);
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    let (first, _unread) = stream(&cluster, &node).await.unwrap();
    for id in 0..PEER_REQUESTS_OPEN_MAX as u64 {
        first.send(SignRequest { id, ..request.clone() }.into()).await.unwrap();
    }
    while node.keys_opened() < PEER_REQUESTS_OPEN_MAX {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // The first stream has used up the machine's limit of open requests: the second one is refused.
    let (second, mut answers) = stream(&cluster, &node).await.unwrap();
    second.send(SignRequest { id: 7, ..request.clone() }.into()).await.unwrap();
    let answer = tokio::time::timeout(TIMEOUT, answers.message()).await.expect("it is refused at once");
    let Some(Outcome::Rejection(rejection)) = answer.unwrap().unwrap().outcome else { panic!("a signature") };
    assert_eq!(rejection.code(), RejectionCode::Overloaded);
    // Another machine has its own share.
    node.records.add(&cluster, "waw-1", "waw", &[("country", "PL")]);
    let other = cluster.peer("spiffe://acme/edge/waw-1", &node);
    other.sign(cluster.request(RSA, Scheme::RsaPssRsaeSha256)).await.unwrap();
}

#[tokio::test]
async fn a_peer_keeps_only_its_newest_streams() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let mut streams = Vec::new();
    for _ in 0..=PEER_STREAMS_MAX {
        streams.push(stream(&cluster, &node).await.unwrap());
    }
    let ended = tokio::time::timeout(TIMEOUT, streams[0].1.message()).await.expect("the oldest stream ends");
    assert!(matches!(ended, Ok(None) | Err(_)));
    let (requests, answers) = &mut streams[PEER_STREAMS_MAX];
    requests.send(cluster.request(EC, Scheme::EcdsaSecp256r1Sha256).into()).await.unwrap();
    assert!(matches!(answers.message().await.unwrap().unwrap().outcome, Some(Outcome::Signature(_))));
}

#[tokio::test]
async fn a_revoked_machine_opens_no_stream_and_its_open_one_ends() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let (_requests, mut answers) = stream(&cluster, &node).await.unwrap();
    node.records.revoke("ams-1");
    let ended = tokio::time::timeout(TIMEOUT, answers.message()).await.expect("the open stream ends");
    assert!(matches!(ended, Ok(None) | Err(_)));
    assert_eq!(stream(&cluster, &node).await.unwrap_err().code(), tonic::Code::PermissionDenied);
}

#[tokio::test]
async fn a_throttled_zone_is_refused_here_and_for_peers_until_the_operator_ends_it() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let peer = cluster.peer("spiffe://acme/edge/ams-1", &node);
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    *node.records.throttle.write() = Some(0);
    for client in [node.local(), &peer] {
        let rejection = client.sign(request.clone()).await.unwrap_err();
        assert!(rejection.code == RejectionCode::Overloaded && rejection.message.contains("operator"), "{rejection}");
    }
    *node.records.throttle.write() = None;
    for client in [node.local(), &peer] {
        client.sign(request.clone()).await.unwrap();
    }
}

/// An address that accepts connections and never answers.
fn black_hole() -> (std::net::TcpListener, Holders) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let holder = crate::record_index::Holder { machine: "iad-1".parse().unwrap(), address };
    (listener, Holders { data_centers: [("iad".parse().unwrap(), vec![holder])].into() })
}

#[tokio::test]
async fn a_dead_data_center_takes_no_slot_from_local_keys() {
    let cluster = Cluster::new();
    let mut node = cluster.node("fra-1", "fra");
    (node.config.deadline, node.config.attempt_timeout) = (TIMEOUT, TIMEOUT);
    let node = node.start().await;
    let (_listener, holders) = black_hole();
    node.records.set_all(holders);
    node.keys.forget(EC);
    let (sender, requests) = mpsc::channel(STREAM_OPEN_MAX + 1);
    let channel = cinnabar_runtime::mtls::uds_channel(&node.socket);
    let mut answers = SignerClient::new(channel).sign_stream(ReceiverStream::new(requests)).await.unwrap().into_inner();
    let elsewhere = SignRequest { id: 1, budget: TIMEOUT, ..cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) };
    for _ in 0..STREAM_OPEN_MAX {
        sender.send(elsewhere.clone().into()).await.unwrap();
    }
    let local = SignRequest { id: 2, ..cluster.request(RSA, Scheme::RsaPssRsaeSha256) };
    sender.send(local.into()).await.unwrap();
    let answer = loop {
        let answer = answers.message().await.unwrap().unwrap();
        if answer.id == 2 {
            break answer;
        }
    };
    assert!(matches!(answer.outcome, Some(Outcome::Signature(_))), "{:?}", answer.outcome);
}

#[tokio::test]
async fn a_caller_that_does_not_read_loses_its_stream_and_its_slots() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    let endpoint = Endpoint::from_shared(format!("unix:{}", node.socket.display())).unwrap();
    let channel = endpoint.initial_stream_window_size(1024).connect_lazy();
    let (sender, requests) = mpsc::channel(STREAM_OPEN_MAX);
    let _unread = SignerClient::new(channel).sign_stream(ReceiverStream::new(requests)).await.unwrap();
    let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256);
    for _ in 0..STREAM_OPEN_MAX {
        // On a busy machine the stream is closed before the last request was read.
        let _ = sender.send(request.clone().into()).await;
    }
    let service = &node.service;
    let freed = async {
        while service.open_local.available_permits() < REQUESTS_OPEN_MAX || !service.local_streams.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, freed).await.expect("all is free again");
}

#[tokio::test]
async fn greedy_machines_do_not_shut_the_signer_to_others() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    node.records.add(&cluster, "ams-1", "ams", &[("country", "NL")]);
    let greedy = (0..REQUESTS_OPEN_MAX).map(|n| format!("bad-{}", n / PEER_REQUESTS_OPEN_MAX).parse().unwrap());
    let _held: Vec<_> = greedy.map(|machine| node.service.open_peers.try_admit(machine).unwrap()).collect();
    let peer = cluster.peer("spiffe://acme/edge/ams-1", &node);
    peer.sign(cluster.request(EC, Scheme::EcdsaSecp256r1Sha256)).await.unwrap();
}

#[tokio::test]
async fn a_node_that_stops_lets_go_of_a_stream_whose_answers_are_late() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    let (sender, requests) = mpsc::channel(8);
    let channel = cinnabar_runtime::mtls::uds_channel(&node.socket);
    let mut answers = SignerClient::new(channel).sign_stream(ReceiverStream::new(requests)).await.unwrap().into_inner();
    node.keys.park(EC);
    sender.send(cluster.request(EC, Scheme::EcdsaSecp256r1Sha256).into()).await.unwrap();
    while node.keys_opened() == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    node.shutdown.trigger();
    let ended = tokio::time::timeout(TIMEOUT, answers.message()).await.expect("the stream ends");
    assert!(matches!(ended, Ok(None) | Err(_)));
}

#[tokio::test]
async fn a_handshake_waits_for_room_on_the_stream() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    let request = SignRequest { budget: TIMEOUT, ..cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) };
    node.keys.park(EC);
    let sign = || {
        let (client, request) = (node.local().clone(), request.clone());
        tokio::spawn(async move { client.sign(request).await })
    };
    let open: Vec<_> = (0..STREAM_OPEN_MAX).map(|_| sign()).collect();
    while node.keys_opened() < STREAM_OPEN_MAX {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (client, last) = (node.local().clone(), request.clone());
    let waiting = tokio::spawn(async move { client.sign_through_restarts(last).await });
    // Time for the rejection.
    tokio::time::sleep(Duration::from_millis(100)).await;
    node.keys.release();
    waiting.await.unwrap().unwrap();
    drop(open);
}

/// An open stream of a peer, over which it requests one signature after the other.
struct PeerStream {
    request: proto::SignRequest,
    sender: mpsc::Sender<proto::SignRequest>,
    answers: Streaming<SignAnswer>,
}

impl PeerStream {
    async fn open(cluster: &Cluster, node: &Node, machine: &str) -> Self {
        node.records.add(cluster, machine, "ams", &[("country", "NL")]);
        let channel = cluster.channel(&format!("spiffe://acme/edge/{machine}"), node);
        let (sender, requests) = mpsc::channel(1);
        let opened = SignerClient::new(channel).sign_stream(ReceiverStream::new(requests)).await;
        let request = cluster.request(EC, Scheme::EcdsaSecp256r1Sha256).into();
        Self { request, sender, answers: opened.unwrap().into_inner() }
    }

    async fn signs(&mut self) -> bool {
        let _ = self.sender.send(self.request.clone()).await;
        matches!(tokio::time::timeout(TIMEOUT, self.answers.message()).await.unwrap(), Ok(Some(_)))
    }

    /// Waits for its end without a request.
    async fn ends(&mut self) {
        let ended = tokio::time::timeout(TIMEOUT, self.answers.message()).await.expect("the stream ends");
        assert!(matches!(ended, Ok(None) | Err(_)), "{ended:?}");
    }
}

#[tokio::test]
async fn one_connection_too_many_closes_the_idlest_and_not_the_newest() {
    let cluster = Cluster::new();
    let mut node = cluster.node("fra-1", "fra");
    node.connections_max = 2;
    let closed = Arc::new(AtomicU64::new(0));
    node.closed = Counter::from_arc(closed.clone());
    let node = node.start().await;
    let mut busy = PeerStream::open(&cluster, &node, "ams-1").await;
    let mut idle = PeerStream::open(&cluster, &node, "ams-2").await;
    assert!(idle.signs().await && busy.signs().await);
    let mut newest = PeerStream::open(&cluster, &node, "ams-3").await;
    idle.ends().await;
    assert_eq!(closed.load(Ordering::SeqCst), 1);
    assert!(newest.signs().await && busy.signs().await);
}

#[tokio::test]
async fn a_revoked_certificate_loses_its_open_stream_and_opens_no_other() {
    let cluster = Cluster::new();
    let node = cluster.node("fra-1", "fra").start().await;
    let mut stolen = PeerStream::open(&cluster, &node, "ams-1").await;
    let mut other = PeerStream::open(&cluster, &node, "ams-2").await;
    assert!(stolen.signs().await && other.signs().await);
    let (role, name) = (Role::Edge, "ams-1".parse().unwrap());
    node.tls.revocations().replace([Revocation { role, name, issued_before_ms: u64::MAX }]);
    stolen.ends().await;
    let again = cluster.peer("spiffe://acme/edge/ams-1", &node);
    assert!(again.sign(cluster.request(EC, Scheme::EcdsaSecp256r1Sha256)).await.is_err());
    assert!(other.signs().await);
}
