//! Machines' reports: kept in memory, for `status` and for estimates of latency.
//!
//! Flow: [`Reports::take`] keeps a machine's newest report and one sample of each round trip that it measured; every
//! [`PUBLISH_MS`], the medians of each pair of data centers replace the previous ones. [`Sharing`] adds the reports to
//! other processes of the authority.
//! Invariant: all data here is bounded, whatever machines report; each machine has one sample in a median, and old
//! samples expire.

mod shared;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_authority_api::report::Report;
use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_runtime::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::shared::{SharedReport, Sharing};
use crate::fleet::preview::RoundTrips;
use crate::limits::MACHINES_MAX;
use crate::problem::{Code, Problem};

/// Number of reports that a machine may send in a row: it reports each of its steps in a rotation at once.
pub const REPORTS_BURST: u32 = 4;
/// Time after which a machine may send one more, in ms; they usually come every 10 s.
pub const REPORT_INTERVAL_MS: u64 = 5_000;
/// Shortest time between two changes of a machine's address in the store, in ms.
pub const ADDRESS_INTERVAL_MS: u64 = 60_000;
/// Number of keys and certificates that a machine may be issued in a row.
pub const ISSUES_BURST: u32 = 5;
/// Time after which a machine may be issued one more, in ms.
pub const ISSUE_INTERVAL_MS: u64 = 60_000;
/// Interval between two calculations of the medians, in ms.
pub const PUBLISH_MS: u64 = 10_000;
/// Age at which a sample expires, in ms.
pub const SAMPLE_AGE_MS: u64 = 10 * 60 * 1000;
/// Maximum number of samples for a pair of data centers, each from a different machine.
pub const SAMPLES_MAX: usize = 15;
/// Maximum number of pairs of data centers; further ones are estimated, not measured.
pub const PAIRS_MAX: usize = 100_000;
/// Time without a report after which a data center counts as silent, in ms: six reports.
pub const SILENT_MS: u64 = 60_000;

/// A machine's newest report.
#[derive(Debug, Clone)]
pub struct Reported {
    /// The report.
    pub report: Arc<Report>,
    /// Time of its arrival, in milliseconds since 1970.
    pub at_ms: u64,
}

/// A machine's last report about the system's generations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GenerationReport {
    /// Newest generation of which it has a key; 0 for none.
    pub generation: u32,
    /// Newest generation with which it has opened all its policy keys, using no other; 0 for none.
    pub proven: u32,
    /// Age of the report.
    pub ago: Duration,
}

/// All machines' last reports about the system's generations.
#[derive(Debug, Clone, Default)]
pub struct GenerationReports {
    /// Machines that reported to this process.
    pub machines: HashMap<MachineId, GenerationReport>,
    /// Machines that recently reported to other processes of the authority.
    pub elsewhere: HashMap<MachineId, SharedReport>,
    /// Time for which this process has received reports.
    pub since: Duration,
}

#[derive(Default)]
struct MachineEntry {
    reported: Option<(Reported, Instant)>,
    address_at: Option<Instant>,
    reports: Burst,
    issues: Burst,
}

/// The time at which a full burst is allowed again.
#[derive(Default)]
struct Burst(Option<Instant>);

impl Burst {
    /// Counts one use; false if there were too many.
    fn take(&mut self, now: Instant, size: u32, interval_ms: u64) -> bool {
        let one = Duration::from_millis(interval_ms);
        let until = self.0.filter(|until| *until > now).unwrap_or(now) + one;
        let is_allowed = until.duration_since(now) <= one * size;
        if is_allowed {
            self.0 = Some(until);
        }
        is_allowed
    }
}

struct Sample {
    machine: MachineId,
    micros: u32,
    at: Instant,
}

/// Recent reports of machines to other processes of the authority.
struct RemoteReports {
    said: HashMap<MachineId, SharedReport>,
    /// The machines' data centers.
    centers: HashSet<DataCenterId>,
    read_at: Instant,
}

#[derive(Default)]
struct Inner {
    machines: HashMap<MachineId, MachineEntry>,
    pairs: HashMap<(DataCenterId, DataCenterId), Vec<Sample>>,
    /// Time of the newest report from each data center.
    last_seen: HashMap<DataCenterId, Instant>,
    elsewhere: Option<RemoteReports>,
    published: Option<Instant>,
}

