//! Certificates are replaced, brought back, and renewed by the hooks of ACME clients, while visitors come to every data
//! center: no visit may fail.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use super::visits::POLICY;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::{BINARY, run};
use cinnabar_harness::visitors::Visitors;

const HOST: &str = "renewing.shop.example";
const HOOK: &str = "cinnabar cert deploy shop";
/// Time limit of a hook.
const HOOK_MAX: Duration = Duration::from_secs(100);
/// Number of replacements that are undone.
const ROUNDS: usize = 3;
/// Time between two visits at a data center.
const VISIT_INTERVAL: Duration = Duration::from_millis(20);

/// Name of an ACME client, the line that it passes to a shell, and the variables that it sets.
type Client = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

/// The ways in which ACME clients run a hook. certbot and acme.sh pass it to a shell, lego splits it at its spaces.
const CLIENTS: [Client; 4] = [
    ("certbot", HOOK, &[("RENEWED_LINEAGE", "."), ("RENEWED_DOMAINS", HOST)]),
    (
        "lego 5",
        "",
        &[
            ("LEGO_HOOK_CERT_NAME", HOST),
            ("LEGO_HOOK_CERT_DOMAINS", HOST),
            ("LEGO_HOOK_CERT_PATH", "fullchain.pem"),
            ("LEGO_HOOK_CERT_KEY_PATH", "privkey.pem"),
        ],
    ),
    (
        "lego 4",
        "",
        &[
            ("LEGO_ACCOUNT_EMAIL", "you@shop.example"),
            ("LEGO_CERT_DOMAIN", HOST),
            ("LEGO_CERT_PATH", "fullchain.pem"),
            ("LEGO_CERT_KEY_PATH", "privkey.pem"),
        ],
    ),
    (
        "acme.sh",
        "cd \"$PWD\" && eval \"cinnabar cert deploy shop\"",
        &[
            ("CERT_PATH", "cert.pem"),
            ("CERT_KEY_PATH", "privkey.pem"),
            ("CA_CERT_PATH", "ca.pem"),
            ("CERT_FULLCHAIN_PATH", "fullchain.pem"),
            ("Le_Domain", HOST),
        ],
    ),
];

/// The command as the user of an ACME client runs it, in the directory of the renewed files.
fn client(fixture: &EdgeFixture, directory: &Path, words: &[&str]) -> Command {
    let path = format!("{}:{}", Path::new(&BINARY).parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).current_dir(directory).env("PATH", path);
    command.env("CINNABAR_HOME", fixture.core.directory.join("customer"));
    command
}

/// Waits until every data center serves the certificate of a file.
fn await_shown(fixture: &EdgeFixture, file: &str) {
    let leaf = CertificateDer::from_pem_file(file).unwrap();
    for edge in &fixture.edges {
        eventually(READY_MAX, &format!("{} shows {file}", edge.id), || {
            let visit = fixture.visitor().forgetful().visit(HOST, edge.visitors).unwrap();
            (visit.leaf == *leaf).then_some(())
        });
    }
}

fn replace_and_undo(fixture: &EdgeFixture, id: &str, first: &str) {
    for round in 0..ROUNDS {
        let (certificate, key) = fixture.certificate(&format!("next-{round}"), &[HOST], false);
        let args = ["cert", "replace", ZONE, id, "--certificate", &certificate, "--key-file", &key];
        let replaced = fixture.customer(&[&args[..], &["--acknowledge", "few-holders"]].concat()).unwrap();
        assert!(replaced["undo_until_ms"].is_u64(), "{replaced}");
        await_shown(fixture, &certificate);
        fixture.customer(&["cert", "undo", ZONE, id]).unwrap();
        await_shown(fixture, first);
    }
}

fn renew_by_every_client(fixture: &EdgeFixture, id: &str) {
    let directory = fixture.core.directory.join("live");
    std::fs::create_dir(&directory).unwrap();
    let at = |file: &str| fixture.core.directory.join(file).display().to_string();
    let url = format!("https://{}", fixture.core.customers);
    let context = ["cinnabar", "context", "add", "shop", "--url", &url, "--ca", &at("web.pem"), "--token-file"];
    run(client(fixture, &directory, &context).arg(&fixture.token), HOOK_MAX).unwrap();
    for (name, line, variables) in CLIENTS {
        let (certificate, key) = fixture.certificate("renewed", &[HOST], false);
        std::fs::copy(&certificate, directory.join("fullchain.pem")).unwrap();
        std::fs::copy(&key, directory.join("privkey.pem")).unwrap();
        let words: Vec<&str> = if line.is_empty() { HOOK.split(' ').collect() } else { vec!["sh", "-c", line] };
        for expected in [format!("replaced {id}, entry "), format!("unchanged: {id} is ")] {
            let output = run(client(fixture, &directory, &words).envs(variables.iter().copied()), HOOK_MAX).unwrap();
            assert!(output.starts_with(&expected), "{name}: {output}");
        }
        await_shown(fixture, &certificate);
    }
    let refused = run(&mut client(fixture, &directory, &HOOK.split(' ').collect::<Vec<_>>()), HOOK_MAX).unwrap_err();
    assert!(refused.code == Some(2) && refused.stderr.contains("certbot, lego or acme.sh"), "{refused}");
}

#[test]
fn no_visitor_notices_that_a_certificate_is_replaced_brought_back_and_renewed() {
    let fixture = EdgeFixture::running(95, &["fra", "ams", "cdg"]);
    let (first, key) = fixture.certificate("first", &[HOST], false);
    let args = ["cert", "add", ZONE, "--certificate", &first, "--key-file", &key, "--policy", POLICY];
    let stored = fixture.customer(&[&args[..], &["--acknowledge", "few-holders"]].concat()).unwrap();
    let id = stored["id"].as_str().unwrap();
    fixture.await_served(HOST);
    let places: Vec<_> = fixture.edges.iter().map(|edge| (edge.id, edge.visitors)).collect();
    let visitors = Visitors::come(&fixture.visitor(), &places, vec![HOST.to_owned()], VISIT_INTERVAL);
    replace_and_undo(&fixture, id, &first);
    visitors.are_served("while it was replaced and brought back");
    renew_by_every_client(&fixture, id);
    visitors.are_served("while it was renewed");
}
