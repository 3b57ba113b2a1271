//! A site with three kinds of keys and its own TLS settings, the trace of one handshake, and a drained data center.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};

use cinnabar_runtime::Env;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{KeyPair, PKCS_ED25519};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::http;
use cinnabar_harness::process::{run, skipped};

const HOST: &str = "www.shop.example";

/// The bodies of the requests that a server has received.
type Bodies = Arc<Mutex<Vec<String>>>;

/// Starts a server that speaks only HTTP/2 or only HTTP/1.1.
fn server(runtime: &Runtime, is_http2: bool) -> (SocketAddr, Bodies) {
    let listener = runtime.block_on(async { Env::system().net.listen(([127, 0, 0, 1], 0).into()).unwrap() });
    let (address, bodies) = (listener.local_addr().unwrap(), Bodies::default());
    let kept = bodies.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let kept = kept.clone();
        async move {
            let body = request.collect().await?.to_bytes();
            kept.lock().unwrap().push(String::from_utf8_lossy(&body).into_owned());
            Ok::<_, hyper::Error>(Response::new("{}".to_owned()))
        }
    });
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (stream, service) = (TokioIo::new(stream), service.clone());
            match is_http2 {
                true => tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service)),
                false => tokio::spawn(http1::Builder::new().serve_connection(stream, service)),
            };
        }
    });
    (address, bodies)
}

/// Restarts a data center with more lines at the start of its two configuration files.
fn configure(fixture: &mut EdgeFixture, id: &str, [node, terminator]: [&str; 2]) {
    let edge = fixture.edge_mut(id);
    edge.kill_9();
    for (file, lines) in [("edge.toml", node), ("terminate.toml", terminator)] {
        let path = edge.dir.join(file);
        fs::write(&path, format!("{lines}\n{}", fs::read_to_string(&path).unwrap())).unwrap();
    }
    edge.launch();
    edge.await_ready();
}

/// The spans in requests to a collector, each with the attributes of its process as `process`.
fn spans(bodies: &Bodies) -> Vec<Value> {
    let mut found = Vec::new();
    for body in bodies.lock().unwrap().iter() {
        let resource = &serde_json::from_str::<Value>(body).unwrap()["resourceSpans"][0];
        let attributes = resource["resource"]["attributes"].as_array().unwrap().iter();
        let process: Vec<&str> = attributes.map(|pair| pair["value"]["stringValue"].as_str().unwrap()).collect();
        for mut span in resource["scopeSpans"][0]["spans"].as_array().unwrap().clone() {
            span["process"] = process.join(" ").into();
            found.push(span);
        }
    }
    found
}

/// Follows a trace from the holder's span up to its root.
fn one_trace_crosses_three_processes(collected: &Bodies, certificate: &str) {
    let path = eventually(READY_MAX, "the collector has a whole trace", || {
        let all = spans(collected);
        let is_holder = |span: &&Value| span["process"] == "cinnabar-edge fra-1" && span["status"]["code"] == 0;
        let mut path = vec![all.iter().rfind(is_holder)?.clone()];
        while path[0]["parentSpanId"] != "" {
            let ids = (&path[0]["traceId"], &path[0]["parentSpanId"]);
            path.insert(0, all.iter().find(|span| (&span["traceId"], &span["spanId"]) == ids)?.clone());
        }
        Some(path)
    });
    let shown = |span: &Value| json!([span["process"], span["name"], span["attributes"][0]["value"]["stringValue"]]);
    let expected = json!([
        ["cinnabar-terminator", "handshake", "done"],
        ["cinnabar-edge iad-1", "sign", "signed"],
        ["cinnabar-edge iad-1", "attempt", "signed"],
        ["cinnabar-edge fra-1", "sign", "signed"],
    ]);
    assert_eq!(path.iter().map(shown).collect::<Value>(), expected);
    let ns = |span: &Value, field: &str| span[field].as_str().unwrap().parse::<u64>().unwrap();
    let took: Vec<u64> = path.iter().map(|span| ns(span, "endTimeUnixNano") - ns(span, "startTimeUnixNano")).collect();
    assert!(took.is_sorted_by(|outer, inner| outer >= inner), "each span contains the next: {took:?}");
    path.iter().zip(took).for_each(|(span, ns)| eprintln!("{} {} us", shown(span), ns / 1000));
    let exported = collected.lock().unwrap().join("\n");
    assert!(!exported.contains(ZONE) && !exported.contains(certificate), "{exported}");
}

