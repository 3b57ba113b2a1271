//! The console's map, the round trips between data centers, and the end of the audit log.
//!
//! Invariant: customers see the data centers that policies can name, and their places to a tenth of a degree: a city,
//! not a building. They see no machine.

use cinnabar_authority_api::DataCenterId;
use cinnabar_authority_api::place::round_trip_ms;
use cinnabar_runtime::threads::blocking;
use schemars::JsonSchema;
use serde::Serialize;

use crate::audit::AuditLine;
use crate::fleet::losses::tenths;
use crate::limits::ROUND_TRIPS_PAGE;
use crate::problem::{Code, Problem, internal};
use crate::server::Request;
use crate::server::answers::{Answer, Reply};
use crate::server::cloudflare_types::GEO_LABELS;

/// The data centers that have a live machine, and common policies.
#[derive(Serialize, JsonSchema)]
pub struct WorldMap {
    data_centers: Vec<MapDataCenter>,
    presets: Vec<Preset>,
}

/// A data center on the map. In a policy, it is `dc: ID`.
#[derive(Serialize, JsonSchema)]
struct MapDataCenter {
    id: DataCenterId,
    /// ISO 3166-1.
    country: String,
    regions: Vec<String>,
    /// Degrees; null if the inventory has no place.
    latitude: Option<f64>,
    longitude: Option<f64>,
    /// Have its machines stopped reporting?
    silent: bool,
}

/// A common policy.
#[derive(Serialize, JsonSchema)]
struct Preset {
    id: &'static str,
    policy: &'static str,
}

/// `GET /v1/map`
pub async fn map(request: Request) -> Reply<WorldMap> {
    let (regions, inventory) = (request.api.policies().regions_of_all()?, request.api.policies().inventory());
    let ids: Vec<DataCenterId> = regions.keys().cloned().collect();
    let silent = request.api.machines.as_ref().map(|machines| machines.silent(&ids)).unwrap_or_default();
    let centers = regions.into_iter().filter_map(|(id, regions)| {
        let center = inventory.data_centers.get(&id)?;
        let (latitude, longitude) = center.place.map(|at| (tenths(at.latitude), tenths(at.longitude))).unzip();
        let silent = silent.binary_search(&id).is_ok();
        Some(MapDataCenter { id, country: center.country.clone(), regions, latitude, longitude, silent })
    });
    let presets = [("everywhere", "")].into_iter().chain(GEO_LABELS).map(|(id, policy)| Preset { id, policy });
    Answer::ok(&WorldMap { data_centers: centers.collect(), presets: presets.collect() })
}

/// One page of round trips.
#[derive(Serialize, JsonSchema)]
pub struct RoundTripPage {
    pairs: Vec<RoundTripView>,
    /// `after` of the next page.
    next: Option<DataCenterId>,
}

/// A round trip from one data center to another.
#[derive(Serialize, JsonSchema)]
struct RoundTripView {
    from: DataCenterId,
    to: DataCenterId,
    /// The median of the machines' measurements.
    ms: f64,
    /// The estimate from the coordinates; null without them.
    expected_ms: Option<f64>,
}

/// `GET /v1/round_trips`
pub async fn round_trips(request: Request) -> Reply<RoundTripPage> {
    let after = request.query.get("after").unwrap_or_default();
    let (measured, inventory) = (request.api.policies().measured(), request.api.policies().inventory());
    let mut pairs: Vec<RoundTripView> = Vec::new();
    for from in inventory.data_centers.values().filter(|center| center.id.as_str() > after) {
        if pairs.len() >= ROUND_TRIPS_PAGE {
            let next = pairs.last().map(|last| last.from.clone());
            return Answer::ok(&RoundTripPage { pairs, next });
        }
        let Some(row) = measured.get(&from.id) else { continue };
        for to in inventory.data_centers.values() {
            let Some(ms) = row.get(&to.id) else { continue };
            let expected_ms = from.place.zip(to.place).map(|(from, to)| tenths(round_trip_ms(from.kilometres_to(to))));
            pairs.push(RoundTripView { from: from.id.clone(), to: to.id.clone(), ms: tenths(*ms), expected_ms });
        }
    }
    Answer::ok(&RoundTripPage { pairs, next: None })
}

/// The newest lines of this process's audit log, the newest first.
#[derive(Serialize, JsonSchema)]
pub struct AuditPage {
    entries: Vec<AuditLine>,
}

/// `GET /v1/audit`
pub async fn audit(request: Request) -> Reply<AuditPage> {
    let audit = request.api.uploads.audit.clone();
    let entries = blocking(move || audit.newest()).await.map_err(|error| internal("the audit log", &error))?;
    let entries = entries.map_err(|error| {
        tracing::error!(%error, "cannot read the audit log");
        Problem::new(
            Code::Unavailable,
            "The audit log cannot be read, or was changed; the authority's log has details.",
        )
    })?;
    Answer::ok(&AuditPage { entries })
}
