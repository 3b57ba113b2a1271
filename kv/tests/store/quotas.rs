//! A service with a real table, a service at its quota, and an operator who repairs a value.

use cinnabar_kv_api::proto::NamespaceSettings;
use cinnabar_kv_api::{Client, ClientError};
use cinnabar_runtime::Role;
use tonic::Code;

use crate::fixture::{Pki, TestNode, create_namespace, put, voter, write};

const MIB: u64 = 1024 * 1024;
const VALUE_BYTES: usize = 60_000;

/// Creates the namespace of the fixture's service; returns that service's client.
async fn prepare(pki: &Pki, node: &TestNode, quota_bytes: Option<u64>) -> Client {
    create_namespace(pki, node, "client-service", NamespaceSettings { quota_bytes, ..Default::default() }).await;
    pki.client(Role::Service, &node.address)
}

fn key(n: usize) -> String {
    format!("service/client-service/{n:04}")
}

/// Writes batches of almost 1 MiB; returns the first error.
async fn fill(service: &Client, batches: usize) -> Result<(), ClientError> {
    for batch in 0..batches {
        let ops = (0..17).map(|n| put(&key(17 * batch + n), vec![7; VALUE_BYTES])).collect();
        service.write(Vec::new(), ops).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_namespace_holds_more_than_16_mib_by_default() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    fill(&prepare(&pki, &node, None).await, 20).await.unwrap();
}

#[tokio::test]
async fn a_write_over_the_quota_gets_a_final_refusal_with_a_code() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let error = fill(&prepare(&pki, &node, Some(MIB)).await, 20).await.unwrap_err();
    let ClientError::Refused(status) = error else { panic!("{error}") };
    assert_eq!(status.code(), Code::OutOfRange);
    assert!(status.message().starts_with("quota-exceeded: "), "{status}");
}

#[tokio::test]
async fn a_shorter_value_passes_at_the_quota() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let service = prepare(&pki, &node, Some(MIB)).await;
    fill(&service, 20).await.unwrap_err();
    write(&service, &key(0), "shorter").await;
}

#[tokio::test]
async fn a_value_may_have_1_mib() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let service = prepare(&pki, &node, None).await;
    let value: Vec<u8> = (0..MIB).map(|n| (n % 251) as u8).collect();
    write(&service, &key(0), value.clone()).await;
    assert!(service.get(Client::get_request(key(0))).await.unwrap().value == value);
    service.write(Vec::new(), vec![put(&key(0), [value, vec![0]].concat())]).await.unwrap_err();
}

#[tokio::test]
async fn an_operator_can_put_a_good_value_back() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    write(&prepare(&pki, &node, None).await, &key(0), "bad").await;
    write(&pki.client(Role::Operator, &node.address), &key(0), "good").await;
    assert_eq!(node.local().get(key(0).as_bytes()).unwrap().record.unwrap().value, "good");
}
