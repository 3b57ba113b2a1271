//! Pebble, the test CA of Let's Encrypt, validates a name at every terminator. The authority stores the certificate and
//! renews it.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use serde_json::json;

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::authority::{Fixture, INVENTORY, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::https::{exchange, trusting};
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{Child, Program, installed, skipped};
use cinnabar_harness::visitor::Visitor;

const HOST: &str = "made.shop.example";
/// Lifetime of the CA's certificates in seconds.
const LIFETIME_S: u64 = 9;
/// Time limit of an order, with room for several attempts.
const ORDER_MAX: Duration = Duration::from_secs(180);

/// Passes connections to the terminators in turn, as a load balancer does, and counts them.
fn balance(listener: TcpListener, terminators: Vec<SocketAddr>) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    thread::spawn(move || {
        for (near, at) in listener.incoming().flatten().zip(terminators.iter().cycle()) {
            let Ok(far) = TcpStream::connect_timeout(at, READY_MAX) else { continue };
            counted.fetch_add(1, Ordering::SeqCst);
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                thread::spawn(move || {
                    io::copy(&mut from, &mut to).and_then(|_| to.shutdown(std::net::Shutdown::Write))
                });
            }
        }
    });
    count
}

/// Starts the CA, and a DNS server that leads every name to this machine. Returns them, and a client of that CA.
fn start_ca(directory: &Path, [pebble, dns]: [&Path; 2], listen: SocketAddr, port: u16) -> ([Child; 2], Visitor) {
    let [names, of_dns, of_ca] = [(); 3].map(|()| free_address().to_string());
    let args = ["-dns01", &names, "-management", &of_dns, "-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="];
    let dns = Program::other(dns, args, directory.join("dns.log")).start();
    let (web, config) = (directory.join("web.pem"), directory.join("pebble.json"));
    let settings = json!({ "pebble": {
        "listenAddress": listen.to_string(), "managementListenAddress": of_ca, "certificate": web,
        "privateKey": directory.join("web.key"), "tlsPort": port, "certificateValidityPeriod": LIFETIME_S,
    }});
    fs::write(&config, settings.to_string()).unwrap();
    let args = ["-config", config.to_str().unwrap(), "-dnsserver", &names];
    let mut program = Program::other(pebble, args, directory.join("pebble.log"));
    // The renewal needs no second validation, which would wait ten seconds for the machines' reports.
    let variables = [("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "100"), ("PEBBLE_WFE_NONCEREJECT", "0")];
    program.env.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let (pebble, root) = (program.start(), directory.join("pebble-root.pem"));
    let pem = eventually(READY_MAX, "the CA shows its root", || {
        let request = hyper::Request::get(format!("https://{of_ca}/roots/0")).body(String::new()).unwrap();
        exchange(&trusting(&web).unwrap(), request).ok().filter(|response| response.status().is_success())
    });
    fs::write(&root, pem.body()).unwrap();
    ([pebble, dns], Visitor::trusting(&root).forgetful())
}

#[test]
fn the_authority_gets_a_certificate_through_every_terminator_and_renews_it() {
    let (Some(pebble), Some(dns)) = (installed("pebble"), installed("pebble-challtestsrv")) else {
        return skipped("pebble is missing: run make setup");
    };
    let mut fixture =
        Fixture::prepared_with(Cluster::running(1, 855), &Setup { demo: true, inventory: INVENTORY, schema: Some("") });
    let (listen, balancer) = (free_address(), TcpListener::bind(free_address()).unwrap());
    let (_ca, visitor) =
        start_ca(fixture.directory.path(), [&pebble, &dns], listen, balancer.local_addr().unwrap().port());
    let roots = fixture.directory.join("web.pem").display().to_string();
    fixture.set_env("CINNABAR_ACME__DIRECTORY", &format!("https://{listen}/dir"));
    fixture.set_env("CINNABAR_ACME__CA", &roots);
    fixture.set_env("CINNABAR_ACME__RETRY", "1s");
    fixture.start();
    let fixture = EdgeFixture::over(fixture, &["fra", "ams"], |_, _| 1000);
    let validations = balance(balancer, fixture.edges.iter().map(|edge| edge.visitors).collect());

    // Amsterdam may neither hold the key nor serve the site, but the CA connects there, too.
    let only = ["--policy", "country: DE", "--served-by", "country: DE", "--acknowledge", "few-holders"];
    let request =
        fixture.customer(&[&["cert", "request", ZONE, "--hosts", HOST, "--acme"][..], &only].concat()).unwrap();
    let id = request["id"].as_str().unwrap();
    let visit = || visitor.visit(HOST, fixture.edge("fra").visitors).ok();
    let first = eventually(ORDER_MAX, "a visitor accepts the certificate", visit);
    assert!(validations.load(Ordering::SeqCst) >= fixture.edges.len());
    eventually(ORDER_MAX, "a visitor accepts its renewal", || visit().filter(|visit| visit.leaf != first.leaf));

    let stored = fixture.customer(&["cert", "list", ZONE]).unwrap()["certificates"].take();
    let [renewed] = stored.as_array().unwrap().as_slice() else { panic!("{stored}") };
    assert_eq!((&renewed["id"], &renewed["policy"]), (&request["id"], &request["policy"]));
    assert!(renewed["key_fingerprint"] != request["key_fingerprint"] && renewed["served_by"].is_string(), "{renewed}");
    fixture.customer(&["cert", "rm", ZONE, id]).unwrap();
    assert_eq!(fixture.customer(&["cert", "requests", ZONE]).unwrap()["requests"], json!([]));
}
