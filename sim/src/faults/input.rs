//! The steps that a seed determines: the shape of a system, and a list of requests and faults with their times.
//!
//! A run repeats from its [`Input`] alone. Each kind of fault is in about half of all histories, so that some of them
//! show what only a few kinds together do (Groce and others, "Swarm Testing", ISSTA 2012).

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use cinnabar_harness::random::Random;
use cinnabar_kv::limits::{DISK_RESERVE_BYTES, SNAPSHOT_RESERVE_BYTES};
use serde::{Deserialize, Serialize};

use super::network::HostId;
use super::services::steps;

/// Time in which requests are sent and faults begin.
pub const ACTIVE_MS: u64 = 40_000;
/// Name of the namespace with long values, and of its service.
pub const BLOBS: &str = "blobs";
/// Quiet time at its beginning.
const QUIET_MS: u64 = 1_000;
/// Mean time between two requests of all clients together.
const REQUEST_INTERVAL_MS: u64 = 70;
/// Bounds of the number of faults. A few of them change nothing when their time comes.
const FAULTS: (usize, usize) = (22, 34);
/// Time between the end of a full disk and the end of all faults: a node that was refused a snapshot for lack of room
/// asks again after 10 s, and must be healthy 10 s after the last fault.
const ROOM_BEFORE_END_MS: u64 = 5_000;
/// Free bytes of a disk that fills up: none, few, and a little more than each limit below which a node refuses
/// something.
const FREE_BYTES: [u64; 6] = [
    0,
    10_000,
    1 << 20,
    DISK_RESERVE_BYTES / 2 + 200_000,
    DISK_RESERVE_BYTES + 200_000,
    SNAPSHOT_RESERVE_BYTES + 200_000,
];

/// The shape of a system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// Voters that begin the cluster.
    pub voters: usize,
    /// Unassigned voters that may join the cluster.
    pub spares: usize,
    /// Replicas that follow voters and feed others.
    pub relays: usize,
    /// Replicas that follow relays, and voters when those fail.
    pub copies: usize,
    /// Relays that lie: copies prefer them as upstreams.
    pub liars: usize,
    /// Clients of the store.
    pub clients: usize,
    /// Keys that the clients use.
    pub keys: usize,
    /// Bounds of a segment's latency, in milliseconds.
    pub latency_ms: (u64, u64),
    /// Bytes of log that nodes keep: few, so that some need snapshots.
    pub keep_bytes: u64,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// Number of edge nodes; if there are any, there is an authority, too.
    #[serde(default)]
    pub edges: usize,
    /// Services publish tables, renew records and watch, in two namespaces.
    #[serde(default)]
    pub namespaces: bool,
    /// The relays register, each in another tier, and nodes find them. Otherwise all upstreams are pinned.
    #[serde(default)]
    pub discovery: bool,
    /// The first copy has the namespace [`BLOBS`] in cache mode.
    #[serde(default)]
    pub cache: bool,
}

/// Name of the namespace with the published tables, and of its service.
pub const TABLES: &str = "tables";

impl Config {
    /// Does this node keep only the namespace [`TABLES`]? The last copy does, unless it is the only one.
    pub fn is_partial(&self, host: HostId) -> bool {
        self.namespaces && self.copies > 1 && host + 1 == self.nodes()
    }

    /// Number of hosts with a copy of the store. After them come the lying relays, the clients' host, the authority,
    /// and the edge nodes.
    pub fn nodes(&self) -> usize {
        self.all_voters() + self.relays + self.copies
    }

    /// Number of voters, including those that may join later.
    pub fn all_voters(&self) -> usize {
        self.voters + self.spares
    }

    /// The same system with a copy in cache mode, below a relay that lies.
    pub fn with_cache(self) -> Self {
        Self { namespaces: true, cache: true, copies: self.copies.max(1), liars: 1, ..self }
    }

    /// The host of the copy in cache mode, if there is one.
    pub fn cache_host(&self) -> Option<HostId> {
        (self.cache && self.copies > 0).then(|| self.all_voters() + self.relays)
    }

    /// The host of the clients.
    pub fn clients_host(&self) -> HostId {
        self.nodes() + self.liars
    }

