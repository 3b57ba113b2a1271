//! Every invariant refuses the broken record that its test gives it.

use cinnabar_authority_api::records::State;
use cinnabar_kv_api::{ChainHead, StateHash};

use super::*;
use crate::faults::namespaces::seen::{NodeRecords, table};
use crate::faults::services::ledger::Signed;
use crate::faults::services::moment::{Attack, AuditEntry, Follower, Line, Name};

fn voter(host: HostId, term: u64, leads: bool) -> NodeView {
    let id = host as u64 + 1;
    let point = Point {
        applied: LogPoint::default(),
        partitions: Default::default(),
        state_hash: StateHash::default(),
        records: 0,
        record_bytes: 0,
        store: None,
        membership: None,
    };
    NodeView {
        host,
        name: format!("v{id}"),
        life: 1,
        point: Arc::new(point),
        selection: Default::default(),
        last: LogPoint::default(),
        purged: 0,
        is_held: false,
        is_serving: true,
        kept: None,
        voter: Some(VoterSeen {
            id,
            term,
            is_leader: leads,
            leads,
            knows_leader: None,
            voters: Vec::new(),
            members: Vec::new(),
        }),
    }
}

fn at(index: u64, term: u64, payload: &'static [u8]) -> LogPoint {
    LogPoint { index, term, head: ChainHead::GENESIS.next(index, term, payload) }
}

fn applied(mut node: NodeView, applied: LogPoint) -> NodeView {
    node.last = applied;
    Arc::make_mut(&mut node.point).applied = applied;
    node
}

/// Checks moments in order; only the last one may break the invariant.
fn breaks(name: &str, moments: &[Vec<NodeView>]) {
    let mut invariant = all().into_iter().find(|invariant| invariant.name() == name).expect("it exists");
    let (last, before) = moments.split_last().expect("there is a moment");
    for seen in before {
        invariant.check(seen).unwrap();
    }
    invariant.check(last).unwrap_err();
}

#[test]
fn two_leaders_of_one_term_are_found_also_one_after_the_other() {
    breaks("one-leader", &[vec![voter(0, 3, true), voter(1, 3, false)], vec![voter(0, 3, false), voter(1, 3, true)]]);
}

#[test]
fn diverging_logs_are_found() {
    let (ours, theirs) = (applied(voter(0, 1, false), at(5, 1, b"a")), applied(voter(1, 1, false), at(5, 1, b"b")));
    breaks("log-matching", &[vec![ours.clone(), theirs.clone()]]);
    breaks("one-state", &[vec![ours], vec![theirs]]);
}

#[test]
fn two_states_after_one_log_are_found() {
    let ours = applied(voter(0, 1, false), at(5, 1, b"a"));
    let mut theirs = ours.clone();
    Arc::make_mut(&mut theirs.point).state_hash = StateHash::try_from(&[1; 32][..]).unwrap();
    breaks("one-state", &[vec![ours, theirs]]);
}

#[test]
fn a_leader_without_committed_entries_is_found() {
    let (before, after) = (applied(voter(0, 1, true), at(5, 1, b"a")), applied(voter(1, 2, true), at(4, 1, b"a")));
    breaks("acknowledged", &[vec![before], vec![after]]);
}

#[test]
fn a_forgotten_vote_is_found_after_a_restart() {
    let (before, mut after) = (voter(0, 7, false), voter(0, 6, false));
    after.life += 1;
    breaks("forward-only", &[vec![before], vec![after]]);
}

#[test]
fn a_state_that_goes_back_is_found_while_its_process_runs() {
    let (before, after) = (applied(voter(0, 1, false), at(5, 1, b"a")), applied(voter(0, 1, false), at(4, 1, b"a")));
    breaks("forward-only", &[vec![before], vec![after]]);
}

const LITTLE: ResourceUse = ResourceUse {
    change_bytes: 0,
    frame_bytes: 0,
    downstreams: 1,
    snapshots: 1,
    purgeable: 0,
    free: Some(Free { first: 40 << 20, now: 39 << 20 }),
};

fn keeping(kept: ResourceUse) -> Vec<NodeView> {
    vec![NodeView { kept: Some(kept), ..voter(0, 1, false) }]
}

#[test]
fn an_exceeded_bound_is_found() {
    for much in [
        ResourceUse { change_bytes: 1 << 20, ..LITTLE },
        ResourceUse { frame_bytes: 1 << 20, ..LITTLE },
        ResourceUse { downstreams: 100, ..LITTLE },
        ResourceUse { snapshots: 3, ..LITTLE },
        ResourceUse { free: Some(Free { first: 40 << 20, now: 20 << 20 }), ..LITTLE },
    ] {
        breaks("bounds", &[keeping(LITTLE), keeping(much)]);
    }
    let mut crowded = voter(0, 1, false);
    crowded.kept = Some(LITTLE);
    crowded.voter.as_mut().unwrap().voters = vec!["v".to_owned(); 6];
    breaks("bounds", &[vec![crowded]]);
}

