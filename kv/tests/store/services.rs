//! A service that tries to use keys outside its prefix, or to fill the store.

use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{SERVICE_BYTES_MAX, SERVICE_RECORD_OVERHEAD_BYTES};
use cinnabar_kv_api::proto::{GetRequest, ScanRequest, WatchRequest, WriteRequest};
use cinnabar_kv_api::{Client, ClientError, ClientId, Command, Condition, Key, Op, Write};
use cinnabar_runtime::Role;
use tonic::Code;

use crate::fixture::{Pki, cluster, put, soon, voter, write};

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

#[tokio::test]
async fn a_service_reads_and_writes_only_under_its_own_prefix() {
    let pki = Pki::new();
    let own = format!("{OWN}a");
    for node in &cluster(&pki, &["v1", "v2", "v3"]).await {
        let service = pki.client(Role::Service, &node.address);
        let index = write(&service, &own, "mine").await;
        let read = service.get(GetRequest { linearizable: true, ..Client::get_request(own.clone()) }).await.unwrap();
        assert_eq!((&read.value[..], read.mod_index), (&b"mine"[..], index));
        let scan = |prefix: &'static str| ScanRequest { prefix: prefix.into(), at_least: index, ..Default::default() };
        let watch = |prefix: &'static str| WatchRequest { prefix: prefix.into(), from_now: true, ..Default::default() };
        assert_eq!(service.scan(scan(OWN)).await.unwrap().records.len(), 1);
        service.watch(watch(OWN)).await.unwrap();
        assert!(is_denied(service.scan(scan("")).await) && is_denied(service.watch(watch("")).await));
        for foreign in FOREIGN {
            for op in [put(foreign, "x"), delete(foreign)] {
                assert!(is_denied(service.write(Vec::new(), vec![put(&own, "x"), op]).await), "{foreign}");
            }
            let condition = Condition { key: key(foreign), mod_index: 0 };
            assert!(is_denied(service.write(vec![condition], vec![put(&own, "x")]).await), "{foreign}");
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
async fn nobody_else_writes_a_services_records_and_an_operator_can_delete_them() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let own = format!("{OWN}a");
    write(&pki.client(Role::Service, &node.address), &own, "mine").await;
    let [operator, authority] = [Role::Operator, Role::Authority].map(|role| pki.client(role, &node.address));
    assert!(is_denied(operator.write(Vec::new(), vec![put(&own, "x")]).await));
    assert!(is_denied(authority.write(Vec::new(), vec![put(&own, "x")]).await));
    assert!(is_denied(authority.write(Vec::new(), vec![delete(&own)]).await));
    operator.write(Vec::new(), vec![delete(&own)]).await.unwrap();
    assert_eq!(node.local().get(own.as_bytes()).unwrap().record, None);
}

#[tokio::test]
async fn a_service_cannot_fill_the_store_and_has_room_again_after_it_deletes() {
    const VALUE_BYTES: usize = 60_000;
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let voter = node.node.core().unwrap().voter.clone().unwrap();
    let name = |n: usize| format!("service/caller-service/{n:03}");
    let batch = |client: u8, sequence: usize, ops| Write {
        client: ClientId([client; 16]),
        sequence: sequence as u64 + 1,
        answered_below: 0,
        conditions: Vec::new(),
        ops,
    };
    // Earlier writes of the service, which would take a quarter of a minute at its rate: one more record is too many.
    let fitting = SERVICE_BYTES_MAX / (name(0).len() + VALUE_BYTES + SERVICE_RECORD_OVERHEAD_BYTES);
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    for (sequence, numbers) in (0..fitting).collect::<Vec<_>>().chunks(16).enumerate() {
        let ops = numbers.iter().map(|n| put(&name(*n), value.clone())).collect();
        voter.propose(Command::Write(batch(1, sequence, ops)).to_payload()).await.unwrap();
    }
    let service = pki.kv(Role::Service, &node.address);
    let send = async |sequence, op| service.clone().write(WriteRequest::from(batch(2, sequence, vec![op]))).await;
    let filling = async {
        for n in fitting.. {
            match send(n, put(&name(n), value.clone())).await {
                Err(refused) if refused.message().contains("delete records") => return refused,
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        unreachable!("the numbers do not end")
    };
    assert_eq!(soon("the limit", filling).await.code(), Code::ResourceExhausted);
    let records = node.point().records as usize;
    assert!((fitting + 1..=fitting + 14).contains(&records), "at most one second of writes is too much: {records}");
    write(&pki.client(Role::Service, &node.address), &format!("{OWN}a"), "another service has room").await;
    for n in 0..15 {
        send(1000 + n, delete(&name(n))).await.unwrap();
    }
    let room = async {
        while send(2000, put(&name(0), "fits")).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    soon("room", room).await;
}
