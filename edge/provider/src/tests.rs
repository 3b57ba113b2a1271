//! Keys, the protocol, and calls against scripted nodes. tests/servers/test_provider.py has OpenSSL and real nodes.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use der::asn1::AnyRef;
use der::{Encode, Tag};
use tempfile::TempDir;

use crate::call::{Call, Step};
use crate::error::{Error, Reason, Result};
use crate::key::{Hash, Key, Public};
use crate::limits::{BACKOFF_MAX, DETAILS_BYTES_MAX, FIELDS_MAX, IDLE_MAX, MESSAGE_BYTES_MAX, TIMEOUT_DEFAULT};
use crate::pool::Pool;
use crate::protocol::Value::{Bytes, Number};
use crate::protocol::{Certificate, GREETING, OVERLOADED, Response, STALE, encode};
use crate::uri::{Kind, Uri};

const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";
const ED448: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x71";
const NOT_PERMITTED: u64 = 1;

fn der(tag: Tag, parts: &[&[u8]]) -> Vec<u8> {
    AnyRef::new(tag, &parts.concat()).unwrap().encode_to_slice(&mut [0; 200]).unwrap().into()
}

fn spki(algorithm: &[u8]) -> Vec<u8> {
    der(Tag::Sequence, &[algorithm, &der(Tag::BitString, &[&[0], &[7; 32]])])
}

fn pkcs8(private: &[u8]) -> Vec<u8> {
    der(Tag::Sequence, &[b"\x02\x01\x00", ED25519, &der(Tag::OctetString, &[private])])
}

fn stub(uri: &str, spki: &[u8]) -> Vec<u8> {
    pkcs8(&der(Tag::Sequence, &[&der(Tag::Utf8String, &[uri.as_bytes()]), spki]))
}

fn frame(id: u64, outcome: u64, content: &[u8]) -> Vec<u8> {
    let body = encode(&[(1, Number(id)), (outcome, Bytes(content))]);
    [&(body.len() as u32).to_be_bytes(), &body[..]].concat()
}

fn signature(id: u64) -> Vec<u8> {
    frame(id, 3, &encode(&[(1, Bytes(b"signed"))]))
}

fn rejection(id: u64, code: u64, message: &str) -> Vec<u8> {
    frame(id, 2, &encode(&[(1, Number(code)), (2, Bytes(message.as_bytes()))]))
}

/// A key, its node, and a clock that only the test moves.
struct Rig {
    directory: TempDir,
    listener: UnixListener,
    key: Key,
    now: Duration,
}

