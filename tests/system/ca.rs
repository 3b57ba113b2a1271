//! The cluster's CA is replaced while visitors come, secrets are stored and records are read: nothing may fail.
//!
//! Every process renews its certificate. One data center is off during the whole change, and returns with only a
//! certificate of the old CA. In the end no process trusts the old CA.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use hyper::Request;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value as Json;

use cinnabar_harness::authority::{Fixture, INVENTORY, Setup};
use cinnabar_harness::cluster::{Cluster, Credentials};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::edge::{EdgeFixture, ZONE};
use cinnabar_harness::https::{exchange, presenting, trusting};
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{BINARY, run};
use cinnabar_harness::visitors::Visitors;

/// Time limit of one step on a busy machine.
const STEP_MAX: Duration = Duration::from_secs(240);
/// Time limit of a command.
const COMMAND_MAX: Duration = Duration::from_secs(60);
/// Time between two visits at a data center, and between two writes.
const INTERVAL: Duration = Duration::from_millis(300);
/// The data center that is off.
const OFF: &str = "cdg";
const HOST: &str = "www.shop.example";

/// Voters, a relay, an authority, and three data centers.
fn start() -> EdgeFixture {
    let mut cluster = Cluster::prepared(3, Directory::new());
    cluster.prepare("relay", Some(&["voter1", "voter2"]));
    let fixture = Fixture::renewing(cluster, &Setup { demo: true, inventory: INVENTORY, schema: Some("") });
    EdgeFixture::over(fixture, &["fra", "ams", OFF], |_, _| 1000)
}

/// Status of the change; `None` if the authority does not answer.
fn change(edge: &EdgeFixture) -> Option<Json> {
    edge.core.operate(&["rotate", "ca", "status"]).ok().map(|mut status| status["change"].take())
}

/// Prints the output for people, for docs/rotation.md.
fn show(edge: &EdgeFixture, args: &[&str]) {
    let us = &edge.core.operator;
    let mut command = Command::new(BINARY);
    command.args(["rotate", "ca"]).args(args).args(["--authority", &edge.core.listen.to_string(), "--ca"]).arg(&us.ca);
    match run(command.arg("--cert").arg(&us.cert).arg("--key").arg(&us.key), COMMAND_MAX) {
        Ok(output) => println!("$ rotate ca {}\n{output}", args.join(" ")),
        Err(failed) => println!("$ rotate ca {}\n{}", args.join(" "), failed.stderr),
    }
}

fn await_step(edge: &EdgeFixture, step: &str, is_there: impl Fn(&Json) -> bool) {
    let mut last = Json::Null;
    let there = cinnabar_harness::deadline::poll(STEP_MAX, || {
        last = change(edge)?;
        is_there(&last).then_some(())
    });
    assert!(there.is_some(), "{step}: {last:#}");
}

fn cas(file: &Path) -> Vec<Vec<u8>> {
    CertificateDer::pem_file_iter(file).unwrap().map(|ca| ca.unwrap().to_vec()).collect()
}

