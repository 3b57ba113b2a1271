//! Namespaces on real voters: whole tables, guards, rates, history and expiry.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv::state::namespace::Namespace;
use cinnabar_kv_api::proto::{
    DiffRequest, HistoryOfRequest, ListNamespacesRequest, Names, NamespaceSettings, Publication, PublishRequest,
    RollbackRequest, ScanRequest, SetNamespaceRequest, TableRecord, WriteRequest,
};
use cinnabar_kv_api::{Client, ClientError, ClientId, Write};
use cinnabar_runtime::Role;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use tokio::task::JoinHandle;
use tonic::Code;

use crate::fixture::{Counted, Pki, TIMEOUT, TestNode, cluster, create_namespace, put, soon, until, voter, write};

const NAME: &str = "client-service";
const PREFIX: &str = "service/client-service/";

type Published = Result<Publication, ClientError>;

/// Creates the namespace; returns the clients of its service and of an operator.
async fn prepare(pki: &Pki, node: &TestNode, settings: NamespaceSettings) -> (Client, Client) {
    create_namespace(pki, node, NAME, settings).await;
    (pki.client(Role::Service, &node.address), pki.client(Role::Operator, &node.address))
}

fn key(relative: &str) -> String {
    format!("{PREFIX}{relative}")
}

/// One message with the records of `key=value key=value`.
fn part(table: &str) -> PublishRequest {
    let pairs = table.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    let records = pairs.map(|(key, value)| TableRecord { key: key.to_owned().into(), value: value.to_owned().into() });
    PublishRequest { namespace: NAME.to_owned(), records: records.collect(), ..Default::default() }
}

fn whole(table: &str) -> PublishRequest {
    PublishRequest { end: true, ..part(table) }
}

async fn publish(client: &Client, request: PublishRequest) -> Published {
    soon("the publish", client.publish(|| futures::stream::iter([request]))).await
}

/// Starts a publish whose messages the test sends.
fn start(client: &Client) -> (UnboundedSender<PublishRequest>, JoinHandle<Published>) {
    let ((sender, messages), client) = (unbounded(), client.clone());
    (sender, tokio::spawn(async move { client.publish(move || messages).await }))
}

async fn table(client: &Client) -> String {
    let page = client.scan(ScanRequest { prefix: PREFIX.into(), ..Default::default() }).await.unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pairs = page.records.iter().map(|it| format!("{}={}", text(&it.key[PREFIX.len()..]), text(&it.value)));
    pairs.collect::<Vec<_>>().join(" ")
}

fn space(node: &TestNode) -> Arc<Namespace> {
    node.local().view().namespaces().of(PREFIX.as_bytes()).unwrap().clone()
}

fn is_open(node: &TestNode) -> bool {
    node.local().view().namespaces().of(PREFIX.as_bytes()).is_some_and(|space| space.status.open.is_some())
}

fn leads(node: &TestNode) -> bool {
    node.node.core().unwrap().voter.as_ref().unwrap().leads()
}

fn summary(publication: &Publication) -> (&str, u64, u64, u64) {
    (publication.state.as_str(), publication.added, publication.changed, publication.deleted)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, ClientError>, words: &[&str]) {
    let Err(ClientError::Refused(status)) = &result else { panic!("{result:?}") };
    assert!(words.iter().all(|word| status.message().contains(word)), "{status}");
}

#[tokio::test]
async fn a_publish_logs_only_its_difference_and_a_rollback_undoes_it() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let (service, operator) = prepare(&pki, &node, NamespaceSettings::default()).await;
    let good = publish(&service, whole("b=2 a=1 c=3")).await.unwrap();
    assert_eq!(summary(&good), ("committed", 3, 0, 0));
    // Not the applied index: the voter registers itself in the background.
    let status = space(&node).status.clone();
    assert_eq!(summary(&publish(&service, whole("a=1 b=2 c=3")).await.unwrap()), ("unchanged", 0, 0, 0));
    let dry = publish(&service, PublishRequest { dry_run: true, ..whole("a=1 b=x d=4") }).await.unwrap();
    assert_eq!(summary(&dry), ("dry-run", 1, 1, 1));
    assert_eq!(space(&node).status, status, "they left a trace");

    let bad = publish(&service, whole("a=1 b=x d=4")).await.unwrap();
    assert_eq!((summary(&bad), table(&service).await.as_str()), (("committed", 1, 1, 1), "a=1 b=x d=4"));
    let request = DiffRequest { namespace: NAME.to_owned(), from_index: good.index, ..Default::default() };
    let differences = service.diff(request).await.unwrap().differences;
    let after: BTreeMap<_, _> = differences.into_iter().map(|it| (it.key, it.after)).collect();
    let expected = [("b", Some("x")), ("c", None), ("d", Some("4"))];
    assert_eq!(after, BTreeMap::from(expected.map(|(key, value)| (Bytes::from(key), value.map(Bytes::from)))));

    let request = RollbackRequest { namespace: NAME.to_owned(), to_index: good.index, dry_run: false };
    let undone = operator.rollback(request).await.unwrap();
    assert_eq!((summary(&undone), table(&service).await.as_str()), (("committed", 1, 1, 1), "a=1 b=2 c=3"));
    for (key, kinds) in [("", ["rollback", "publish", "publish"]), ("c", ["put", "delete", "put"])] {
        let mut request =
            HistoryOfRequest { namespace: NAME.to_owned(), key: key.into(), limit: 1, ..Default::default() };
        for (kind, made) in kinds.into_iter().zip([&undone, &bad, &good]) {
            let page = service.history(request.clone()).await.unwrap();
            let item = &page.items[0];
            assert_eq!((item.kind.as_str(), item.index, &item.author), (kind, made.index, &made.author));
            assert_eq!(page.more, made.id != good.id);
            request.before_index = item.index;
        }
    }
}

