//! A history that the authority never signed, sent to a machine that knows no other history.
//!
//! An attacker with a voter's key can do this: he restores an old backup as a separate store, which accepts every
//! certificate of the cluster, and continues from there without a record that he wants to hide, here a revocation.
//! Every record in this store is from the authority, even its newest head; only the head covers another history.

use std::fs;
use std::path::{Path, PathBuf};

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::Head;

use super::attacks::{Forger, SOUND, copied};
use super::fixture::{Edge, EdgeFixture, READY_MAX};
use super::visits::POLICY;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::http::Answer;

/// The machine's data center: the policy lets it hold the key of [`SOUND`].
const FRESH: &str = "mad";
/// The forged store's only voter.
const FORK: &str = "fork";
/// Line of the readiness report while no head covers the copy.
const NOT_COVERED: &str = "[-]records no signed head covers the copy yet: nothing is used";
/// Line of the readiness report after a head contradicts the copy.
const FORKED: &str = "[-]records the authority signed another history than this copy of the store has: nothing is used";

/// Creates a backup of the current store.
pub fn backup(fixture: &EdgeFixture) -> PathBuf {
    let path = fixture.core.directory.join("old.backup");
    fixture.core.cluster.operate("voter1", ["kv", "backup", "--out", path.to_str().unwrap()]).unwrap();
    path
}

fn applied(fixture: &EdgeFixture, node: &str) -> u64 {
    fixture.core.cluster.status(node).unwrap()["applied_index"].as_u64().unwrap()
}

/// The authority's newest head in the store, once it is past an index.
fn head_past(fixture: &EdgeFixture, index: u64) -> (Vec<u8>, u64) {
    let verifier = fixture.edge("fra").verifier();
    eventually(READY_MAX, &format!("a head past entry {index}"), || {
        let record = fixture.core.record("head")?;
        let head = verifier.read::<Head>(&RecordKey::Head.to_bytes(), &record).unwrap().live()?;
        (head.index > index).then(|| (record, head.index))
    })
}

/// Waits until readiness reports this line, over a copy that has at least this entry; nothing may be served then, and
/// this state must last.
fn uses_nothing(fixture: &EdgeFixture, edge: &Edge, index: u64, why: &str) {
    let refuses = || {
        let Answer { status, body } = edge.readiness()?;
        let applied = |line: &str| line.strip_prefix("[+]store ok: at entry ")?.parse::<u64>().ok();
        let copied = body.lines().filter_map(applied).any(|at| at >= index);
        // The whole line is compared: right after the copy arrived, the machine also reports that it is cut off.
        (status == 503 && copied && body.lines().any(|line| line == why)).then_some(())
    };
    eventually(READY_MAX, &format!("{}: {why}", edge.id), refuses);
    let refused = fixture.visitor().visit(SOUND, edge.visitors).unwrap_err();
    assert!(refused.contains("alert"), "{refused}");
    assert_eq!(edge.terminator_readiness().unwrap().status, 503, "nobody gives the terminator certificates");
    assert!(refuses().is_some(), "{:?}", edge.readiness());
}

/// A machine with an empty directory follows the fork: it has all records of the fork, and uses none.
pub fn to_a_fresh_edge(fixture: &mut EdgeFixture, old: &Path) {
    let voters = fixture.core.cluster.voter_addresses();
    fixture.core.cluster.add_restored(FORK, old);
    eventually(READY_MAX, "the fork has a leader", || fixture.core.cluster.leads(FORK).then_some(()));
    // Changes that the fork does not contain: the revocation, and these uploads.
    for host in ["later.shop.example", "latest.shop.example"] {
        fixture.upload(host, &[host], false, POLICY);
    }
    let (head, covers) = head_past(fixture, applied(fixture, "voter1") - 1);
    let at = fixture.core.cluster.node(FORK).advertise;
    Forger::new(fixture, "trudy", &[at]).put("head", &head);
    assert!(covers > applied(fixture, FORK), "the fork is still shorter than what the head is over");

    fixture.join(FRESH, &[at]);
    let edge = fixture.edge(FRESH);
    let (data, as_enrolled) = (edge.dir.join("data"), fixture.core.directory.join("as-enrolled"));
    copied(&data, &as_enrolled);
    fixture.edge_mut(FRESH).launch();
    uses_nothing(fixture, fixture.edge(FRESH), applied(fixture, FORK), NOT_COVERED);

    // The fork grows past the index of the head, so that its log can be compared with the head.
    while applied(fixture, FORK) <= covers {
        fixture.core.cluster.operate(FORK, ["kv", "put", "operator/more", "x"]).unwrap();
    }
    uses_nothing(fixture, fixture.edge(FRESH), covers, FORKED);

    // Only the history was at fault: the same machine works with the authority's own history.
    fixture.edge_mut(FRESH).kill_9();
    fs::remove_dir_all(&data).unwrap();
    copied(&as_enrolled, &data);
    let config = fixture.edge(FRESH).dir.join("edge.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace(&at.to_string(), &voters[0].to_string())).unwrap();
    fixture.edge_mut(FRESH).launch();
    fixture.edge(FRESH).await_ready();
    eventually(READY_MAX, "it signs itself", || {
        let visit = fixture.visitor().visit(SOUND, fixture.edge(FRESH).visitors).ok()?;
        (visit.center() == FRESH).then_some(())
    });
}
