//! Two processes of one authority over one store: after one of them revokes a machine, the other one gives it nothing,
//! even if it has not yet received the revocation.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cinnabar_authority_api::client::MachineClient;
use cinnabar_runtime::{Env, Role, Tls};

use crate::authority::machines::Machine;
use cinnabar_harness::authority::{Fixture, READY_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::http;
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{Program, built};
use cinnabar_harness::proxy::{Link, Mesh};
use cinnabar_harness::socket_owner::Owners;

/// Maximum time until the second process receives a change after its link is restored.
const NEWS_MAX: Duration = Duration::from_secs(60);

/// Copies the key that signs records, but not the audit log.
fn copy_keys(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() && entry.file_name() != "audit.log" {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

#[test]
fn a_machine_that_one_process_revoked_gets_no_keys_from_another_that_is_cut_off() {
    let fixture = Fixture::running(57);
    fixture.unseal();
    let machine = Machine::enrol(&fixture, "fra-1");
    // The machine gets the same keys again, so nothing about it changes and nothing must be written.
    machine.keys(&fixture).unwrap();

    // The same authority again, with the same issuer, but with a separate directory and ports, and one voter behind a
    // link that can be cut.
    let mut mesh = Mesh::new(Owners::new(), 57);
    let voter = mesh.join("voter", fixture.cluster.voter_addresses()[0]);
    let data = fixture.directory.join("second");
    copy_keys(&fixture.directory.join("data/serve"), &data);
    let [listen, admin] = [free_address(), free_address()];
    let config = fs::read_to_string(fixture.directory.join("authority.toml")).unwrap();
    let changed = config.split("[customers]").next().unwrap().lines().map(|line| match line.split(' ').next() {
        Some("data_dir") => format!("data_dir = {:?}\n", data.display().to_string()),
        Some("voters") => format!("voters = [\"{voter}\"]\n"),
        Some("listen") => format!("listen = \"{listen}\"\n"),
        Some("admin_listen") => format!("admin_listen = \"{admin}\"\n"),
        _ => format!("{line}\n"),
    });
    fs::write(fixture.directory.join("second.toml"), changed.collect::<String>()).unwrap();
    let command = vec![
        built("cinnabar-authority"),
        "serve".into(),
        "--config".into(),
        fixture.directory.join("second.toml"),
        "--passphrase-file".into(),
        fixture.passphrase().into(),
    ];
    let program =
        Program { name: "second".to_owned(), command, env: Vec::new(), log: fixture.directory.join("second.log") };
    let mut second = program.start();
    let ready = || http::get(admin, "/readyz").is_ok_and(|answer| answer.status == 200);
    eventually(READY_MAX, "the second process is ready", || ready().then_some(()));

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let _inside = runtime.enter();
    let (env, at) = (Env::system(), listen.to_string());
    let tls = Tls::load_client(&machine.files, env.clock.clone()).unwrap();
    let client = MachineClient::new(tls.channel(&at, &[Role::Authority], None, env.net));
    let keys = || runtime.block_on(client.keys()).map(drop).map_err(|error| error.to_string());
    keys().unwrap();
    mesh.set_all("voter", Link::BLACKHOLE);
    fixture.operate(&["machine", "revoke", "fra-1", "--reason", "stolen"]).unwrap();
    let refused = keys().unwrap_err();
    assert!(refused.contains("[unavailable]"), "{refused}");
    mesh.heal();
    // Its rate limit of five in a row is enough for this.
    eventually(NEWS_MAX, "the second process hears of it", || {
        keys().unwrap_err().contains("[machine-revoked]").then_some(())
    });
    assert_eq!(second.terminate(READY_MAX), Some(0));
}
