//! `cinnabar console` against a real authority: the link, and the forwarder on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value as Json;

use super::fixture::{COMMAND_MAX, Fixture};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{Child, Program};

/// The headers of the console's page.
const PAGE: &str = "Host: localhost\r\nX-Cinnabar-Console: 1\r\nContent-Type: application/json\r\n";

/// A running `cinnabar console --listen`.
struct Forwarder {
    address: SocketAddr,
    secret: String,
    _process: Child,
}

impl Forwarder {
    fn start(program: &Program) -> Self {
        let mut process = program.start();
        let printed: Json = serde_json::from_str(&process.await_line("/\"}", COMMAND_MAX)).unwrap();
        let url: Vec<&str> = printed["url"].as_str().unwrap().split('/').collect();
        Self { address: url[2].parse().unwrap(), secret: url[3].to_owned(), _process: process }
    }

    fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect_timeout(&self.address, COMMAND_MAX).unwrap();
        stream.set_read_timeout(Some(COMMAND_MAX)).unwrap();
        let head = format!("{method} {path} HTTP/1.1\r\n{headers}Content-Length: {}\r\nConnection: close", body.len());
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        stream
    }

    /// The whole answer, with its headers.
    fn raw(&self, method: &str, path: &str, headers: &str, body: &str) -> String {
        let mut answer = String::new();
        self.send(method, path, headers, body).read_to_string(&mut answer).unwrap();
        assert!(!answer.contains("__Host-"), "the cookie reached the browser: {answer}");
        answer
    }

    /// Makes a call of the page, and checks the answer's status.
    fn call(&self, method: &str, path: &str, body: &str, status: u16) -> String {
        let answer = self.raw(method, &format!("/{}{path}", self.secret), PAGE, body);
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{method} {path}: {answer}");
        answer
    }
}

#[test]
fn the_forwarder_stays_signed_in_and_gives_nobody_more_than_a_session() {
    let mut cluster = Cluster::prepared(1, Directory::new());
    cluster.start_all();
    cluster.init();
    let mut fixture = Fixture::prepared(cluster);
    fixture.start();
    let token = fixture.zone("shop", "shop.example", &[]);
    let command = fixture.operation(&["console", "--listen", "127.0.0.1:0"]);
    let console = Forwarder::start(&Program::cinnabar("console", command.get_args(), fixture.directory.path()));
    assert!(console.call("GET", "/console/", "", 200).contains("content-security-policy: default-src 'self'"));
    assert!(console.call("GET", "/v1/nodes", "", 200).contains(r#""name":"voter1","role":"leader""#));
    console.call("POST", "/v1/machines:revoke", r#"{"machines":["fra-1"],"reason":"test","rotate":true}"#, 403);
    console.call("POST", "/v1/machines:revoke", r#"{"machines":["fra-1"],"reason":"test"}"#, 200);
    assert!(console.call("GET", "/v1/audit", "", 200).contains("operator carol in console session "));

    // Other programs and other sites, and calls that only the certificate may make.
    let zones = format!("/{}/v1/zones", console.secret);
    for (path, headers, status) in [
        ("/v1/zones", PAGE, 404),
        (&format!("/{}/v1/zones", "0".repeat(32)), PAGE, 404),
        (&zones, "Host: evil.example\r\n", 404),
        (&zones, "Host: localhost\r\nSec-Fetch-Site: cross-site\r\n", 403),
    ] {
        assert!(console.raw("GET", path, headers, "").starts_with(&format!("HTTP/1.1 {status} ")), "{path} {headers}");
    }
    console.call("POST", "/cinnabar.authority.v1.Renewal/Trust", "", 404);
    console.call("POST", "/v1/operator_tokens", r#"{"name":"mine"}"#, 403);

    // A sign-out ends the stream, and leaves no right although the connection has the certificate.
    let stream = console.send("GET", &format!("/{}/v1/events", console.secret), PAGE, "");
    let mut events = BufReader::new(stream).lines().map(Result::unwrap).filter(|line| line.starts_with("event: "));
    assert_eq!(events.next().unwrap(), "event: records");
    console.call("DELETE", "/v1/session", "", 200);
    assert_eq!(events.last().unwrap(), "event: end");
    console.call("GET", "/v1/zones", "", 401);

    // The link of the command signs in once.
    let url = fixture.operate(&["console"]).unwrap()["url"].as_str().unwrap().to_owned();
    let link = url.strip_prefix(&format!("https://{}/console/#link=", fixture.customers)).unwrap();
    for status in [200, 401] {
        console.call("POST", "/v1/session", &format!(r#"{{"link":"{link}"}}"#), status);
    }
    console.call("POST", "/v1/session", &format!(r#"{{"token":"{token}"}}"#), 200);
    console.call("GET", "/v1/zones", "", 403);
    console.call("GET", "/", "", 302);
    console.call("GET", "/v1/zones", "", 200);

    // A customer's forwarder. Sessions end with the authority's process, and both sign in again.
    let (file, web) = (fixture.directory.join("token"), fixture.directory.join("web.pem"));
    std::fs::write(&file, &token).unwrap();
    let (url, file, web) = (format!("https://{}", fixture.customers), file.to_str().unwrap(), web.to_str().unwrap());
    let args = ["console", "--listen", "127.0.0.1:0", "-o", "json", "--url", &url, "--ca", web, "--token-file", file];
    let shop = Forwarder::start(&Program::cinnabar("shop", args, fixture.directory.path()));
    fixture.crash();
    console.call("GET", "/v1/zones", "", 200);
    assert!(shop.call("GET", "/v1/session", "", 200).contains(r#""zone":"shop""#));
    fixture.operate(&["token", "revoke", "--zone", "shop", &token[4..36]]).unwrap();
    eventually(COMMAND_MAX, "the revoked token has no session", || {
        shop.call("GET", "/v1/session", "", 200).contains(r#""session":null"#).then_some(())
    });
    shop.call("GET", "/v1/zones/shop/certificates", "", 401);
}
