//! Two authorities of one plan: each gets the other's keys and audit logs, and continues without it. One backup makes
//! another one. `make test-hosts` does the same under systemd.

use std::fs;
use std::process::Command;

use cinnabar_authority_api::proto::OfferRequest;
use cinnabar_authority_api::proto::peer_client::PeerClient;
use cinnabar_harness::authority::{COMMAND_MAX, READY_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::{built, run};
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};
use serde_json::Value;

use super::{SITE, System, start};

const PROCESSES: [&str; 2] = ["issuer", "authority"];

impl System {
    fn authority(&self, command: &str, host: &str) -> Option<String> {
        let keys = self.path(&format!("{host}/state/authority"));
        run(Command::new(built("cinnabar-authority")).args([command, "--dir", &keys, "-o", "json"]), COMMAND_MAX).ok()
    }

    fn until_status(&self, host: &str, is_wanted: impl Fn(&Value) -> bool) {
        let status = || serde_json::from_str(&self.authority("status", host)?).ok();
        eventually(READY_MAX, &format!("the status of {host}"), || status().filter(&is_wanted));
    }

    fn kill(&mut self, host: &str) {
        for process in PROCESSES {
            self.processes.remove(&format!("{host}-{process}")).unwrap().kill_9();
        }
    }

    fn revive(&mut self, host: &str) {
        for process in PROCESSES {
            self.processes.insert(format!("{host}-{process}"), start(&self.directory, host, process).unwrap());
        }
        self.until_status(host, |status| ["leader", "standby"].contains(&status["role"].as_str().unwrap_or_default()));
    }

    fn has(&self, host: &str, file: &str) -> bool {
        self.directory.join(format!("{host}/state/authority/{file}")).exists()
    }

    fn until_destroyed(&self, host: &str) {
        eventually(READY_MAX, "the old key is destroyed", || (!self.has(host, "issuer/system.1.sealed")).then_some(()));
    }

    fn until_rotated(&self) {
        eventually(2 * READY_MAX, "the rotation ends", || {
            self.operator.run(&["rotate", "status"]).ok().filter(|status| status["rotation"]["state"] == "ended")
        });
    }

    fn backup(&self, host: &str) -> String {
        let (config, out) = (self.path(&format!("{host}/etc/authority.toml")), self.path("backups"));
        let made =
            self.with_passphrase("cinnabar-authority", &["backup", "--config", &config, "--out", &out, "--keep", "1"]);
        made.unwrap()["backup"].as_str().unwrap().to_owned()
    }

    fn restore(&self, backup: &str, host: &str, more: &[&str]) -> Result<Value, String> {
        let (keys, config) = (self.path(&format!("{host}/state/authority")), self.path(&format!("{host}/etc")));
        let restore = ["restore", backup, "--no-start", "--name", host, "--dir", &keys, "--config-dir", &config];
        self.with_passphrase("cinnabar-authority", &[&restore, more].concat()).map_err(|failed| failed.stderr)
    }

    fn lose(&mut self, host: &str) {
        self.kill(host);
        fs::remove_dir_all(self.directory.join(format!("{host}/state/authority"))).unwrap();
    }
}

#[test]
fn a_rotation_ends_without_the_authority_that_began_it() {
    let mut system = System::running();
    system.serve(SITE, &[]);
    system.until_status("core-1", |status| status["role"] == "leader");
    system.kill("core-2");
    let refused = system.operator.run(&["rotate", "start"]).unwrap_err().stderr;
    assert!(refused.contains("other authorities must store the new generation first"), "{refused}");
    assert!(!system.has("core-1", "issuer/system.2.sealed"));
    system.operator.run(&["rotate", "record-key"]).unwrap_err();
    assert!(!system.has("core-1", "serve/records.next"), "a backup would get to know the next key");
    system.revive("core-2");

    let started = eventually(READY_MAX, "a rotation starts", || system.operator.run(&["rotate", "start"]).ok());
    let new = format!("issuer/system.{}.sealed", started["rotation"]["generation"]);
    assert!(system.has("core-2", &new), "it is there before the response");
    let has_line = |log: &String| log.lines().any(|line| line.contains("core-1/issuer") && line.contains("export key"));
    eventually(READY_MAX, "the logs are copied", || system.authority("audit-log", "core-2").filter(has_line));
    system.lose("core-1");
    system.unseal("core-2");
    system.serve("after.shop.example", &[]);
    system.until_rotated();
    system.until_destroyed("core-2");
    let log = system.authority("audit-log", "core-2").unwrap();
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let place = |action: &str| lines.iter().rfind(|line| line["action"] == action).unwrap()["log"].clone();
    assert_eq!([place("start rotation"), place("end rotation")], ["core-1/serve", "serve"]);
    assert!(system.authority("audit-verify", "core-2").unwrap().contains("copy core-1/issuer"));
}