/// Machines' newest reports, and the round trips that they measured.
pub struct Reports {
    clock: Arc<dyn Clock>,
    started: Instant,
    measured: Arc<ArcSwap<RoundTrips>>,
    inner: Mutex<Inner>,
}

fn too_often(what: &str) -> Problem {
    Problem::new(Code::RateLimited, format!("{what} too often.")).hint("Wait a minute.")
}

impl Reports {
    /// Publishes medians into `measured`.
    pub fn new(clock: Arc<dyn Clock>, measured: Arc<ArcSwap<RoundTrips>>) -> Self {
        Self { started: clock.now(), clock, measured, inner: Mutex::default() }
    }

    /// Accepts a machine's report. `is_known` is true for the data centers of the inventory; round trips to others are
    /// dropped.
    ///
    /// # Errors
    /// `rate-limited`.
    pub fn take(
        &self,
        machine: &MachineId,
        data_center: &DataCenterId,
        report: Report,
        is_known: impl Fn(&DataCenterId) -> bool,
    ) -> Result<(), Problem> {
        let now = self.clock.now();
        let mut inner = self.inner.lock();
        let held = inner.held(machine)?;
        if !held.reports.take(now, REPORTS_BURST, REPORT_INTERVAL_MS) {
            return Err(too_often("This machine reports"));
        }
        let report = Arc::new(report);
        held.reported = Some((Reported { report: report.clone(), at_ms: self.clock.unix_ms() }, now));
        inner.last_seen.insert(data_center.clone(), now);
        for (other, micros) in &report.round_trips {
            if other != data_center && is_known(other) {
                let pair = (data_center.clone(), other.clone());
                inner.sample(pair, Sample { machine: machine.clone(), micros: *micros, at: now });
            }
        }
        let due = inner.published.is_none_or(|at| now.duration_since(at) >= Duration::from_millis(PUBLISH_MS));
        if due {
            inner.published = Some(now);
            self.measured.store(Arc::new(inner.medians(now)));
        }
        Ok(())
    }

    /// May a machine's new address be written now? True at most once in [`ADDRESS_INTERVAL_MS`].
    pub fn may_move(&self, machine: &MachineId) -> bool {
        let now = self.clock.now();
        let mut inner = self.inner.lock();
        let Ok(held) = inner.held(machine) else { return false };
        let interval = Duration::from_millis(ADDRESS_INTERVAL_MS);
        let free = held.address_at.is_none_or(|at| now.duration_since(at) >= interval);
        if free {
            held.address_at = Some(now);
        }
        free
    }

    /// Reverts the count of [`Reports::may_move`], because the address could not be written.
    pub fn did_not_move(&self, machine: &MachineId) {
        let mut inner = self.inner.lock();
        if let Ok(held) = inner.held(machine) {
            held.address_at = None;
        }
    }

    /// Counts one issue of keys or of a certificate to a machine.
    ///
    /// # Errors
    /// `rate-limited`.
    pub fn count_issue(&self, machine: &MachineId) -> Result<(), Problem> {
        let now = self.clock.now();
        let mut inner = self.inner.lock();
        let held = inner.held(machine)?;
        if !held.issues.take(now, ISSUES_BURST, ISSUE_INTERVAL_MS) {
            return Err(too_often("Keys are issued to this machine"));
        }
        Ok(())
    }

