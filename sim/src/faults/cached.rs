//! The users of a namespace that one copy has in cache mode, below a relay that lies about values.
//!
//! Flow: [`rewrite`] replaces long values all the time, and [`read`] gets them from that copy. Together they exceed its
//! budget. A value names its key and is one text repeated, so a reader recognises any other bytes.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cinnabar_harness::random::Random;
use cinnabar_kv_api::proto::GetRequest;
use cinnabar_kv_api::{Client, Key, Op};
use tokio::time::{Instant, sleep};

use super::input::{ACTIVE_MS, BLOBS};

/// Number of keys.
const KEYS: usize = 12;
/// Pause between two reads; writes are ten times as rare.
const PAUSE: Duration = Duration::from_millis(100);

/// Keys for which a reader got bytes that nobody wrote.
pub type Forged = Arc<Mutex<Vec<String>>>;

fn key(random: &mut Random) -> String {
    format!("service/{BLOBS}/{:02}", random.below(KEYS))
}

fn value(key: &str, number: u8) -> Vec<u8> {
    [&[number][..], key.as_bytes()].concat().repeat(64 + usize::from(number))
}

/// Writes while faults begin.
pub async fn rewrite(service: Client, mut random: Random) {
    let (end, mut number) = (Instant::now() + Duration::from_millis(ACTIVE_MS), 0_u8);
    while Instant::now() < end {
        let key = key(&mut random);
        let put = Op::Put { value: value(&key, number).into(), key: Key::new(key).expect("it is short") };
        let _ = service.write(Vec::new(), vec![put]).await;
        number = number.wrapping_add(1);
        sleep(10 * PAUSE).await;
    }
}

/// Reads during the same time.
pub async fn read(reader: Client, mut random: Random, forged: Forged) {
    let end = Instant::now() + Duration::from_millis(ACTIVE_MS);
    while Instant::now() < end {
        let key = key(&mut random);
        if let Ok(answer) = reader.get(GetRequest { key: key.clone().into(), ..GetRequest::default() }).await
            && answer.found
            && answer.value.first().is_none_or(|number| answer.value != value(&key, *number))
        {
            forged.lock().unwrap_or_else(PoisonError::into_inner).push(key);
        }
        sleep(PAUSE).await;
    }
}
