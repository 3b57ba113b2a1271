//! The authority's two processes: neither has the other's secrets, and each one continues its own work without the
//! other.

use std::fs;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::SealedFile;
use rcgen::KeyPair;
use rustix::process::geteuid;

use super::fixture::{Fixture, PASSPHRASE};
use super::machines::Machine;
use super::upload::{add, customer};
use cinnabar_harness::cluster::CLUSTER;
use cinnabar_harness::memory::search;
use cinnabar_harness::process::skipped;

/// The content of a sealed file of the authority.
fn opened(fixture: &Fixture, file: &str, purpose: &str) -> SecretBytes {
    let file = SealedFile::from_bytes(&fs::read(fixture.directory.join("data").join(file)).unwrap()).unwrap();
    let passphrase = SecretBytes::new(PASSPHRASE.as_bytes().to_vec());
    file.open_with_passphrase(purpose, CLUSTER.as_bytes(), &passphrase).unwrap()
}

/// The private key of a P-256 key pair as a number, RFC 5915 section 3.
fn scalar(pkcs8: &[u8]) -> &[u8] {
    let at = pkcs8.windows(5).position(|window| window == [2, 1, 1, 4, 32]).unwrap() + 5;
    &pkcs8[at..at + 32]
}

#[test]
fn each_process_has_its_own_secrets_in_memory_and_none_of_the_others() {
    if !geteuid().is_root() {
        return skipped("only root reads another process's memory");
    }
    let fixture = Fixture::running(64);
    fixture.unseal();
    for id in ["fra-1", "ams-1", "cdg-1"] {
        Machine::enrol(&fixture, id).key(&fixture);
    }
    let us = customer(&fixture);
    add(&fixture, &us, &["--policy", "region: EU"]).unwrap();

    let ca = opened(&fixture, "issuer/ca.sealed", "cluster CA key");
    let ca = KeyPair::from_pem(std::str::from_utf8(ca.expose()).unwrap()).unwrap().serialize_der();
    let system = opened(&fixture, "issuer/system.1.sealed", "system secret key 1");
    // The key of its pseudorandom function: the other parts are numbers, which have another form in memory.
    let system = &system.expose()[system.len() - 16..];
    let records = opened(&fixture, "serve/records.sealed", "record signing key");
    let token = fs::read(&us.token).unwrap();
    let wanted = [scalar(&ca), system, records.expose(), scalar(&us.key_der), token.trim_ascii()];
    let [issuer, serve] = [fixture.issuer_pid(), fixture.pid()].map(|pid| search(pid, &wanted));
    assert_eq!(issuer, [true, true, false, false, false], "the issuer");
    assert_eq!(serve[..3], [false, false, true], "the process that serves callers");
}

#[test]
fn uploads_go_on_without_the_issuer_and_keys_come_once_it_is_back() {
    let mut fixture = Fixture::running(65);
    fixture.unseal();
    let machines: Vec<Machine> = ["fra-1", "ams-1", "cdg-1"].map(|id| Machine::enrol(&fixture, id)).into();
    machines.iter().for_each(|machine| drop(machine.key(&fixture)));
    fixture.kill_issuer();
    let us = customer(&fixture);
    add(&fixture, &us, &["--policy", "region: EU"]).unwrap();
    let refused = machines[0].keys(&fixture).unwrap_err();
    assert!(refused.contains("[unavailable]") && refused.contains("issuer"), "{refused}");
    assert_eq!(fixture.command(&["status"]).unwrap()["system_keys"], "unreachable");
    assert_eq!(fixture.ask("/readyz").status, 200);
    fixture.launch_issuer();
    fixture.unseal();
    machines[0].key(&fixture);
}