/// Is this what `openssl s_client` reports for a handshake at the data center that has no key?
fn reports(fixture: &EdgeFixture, options: &str, expected: &str) -> Option<()> {
    let (at, ca) = (fixture.edge("iad").visitors, fixture.shop_ca());
    let script = format!(
        "openssl s_client -connect {at} -servername {HOST} -verify_return_error -CAfile {} {options} </dev/null 2>&1 || :",
        ca.display()
    );
    run(Command::new("sh").args(["-c", &script]), READY_MAX).ok()?.to_lowercase().contains(expected).then_some(())
}

/// Makes one request over HTTP/2; none if the terminator does not choose it.
async fn visit_by_http2(fixture: &EdgeFixture) -> Option<u16> {
    let mut config = (*fixture.visitor().config()).clone();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stream = Env::system().net.dial(&fixture.edge("iad").visitors.to_string()).await.unwrap();
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(HOST.try_into().unwrap(), stream);
    let stream = Some(stream.await.unwrap()).filter(|stream| stream.get_ref().1.alpn_protocol() == Some(b"h2"))?;
    let client = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = client.await.unwrap();
    tokio::spawn(connection);
    let request = Request::get(format!("https://{HOST}/")).body(String::new()).unwrap();
    Some(sender.send_request(request).await.unwrap().status().as_u16())
}

fn each_client_gets_a_key_that_it_offers(fixture: &EdgeFixture) {
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let (certificate, key) = fixture.certificate_for("ed25519", &[HOST], &key);
    fixture.store(&certificate, &key, "country: DE");
    fixture.upload("rsa", &[HOST], true, "country: DE");
    for version in ["-tls1_3", "-tls1_2"] {
        for (scheme, kind) in
            [("ed25519", "ed25519"), ("ecdsa_secp256r1_sha256", "ecdsa"), ("rsa_pss_rsae_sha256", "rsa")]
        {
            let (options, expected) = (format!("{version} -sigalgs {scheme}"), format!("peer signature type: {kind}"));
            eventually(READY_MAX, &options, || reports(fixture, &options, &expected));
        }
    }
}

#[test]
fn a_site_has_its_own_keys_and_settings_and_its_handshakes_are_traced() {
    let runtime = Runtime::new().unwrap();
    let ((collector, collected), (upstream, _)) = (server(&runtime, false), server(&runtime, true));
    let mut fixture = EdgeFixture::running(135, &["fra", "iad"]);
    // The authority updates its gauges every ten seconds, so they are read last.
    fixture.core.operate(&["dc", "drain", "iad"]).unwrap();
    let traced = format!("trace_collector = \"{collector}\"");
    configure(&mut fixture, "fra", [&traced, ""]);
    configure(&mut fixture, "iad", [&traced, &format!("{traced}\ntrace_one_in = 1\nupstream_http2 = \"{upstream}\"")]);
    let id = fixture.upload("ecdsa", &[HOST], false, "country: DE");
    fixture.await_served(HOST);
    one_trace_crosses_three_processes(&collected, &id);

    let has_openssl = Command::new("openssl").arg("version").output().is_ok_and(|output| output.status.success());
    if has_openssl {
        each_client_gets_a_key_that_it_offers(&fixture)
    } else {
        skipped("openssl is not here")
    }
    assert_eq!(runtime.block_on(visit_by_http2(&fixture)), None, "the site has not asked for HTTP/2");
    let settings = ["--http2", "true", "--min-tls-version", "1.3", "--acknowledge", "few-holders"];
    fixture.customer(&[&["cert", "replace", ZONE, &id], &settings[..]].concat()).unwrap();
    assert_eq!(eventually(READY_MAX, "HTTP/2 is offered", || runtime.block_on(visit_by_http2(&fixture))), 200);
    if has_openssl {
        let other_key = "-tls1_2 -sigalgs rsa_pss_rsae_sha256";
        reports(&fixture, other_key, "alert protocol version").expect("the minimum is for every key of the name");
    }

    super::rustls_example::serves_by_name(&fixture, &runtime);

    let drained = |id| fixture.edge(id).metric("cinnabar_edge_draining") > 0.5;
    eventually(READY_MAX, "metrics show the drain", || {
        let counted = http::metric(&fixture.core.ask("/metrics").body, "cinnabar_authority_machines_draining");
        (drained("iad") && counted == Some(1.0)).then_some(())
    });
    assert!(!drained("fra"));
}
