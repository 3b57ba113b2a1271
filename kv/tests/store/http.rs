//! The HTTP API, with `curl` at a voter's port and socket; a raw connection plays a sender that is cut off.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use cinnabar_kv_api::limits::VALUE_BYTES_MAX;
use cinnabar_kv_api::proto::{NamespaceSettings, SetNamespaceRequest};
use cinnabar_runtime::Role;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;

use crate::fixture::{CLUSTER, Pki, TestNode, soon, until, voter};
use crate::outsider;

/// The certificate of a request; none for the socket.
type Sender = Option<(Role, &'static str)>;

const LOCAL: Sender = None;
const WRITER: Sender = Some((Role::Service, "web"));

/// A voter with the namespace `web`.
struct Store {
    pki: Pki,
    node: TestNode,
}

#[derive(Debug)]
struct Answer {
    status: u16,
    headers: Value,
    body: Vec<u8>,
}

impl Answer {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("{self:?}"))
    }

    fn header(&self, name: &str) -> &str {
        self.headers[name][0].as_str().unwrap_or_else(|| panic!("no {name} in {self:?}"))
    }

    /// Status and code.
    fn error(&self) -> String {
        format!("{} {}", self.status, self.json()["code"].as_str().unwrap_or_default())
    }
}

impl Store {
    async fn start(settings: NamespaceSettings) -> Self {
        let pki = Pki::new();
        let node = voter(&pki, "v1").await;
        let request = SetNamespaceRequest { name: "web".to_owned(), settings: Some(settings) };
        pki.client(Role::Operator, &node.address).create_namespace(request).await.unwrap();
        Self { pki, node }
    }

    fn command(&self, sender: Sender, path: &str, arguments: &[&str]) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-q", "--silent", "--show-error", "--noproxy", "*", "--path-as-is", "--max-time", "60"]);
        match sender {
            None => curl.arg("--unix-socket").arg(&self.node.socket).arg(format!("http://localhost/v1/{path}")),
            Some((role, name)) => {
                let files = self.pki.place(role, name);
                curl.arg("--cacert").arg(files.ca).arg("--cert").arg(files.cert).arg("--key").arg(files.key);
                curl.arg("--connect-to").arg(format!("::{}", self.node.address));
                curl.arg(format!("https://voter.{CLUSTER}.cinnabar.invalid/v1/{path}"))
            }
        };
        curl.args(arguments);
        curl
    }

    async fn curl(&self, sender: Sender, path: &str, arguments: &[&str]) -> Answer {
        let mut curl = self.command(sender, path, arguments);
        curl.args(["--write-out", "%{stderr}%{http_code}%{header_json}"]);
        let output = tokio::task::spawn_blocking(move || curl.output()).await.unwrap().unwrap();
        let report = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{path}: {report}");
        let (status, headers) = report.split_at(3);
        Answer { status: status.parse().unwrap(), headers: serde_json::from_str(headers).unwrap(), body: output.stdout }
    }

    async fn get(&self, path: &str) -> Answer {
        self.curl(LOCAL, path, &[]).await
    }

    async fn put(&self, sender: Sender, path: &str, body: impl AsRef<[u8]>, arguments: &[&str]) -> Answer {
        let file = self.node.dir.join("body");
        std::fs::write(&file, body).unwrap();
        let data = format!("@{}", file.display());
        self.curl(sender, path, &[&["-X", "PUT", "--data-binary", data.as_str()][..], arguments].concat()).await
    }

    fn watch(&self, query: &str, arguments: &[&str]) -> Events {
        let mut curl = self.command(LOCAL, &format!("watch/web?{query}"), arguments);
        let mut child = curl.arg("--no-buffer").stdout(Stdio::piped()).spawn().unwrap();
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), mpsc::unbounded_channel());
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Events { child, lines }
    }
}

/// A running `curl` that watches.
struct Events {
    child: Child,
    lines: mpsc::UnboundedReceiver<String>,
}

impl Events {
    /// Name, id and data of the next event.
    async fn next(&mut self) -> (String, Option<String>, Value) {
        let mut event = (String::new(), None, Value::Null);
        loop {
            let line = soon("an event", self.lines.recv()).await.expect("the stream is open");
            match line.split_once(": ") {
                Some(("event", name)) => event.0 = name.to_owned(),
                Some(("id", id)) => event.1 = Some(id.to_owned()),
                Some(("data", data)) => event.2 = serde_json::from_str(data).unwrap(),
                _ => {
                    assert_eq!(line, "");
                    return event;
                }
            }
        }
    }

