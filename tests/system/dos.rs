//! A DoS test: honest users use a whole system while one attacker after the other tries to stop them.
//!
//! Flow: [`DosTest::begin`] starts the system and its [`honest`] users; [`DosTest::resist`] measures a quiet period,
//! runs one of the [`attacks`], and compares. `make test` checks successes, memory and recovery, but no times;
//! `make siege` also checks how much slower the honest users became. `DOS_SECONDS=SECONDS` selects the long form,
//! `ATTACK=TEXT` runs only the attacks whose names contain the text.
//!
//! Invariant: every attack has limits for its time, connections and descriptors, and reaches only 127.0.0.0/8.

mod attacks;
mod flood;
mod honest;

use std::env;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use attacks::{ATTACKS, Attack};
use honest::{Honest, KINDS, Kind};
use serde_json::{Value as Json, json};

use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::Deadline;
use cinnabar_harness::disk::Disk;
use cinnabar_harness::edge::{EdgeFixture, LONG_TIMEOUTS};
use cinnabar_harness::machine::Watched;
use cinnabar_harness::ports::{Directory, free_address};
use cinnabar_harness::process::skipped;
use cinnabar_harness::report::{hundredths, table};
use cinnabar_harness::scale::scale;

/// Duration of an attack, and of a quiet period, in `make test`, in seconds.
const SHORT: u64 = 2;
/// Data centers: one that holds the keys, one that must request signatures; and two more in the long form.
const SITES: [&str; 4] = ["fra", "cdg", "ams", "iad"];
/// Maximum time until every user is served again.
const RECOVERY_MAX: Duration = Duration::from_secs(90);
/// Maximum growth of all processes' memory together during one attack.
const GROWTH_MIB_MAX: f64 = 512.0;
/// The duration of a short attack is doubled, up to this limit, until every honest user was served during the attack.
const LASTS_MAX: Duration = Duration::from_secs(64);
/// Limit for this process's open descriptors at the height of an attack.
const DESCRIPTORS: usize = 6_000;
/// Maximum ratio of the 99th percentiles with and without an attack that costs the attacker nothing.
const RATIO_MAX: f64 = 1.5;
/// Minimum number of actions for a 99th percentile. With fewer it is the slowest action, which is chance, so the median
/// is used.
const ACTIONS_MIN: usize = 100;
/// Maximum number of rounds of an attack while some users are slower. Other tenants of a machine can make users slower,
/// too, but not in each round.
const ROUNDS_MAX: usize = 3;
/// Smaller differences are noise of the machine.
const NOISE_MS: f64 = 5.0;
/// Size of each voter's disk. A voter refuses writes below 64 MiB of free space.
const DISK: &str = "512m";

/// A system under attack.
struct DosTest {
    honest: Honest,
    fixture: EdgeFixture,
    /// Small disks of the voters; empty if nothing can be mounted.
    disks: Vec<Disk>,
    /// Address at which the first voter serves the Redis protocol.
    redis: SocketAddr,
    /// The latest quiet period.
    quiet: Option<Range<Duration>>,
    /// Duration of an attack.
    length: Duration,
    /// Are times checked?
    long: bool,
}

impl DosTest {
    fn begin() -> Self {
        cinnabar_runtime::descriptors::raise(DESCRIPTORS);
        let seconds = scale("DOS_SECONDS", 0);
        let (long, length) = (seconds > 0, Duration::from_secs(if seconds > 0 { seconds } else { SHORT }));
        let mut cluster = Cluster::prepared(3, Directory::new());
        let disks = cluster.names_of(true).iter().map(|name| Disk::mount(&cluster.node(name).data, DISK)).collect();
        let disks = disks_or_none(disks);
        let (redis, first) = (free_address(), cluster.names_of(true).remove(0));
        cluster.set_env(&first, "CINNABAR_RESP_LISTEN", &redis.to_string());
        cluster.set_env(&first, "CINNABAR_RESP_LISTEN_USER", "nobody");
        cluster.start_all();
        cluster.init();
        let fixture =
            EdgeFixture::tested(cluster, &SITES[..if long { 4 } else { 2 }], if long { "" } else { LONG_TIMEOUTS });
        let turns = if long { 3 } else { 2 } * ATTACKS.len();
        let honest = Honest::begin(&fixture, length * u32::try_from(turns).expect("there are few attacks"));
        Self { honest, fixture, disks, redis, quiet: None, length, long }
    }

    /// Process ids of the whole system.
    fn pids(&self) -> Vec<u32> {
        let cluster = &self.fixture.core.cluster;
        let voters = cluster.names_of(true).into_iter().map(|name| cluster.pid(&name));
        voters.chain([self.fixture.core.pid()]).chain(self.fixture.edges.iter().flat_map(|edge| edge.pids())).collect()
    }