#[test]
fn a_new_ca_and_a_new_record_key_reach_the_standby_and_a_thiefs_keys_do_not() {
    let mut system = System::running();
    // The thief has an authority's certificate with its key, but no passphrase.
    let tls = |name: &str| system.directory.join(format!("core-1/state/authority/serve/tls/{name}"));
    let files = TlsFiles { ca: tls("ca.pem"), cert: tls("authority.pem"), key: tls("authority.key") };
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let (env, standby) = (Env::system(), &system.addresses("authority")[1]);
        let channel = Tls::load_client(&files, env.clock).unwrap().channel(standby, &[Role::Authority], None, env.net);
        for (is_record_key, file, problem) in [
            (true, "serve/records.sealed", "another record-signing key"),
            (false, "issuer/ca.sealed", "not from an issuer"),
        ] {
            let wrapped = fs::read(system.directory.join(format!("core-1/state/authority/{file}"))).unwrap();
            let refused = PeerClient::new(channel.clone()).offer(OfferRequest { is_record_key, wrapped }).await;
            assert!(refused.as_ref().is_err_and(|status| status.message().contains(problem)), "{refused:?}");
        }
    });

    let replaced = system.operator.run(&["rotate", "record-key", "--at-once"]).unwrap().to_string();
    system.operator.run(&["rotate", "ca", "start"]).unwrap();
    assert!(system.has("core-2", "issuer/ca.next.sealed"));
    system.lose("core-1");
    system.kill("core-2");
    system.revive("core-2");
    system.serve(SITE, &[]);
    eventually(READY_MAX, "the standby keeps the new key", || {
        let public: Value =
            serde_json::from_slice(&fs::read(system.path("core-2/state/authority/serve/public.json")).ok()?).ok()?;
        replaced.contains(public["record_verifying_key"].as_str()?).then_some(())
    });
    system.operator.run(&["rotate", "ca", "issue"]).unwrap();
    let ca = system.operator.run(&["rotate", "ca", "status"]).unwrap();
    assert_eq!(ca["sha256"], ca["change"]["sha256"]);
}

#[test]
fn one_backup_restores_an_authority_and_says_what_it_cannot_open() {
    let mut system = System::running();
    system.serve(SITE, &[]);
    let issuer = system.path("core-1/etc/issuer.toml");
    fs::write(&issuer, fs::read_to_string(&issuer).unwrap() + "[unattended]\ncredential = 'night'\n").unwrap();
    system.backup("core-1");
    let backup = system.backup("core-1");
    assert_eq!(fs::read_dir(system.path("backups")).unwrap().count(), 2, "one backup and the link");
    let bytes = fs::read(&backup).unwrap();
    assert!(!bytes.windows(12).any(|window| window == b"shop.example"), "it is encrypted");
    assert!(system.restore(&backup, "core-1", &[]).unwrap_err().contains("has an authority already"));
    system.operator.run(&["rotate", "start"]).unwrap();
    system.until_rotated();
    system.unseal("core-2");
    system.lose("core-1");
    system.kill("core-2");

    let (mut changed, damaged) = (bytes.clone(), system.path("damaged"));
    *changed.last_mut().unwrap() ^= 1;
    for bytes in [&changed[..], &bytes[..bytes.len() - 1], &bytes[..bytes.len() / 2]] {
        fs::write(&damaged, bytes).unwrap();
        assert!(system.restore(&damaged, "core-1", &[]).unwrap_err().contains("damaged or incomplete"));
        assert_eq!(fs::read_dir(system.path("core-1/state/authority")).unwrap().count(), 0);
    }
    let passphrase = fs::read_to_string(system.path("passphrase")).unwrap();
    system.write("passphrase", "not the passphrase at all");
    assert!(system.restore(&backup, "core-1", &[]).unwrap_err().contains("it does not open"));
    system.write("passphrase", &passphrase);

    fs::remove_file(&issuer).unwrap();
    system.restore(&backup, "core-1", &["--store-out", &system.path("store.backup")]).unwrap();
    assert!(!fs::read_to_string(issuer).unwrap().contains("night"), "the issuer would not start");
    system.operator.run(&["kv", "verify", &system.path("store.backup")]).unwrap();
    system.revive("core-1");
    system.until_status("core-1", |status| {
        status["cannot_open"].as_str().is_some_and(|text| text.contains("generation 2"))
    });
    system.serve("after.shop.example", &[]);
    // The other authority returns, and sends what the backup lacks.
    system.revive("core-2");
    system.until_status("core-1", |status| status["cannot_open"].is_null());
    assert!(system.has("core-1", "issuer/system.2.sealed"));
    system.until_destroyed("core-1");
    let log = system.authority("audit-log", "core-1").unwrap();
    assert_eq!(log.matches("\"add zone\"").count(), 1, "the restored log counts once");
}

#[test]
fn an_outdated_authority_never_leads_and_loses_a_key_that_the_records_do_not_name() {
    let mut system = System::running();
    system.serve(SITE, &[]);
    let backup = system.backup("core-2");
    system.operator.run(&["rotate", "record-key", "--at-once"]).unwrap();
    system.operator.run(&["rotate", "start"]).unwrap();
    system.lose("core-2");
    system.restore(&backup, "core-2", &[]).unwrap();
    // As if a rotation had failed here after it made another generation 2.
    let file = |host: &str, name: &str| system.path(&format!("{host}/state/authority/issuer/system.{name}"));
    let (wrong, right) = (file("core-2", "2.public"), fs::read(file("core-1", "2.public")).unwrap());
    fs::write(&wrong, &fs::read(file("core-2", "1.public")).unwrap()[..right.len()]).unwrap();
    fs::copy(file("core-2", "1.sealed"), file("core-2", "2.sealed")).unwrap();
    system.revive("core-2");
    eventually(READY_MAX, "the right key arrives", || fs::read(&wrong).ok().filter(|found| *found == right));

    // Unsealed, it would take the lease from a sealed leader within a second.
    system.kill("core-1");
    system.unseal("core-2");
    system.revive("core-1");
    system.until_status("core-1", |status| status["role"] == "leader");
    system.until_status("core-2", |status| status["role"] == "standby" && status["cannot_open"].is_string());
}
