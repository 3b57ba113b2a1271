//! The operators' calls for clients of the Keyless listener.

use std::collections::BTreeSet;
use std::str::FromStr;

use cinnabar_authority_api::http::{ClientList, ClientRemoved, ClientView, NewClient};
use cinnabar_authority_api::limits::{CLIENT_DATA_CENTERS_MAX, CLIENT_ZONES_MAX};
use cinnabar_authority_api::records::Client;
use cinnabar_authority_api::{CertId, NameError};

use super::Request;
use super::answers::{Answer, Reply};
use crate::input::certificate::of_client;
use crate::problem::{Code, Problem};

fn invalid(field: &str, detail: String) -> Problem {
    Problem::new(Code::InvalidField, detail).at(format!("/{field}"))
}

/// A list of 1 to `most` names.
fn names<T>(texts: &[String], field: &str, most: usize) -> Result<BTreeSet<T>, Problem>
where
    T: FromStr<Err = NameError> + Ord,
{
    if !(1..=most).contains(&texts.len()) {
        return Err(invalid(field, format!("`{field}` has 1 to {most} entries.")));
    }
    texts.iter().map(|text| text.parse().map_err(|error| invalid(field, format!("{error}.")))).collect()
}

pub(super) async fn add(request: Request) -> Reply<ClientView> {
    let NewClient { name, certificate, zones, data_centers } = request.json()?;
    let name = name.parse().map_err(|error| invalid("name", format!("{error}.")))?;
    let zones = names(&zones, "zones", CLIENT_ZONES_MAX)?;
    let data_centers = names(&data_centers, "data_centers", CLIENT_DATA_CENTERS_MAX)?;
    let (fingerprint, not_after_s) = of_client(&certificate, request.api.zones.env.clock.unix_ms() / 1_000)?;
    let client = Client { fingerprint, name, zones, data_centers, not_after_s };
    let view = request.api.zones.add_client(&request.actor(), client).await?;
    Answer::created(&view, format!("/v1/clients/{}", view.id))
}

pub(super) async fn list(request: Request) -> Reply<ClientList> {
    Answer::ok(&ClientList { clients: request.api.zones.clients() })
}

pub(super) async fn remove(request: Request) -> Reply<ClientRemoved> {
    let id = request.name::<CertId>("client")?;
    request.api.zones.remove_client(&request.actor(), &id).await?;
    Answer::ok(&ClientRemoved { id, deleted: true })
}
