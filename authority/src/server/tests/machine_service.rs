//! Tests of the machines' gRPC service, behind its access check.

use std::sync::Arc;

use cinnabar_abe::AttributeKey;
use cinnabar_authority_api::client::{ClientError, MachineClient};
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::proto as machine_proto;
use cinnabar_runtime::PeerInfo;
use cinnabar_runtime::mtls::uds_channel;
use cinnabar_runtime::pki::NewKey;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use super::world::{World, operator};
use crate::server::access::guard;
use crate::server::machine_service::MachineService;

/// A client whose calls arrive as if from a connection with a certificate of this identity.
async fn client_as(world: &World, name: &str, identity: Option<&str>, certificate: &Arc<[u8]>) -> MachineClient {
    let socket = world.audit_file().with_file_name(name);
    let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
    let peer = PeerInfo {
        identity: identity.map(|text| text.parse().unwrap()),
        peer_addr: Some(([192, 0, 2, 7], 40_000).into()),
        certificate: Some(certificate.clone()),
    };
    let with_peer = tower::util::MapRequestLayer::new(move |mut request: tonic::codegen::http::Request<_>| {
        request.extensions_mut().insert(peer.clone());
        request
    });
    let mut server = Server::builder().layer(with_peer).layer(guard());
    tokio::spawn(
        server
            .add_service(MachineService::server(world.api.machines.clone().unwrap(), Vec::new()))
            .serve_with_incoming(incoming),
    );
    MachineClient::new(uds_channel(&socket))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_calls_for_itself_and_others_call_nothing() {
    let mut world = World::new().await;
    world.serve_machines();
    let (machines, id) = (world.api.machines.clone().unwrap(), "fra-2".parse().unwrap());
    let grant = machines.token(&operator("eve"), &id).await.unwrap();
    let secret = EnrolmentToken::parse(grant.token.expose()).unwrap().secret.to_string();
    let request = NewKey::generate().unwrap().request_der;
    let (_, issued) = machines.enrol(&secret, &request).await.unwrap();
    let member = x509_parser::pem::parse_x509_pem(issued.certificate_pem.as_bytes()).unwrap().1.contents.into();
    let client = client_as(&world, "fra", Some("spiffe://acme/edge/fra-2"), &member).await;
    let refused = client.keys().await.unwrap_err();
    assert!(matches!(&refused, ClientError::Refused { code, .. } if code == "sealed"), "{refused}");
    world.unseal().await;
    let keys = client.keys().await.unwrap();
    let key = AttributeKey::from_bytes(keys[0].key.expose()).unwrap();
    assert!(key.attributes().has("dc", "fra"));
    let renewed = client.renew(request).await.unwrap();
    assert!(renewed.certificate_pem.contains("BEGIN CERTIFICATE"));
    let report = |address: &str| machine_proto::ReportRequest {
        applied_index: 9,
        address: address.to_owned(),
        version: "0.1.0".to_owned(),
        ..Default::default()
    };
    let malformed = client.report(report("nowhere")).await.unwrap_err();
    assert!(matches!(malformed, ClientError::Refused { .. }));
    let before = world.store.touched().1;
    client.report(report("192.0.2.7:7000")).await.unwrap();
    let address = world.api.uploads.publisher.record_index().read().machines()[&id].address.clone();
    assert_eq!((address.as_str(), world.store.touched().1), ("192.0.2.7:7000", before + 1));
    let mut answers = Vec::new();
    for _ in 0..20 {
        answers.push(client.report(report("")).await);
    }
    let is_limited = |answer: &_| matches!(answer, Err(ClientError::Refused { code, .. }) if code == "rate-limited");
    assert!(answers.iter().any(is_limited));
    let view = machines.list(None, usize::MAX).into_iter().find(|view| view.id == id).unwrap();
    assert_eq!((view.report.unwrap().applied_index, view.state.as_str(), view.issued), (9, "live", vec![1]));

    for (name, identity) in [
        ("operator", Some("spiffe://acme/operator/fra-2")),
        ("voter", Some("spiffe://acme/voter/fra-2")),
        ("nobody", None),
    ] {
        let client = client_as(&world, name, identity, &member).await;
        assert!(matches!(client.keys().await, Err(ClientError::Refused { code, .. }) if code.is_empty()), "{name}");
    }
}
