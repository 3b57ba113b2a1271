//! The Cloudflare-compatible API, called by the SDK for which it is made; also with the example of docs/sdks.md.

use std::process::Command;

use super::fixture::{Fixture, READY_MAX};
use super::machines::Machine;
use super::upload::customer;
use cinnabar_harness::process::{run, skipped};

#[test]
fn the_sdk_works_with_another_base_url() {
    let python = cinnabar_harness::process::root().join("var/tools/sdk/bin/python");
    if !python.exists() {
        skipped("the SDK is not here; make setup installs it");
        return;
    }
    let fixture = Fixture::running(71);
    fixture.unseal();
    for id in ["fra-1", "ams-1", "cdg-1", "iad-1"] {
        Machine::enrol(&fixture, id).key(&fixture);
    }
    let us = customer(&fixture);
    let script = cinnabar_harness::process::root().join("tests/system/authority/sdk.py");
    let mut command = Command::new(&python);
    command.arg(script).arg(format!("https://{}", fixture.customers)).args(["shop", &us.cert, &us.key]);
    command.env("TOKEN", std::fs::read_to_string(&us.token).unwrap().trim());
    command.env("SSL_CERT_FILE", fixture.directory.join("web.pem"));
    let output = run(&mut command, READY_MAX).unwrap_or_else(|failed| panic!("{}", failed.stderr));
    assert_eq!(output, "the SDK works\n");

    let page = include_str!("../../../docs/sdks.md");
    let (example, after) = page.split_once("```python\n").unwrap().1.split_once("```").unwrap();
    let printed = after.lines().find_map(|line| line.strip_prefix("    ")).unwrap();
    let mut documented = Command::new(python);
    documented
        .args(["-c", example])
        .current_dir(fixture.directory.join("."))
        .env("URL", format!("https://{}", fixture.customers));
    documented.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    assert_eq!(run(&mut documented, READY_MAX).unwrap().trim_end(), printed);
}
