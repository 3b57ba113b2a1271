//! Attacks: a store with forged records, a revoked machine, a stolen directory, a user without the right to sign.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cinnabar_edge::identity::{KeyFile, Sealing};
use cinnabar_runtime::Env;
use cinnabar_runtime::pki::{CertificateAuthority, Validity};

use super::fixture::{Edge, EdgeFixture, READY_MAX, ZONE};
use super::visits::POLICY;
use cinnabar_harness::cluster::{CLUSTER, Credentials};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::{BINARY, run, skipped};

/// A name that no attack changes.
pub const SOUND: &str = "sound.shop.example";
/// Names whose records are replayed, deleted, moved.
const REPLAYED: &str = "replayed.shop.example";
const DROPPED: &str = "dropped.shop.example";
const MOVED: &str = "moved.shop.example";
/// A name that the authority deleted, whose tombstone is removed from the store.
const ENDED: &str = "ended.shop.example";
/// Metric that counts refused records.
const REJECTED: &str = "cinnabar_record_rejected_total";
/// Metrics that count certificate files that were loaded, and that were refused.
const LOADED: &str = "cinnabar_tls_reloads_total{result=\"loaded\"}";
const REFUSED: &str = "cinnabar_tls_reloads_total{result=\"refused\"}";
/// User id of `nobody`.
const OTHER_USER: &str = "65534";
/// Exit code of a process whose configuration is wrong.
const CONFIGURATION: i32 = 64;

/// An attacker who controls a voter: writes and deletes records without the authority's signature.
pub struct Forger {
    us: Credentials,
    at: String,
    file: PathBuf,
}

impl Forger {
    /// An attacker with this name, who writes at these voters.
    pub fn new(fixture: &EdgeFixture, name: &str, at: &[SocketAddr]) -> Self {
        let us = fixture.core.cluster.credentials("authority", name);
        let at: Vec<String> = at.iter().map(ToString::to_string).collect();
        Self { us, at: at.join(","), file: fixture.core.directory.join("forged") }
    }

