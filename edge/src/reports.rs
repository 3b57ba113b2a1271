//! This machine's reports to the authority: every ten seconds, and when a rotation may be waiting for one.
//!
//! Invariant: a report changes nothing on this machine, unless the answer is that the machine is revoked. If the
//! authority is unavailable, reports are not queued: the next one has the newest facts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::client::{ClientError, MachineClient};
use cinnabar_authority_api::problem::Code;
use cinnabar_authority_api::records::FORMAT;
use cinnabar_authority_api::report::{
    PROBED_MAX, ROUND_TRIP_US_MAX, ROUND_TRIPS_MAX, UPSTREAM_PATH_MAX, VERSION_BYTES_MAX,
};
use cinnabar_authority_api::{DataCenterId, MachineId, proto};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Clock, NodeName, Shutdown};

use crate::canary::history::History;
use crate::keyring::Keyring;
use crate::limits::POLL_INTERVAL;
use crate::metrics;
use crate::record_index::RecordIndex;
use crate::router::pool::Contact;

/// Time between two reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time after a report that failed.
pub const REPORT_AGAIN: Duration = Duration::from_secs(6);

/// Round trips to other data centers, in microseconds, as the router measures them.
pub type RoundTrips = Arc<dyn Fn() -> BTreeMap<DataCenterId, u32> + Send + Sync>;

/// The machines that the router probes.
pub type Contacts = Box<dyn Fn() -> Vec<(MachineId, Contact)> + Send + Sync>;

/// Names of the nodes through which this machine copies the store, the voter first; empty without an upstream.
pub type UpstreamPath = Box<dyn Fn() -> Vec<String> + Send + Sync>;

/// Sources of the reports.
pub struct Reports {
    /// The authority.
    pub authority: MachineClient,
    /// The copy and its records.
    pub record_index: RecordIndex,
    /// The keys.
    pub keyring: Keyring,
    /// `host:port` of this machine's signer.
    pub address: String,
    /// Version of the program.
    pub version: String,
    /// The round trips that the router measured.
    pub round_trips: RoundTrips,
    /// The results of the router's probes.
    pub contacts: Contacts,
    /// The path of the store's log to this machine.
    pub upstream_path: UpstreamPath,
    /// The counts of the probes of canaries.
    pub canaries: Arc<History>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
}

impl Reports {
    fn report(&self) -> proto::ReportRequest {
        let trips = (self.round_trips)().into_iter().filter(|(_, micros)| *micros <= ROUND_TRIP_US_MAX);
        let trips =
            trips.map(|(center, micros)| proto::RoundTrip { data_center: center.to_string(), micros: micros.max(1) });
        let visible = |c: &char| c.is_ascii_graphic() || *c == ' ';
        let (local, mut upstream_path) = (self.record_index.local(), (self.upstream_path)());
        // An upstream chooses these names, and must not be able to make the whole report invalid.
        upstream_path.retain(|name| name.parse::<NodeName>().is_ok());
        upstream_path.drain(..upstream_path.len().saturating_sub(UPSTREAM_PATH_MAX));
        let probed = (self.contacts)().into_iter().filter(|(_, contact)| *contact != Contact::Unknown).take(PROBED_MAX);
        let (unreachable, reached): (Vec<_>, Vec<_>) =
            probed.partition(|(_, contact)| *contact == Contact::Unreachable);
        let names = |list: Vec<(MachineId, Contact)>| list.iter().map(|(machine, _)| machine.to_string()).collect();
        proto::ReportRequest {
            unreachable: names(unreachable),
            reached: names(reached),
            upstream_path,
            behind_ms: local.behind_ms(self.clock.unix_ms()).max(1),
            behind_entries: local.committed().saturating_sub(local.applied_index()),
            applied_index: self.record_index.local().applied_index(),
            generation: self.keyring.generation(),
            schema: self.record_index.schema().map_or(0, |(version, _)| version.get()),
            version: self.version.chars().filter(visible).take(VERSION_BYTES_MAX).collect(),
            address: self.address.clone(),
            round_trips: trips.take(ROUND_TRIPS_MAX).collect(),
            record_format: FORMAT.into(),
            proven_generation: self.keyring.proven_generation(),
            oldest_generation: self.keyring.oldest_generation(),
            refuses_record: self.record_index.refuses_own_record(),
            canaries: self.canaries.windows(self.clock.unix_ms()),
            store_id: self.record_index.local().point().store_id().map_or(Vec::new(), |id| id.0.to_vec()),
        }
    }

