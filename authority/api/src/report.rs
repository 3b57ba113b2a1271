//! The report that a machine sends to the authority every ten seconds.
//!
//! Invariant: a report is the machine's own claim. It affects displays and estimates, never the machine's access. The
//! reported address counts only if it is the host that the report comes from. Bounds are checked on arrival.

use std::collections::BTreeMap;

use cinnabar_runtime::NodeName;
use cinnabar_runtime::codec::CodecError;

use crate::canary::{self, Windows};
use crate::limits::ADDRESS_BYTES_MAX;
use crate::names::{CertId, DataCenterId, MachineId};
use crate::proto;

/// Longest version of a program, in bytes.
pub const VERSION_BYTES_MAX: usize = 64;
/// Most round trips of one report; a machine with more peers reports the others next time.
pub const ROUND_TRIPS_MAX: usize = 64;
/// Longest round trip, in microseconds.
pub const ROUND_TRIP_US_MAX: u32 = 60_000_000;
/// Most names in the path from a voter to a machine.
pub const UPSTREAM_PATH_MAX: usize = 16;
/// Most machines whose reachability one report states.
pub const PROBED_MAX: usize = 64;

/// A machine's place in the replication of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    /// The nodes through which it copies the store, the voter first; empty while it has no upstream.
    pub upstream_path: Vec<NodeName>,
    /// Age of its newest checkpoint, in milliseconds; `u64::MAX` before the first one.
    pub behind_ms: u64,
    /// Committed entries that it knows of and has not applied.
    pub behind_entries: u64,
}

/// A report within its bounds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// Log index that the machine has applied.
    pub applied_index: u64,
    /// Newest generation that it has a key of; 0 for none.
    pub generation: u32,
    /// Newest attribute schema that it has seen; 0 for none.
    pub schema: u32,
    /// Version of its program.
    pub version: String,
    /// `host:port` of its signer; empty when not reported.
    pub address: String,
    /// Round trips to other data centers, in microseconds.
    pub round_trips: BTreeMap<DataCenterId, u32>,
    /// The store that the machine's copy is of; none when not reported.
    pub store_id: Option<[u8; 16]>,
    /// Newest generation with which, and no other, the machine has opened all of its policy keys; 0 for none.
    pub proven_generation: u32,
    /// Oldest generation that it has a key of, in memory or on disk; 0 while it does not know.
    pub oldest_generation: u32,
    /// Does the machine refuse the store's record of itself, because it knows a newer one?
    pub refuses_record: bool,
    /// The machine's probes, by the id of the canary.
    pub canaries: BTreeMap<CertId, Windows>,
    /// The machine's place in the replication; none from builds that do not report it.
    pub replication: Option<Replication>,
    /// The machines that it probes: does it reach them?
    pub probed: BTreeMap<MachineId, bool>,
    record_format: u8,
}

impl Report {
    /// Newest format of the authority's records that it reads.
    pub fn record_format(&self) -> u8 {
        self.record_format.max(1)
    }
}

/// Is it `host:port`, with a port other than 0 and a host in visible ASCII?
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    let visible = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_graphic());
    text.len() <= ADDRESS_BYTES_MAX && visible && digits && port.parse::<u16>().is_ok_and(|port| port > 0)
}

impl TryFrom<proto::ReportRequest> for Report {
    type Error = CodecError;

    fn try_from(message: proto::ReportRequest) -> Result<Self, CodecError> {
        const WHAT: &str = "report";
        let malformed = |problem: &str| CodecError::Malformed { what: WHAT, problem: problem.to_owned() };
        let proto::ReportRequest { applied_index, generation, schema, version, address, round_trips: list, .. } =
            message;
        // There will never be more than 255 formats: a larger number means all of them.
        let record_format = u8::try_from(message.record_format).unwrap_or(u8::MAX);
        if version.len() > VERSION_BYTES_MAX || version.bytes().any(|byte| !byte.is_ascii_graphic() && byte != b' ') {
            return Err(malformed("version: at most 64 visible characters"));
        }
        if !address.is_empty() && !is_address(&address) {
            return Err(malformed("address: not `host:port`"));
        }
        let (proven_generation, refuses_record) = (message.proven_generation, message.refuses_record);
        let store_id = match &message.store_id[..] {
            [] => None,
            id => Some(id.try_into().map_err(|_| malformed("store id: not 16 bytes"))?),
        };
        if list.len() > ROUND_TRIPS_MAX {
            return Err(malformed("round trips: more than 64"));
        }
        let mut round_trips = BTreeMap::new();
        for proto::RoundTrip { data_center, micros } in list {
            let data_center = data_center.parse().map_err(|_| malformed("round trips: invalid data center name"))?;
            if !(1..=ROUND_TRIP_US_MAX).contains(&micros) {
                return Err(malformed("round trips: outside 1 us to 60 s"));
            }
            if round_trips.insert(data_center, micros).is_some() {
                return Err(malformed("round trips: one data center twice"));
            }
        }
        if message.upstream_path.len() > UPSTREAM_PATH_MAX {
            return Err(malformed("upstream path: more than 16 names"));
        }
        let upstream_path = message.upstream_path.iter().map(|name| name.parse()).collect::<Result<_, _>>();
        let upstream_path = upstream_path.map_err(|_| malformed("upstream path: invalid node name"))?;
        let (behind_ms, behind_entries) = (message.behind_ms, message.behind_entries);
        Ok(Self {
            replication: (behind_ms > 0).then_some(Replication { upstream_path, behind_ms, behind_entries }),
            applied_index,
            generation,
            schema,
            version,
            address,
            round_trips,
            record_format,
            store_id,
            proven_generation,
            oldest_generation: message.oldest_generation,
            refuses_record,
            canaries: canary::read(message.canaries).map_err(malformed)?,
            probed: probed(&message.reached, &message.unreachable).map_err(malformed)?,
        })
    }
}

