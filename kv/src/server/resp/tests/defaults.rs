//! Requests that visitors cause and that current clients send by default.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::local::Written;
use super::socket::Served;
use super::{encode, talk};

fn node() -> Written {
    let mut node = Written::new();
    node.begin();
    node.put("a", b"one");
    node
}

async fn say(node: &Written, lines: &str) -> String {
    String::from_utf8(talk(&node.source, format!("{lines}\r\n").as_bytes()).await).unwrap()
}

#[tokio::test]
async fn a_key_that_cannot_exist_is_nil() {
    let node = node();
    for length in [0, 513, 70_000, 900_000] {
        let key = vec![b'k'; length];
        for (command, answer) in [("GET", "$-1"), ("STRLEN", ":0"), ("TYPE", "+none"), ("TTL", ":-2"), ("EXISTS", ":0")]
        {
            let answered = talk(&node.source, &encode(&[command.as_bytes(), &key])).await;
            assert_eq!(String::from_utf8(answered).unwrap(), format!("{answer}\r\n"), "{command} {length}");
        }
        assert_eq!(talk(&node.source, &encode(&[b"MGET", &key, b"a"])).await, b"*2\r\n$-1\r\n$3\r\none\r\n");
    }
}

#[tokio::test]
async fn a_transaction_of_reads_is_answered() {
    let answers = say(&node(), "MULTI\r\nGET a\r\nMGET a b\r\nEXEC").await;
    assert_eq!(answers, "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n$3\r\none\r\n*2\r\n$3\r\none\r\n$-1\r\n");
}

#[tokio::test]
async fn commands_for_replicas_and_caches_are_answered() {
    let node = node();
    assert_eq!(say(&node, "READONLY").await, "+OK\r\n");
    assert!(say(&node, "ROLE").await.starts_with("*5\r\n$5\r\nslave\r\n"));
    assert!(say(&node, "HELLO 3\r\nCLIENT TRACKING ON").await.ends_with("+OK\r\n"));
    assert!(say(&node, "PSUBSCRIBE __keyspace@0__:*").await.starts_with("*3\r\n$10\r\npsubscribe\r\n"));
}

#[tokio::test]
async fn the_link_of_a_node_that_is_cut_off_is_down() {
    let mut node = node();
    for (behind_ms, status) in [(100, "up"), (9 * 60 * 1000, "down"), (u64::MAX, "down")] {
        node.source.behind_ms = Arc::new(move || behind_ms);
        let info = say(&node, "INFO replication").await;
        assert!(info.contains(&format!("master_link_status:{status}\r\n")), "{info}");
    }
}

async fn ping(stream: &mut UnixStream) {
    let mut answer = [0; 7];
    stream.write_all(b"PING\r\n").await.unwrap();
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer.escape_ascii().to_string(), "+PONG\\r\\n");
}

#[tokio::test]
async fn idle_connections_lock_out_no_reader() {
    cinnabar_runtime::descriptors::raise(8192);
    let served = Served::new(node().source);
    let mut idle = Vec::new();
    for _ in 0..1100 {
        let mut stream = UnixStream::connect(served.path()).await.unwrap();
        ping(&mut stream).await;
        idle.push(stream);
    }
    served.end().await;
}
