//! The PROXY protocol's header, read by haproxy and nginx, if installed.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::edge::Kind;
use crate::world::{TIMEOUT, TLS12, TLS13, Terminator, World};

/// The name that clients send.
const NAME: &str = "a.example";

/// A server that expects the header and returns its content.
struct Reader {
    program: &'static str,
    /// Its arguments before the configuration's path.
    args: &'static [&'static str],
    /// The part of its answer after the client's address and port; older versions of nginx do not return the name.
    more: &'static str,
    config: fn(at: SocketAddr, directory: &Path) -> String,
}

const READERS: [Reader; 2] = [
    Reader { program: "haproxy", args: &["-db", "-f"], more: " a.example", config: haproxy },
    Reader { program: "nginx", args: &["-e", "stderr", "-c"], more: "", config: nginx },
];

fn haproxy(at: SocketAddr, _: &Path) -> String {
    format!(
        "global\n  maxconn 16\ndefaults\n  mode http\n  timeout connect 5s\n  timeout client 30s\n  timeout server 30s\n\
         frontend all\n  bind {at} accept-proxy\n  http-request return status 200 content-type text/plain \
         lf-string \"%[src] %[src_port] %[fc_pp_authority]\"\n"
    )
}

fn nginx(at: SocketAddr, directory: &Path) -> String {
    let dir = directory.display();
    let kept = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let kept: String = kept.iter().map(|kind| format!("{kind}_temp_path {dir}/{kind};\n")).collect();
    format!(
        "daemon off;\nmaster_process off;\npid {dir}/nginx.pid;\nevents {{}}\nhttp {{\naccess_log off;\n{kept}\
         server {{ listen {at} proxy_protocol; default_type text/plain;\n\
         location / {{ return 200 \"$proxy_protocol_addr $proxy_protocol_port\"; }} }}\n}}\n"
    )
}

/// Starts the server, and waits until it listens; none if it is not installed. It ends when the returned value is
/// dropped.
async fn start(reader: &Reader, directory: &Path) -> Option<(Child, SocketAddr)> {
    let at = crate::free_address();
    let file = directory.join(format!("{}.conf", reader.program));
    std::fs::write(&file, (reader.config)(at, directory)).unwrap();
    // The PATH of a normal user may not include the directory of such programs.
    let places = [reader.program.to_owned(), format!("/usr/sbin/{}", reader.program)];
    let mut child = places.iter().find_map(|program| {
        let mut command = Command::new(program);
        command.args(reader.args).arg(&file).stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
        command.spawn().ok()
    })?;
    let listening = async {
        while TcpStream::connect(at).await.is_err() {
            assert!(child.try_wait().unwrap().is_none(), "{} ends at once", reader.program);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, listening).await.expect("it listens");
    Some((child, at))
}

/// Sends one request; returns the client's own address and the body of the answer.
async fn ask(terminator: &Terminator, tls: &Arc<rustls::ClientConfig>) -> (SocketAddr, String) {
    let mut stream = terminator.connect(tls, NAME).await.unwrap();
    let us = stream.get_ref().0.local_addr().unwrap();
    let request = format!("GET / HTTP/1.1\r\nhost: {NAME}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut answer)).await;
    read.expect("it answers").expect("close_notify");
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    (us, answer.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[tokio::test]
async fn third_party_servers_read_the_proxy_header() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &[NAME]));
    world.edge.serve(NAME, &[&held]);
    let mut asked = Vec::new();
    for reader in &READERS {
        let Some((_running, at)) = start(reader, world.directory.path()).await else { continue };
        let terminator = world.terminate(&format!("upstream = \"{at}\"\nproxy_protocol = true")).await;
        for version in [TLS12, TLS13] {
            let (us, body) = ask(&terminator, &world.client(version)).await;
            assert_eq!(body, format!("{} {}{}", us.ip(), us.port(), reader.more), "{}", reader.program);
        }
        asked.push(reader.program);
    }
    if asked.is_empty() {
        crate::skipped("neither nginx nor haproxy is installed");
    } else {
        println!("read by {}", asked.join(" and "));
    }
}
