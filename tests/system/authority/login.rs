//! `cinnabar login` at a real OpenID provider, the npm package `oidc-provider`. The test is the browser.

use std::collections::BTreeMap;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use hyper::{Request, Uri};
use serde_json::{Value, json};

use super::fixture::{COMMAND_MAX, Fixture, READY_MAX};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::http;
use cinnabar_harness::https::{exchange, trusting};
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{BINARY, Child, Failed, Program, installed, root, run, skipped};

fn start(provider: &Program) -> Child {
    let mut child = provider.start();
    child.await_line("listening", READY_MAX);
    child
}

/// Fills in the provider's forms as `user`. Returns the address to which the provider sends the browser back.
fn browse(fixture: &Fixture, url: &str, user: &str) -> Uri {
    let tls = trusting(&fixture.directory.join("web.pem")).unwrap();
    let origin = format!("https://{}", url.parse::<Uri>().unwrap().authority().unwrap());
    let mut forms = [format!("prompt=login&login={user}&password=any"), "prompt=consent".to_owned()].into_iter();
    let (mut url, mut cookies) = (url.to_owned(), BTreeMap::<String, String>::new());
    while url.starts_with(&origin) {
        let form = url.contains("/interaction/").then(|| forms.next().unwrap());
        let request = if form.is_some() { Request::post(&url) } else { Request::get(&url) };
        let cookie = Vec::from_iter(cookies.iter().map(|(name, value)| format!("{name}={value}"))).join("; ");
        let request = request.header("cookie", cookie).header("content-type", "application/x-www-form-urlencoded");
        let response = exchange(&tls, request.body(form.unwrap_or_default()).unwrap()).unwrap();
        for set in response.headers().get_all("set-cookie") {
            let (name, value) = set.to_str().unwrap().split(';').next().unwrap().split_once('=').unwrap();
            cookies.insert(name.to_owned(), value.to_owned());
        }
        let next = response.headers().get("location").unwrap_or_else(|| panic!("{response:?}")).to_str().unwrap();
        url = if next.starts_with('/') { format!("{origin}{next}") } else { next.to_owned() };
    }
    url.parse().unwrap()
}

/// Runs `cinnabar login`, and returns its exit code and its last line. `change` alters the browser's last request.
fn login(fixture: &Fixture, args: &[&str], user: &str, change: fn(&str) -> String) -> (Option<i32>, Value) {
    let mut program = Program::cinnabar("login", [&["login", "-o", "json"], args].concat(), fixture.directory.path());
    program.env.push(("CINNABAR_HOME".to_owned(), fixture.directory.join("home").display().to_string()));
    let mut child = program.start();
    let open: Value = child.await_line("\"open\"", COMMAND_MAX).parse().unwrap();
    let back = browse(fixture, open["open"].as_str().unwrap(), user);
    let listener: SocketAddr = back.authority().unwrap().as_str().parse().unwrap();
    // Another user of this machine can neither block nor end the sign-in.
    let _silent = TcpStream::connect_timeout(&listener, COMMAND_MAX).unwrap();
    assert_eq!(http::get(listener, "/callback?code=planted&state=guessed").unwrap().status, 404);
    assert_eq!(http::get(listener, &change(back.path_and_query().unwrap().as_str())).unwrap().status, 200);
    let code = child.wait(COMMAND_MAX).expect("the command ends").code();
    (code, child.output().lines().last().unwrap().parse().unwrap())
}

/// Runs a command with nothing but the context of the sign-in.
fn signed_in(fixture: &Fixture, args: &[&str]) -> Result<String, Failed> {
    run(Command::new(BINARY).args(args).env("CINNABAR_HOME", fixture.directory.join("home")), COMMAND_MAX)
}

