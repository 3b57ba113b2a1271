//! Broken networks: an isolated leader, a link that works in only one direction, two halves, a follower that
//! disconnects repeatedly, all voters isolated; and a paused leader, which looks the same from outside.
//!
//! Uses network namespaces, with packets dropped by the kernel, if this machine allows it, and proxies otherwise.
//! `ROUNDS` sets the number of times for each fault; `WIRING=mesh` selects the proxies.

use std::env;
use std::thread;
use std::time::Duration;

use crate::run::{Run, tree};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::load::Mix;
use cinnabar_harness::netns::Net;
use cinnabar_harness::process::skipped;
use cinnabar_harness::random::Random;
use cinnabar_harness::scale::{scale, seed};

/// Shortest duration of a fault: longer than the election timeout, and than the short timeouts of clients.
const BREAK_MS_MIN: u64 = 2_500;
/// Random addition to it, for a second election, if there are several rounds.
const BREAK_MS_SPREAD: usize = 2_000;
/// Time for which a repeatedly disconnected follower stays connected or disconnected.
const FLAP: Duration = Duration::from_millis(350);
/// Number of disconnections in one fault.
const FLAPS: usize = 5;
/// Number of answered writes while a majority is connected, and after each repair.
const WRITES_DURING: u64 = 20;

/// A fault of the network between the leader and the two followers.
#[derive(Debug, Clone, Copy)]
enum Break {
    /// The leader is cut off, together with the nodes that follow only the leader.
    LeaderAlone,
    /// The leader receives nothing, but the others receive its messages.
    LeaderDeaf,
    /// The others receive nothing from the leader, but the leader receives their messages.
    LeaderMute,
    /// One follower receives nothing from the others.
    FollowerDeaf,
    /// The leader and the relay on one side, the two followers and the leaf on the other.
    Halves,
    /// A follower is cut off and reconnected, again and again.
    Flapping,
    /// The followers cannot reach each other; both can reach the leader.
    Bridge,
    /// The leader's process is paused, and does not notice it afterwards.
    LeaderPaused,
    /// Every voter is isolated.
    Nobody,
}

const BREAKS: [Break; 9] = [
    Break::LeaderAlone,
    Break::LeaderDeaf,
    Break::LeaderMute,
    Break::FollowerDeaf,
    Break::Halves,
    Break::Flapping,
    Break::Bridge,
    Break::LeaderPaused,
    Break::Nobody,
];

impl Break {
    /// Can a majority of voters reach each other during the fault, whoever leads?
    fn leaves_a_quorum(self) -> bool {
        !matches!(self, Self::Nobody)
    }

    fn make(self, cluster: &mut Cluster, leader: &str, followers: [&str; 2]) {
        let [one, other] = followers;
        match self {
            Self::LeaderAlone => cluster.isolate(leader),
            Self::LeaderDeaf => followers.iter().for_each(|name| cluster.cut_one_way(name, leader)),
            Self::LeaderMute => followers.iter().for_each(|name| cluster.cut_one_way(leader, name)),
            Self::FollowerDeaf => [leader, other].iter().for_each(|name| cluster.cut_one_way(name, one)),
            Self::Halves => cluster.partition(&[&[leader, "relay"], &[one, other, "leaf"]]),
            Self::Flapping => cluster.isolate(one),
            Self::Bridge => cluster.cut(one, other),
            Self::LeaderPaused => cluster.child(leader).pause(),
            Self::Nobody => cluster.partition(&[&[leader], &[one], &[other]]),
        }
    }
}

/// Three voters and their tree of replicas, on the best kind of network that this machine supports.
fn wired(seed: u64) -> Cluster {
    if env::var("WIRING").is_ok_and(|wiring| wiring == "mesh") {
        return Cluster::new(3, seed);
    }
    match Net::create() {
        Ok(net) => Cluster::in_namespaces(3, net),
        Err(why) => {
            skipped(format!("no network namespaces, so proxies cut the links: {why}"));
            Cluster::new(3, seed)
        }
    }
}

fn round(run: &mut Run, random: &mut Random, how: Break, spread_ms: usize) {
    let cluster = &mut run.cluster;
    let leader = cluster.await_leader(None);
    let mut followers = cluster.names_of(true);
    followers.retain(|name| *name != leader);
    followers.rotate_left(random.below(2));
    let followers = [followers[0].as_str(), followers[1].as_str()];
    eprintln!("{how:?} of {leader}");
    how.make(cluster, &leader, followers);
    if let Break::Flapping = how {
        for _ in 0..FLAPS {
            thread::sleep(FLAP);
            cluster.heal();
            thread::sleep(FLAP);
            cluster.isolate(followers[0]);
        }
    }
    thread::sleep(Duration::from_millis(BREAK_MS_MIN + random.below(spread_ms + 1) as u64));
    if how.leaves_a_quorum() {
        run.load.await_writes(WRITES_DURING);
    }
    run.cluster.heal();
    if let Break::LeaderPaused = how {
        run.cluster.child(&leader).resume();
    }
    run.load.await_writes(WRITES_DURING);
}

#[test]
fn answers_stay_consistent_under_partitions_and_nodes_converge_afterwards() {
    let (rounds, seed) = (scale("ROUNDS", 1), seed(21));
    let cluster = tree(wired(seed));
    let mut run = Run::begin(cluster, Mix::SMALL, &["voter2", "relay", "leaf"], seed);
    let mut random = Random::from_seed(seed);
    for how in (0..rounds).flat_map(|_| BREAKS) {
        round(&mut run, &mut random, how, if rounds > 1 { BREAK_MS_SPREAD } else { 0 });
    }
    let checked = run.evaluate(&format!("{} breaks of the network", rounds as usize * BREAKS.len()));
    assert!(checked.report.unknown > 0, "clients must have met the breaks");
    assert!(checked.changes > 0 && checked.entries > 0, "streams must have gone on");
}
