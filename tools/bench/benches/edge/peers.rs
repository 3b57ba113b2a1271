//! Processor time of a handshake: a real edge node with its terminator, compared with nginx and haproxy if they are
//! installed.
//!
//! The same client visits each server in turns: a handshake with X25519 and AES-128-GCM, one request that the server
//! answers itself, and the end of the connection. Every server issues tickets. Times are those that the kernel counts
//! for the server's processes.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use cinnabar_edge_api::Input;
use cinnabar_harness::closed_loop::closed_loop;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::edge::{EdgeFixture, READY_MAX};
use cinnabar_harness::machine::{Usage, cpus};
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{Child, Program, installed};
use cinnabar_harness::report::{hundredths, median_of, number, require};
use cinnabar_runtime::Env;
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;

use crate::stream::clean;
use crate::{Fallible, Plan, sign, upload};

/// Number of clients, each with one connection at a time.
const CLIENTS: usize = 16;
/// The data center that holds the keys, and one that asks it.
const WHERE: [&str; 2] = ["fra", "iad"];
/// Maximum processor time as a multiple of nginx's: with the key on the machine, and with the key elsewhere.
const TIMES_NGINX: (f64, f64) = (1.0, 1.1);
/// Maximum processor time of the machine that signs for another one, as a multiple of the bare signature.
const TIMES_SIGNATURE: f64 = 1.2;

/// A measured kind of handshake: its name, whether the key is RSA, the version, and whether it resumes.
type Case = (&'static str, bool, &'static SupportedProtocolVersion, bool);

static CASES: [Case; 4] = [
    ("P-256, TLS 1.3", false, &TLS13, false),
    ("RSA-2048, TLS 1.2", true, &TLS12, false),
    ("resumed, TLS 1.3", false, &TLS13, true),
    ("resumed, TLS 1.2", true, &TLS12, true),
];

/// The name of the site with this kind of key, which is also the name of its files.
const fn host(rsa: bool) -> &'static str {
    if rsa { "rsa.shop.example" } else { "ec.shop.example" }
}

/// A measured server.
struct Server {
    name: &'static str,
    address: SocketAddr,
    /// Processes of the visited machine.
    pids: Vec<u32>,
    /// The edge node that signs for it.
    signer: Option<u32>,
    process: Option<Child>,
}

impl Drop for Server {
    fn drop(&mut self) {
        // nginx must end its workers itself.
        self.process.iter_mut().for_each(|process| _ = process.terminate(READY_MAX));
    }
}

fn nginx(at: SocketAddr, directory: &Path) -> String {
    let dir = directory.display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {dir};"));
    let sites = [false, true].map(host).map(|host| {
        format!(
            "server {{ listen {at} ssl; server_name {host}; ssl_certificate {dir}/{host}.pem;\n\
             ssl_certificate_key {dir}/{host}.key; location / {{ return 200 ok; }} }}\n"
        )
    });
    format!(
        "daemon off; worker_processes {}; pid {dir}/nginx.pid; events {{}}\n\
         http {{ access_log off; ssl_protocols TLSv1.2 TLSv1.3; {}\n{} }}\n",
        cpus(),
        temporary.concat(),
        sites.concat()
    )
}

fn haproxy(at: SocketAddr, directory: &Path) -> String {
    let sites = [false, true].map(host).map(|host| format!(" crt {}/{host}.pem", directory.display()));
    format!(
        "global\n  maxconn 1000\ndefaults\n  mode http\n  timeout connect 5s\n  \
         timeout client 30s\n  timeout server 30s\nfrontend all\n  bind {at} ssl{}\n  \
         http-request return status 200 content-type text/plain string ok\n",
        sites.concat()
    )
}

/// The processes that a process has started.
fn children(parent: u32) -> impl Iterator<Item = u32> {
    let pids =
        fs::read_dir("/proc").into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let line = format!("PPid:\t{parent}\n");
    pids.filter(move |pid| fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains(&line)))
}

/// Starts another server with the same certificates; none if it is not installed.
fn other(
    fixture: &EdgeFixture,
    name: &'static str,
    args: &[&str],
    config: fn(SocketAddr, &Path) -> String,
) -> Option<Server> {
    let (program, address) = (installed(name)?, free_address());
    let file = fixture.core.directory.join(format!("{name}.conf"));
    fs::write(&file, config(address, fixture.core.directory.path())).ok()?;
    let args = args.iter().map(Path::new).chain([file.as_path()]);
    let process = Program::other(&program, args, file.with_extension("log")).start();
    let pid = process.id();
    let mut server = Server { name, address, pids: vec![pid], signer: None, process: Some(process) };
    let client = client(fixture, CASES[0]).ok()?;
    eventually(READY_MAX, name, || Handle::current().block_on(visit(&client, address, host(false))).ok());
    server.pids.extend(children(pid));
    Some(server)
}

fn client(fixture: &EdgeFixture, (_, _, version, resumes): Case) -> Fallible<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(fixture.shop_ca())?)?;
    let mut provider = default_provider();
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    provider.cipher_suites.retain(|suite| format!("{suite:?}").contains("AES_128"));
    let config = ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&[version])?;
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    if !resumes {
        config.resumption = Resumption::store(Arc::new(rustls::client::ClientSessionMemoryCache::new(0)));
    }
    Ok(TlsConnector::from(Arc::new(config)))
}