impl Rig {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("edge.sock");
        let pool = Arc::new(Pool::new(path.to_str(), None));
        let key = Key::from_uri(&pool, "cinnabar:shop/1f", &spki(ED25519)).unwrap();
        let listener = UnixListener::bind(path).unwrap();
        listener.set_nonblocking(true).unwrap();
        Self { directory, listener, key, now: Duration::from_secs(1) }
    }

    /// The id of a request that is sent now.
    fn id(&self) -> u64 {
        self.now.as_nanos() as u64
    }

    /// A call that has made its first step.
    fn call(&self) -> Call {
        let mut call = self.key.sign(0x0807, b"handshake").unwrap();
        self.waits(&mut call);
        call
    }

    fn waits(&self, call: &mut Call) -> Duration {
        let Step::Wait(until) = call.step(self.now).unwrap() else { panic!("the call has ended") };
        until
    }

    fn fails(&self, call: &mut Call) -> Error {
        call.step(self.now).err().expect("the call fails")
    }

    /// The next connection, after its request.
    fn accept(&self) -> UnixStream {
        let (mut node, mut request) = (self.listener.accept().unwrap().0, [0; 200]);
        assert!(node.read(&mut request).unwrap() > 0 && request.starts_with(GREETING));
        node
    }

    fn signs(&self, mut call: Call, node: &mut UnixStream) {
        node.write_all(&signature(self.id())).unwrap();
        assert!(matches!(call.step(self.now), Ok(Step::Done(Response::Signature(bytes))) if bytes == b"signed"));
        call.finish();
    }

    fn has_no_new_connection(&self) -> bool {
        self.listener.accept().is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

#[test]
fn a_uri_has_each_parameter_once() {
    let uri = Uri::parse("cinnabar:%2A.shop.example?kind=rsa&socket=/a%20b").unwrap();
    let socket = Some("/a b".into());
    assert_eq!(uri, Uri { name: "*.shop.example".into(), certificate: None, kind: Some(Kind::Rsa), socket });
    for rest in ["", "/1f", "shop/", "%ff", "a?kind=dsa", "a?kind=rsa&kind=rsa", "a?socket=", "a?pin=1"] {
        assert_eq!(Uri::parse(&format!("cinnabar:{rest}")).unwrap_err().reason, Reason::Key, "{rest}");
    }
}

#[test]
fn the_timeout_has_bounds() {
    assert_eq!(Pool::new(None, Some("30000")).timeout().unwrap(), Duration::from_secs(30));
    for timeout in ["0", "30001", "5s", "-1", ""] {
        assert!(Pool::new(None, Some(timeout)).timeout().is_err_and(|error| error.details.contains("timeout_ms")));
    }
}

#[test]
fn a_broken_stub_is_an_error_and_other_input_is_left_to_other_decoders() {
    let pool = Arc::new(Pool::new(None, None));
    let read = |der: &[u8]| Key::from_stub(&pool, der).map(|key| key.map(|key| key.public).map_err(|e| e.reason));
    let good = stub("cinnabar:shop/1f", &spki(ED25519));
    assert_eq!(read(&good), Some(Ok(Public::Ed25519(vec![7; 32]))));
    assert_eq!(read(&stub("cinnabar:shop", &spki(ED25519))), Some(Err(Reason::Key)));
    assert_eq!(read(&stub("cinnabar:shop/1f", &spki(ED448))), Some(Err(Reason::Key)));
    assert_eq!(read(&stub("pkcs11:shop/1f", &spki(ED25519))), None);
    assert_eq!(read(&pkcs8(&der(Tag::OctetString, &[&[9; 32]]))), None);
    assert_eq!(read(&[&good[..], &[0]].concat()), None);
    assert!((0..good.len()).all(|length| read(&good[..length]).is_none()));
}

#[test]
fn schemes_have_the_numbers_of_tls() {
    let rsa = Public::Rsa { modulus: vec![0x80; 256], exponent: vec![3] };
    let schemes = |key: &Public, is_pss| {
        [None, Some(Hash::Sha256), Some(Hash::Sha384), Some(Hash::Sha512)].map(|h| key.scheme(h, is_pss).unwrap_or(0))
    };
    assert_eq!(schemes(&rsa, false), [0, 0x0401, 0x0501, 0x0601]);
    assert_eq!(schemes(&rsa, true), [0, 0x0804, 0x0805, 0x0806]);
    assert_eq!(schemes(&Public::P256(vec![]), false), [0, 0x0403, 0x0503, 0x0603]);
    assert_eq!(schemes(&Public::P384(vec![]), true), [0; 4]);
    assert_eq!(schemes(&Public::Ed25519(vec![]), false), [0x0807, 0, 0, 0]);
    assert_eq!((rsa.bits(), rsa.security_bits(), rsa.signature_bytes_max()), (2048, 112, 256));
    assert!(Rig::new().key.sign(0x0807, &[0; MESSAGE_BYTES_MAX + 1]).is_err());
}

#[test]
fn a_response_may_have_unknown_fields_but_no_groups_and_no_excess() {
    let certificate = encode(&[(1, Bytes(b"shop")), (2, Bytes(b"1f")), (4, Number(2)), (5, Bytes(&[1; 300]))]);
    let body = encode(&[(1, Number(u64::MAX)), (4, Bytes(&encode(&[(1, Bytes(&certificate))])))]);
    let with = |more: &[u8]| Response::parse(&[&body, more].concat());
    let expected = Certificate { zone: "shop".into(), id: "1f".into(), kind: 2, chain: vec![vec![1; 300]] };
    let unknown = b"\x78\x01\x7912345678\x7a\x01a\x7d1234";
    assert_eq!(with(unknown), Some((u64::MAX, Response::Certificates(vec![expected]))));
    assert_eq!(with(b"\x7b\x7c"), None);
    assert_eq!(with(b"\x7a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"), None);
    assert_eq!(with(&b"\x78\x01".repeat(FIELDS_MAX)), None);
    assert!((0..body.len()).all(|length| Response::parse(&body[..length]).is_none()));
}

#[test]
fn a_connection_is_kept_and_replaced_without_a_pause() {
    let rig = Rig::new();
    let (call, mut node) = (rig.call(), rig.accept());
    rig.signs(call, &mut node);
    rig.signs(rig.call(), &mut node);
    assert!(rig.has_no_new_connection());
    drop(node);
    let mut call = rig.call();
    rig.waits(&mut call);
    rig.signs(call, &mut rig.accept());
}

#[test]
fn idle_connections_are_bounded_and_an_abandoned_one_is_closed() {
    let rig = Rig::new();
    let (calls, mut nodes): (Vec<_>, Vec<_>) = (0..IDLE_MAX + 2).map(|_| (rig.call(), rig.accept())).unzip();
    calls.into_iter().zip(&mut nodes).skip(1).for_each(|(call, node)| rig.signs(call, node));
    let is_closed = |mut node: &UnixStream| node.set_nonblocking(true).is_ok() && matches!(node.read(&mut [0]), Ok(0));
    assert_eq!(nodes.iter().map(is_closed).collect::<Vec<_>>(), [&[true; 2][..], &[false; IDLE_MAX]].concat());
}

#[test]
fn a_slow_node_does_not_extend_the_deadline() {
    let mut rig = Rig::new();
    let (mut call, mut node, deadline) = (rig.call(), rig.accept(), rig.now + TIMEOUT_DEFAULT);
    for byte in &signature(rig.id())[..10] {
        assert_eq!(rig.waits(&mut call), deadline);
        node.write_all(&[*byte]).unwrap();
        rig.now += TIMEOUT_DEFAULT / 10;
    }
    assert_eq!(rig.fails(&mut call).reason, Reason::Timeout);
}

#[test]
fn a_missing_node_is_tried_with_pauses_until_the_deadline() {
    let mut rig = Rig::new();
    std::fs::remove_file(rig.directory.path().join("edge.sock")).unwrap();
    let (mut call, deadline, mut steps) = (rig.call(), rig.now + TIMEOUT_DEFAULT, 0);
    let error = loop {
        match call.step(rig.now) {
            Ok(Step::Wait(until)) if steps < 50 => (rig.now, steps) = (until, steps + 1),
            other => break other.err().expect("it gives up"),
        }
    };
    assert!((deadline - BACKOFF_MAX..deadline).contains(&rig.now));
    assert!(error.reason == Reason::Unreachable && error.details.contains("No such file"), "{error:?}");
}

#[test]
fn a_node_that_starts_or_is_full_is_asked_again() {
    for (is_for_request, code) in [(true, STALE), (false, OVERLOADED)] {
        let mut rig = Rig::new();
        let mut call = rig.call();
        rig.accept().write_all(&rejection(rig.id() * u64::from(is_for_request), code, "later")).unwrap();
        rig.now = rig.waits(&mut call);
        assert!(rig.has_no_new_connection());
        rig.waits(&mut call);
        rig.signs(call, &mut rig.accept());
    }
}

#[test]
fn a_rejection_is_one_short_line_with_the_certificate() {
    for code in [NOT_PERMITTED, OVERLOADED] {
        let rig = Rig::new();
        let mut call = rig.call();
        rig.accept().write_all(&rejection(rig.id(), code, &format!("no\0\n{}", "€".repeat(999)))).unwrap();
        let Error { reason, details } = rig.fails(&mut call);
        assert!(reason == Reason::Rejected && details.len() <= DETAILS_BYTES_MAX);
        assert!(details.starts_with("no  €") && details.contains("€ (shop/1f at /"), "{details}");
    }
}

#[test]
fn a_wrong_response_fails_at_once() {
    let rig = Rig::new();
    let id = rig.id();
    let lies = [
        signature(id + 1),
        signature(0),
        rejection(id + 1, STALE, ""),
        [signature(id), signature(id)].concat(),
        frame(id, 3, b""),
        frame(id, 4, b""),
        frame(id, 6, b""),
        b"HTTP/1.1 400".into(),
    ];
    for lie in lies {
        let mut call = rig.call();
        rig.accept().write_all(&lie).unwrap();
        assert_eq!(rig.fails(&mut call).reason, Reason::Response, "{lie:?}");
    }
}

#[test]
fn a_certificate_without_a_usable_key_is_an_error() {
    let pool = Arc::new(Pool::new(None, None));
    let read = |chain| -> Result<Key> {
        let certificate = Certificate { zone: "shop".into(), id: "1f".into(), kind: 3, chain };
        Key::from_certificate(&pool, Path::new("edge.sock").into(), &certificate)
    };
    let leaf = |version: &[u8], algorithm| {
        der(Tag::Sequence, &[&der(Tag::Sequence, &[version, &b"\x30\x00".repeat(5), &spki(algorithm)])])
    };
    assert!(read(vec![leaf(b"", ED25519)]).is_ok() && read(vec![leaf(b"\xa0\x03\x02\x01\x02", ED25519)]).is_ok());
    assert!([vec![], vec![vec![]], vec![leaf(b"", ED448)]].into_iter().all(|chain| read(chain).is_err()));
}