#[test]
fn a_log_that_is_purged_under_a_snapshot_is_found() {
    let held = |last, purged| {
        let node = applied(voter(0, 1, false), at(last, 1, b"a"));
        vec![NodeView { purged, is_held: true, ..node }]
    };
    // In between, the node itself installs a snapshot, up to entry 20.
    breaks("held-log", &[held(5, 2), held(9, 5), held(20, 20), held(30, 20), held(31, 21)]);
}

#[test]
fn a_replica_that_keeps_its_log_for_ever_is_found() {
    let second =
        |purged| vec![NodeView { voter: None, purged, ..keeping(ResourceUse { purgeable: 9, ..LITTLE }).remove(0) }];
    let (seconds, last) = (vec![second(9); 40], vec![second(5); 20]);
    breaks("bounds", &[seconds, last].concat());
}

#[test]
fn a_lost_write_and_a_change_that_no_watcher_got_are_found() {
    use cinnabar_harness::history::{Action, Outcome, Recorder, Value};
    use cinnabar_harness::streams::WatchItem;
    let tape = Recorder::new();
    let value = Some(Value::of(b"x"));
    tape.invoke(0, "k", Action::Write { expected: None, value }).end(Outcome::Written { index: 5 });
    let watch = Watch {
        name: "a watch".to_owned(),
        prefix: String::new(),
        items: vec![WatchItem::Opened { after: 0 }, WatchItem::Progress { applied: 9 }],
    };
    let answers = Answers { history: tape.finish(), watches: vec![watch], until: 9 };
    let broken = |name: &str, answers: &Answers| {
        let mut invariant = all().into_iter().find(|invariant| invariant.name() == name).expect("it exists");
        invariant.end(answers).unwrap_err();
    };
    broken("watches", &answers);
    broken("acknowledged", &answers);
    tape.invoke(0, "k", Action::Get).end(Outcome::Read { record: None, applied: 9 });
    broken("linearizable", &Answers { history: tape.finish(), ..answers });
}

// === Namespaces ===

/// Only the second moment may break the invariant.
fn breaks_namespaces(name: &str, right: &Seen, wrong: &Seen) {
    let mut invariant = all().into_iter().find(|invariant| invariant.name() == name).expect("it exists");
    invariant.check_namespaces(right).unwrap();
    invariant.check_namespaces(wrong).unwrap_err();
}

fn serving(served: &str, committed: &str, begun: Option<&str>) -> Seen {
    let (served, committed, begun) = (table(served), table(committed), begun.map(|name| vec![name.to_owned()]));
    let node = NodeRecords { name: "v1".to_owned(), index: 5, served, committed, begun, ..NodeRecords::default() };
    Seen { nodes: vec![node], ..Seen::default() }
}

#[test]
fn a_table_outside_its_stage_half_a_table_and_a_committed_failure_are_found() {
    let right = serving("failing-2", "direct-1", Some("v1"));
    let mut half = right.clone();
    half.nodes[0].served.remove("z");
    for wrong in [half, serving("healthy-2", "direct-1", Some("v2")), serving("failing-2", "failing-2", None)] {
        breaks_namespaces("rollouts", &right, &wrong);
    }
}

#[test]
fn a_record_that_expires_early_and_a_watcher_with_another_table_are_found() {
    let mut right = serving("direct-2", "direct-2", None);
    right.nodes[0].leases.insert("l0".to_owned(), 3_000);
    right.watched.push((5, table("direct-2")));
    let gone = NodeRecords { index: 6, ..NodeRecords::default() };
    breaks_namespaces("expiry", &right, &Seen { unix_ms: 2_000, nodes: vec![gone], ..Seen::default() });
    breaks_namespaces("resumed-watches", &right, &Seen { watched: vec![(5, table("direct-1"))], ..Seen::default() });
}

// === The authority and the edge nodes ===

fn follower(life: u32, generations: &[(u32, State)]) -> Moment {
    let name = "fra-1".to_owned();
    let follower = Follower { name, life, generations: generations.iter().copied().collect(), opened: Vec::new() };
    Moment { followers: vec![follower], names: Vec::new() }
}

fn checker(name: &str) -> Box<dyn Invariant> {
    all().into_iter().find(|invariant| invariant.name() == name).expect("it exists")
}

