//! Drills: the incidents of `docs/disaster-recovery.md`, and the commands that end them, run as the page prints them.
//!
//! Invariant: every block of commands on the page is run, so that a command that no longer works fails a test. During
//! incidents of voters and authority, visitors come to every data center, and no visit may fail.

mod desk;
mod page;

use std::env;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cinnabar_edge::identity::{Sealing, TLS_PURPOSE};
use cinnabar_runtime::pki::{CertificateAuthority, CertificateRequest, NewKey, San, Validity};
use cinnabar_runtime::{Env, Identity, Role};

use self::desk::{DISK, SPARE, Workstation};
use cinnabar_harness::cluster::NODE_MAX;
use cinnabar_harness::deadline::{Stopwatch, eventually};
use cinnabar_harness::edge::{EdgeFixture, READY_MAX, ZONE};

/// A name that visitors request.
const HOST: &str = "shop.example";
/// Another name: its certificate is replaced after the backup, so that a restore brings the old one back.
const REPLACED: &str = "replaced.shop.example";
/// The policy of its key: `cdg` must request signatures from others.
const POLICY: &str = "region: EU and (not country: FR)";
/// Free space at which a voter refuses writes, in bytes.
const SCARCE: u64 = 50 << 20;
/// A day, in milliseconds.
const DAY_MS: u64 = 86_400_000;
/// Time between two visits of one visitor.
const PAUSE: Duration = Duration::from_millis(50);

/// Visitors at every data center, one handshake after the other.
struct Visitors {
    over: Arc<AtomicBool>,
    /// Number of successful visits, and the errors of the others.
    seen: Arc<Mutex<(usize, Vec<String>)>>,
    threads: Vec<JoinHandle<()>>,
}

impl Visitors {
    fn come(fixture: &EdgeFixture) -> Self {
        let (over, seen) = (Arc::<AtomicBool>::default(), Arc::<Mutex<(usize, Vec<String>)>>::default());
        let threads = fixture.edges.iter().filter(|edge| edge.id != SPARE).map(|edge| {
            let (id, at, visitor) = (edge.id, edge.visitors, fixture.visitor().forgetful());
            let (over, seen) = (over.clone(), seen.clone());
            thread::spawn(move || {
                for host in [HOST, REPLACED].into_iter().cycle().take_while(|_| !over.load(Ordering::Relaxed)) {
                    let visit = visitor.visit(host, at);
                    let mut seen = seen.lock().unwrap();
                    match visit {
                        Ok(_) => seen.0 += 1,
                        Err(error) => seen.1.push(format!("{host} at {id}: {error}")),
                    }
                    drop(seen);
                    thread::sleep(PAUSE);
                }
            })
        });
        let threads = threads.collect();
        Self { over, seen, threads }
    }

    /// Checks that no visit has failed so far, and that visits continue.
    fn are_served(&self, day: &str) {
        let before = self.seen.lock().unwrap().0;
        eventually(READY_MAX, "visitors come", || (self.seen.lock().unwrap().0 > before + 10).then_some(()));
        let (served, failed) = &*self.seen.lock().unwrap();
        assert!(failed.is_empty(), "{day}: {} of {} visits failed: {failed:?}", failed.len(), served + failed.len());
    }
}

