//! Somebody who has a machine's files goes on using its identity, after the machine enrolled again or was revoked.

use std::fs;
use std::process::Command;

use cinnabar_kv_api::proto::WatchRequest;
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};

use super::fixture::{Fixture, READY_MAX};
use super::machines::Machine;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::{BINARY, Failed, run};

fn voter(fixture: &Fixture) -> String {
    fixture.cluster.node("voter1").advertise.to_string()
}

/// A copy of a machine's identity, which its next enrolment does not overwrite.
pub fn stolen(machine: Machine, name: &str) -> Machine {
    let TlsFiles { ca, cert, key } = machine.files;
    let [cert, key] = [cert, key].map(|path| {
        let copy = path.with_file_name(format!("{name}-{}", path.file_name().unwrap().display()));
        fs::copy(&path, &copy).unwrap();
        copy
    });
    Machine { files: TlsFiles { ca, cert, key }, verifier: machine.verifier }
}

/// Runs a command of the store with a machine's identity.
fn ask(fixture: &Fixture, machine: &Machine, args: &[&str]) -> Result<(), Failed> {
    let TlsFiles { ca, cert, key } = &machine.files;
    let mut command = Command::new(BINARY);
    command.args(args).args(["--server", &voter(fixture)]);
    command.arg("--ca").arg(ca).arg("--cert").arg(cert).arg("--key").arg(key);
    run(&mut command, READY_MAX).map(drop)
}

fn backup(fixture: &Fixture, machine: &Machine) -> Result<(), Failed> {
    let out = fixture.directory.join("stolen.backup");
    let _ = fs::remove_file(&out);
    ask(fixture, machine, &["kv", "backup", "--out", out.to_str().unwrap()])
}

/// Waits until the store refuses an identity as revoked.
pub fn await_refused(fixture: &Fixture, machine: &Machine) {
    let refused = eventually(READY_MAX, "the store refuses the identity", || backup(fixture, machine).err());
    // The first one may have been cut off in the middle.
    let again = backup(fixture, machine).unwrap_err();
    assert!(again.stderr.contains("revoked"), "{refused}; {again}");
}

/// The stream of all changes that a machine has opened ends after `revoke`, and the store refuses the machine.
pub fn is_cut_off_by<T>(fixture: &Fixture, machine: &Machine, revoke: impl FnOnce() -> T) -> T {
    let (runtime, env) = (tokio::runtime::Runtime::new().unwrap(), Env::system());
    let tls = Tls::load_client(&machine.files, env.clock.clone()).unwrap();
    let mut stream = runtime.block_on(async {
        let mut client = KvClient::new(tls.channel(&voter(fixture), &[Role::Voter], None, env.net.clone()));
        client.watch(WatchRequest { from_now: true, ..WatchRequest::default() }).await.unwrap().into_inner()
    });
    let done = revoke();
    let end = async { while let Ok(Some(_)) = stream.message().await {} };
    runtime.block_on(async { tokio::time::timeout(READY_MAX, end).await }).expect("the open stream ends");
    await_refused(fixture, machine);
    done
}

/// Enrols a machine twice more: only its newest key works, and at once.
pub fn enrols_again(fixture: &Fixture, machine: Machine, id: &str) -> Machine {
    let first = stolen(machine, "first");
    backup(fixture, &first).unwrap();
    let second = is_cut_off_by(fixture, &first, || stolen(Machine::enrol(fixture, id), "second"));
    let newest = Machine::enrol(fixture, id);
    ask(fixture, &newest, &["cluster", "revocations"]).unwrap();
    for old in [&first, &second] {
        await_refused(fixture, old);
        // Refused in the handshake: it takes none of the machine's connections, and gets no error code.
        let refused = old.keys(fixture).unwrap_err();
        assert!(!refused.contains("[forbidden]"), "{refused}");
    }
    newest
}
