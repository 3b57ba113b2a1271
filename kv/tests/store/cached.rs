//! Nodes in cache mode: what they serve while full replicas lie, lag, lead or are missing.

use std::path::Path;

use bytes::Bytes;
use cinnabar_kv::config::SocketsConfig;
use cinnabar_kv::namespaces::{At, MissError, ViewError};
use cinnabar_kv::server::{self, resp};
use cinnabar_kv::state::{Selection, ValueSource};
use cinnabar_kv::value_cache;
use cinnabar_kv_api::proto::watch_response::Message;
use cinnabar_kv_api::proto::{DiffRequest, GetRequest, HistoryOfRequest, NamespaceSettings, ScanRequest, WatchRequest};
use cinnabar_kv_api::{Client, Frame};
use cinnabar_runtime::{Caller, Role, local};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::{Code, Status};

use crate::fixture::{
    Counted, Pki, Recording, Storage, TestNode, TestReplica, create_namespace, soon, until, voter, write,
};
use crate::hostile::{Hostile, Script};

const BUDGET_BYTES: u64 = 16 * 1024;
const MISSES: &str = "cinnabar_kv_value_cache_requests_total{result=\"miss\"}";
const HITS: &str = "cinnabar_kv_value_cache_requests_total{result=\"hit\"}";

/// A voter with the namespace `n`.
struct Store {
    pki: Pki,
    voter: TestNode,
    client: Client,
    recording: Recording,
}

impl Store {
    async fn start() -> Self {
        let pki = Pki::new();
        let voter = voter(&pki, "v1").await;
        let settings = NamespaceSettings { history_bytes: Some(1024 * 1024), ..Default::default() };
        create_namespace(&pki, &voter, "n", settings).await;
        let (client, recording) =
            (pki.client(Role::Operator, &voter.address), Recording::start(&pki, &voter.address).await);
        Self { pki, voter, client, recording }
    }

    async fn put(&self, name: &str, value: Bytes) -> u64 {
        write(&self.client, &key(name), value).await
    }

    /// Opens a node in cache mode. It follows nobody: the test passes the frames.
    async fn cache(&self, name: &str, dir: &Path, upstream: &str) -> TestReplica {
        let selection = Selection { kept: None, cached: ["n".parse().unwrap()].into() };
        let node = TestReplica::open_selected(&self.pki, name, dir, Storage::OnDisk, &[upstream], None, &selection);
        node.replica.open_value_cache(dir, BUDGET_BYTES).await.unwrap();
        node
    }

    /// Passes the frames up to an index, at least. A state has new values in memory until it is written.
    async fn feed(&self, node: &TestReplica, index: u64) {
        let (frames, applied) = (self.recording.up_to(index).await, node.index());
        for frame in frames.iter().filter(|frame| frame.after_index >= applied && frame.after_index < index) {
            node.replica.take_frame(&Frame::encode(frame)).unwrap();
        }
        node.local.make_durable().unwrap();
    }
}

fn key(name: &str) -> String {
    format!("service/n/{name}")
}

fn value(byte: u8, length: usize) -> Bytes {
    vec![byte; length].into()
}

async fn get(node: &TestReplica, name: &str) -> Result<Bytes, ViewError> {
    let (found, _) = node.local.get_or_fetch(key(name).as_bytes(), At::Tip, &Caller::Local(0)).await?;
    Ok(found.record.unwrap().value)
}

fn failed(counted: &Counted, reason: &str) -> f64 {
    counted.value(&format!("cinnabar_kv_value_cache_fetches_failed_total{{reason=\"{reason}\"}}"))
}