/// One visit; true if it resumed a session.
async fn visit(client: &TlsConnector, address: SocketAddr, host: &'static str) -> Fallible<bool> {
    let tcp = Env::system().net.dial(&address.to_string()).await?;
    let mut stream = client.connect(ServerName::try_from(host)?, tcp).await?;
    stream.write_all(format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n").as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    if !answer.starts_with(b"HTTP/1.1 200") {
        return Err(String::from_utf8_lossy(&answer).into());
    }
    Ok(stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed))
}

async fn measure(plan: &Plan, fixture: &EdgeFixture, server: &Server, case: Case) -> Fallible<Value> {
    let ((name, rsa, _, resumes), address) = (case, server.address);
    // Each client has its own sessions.
    let clients = Arc::new((0..CLIENTS).map(|_| client(fixture, case)).collect::<Fallible<Vec<_>>>()?);
    for client in clients.iter() {
        visit(client, address, host(rsa)).await?;
    }
    let usage = Usage::begin(&server.pids.iter().copied().chain(server.signer).collect::<Vec<_>>());
    let load = closed_loop(CLIENTS, plan.length, move |n, _| {
        let client = clients[n].clone();
        async move {
            let resumed = visit(&client, address, host(rsa)).await.map_err(|error| error.to_string())?;
            if resumed == resumes { Ok(()) } else { Err(format!("resumed: {resumed}")) }
        }
    })
    .await;
    clean(&load).map_err(|error| format!("{}, {name}: {error}", server.name))?;
    let each: Vec<f64> = usage.end().servers.iter().map(|seconds| seconds * 1e6 / load.operations() as f64).collect();
    let (visited, signer) = each.split_at(server.pids.len());
    let edge_us = visited.first().filter(|_| server.process.is_none()).map(|us| us.round());
    Ok(json!({ "handshake": name, "server": server.name, "per_second": load.per_second().round(),
        "cpu_us": visited.iter().sum::<f64>().round(), "edge_us": edge_us, "signer_us": signer.first().map(|us| us.round()) }))
}

/// Processor time of only the signature, in microseconds.
fn bare_us(plan: &Plan, rsa: bool) -> Fallible<f64> {
    let (_, scheme, key) = sign::keys()?.into_iter().find(|(_, _, key)| key.is_rsa() == rsa).ok_or("no such key")?;
    Ok(1e6 / sign::raw(plan.length / 8, &key, scheme, &Input::certificate_verify(&[7; 32])))
}

/// Measures all servers in turns. Ratios compare the runs of one turn.
async fn compare(plan: &Plan, fixture: &EdgeFixture, servers: &[Server], case: Case) -> Fallible<Vec<Value>> {
    let (name, rsa, _, resumes) = case;
    let servers: Vec<&Server> = servers.iter().filter(|server| !resumes || server.signer.is_none()).collect();
    let mut runs = vec![Vec::new(); servers.len()];
    for turn in 0..plan.repeats {
        plan.progress(&format!("peers: {name}, turn {}", turn + 1));
        let mut nginx = None;
        for (server, runs) in servers.iter().zip(&mut runs) {
            let mut row = measure(plan, fixture, server, case).await?;
            nginx = nginx.or_else(|| (server.name == "nginx").then(|| row.clone()));
            for (field, ratio) in [("cpu_us", "times_nginx"), ("per_second", "rate_of_nginx")] {
                row[ratio] = json!(nginx.as_ref().map(|nginx| hundredths(number(&row[field]) / number(&nginx[field]))));
            }
            if server.signer.is_some() {
                row["times_signature"] = hundredths(number(&row["signer_us"]) / bare_us(plan, rsa)?).into();
            }
            runs.push(row);
        }
    }
    let rows = servers.iter().zip(&runs).map(|(server, runs)| {
        let mut row = median_of(runs);
        if server.process.is_none() && row["times_nginx"].is_number() {
            require(&mut row, "times_nginx", if server.signer.is_some() { TIMES_NGINX.1 } else { TIMES_NGINX.0 });
        }
        if server.signer.is_some() {
            require(&mut row, "times_signature", TIMES_SIGNATURE);
        }
        row
    });
    Ok(rows.collect())
}

/// Returns the rows of this part.
pub async fn run(plan: &Plan, directory: &Path) -> Fallible<Vec<Value>> {
    let directory = directory.to_owned();
    let (fixture, servers) = tokio::task::spawn_blocking(move || {
        let fixture = upload::system(&directory, &WHERE, |_, _| 0);
        for rsa in [false, true] {
            fixture.upload(host(rsa), &[host(rsa)], rsa, "country: DE");
            fixture.await_served(host(rsa));
            // haproxy looks for the key under this name.
            let [key, copy] =
                ["key", "pem.key"].map(|ending| fixture.core.directory.join(format!("{}.{ending}", host(rsa))));
            fs::copy(key, copy).expect("the key was just written");
        }
        let ours = |name, id, signer| {
            let edge = fixture.edge(id);
            Some(Server { name, address: edge.visitors, pids: edge.pids().to_vec(), signer, process: None })
        };
        let servers = [
            other(&fixture, "nginx", &["-e", "stderr", "-c"], nginx),
            other(&fixture, "haproxy", &["-db", "-f"], haproxy),
            ours("key here", WHERE[0], None),
            ours("key elsewhere", WHERE[1], Some(fixture.edge(WHERE[0]).pids()[0])),
        ];
        (fixture, servers.into_iter().flatten().collect::<Vec<_>>())
    })
    .await?;
    let mut rows = Vec::new();
    for case in CASES {
        rows.extend(compare(plan, &fixture, &servers, case).await?);
    }
    Ok(rows)
}
