//! Session tickets in a data center with three machines: they work at each of them, and nowhere else.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto::{FetchTicketKeysRequest, WatchTicketKeysRequest};
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};
use tonic::{Code, Response};

use super::fixture::{Edge, EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::authority::{Fixture, Setup};
use cinnabar_harness::cluster::{Cluster, Credentials};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::visitor::Visitor;

const INVENTORY: &str = r#"
data_center = [
    { id = "fra", country = "DE", attributes = { region = ["WEUR"] } },
    { id = "iad", country = "US", attributes = { region = ["ENAM"] } },
]
machine = [
    { id = "fra-1", data_center = "fra" },
    { id = "fra-2", data_center = "fra" },
    { id = "fra-3", data_center = "fra" },
    { id = "iad-1", data_center = "iad" },
]
"#;
/// The key is only in the other data center.
const POLICY: &str = "country: US";
const HOST: &str = "shop.example";
/// A name whose certificate has a `served_by`.
const LIMITED: &str = "limited.shop.example";

#[test]
fn a_ticket_works_in_its_whole_data_center_until_a_machine_there_is_revoked() {
    let setup = Setup { demo: true, inventory: INVENTORY, schema: None };
    let mut core = Fixture::prepared_with(Cluster::running(1, 97), &setup);
    core.start();
    let mut fixture = EdgeFixture::over(core, &["fra", "fra-2", "fra-3", "iad"], |_, _| 1000);
    fixture.upload("shop", &[HOST], false, POLICY);
    let (certificate, key) = fixture.certificate("limited", &[LIMITED], false);
    let add = ["cert", "add", ZONE, "--certificate", &certificate, "--key-file", &key, "--policy", POLICY];
    fixture
        .customer(&[&add[..], &["--served-by", "country: DE or country: US", "--acknowledge", "few-holders"]].concat())
        .unwrap();
    [HOST, LIMITED].into_iter().for_each(|host| fixture.await_served(host));

    let old = await_shared(&fixture, &["fra", "fra-2", "fra-3"]);
    let signed = fixture.edge("fra-2").signed();
    assert!(
        resumes(&fixture, &holder(&fixture, HOST, "fra"), HOST, "fra-2") && fixture.edge("fra-2").signed() == signed
    );
    assert!(!resumes(&fixture, &holder(&fixture, HOST, "fra"), HOST, "iad"), "another data center");
    assert!(resumes(&fixture, &holder(&fixture, LIMITED, "fra"), LIMITED, "fra"));
    assert!(!resumes(&fixture, &holder(&fixture, LIMITED, "fra"), LIMITED, "fra-2"), "`served_by` keeps tickets local");
    let [outsider, sibling] = ["iad-1", "fra-3"].map(|machine| fixture.core.cluster.credentials("edge", machine));
    assert_eq!(fetch_as(&fixture, &outsider), Code::PermissionDenied);
    assert_eq!(fetch_as(&fixture, &sibling), Code::Unavailable, "a sibling is refused only for its wrong roster");

    let mut holders: Vec<Visitor> = (0..20).map(|_| holder(&fixture, HOST, "fra")).collect();
    let mut is_resumed_at = |fixture: &EdgeFixture, at: &str| {
        std::thread::sleep(Duration::from_millis(200));
        resumes(fixture, &holders.pop().expect("the terminator follows its node"), HOST, at)
    };
    fixture.edge_mut("fra-2").kill_9();
    fixture.edge_mut("fra-2").launch();
    fixture.edge("fra-2").await_ready();
    // After SIGKILL, its copy may be older than the upload.
    fixture.await_served(HOST);
    eventually(READY_MAX, "fra-2 has the keys again", || keys(fixture.edge("fra-2")).contains(&old[0]).then_some(()));
    while !is_resumed_at(&fixture, "fra-2") {}

    fixture.core.operate(&["machine", "revoke", "fra-3", "--reason", "stolen"]).unwrap();
    for id in ["fra", "fra-2"] {
        let is_new = || keys(fixture.edge(id)).iter().all(|key| !old.contains(key));
        eventually(READY_MAX, &format!("{id} has dropped its keys"), || is_new().then_some(()));
        while is_resumed_at(&fixture, id) {}
    }
    // Refused in the handshake, before the service could answer.
    let is_cut_off = || !matches!(fetch_as(&fixture, &sibling), Code::Ok | Code::PermissionDenied);
    eventually(READY_MAX, "fra refuses the connection", || is_cut_off().then_some(()));
    let new = await_shared(&fixture, &["fra", "fra-2"]);
    assert_in_no_file(fixture.core.directory.path(), &[old, new].concat());
}

/// A visitor with a ticket of this machine.
fn holder(fixture: &EdgeFixture, host: &str, id: &str) -> Visitor {
    let visitor = fixture.visitor();
    assert!(!resumes(fixture, &visitor, host, id));
    visitor
}

fn resumes(fixture: &EdgeFixture, visitor: &Visitor, host: &str, id: &str) -> bool {
    visitor.visit(host, fixture.edge(id).visitors).unwrap().is_resumed()
}

/// Waits until these machines have the same keys, and each resumes the sessions of the next; returns the keys.
fn await_shared(fixture: &EdgeFixture, ids: &[&str]) -> Vec<Bytes> {
    eventually(READY_MAX, &format!("{ids:?} share their keys"), || {
        let first = keys(fixture.edge(ids[0]));
        let shares = |(at, from): (&&str, &&str)| {
            keys(fixture.edge(at)) == first && resumes(fixture, &holder(fixture, HOST, from), HOST, at)
        };
        ids.iter().zip(ids.iter().cycle().skip(1)).all(shares).then_some(first)
    })
}

/// The keys that a node gives its terminator.
fn keys(edge: &Edge) -> Vec<Bytes> {
    let message = edge.agent(|client| async move {
        let mut stream = client.tickets().watch(WatchTicketKeysRequest {}).await?.into_inner();
        Ok(Response::new(stream.message().await?.expect("the first message comes at once")))
    });
    message.keys.into_iter().map(|key| key.secret).collect()
}

/// The rejection of a request for the keys of `fra-1`, with a valid certificate of a machine.
fn fetch_as(fixture: &EdgeFixture, machine: &Credentials) -> Code {
    let (Credentials { ca, cert, key }, env) = (machine.clone(), Env::system());
    let tls = Tls::load_client(&TlsFiles { ca, cert, key }, env.clock).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let channel = tls.channel(&fixture.edge("fra").signer.to_string(), &[Role::Edge], None, env.net);
        let request = FetchTicketKeysRequest { roster_sha256: vec![0; 32].into() };
        EdgeClient::over(channel).tickets().fetch(request).await.map_or_else(|status| status.code(), |_| Code::Ok)
    })
}

/// Searches every copy of the store and every log for keys, as bytes and in hexadecimal digits.
fn assert_in_no_file(directory: &Path, keys: &[Bytes]) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            assert_in_no_file(&path, keys);
        } else if let Ok(content) = fs::read(&path) {
            // The search for text is fast, also in a build without optimisation.
            let (digits, text) = (hex::encode(&content), String::from_utf8_lossy(&content));
            let is_there = |key: &Bytes| digits.contains(&hex::encode(key)) || text.contains(&hex::encode(key));
            assert!(!keys.iter().any(is_there), "{} contains a ticket key", path.display());
        }
    }
}
