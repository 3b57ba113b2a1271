//! The example of `cinnabar-rustls`, in front of a real edge node.

#[allow(dead_code, reason = "its `main` only reads arguments")]
#[path = "../../../edge/rustls/examples/server.rs"]
mod example;

use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::deadline::eventually;

/// It runs in `iad`, which gets its signatures from `fra`.
pub fn serves_by_name(fixture: &EdgeFixture, runtime: &Runtime) {
    const HOST: &str = "rustls.shop.example";
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let (at, visitor) = (listener.local_addr().unwrap(), fixture.visitor());
    runtime.spawn(example::serve(fixture.edge("iad").socket(), listener));
    let refused = visitor.visit(HOST, at).unwrap_err();
    assert!(refused.contains("UnrecognisedName"), "{refused}");

    let id = fixture.upload("rustls", &[HOST], false, "country: DE");
    let first = eventually(READY_MAX, "the example serves the name", || visitor.visit(HOST, at).ok());
    assert_eq!(first.center(), "fra");
    assert!(visitor.visit(HOST, at).unwrap().is_resumed());

    let (certificate, key) = fixture.certificate("rustls-next", &[HOST], false);
    fixture
        .customer(&[
            "cert",
            "replace",
            ZONE,
            &id,
            "--certificate",
            &certificate,
            "--key-file",
            &key,
            "--acknowledge",
            "few-holders",
        ])
        .unwrap();
    eventually(READY_MAX, "the example shows the next certificate", || {
        visitor.forgetful().visit(HOST, at).ok().filter(|visit| visit.leaf != first.leaf)
    });
    assert!(!visitor.visit(HOST, at).unwrap().is_resumed(), "a ticket outlived its certificate");
}
