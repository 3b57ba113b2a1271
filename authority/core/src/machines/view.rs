//! Machines as operators see them.

use cinnabar_authority_api::records::MachineState;
use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_kv_api::StoreId;
use schemars::JsonSchema;
use serde::Serialize;

use super::Machines;
use super::issue::World;
use crate::fleet::reports::Reports;

/// Largest number of machines on one page of a list.
pub const PAGE_LEN_MAX: usize = 1_000;

/// A machine's last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ReportView {
    /// Log index that it has applied.
    pub applied_index: u64,
    /// Id of the store that it copies, hexadecimal; empty if it does not report one.
    pub store_id: String,
    /// Newest generation for which it has a key; 0 for none.
    pub generation: u32,
    /// Newest version of the schema that it has seen; 0 for none.
    pub schema: u32,
    /// Version of its program.
    pub version: String,
    /// Time of the report, in milliseconds since 1970.
    pub at_ms: u64,
}

/// Time and reason of a machine's revocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RevokedView {
    /// Time, in milliseconds since 1970.
    pub at_ms: u64,
    /// Reason that the operator gave.
    pub reason: String,
}

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct MachineView {
    /// Its id.
    pub id: MachineId,
    /// Its data centre: from its record, otherwise from the inventory.
    pub data_center: Option<DataCenterId>,
    /// `revoked`, `not-enrolled`, `live` or `draining`.
    #[schemars(extend("enum" = ["revoked", "not-enrolled", "live", "draining"]))]
    pub state: &'static str,
    /// Its revocation; none if it is not revoked.
    pub revoked: Option<RevokedView>,
    /// Generations for which keys were issued to it.
    pub issued: Vec<u32>,
    /// Would a request for keys now give it other keys than it has?
    pub reissue: bool,
    /// `host:port` of its signer; empty when none is known.
    pub address: String,
    /// Its last report to this process.
    pub report: Option<ReportView>,
}

/// View of one machine; none if neither the records nor the inventory contain it.
pub fn view(world: World<'_>, reports: &Reports, id: &MachineId) -> Option<MachineView> {
    let (record, facts) = (world.directory.machines().get(id), world.inventory.machine(id));
    let revoked = world.directory.revoked().get(id);
    if record.is_none() && facts.is_none() && revoked.is_none() {
        return None;
    }
    let state = match (revoked, record.map(|record| record.state)) {
        (Some(_), _) => "revoked",
        (None, None) => "not-enrolled",
        (None, Some(MachineState::Live)) => "live",
        (None, Some(MachineState::Draining)) => "draining",
    };
    let data_center = record.map(|record| &record.data_center).or(facts.map(|facts| &facts.data_center));
    let report = reports.of(id).map(|reported| ReportView {
        applied_index: reported.report.applied_index(),
        store_id: reported.report.store_id().map_or(String::new(), |id| StoreId(id).to_string()),
        generation: reported.report.generation(),
        schema: reported.report.schema(),
        version: reported.report.version().to_owned(),
        at_ms: reported.at_ms,
    });
    Some(MachineView {
        id: id.clone(),
        data_center: data_center.cloned(),
        state,
        revoked: revoked.map(|revoked| RevokedView { at_ms: revoked.at_ms, reason: revoked.reason.clone() }),
        issued: record.iter().flat_map(|record| &record.words).map(|(generation, _)| generation.get()).collect(),
        reissue: record.is_some() && revoked.is_none() && world.issue(id).map_or(true, |issue| issue.changed),
        address: record.map(|record| record.address.clone()).unwrap_or_default(),
        report,
    })
}

impl Machines {
    /// The machines' reports.
    pub fn reports(&self) -> &Reports {
        &self.deps.reports
    }

    /// Data centres of `among` whose machines do not report.
    pub fn silent(&self, among: &[DataCenterId]) -> Vec<DataCenterId> {
        self.deps.reports.silent(among)
    }
}

/// One page of all machines in the records or the inventory, in order of their ids.
pub fn page(world: World<'_>, reports: &Reports, after: Option<&MachineId>, len: usize) -> Vec<MachineView> {
    let later = |id: &&MachineId| after.is_none_or(|after| **id > *after);
    let len = len.clamp(1, PAGE_LEN_MAX);
    let recorded = world.directory.machines().keys().filter(later).take(len);
    let revoked = world.directory.revoked().keys().filter(later).take(len);
    let listed = world.inventory.machines().map(|(id, _)| id).filter(later).take(len);
    let ids: std::collections::BTreeSet<&MachineId> = recorded.chain(revoked).chain(listed).collect();
    ids.into_iter().take(len).filter_map(|id| view(world, reports, id)).collect()
}
