//! A run: a cluster with clients, watchers and downstreams, and at the end a check of everything that they received.
//!
//! Invariant: a run succeeds only if all nodes reached the same state, every key was read back from every copy, both
//! checkers of the history found no broken promise, and every stream was ordered and complete, without gaps or repeats.

use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::Stopwatch;
use cinnabar_harness::history::{Action, History, Outcome, Recorder, Report};
use cinnabar_harness::load::{Load, Mix, PREFIXES, read_back};
use cinnabar_harness::readers::Readers;
use cinnabar_harness::streams::{Ledger, Tail, TailItem, Watch, WatchItem, check_tails};

/// A running cluster with clients, watchers and downstreams.
pub struct Run {
    /// The cluster.
    pub cluster: Cluster,
    /// The running clients.
    pub load: Load,
    tape: Recorder,
    readers: Readers,
    clock: Stopwatch,
}

/// Numbers of a run that succeeded.
#[derive(Debug)]
pub struct Checked {
    /// Numbers of the history.
    pub report: Report,
    /// The history.
    pub history: History,
    /// Number of messages with changes that watchers received.
    pub changes: usize,
    /// Number of times that a watch had to start again because its changes no longer existed.
    pub resyncs: usize,
    /// Number of entries that downstreams received.
    pub entries: usize,
    /// Number of times that a stream was opened again.
    pub resumed: usize,
}

impl Run {
    /// Starts clients of a cluster that has a leader, watches every node and also any voter that answers, and follows
    /// the log at the nodes in `followed`.
    pub fn begin(cluster: Cluster, mix: Mix, followed: &[&str], seed: u64) -> Self {
        let tape = Recorder::new();
        let names = cluster.names();
        let nodes = names.iter().map(String::as_str).chain(["*", "*"]).enumerate();
        let watched: Vec<_> = nodes.map(|(turn, node)| (node, PREFIXES[turn % PREFIXES.len()])).collect();
        let readers = Readers::start(&cluster, &watched, followed);
        let load = Load::start(&cluster, &tape, mix, seed);
        Self { cluster, load, tape, readers, clock: Stopwatch::start() }
    }

    /// Number of operations so far.
    pub fn operations(&self) -> usize {
        self.tape.count()
    }

    /// Ends the run and checks it; `name` is for the line that prints the result.
    ///
    /// # Panics
    /// If a promise is broken.
    pub fn evaluate(self, name: &str) -> Checked {
        let Self { cluster, load, tape, readers, clock } = self;
        let (written, lasted) = (load.written(), clock.elapsed());
        load.stop();
        let index = cluster.await_same();
        read_back(&cluster, &tape);
        let history = tape.finish();
        let report = history.check().unwrap_or_else(|violation| panic!("{name}: {violation}"));
        let (watches, tails) = readers.finish(index);
        let streams = Ledger::of(&history).check_watches(&watches, index).and_then(|()| check_tails(&tails, index));
        streams.unwrap_or_else(|fault| panic!("{name}: {fault}"));
        let writes_per_second = written / lasted.as_secs().max(1);
        let checked = Checked::new(report, history, &watches, &tails);
        eprintln!(
            "{name}: checked {} operations on {} keys, {} without an answer; {writes_per_second} writes/s for {} s; \
             index \
             {index}; {} changes watched, {} entries followed, {} streams resumed, {} restarted; no violation",
            report.operations,
            report.keys,
            report.unknown,
            lasted.as_secs(),
            checked.changes,
            checked.entries,
            checked.resumed,
            checked.resyncs,
        );
        checked
    }
}

impl Checked {
    fn new(report: Report, history: History, watches: &[Watch], tails: &[Tail]) -> Self {
        let count = |matches: fn(&WatchItem) -> bool| {
            watches.iter().map(|watch| watch.items.iter().filter(|item| matches(item)).count()).sum::<usize>()
        };
        let tailed = |matches: fn(&TailItem) -> bool| {
            tails.iter().map(|tail| tail.items.iter().filter(|item| matches(item)).count()).sum::<usize>()
        };
        let opened = count(|item| matches!(item, WatchItem::Opened { .. }))
            + tailed(|item| matches!(item, TailItem::Opened { .. }));
        Self {
            report,
            history,
            changes: count(|item| matches!(item, WatchItem::Changes { .. })),
            resyncs: count(|item| matches!(item, WatchItem::Resync { .. })),
            entries: tailed(|item| matches!(item, TailItem::Entry { .. })),
            resumed: opened - watches.len() - tails.len(),
        }
    }

    /// Number of writes that were not answered with success.
    pub fn failed_writes(&self) -> usize {
        let failed = |outcome| matches!(outcome, Outcome::Failed | Outcome::Unknown);
        let writes = self.history.operations.iter().filter(|done| matches!(done.action, Action::Write { .. }));
        writes.filter(|done| failed(done.outcome)).count()
    }
}

/// Three voters, a relay that follows them, and a leaf that follows the relay; initialised, with a leader.
pub fn tree(mut cluster: Cluster) -> Cluster {
    cluster.start_all();
    cluster.init();
    cluster.add_replica("relay", &["voter2", "voter3", "voter1"]);
    cluster.add_replica("leaf", &["relay", "voter3"]);
    for name in cluster.names() {
        cluster.await_answer(&name, "/readyz", 200);
    }
    cluster
}
