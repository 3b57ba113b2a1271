//! The data centers as a map shows them: their regions, their distances, and their routes under a policy.

use std::collections::BTreeMap;
use std::sync::Arc;

use cinnabar_authority_api::DataCenterId;
use cinnabar_authority_api::http::Details;

use super::{Decision, Policies};
use crate::fleet::losses::details;
use crate::fleet::preview::RoundTrips;
use crate::problem::Problem;

impl Policies {
    /// The round trips that machines reported.
    pub fn measured(&self) -> Arc<RoundTrips> {
        self.measured.load_full()
    }

    /// Every data center with a live machine, and its regions.
    ///
    /// # Errors
    /// `unavailable` without schema or generation.
    pub fn regions_of_all(&self) -> Result<BTreeMap<DataCenterId, Vec<String>>, Problem> {
        let fleet = self.fleet()?;
        let regions = |id: &DataCenterId| {
            let within = fleet.regions().iter().filter(|(_, centers)| centers.contains(id));
            (id.clone(), within.map(|(region, _)| region.clone()).collect())
        };
        Ok(fleet.sets.iter().flat_map(|(_, centers)| centers).map(regions).collect())
    }

    /// Routes and losses under a decided policy. Takes some milliseconds.
    ///
    /// # Errors
    /// `unavailable` without schema or generation.
    pub fn details(&self, decision: &Decision) -> Result<Details, Problem> {
        let fleet = self.fleet()?;
        let all = fleet.sets.iter().flat_map(|(_, centers)| centers).collect();
        let holders = decision.preview.holders.data_centers.iter().collect();
        Ok(details(&all, &holders, &self.inventory.load(), &self.measured.load()))
    }
}