/// Stores secrets and reads records until `over` ends; `done` counts the rounds. Returns the errors.
fn work(edge: &EdgeFixture, over: &Receiver<()>, done: &AtomicU32) -> Vec<String> {
    let mut failed = Vec::new();
    let secret = edge.core.directory.join("secret").display().to_string();
    fs::write(&secret, "a secret").unwrap();
    for n in 0_u32.. {
        if over.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
            break;
        }
        let name = format!("s{}", n % 5);
        if let Err(error) =
            edge.customer(&["secret", "put", ZONE, &name, "--file", &secret, "--acknowledge", "few-holders"])
        {
            failed.push(format!("write {n}: {error}"));
        }
        for node in ["voter1", "relay"] {
            if let Err(error) = edge.core.cluster.get_local(node, &format!("zone/{ZONE}")) {
                failed.push(format!("read {n} at {node}: {error}"));
            }
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
    failed
}

#[test]
fn the_ca_is_replaced_while_everything_runs() {
    let mut edge = start();
    edge.upload("www", &[HOST], false, "region: WEUR");
    edge.await_served(HOST);
    let stolen = edge.core.cluster.credentials("operator", "mallory");
    let cookie = sign_in(&edge.core, &stolen);
    assert!(has_session(&edge.core, &cookie));
    edge.edge_mut(OFF).kill_9();
    let places: Vec<_> = edge.edges.iter().filter(|edge| edge.runs()).map(|edge| (edge.id, edge.visitors)).collect();
    let visitors = Visitors::come(&edge.visitor(), &places, vec![HOST.to_owned()], INTERVAL);
    let done = AtomicU32::new(0);
    let failed = thread::scope(|scope| {
        // The work ends when this is dropped, even if a step fails.
        let (going_on, over) = channel::<()>();
        let (edge, done) = (&edge, &done);
        let worker = scope.spawn(move || work(edge, &over, done));
        replace(edge);
        visitors.are_served("with the new CA");
        drop(going_on);
        worker.join().unwrap()
    });
    let seen = visitors.seen();
    println!("{} handshakes, {} failed", seen.visits(), seen.failed.len());
    println!("{} writes and twice as many reads, {} failed", done.load(Ordering::Relaxed), failed.len());
    assert!(failed.is_empty() && done.load(Ordering::Relaxed) > 10, "{failed:#?}");

    // It has its certificate of the old CA, and trusts only that CA.
    let trusted = edge.edge(OFF).dir.join("ca.pem");
    let (old, new) = (cas(&trusted), cas(&edge.core.operator.ca));
    assert!(old.len() == 1 && new.len() == 1 && old != new, "{} {}", old.len(), new.len());
    edge.edge_mut(OFF).launch();
    eventually(STEP_MAX, "the data center that was off trusts the new CA alone", || {
        (cas(&trusted) == new).then_some(())
    });
    edge.edge(OFF).await_ready();
    edge.await_served(HOST);
    old_key_opens_nothing(&edge, &stolen);
    eventually(STEP_MAX, "the console's session ends with its certificate's CA", || {
        (!has_session(&edge.core, &cookie)).then_some(())
    });
    visitors.are_served("in the end");
}

/// Begins a session of the console with a certificate; returns its cookie.
fn sign_in(fixture: &Fixture, who: &Credentials) -> String {
    let request =
        Request::post(format!("https://{}/v1/session", fixture.listen)).header("content-type", "application/json");
    let response = exchange(&presenting(who).unwrap(), request.body("{}".to_owned()).unwrap()).unwrap();
    let cookie = response.headers().get("set-cookie").unwrap_or_else(|| panic!("{response:?}"));
    cookie.to_str().unwrap().split(';').next().unwrap().to_owned()
}

/// Asks without a certificate, so that only the session is checked.
fn has_session(fixture: &Fixture, cookie: &str) -> bool {
    let request = Request::get(format!("https://{}/v1/session", fixture.customers)).header("cookie", cookie);
    let config = trusting(&fixture.directory.join("web.pem")).unwrap();
    let response = exchange(&config, request.body(String::new()).unwrap()).unwrap();
    assert!(response.status().is_success(), "{response:?}");
    serde_json::from_str::<Json>(response.body()).unwrap()["session"].is_object()
}

/// Replaces the CA with an operator's commands.
fn replace(edge: &EdgeFixture) {
    let fixture = &edge.core;
    fixture.operate(&["rotate", "ca", "start", "--hurry"]).unwrap();
    show(edge, &["status"]);
    show(edge, &["finish"]);
    let refused = fixture.operate(&["rotate", "ca", "finish"]).unwrap_err();
    assert_eq!(refused.code, Some(5), "nobody has a certificate of the new CA: {refused}");
    await_step(edge, "every process trusts the new CA", |change| change["step"] == "issue");
    // The operator's own certificate is still from the old CA.
    let refused = fixture.operate(&["rotate", "ca", "finish"]).unwrap_err();
    assert!(refused.stderr.contains("pki renew"), "{refused}");
    fixture.operate(&["pki", "renew"]).unwrap();
    await_step(edge, "every process has its certificate", |change| change["waits_for"] == Json::Array(Vec::new()));
    show(edge, &["status"]);
    fixture.operate(&["rotate", "ca", "finish"]).unwrap();
    eventually(STEP_MAX, "voters and relay trust the new CA alone", || {
        let files = fixture.cluster.names().into_iter().map(|name| fixture.directory.join(format!("{name}-ca.pem")));
        files.map(|file| cas(&file)).all(|cas| cas.len() == 1).then_some(())
    });
    eventually(STEP_MAX, "the operator trusts the new CA alone", || {
        fixture.operate(&["pki", "renew"]).ok().filter(|_| cas(&fixture.operator.ca).len() == 1)
    });
}

/// With the old CA's key an attacker can issue any certificate, but no process accepts it.
fn old_key_opens_nothing(edge: &EdgeFixture, stolen: &Credentials) {
    let mallory = edge.core.directory.join("mallory");
    let ca = edge.core.cluster.place("ca");
    let mut issue = Command::new(BINARY);
    issue.args(["pki", "issue", "--role", "operator", "--name", "eve", "--ca"]).arg(&ca).arg("--out").arg(&mallory);
    run(&mut issue, COMMAND_MAX).unwrap();
    let files = [&stolen.cert, &stolen.key, &mallory.with_extension("pem"), &mallory.with_extension("key")];
    for pair in files.chunks(2) {
        let mut ask = Command::new(BINARY);
        ask.args(["rotate", "ca", "status", "--authority", &edge.core.listen.to_string(), "--ca"]).arg(&stolen.ca);
        let refused = run(ask.arg("--cert").arg(pair[0]).arg("--key").arg(pair[1]), COMMAND_MAX).unwrap_err();
        // The client sees either the rejection or the end of the connection, whichever comes first.
        assert!(matches!(refused.code, Some(3 | 4)), "{refused}");
    }
    edge.core.operate(&["rotate", "ca", "status"]).expect("the authority answers others");
}