    /// The hosts of the two authorities, if there are edge nodes.
    pub fn authorities(&self) -> std::ops::Range<HostId> {
        self.clients_host() + 1..self.clients_host() + 3
    }

    /// The hosts of the authorities and the edge nodes.
    pub fn services(&self) -> std::ops::Range<HostId> {
        self.authorities().start..self.authorities().end + self.edges
    }

    /// Names of all hosts, in their order.
    pub fn names(&self) -> Vec<String> {
        let named = |letter: &'static str, count: usize| (1..=count).map(move |n| format!("{letter}{n}"));
        let nodes = named("v", self.all_voters()).chain(named("r", self.relays)).chain(named("c", self.copies));
        let authority = named("a", if self.edges > 0 { self.authorities().len() } else { 0 });
        let store = nodes.chain(named("liar", self.liars)).chain(["clients".to_owned()]);
        store.chain(authority).chain(named("e", self.edges)).collect()
    }
}

/// A client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Question {
    /// Writes a new value.
    Put,
    /// Writes a new value if the key is as this client last saw it.
    Swap,
    /// Removes the key.
    Delete,
    /// Removes the key if it is as this client last saw it.
    DeleteSeen,
    /// Reads the key; the answer shows every write that was answered before.
    Get,
    /// Reads the key from the copy of a host.
    GetFrom(HostId),
}

/// One step of a history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// A client sends a request, after the answer to the one before.
    Ask { client: usize, key: usize, question: Question },
    /// These hosts cannot reach the others, and the others cannot reach them.
    Halves { left: Vec<HostId>, ms: u64 },
    /// Each voter reaches only its two neighbours: every majority has another middle.
    Ring { ms: u64 },
    /// Nothing that one host sends reaches the other.
    OneWay { from: HostId, to: HostId, ms: u64 },
    /// Some segments of 1,000 are lost, between all hosts.
    Loss { per_mille: usize, ms: u64 },
    /// Everything that a host sends takes longer.
    Delay { host: HostId, extra_ms: u64, ms: u64 },
    /// A host's process is killed and started again.
    Kill { host: HostId, ms: u64 },
    /// A host's power is cut.
    PowerCut { host: HostId, ms: u64 },
    /// The power of all hosts is cut at once.
    Blackout { ms: u64 },
    /// A host's process is paused, and later continues from the same point.
    Stop { host: HostId, ms: u64 },
    /// A disk has only this many free bytes, and fills up.
    FullDisk { host: HostId, bytes: u64, ms: u64 },
    /// The next sync of a disk fails.
    FailedSync { host: HostId },
    /// A disk is slow.
    SlowDisk { host: HostId, pause_ms: u64, ms: u64 },
    /// A wall clock is wrong.
    Clock { host: HostId, by_ms: i64, ms: u64 },
    /// This host, or the next one that is no voter, becomes a voter; with an empty disk if it was one before.
    AddVoter { host: HostId },
    /// This voter, or the next one, leaves the cluster.
    RemoveVoter { host: HostId },
    /// Leadership moves to another voter.
    Transfer,
    /// A replica loses its disk.
    Wipe { host: HostId },
    /// A step that concerns the authority and the edge nodes.
    Service(steps::Action),
}

impl Action {
    /// Is the step a fault, and not a request?
    pub fn is_fault(&self) -> bool {
        match self {
            Self::Ask { .. } => false,
            Self::Service(action) => action.is_fault(),
            _ => true,
        }
    }

    /// Name of the kind of step, without its arguments.
    pub fn kind(&self) -> String {
        let text = if let Self::Service(action) = self { format!("{action:?}") } else { format!("{self:?}") };
        text.split([' ', '(']).next().unwrap_or_default().to_owned()
    }
}

/// A step with its time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Milliseconds after the cluster was ready.
    pub at_ms: u64,
    /// The step.
    pub action: Action,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:6.3} s  {:?}", Duration::from_millis(self.at_ms).as_secs_f64(), self.action)
    }
}

/// The full description of one history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    /// Determines everything that is not listed: latencies, order, random bytes.
    pub seed: u64,
    /// The system.
    pub config: Config,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

