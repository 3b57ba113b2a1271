//! Pebble, the test CA of Let's Encrypt, validates a name at every terminator. The authority stores the certificate.
//! When a machine is lost, it renews the certificate and revokes the old one.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use serde_json::{Value, json};

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::authority::{Fixture, INVENTORY, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::https::{exchange, trusting};
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{Child, Program, installed, skipped};
use cinnabar_harness::visitor::{Visit, Visitor};

const HOST: &str = "made.shop.example";
/// The name of a certificate that is ordered before the authority restarts.
const EARLIER: &str = "earlier.shop.example";
/// The reason `keyCompromise` (RFC 5280 section 5.3.1).
const KEY_COMPROMISE: u8 = 1;
/// Time limit of an order, with room for several attempts.
const ORDER_MAX: Duration = Duration::from_secs(180);

/// Passes connections to the running terminators in turn, as a load balancer does, and counts them.
fn balance(listener: TcpListener, terminators: Vec<SocketAddr>) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    thread::spawn(move || {
        let mut turns = terminators.iter().cycle();
        for near in listener.incoming().flatten() {
            let connect = |at| TcpStream::connect_timeout(at, READY_MAX).ok();
            let Some(far) = turns.by_ref().take(terminators.len()).find_map(connect) else { continue };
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

/// Reads a resource of the CA's management interface.
fn ask_ca(directory: &Path, management: SocketAddr, path: &str) -> String {
    eventually(READY_MAX, &format!("the CA shows {path}"), || {
        let request = hyper::Request::get(format!("https://{management}/{path}")).body(String::new()).unwrap();
        let response = exchange(&trusting(&directory.join("web.pem")).unwrap(), request).ok()?;
        response.status().is_success().then(|| response.into_body())
    })
}

/// Starts the CA, and a DNS server that leads every name to this machine. Returns them, and a client of that CA.
fn start_ca(
    directory: &Path,
    [pebble, dns]: [&Path; 2],
    [listen, management]: [SocketAddr; 2],
    port: u16,
) -> ([Child; 2], Visitor) {
    let [names, of_dns] = [(); 2].map(|()| free_address().to_string());
    let args = ["-dns01", &names, "-management", &of_dns, "-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="];
    let dns = Program::other(dns, args, directory.join("dns.log")).start();
    let (web, config) = (directory.join("web.pem"), directory.join("pebble.json"));
    let settings = json!({ "pebble": {
        "listenAddress": listen.to_string(), "managementListenAddress": management.to_string(), "certificate": web,
        "privateKey": directory.join("web.key"), "tlsPort": port,
    }});
    fs::write(&config, settings.to_string()).unwrap();
    let args = ["-config", config.to_str().unwrap(), "-dnsserver", &names];
    let mut program = Program::other(pebble, args, directory.join("pebble.log"));
    // The renewal needs no second validation, which would wait ten seconds for the machines' reports.
    let variables = [("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "100"), ("PEBBLE_WFE_NONCEREJECT", "0")];
    program.env.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let (pebble, root) = (program.start(), directory.join("pebble-root.pem"));
    fs::write(&root, ask_ca(directory, management, "roots/0")).unwrap();
    ([pebble, dns], Visitor::trusting(&root).forgetful())
}

/// Orders a certificate; returns the request, and the first visit that gets the certificate.
fn order(fixture: &EdgeFixture, visitor: &Visitor, host: &str) -> (Value, Visit) {
    // Amsterdam holds the key. It may not serve the site, but the CA connects there, too.
    let only = ["--policy", "region: EU", "--served-by", "country: DE", "--acknowledge", "few-holders"];
    let request = fixture.customer(&[&["cert", "request", ZONE, "--hosts", host, "--acme"][..], &only].concat());
    let (request, at) = (request.unwrap(), fixture.edge("fra").visitors);
    (request, eventually(ORDER_MAX, "a visitor accepts the certificate", || visitor.visit(host, at).ok()))
}

/// Waits until the revocation of a request's first certificate has this state; returns the former certificate.
fn await_revocation(fixture: &EdgeFixture, request: &Value, state: &str) -> Value {
    eventually(ORDER_MAX, &format!("a former certificate is `{state}`"), || {
        // Each look starts a process, and the authority waits 30 seconds.
        thread::sleep(Duration::from_millis(500));
        let listed = fixture.customer(&["cert", "former", ZONE]).ok()?;
        let former = listed["certificates"].as_array()?.iter().find(|former| former["id"] == request["id"])?;
        (former["revocation"]["state"] == state).then(|| former.clone())
    })
}

#[test]
fn the_authority_gets_a_certificate_through_every_terminator_and_replaces_and_revokes_an_exposed_one() {
    let (Some(pebble), Some(dns)) = (installed("pebble"), installed("pebble-challtestsrv")) else {
        return skipped("pebble is missing: run make setup");
    };
    let mut fixture =
        Fixture::prepared_with(Cluster::running(1, 855), &Setup { demo: true, inventory: INVENTORY, schema: Some("") });
    let (listen, management, balancer) = (free_address(), free_address(), TcpListener::bind(free_address()).unwrap());
    let (_ca, visitor) = start_ca(
        fixture.directory.path(),
        [&pebble, &dns],
        [listen, management],
        balancer.local_addr().unwrap().port(),
    );
    let roots = fixture.directory.join("web.pem").display().to_string();
    fixture.set_env("CINNABAR_ACME__DIRECTORY", &format!("https://{listen}/dir"));
    fixture.set_env("CINNABAR_ACME__CA", &roots);
    fixture.set_env("CINNABAR_ACME__RETRY", "1s");
    fixture.start();
    let mut fixture = EdgeFixture::over(fixture, &["fra", "ams"], |_, _| 1000);
    let validations = balance(balancer, fixture.edges.iter().map(|edge| edge.visitors).collect());

    let (earlier, _) = order(&fixture, &visitor, EARLIER);
    assert!(validations.load(Ordering::SeqCst) >= fixture.edges.len());
    // It is not renewed, so the account of the next process has no authorization for its name.
    fixture.customer(&["cert", "rm", ZONE, earlier["id"].as_str().unwrap()]).unwrap();
    fixture.core.crash();
    let (request, first) = order(&fixture, &visitor, HOST);
    let id = request["id"].as_str().unwrap();

    fixture.edge_mut("ams").kill_9();
    let before = validations.load(Ordering::SeqCst);
    fixture.core.operate(&["machine", "revoke", "ams-1", "--reason", "stolen", "--rotate"]).unwrap();
    let visit = || visitor.visit(HOST, fixture.edge("fra").visitors).ok();
    eventually(ORDER_MAX, "a visitor accepts the renewal", || visit().filter(|visit| visit.leaf != first.leaf));

    let status = |former: &Value| -> Value {
        let path = format!("cert-status-by-serial/{}", former["serial"].as_str().unwrap());
        serde_json::from_str(&ask_ca(fixture.core.directory.path(), management, &path)).unwrap()
    };
    let revoked = status(&await_revocation(&fixture, &request, "revoked"));
    assert!(revoked["Status"] == "Revoked" && revoked["Reason"] == KEY_COMPROMISE, "{revoked}");
    // Unlike RFC 8555 section 7.6, Pebble accepts only the ordering account, also after the names were validated again.
    let refused = await_revocation(&fixture, &earlier, "failed");
    assert!(refused["revocation"]["problem"].as_str().unwrap().contains("does not let this account"), "{refused}");
    assert!(validations.load(Ordering::SeqCst) > before);
    assert_eq!(status(&refused)["Status"], "Valid");

    let stored = fixture.customer(&["cert", "list", ZONE]).unwrap()["certificates"].take();
    let [renewed] = stored.as_array().unwrap().as_slice() else { panic!("{stored}") };
    assert_eq!((&renewed["id"], &renewed["policy"]), (&request["id"], &request["policy"]));
    assert!(renewed["key_fingerprint"] != request["key_fingerprint"] && renewed["served_by"].is_string(), "{renewed}");
    fixture.customer(&["cert", "rm", ZONE, id]).unwrap();
    assert_eq!(fixture.customer(&["cert", "requests", ZONE]).unwrap()["requests"], json!([]));
}
