//! Tests of sampling, of the limits, and of collectors that fail.

use cinnabar_runtime::env::{BoxIo, BoxListener};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn tracer() -> (Tracer, BoxListener) {
    let env = Env::system();
    let collector = env.net.listen("127.0.0.1:0".parse().unwrap()).unwrap();
    (Tracer::start(collector.local_addr().ok(), Service { name: "test", machine: None }, &env), collector)
}

/// A span for a request of `source`; none if it was not begun.
fn begun(tracer: &Tracer, traceparent: &str, source: &str) -> Option<Span> {
    let mut next = traceparent.to_owned();
    let span = tracer.child("sign", Kind::Server, &mut next, source);
    assert_eq!(next, if span.0.is_some() { span.traceparent() } else { traceparent.to_owned() });
    span.0.is_some().then_some(span)
}

/// Reads the spans of the next request, and does not answer it.
async fn received(collector: &BoxListener) -> (Vec<Value>, BoxIo) {
    let (mut stream, mut read) = (collector.accept().await.unwrap().0, Vec::new());
    loop {
        assert!(stream.read_buf(&mut read).await.unwrap() > 0);
        let text = String::from_utf8_lossy(&read);
        if let Some(Ok(body)) = text.split_once("\r\n\r\n").map(|(_, body)| serde_json::from_str::<Value>(body)) {
            return (body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap().clone(), stream);
        }
    }
}

#[tokio::test]
async fn only_sampled_and_valid_traces_have_spans() {
    let (tracer, _collector) = tracer();
    let roots = (0..30).filter(|_| tracer.root("handshake", NonZeroU32::new(10).unwrap()).0.is_some());
    assert_eq!(roots.count(), 3);
    assert_eq!(begun(&tracer, PARENT, "").unwrap().traceparent()[..36], PARENT[..36]);
    let zeros = format!("00-{:032}-b7ad6b7169203331-01", 0);
    for other in ["", &PARENT.replace("-01", "-00"), &PARENT.replace("0af", "+af"), &PARENT.replace("0a", "é"), &zeros]
    {
        assert!(begun(&tracer, other, "").is_none(), "{other}");
    }
    assert!(begun(&Tracer::default(), PARENT, "").is_none());
}

#[tokio::test]
async fn a_silent_collector_and_a_greedy_peer_fill_only_their_share() {
    let (tracer, collector) = tracer();
    begun(&tracer, PARENT, "").unwrap().end(Ok("signed"));
    let _unanswered = received(&collector).await;
    let flood = |source: &str| (0..SPANS_MAX).filter(|_| begun(&tracer, PARENT, source).is_some()).count();
    assert_eq!(flood("greedy"), SPANS_PER_SOURCE_MAX);
    assert_eq!((0..SPANS_MAX / 100).map(|n| flood(&n.to_string())).sum::<usize>(), SPANS_MAX - SPANS_PER_SOURCE_MAX);
}

#[tokio::test]
async fn the_export_continues_after_a_collector_that_lies_or_disconnects() {
    let (tracer, collector) = tracer();
    for answer in
        ["", "no HTTP\r\n\r\n", "HTTP/1.1 503 No\r\n\r\n", "HTTP/1.1 200 OK\r\ncontent-length: 99999999\r\n\r\n"]
    {
        begun(&tracer, PARENT, "").unwrap().end(Ok("signed"));
        let (spans, mut stream) = received(&collector).await;
        assert_eq!((spans.len(), &spans[0]["status"]["code"]), (1, &0.into()), "nothing is sent twice");
        stream.write_all(answer.as_bytes()).await.unwrap();
    }
    drop(begun(&tracer, PARENT, ""));
    let span = &received(&collector).await.0[0];
    assert_eq!((&span["traceId"], &span["parentSpanId"]), (&PARENT[3..35].into(), &PARENT[36..52].into()));
    assert_eq!(
        (&span["attributes"][0]["value"]["stringValue"], &span["status"]["code"]),
        (&"cancelled".into(), &2.into())
    );
}