    /// Repeats an attack until no kind of user was slower in all rounds; returns the last round's rows, and the
    /// problems of all rounds.
    fn resist(&mut self, attack: &Attack) -> (Vec<Json>, Vec<String>) {
        let (mut slow, mut wrong, mut rounds) = (KINDS.to_vec(), Vec::new(), 0);
        loop {
            let (rows, problems, slower) = self.compare(attack);
            wrong.extend(problems);
            slow.retain(|kind| slower.contains(kind));
            rounds += 1;
            if slow.is_empty() || rounds == ROUNDS_MAX {
                let say = |kind: &Kind| format!("{}: {}: slower in each of {rounds} rounds", attack.name, kind.name());
                wrong.extend(slow.iter().map(say));
                return (rows, wrong);
            }
        }
    }

    /// Runs one attack after a quiet period; returns a row for each kind of user, the problems, and the kinds of users
    /// that were slower.
    fn compare(&mut self, attack: &Attack) -> (Vec<Json>, Vec<String>, Vec<Kind>) {
        // `make test` uses one quiet period for all attacks. The speed of a machine changes, so the long form compares
        // times with those just before the attack.
        let quiet = match self.quiet.take().filter(|_| !self.long) {
            Some(quiet) => quiet,
            None => self.honest.now()..self.honest.wait(self.length),
        };
        self.quiet = Some(quiet.clone());
        let memory = Watched::begin(self.pids());
        let mut length = self.length;
        let (attacked, served) = loop {
            let begun = self.honest.now();
            (attack.run)(self, Deadline::after(length));
            let attacked = begun..self.honest.now();
            // A flood is complete only after its first pause.
            let served = self.honest.is_everybody_served(&(begun + flood::AGAIN..attacked.end));
            length *= 2;
            if served || self.long || !attack.free || length > LASTS_MAX {
                break (attacked, served);
            }
        };
        let (before, most) = memory.end();
        let longest =
            |kind| if self.long { self.honest.met(kind, &quiet).longest().mul_f64(RATIO_MAX) } else { RECOVERY_MAX };
        let normal = self.honest.await_normal(attacked.end, RECOVERY_MAX, longest);
        let (mut rows, mut wrong, mut slower) = (Vec::new(), Vec::new(), Vec::new());
        for kind in KINDS {
            let (then, now) = (self.honest.met(kind, &quiet), self.honest.met(kind, &attacked));
            let enough = then.times.len().min(now.times.len()) >= ACTIONS_MIN;
            let quantile = if enough { 0.99 } else { 0.5 };
            let (usual, ms) = (then.ms(quantile), now.ms(quantile));
            if attack.free && self.long && ms > (usual * RATIO_MAX).max(usual + NOISE_MS) {
                slower.push(kind);
            }
            if let Some(problem) = &now.problem {
                let (who, all) = (kind.name(), now.failed + now.times.len());
                wrong.push(format!("{}: {who}: {} of {all} failed, as by {problem}", attack.name, now.failed));
            }
            rows.push(json!({
                "attack": if rows.is_empty() { attack.name } else { "" }, "who": kind.name(),
                "served": now.served, "failed": now.failed,
                "p50": now.ms(0.5), "p99": now.ms(0.99), "quiet_p50": then.ms(0.5), "quiet_p99": then.ms(0.99),
                "mib": if rows.is_empty() { format!("{before:.0} to {most:.0}") } else { String::new() },
                "normal": if rows.is_empty() { normal.map(|after| hundredths(after.as_secs_f64())).into() } else { json!("") },
            }));
        }
        if attack.free && !served {
            wrong.push(format!("{}: somebody was not served while it went on", attack.name));
        }
        if normal.is_none() {
            wrong.push(format!("{}: not everybody is served {RECOVERY_MAX:?} after its end", attack.name));
        }
        if most - before > GROWTH_MIB_MAX {
            wrong.push(format!("{}: memory grew from {before} to {most} MiB", attack.name));
        }
        (rows, wrong, slower)
    }
}

fn disks_or_none(disks: Vec<Result<Disk, String>>) -> Vec<Disk> {
    disks.into_iter().collect::<Result<_, _>>().unwrap_or_else(|why| {
        skipped(format!("a disk that fills: {why}"));
        Vec::new()
    })
}

const COLUMNS: [(&str, &str); 10] = [
    ("attack", "attack"),
    ("who", "honest"),
    ("served", "served"),
    ("failed", "failed"),
    ("p50", "p50 ms"),
    ("p99", "p99 ms"),
    ("quiet_p50", "quiet p50"),
    ("quiet_p99", "quiet p99"),
    ("mib", "MiB"),
    ("normal", "normal after s"),
];

#[test]
fn no_attacker_stops_honest_clients() {
    let mut dos = DosTest::begin();
    let wanted = env::var("ATTACK").unwrap_or_default();
    let (mut rows, mut wrong) = (Vec::new(), Vec::new());
    for attack in ATTACKS.iter().filter(|attack| attack.name.contains(&wanted)) {
        let (met, problems) = dos.resist(attack);
        eprint!("{}", table(attack.name, &met, &COLUMNS[1..]));
        rows.extend(met);
        wrong.extend(problems);
    }
    eprint!("{}", table("Honest users under attack", &rows, &COLUMNS));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
