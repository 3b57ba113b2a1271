//! The operators' calls for zones and their tokens.

use cinnabar_authority_api::CertId;
use cinnabar_authority_api::http::{
    NewToken, Removed, TOKEN_LIFE_S_MAX, TokenList, ZONE_CHANGES_MAX, ZONE_KEYS_MAX, ZonePage, ZoneView,
};

use super::Request;
use super::answers::{Answer, Reply};
use crate::customers::zones::LimitsChange;
use crate::input::fields::Fields;
use crate::problem::{Code, Problem};

fn limits(fields: &mut Fields) -> Result<LimitsChange, Problem> {
    let Some(mut limits) = fields.object("limits")? else { return Ok(LimitsChange::default()) };
    let mut number = |name: &str, least: u32, most: u32| {
        let found = limits.number(name, u64::from(least), u64::from(most))?;
        Ok::<_, Problem>(found.and_then(|number| u32::try_from(number).ok()))
    };
    let change = LimitsChange {
        data_centers_min: number("data_centers_min", 1, u32::from(u16::MAX))?.and_then(|n| u16::try_from(n).ok()),
        keys_max: number("keys_max", 0, ZONE_KEYS_MAX)?,
        changes_per_minute: number("changes_per_minute", 0, ZONE_CHANGES_MAX)?,
    };
    limits.finish()?;
    Ok(change)
}

pub(super) async fn add(request: Request) -> Reply<ZoneView> {
    let mut fields = Fields::parse(&request.body)?;
    let id = fields.required_text("id")?;
    let domains = fields.texts("domains")?;
    let limits = limits(&mut fields)?;
    fields.finish()?;
    request.query.finish()?;
    let id = id.parse().map_err(|error| Problem::new(Code::InvalidField, format!("{error}.")).at("/id"))?;
    let view = request.api.zones.add(&request.actor(), id, &domains, limits).await?;
    Answer::created(&view, format!("/v1/zones/{}", view.id))
}

pub(super) async fn list(mut request: Request) -> Reply<ZonePage> {
    let paging = request.query.paging()?;
    request.query.finish()?;
    let mut zones = request.api.zones.list();
    let total = zones.len();
    let zones: Vec<_> = zones.drain(paging.range(total)).collect();
    Answer::ok(&ZonePage { zones, paging, total })
}

pub(super) async fn get(request: Request) -> Reply<ZoneView> {
    let zone = request.zone()?;
    request.query.finish()?;
    Answer::ok(&request.api.zones.get(&zone)?)
}

pub(super) async fn change(request: Request) -> Reply<ZoneView> {
    let zone = request.zone()?;
    let mut fields = Fields::parse(&request.body)?;
    let domains = fields.texts("domains")?;
    let limits = limits(&mut fields)?;
    fields.finish()?;
    request.query.finish()?;
    let domains = (!domains.is_empty()).then_some(domains.as_slice());
    Answer::ok(&request.api.zones.change(&request.actor(), &zone, domains, limits).await?)
}

pub(super) async fn remove(request: Request) -> Reply<Removed> {
    let zone = request.zone()?;
    request.query.finish()?;
    request.api.zones.remove(&request.actor(), &zone).await?;
    Answer::ok(&Removed { id: zone.into(), deleted: true })
}

pub(super) async fn create_token(request: Request) -> Reply<NewToken> {
    let (zone, operator) = (request.zone()?, request.operator()?);
    let mut fields = Fields::parse(&request.body)?;
    let name = fields.text("name")?.unwrap_or_default();
    let life_s = fields.number("expires_in_s", 1, TOKEN_LIFE_S_MAX)?;
    fields.finish()?;
    request.query.finish()?;
    let made = request.api.zones.create_token(&operator, &zone, &name, life_s).await?;
    Answer::created(&made, format!("/v1/zones/{zone}/tokens/{}", made.view.id))
}

pub(super) async fn list_tokens(request: Request) -> Reply<TokenList> {
    let zone = request.zone()?;
    request.query.finish()?;
    Answer::ok(&TokenList { tokens: request.api.zones.tokens(&zone)? })
}

pub(super) async fn revoke_token(request: Request) -> Reply<Removed> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("token")?);
    request.query.finish()?;
    request.api.zones.revoke_token(&request.actor(), &zone, &id).await?;
    Answer::ok(&Removed { id: id.into(), deleted: true })
}

pub(super) async fn create_operator_token(request: Request) -> Reply<NewToken> {
    let operator = request.operator()?;
    let mut fields = Fields::parse(&request.body)?;
    let name = fields.required_text("name")?;
    let life_s = fields.number("expires_in_s", 1, TOKEN_LIFE_S_MAX)?;
    fields.finish()?;
    request.query.finish()?;
    let made = request.api.zones.create_operator_token(&operator, &name, life_s).await?;
    Answer::created(&made, format!("/v1/operator_tokens/{}", made.view.id))
}

pub(super) async fn list_operator_tokens(request: Request) -> Reply<TokenList> {
    request.query.finish()?;
    Answer::ok(&TokenList { tokens: request.api.zones.operator_tokens()? })
}

pub(super) async fn revoke_operator_token(request: Request) -> Reply<Removed> {
    let id = request.name::<CertId>("token")?;
    request.query.finish()?;
    request.api.zones.revoke_operator_token(&request.actor(), &id).await?;
    Answer::ok(&Removed { id: id.into(), deleted: true })
}