    /// Sends reports until the shutdown.
    pub async fn run(self, shutdown: Shutdown) {
        let (mut logged, mut accepted) = (None, (0, 0, 0));
        loop {
            let report = self.report();
            let generations = (report.generation, report.proven_generation, report.oldest_generation);
            let Some(sent) = shutdown.run_or_stop(self.authority.report(report)).await else { return };
            metrics::reports(sent.is_ok()).increment(1);
            let earliest = if sent.is_ok() { POLL_INTERVAL } else { REPORT_AGAIN };
            if sent.is_ok() {
                accepted = generations;
            }
            if matches!(&sent, Err(ClientError::Refused { code, .. }) if code == Code::MachineRevoked.as_str()) {
                let record_index = self.record_index.clone();
                // After a failure, the next report gets the same answer.
                let _ = blocking(move || record_index.learn_revoked()).await;
            }
            if let Some(error) = news(&mut logged, sent) {
                tracing::warn!(%error, "the authority did not accept all of a report");
            }
            let Some(()) = shutdown.run_or_stop(self.until_next(earliest, accepted)).await else { return };
        }
    }

    /// Waits until the next report is due: earlier after one of these generations has changed.
    async fn until_next(&self, earliest: Duration, reported: (u32, u32, u32)) {
        tokio::time::sleep(earliest).await;
        let mut left = REPORT_INTERVAL - earliest;
        let keys = &self.keyring;
        while !left.is_zero() && (keys.generation(), keys.proven_generation(), keys.oldest_generation()) == reported {
            let pause = left.min(POLL_INTERVAL);
            tokio::time::sleep(pause).await;
            left -= pause;
        }
    }
}

/// The reason why this report failed, unless the previous one failed for the same reason.
fn news(logged: &mut Option<String>, sent: Result<(), ClientError>) -> Option<String> {
    let error = sent.err().map(|error| error.to_string());
    let news = error.clone().filter(|_| error != *logged);
    *logged = error;
    news
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::records::Mode;
    use cinnabar_authority_api::report::Report;
    use cinnabar_runtime::{Env, mtls};

    use super::*;
    use crate::fixture::World;
    use crate::keyring::MachineKeys;

    #[test]
    fn each_distinct_failure_is_reported_once() {
        let mut logged = None;
        let away = || Err(ClientError::Unreachable("no answer in time".to_owned()));
        let refused = || Err(ClientError::Refused { code: "forbidden".to_owned(), message: "another host".to_owned() });
        let answers = [away(), away(), refused(), refused(), away(), Ok(()), away()];
        let news = answers.map(|sent| news(&mut logged, sent).is_some());
        assert_eq!(news, [true, false, true, false, true, false, true]);
    }

    #[tokio::test]
    async fn a_report_stays_within_its_bounds_for_any_router_state() {
        let mut world = World::new(Mode::Production);
        world.store.cover();
        let record_index = world.store.record_index(None);
        let trips: BTreeMap<DataCenterId, u32> = (0..100)
            .map(|n| (format!("dc{n}").parse().unwrap(), if n == 0 { 0 } else { ROUND_TRIP_US_MAX - 50 + n }))
            .collect();
        let reports = Reports {
            authority: MachineClient::new(mtls::uds_channel(std::path::Path::new("/nowhere"))),
            keyring: Keyring::new(record_index.clone(), MachineKeys::default()),
            record_index,
            address: "[::1]:7001".to_owned(),
            version: format!("0.1.0\u{7f} {}", "x".repeat(100)),
            round_trips: Arc::new(move || trips.clone()),
            contacts: Box::new(|| (0..99).map(|n| (format!("m{n}").parse().unwrap(), Contact::Signs)).collect()),
            upstream_path: Box::new(|| (0..20).map(|n| format!("relay{n}")).chain(["a b".to_owned()]).collect()),
            canaries: Arc::default(),
            clock: Env::system().clock,
        };
        let report = Report::try_from(reports.report()).unwrap();
        assert_eq!(report.applied_index, world.store.local.applied_index());
        assert_eq!(report.store_id, world.store.local.point().store_id().map(|id| id.0));
        assert_eq!(report.round_trips.len(), 51, "one of 0, and those up to the bound");
        assert_eq!((report.address.as_str(), report.probed.len()), ("[::1]:7001", PROBED_MAX));
        assert_eq!(report.replication.as_ref().unwrap().upstream_path.last().unwrap().as_str(), "relay19");
        assert_eq!(reports.report().record_format, u32::from(FORMAT));
    }
}