    fn write(&self, args: &[&str], record: Option<&[u8]>) {
        fs::write(&self.file, record.unwrap_or_default()).unwrap();
        let mut command = Command::new(BINARY);
        command.arg("kv").args(args).args(["--server", &self.at, "--ca"]).arg(&self.us.ca);
        command.arg("--cert").arg(&self.us.cert).arg("--key").arg(&self.us.key);
        let output = command.stdin(File::open(&self.file).unwrap()).stderr(Stdio::piped()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Writes a record unchanged.
    pub fn put(&self, key: &str, record: &[u8]) {
        self.write(&["put", key, "-"], Some(record));
    }

    fn delete(&self, key: &str) {
        self.write(&["del", key], None);
    }
}

fn fails_closed(fixture: &EdgeFixture, host: &str) {
    for edge in &fixture.edges {
        let refused = eventually(READY_MAX, &format!("{} refuses {host}", edge.id), || {
            fixture.visitor().visit(host, edge.visitors).err()
        });
        assert!(refused.contains("alert"), "{host} at {}: {refused}", edge.id);
        fixture.visitor().visit(SOUND, edge.visitors).unwrap();
    }
}

/// Replayed, deleted and moved records: their names are no longer served, the others are, and a restart does not change
/// this. When the authority returns, it repairs what it can.
pub fn on_records(fixture: &mut EdgeFixture) {
    let names = [SOUND, REPLAYED, DROPPED, MOVED, ENDED];
    let ids = names.map(|name| fixture.upload(name, &[name], false, POLICY));
    names.iter().for_each(|name| fixture.await_served(name));
    let key = |n: usize| format!("cert/{ZONE}/{}", ids[n]);
    let record = |key: &str| fixture.core.record(key).unwrap_or_else(|| panic!("{key} is not in the store"));
    let (old, ended) = (record(&key(1)), [key(4), format!("sni/{ENDED}")]);
    let live = ended.clone().map(|key| record(&key));
    let sound = record(&format!("sni/{SOUND}"));
    let (certificate, private) = fixture.certificate("second", &[REPLAYED], false);
    let replace = ["cert", "replace", ZONE, &ids[1], "--certificate", &certificate, "--key-file", &private];
    fixture.customer(&[&replace[..], &["--acknowledge", "few-holders"]].concat()).unwrap();
    fixture.customer(&["cert", "rm", ZONE, &ids[4]]).unwrap();
    fails_closed(fixture, ENDED);
    let counts = || fixture.edges.iter().map(|edge| edge.metric(REJECTED)).collect::<Vec<_>>();
    let before = counts();

    // The authority would write deleted records again at some point.
    fixture.core.pause();
    let forger = Forger::new(fixture, "mallory", &fixture.core.cluster.voter_addresses());
    forger.put(&key(1), &old);
    forger.delete(&format!("sni/{DROPPED}"));
    forger.put(&format!("sni/{MOVED}"), &sound);
    ended.iter().for_each(|key| forger.delete(key));
    for (key, record) in ended.iter().zip(&live) {
        forger.put(key, record);
    }
    let attacked = [REPLAYED, DROPPED, MOVED, ENDED];
    attacked.iter().for_each(|name| fails_closed(fixture, name));
    for ((edge, before), now) in fixture.edges.iter().zip(&before).zip(counts()) {
        assert!(now >= before + 4.0, "{}: {before} records refused before, {now} after", edge.id);
        assert!(edge.status().records_refused >= 4, "{}: {:?}", edge.id, edge.status().alarms);
    }
    for edge in &mut fixture.edges {
        edge.kill_9();
        edge.launch();
    }
    fixture.edges.iter().for_each(Edge::await_ready);
    fixture.await_served(SOUND);
    attacked.iter().for_each(|name| fails_closed(fixture, name));
    fixture.core.resume();
    // The records of these names are all that was lost.
    [DROPPED, MOVED].iter().for_each(|name| fixture.await_served(name));
}

/// Checks that a process of another user gets no signature.
pub fn by_another_user(fixture: &EdgeFixture) {
    let edge = fixture.edge("fra");
    let message = fixture.core.directory.join("message");
    fs::write(&message, "message").unwrap();
    for path in [fixture.core.directory.path(), &edge.dir] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o711)).unwrap();
    }
    fs::set_permissions(&message, fs::Permissions::from_mode(0o644)).unwrap();
    let sign = |command: &mut Command| {
        command.args(["sign", SOUND, "--scheme", "ecdsa_secp256r1_sha256", "--in"]).arg(&message);
        run(command.arg("--edge-socket").arg(edge.socket()), READY_MAX)
    };
    sign(&mut Command::new(BINARY)).unwrap();
    let mut other = Command::new("setpriv");
    other.args(["--reuid", OTHER_USER, "--regid", OTHER_USER, "--clear-groups"]).arg(BINARY);
    let reaches = Command::new("setpriv")
        .args(["--reuid", OTHER_USER, "--regid", OTHER_USER, "--clear-groups"])
        .arg(BINARY)
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success());
    if !reaches {
        skipped("no command can be run as another user here");
        return;
    }
    let refused = sign(&mut other).unwrap_err();
    assert_eq!(refused.code, Some(4), "{refused:?}");
    assert!(refused.stderr.contains(&format!("user {OTHER_USER}")), "{refused:?}");
}

/// An authority with this cluster's name is added next to the real one in the file of a running node; the node does not
/// trust it.
pub fn by_an_authority_of_the_same_name(fixture: &EdgeFixture) {
    let edge = fixture.edge("fra");
    let file = edge.dir.join("ca.pem");
    let ours = fs::read_to_string(&file).unwrap();
    let validity = Validity::days(1, Env::system().clock.unix_ms());
    let theirs = CertificateAuthority::create(&CLUSTER.parse().unwrap(), validity, &*Env::system().rng).unwrap();
    let (loaded, refused) = (edge.metric(LOADED), edge.metric(REFUSED));
    fs::write(&file, format!("{ours}{}", theirs.certificate_pem())).unwrap();
    eventually(READY_MAX, "the file is refused", || (edge.metric(REFUSED) > refused).then_some(()));
    assert_eq!(edge.metric(LOADED), loaded);
    fs::write(&file, ours).unwrap();
}

