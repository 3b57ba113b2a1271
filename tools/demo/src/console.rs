//! The web console of the demonstration: `cinnabar console` serves it on loopback, signed in as the operator.

use std::time::Duration;

use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::Program;
use cinnabar_harness::{Fallible, http};
use cinnabar_runtime::file;

use crate::say;
use crate::world::World;

/// The name in the certificate that a person can upload.
const SPARE_HOST: &str = "try.shop.example";
/// Longest time until the console has signed in.
const START_MAX: Duration = Duration::from_secs(30);

/// Starts the console without waiting for it, and writes the certificate to upload.
pub fn start(world: &mut World) -> Fallible<()> {
    let args = ["console", "--context", "operator", "--listen", "127.0.0.1:0", "-o", "json"];
    let mut program = Program::cinnabar("console", args, &world.dir);
    program.env.push(("CINNABAR_HOME".to_owned(), world.dir.join("home").display().to_string()));
    // Its output contains the secret of its address.
    file::write_synced(&program.log, b"", file::PRIVATE, true)?;
    world.console = Some(program.start());
    world.fixture.certificate("try", &[SPARE_HOST], false);
    world.save()
}

/// Checks that the console serves its page to an operator, and prints its address.
pub fn show(world: &World) -> Fallible<()> {
    let url = eventually(START_MAX, "the console prints its address", || world.console_address());
    world.save()?;
    let (address, secret) = url.trim_start_matches("http://").split_once('/').ok_or("an address without a path")?;
    for (path, expected) in [("console/", "<html"), ("v1/session", "operator_certificate")] {
        let answer = http::get(address.parse()?, &format!("/{secret}{path}"))?;
        if !answer.body.contains(expected) {
            return Err(format!("the console answers {path} with {answer:?}").into());
        }
    }
    let spare = world.fixture.core.directory.join("try");
    say(format!("\nThe web console, signed in as an operator:\n  {url}"))?;
    say(format!("  a certificate for {SPARE_HOST} to upload there: {0}.pem and {0}.key", spare.display()))
}