#[tokio::test]
async fn a_publish_of_a_prefix_leaves_other_keys_and_wins_over_a_write_during_its_comparison() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let (service, _) = prepare(&pki, &node, NamespaceSettings::default()).await;
    publish(&service, whole("other=0 t/a=1 t/b=2")).await.unwrap();
    let under = |request: PublishRequest| PublishRequest { prefix: "t/".into(), ..request };
    assert_refused(publish(&service, under(whole("other=1"))).await, &["other", "prefix"]);
    let (sender, published) = start(&service);
    sender.unbounded_send(under(part("t/a=1"))).unwrap();
    // The voter gives no sign that it has compared; if it has not, the result must be the same.
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    service.write(Vec::new(), ["t/a", "t/new", "other"].map(|it| put(&key(it), "9")).into()).await.unwrap();
    sender.unbounded_send(whole("t/b=2")).unwrap();
    assert_eq!(summary(&published.await.unwrap().unwrap()), ("committed", 0, 1, 1));
    assert_eq!(table(&service).await, "other=9 t/a=1 t/b=2");
}

#[tokio::test]
async fn an_incomplete_or_ambiguous_table_changes_nothing_and_leaves_no_publish_open() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let (service, _) = prepare(&pki, &node, NamespaceSettings::default()).await;
    publish(&service, whole("a=1")).await.unwrap();
    assert_refused(publish(&service, part("a=2")).await, &["without `end`"]);
    assert_refused(publish(&service, whole("twice=1 twice=1")).await, &["duplicate-key", "`twice`"]);
    assert_refused(publish(&service, PublishRequest { plan: "[".to_owned(), ..whole("a=2") }).await, &["plan"]);
    let (sender, published) = start(&service);
    sender.unbounded_send(part("a=2")).unwrap();
    until("it has begun", || is_open(&node)).await;
    assert_refused(publish(&service, whole("a=1")).await, &["publish-open"]);
    published.abort();
    drop(sender);
    until("it is aborted", || !is_open(&node)).await;
    assert_eq!(table(&service).await, "a=1");
    let listed = service.namespaces(ListNamespacesRequest::default()).await.unwrap().namespaces;
    assert_eq!(listed[0].publication.as_ref().unwrap().state, "aborted");
}

#[tokio::test]
async fn a_publish_at_a_follower_survives_a_change_of_the_leader_and_is_never_half_visible() {
    let pki = Pki::new();
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    until("a leader", || nodes.iter().any(leads)).await;
    let (leader, follower) = (nodes.iter().find(|it| leads(it)).unwrap(), nodes.iter().find(|it| !leads(it)).unwrap());
    let (service, _) = prepare(&pki, follower, NamespaceSettings::default()).await;
    publish(&service, whole("old=1")).await.unwrap();
    let (sender, published) = start(&service);
    sender.unbounded_send(part(&(0..1_100).map(|n| format!("{n}=v")).collect::<Vec<_>>().join(" "))).unwrap();
    until("a load", || space(follower).status.open.as_ref().is_some_and(|open| open.last_load != 0)).await;
    leader.node.core().unwrap().voter.as_ref().unwrap().transfer_leader(None, TIMEOUT).await.unwrap();
    assert_eq!(table(&service).await, "old=1");
    sender.unbounded_send(whole("last=1")).unwrap();
    assert_eq!(summary(&soon("the publish", published).await.unwrap().unwrap()), ("committed", 1_101, 0, 1));
}