#[test]
fn a_member_of_a_mapped_group_signs_in_and_operates_until_the_certificate_is_revoked() {
    let tools = root().join("var/tools/oidc");
    let Some(node) = installed("node").filter(|_| tools.join("node_modules/oidc-provider").exists()) else {
        return skipped("node or oidc-provider is missing: run make setup");
    };
    let (mut fixture, address) = (Fixture::prepared(Cluster::running(1, 66)), free_address());
    let script = root().join("tests/system/authority/provider.mjs");
    let args = [script, tools, address.to_string().into(), fixture.directory.path().to_owned()];
    let provider = Program::other(&node, args, fixture.directory.join("provider.log"));
    let running = start(&provider);
    let (issuer, config) = (format!("https://{address}"), fixture.directory.join("issuer.toml"));
    let (url, web) = (format!("https://{}", fixture.customers), fixture.directory.join("web.pem"));
    let oidc = format!("[oidc]\nprovider = {issuer:?}\nca = {web:?}\ngroups.operator = [\"sre\"]\n");
    fs::write(&config, fs::read_to_string(&config).unwrap() + &oidc).unwrap();
    fixture.start();
    let web = web.to_str().unwrap();
    let first = ["--url", &url, "--ca", web, "--provider", &issuer, "--provider-ca", web];

    let (code, refused) = login(&fixture, &first, "bob", str::to_owned);
    assert!(code == Some(4) && refused.to_string().contains("No group"), "{refused}");
    let (code, refused) = login(&fixture, &first, "alice", |back| back.replace("iss=https", "iss=other"));
    assert!(code == Some(4) && refused.to_string().contains("not from --provider"), "{refused}");
    assert!(!fixture.directory.join("home").exists());

    let (code, alice) = login(&fixture, &first, "alice", str::to_owned);
    assert_eq!(code, Some(0), "{alice}");
    let identity = alice["identity"].as_str().unwrap();
    assert!(identity.starts_with("operator/oidc.alice-example-org."), "{alice}");
    assert!(signed_in(&fixture, &["status"]).unwrap().contains("voter1"));
    signed_in(&fixture, &["zone", "add", "shop", "--domain", "shop.example"]).unwrap();
    let audit = fs::read_to_string(fixture.directory.join("data/issuer/audit.log")).unwrap();
    let lines = Vec::from_iter(audit.lines().filter(|line| line.contains("sign in")));
    assert!(lines.len() == 1 && lines[0].contains(identity) && lines[0].contains("sre"), "{audit}");

    let refused = signed_in(&fixture, &["pki", "renew"]).unwrap_err();
    assert!(refused.stderr.contains("from a sign-in"), "{refused}");
    let (out, name) = (fixture.directory.join("twin").display().to_string(), &identity["operator/".len()..]);
    let twin =
        ["issue", "--role", "operator", "--name", name, "--out", &out, "--passphrase-file", &fixture.passphrase()];
    assert!(fixture.command(&twin).unwrap_err().stderr.contains("only `cinnabar login`"));

    let us = &fixture.operator;
    let mut revoke = Command::new(BINARY);
    revoke.args(["cluster", "revoke", identity, "--server", &fixture.cluster.voter_addresses()[0].to_string()]);
    run(revoke.arg("--ca").arg(&us.ca).arg("--cert").arg(&us.cert).arg("--key").arg(&us.key), COMMAND_MAX).unwrap();
    for command in [&["kv", "get", "any"][..], &["zone", "list"]] {
        let is_revoked = |failed: &Failed| failed.stderr.contains("revoked");
        eventually(READY_MAX, "the certificate is refused", || signed_in(&fixture, command).err().filter(is_revoked));
    }

    // The provider has a new key now. A later sign-in needs no options, and gives the same name.
    drop(running);
    let _running = start(&provider);
    let (code, again) = login(&fixture, &[], "alice", str::to_owned);
    assert_eq!((code, &again["identity"]), (Some(0), &alice["identity"]), "{again}");
    signed_in(&fixture, &["zone", "list"]).unwrap();

    eventually(READY_MAX, "a flood is limited before it reaches the issuer", || {
        let refused = fixture.post("/v1/login", &json!({ "id_token": "", "csr": "" })).unwrap_err();
        refused.stderr.contains("may sign in").then_some(())
    });
}