    /// The last log entry that each of these machines reported as applied; 0 for a machine without a report.
    pub fn applied<'a>(&self, machines: impl IntoIterator<Item = &'a MachineId>) -> Vec<u64> {
        let inner = self.inner.lock();
        let said = |machine: &MachineId| {
            let (reported, _) = inner.machines.get(machine)?.reported.as_ref()?;
            Some(reported.report.applied_index)
        };
        machines.into_iter().map(|machine| said(machine).unwrap_or(0)).collect()
    }

    /// The data centers among these from which no process of the authority has received a report for [`SILENT_MS`]. The
    /// time starts at the earliest with this process.
    pub fn silent(&self, among: &[DataCenterId]) -> Vec<DataCenterId> {
        let (now, inner) = (self.clock.now(), self.inner.lock());
        let elsewhere = inner.elsewhere(now);
        let is_silent = |center: &&DataCenterId| {
            let last_seen = inner.last_seen.get(*center).copied().unwrap_or(self.started);
            let is_old = now.duration_since(last_seen) >= Duration::from_millis(SILENT_MS);
            is_old && !elsewhere.is_some_and(|elsewhere| elsewhere.centers.contains(*center))
        };
        among.iter().filter(is_silent).cloned().collect()
    }

    /// All machines' last reports about the system's generations.
    pub fn hearing(&self) -> GenerationReports {
        let (now, inner) = (self.clock.now(), self.inner.lock());
        let last_seen = inner.machines.iter().filter_map(|(machine, held)| {
            let (Reported { report, .. }, at) = held.reported.as_ref()?;
            let (generation, proven) = (report.generation, report.proven_generation);
            Some((machine.clone(), GenerationReport { generation, proven, ago: now.duration_since(*at) }))
        });
        let elsewhere = inner.elsewhere(now).map(|elsewhere| elsewhere.said.clone()).unwrap_or_default();
        GenerationReports { machines: last_seen.collect(), elsewhere, since: now.duration_since(self.started) }
    }

    /// Reports to this process within [`SILENT_MS`], in the order of the machines' ids.
    pub fn lately(&self) -> Vec<SharedReport> {
        let shared = |(machine, report): (MachineId, Arc<Report>)| {
            let (generation, proven) = (report.generation, report.proven_generation);
            SharedReport {
                machine,
                generation,
                proven,
                oldest: report.oldest_generation,
                record_format: report.record_format(),
            }
        };
        let mut lately: Vec<SharedReport> = self.recent().into_iter().map(shared).collect();
        lately.sort_unstable_by(|one, other| one.machine.cmp(&other.machine));
        lately
    }

    /// The whole reports that this process received within [`SILENT_MS`].
    pub fn recent(&self) -> HashMap<MachineId, Arc<Report>> {
        let (now, inner) = (self.clock.now(), self.inner.lock());
        let recent = inner.machines.iter().filter_map(|(machine, held)| {
            let (Reported { report, .. }, at) = held.reported.as_ref()?;
            (now.duration_since(*at) < Duration::from_millis(SILENT_MS)).then(|| (machine.clone(), report.clone()))
        });
        recent.collect()
    }

    /// Replaces the known reports to other processes of the authority with these. `centers` are the machines' data
    /// centers.
    pub fn hear_elsewhere(&self, said: HashMap<MachineId, SharedReport>, centers: HashSet<DataCenterId>) {
        let read_at = self.clock.now();
        self.inner.lock().elsewhere = Some(RemoteReports { said, centers, read_at });
    }

    /// The newest format of records that a machine can read: the first, unless it has reported a newer one to any
    /// process.
    pub fn record_format(&self, machine: &MachineId) -> u8 {
        let (now, inner) = (self.clock.now(), self.inner.lock());
        let own = inner.machines.get(machine).and_then(|held| held.reported.as_ref());
        let is_new = own.is_some_and(|(_, at)| now.duration_since(*at) < Duration::from_millis(SILENT_MS));
        let own = own.map(|(reported, _)| reported.report.record_format());
        let elsewhere = inner.said_elsewhere(machine, now).map(|said| said.record_format);
        // A machine that reported to two processes within a minute may have been changed to an older version in
        // between.
        let least = own.filter(|_| is_new).into_iter().chain(elsewhere).min();
        least.or(own).unwrap_or(1)
    }

    /// The oldest generation of which a machine last reported a key, to any process; 0 without such a report.
    pub fn oldest_generation(&self, machine: &MachineId) -> u32 {
        let (now, inner) = (self.clock.now(), self.inner.lock());
        let own = inner.machines.get(machine).and_then(|held| held.reported.as_ref());
        let own = own.map_or(0, |(reported, _)| reported.report.oldest_generation);
        own.max(inner.said_elsewhere(machine, now).map_or(0, |said| said.oldest))
    }

    /// The machines among these from which no process of the authority has received a report for [`SILENT_MS`]. The
    /// time starts at the earliest with this process.
    pub fn silent_machines<'a>(&self, among: impl Iterator<Item = &'a MachineId>) -> HashSet<MachineId> {
        let (now, inner) = (self.clock.now(), self.inner.lock());
        let is_silent = |machine: &&MachineId| {
            let last_seen = inner.machines.get(*machine).and_then(|held| held.reported.as_ref()).map(|(_, at)| *at);
            let is_old = now.duration_since(last_seen.unwrap_or(self.started)) >= Duration::from_millis(SILENT_MS);
            is_old && inner.said_elsewhere(machine, now).is_none()
        };
        among.filter(is_silent).cloned().collect()
    }

    /// A machine's newest report.
    pub fn of(&self, machine: &MachineId) -> Option<Reported> {
        self.inner.lock().machines.get(machine)?.reported.as_ref().map(|(reported, _)| reported.clone())
    }

    /// Deletes a machine's reports and samples.
    pub fn forget(&self, machine: &MachineId) {
        let mut inner = self.inner.lock();
        inner.machines.remove(machine);
        inner.pairs.retain(|_, samples| {
            samples.retain(|sample| sample.machine != *machine);
            !samples.is_empty()
        });
    }
}