/// Sends Redis commands to a node; returns all answers.
async fn redis(node: &TestNode, commands: &str) -> String {
    let path = node.dir.join("redis.sock");
    let (unix, slots) = (local::bind_unix(&path).unwrap(), SocketsConfig::default().slots(&node.node.metrics));
    let listeners = resp::Listeners { unix: Some(unix), tcp: None, slots, tracked_keys_max: 1 };
    tokio::spawn(server::serve_resp(node.node.clone(), listeners, 30_000, node.node.shutdown.clone()));
    let (mut stream, mut answers) = (UnixStream::connect(&path).await.unwrap(), String::new());
    stream.write_all(format!("{commands}\r\nQUIT\r\n").as_bytes()).await.unwrap();
    soon("the answers", stream.read_to_string(&mut answers)).await.unwrap();
    answers
}

#[tokio::test]
async fn without_a_full_replica_a_miss_is_an_error_and_all_else_goes_on_also_after_a_restart() {
    let (counted, store, dir) = (Counted::here(), Store::start().await, tempfile::tempdir().unwrap());
    let node = store.cache("c1", dir.path(), &store.voter.address).await;
    store.put("cold", value(b'c', 2_000)).await;
    store.feed(&node, store.put("hot", value(b'a', 2_000)).await).await;
    for _ in 0..3 {
        assert_eq!(get(&node, "hot").await.unwrap(), value(b'a', 2_000));
    }
    assert_eq!((counted.value(MISSES), counted.value(HITS)), (1.0, 2.0));
    // The new version is taken from the log.
    store.feed(&node, store.put("hot", value(b'b', 2_000)).await).await;
    node.stop().await;

    let address = store.voter.address.clone();
    store.voter.node.shutdown.trigger();
    let node = store.cache("c1", dir.path(), &address).await;
    assert!(matches!(get(&node, "cold").await, Err(ViewError::Miss(MissError::Unreachable))));
    let served = node.serve(&store.pki).await;
    let request = GetRequest { key: key("cold").into(), ..Default::default() };
    let status = store.pki.kv(Role::Operator, &served.address).get(request).await.unwrap_err();
    assert!(status.code() == Code::Unavailable && status.message().starts_with("cache-miss: "), "{status}");
    let commands = "GETRANGE service/n/hot 0 1\r\nSTRLEN service/n/cold\r\nEXISTS service/n/cold\r\n\
                    TTL service/n/cold\r\nGET service/n/none\r\nGET service/n/cold";
    let answers = redis(&served, commands).await;
    assert!(answers.starts_with("$2\r\nbb\r\n:2000\r\n:1\r\n:-1\r\n$-1\r\n-CACHEMISS "), "{answers}");
}

#[tokio::test]
async fn every_reader_gets_values_that_exceed_the_budget() {
    let (store, dir) = (Store::start().await, tempfile::tempdir().unwrap());
    let node = store.cache("c1", dir.path(), &store.voter.address).await;
    let (before, large) = (store.voter.point().applied.index, value(b'x', 150_000));
    store.put("a", large.clone()).await;
    for n in 0..12 {
        store.feed(&node, store.put(&format!("b{n:02}"), value(n, 3_000)).await).await;
    }
    let expected: Vec<Bytes> = [large.clone()].into_iter().chain((0..12).map(|n| value(n, 3_000))).collect();
    let served = node.serve(&store.pki).await;
    let client = store.pki.client(Role::Operator, &served.address);

    assert_eq!(client.get(GetRequest { key: key("a").into(), ..Default::default() }).await.unwrap().value, large);
    let page = client.scan(ScanRequest { prefix: key("").into(), ..Default::default() }).await.unwrap();
    assert!(page.records.iter().map(|record| &record.value).eq(&expected));
    let request = HistoryOfRequest { namespace: "n".to_owned(), key: "a".into(), ..Default::default() };
    assert_eq!(client.history(request).await.unwrap().items[0].value, large);
    let request = DiffRequest { namespace: "n".to_owned(), from_index: before, ..Default::default() };
    let differences = client.diff(request).await.unwrap().differences;
    assert!(differences.iter().filter_map(|difference| difference.after.as_ref()).eq(&expected));

    let origin = page.stamp.unwrap().origin;
    let request = WatchRequest { prefix: key("").into(), after_index: before, origin, from_now: false };
    let (mut watch, mut watched) = (client.watch(request).await.unwrap(), Vec::new());
    while watched.len() < expected.len() {
        if let Some(Message::Changes(changes)) = soon("a change", watch.message()).await.unwrap().unwrap().message {
            watched.extend(changes.events.into_iter().map(|event| event.value));
        }
    }
    assert!(watched == expected);

    let answers = redis(&served, "MULTI\r\nGET service/n/a\r\nMGET service/n/none service/n/a\r\nEXEC").await;
    let bulk = format!("$150000\r\n{}\r\n", "x".repeat(150_000));
    assert!(answers.ends_with(&format!("*2\r\n{bulk}*2\r\n$-1\r\n{bulk}+OK\r\n")));
    assert!(std::fs::metadata(dir.path().join(value_cache::FILE)).unwrap().len() <= BUDGET_BYTES);
}

