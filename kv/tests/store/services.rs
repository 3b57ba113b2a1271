//! A service that tries to use keys outside its namespace.

use cinnabar_kv_api::proto::{GetRequest, ListNamespacesRequest, NamespaceSettings, ScanRequest, WatchRequest};
use cinnabar_kv_api::{Client, ClientError, Condition, Key, Op};
use cinnabar_runtime::Role;
use tonic::Code;

use crate::fixture::{Pki, cluster, create_namespace, put, voter, write};

/// The prefix of the fixture's client with the role `service`.
const OWN: &str = "service/client-service/";
/// Keys and prefixes that this client must not use.
const FOREIGN: [&str; 10] = [
    "cert/shop/1",
    "head",
    "operator/throttle/shop",
    "cluster/revoked/service/client-service",
    "service/",
    "service/other/a",
    "service/client-service",
    "service/client-service2/a",
    "service/client/a",
    "x/service/client-service/a",
];

fn key(text: &str) -> Key {
    Key::new(text.to_owned()).unwrap()
}

fn delete(text: &str) -> Op {
    Op::Delete { key: key(text) }
}

fn is_denied<T>(result: Result<T, ClientError>) -> bool {
    matches!(result, Err(ClientError::Refused(status)) if status.code() == Code::PermissionDenied)
}

/// A write may also be refused for spanning namespaces, or for naming one that does not exist.
fn is_refused<T>(result: Result<T, ClientError>) -> bool {
    let codes = [Code::PermissionDenied, Code::InvalidArgument, Code::NotFound];
    matches!(result, Err(ClientError::Refused(status)) if codes.contains(&status.code()))
}

#[tokio::test]
async fn a_service_reads_and_writes_only_under_its_own_prefix() {
    let pki = Pki::new();
    let own = format!("{OWN}a");
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    for name in ["client-service", "other"] {
        create_namespace(&pki, &nodes[0], name, NamespaceSettings::default()).await;
    }
    for node in &nodes {
        let service = pki.client(Role::Service, &node.address);
        let index = write(&service, &own, "mine").await;
        let request = GetRequest { linearizable: true, at_least: index, ..Client::get_request(own.clone()) };
        let read = service.get(request).await.unwrap();
        assert_eq!((&read.value[..], read.mod_index), (&b"mine"[..], index));
        let scan = |prefix: &'static str| ScanRequest { prefix: prefix.into(), at_least: index, ..Default::default() };
        let watch = |prefix: &'static str| WatchRequest { prefix: prefix.into(), from_now: true, ..Default::default() };
        assert_eq!(service.scan(scan(OWN)).await.unwrap().records.len(), 1);
        service.watch(watch(OWN)).await.unwrap();
        assert!(is_denied(service.scan(scan("")).await) && is_denied(service.watch(watch("")).await));
        for foreign in FOREIGN {
            for op in [put(foreign, "x"), delete(foreign)] {
                assert!(is_refused(service.write(Vec::new(), vec![op.clone()]).await), "{foreign}");
                assert!(is_refused(service.write(Vec::new(), vec![put(&own, "x"), op]).await), "{foreign}");
            }
            let condition = Condition { key: key(foreign), mod_index: 0 };
            assert!(is_refused(service.write(vec![condition], vec![put(&own, "x")]).await), "{foreign}");
            for linearizable in [false, true] {
                let request = GetRequest { linearizable, ..Client::get_request(foreign) };
                assert!(is_denied(service.get(request).await), "{foreign}");
            }
            assert!(is_denied(service.scan(scan(foreign)).await), "{foreign}");
            assert!(is_denied(service.watch(watch(foreign)).await), "{foreign}");
        }
        assert_eq!(node.local().get(own.as_bytes()).unwrap().record.unwrap().mod_index, index);
    }
}

#[tokio::test]
async fn the_authority_cannot_use_a_services_records_and_an_operator_can_delete_them() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let own = format!("{OWN}a");
    create_namespace(&pki, &node, "client-service", NamespaceSettings::default()).await;
    write(&pki.client(Role::Service, &node.address), &own, "mine").await;
    let [operator, authority] = [Role::Operator, Role::Authority].map(|role| pki.client(role, &node.address));
    assert!(is_denied(authority.get(Client::get_request(own.clone())).await));
    assert!(is_denied(authority.write(Vec::new(), vec![put(&own, "x")]).await));
    assert!(is_denied(authority.write(Vec::new(), vec![delete(&own)]).await));
    let listed = authority.namespaces(ListNamespacesRequest::default()).await.unwrap().namespaces;
    assert_eq!((listed.len(), listed[0].records), (1, 1), "the console shows the usage");
    assert_eq!(listed[0].settings.as_ref().unwrap().schema, None);
    operator.write(Vec::new(), vec![delete(&own)]).await.unwrap();
    assert_eq!(node.local().get(own.as_bytes()).unwrap().record, None);
}
