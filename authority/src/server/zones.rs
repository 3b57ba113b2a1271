//! The operators' calls for zones and their tokens.

use cinnabar_authority_api::CertId;
use cinnabar_authority_api::http::{
    LimitsRequest, NewToken, NewZone, Removed, TOKEN_LIFE_S_MAX, TokenList, TokenRequest, ZONE_CHANGES_MAX,
    ZONE_KEYS_MAX, ZoneChange, ZonePage, ZoneView,
};

use super::Request;
use super::answers::{Answer, Reply};
use crate::customers::zones::LimitsChange;
use crate::input::fields::{missing, within};
use crate::problem::{Code, Problem};

fn limits(sent: Option<LimitsRequest>) -> Result<LimitsChange, Problem> {
    let Some(sent) = sent else { return Ok(LimitsChange::default()) };
    Ok(LimitsChange {
        data_centers_min: within(sent.data_centers_min, &["limits", "data_centers_min"], 1, u16::MAX)?,
        keys_max: within(sent.keys_max, &["limits", "keys_max"], 0, ZONE_KEYS_MAX)?,
        changes_per_minute: within(sent.changes_per_minute, &["limits", "changes_per_minute"], 0, ZONE_CHANGES_MAX)?,
    })
}

pub(super) async fn add(request: Request) -> Reply<ZoneView> {
    let NewZone { id, domains, limits: sent } = request.json()?;
    let limits = limits(sent)?;
    let id = id.parse().map_err(|error| Problem::new(Code::InvalidField, format!("{error}.")).at("/id"))?;
    let view = request.api.zones.add(&request.actor(), id, &domains, limits).await?;
    Answer::created(&view, format!("/v1/zones/{}", view.id))
}

pub(super) async fn list(request: Request) -> Reply<ZonePage> {
    let paging = request.query.paging()?;
    let mut zones = request.api.zones.list();
    let total = zones.len();
    let zones: Vec<_> = zones.drain(paging.range(total)).collect();
    Answer::ok(&ZonePage { zones, paging, total })
}

pub(super) async fn get(request: Request) -> Reply<ZoneView> {
    let zone = request.zone()?;
    Answer::ok(&request.api.zones.get(&zone)?)
}

pub(super) async fn change(request: Request) -> Reply<ZoneView> {
    let zone = request.zone()?;
    let ZoneChange { domains, limits: sent } = request.json()?;
    let limits = limits(sent)?;
    let domains = (!domains.is_empty()).then_some(domains.as_slice());
    Answer::ok(&request.api.zones.change(&request.actor(), &zone, domains, limits).await?)
}

pub(super) async fn remove(request: Request) -> Reply<Removed> {
    let zone = request.zone()?;
    request.api.zones.remove(&request.actor(), &zone).await?;
    Answer::ok(&Removed { id: zone.into(), deleted: true })
}

pub(super) async fn create_token(request: Request) -> Reply<NewToken> {
    let (zone, operator) = (request.zone()?, request.operator()?);
    let TokenRequest { name, expires_in_s } = request.json()?;
    let name = name.unwrap_or_default();
    let life_s = within(expires_in_s, &["expires_in_s"], 1, TOKEN_LIFE_S_MAX)?;
    let made = request.api.zones.create_token(&operator, Some(&zone), &name, life_s).await?;
    Answer::created(&made, format!("/v1/zones/{zone}/tokens/{}", made.view.id))
}

pub(super) async fn list_tokens(request: Request) -> Reply<TokenList> {
    let zone = request.zone()?;
    Answer::ok(&TokenList { tokens: request.api.zones.tokens(Some(&zone))? })
}

pub(super) async fn revoke_token(request: Request) -> Reply<Removed> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("token")?);
    request.api.zones.revoke_token(&request.actor(), Some(&zone), &id).await?;
    Answer::ok(&Removed { id: id.into(), deleted: true })
}

pub(super) async fn create_operator_token(request: Request) -> Reply<NewToken> {
    let operator = request.operator()?;
    let TokenRequest { name, expires_in_s } = request.json()?;
    let name = name.ok_or_else(|| missing("name"))?;
    let life_s = within(expires_in_s, &["expires_in_s"], 1, TOKEN_LIFE_S_MAX)?;
    let made = request.api.zones.create_token(&operator, None, &name, life_s).await?;
    Answer::created(&made, format!("/v1/operator_tokens/{}", made.view.id))
}

pub(super) async fn list_operator_tokens(request: Request) -> Reply<TokenList> {
    Answer::ok(&TokenList { tokens: request.api.zones.tokens(None)? })
}

pub(super) async fn revoke_operator_token(request: Request) -> Reply<Removed> {
    let id = request.name::<CertId>("token")?;
    request.api.zones.revoke_token(&request.actor(), None, &id).await?;
    Answer::ok(&Removed { id: id.into(), deleted: true })
}
