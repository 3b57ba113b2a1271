//! Machines as operators see them.

use cinnabar_authority_api::http::{MachineView, ReportView, RevokedView};
use cinnabar_authority_api::records::MachineState;
use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_kv_api::StoreId;

use super::Machines;
use super::issue::World;
use crate::fleet::reports::Reports;

/// Largest number of machines on one page of a list.
pub const PAGE_LEN_MAX: usize = 1_000;

/// View of one machine; none if neither the records nor the inventory contain it.
pub fn view(world: World<'_>, reports: &Reports, id: &MachineId) -> Option<MachineView> {
    let (record, facts) = (world.record_index.machines().get(id), world.inventory.machine(id));
    let revoked = world.record_index.revoked().get(id);
    if record.is_none() && facts.is_none() && revoked.is_none() {
        return None;
    }
    let state = match (revoked, record.map(|record| record.state)) {
        (Some(_), _) => "revoked",
        (None, None) => "not-enrolled",
        (None, Some(MachineState::Live)) if world.record_index.unreachable().contains(id) => "unreachable",
        (None, Some(MachineState::Live)) => "live",
        (None, Some(MachineState::Draining)) => "draining",
    };
    let data_center = record.map(|record| &record.data_center).or(facts.map(|facts| &facts.data_center));
    let report = reports.of(id).map(|reported| ReportView {
        applied_index: reported.report.applied_index,
        store_id: reported.report.store_id.map_or(String::new(), |id| StoreId(id).to_string()),
        generation: reported.report.generation,
        schema: reported.report.schema,
        version: reported.report.version.clone(),
        at_ms: reported.at_ms,
    });
    Some(MachineView {
        id: id.clone(),
        data_center: data_center.cloned(),
        state: state.to_owned(),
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

    /// Data centers of `among` whose machines do not report.
    pub fn silent(&self, among: &[DataCenterId]) -> Vec<DataCenterId> {
        self.deps.reports.silent(among)
    }
}

/// One page of all machines in the records or the inventory, in order of their ids.
pub fn page(world: World<'_>, reports: &Reports, after: Option<&MachineId>, len: usize) -> Vec<MachineView> {
    let later = |id: &&MachineId| after.is_none_or(|after| **id > *after);
    let len = len.clamp(1, PAGE_LEN_MAX);
    let recorded = world.record_index.machines().keys().filter(later).take(len);
    let revoked = world.record_index.revoked().keys().filter(later).take(len);
    let listed = world.inventory.machines().map(|(id, _)| id).filter(later).take(len);
    let ids: std::collections::BTreeSet<&MachineId> = recorded.chain(revoked).chain(listed).collect();
    ids.into_iter().take(len).filter_map(|id| view(world, reports, id)).collect()
}
