//! Streams of writes: a bad write ends no stream, and a client that reads no answers delays nobody else.

use bytes::Bytes;
use cinnabar_kv::limits::{CALLER_WRITE_BYTES_MAX, WRITE_OVERHEAD_BYTES, WRITE_STREAMS};
use cinnabar_kv_api::limits::SESSION_ANSWERS_MAX;
use cinnabar_kv_api::proto::writes_client::WritesClient;
use cinnabar_kv_api::proto::{WriteAnswer, WriteRequest};
use cinnabar_kv_api::{ClientId, Write};
use cinnabar_runtime::Role;
use futures::StreamExt;
use tonic::Code;

use crate::fixture::{Pki, put, soon, until, voter, write};

fn request(sequence: u64, key: &str) -> WriteRequest {
    let (client, ops) = (ClientId([7; 16]), vec![put(key, "value")]);
    Write { client, sequence, answered_below: 1, conditions: Vec::new(), ops }.into()
}

#[tokio::test]
async fn each_write_of_a_stream_is_checked_and_answered_like_a_single_call() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let requests = [
        request(1, "operator/a"),
        request(2, "cert/of/the/authority"),
        WriteRequest { client_id: Bytes::new(), ..request(3, "operator/b") },
        request(4, "operator/c"),
        request(1, "operator/a"),
    ];
    let mut client = WritesClient::new(pki.channel(Role::Operator, &node.address));
    let answers = client.stream(futures::stream::iter(requests)).await.unwrap().into_inner();
    let mut answers: Vec<WriteAnswer> = soon("all answers", answers.map(Result::unwrap).collect()).await;
    answers.sort_by_key(|answer| answer.sequence);
    let codes: Vec<Code> = answers.iter().map(|answer| answer.code.into()).collect();
    assert_eq!(codes, [Code::Ok, Code::Ok, Code::PermissionDenied, Code::InvalidArgument, Code::Ok]);
    assert!(answers[0].response.is_some() && answers[0] == answers[1], "a retry was applied again");
    assert_eq!(node.point().records, 2);
}

#[tokio::test]
async fn a_client_that_reads_no_answers_holds_nothing_that_others_need() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    // Rejections with long messages fill the client's window; between them are valid writes.
    let key = |n: u64| if n.is_multiple_of(16) { format!("operator/{n}") } else { "\u{1}".repeat(500) };
    let endless = futures::stream::iter(1..).map(move |n| request(n, &key(n)));
    let mut silent = WritesClient::new(pki.channel(Role::Operator, &node.address));
    let _unread = silent.stream(endless).await.unwrap();
    until("its first writes", || node.point().records > 16).await;

    write(&pki.client(Role::Operator, &node.address), "operator/other", "value").await;
    let tls = pki.tls(Role::Operator, "caller-operator");
    let whole_share = || node.node.writes.try_hold(tls.identity(), CALLER_WRITE_BYTES_MAX - WRITE_OVERHEAD_BYTES);
    until("its share is free", || whole_share().is_ok()).await;
}

#[tokio::test]
async fn a_caller_with_too_many_streams_writes_by_single_calls_and_others_still_get_streams() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let silent = futures::stream::pending::<WriteRequest>;
    let mut greedy = WritesClient::new(pki.channel(Role::Operator, &node.address));
    let mut open = Vec::new();
    for _ in 0..WRITE_STREAMS.per_caller_max {
        open.push(greedy.stream(silent()).await.unwrap());
    }
    assert_eq!(greedy.stream(silent()).await.unwrap_err().code(), Code::FailedPrecondition);
    write(&pki.client(Role::Operator, &node.address), "operator/a", "value").await;
    WritesClient::new(pki.channel(Role::Authority, &node.address)).stream(silent()).await.unwrap();
}

#[tokio::test]
async fn a_client_sends_more_writes_than_its_window_over_its_stream() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let client = pki.client(Role::Operator, &node.address);
    let keys: Vec<String> = (0..3 * SESSION_ANSWERS_MAX).map(|n| format!("operator/{n}")).collect();
    let indexes = futures::future::join_all(keys.iter().map(|key| write(&client, key, "value"))).await;
    for (key, index) in keys.iter().zip(indexes) {
        assert_eq!(node.local().get(key.as_bytes()).unwrap().record.unwrap().mod_index, index, "another's answer");
    }
}