/// Kinds of faults, each with its weight among those of a history.
const KINDS: [(Kind, usize); 17] = [
    (Kind::Halves, 4),
    (Kind::Ring, 1),
    (Kind::OneWay, 3),
    (Kind::Loss, 2),
    (Kind::Delay, 2),
    (Kind::Kill, 5),
    (Kind::PowerCut, 6),
    (Kind::Blackout, 1),
    (Kind::Stop, 4),
    (Kind::FullDisk, 2),
    (Kind::FailedSync, 2),
    (Kind::SlowDisk, 2),
    (Kind::Clock, 2),
    (Kind::AddVoter, 3),
    (Kind::RemoveVoter, 2),
    (Kind::Transfer, 2),
    (Kind::Wipe, 1),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Halves,
    Ring,
    OneWay,
    Loss,
    Delay,
    Kill,
    PowerCut,
    Blackout,
    Stop,
    FullDisk,
    FailedSync,
    SlowDisk,
    Clock,
    AddVoter,
    RemoveVoter,
    Transfer,
    Wipe,
}

fn config(random: &mut Random) -> Config {
    let least_ms = 1 + random.below(5) as u64;
    Config {
        voters: *random.pick(&[1, 3, 3, 3, 3, 5]),
        spares: random.below(3),
        relays: random.below(3),
        copies: random.below(3),
        liars: usize::from(random.chance(250)),
        clients: 3 + random.below(4),
        keys: 3 + random.below(10),
        latency_ms: (least_ms, least_ms + *random.pick(&[1, 5, 20, 60])),
        keep_bytes: *random.pick(&[1, 16 * 1024, 64 * 1024, 1024 * 1024]),
        value_bytes: *random.pick(&[16, 100, 1_000, 5_000]),
        edges: 0,
        namespaces: false,
        discovery: false,
        cache: false,
    }
}

/// A short or a long time, in milliseconds.
fn duration(random: &mut Random) -> u64 {
    if random.chance(700) { 100 + random.below(1_900) as u64 } else { 3_000 + random.below(9_000) as u64 }
}

/// Is this kind of fault possible in such a system?
fn is_possible(kind: Kind, config: &Config) -> bool {
    match kind {
        Kind::Halves | Kind::OneWay | Kind::Loss | Kind::Delay => config.nodes() > 1,
        // With three voters, all are neighbours.
        Kind::Ring => config.voters > 3,
        Kind::AddVoter | Kind::RemoveVoter | Kind::Transfer => config.all_voters() > 1,
        Kind::Wipe => config.relays + config.copies > 0,
        _ => true,
    }
}

fn fault(kind: Kind, at_ms: u64, config: &Config, random: &mut Random) -> Action {
    let ms = duration(random);
    let (nodes, voters) = (config.nodes(), config.all_voters());
    // Mostly voters: a copy's faults affect only that copy.
    let host = if random.chance(700) { random.below(voters) } else { random.below(nodes) };
    match kind {
        Kind::Halves => {
            let mut left: Vec<HostId> = (0..nodes).filter(|_| random.chance(500)).collect();
            if left.is_empty() || left.len() == nodes {
                left = vec![host];
            }
            Action::Halves { left, ms }
        }
        Kind::Ring => Action::Ring { ms },
        Kind::OneWay => Action::OneWay { from: host, to: (host + 1 + random.below(nodes - 1)) % nodes, ms },
        Kind::Loss => Action::Loss { per_mille: 20 + random.below(280), ms },
        Kind::Delay => Action::Delay { host, extra_ms: 50 + random.below(400) as u64, ms },
        Kind::Kill => Action::Kill { host, ms },
        Kind::PowerCut => Action::PowerCut { host, ms },
        Kind::Blackout => Action::Blackout { ms: ms.min(3_000) },
        Kind::Stop => Action::Stop { host, ms },
        Kind::FullDisk => Action::FullDisk {
            host,
            bytes: *random.pick(&FREE_BYTES),
            ms: ms.min(ACTIVE_MS - ROOM_BEFORE_END_MS - at_ms),
        },
        Kind::FailedSync => Action::FailedSync { host },
        Kind::SlowDisk => Action::SlowDisk { host, pause_ms: 20 + random.below(400) as u64, ms },
        Kind::Clock => Action::Clock { host, by_ms: random.below(20_000) as i64 - 10_000, ms },
        Kind::AddVoter => Action::AddVoter { host: random.below(voters) },
        Kind::RemoveVoter => Action::RemoveVoter { host: random.below(voters) },
        Kind::Transfer => Action::Transfer,
        Kind::Wipe => Action::Wipe { host: voters + random.below(nodes - voters) },
    }
}