    /// The changes of the next entry, the number of its parts, and the id, which only the last part may have.
    async fn entry(&mut self) -> (Vec<Value>, usize, String) {
        let (mut changes, mut parts) = (Vec::new(), 0);
        loop {
            let (name, id, data) = self.next().await;
            if name == "progress" && parts == 0 {
                continue;
            }
            assert_eq!((name.as_str(), &data["more"]), ("changes", &json!(id.is_none())));
            changes.extend_from_slice(data["events"].as_array().unwrap());
            parts += 1;
            if let Some(id) = id {
                return (changes, parts, id);
            }
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A CSV table that needs two pages, and two entries of the log.
fn long_table(value: &str) -> String {
    (0..1100).map(|n| format!("/{n:04},{value}\n")).collect::<Vec<_>>().concat()
}

#[tokio::test]
async fn keys_and_values_are_bytes_that_nothing_normalises() {
    let store = Store::start(NamespaceSettings::default()).await;
    let keys = ["a", "/a", "//a", "/b/../a", "/a/", "a+b", "%252F", "%3Fx=1", "%FF"];
    for (key, version) in keys.into_iter().zip(["--http1.1", "--http2"].into_iter().cycle()) {
        assert_eq!(store.put(WRITER, &format!("kv/web/{key}"), key, &[version]).await.status, 200);
    }
    for key in keys {
        assert_eq!(store.get(&format!("kv/web/{key}")).await.body, key.as_bytes());
    }
    assert_eq!(store.get("kv/web?key=a%2Bb").await.body, b"a+b");
    assert_eq!(store.node.local().get(b"service/web/%2F").unwrap().record.unwrap().value, "%252F");
    let listed = store.get("list/web?prefix=%FF&keys_only").await.json();
    assert_eq!((&listed["records"][0]["key_hex"], &listed["records"][0]["value"]), (&json!("ff"), &Value::Null));
    for absent in ["kv/web/".to_owned(), "kv/web?key=a+b".to_owned(), format!("kv/web/{}", "a".repeat(4000))] {
        assert_eq!(store.get(&absent).await.error(), "404 not-found");
    }

    let value = vec![0xfe_u8; VALUE_BYTES_MAX];
    assert_eq!(store.put(WRITER, "kv/web/big?ttl=1h", &value, &[]).await.status, 200);
    assert!(store.get("kv/web/big").await.body == value);
    let head = store.curl(LOCAL, "kv/web/big", &["--head"]).await;
    assert_eq!(head.header("content-length"), VALUE_BYTES_MAX.to_string());
    assert_eq!(head.header("content-type"), "application/octet-stream");
    assert_eq!(head.header("x-content-type-options"), "nosniff");
    assert!(head.header("cinnabar-expires-ms").parse::<u64>().unwrap() > store.pki.env.clock.unix_ms());
    let longer = store.put(WRITER, "kv/web/big", vec![0_u8; VALUE_BYTES_MAX + 1], &["--http1.1"]).await;
    assert_eq!(longer.error(), "413 too-large");
}

#[tokio::test]
async fn an_etag_matches_one_version_of_one_store() {
    let store = Store::start(NamespaceSettings::default()).await;
    let create = ["-H", "If-None-Match: *"];
    let first = store.put(WRITER, "kv/web/k", "1", &create).await;
    assert_eq!(store.put(WRITER, "kv/web/k", "x", &create).await.error(), "412 precondition-failed");
    let (tag, index) = (first.header("etag"), first.header("cinnabar-index"));
    let (if_match, if_none_match) = (format!("If-Match: {tag}"), format!("If-None-Match: \"x\", W/{tag}"));
    assert_eq!(store.curl(LOCAL, "kv/web/k", &["-H", &if_none_match]).await.status, 304);

    let restored = format!("If-Match: \"{index}-{}\"", "0".repeat(32));
    for (header, status) in [(restored.as_str(), 412), ("If-Match: *", 400), (if_match.as_str(), 200)] {
        assert_eq!(store.put(WRITER, "kv/web/k", "2", &["-H", header]).await.status, status, "{header}");
    }
    assert_eq!(store.curl(WRITER, "kv/web/k", &["-X", "DELETE", "-H", &if_match]).await.status, 412);
    assert_eq!(store.curl(LOCAL, "kv/web/k", &["-H", &if_none_match]).await.body, b"2");
    assert_eq!(store.curl(WRITER, "kv/web/k", &["-X", "DELETE"]).await.status, 200);
    assert_eq!(store.get("kv/web/k").await.status, 404);
    assert_eq!(store.get(&format!("kv/web/k?at={index}")).await.body, b"1");
    assert_eq!(store.get("kv/web/k?at_least=1000000&wait_ms=1").await.error(), "504 timeout");
}

#[tokio::test]
async fn rights_quotas_and_guards_are_those_of_grpc() {
    let settings = NamespaceSettings { quota_records: Some(1), max_value_bytes: Some(4), ..Default::default() };
    let store = Store::start(settings).await;
    assert_eq!(store.put(WRITER, "kv/web/k", "1", &[]).await.status, 200);
    let other = Some((Role::Service, "other"));
    for sender in [LOCAL, other, Some((Role::Edge, "e1")), Some((Role::Authority, "a1"))] {
        for path in ["kv/web/k", "tables/web?format=csv"] {
            assert_eq!(store.put(sender, path, "k,2\n", &["--http1.1"]).await.error(), "403 denied", "{sender:?}");
        }
    }
    for path in ["kv/web/k", "list/web", "watch/web", "watch/web?after=0", "tables/web", "namespaces/web", "list/no"] {
        assert_eq!(store.curl(other, path, &[]).await.error(), "403 denied", "{path}");
    }
    for path in ["kv/no/k", "list/no", "watch/no", "tables/no", "namespaces/no", "kv/web%2F/k"] {
        assert_eq!(store.get(path).await.error(), "404 no-namespace", "{path}");
    }
    assert_eq!(store.put(WRITER, "kv/web/second", "2", &[]).await.error(), "507 quota-exceeded");
    assert_eq!(store.put(WRITER, "kv/web/k", "12345", &[]).await.error(), "422 guard-failed");
    assert_eq!(store.curl(WRITER, "kv/web/k", &[]).await.body, b"1");
}

#[tokio::test]
async fn only_a_complete_table_is_published_and_its_export_is_the_same_table() {
    let store = Store::start(NamespaceSettings::default()).await;
    let csv = ["--http1.1", "-H", "Content-Type: text/csv"];
    let published = store.put(WRITER, "tables/web", long_table("good"), &csv).await.json();
    assert_eq!((&published["state"], &published["added"]), (&json!("committed"), &json!(1100)));
    for (path, body, error) in [
        ("tables/web", format!("{}/last,cu", long_table("bad")), "400 invalid-table"),
        ("tables/web", String::new(), "400 invalid-table"),
        ("tables/web?dryrun", "a,b\n".to_owned(), "400 invalid"),
        ("tables/web?plan=nonsense", "a,b\n".to_owned(), "400 invalid"),
    ] {
        assert_eq!(store.put(WRITER, path, body, &csv).await.error(), error, "{path}");
    }
    assert_eq!(store.put(WRITER, "tables/web?dry_run", "a,b\n", &csv).await.json()["deleted"], 1100);

    // The connection closes in good order, between two records and two chunks.
    let mut cut = outsider::connect(&store.node.address, &store.pki.issue(Role::Service, "web"), &["http/1.1"]).await;
    let head = "PUT /v1/tables/web?format=csv HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n";
    let table = long_table("bad");
    cut.write_all(format!("{head}{:x}\r\n{table}\r\n", table.len()).as_bytes()).await.unwrap();
    cut.flush().await.unwrap();
    let is_open = || store.node.local().state().namespaces().of(b"service/web/").unwrap().status.open.is_some();
    until("the publish begins", is_open).await;
    cut.shutdown().await.unwrap();
    until("the publish ends", || !is_open()).await;
    assert_eq!(store.get("namespaces/web").await.json()["publication"]["state"], "aborted");
    assert_eq!(store.get("kv/web//0000").await.body, b"good");

    let export = store.get("tables/web").await.body;
    assert_eq!(store.put(WRITER, "tables/web", export, &[]).await.json()["state"], "unchanged");
    let token = store.get("list/web").await.json()["next_token"].as_str().unwrap().to_owned();
    let last = store.get(&format!("list/web?token={token}")).await.json();
    assert_eq!((&last["records"][0]["key"], &last["next_token"]), (&json!("/1000"), &Value::Null));
}

#[tokio::test]
async fn a_watch_resumes_only_between_whole_entries_of_one_store() {
    let store = Store::start(NamespaceSettings::default()).await;
    let mut from_now = store.watch("", &[]);
    let (name, start, _) = from_now.next().await;
    assert_eq!((name.as_str(), start.is_some()), ("progress", true));
    assert_eq!(store.put(WRITER, "tables/web?format=csv", long_table("1"), &[]).await.status, 200);
    let (published, parts, _) = from_now.entry().await;
    assert!(published.len() == 1100 && parts > 1, "{parts}");

    let mut initial = store.watch("initial", &[]);
    assert_eq!(initial.next().await, ("reset".to_owned(), Some(String::new()), json!({})));
    let (content, parts, id) = initial.entry().await;
    assert_eq!((content, parts), (published, 2));
    drop(initial);

    let forged = "\n\nevent: resync\n\n";
    assert_eq!(store.put(WRITER, "kv/web/k", forged, &[]).await.status, 200);
    let mut resumed = store.watch("initial", &["-H", &format!("Last-Event-ID: {id}")]);
    assert_eq!(resumed.entry().await.0, [json!({ "kind": "put", "key": "k", "value": forged })]);

    let foreign = format!("Last-Event-ID: 2-{}-{}", "0".repeat(32), "0".repeat(16));
    let (name, id, _) = store.watch("initial", &["-H", &foreign]).next().await;
    assert_eq!((name.as_str(), id), ("resync", Some(String::new())));
}