fn probed(reached: &[String], unreachable: &[String]) -> Result<BTreeMap<MachineId, bool>, &'static str> {
    if reached.len() + unreachable.len() > PROBED_MAX {
        return Err("reached, unreachable: more than 64 machines");
    }
    let all = reached.iter().map(|name| (name, true)).chain(unreachable.iter().map(|name| (name, false)));
    let read = all.map(|(name, is_reached)| Some((name.parse().ok()?, is_reached)));
    read.collect::<Option<_>>().ok_or("reached, unreachable: invalid machine name")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> proto::ReportRequest {
        proto::ReportRequest {
            applied_index: 7,
            generation: 1,
            schema: 2,
            version: "0.1.0 (abc)".to_owned(),
            address: "[::1]:7000".to_owned(),
            round_trips: vec![proto::RoundTrip { data_center: "ams".to_owned(), micros: 6_500 }],
            record_format: 2,
            store_id: vec![3; 16],
            proven_generation: 1,
            oldest_generation: 1,
            refuses_record: true,
            canaries: Vec::new(),
            upstream_path: vec!["voter1".to_owned(), "relay".to_owned()],
            behind_ms: 40,
            behind_entries: 2,
            reached: vec!["ams-1".to_owned()],
            unreachable: vec!["iad-1".to_owned()],
        }
    }

    #[test]
    fn a_report_within_its_bounds_is_read_whole() {
        let report = Report::try_from(message()).unwrap();
        assert_eq!((report.applied_index, report.generation, report.schema), (7, 1, 2));
        assert!(report.proven_generation == 1 && report.refuses_record);
        assert_eq!((report.version.as_str(), report.address.as_str()), ("0.1.0 (abc)", "[::1]:7000"));
        assert_eq!(report.round_trips[&"ams".parse().unwrap()], 6_500);
        let silent = Report::try_from(proto::ReportRequest::default()).unwrap();
        assert!(silent.address.is_empty() && silent.replication.is_none());
        let Replication { upstream_path, behind_ms, behind_entries } = report.replication.as_ref().unwrap();
        assert_eq!((upstream_path[1].as_str(), *behind_ms, *behind_entries), ("relay", 40, 2));
        assert_eq!((report.store_id, silent.store_id), (Some([3; 16]), None));
        assert_eq!((report.record_format(), silent.record_format()), (2, 1), "0 is 1");
    }

    #[test]
    fn a_report_over_a_bound_is_refused() {
        let trip = |name: &str, micros| proto::RoundTrip { data_center: name.to_owned(), micros };
        let with = |change: &dyn Fn(&mut proto::ReportRequest)| {
            let mut changed = message();
            change(&mut changed);
            Report::try_from(changed)
        };
        for address in
            ["host", ":1", "host:", "host:0", "host:70000", "host:+1", "a b:1", &format!("{}:1", "a".repeat(256))]
        {
            assert!(with(&|message| message.address = address.to_owned()).is_err(), "{address}");
        }
        assert!(with(&|message| message.version = "a".repeat(65)).is_err());
        assert!(with(&|message| message.version = "a\nb".to_owned()).is_err());
        assert!(with(&|message| message.round_trips = vec![trip("ams", 0)]).is_err());
        assert!(with(&|message| message.round_trips = vec![trip("ams", ROUND_TRIP_US_MAX + 1)]).is_err());
        assert!(with(&|message| message.round_trips = vec![trip("AMS", 1)]).is_err());
        assert!(with(&|message| message.round_trips = vec![trip("ams", 1), trip("ams", 2)]).is_err());
        assert!(with(&|message| message.upstream_path = vec!["<b>".to_owned()]).is_err());
        assert!(with(&|message| message.upstream_path = vec!["a".to_owned(); UPSTREAM_PATH_MAX + 1]).is_err());
        assert!(with(&|message| message.unreachable = vec!["<b>".to_owned()]).is_err());
        assert!(with(&|message| message.unreachable = vec!["a".to_owned(); PROBED_MAX]).is_err());
        let many = (0..65).map(|n| trip(&format!("dc{n}"), 1)).collect::<Vec<_>>();
        assert!(with(&|message| message.round_trips.clone_from(&many)).is_err());
    }
}