impl Inner {
    /// The reports to other processes; none if they were read more than a minute ago.
    fn elsewhere(&self, now: Instant) -> Option<&RemoteReports> {
        self.elsewhere.as_ref().filter(|read| now.duration_since(read.read_at) < Duration::from_millis(SILENT_MS))
    }

    fn said_elsewhere(&self, machine: &MachineId, now: Instant) -> Option<&SharedReport> {
        self.elsewhere(now)?.said.get(machine)
    }

    fn held(&mut self, machine: &MachineId) -> Result<&mut MachineEntry, Problem> {
        // Callers are machines of the inventory, which has the same limit.
        if self.machines.len() >= MACHINES_MAX && !self.machines.contains_key(machine) {
            return Err(too_often("Machines report"));
        }
        Ok(self.machines.entry(machine.clone()).or_default())
    }

    fn sample(&mut self, pair: (DataCenterId, DataCenterId), sample: Sample) {
        if self.pairs.len() >= PAIRS_MAX && !self.pairs.contains_key(&pair) {
            return;
        }
        let samples = self.pairs.entry(pair).or_default();
        samples.retain(|other| other.machine != sample.machine);
        if samples.len() >= SAMPLES_MAX {
            // Samples are in the order of their arrival, so this is the oldest one.
            samples.remove(0);
        }
        samples.push(sample);
    }

