//! Invalidations and notifications, from a node's real copy.

use std::sync::Arc;

use cinnabar_runtime::local::LocalPeer;
use futures::StreamExt;
use tokio::net::UnixStream;

use super::local::Written;
use super::{TRACKED_KEYS_MAX, ask, connect, send, until};
use crate::server::resp::limits::{BATCH_KEYS_MAX, BATCHES_MAX};
use crate::server::resp::notices::{Change, Notice, Notices};

async fn tracking(options: &str) -> (Written, UnixStream) {
    let mut node = Written::new();
    node.begin();
    let mut client = connect(&node.source, LocalPeer::own());
    assert!(ask(&mut client, &format!("HELLO 3\r\nCLIENT TRACKING ON {options}")).await.ends_with("+OK "));
    (node, client)
}

#[tokio::test]
async fn each_mode_invalidates_its_keys() {
    for (options, reads, invalidated) in [
        ("NOLOOP", "MGET a z", "az"),
        ("BCAST PREFIX b PREFIX z", "GET a", "bbz"),
        ("OPTIN", "CLIENT CACHING YES\r\nMULTI\r\nGET b\r\nGET z\r\nEXEC\r\nGET a", "bz"),
        ("OPTOUT", "CLIENT CACHING NO\r\nGET a\r\nGET z", "z"),
    ] {
        let (mut node, mut client) = tracking(options).await;
        assert!(!ask(&mut client, reads).await.contains("ERR"));
        for key in ["a", "b", "a", "b", "z"] {
            node.put(key, b"new");
        }
        let expected: String = invalidated.chars().map(|key| format!(">2 $10 invalidate *1 $1 {key} ")).collect();
        assert_eq!(until(&mut client, " z ").await, expected, "{options}");
    }
}

#[tokio::test]
async fn a_full_table_invalidates_all_keys_after_the_answer() {
    let (_node, mut client) = tracking("").await;
    assert_eq!(TRACKED_KEYS_MAX, 4);
    assert_eq!(ask(&mut client, "MGET a b c d a").await, "*5 _ _ _ _ _ ");
    assert_eq!(ask(&mut client, "MGET e f").await, "*2 _ _ >2 $10 invalidate _ ");
}

#[tokio::test]
async fn a_subscriber_gets_the_events_of_its_channels_and_patterns() {
    let mut node = Written::new();
    node.begin();
    let mut client = connect(&node.source, LocalPeer::own());
    send(&mut client, "PSUBSCRIBE __keysp*:a\r\nSUBSCRIBE __keyevent@0__:del\r\nGET a\r\nPING").await;
    let answers = until(&mut client, "*2 $4 pong $0  ").await;
    assert!(answers.starts_with("*3 $10 psubscribe $10 __keysp*:a :1 *3 $9 subscribe") && answers.contains(":2 -ERR"));
    node.put("b", b"new");
    node.put("a", b"new");
    node.delete("b");
    let expected = "*4 $8 pmessage $10 __keysp*:a $16 __keyspace@0__:a $3 set \
                    *3 $7 message $18 __keyevent@0__:del $1 b ";
    assert_eq!(until(&mut client, " b ").await, expected);
    assert!(ask(&mut client, "UNSUBSCRIBE\r\nPUNSUBSCRIBE\r\nGET a").await.ends_with(":0 $3 new "));
}

#[tokio::test]
async fn a_slow_connection_gets_a_gap_and_delays_no_other() {
    let count = 2 * BATCHES_MAX * BATCH_KEYS_MAX;
    let changes: Arc<[Change]> = vec![Change { key: "a".into(), deleted: false }; count].into();
    let notices = Notices::default();
    let mut slow = notices.listen(|| futures::stream::iter([Notice::Changes(changes)]).boxed());
    let mut quick = notices.listen(|| unreachable!("all connections share one watch"));
    for _ in 0..2 * BATCHES_MAX {
        assert!(matches!(quick.next().await, Notice::Changes(batch) if batch.len() == BATCH_KEYS_MAX));
    }
    assert!(matches!(slow.next().await, Notice::Gap("slow")));
}