#[tokio::test]
async fn guards_and_rights_are_the_same_at_every_voter() {
    let pki = Pki::new();
    let nodes = cluster(&pki, &["v1", "v2", "v3"]).await;
    let schema = r#"{"type": "object", "properties": {"to": {"type": "string", "pattern": "^/"}}}"#;
    let guards = NamespaceSettings {
        schema: Some(schema.to_owned()),
        max_value_bytes: Some(20),
        max_change_percent: Some(50),
        ..Default::default()
    };
    let (service, operator) = prepare(&pki, &nodes[0], guards).await;
    publish(&service, whole("a={} b={}")).await.unwrap();
    for node in &nodes {
        let service = pki.client(Role::Service, &node.address);
        let refused = service.write(Vec::new(), vec![put(&key("k"), r#"{"to":"x"}"#)]).await;
        assert_refused(refused, &["guard-failed", "`k`", "`/to`"]);
        assert_refused(service.write(Vec::new(), vec![put("service/none/k", "")]).await, &["no-namespace"]);
        for dry_run in [true, false] {
            let long = r#"a={"to":"/aaaaaaaaaaaaaaaa"}"#;
            for (records, word) in [("a={} b={", "not JSON"), ("", "max_change_percent"), (long, "max_value_bytes")] {
                let refused = publish(&service, PublishRequest { dry_run, ..whole(records) }).await;
                assert_refused(refused, &["guard-failed", word]);
            }
        }
    }
    let forced = PublishRequest { force: true, ..whole("") };
    assert_refused(publish(&service, forced.clone()).await, &["denied"]);
    assert_eq!(summary(&publish(&operator, forced).await.unwrap()), ("committed", 0, 0, 2));

    let set = |settings| SetNamespaceRequest { name: NAME.to_owned(), settings: Some(settings) };
    let remote = Some(r#"{"$ref": "https://example.com/schema"}"#.to_owned());
    let refused = operator.set_namespace(set(NamespaceSettings { schema: remote, ..Default::default() })).await;
    assert_refused(refused, &["schema: "]);
    let nobody = NamespaceSettings { writers: Some(Names::default()), ..Default::default() };
    let changed = operator.set_namespace(set(nobody)).await.unwrap();
    assert_eq!(changed.settings.unwrap().max_value_bytes, Some(20));
    for node in &nodes {
        let refused = pki.client(Role::Service, &node.address).write(Vec::new(), vec![put(&key("k"), "{}")]).await;
        assert_refused(refused, &["denied"]);
    }
    assert!(service.namespaces(ListNamespacesRequest::default()).await.unwrap().namespaces.is_empty());
    let request = HistoryOfRequest { namespace: NAME.to_owned(), ..Default::default() };
    assert_refused(service.history(request).await, &["denied"]);
}

#[tokio::test]
async fn a_writer_over_its_rate_delays_no_operator_and_no_other_namespace() {
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let writers = Some(Names { names: vec!["caller-service".to_owned()] });
    create_namespace(
        &pki,
        &node,
        "slow",
        NamespaceSettings { writers, records_per_second: Some(1), ..Default::default() },
    )
    .await;
    let (other, operator) = prepare(&pki, &node, NamespaceSettings::default()).await;
    let batch = |sequence: u64| {
        let ops = (0..100).map(|n| put(&format!("service/slow/{n}"), "bad")).collect();
        WriteRequest::from(Write { client: ClientId([1; 16]), sequence, answered_below: 0, conditions: vec![], ops })
    };
    let mut greedy = pki.kv(Role::Service, &node.address);
    let index = greedy.write(batch(1)).await.unwrap().into_inner().index;
    let refused = greedy.write(batch(2)).await.unwrap_err();
    assert!(refused.code() == Code::ResourceExhausted && refused.message().starts_with("rate-limited: "), "{refused}");
    write(&operator, "service/slow/0", "good").await;
    let record = node.local().get(b"service/slow/1").unwrap().record.unwrap();
    assert_eq!(record.mod_index, index, "the refused write was applied");
    write(&other, &key("a"), "1").await;
}

/// The history is not trimmed during a rollback, so it must be trimmed between two.
#[tokio::test]
async fn rollbacks_of_a_service_do_not_grow_the_history_without_limit() {
    const MIB: u64 = 1024 * 1024;
    let pki = Pki::new();
    let node = voter(&pki, "v1").await;
    let (service, _) = prepare(&pki, &node, NamespaceSettings { history_bytes: Some(MIB), ..Default::default() }).await;
    let large = |letter: &str| whole(&format!("k={}", letter.repeat(400_000)));
    let mut to_index = publish(&service, large("a")).await.unwrap().index;
    let mut newest = publish(&service, large("b")).await.unwrap().index;
    for _ in 0..12 {
        let request = RollbackRequest { namespace: NAME.to_owned(), to_index, dry_run: false };
        to_index = newest;
        newest = service.rollback(request).await.unwrap().index;
        let bytes = space(&node).status.history_bytes;
        assert!(bytes < 2 * MIB + 500_000, "the history has {bytes} bytes");
    }
}

#[tokio::test]
async fn the_leader_expires_records_and_purges_a_removed_namespace() {
    let (counted, pki) = (Counted::here(), Pki::new());
    let node = voter(&pki, "v1").await;
    let (service, operator) = prepare(&pki, &node, NamespaceSettings::default()).await;
    write(&service, &key("kept"), "1").await;
    service.write_with_ttl(Vec::new(), vec![put(&key("brief"), "1")], 1).await.unwrap();
    until("the expiry", || node.local().get(key("brief").as_bytes()).unwrap().record.is_none()).await;
    assert_eq!(table(&service).await, "kept=1");
    let records = || counted.value("cinnabar_kv_namespace_records{name=\"client-service\"}");
    until("the usage", || records() == 1.0).await;
    operator.remove_namespace(NAME).await.unwrap();
    until("the purge", || node.local().view().namespaces().stored().next().is_none() && records() == 0.0).await;
}