impl Drop for Visitors {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// A section of the page, whether visitors come meanwhile, and the function that causes the incident.
type Day = (&'static str, bool, fn(&mut Workstation));
const DAYS: [Day; 8] = [
    ("Full disk", true, full_disk),
    ("Restore", true, restore),
    ("Lost quorum", true, lost_quorum),
    ("Expired certificate", true, expired_certificate),
    ("Wrong clock", true, wrong_clock),
    ("Lost authority", true, lost_authority),
    ("Expired certificate", false, expired_machine),
    ("Revoked machine", false, revoked_machine),
];
/// Environment variable: `DAY="Lost quorum"` runs only that section.
const DAY: &str = "DAY";

#[test]
fn the_documented_recovery_commands_work() {
    let mut desk = Workstation::new();
    let id = desk.fixture.upload("replaced", &[REPLACED], false, POLICY);
    desk.fixture.upload("kept", &[HOST], false, POLICY);
    [HOST, REPLACED].iter().for_each(|host| desk.fixture.await_served(host));
    desk.run("Backups", 0);
    replace(&desk, &id);
    let only = env::var(DAY).ok();
    for (title, visited, day) in DAYS.iter().filter(|(title, ..)| only.as_deref().is_none_or(|only| only == *title)) {
        let watch = Stopwatch::start();
        let visitors = visited.then(|| Visitors::come(&desk.fixture));
        day(&mut desk);
        if let Some(visitors) = visitors {
            visitors.are_served(title);
        }
        println!("{title}: {:.1} s", watch.elapsed().as_secs_f64());
    }
    let left = desk.page.left();
    assert!(only.is_some() || left.is_empty(), "blocks of commands that no drill runs: {left:?}");
}

/// Replaces the key of a certificate.
fn replace(desk: &Workstation, id: &str) {
    let (certificate, key) = desk.fixture.certificate("replaced2", &[REPLACED], false);
    let replace = ["cert", "replace", ZONE, id, "--certificate", &certificate, "--key-file", &key];
    desk.fixture.customer(&[&replace[..], &["--acknowledge", "few-holders"]].concat()).unwrap();
}

fn await_health(desk: &Workstation, voter: &str, health: &str) {
    let cluster = &desk.fixture.core.cluster;
    eventually(NODE_MAX, &format!("{voter} {health}"), || {
        (cluster.status(voter).ok()?["health"] == health).then_some(())
    });
}

/// Checks that a newly stored certificate is served everywhere: voters, authority and edge nodes work together again.
fn all_is_well(desk: &Workstation, host: &str) {
    let upload = || {
        let (certificate, key) = desk.fixture.certificate(host, &[host], false);
        let add = ["cert", "add", ZONE, "--certificate", &certificate, "--key-file", &key, "--policy", POLICY];
        desk.fixture
            .customer(&[&add[..], &["--acknowledge", "few-holders", "--acknowledge", "revoked-machine"]].concat())
            .ok()
    };
    eventually(READY_MAX, &format!("{host} is stored"), upload);
    for edge in desk.fixture.edges.iter().filter(|edge| edge.id != SPARE) {
        eventually(READY_MAX, &format!("{} serves {host}", edge.id), || {
            desk.fixture.visitor().visit(host, edge.visitors).ok()
        });
    }
}

fn full_disk(desk: &mut Workstation) {
    let voters = desk.fixture.core.cluster.names_of(true);
    desk.disks.iter().for_each(|disk| disk.leave(SCARCE));
    if !desk.disks.is_empty() {
        voters.iter().for_each(|voter| await_health(desk, voter, "disk-full"));
        desk.run("Full disk", 0);
    }
    desk.disks.iter().for_each(|disk| disk.resize(DISK));
    voters.iter().for_each(|voter| await_health(desk, voter, "ok"));
    desk.run("Full disk", 1);
    // The test `disk_full` checks that a voter ends when its disk has no byte left.
    desk.fixture.core.cluster.kill_9("voter1");
    desk.run("Full disk", 2);
    await_health(desk, "voter1", "ok");
}

/// Old records return, but nothing that was revoked since.
fn restore(desk: &mut Workstation) {
    desk.fixture.upload("later", &["later.shop.example"], false, POLICY);
    desk.fixture.core.operate(&["machine", "revoke", &format!("{SPARE}-1"), "--reason", "stolen"]).unwrap();
    let output = desk.run("Restore", 0);
    assert!(output.contains("later.shop.example"), "what the backup lacks is not listed:\n{output}");
    assert!(output.contains("Waiting up to 30 s for replicas and machines"), "it waits silently:\n{output}");
    // Edge nodes have seen newer versions of its records.
    all_is_well(desk, "later.shop.example");
    let machines = desk.fixture.core.operate(&["machine", "list"]).unwrap();
    let spare = machines["machines"].as_array().unwrap().iter().find(|machine| machine["id"] == format!("{SPARE}-1"));
    assert_eq!(spare.unwrap()["state"], "revoked", "{machines}");
    let visit = || desk.fixture.visitor().visit(HOST, desk.fixture.edge(SPARE).visitors);
    let refused = eventually(READY_MAX, "the revoked machine serves nothing", || visit().err());
    assert!(refused.contains("alert"), "{refused}");
}

/// Two of three voters are lost with their disks.
fn lost_quorum(desk: &mut Workstation) {
    for voter in ["voter1", "voter2"] {
        desk.fixture.core.cluster.kill_9(voter);
        let files = fs::read_dir(desk.place("data").join(voter)).unwrap().map(|entry| entry.unwrap().path());
        files.for_each(|path| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap());
    }
    (0..2).for_each(|number| drop(desk.run("Lost quorum", number)));
    all_is_well(desk, "quorum.shop.example");
}

/// A voter was off for longer than its certificate is valid.
fn expired_certificate(desk: &mut Workstation) {
    has_certificate_of(desk, "voter3", Env::system().clock.unix_ms() - 10 * DAY_MS);
    desk.fixture.core.cluster.child("voter3").await_line("cinnabar pki renew", NODE_MAX);
    desk.run("Expired certificate", 0);
    follows(desk, "voter3", "expiry");
}

/// An edge node was off for more than 37 days: it serves its visitors, and is enrolled again while it runs.
fn expired_machine(desk: &mut Workstation) {
    let (ca, env) = (authority_of(desk), Env::system());
    let identity = Identity { cluster: ca.cluster().clone(), role: Role::Edge, name: "fra-1".parse().unwrap() };
    let [certificate, key] = ["tls.crt", "tls.key"].map(|file| desk.place("data/fra-1").join(file));
    let sealing = Sealing::load(&desk.fixture.sealing_key("fra")).unwrap();
    let key = sealing.open(TLS_PURPOSE, ca.cluster(), &fs::read(key).unwrap()).unwrap();
    let request = NewKey::request_again(std::str::from_utf8(key.expose()).unwrap()).unwrap();
    let request = CertificateRequest::from_bytes(&request).unwrap();
    let ended = Validity::days(7, env.clock.unix_ms() - 40 * DAY_MS);
    desk.fixture.edge_mut("fra").stop_node();
    fs::write(&certificate, ca.issue_for(&request, &identity, &[], ended, &*env.rng).unwrap()).unwrap();
    desk.fixture.edge_mut("fra").launch_node();
    let visit = || desk.fixture.visitor().visit(HOST, desk.fixture.edge("fra").visitors).ok();
    let visit = eventually(READY_MAX, "a machine with an expired certificate serves its visitors", visit);
    assert_eq!(visit.center(), "fra");
    desk.run("Expired certificate", 1);
    all_is_well(desk, "machine.shop.example");
}

/// A voter's certificate was issued by a machine whose clock was ahead.
fn wrong_clock(desk: &mut Workstation) {
    has_certificate_of(desk, "voter2", Env::system().clock.unix_ms() + 2 * DAY_MS);
    (0..2).for_each(|number| drop(desk.run("Wrong clock", number)));
    follows(desk, "voter2", "clock");
}

/// The cluster's CA.
fn authority_of(desk: &Workstation) -> CertificateAuthority {
    CertificateAuthority::load(&desk.place("ca/ca.pem"), &desk.place("ca/ca.key")).unwrap()
}

/// Restarts a voter with a certificate that was issued at this time, in milliseconds since 1970, and is valid for seven
/// days.
fn has_certificate_of(desk: &mut Workstation, voter: &str, issued_ms: u64) {
    let ca = authority_of(desk);
    let identity = Identity { cluster: ca.cluster().clone(), role: Role::Voter, name: voter.parse().unwrap() };
    let address = San::Ip(desk.fixture.core.cluster.node(voter).advertise.ip());
    let issued = ca.issue(&identity, &[address], Validity::days(7, issued_ms), &*Env::system().rng).unwrap();
    let [certificate, key] = ["pem", "key"].map(|ending| desk.place("certs").join(voter).with_extension(ending));
    assert_eq!(desk.fixture.core.cluster.stop(voter), Some(0));
    issued.write(&certificate, &key, true).unwrap();
    desk.fixture.core.cluster.launch(voter);
}

/// Checks that a voter receives new writes.
fn follows(desk: &Workstation, voter: &str, zone: &str) {
    let fixture = &desk.fixture.core;
    let domain = format!("{zone}.example");
    eventually(READY_MAX, "a zone is added", || fixture.operate(&["zone", "add", zone, "--domain", &domain]).ok());
    let has = || fixture.cluster.get_local(voter, &format!("zone/{zone}")).ok().map(drop);
    eventually(NODE_MAX, &format!("{voter} follows again"), has);
}

fn lost_authority(desk: &mut Workstation) {
    desk.fixture.core.kill_9();
    fs::remove_dir_all(desk.place("authority")).unwrap();
    for file in ["authority.toml", "issuer.toml", "inventory.toml", "schema.toml"] {
        fs::remove_file(desk.place(file)).unwrap();
    }
    (0..2).for_each(|number| drop(desk.run("Lost authority", number)));
    all_is_well(desk, "authority.shop.example");
}

fn revoked_machine(desk: &mut Workstation) {
    let output = desk.run("Revoked machine", 0);
    let id = output.lines().find(|line| line.contains(&format!(" {HOST}"))).and_then(|line| line.split("shop/").nth(1));
    let id = id.and_then(|rest| rest.split(' ').next()).unwrap_or_else(|| panic!("{HOST} is not listed:\n{output}"));
    desk.name("shop ID", &format!("shop {id}"));
    // Only a few machines are left here.
    desk.name("--key-file new.key", "--key-file new.key --acknowledge few-holders");
    // The page links to these steps. New keys are safe from the switch on.
    desk.fixture.core.unseal();
    desk.fixture.core.operate(&["rotate", "start", "--because-of", "fra-1"]).unwrap();
    eventually(READY_MAX, "the new generation is in use", || {
        (desk.fixture.core.operate(&["rotate", "status"]).ok()?["generation"] == 2).then_some(())
    });
    let refused = eventually(READY_MAX, "the revoked machine serves nobody", || {
        desk.fixture.visitor().visit(HOST, desk.fixture.edge("fra").visitors).err()
    });
    assert!(refused.contains("alert"), "{refused}");
    let (certificate, key) = desk.fixture.certificate("new", &[HOST], false);
    fs::copy(certificate, desk.place("new.pem")).unwrap();
    fs::copy(key, desk.place("new.key")).unwrap();
    (1..4).for_each(|number| drop(desk.run("Revoked machine", number)));
    eventually(READY_MAX, "the machine signs again, under another id", || {
        let visit = desk.fixture.visitor().visit(HOST, desk.fixture.edge("fra").visitors).ok()?;
        (visit.signed_by == "fra/fra-2").then_some(())
    });
}