/// A machine that must request signatures is revoked: no machine signs for it any more, it resumes no session, and its
/// log and its readiness report the reason.
pub fn by_a_revoked_machine(fixture: &EdgeFixture) {
    let edge = fixture.edge("cdg");
    let message = fixture.core.directory.join("message");
    let sign = ["sign", SOUND, "--scheme", "ecdsa_secp256r1_sha256", "--in", message.to_str().unwrap()];
    edge.ask(&sign).unwrap();
    let visitor = fixture.visitor();
    visitor.visit(SOUND, edge.visitors).unwrap();
    assert!(visitor.visit(SOUND, edge.visitors).unwrap().is_resumed());
    fixture.core.operate(&["machine", "revoke", "cdg-1", "--reason", "left the network"]).unwrap();
    // Its peers may refuse it before it knows why.
    let reason = "not_permitted: this machine is revoked";
    eventually(READY_MAX, "cdg is refused", || edge.ask(&sign).err().filter(|failed| failed.stderr.contains(reason)));
    assert!(fixture.visitor().visit(SOUND, edge.visitors).unwrap_err().contains("alert"));
    let printed = "this machine is revoked: it signs nothing any more";
    eventually(READY_MAX, "its log says that it is revoked", || edge.log().contains(printed).then_some(()));
    let processes = ["edge node", "terminator"].into_iter().zip([Edge::readiness, Edge::terminator_readiness]);
    for (process, readiness) in processes {
        let what = format!("the {process} says that it is not ready");
        let said = eventually(READY_MAX, &what, || readiness(edge).filter(|said| said.status == 503));
        assert!(said.body.contains("this machine is revoked"), "{}", said.body);
    }
    let refused = visitor.visit(SOUND, edge.visitors).unwrap_err();
    assert!(refused.contains("alert"), "a session is resumed: {refused}");
    fixture.visitor().visit(SOUND, fixture.edge("fra").visitors).unwrap();
}

/// Copies a directory's files and directories.
pub fn copied(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().flatten() {
        let (path, copy) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            copied(&path, &copy);
        } else if path.is_file() {
            fs::copy(&path, &copy).unwrap();
        }
    }
}

/// A directory without the sealing key: no node starts from it, and no other key opens its files.
pub fn on_a_stolen_directory(fixture: &mut EdgeFixture) {
    fixture.edge_mut("ams").kill_9();
    let (edge, stolen) = (fixture.edge("ams"), fixture.core.directory.join("stolen"));
    copied(&edge.dir, &stolen);
    let own = fixture.sealing_key("ams");
    let (here, there) = (edge.dir.display().to_string(), stolen.display().to_string());
    let missing = fixture.core.directory.join("not-there.sealing").display().to_string();
    let config = fs::read_to_string(edge.dir.join("edge.toml")).unwrap();
    let config = config.replace(&own.display().to_string(), &missing).replace(&here, &there);
    fs::write(stolen.join("edge.toml"), config).unwrap();
    let mut start = Command::new(BINARY);
    let refused = run(start.args(["edge", "--config"]).arg(stolen.join("edge.toml")), READY_MAX).unwrap_err();
    assert_eq!(refused.code, Some(CONFIGURATION), "{refused:?}");
    assert!(refused.stderr.contains(&missing), "{refused:?}");

    let cluster = edge.verifier().cluster().clone();
    let open = |sealing: Sealing| KeyFile::new(&stolen.join("data"), sealing, Env::system().rng).load(&cluster);
    assert_eq!(open(Sealing::load(&own).unwrap()).unwrap().len(), 1, "the machine's own key opens it");
    let refused = open(Sealing::load(&fixture.sealing_key("fra")).unwrap()).unwrap_err().to_string();
    assert!(refused.contains("does not open with this sealing key"), "{refused}");
    assert!(open(Sealing::Plain).is_err(), "it does not lie in clear");
}