#[tokio::test]
async fn a_lying_replica_is_counted_and_avoided_and_concurrent_misses_share_a_fetch() {
    let (counted, store, dir) = (Counted::here(), Store::start().await, tempfile::tempdir().unwrap());
    // Its answers have the right length.
    let liar = Hostile::start(&store.pki, Script::tail(|_| Err(Status::unavailable("no frames"))));
    let node = store.cache("c1", dir.path(), &liar.address).await;
    store.put("a", value(b'a', 2_000)).await;
    store.feed(&node, store.put("b", value(b'b', 2_000)).await).await;
    for read in futures::future::join_all((0..4).map(|_| get(&node, "a"))).await {
        assert_eq!(read.unwrap(), value(b'a', 2_000));
    }
    assert_eq!(get(&node, "b").await.unwrap(), value(b'b', 2_000));
    assert_eq!(failed(&counted, "wrong"), 1.0);
}

#[tokio::test]
async fn time_never_goes_back_whether_the_replica_is_behind_or_ahead() {
    let (counted, store) = (Counted::here(), Store::start().await);
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let full = TestReplica::open(&store.pki, "r1", dirs[0].path(), Storage::InMemory, &[&store.voter.address], None);
    let relay = full.serve(&store.pki).await;
    let node = store.cache("c1", dirs[1].path(), &relay.address).await;
    store.feed(&full, store.put("a", value(1, 2_000)).await).await;
    store.put("a", value(2, 2_000)).await;
    let index = store.put("b", value(3, 2_000)).await;
    store.feed(&node, index).await;

    // The replica has the version before, and the voter the one after.
    store.put("a", value(4, 2_000)).await;
    assert_eq!(get(&node, "a").await.unwrap(), value(2, 2_000));
    assert_eq!(failed(&counted, "behind"), 1.0);

    let replaced = store.put("b", value(5, 2_000)).await;
    let mut last = 0;
    for byte in 0..3 {
        last = store.put("ballast", value(byte, 600_000)).await;
    }
    let history_from = || store.voter.local().state().namespaces().of(b"service/n/").unwrap().status.history_from;
    until("the version has left the history", || history_from() >= replaced).await;
    let catch_up = async {
        until("the fetch has failed", || failed(&counted, "trimmed") > 0.0).await;
        store.feed(&node, last).await;
    };
    assert_eq!(tokio::join!(get(&node, "b"), catch_up).0.unwrap(), value(5, 2_000));
}

#[tokio::test]
async fn the_miss_of_one_node_warms_its_sibling() {
    let (store, dirs) = (Store::start().await, [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()]);
    let node = store.cache("c1", dirs[0].path(), &store.voter.address).await;
    let mut sibling = store.cache("c2", dirs[1].path(), &store.voter.address).await;
    let index = store.put("a", value(b'a', 2_000)).await;
    store.feed(&node, index).await;
    store.feed(&sibling, index).await;
    get(&node, "a").await.unwrap();
    sibling.run();
    let (cache, hash) = (sibling.local.fetcher().unwrap().cache(), blake3::hash(&value(b'a', 2_000)));
    until("the sibling has the value", || cache.get(hash.as_bytes()).is_some()).await;
}