#[test]
fn a_state_that_goes_back_and_an_older_active_generation_are_found() {
    let (before, after) = ([(1, State::Retiring), (2, State::Active)], [(1, State::Active), (2, State::Active)]);
    let older = [(1, State::Active), (2, State::Retiring)];
    for broken in [&after, &older] {
        let mut checker = checker("generations");
        checker.check_services(&follower(1, &before)).unwrap();
        checker.check_services(&follower(1, broken)).unwrap_err();
    }
    let mut checker = checker("generations");
    checker.check_services(&follower(1, &before)).unwrap();
    // A new process may start from a slightly older state.
    checker.check_services(&follower(2, &[(1, State::Active)])).unwrap();
}

#[test]
fn an_open_key_and_one_that_an_attack_opens_are_found() {
    let mut moment = follower(1, &[]);
    moment.followers[0].opened = vec![("country: FR".to_owned(), true)];
    checker("policy-keys").check_services(&moment).unwrap();
    moment.followers[0].opened[0].1 = false;
    checker("policy-keys").check_services(&moment).unwrap_err();
    let attack = |opened| Attack { machine: "fra-1".to_owned(), policy: "country: FR".to_owned(), opened };
    let closing = |opened| Closing { attacks: vec![attack(opened)], ..Closing::default() };
    checker("policy-keys").end_services(&closing(0)).unwrap();
    checker("policy-keys").end_services(&closing(1)).unwrap_err();
}

#[test]
fn a_stolen_key_that_is_not_reported_or_is_called_safe_is_found() {
    let mut closing = Closing::default();
    closing.theft.opened.insert("key".to_owned());
    checker("thief").end_services(&closing).unwrap_err();
    closing.theft.reported.insert("key".to_owned());
    checker("thief").end_services(&closing).unwrap();
    closing.theft.safe.insert("key".to_owned());
    checker("thief").end_services(&closing).unwrap_err();
}

#[test]
fn signatures_by_forbidden_signers_are_found() {
    let sound = Signed {
        asked: "fra-1".to_owned(),
        by: "fra-1".to_owned(),
        caller: Some("ams-1".to_owned()),
        is_valid: true,
        may_hold: true,
        knew_of_revocation: false,
    };
    let closing = |signed: &Signed| Closing { signed: vec![signed.clone()], ..Closing::default() };
    checker("holders").end_services(&closing(&sound)).unwrap();
    for broken in [
        Signed { is_valid: false, ..sound.clone() },
        Signed { may_hold: false, ..sound.clone() },
        Signed { knew_of_revocation: true, ..sound.clone() },
        Signed { by: "cdg-1".to_owned(), ..sound },
    ] {
        checker("holders").end_services(&closing(&broken)).unwrap_err();
    }
}

#[test]
fn an_action_without_an_audit_line_is_found() {
    let line = Line {
        actions: &["store certificate"],
        subject: Some("cert/shop/a".to_owned()),
        detail: ("key", "abcd".to_owned()),
    };
    let logged = |action: &str, subject: &str, detail: (&str, &str)| AuditEntry {
        action: action.to_owned(),
        subject: subject.to_owned(),
        details: [(detail.0.to_owned(), detail.1.to_owned())].into(),
    };
    let closing = |logged| Closing { actions: vec![logged], lines: vec![line.clone()], ..Closing::default() };
    let mut checker = checker("audited");
    checker.end_services(&closing(logged("store certificate", "cert/shop/a", ("key", "abcd")))).unwrap();
    checker.end_services(&closing(logged("replace missing records", "2", ("records", "x cert/shop/a")))).unwrap();
    checker.end_services(&closing(logged("store certificate", "cert/shop/a", ("key", "ef")))).unwrap_err();
    checker.end_services(&closing(logged("store certificate", "cert/shop/b", ("key", "abcd")))).unwrap_err();
    checker.end_services(&closing(logged("delete certificate", "cert/shop/a", ("key", "abcd")))).unwrap_err();
}

#[test]
fn a_lost_certificate_and_a_name_without_it_are_found() {
    let name = Name { hostname: "n1".to_owned(), listed: vec!["a".to_owned()], wanted: vec!["a".to_owned()] };
    let moment = |name| Moment { followers: Vec::new(), names: vec![name] };
    checker("certificates").check_services(&moment(name.clone())).unwrap();
    let wanted = vec!["a".to_owned(), "b".to_owned()];
    checker("certificates").check_services(&moment(Name { wanted, ..name })).unwrap_err();
    let closing = Closing { lost: vec!["cert/shop/a is not there".to_owned()], ..Closing::default() };
    checker("certificates").end_services(&closing).unwrap_err();
}