    fn medians(&mut self, now: Instant) -> RoundTrips {
        let age = Duration::from_millis(SAMPLE_AGE_MS);
        self.pairs.retain(|_, samples| {
            samples.retain(|sample| now.duration_since(sample.at) < age);
            !samples.is_empty()
        });
        let median = |samples: &Vec<Sample>| {
            let mut micros: Vec<u32> = samples.iter().map(|sample| sample.micros).collect();
            micros.sort_unstable();
            f64::from(micros[(micros.len() - 1) / 2]) / 1000.0
        };
        let mut medians = RoundTrips::new();
        for ((from, to), samples) in &self.pairs {
            medians.entry(from.clone()).or_default().insert(to.clone(), median(samples));
        }
        medians
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::proto;
    use cinnabar_runtime::env::SystemClock;

    use super::*;

    fn reports() -> (Reports, Arc<ArcSwap<RoundTrips>>) {
        let measured = Arc::new(ArcSwap::from_pointee(RoundTrips::new()));
        (Reports::new(Arc::new(SystemClock), measured.clone()), measured)
    }

    fn report(to: &str, micros: u32) -> Report {
        let round_trips = vec![proto::RoundTrip { data_center: to.to_owned(), micros }];
        proto::ReportRequest { applied_index: 7, round_trips, ..Default::default() }.try_into().unwrap()
    }

    fn id(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    fn dc(name: &str) -> DataCenterId {
        name.parse().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn each_machine_counts_once_and_old_reports_expire() {
        let (reports, measured) = reports();
        let say = |machine: &str, micros| reports.take(&id(machine), &dc("fra"), report("ams", micros), |_| true);
        let between = |from: &str, to: &str| measured.load().get(&dc(from)).and_then(|row| row.get(&dc(to)).copied());
        for _ in 0..4 {
            // One of three machines lies, however often it reports.
            say("fra-1", 1).unwrap();
            say("fra-2", 6_000).unwrap();
            say("fra-3", 7_000).unwrap();
            tokio::time::advance(Duration::from_millis(PUBLISH_MS)).await;
        }
        say("fra-1", 1).unwrap();
        assert_eq!(between("fra", "ams"), Some(6.0));
        reports.forget(&id("fra-2"));
        tokio::time::advance(Duration::from_millis(SAMPLE_AGE_MS)).await;
        reports.take(&id("ams-1"), &dc("ams"), report("fra", 5_000), |_| true).unwrap();
        assert_eq!(measured.load().len(), 1);
        assert_eq!(between("ams", "fra"), Some(5.0));
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_burst_reports_come_no_faster_than_their_interval() {
        let (reports, _) = reports();
        let say = || reports.take(&id("fra-1"), &dc("fra"), report("ams", 1), |_| true);
        (0..REPORTS_BURST).for_each(|_| say().unwrap());
        assert_eq!(say().unwrap_err().code(), Code::RateLimited);
        tokio::time::advance(Duration::from_millis(REPORT_INTERVAL_MS)).await;
        say().unwrap();
        assert_eq!(say().unwrap_err().code(), Code::RateLimited);
        assert_eq!(reports.of(&id("fra-1")).unwrap().report.applied_index, 7);
        assert!(reports.of(&id("fra-2")).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_data_center_is_silent_once_no_machine_of_it_reports() {
        let (reports, _) = reports();
        let all = [dc("ams"), dc("fra")];
        assert_eq!(reports.silent(&all), []);
        tokio::time::advance(Duration::from_millis(SILENT_MS)).await;
        assert_eq!(reports.silent(&all), all);
        reports.take(&id("fra-1"), &dc("fra"), report("ams", 1), |_| true).unwrap();
        assert_eq!(reports.silent(&all), [dc("ams")]);
        let machines = [id("fra-1"), id("fra-2")];
        assert_eq!(reports.silent_machines(machines.iter()), [id("fra-2")].into());
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_reports_within_a_minute_the_older_format_counts() {
        let (reports, _) = reports();
        let machine = id("fra-1");
        let new = proto::ReportRequest { record_format: 3, ..Default::default() };
        reports.take(&machine, &dc("fra"), new.try_into().unwrap(), |_| true).unwrap();
        let said = SharedReport { machine: machine.clone(), generation: 1, proven: 1, oldest: 1, record_format: 2 };
        reports.hear_elsewhere([(machine.clone(), said)].into(), [dc("fra")].into());
        assert_eq!(reports.record_format(&machine), 2);
        tokio::time::advance(Duration::from_millis(SILENT_MS)).await;
        assert_eq!(reports.record_format(&machine), 3);
        assert_eq!(reports.silent(&[dc("fra")]), [dc("fra")]);
    }

    #[tokio::test(start_paused = true)]
    async fn issues_and_moves_are_counted_by_machine() {
        let (reports, _) = reports();
        for _ in 0..ISSUES_BURST {
            reports.count_issue(&id("fra-1")).unwrap();
        }
        assert_eq!(reports.count_issue(&id("fra-1")).unwrap_err().code(), Code::RateLimited);
        reports.count_issue(&id("fra-2")).unwrap();
        tokio::time::advance(Duration::from_millis(ISSUE_INTERVAL_MS)).await;
        reports.count_issue(&id("fra-1")).unwrap();
        assert!(reports.count_issue(&id("fra-1")).is_err());
        assert!(reports.may_move(&id("fra-1")) && !reports.may_move(&id("fra-1")));
        tokio::time::advance(Duration::from_millis(ADDRESS_INTERVAL_MS)).await;
        assert!(reports.may_move(&id("fra-1")));
    }

    #[tokio::test(start_paused = true)]
    async fn samples_have_a_bound_and_unknown_data_centers_none() {
        let (reports, measured) = reports();
        for n in 0..100 {
            reports.take(&id(&format!("fra-{n}")), &dc("fra"), report("ams", n + 1), |_| true).unwrap();
            reports
                .take(&id(&format!("lon-{n}")), &dc("lon"), report("nowhere", 1), |to| to.as_str() != "nowhere")
                .unwrap();
        }
        tokio::time::advance(Duration::from_millis(PUBLISH_MS)).await;
        reports.take(&id("fra-99"), &dc("fra"), report("ams", 100), |_| true).unwrap();
        // The last 15: 86 to 100 us, of which the middle is 93.
        assert_eq!(*measured.load().as_ref(), RoundTrips::from([(dc("fra"), HashMap::from([(dc("ams"), 0.093)]))]));
    }
}
