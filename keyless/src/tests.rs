//! Properties of the codec, and the loop of a connection with slow handlers and slow clients.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::*;

const LIMITS: Limits = Limits { open_max: 4, idle: Duration::from_secs(30), write: Duration::from_secs(3) };

fn decode(bytes: &[u8]) -> Result<Message, ErrorCode> {
    let (header, body) = bytes.split_first_chunk().unwrap();
    let header = Header::parse(*header);
    assert_eq!(usize::from(header.length), body.len());
    Message::decode(header, Bytes::copy_from_slice(body))
}

/// Items with known tags and telling lengths, which random bytes rarely are.
fn items() -> impl Strategy<Value = Vec<u8>> {
    let length = prop::sample::select(vec![0_u8, 1, 1, 4, 16, 20, 32]);
    let item = (0..=0x21_u8, length, any::<u8>()).prop_map(|(tag, n, byte)| [vec![tag, 0, n], vec![byte; n.into()]]);
    vec(item, 0..6).prop_map(|items| items.concat().concat())
}

proptest! {
    #[test]
    fn any_body_is_a_message_or_an_error(opcode: u8, items in items(), rest in vec(any::<u8>(), 0..5)) {
        let body = [vec![0x11, 0, 1, opcode], items, rest].concat();
        for length in 0..=body.len() {
            let header = Header { major: 1, length: u16::try_from(length).unwrap(), id: 7 };
            match Message::decode(header, Bytes::copy_from_slice(&body[..length])) {
                Ok(message) => {
                    prop_assert_eq!(message.opcode, opcode);
                    prop_assert_eq!(decode(&message.encode().unwrap()), Ok(message));
                }
                Err(code) => prop_assert_eq!(code, ErrorCode::Format),
            }
        }
    }

    #[test]
    fn a_message_is_padded_and_reads_back(
        (id, opcode, region) in any::<(u32, u8, u8)>(),
        payload in vec(any::<u8>(), 0..1100),
        ski in option::of(1..=255_u8),
        server_name in option::of(".{1,20}"),
        certificate_id in option::of(".{1,20}"),
    ) {
        let selector = Selector { ski: ski.map(|byte| Ski([byte; 20])), server_name, certificate_id };
        let message = Message { id, opcode, payload: payload.into(), selector, region };
        let bytes = message.encode().unwrap();
        prop_assert!(bytes.len() >= 1024);
        prop_assert_eq!(decode(&bytes), Ok(message));
    }
}

/// Serves a pipe of this capacity. A signature is the digest itself, and takes its first byte in seconds.
fn server(capacity: usize) -> (DuplexStream, Arc<AtomicUsize>, JoinHandle<End>) {
    let ((ours, theirs), signed) = (duplex(capacity), Arc::new(AtomicUsize::new(0)));
    let counted = signed.clone();
    let handler = move |request: Result<Request, ErrorCode>| {
        let counted = counted.clone();
        async move {
            let digest = request?.operation.payload().clone();
            sleep(Duration::from_secs(digest[0].into())).await;
            counted.fetch_add(1, Ordering::Relaxed);
            Ok(digest)
        }
    };
    (ours, signed, tokio::spawn(serve(theirs, LIMITS, pending(), handler)))
}

async fn send(stream: &mut DuplexStream, id: u32, seconds: u8) -> std::io::Result<()> {
    stream.write_all(&Message::new(id, opcode::ECDSA_SHA256, vec![seconds; 32].into()).encode().unwrap()).await
}

/// The ids of all replies, until the connection ends.
async fn replies(stream: &mut DuplexStream) -> Vec<u32> {
    let mut ids = Vec::new();
    while let Ok(header) = Header::read(stream).await {
        header.read_body(stream).await.unwrap();
        ids.push(header.id);
    }
    ids
}

#[tokio::test(start_paused = true)]
async fn a_slow_request_delays_others_only_at_the_limit_and_all_are_answered_before_the_end() {
    let (mut stream, _, served) = server(1 << 16);
    for (id, seconds) in [(1, 200), (2, 1), (3, 90), (4, 80), (5, 70), (6, 0)] {
        send(&mut stream, id, seconds).await.unwrap();
    }
    assert_eq!(replies(&mut stream).await, [2, 5, 6, 4, 3, 1], "6 is read when 5 has made room");
    assert_eq!(served.await.unwrap(), End::Idle);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_is_not_read_and_keeps_no_handler_waiting() {
    let (mut stream, signed, served) = server(16);
    let mut sent = 0;
    while send(&mut stream, sent, u8::from(sent > 0)).await.is_ok() {
        sent += 1;
    }
    assert_eq!((sent, signed.load(Ordering::Relaxed), served.await.unwrap()), (4, 4, End::Unread));
}

#[tokio::test(start_paused = true)]
async fn a_body_that_arrives_drop_by_drop_does_not_keep_its_connection() {
    let (mut stream, _, served) = server(1 << 16);
    stream.write_all(&[1, 0, 0, 100, 0, 0, 0, 1]).await.unwrap();
    let mut sent = 0;
    while stream.write_all(&[0]).await.is_ok() {
        sleep(Duration::from_secs(7)).await;
        sent += 1;
    }
    assert_eq!((sent, served.await.unwrap()), (5, End::Idle));
}
