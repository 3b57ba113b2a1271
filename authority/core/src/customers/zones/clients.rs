//! Clients of the Keyless listener: certificates that may request signatures of any digest with the keys of some zones.
//!
//! Invariant: a client names only zones that exist, and such a zone cannot be removed: a later owner of its name does
//! not inherit the client. A client is never changed, only removed and added again.

use std::collections::BTreeSet;
use std::fmt::Display;

use cinnabar_authority_api::http::ClientView;
use cinnabar_authority_api::records::{Client, Content};
use cinnabar_authority_api::{CertId, RecordKey, ZoneId};

use super::Zones;
use crate::audit::actions::record_action;
use crate::limits::CLIENTS_MAX;
use crate::problem::{Code, Problem, not_found};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

impl Zones {
    /// Adds a client.
    ///
    /// # Errors
    /// `invalid-field` for an unknown zone or data center, `conflict` if its certificate is a client's already,
    /// `quota`, `unavailable`.
    pub async fn add_client(&self, actor: &str, client: Client) -> Result<ClientView, Problem> {
        check_new(&self.publisher.record_index().read(), &client)?;
        let (zones, data_centers) = (words(&client.zones), words(&client.data_centers));
        let details = [("name", client.name.as_str()), ("zones", &zones), ("data_centers", &data_centers)];
        record_action(&self.audit, actor, "add client", &client.key(), &details).await?;
        let written = self.publisher.transact(|record_index| {
            check_new(record_index, &client)?;
            let mut plan = Plan::new();
            for zone in &client.zones {
                plan.rest_on(RecordKey::Zone(zone.clone()));
            }
            plan.put(client.clone());
            Ok::<_, Problem>((plan, ()))
        });
        written.await?;
        Ok(ClientView::from(&client))
    }

    /// Removes a client.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn remove_client(&self, actor: &str, id: &CertId) -> Result<(), Problem> {
        let key = RecordKey::Client(id.clone());
        let check =
            |record_index: &RecordIndex| record_index.clients().get(id).map(drop).ok_or_else(|| not_found("client"));
        check(&self.publisher.record_index().read())?;
        record_action(&self.audit, actor, "remove client", &key, &[]).await?;
        let written = self.publisher.transact(|record_index| {
            check(record_index)?;
            let mut plan = Plan::new();
            plan.end::<Client>(key.clone());
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }

    /// All clients, in the order of their ids.
    pub fn clients(&self) -> Vec<ClientView> {
        self.publisher.record_index().read().clients().values().map(ClientView::from).collect()
    }
}

/// Checks that no client names a zone.
pub(super) fn check_unused(record_index: &RecordIndex, zone: &ZoneId) -> Result<(), Problem> {
    let Some((id, client)) = record_index.clients().iter().find(|(_, client)| client.zones.contains(zone)) else {
        return Ok(());
    };
    let detail = format!("The Keyless client {} may still use zone {zone}.", client.name);
    Err(Problem::new(Code::ZoneInUse, detail).hint(format!("Remove it first: cinnabar client rm {id}")))
}

fn check_new(record_index: &RecordIndex, client: &Client) -> Result<(), Problem> {
    if let Some(zone) = client.zones.iter().find(|zone| !record_index.zones().contains_key(zone)) {
        return Err(Problem::new(Code::InvalidField, format!("There is no zone {zone}.")).at("/zones"));
    }
    let known: BTreeSet<_> = record_index.machines().values().map(|machine| &machine.data_center).collect();
    if let Some(name) = client.data_centers.iter().find(|name| !known.contains(name)) {
        let detail = format!("No machine is enrolled in data center {name}.");
        return Err(Problem::new(Code::InvalidField, detail).at("/data_centers"));
    }
    if let Some(known) = record_index.clients().get(&client.id()) {
        let detail = format!("This is already the certificate of client {}.", known.name);
        let hint = format!("To change it, remove it first: cinnabar client rm {}", known.id());
        return Err(Problem::new(Code::Conflict, detail).at("/certificate").hint(hint));
    }
    if record_index.clients().len() >= CLIENTS_MAX {
        let detail = format!("There are {CLIENTS_MAX} clients, which is the limit.");
        return Err(Problem::new(Code::Quota, detail).hint("Remove those that have expired."));
    }
    Ok(())
}

fn words(names: &BTreeSet<impl Display>) -> String {
    names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}