fn question(config: &Config, random: &mut Random) -> Question {
    match random.below(100) {
        0..30 => Question::Get,
        30..50 => Question::GetFrom(random.below(config.nodes())),
        50..78 => Question::Put,
        78..84 => Question::Delete,
        84..98 => Question::Swap,
        _ => Question::DeleteSeen,
    }
}

impl Input {
    /// The input of this seed.
    pub fn of(seed: u64) -> Self {
        Self::new(seed, false)
    }

    /// The input of this seed, for a system with an authority and edge nodes.
    pub fn with_authority(seed: u64) -> Self {
        Self::new(seed, true)
    }

    /// The input in a JSON file.
    ///
    /// # Errors
    /// If the file cannot be read, or is not a history.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
        serde_json::from_slice(&bytes).with_context(|| format!("{} is not a history", path.display()))
    }

    fn new(seed: u64, with_authority: bool) -> Self {
        let mut random = Random::from_seed(seed ^ 0x0066_6175_6c74_7300);
        let random = &mut random;
        let config = config(random);
        let config = if with_authority { steps::shape(config, seed) } else { config };
        let config = Config { namespaces: !with_authority && seed.is_multiple_of(4), ..config };
        let config = Config { discovery: !with_authority && seed % 8 == 5, ..config };
        let config = if config.namespaces && seed.is_multiple_of(8) { config.with_cache() } else { config };
        let mut kinds: Vec<Kind> = Vec::new();
        while kinds.is_empty() {
            let chosen = KINDS.iter().filter(|(kind, _)| random.chance(500) && is_possible(*kind, &config));
            kinds = chosen.flat_map(|(kind, weight)| std::iter::repeat_n(*kind, *weight)).collect();
        }
        let mut steps = Vec::new();
        for _ in 0..FAULTS.0 + random.below(FAULTS.1 - FAULTS.0 + 1) {
            let kind = *random.pick(&kinds);
            let last_ms = if kind == Kind::FullDisk { ACTIVE_MS - 2 * ROOM_BEFORE_END_MS } else { ACTIVE_MS };
            let at_ms = QUIET_MS + random.bits() % (last_ms - QUIET_MS);
            steps.push(Step { at_ms, action: fault(kind, at_ms, &config, random) });
        }
        for _ in 0..ACTIVE_MS / REQUEST_INTERVAL_MS {
            let (client, key) = (random.below(config.clients), random.below(config.keys));
            let action = Action::Ask { client, key, question: question(&config, random) };
            steps.push(Step { at_ms: random.bits() % ACTIVE_MS, action });
        }
        steps.extend(steps::steps(&config, seed));
        steps.sort_by_key(|step| step.at_ms);
        Self { seed, config, steps }
    }

    /// Number of faults.
    pub fn faults(&self) -> usize {
        self.steps.iter().filter(|step| step.action.is_fault()).count()
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let config = &self.config;
        writeln!(f, "seed {}: {config:?}", self.seed)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "  {step}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_input_and_another_one_another() {
        assert_eq!(Input::of(1), Input::of(1));
        assert_ne!(Input::of(1).steps, Input::of(2).steps);
    }

    #[test]
    fn five_hundred_seeds_have_ten_thousand_faults_of_every_kind() {
        let inputs: Vec<Input> = (0..500).map(Input::of).collect();
        let faults: usize = inputs.iter().map(Input::faults).sum();
        assert!(faults >= 10_000, "{faults}");
        let of_store = |step: &&Step| !matches!(step.action, Action::Service(_));
        let steps = inputs.iter().flat_map(|input| &input.steps).filter(of_store);
        let mut kinds: Vec<String> = steps.map(|step| step.action.kind()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        assert_eq!(kinds.len(), KINDS.len() + 1, "{kinds:?}");
    }

    #[test]
    fn an_input_is_the_same_after_it_was_written_down() {
        let input = Input::with_authority(u64::MAX);
        let written = serde_json::to_string(&input).unwrap();
        assert_eq!(serde_json::from_str::<Input>(&written).unwrap(), input);
    }
}
