//! Tables, expiry and readers of namespaces, through the Redis protocol.

use bytes::Bytes;
use cinnabar_kv_api::limits::VALUE_BYTES_MAX;
use cinnabar_kv_api::namespace::{Action, Edit, Settings};
use cinnabar_runtime::local::LocalPeer;
use cinnabar_runtime::{Env, Shutdown};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::local::Written;
use super::{ask, connect, send, until};
use crate::config::SocketsConfig;
use crate::metrics::Metrics;
use crate::server::resp::{Listeners, serve};
use crate::state::Selection;

const READER: LocalPeer = LocalPeer { user: 54_321, group: 54_321 };

fn settings(name: &str) -> Settings {
    Settings::new(&name.parse().unwrap())
}

fn edit(key: &'static str, value: impl Into<Bytes>) -> Edit {
    Edit { key: key.into(), value: Some(value.into()), expires_ms: 0 }
}

fn write(node: &mut Written, name: &str, edit: Edit) {
    node.act(name, Action::Write { conditions: Vec::new(), edits: vec![edit] });
}

/// A node whose entry 2 created the only namespace of [`READER`].
fn node() -> Written {
    let mut node = Written::new();
    node.begin();
    node.act("ours", Action::Create(Settings { read_users: ["54321".to_owned()].into(), ..settings("ours") }));
    node.act("other", Action::Create(settings("other")));
    write(&mut node, "ours", edit("k", "old"));
    write(&mut node, "other", edit("k", "secret"));
    node.put("core", b"secret");
    node
}

#[tokio::test]
async fn a_user_sees_only_its_namespaces_and_only_while_it_is_a_reader() {
    let mut node = node();
    let mut client = connect(&node.source, READER);
    let seen = ask(&mut client, "GET service/ours/k\r\nDBSIZE\r\nSCAN 0").await;
    assert_eq!(seen, "$3 old :1 *2 $1 0 *1 $14 service/ours/k ");
    assert!(ask(&mut client, "INFO keyspace").await.contains("db0:keys=1,"));
    assert_eq!(ask(&mut connect(&node.source, LocalPeer::own()), "DBSIZE").await, ":3 ");
    for key in ["core", "service/other/k", "service/none/k"] {
        for command in ["GET", "MGET service/ours/k", "EXISTS", "STRLEN", "TYPE", "TTL", "CINNABAR.GET"] {
            let answer = ask(&mut client, &format!("{command} {key}")).await;
            assert!(answer.starts_with("-NOPERM"), "{command} {key}: {answer}");
        }
    }
    node.act("ours", Action::Configure { settings: settings("ours"), expected: 2 });
    assert!(ask(&mut client, "GET service/ours/k").await.starts_with("-NOPERM"));
}

#[tokio::test]
async fn an_omitted_namespace_is_an_error_and_never_nil() {
    let mut node = Written::keeping(Selection { kept: Some(Default::default()), ..Selection::default() });
    node.begin();
    node.act("other", Action::Create(settings("other")));
    let mut client = connect(&node.source, LocalPeer::own());
    for command in ["GET ", "MGET core ", "EXISTS ", "TTL ", "SCAN 0 MATCH ", "PSUBSCRIBE __keyspace@0__:"] {
        let answer = ask(&mut client, &format!("{command}service/other/k")).await;
        assert!(answer.starts_with("-ERR not-kept: "), "{command}: {answer}");
    }
}

#[tokio::test]
async fn changes_of_other_namespaces_are_not_reported_and_a_former_reader_keeps_nothing() {
    let mut node = node();
    let (mut cache, mut subscriber) = (connect(&node.source, READER), connect(&node.source, READER));
    ask(&mut cache, "HELLO 3\r\nCLIENT TRACKING ON BCAST").await;
    ask(&mut subscriber, "HELLO 3\r\nSUBSCRIBE __keyevent@0__:set").await;
    node.put("core", b"new");
    write(&mut node, "other", edit("k", "new"));
    write(&mut node, "ours", edit("k", "new"));
    assert_eq!(until(&mut cache, "/k ").await, ">2 $10 invalidate *1 $14 service/ours/k ");
    assert_eq!(until(&mut subscriber, "/k ").await, ">3 $7 message $18 __keyevent@0__:set $14 service/ours/k ");
    node.act("ours", Action::Configure { settings: settings("ours"), expected: 2 });
    node.put("core", b"newer");
    assert_eq!(until(&mut cache, "_ ").await, ">2 $10 invalidate _ ");
    assert_eq!(until(&mut subscriber, "the end").await, "");
}

/// The client reads nothing while the table is replaced, so the answer has stopped before its last key.
#[tokio::test]
async fn no_answer_has_parts_of_two_tables() {
    let mget = format!("MGET {}service/ours/k", "service/ours/big ".repeat(8));
    let exec = format!("MULTI\r\n{}GET service/ours/k\r\nEXEC", "GET service/ours/big\r\n".repeat(8));
    for request in [mget, exec] {
        let mut node = node();
        write(&mut node, "ours", edit("big", vec![b'v'; VALUE_BYTES_MAX]));
        let mut client = connect(&node.source, READER);
        send(&mut client, &format!("{request}\r\nGET service/ours/k\r\nQUIT")).await;
        until(&mut client, "vvv").await;
        let publish = node.act("ours", Action::Begin { rollback_to: 0 });
        node.act("ours", Action::Load { publish, edits: vec![edit("big", "new"), edit("k", "new")] });
        node.act("ours", Action::Commit { publish, plan: None, force: false });
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await.unwrap();
        assert!(rest.len() > 8 * VALUE_BYTES_MAX && rest.ends_with(b"v\r\n$3\r\nold\r\n$3\r\nnew\r\n+OK\r\n"));
    }
}

#[tokio::test]
async fn the_time_to_live_is_that_of_the_record() {
    let mut node = node();
    let expires_ms = node.source.clock.unix_ms() + 1_000_000_000;
    write(&mut node, "ours", Edit { expires_ms, ..edit("later", "v") });
    write(&mut node, "ours", Edit { expires_ms: 1, ..edit("due", "v") });
    write(&mut node, "ours", Edit { expires_ms: u64::MAX, ..edit("last", "v") });
    let mut client = connect(&node.source, READER);
    assert_eq!(ask(&mut client, "PTTL service/ours/last").await, format!(":{} ", i64::MAX));
    assert_eq!(ask(&mut client, "TTL service/ours/k\r\nPTTL service/ours/due").await, ":-1 :0 ");
    let seconds: u64 = ask(&mut client, "TTL service/ours/later").await[1..].trim().parse().unwrap();
    assert!((900_000..=1_000_000).contains(&seconds));
}

#[tokio::test]
async fn a_tcp_caller_has_the_rights_of_the_named_user() {
    let (env, shutdown) = (Env::system(), Shutdown::new());
    let listener = env.net.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let slots = SocketsConfig::default().slots(&Metrics::new());
    let listeners = Listeners { unix: None, tcp: Some((listener, READER.user)), slots, tracked_keys_max: 1 };
    tokio::spawn(serve(listeners, node().source, Metrics::new(), shutdown.clone()));
    let mut client = env.net.dial(&address).await.unwrap();
    client.write_all(b"GET service/ours/k\r\nGET core\r\nQUIT\r\n").await.unwrap();
    let mut answers = String::new();
    client.read_to_string(&mut answers).await.unwrap();
    assert!(answers.starts_with("$3\r\nold\r\n-NOPERM"), "{answers}");
}
