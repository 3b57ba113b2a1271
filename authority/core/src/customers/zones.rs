//! Zones and their tokens: the owners of names, and the programs that may act for them.
//!
//! Flow: an operator adds a zone with its domains and creates tokens for it; a customer's program sends one with each
//! request, and [`Zones::authenticate`] returns its zone.
//! Invariant: a name has one owner, so no two zones overlap, even if two processes add them at the same time; a domain
//! cannot leave a zone while a certificate uses it; a zone can be removed only when it is empty, and its tokens are
//! deleted with it. A token's text is returned once and never stored.

mod clients;
mod tokens;

use std::sync::Arc;

use cinnabar_authority_api::http::ZoneView;
use cinnabar_authority_api::limits::ZONE_DOMAINS_MAX;
use cinnabar_authority_api::records::{Content, TokenScope, Zone, ZoneLimits, overlap};
use cinnabar_authority_api::{CertId, Hostname, RecordKey, ZoneId, canary};
use cinnabar_runtime::Env;

use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::customers::tokens as texts;
use crate::customers::tokens::PresentedToken;
use crate::input::hostname::domain_from_user;
use crate::limits::{DATA_CENTERS_MIN_DEFAULT, ZONE_CHANGES_DEFAULT, ZONE_KEYS_DEFAULT};
use crate::problem::{Code, Problem, echo, not_found};
use crate::records::former;
use crate::records::publisher::{Plan, Publisher};
use crate::records::record_index::RecordIndex;

/// Changes to a zone's limits; absent fields keep their values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LimitsChange {
    /// Minimum number of data centers that should hold a key.
    pub data_centers_min: Option<u16>,
    /// Maximum number of certificates and secrets.
    pub keys_max: Option<u32>,
    /// Maximum number of changes per minute.
    pub changes_per_minute: Option<u32>,
}

impl LimitsChange {
    /// The old limits with these changes applied.
    #[must_use]
    pub fn over(self, old: ZoneLimits) -> ZoneLimits {
        ZoneLimits {
            data_centers_min: self.data_centers_min.unwrap_or(old.data_centers_min),
            keys_max: self.keys_max.unwrap_or(old.keys_max),
            changes_per_minute: self.changes_per_minute.unwrap_or(old.changes_per_minute),
        }
    }
}

/// Default limits of a zone.
pub const LIMITS_DEFAULT: ZoneLimits = ZoneLimits {
    data_centers_min: DATA_CENTERS_MIN_DEFAULT,
    keys_max: ZONE_KEYS_DEFAULT,
    changes_per_minute: ZONE_CHANGES_DEFAULT,
};

/// A caller with a zone's token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneCaller {
    /// The zone that it acts for.
    pub zone: ZoneId,
    /// The token's public id.
    pub token: CertId,
    /// Last valid moment of the token, in milliseconds since 1970; 0 if it does not expire.
    pub expires_ms: u64,
}

/// The caller that a token identifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenOwner {
    /// A zone's program.
    Zone(ZoneCaller),
    /// An operator's program: the operator who created the token, its public id and its name.
    Operator(String),
}

/// Manages zones and their tokens.
pub struct Zones {
    /// Writes records, and has the record index.
    pub publisher: Arc<Publisher>,
    /// The audit log, which contains each change before it is stored.
    pub audit: Arc<Audit>,
    /// Clocks and randomness.
    pub env: Env,
}

impl Zones {
    /// Adds a zone. `domains` are as people write them.
    ///
    /// # Errors
    /// `domain-malformed`, `zone-overlap`, `conflict` if there is already a zone with that id, `unavailable`.
    pub async fn add(
        &self,
        actor: &str,
        id: ZoneId,
        domains: &[String],
        limits: LimitsChange,
    ) -> Result<ZoneView, Problem> {
        let zone = Zone { id, domains: read_domains(domains)?, limits: limits.over(LIMITS_DEFAULT) };
        let check = |record_index: &RecordIndex| {
            if record_index.standing(&zone.key()).live {
                return Err(Problem::new(Code::Conflict, format!("Zone {} already exists.", zone.id)).at("/id"));
            }
            check_overlap(record_index, &zone)
        };
        check(&self.publisher.record_index().read())?;
        self.record_zone(actor, "add zone", &zone).await?;
        former::disown(&self.publisher, &zone.id).await?;
        let written = self.publisher.transact(|record_index| {
            check(record_index)?;
            let mut plan = Plan::new();
            meet_others(record_index, &mut plan)?;
            plan.put(zone.clone());
            Ok::<_, Problem>((plan, ()))
        });
        written.await?;
        Ok(ZoneView { id: zone.id, domains: zone.domains, limits: zone.limits, keys: 0 })
    }

    /// Changes a zone's domains, limits or both.
    ///
    /// # Errors
    /// `not-found`, `domain-malformed`, `zone-overlap`, `zone-in-use` for a domain that a certificate uses,
    /// `unavailable`.
    pub async fn change(
        &self,
        actor: &str,
        id: &ZoneId,
        domains: Option<&[String]>,
        limits: LimitsChange,
    ) -> Result<ZoneView, Problem> {
        let domains = domains.map(read_domains).transpose()?;
        let change = |record_index: &RecordIndex| {
            let mut zone = record_index.zones().get(id).cloned().ok_or_else(|| not_found("zone"))?;
            zone.limits = limits.over(zone.limits);
            if let Some(domains) = &domains {
                zone.domains.clone_from(domains);
                check_overlap(record_index, &zone)?;
                check_stays(record_index, &zone)?;
            }
            Ok::<_, Problem>(zone)
        };
        let planned = change(&self.publisher.record_index().read())?;
        self.record_zone(actor, "change zone", &planned).await?;
        let written = self.publisher.transact(|record_index| {
            let zone = change(record_index)?;
            let mut plan = Plan::new();
            if domains.is_some() {
                meet_others(record_index, &mut plan)?;
            }
            plan.put(zone.clone());
            Ok::<_, Problem>((plan, view(record_index, &zone)))
        });
        Ok(written.await?.0)
    }

    /// Removes an empty zone, and its tokens.
    ///
    /// # Errors
    /// `not-found`, `zone-in-use`, `unavailable`.
    pub async fn remove(&self, actor: &str, id: &ZoneId) -> Result<(), Problem> {
        let check = |record_index: &RecordIndex| {
            let zone = record_index.zones().get(id).ok_or_else(|| not_found("zone"))?;
            match view(record_index, zone).keys {
                // A later owner of this id must not get them.
                0 if record_index.requests().ids_in(id).next().is_some() => {
                    Err(Problem::new(Code::ZoneInUse, format!("Zone {id} still has requests for certificates.")))
                }
                0 => clients::check_unused(record_index, id),
                keys => Err(Problem::new(Code::ZoneInUse, format!("Zone {id} still holds {keys} keys."))),
            }
        };
        check(&self.publisher.record_index().read())?;
        record_action(&self.audit, actor, "remove zone", &RecordKey::Zone(id.clone()), &[]).await?;
        let written = self.publisher.transact(|record_index| {
            check(record_index)?;
            let mut plan = Plan::new();
            plan.end::<Zone>(RecordKey::Zone(id.clone()));
            // A zone of the same name may be added later, for another owner: no token of this one may work for it.
            for token in tokens::of_scope(record_index, &TokenScope::Zone(id.clone())) {
                texts::end(&mut plan, record_index, &token.id);
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }

    async fn record_zone(&self, actor: &str, action: &'static str, zone: &Zone) -> Result<(), Problem> {
        let domains = zone.domains.iter().map(Hostname::as_str).collect::<Vec<_>>().join(" ");
        let details = [("domains", domains.as_str()), ("limits", &format!("{:?}", zone.limits))];
        record_action(&self.audit, actor, action, &zone.key(), &details).await
    }

    /// All zones, in the order of their ids.
    pub fn list(&self) -> Vec<ZoneView> {
        let record_index = self.publisher.record_index().read();
        record_index.zones().values().map(|zone| view(&record_index, zone)).collect()
    }

    /// One zone.
    ///
    /// # Errors
    /// `not-found`.
    pub fn get(&self, id: &ZoneId) -> Result<ZoneView, Problem> {
        let record_index = self.publisher.record_index().read();
        record_index.zones().get(id).map(|zone| view(&record_index, zone)).ok_or_else(|| not_found("zone"))
    }

    /// The caller that this text identifies; none if it is not a token, or a machine's, revoked or expired.
    pub fn authenticate(&self, text: &str) -> Option<TokenOwner> {
        self.owner(&PresentedToken::parse(text).ok()?)
    }

    /// As [`Zones::authenticate`], for a token that was presented earlier.
    pub fn owner(&self, presented: &PresentedToken) -> Option<TokenOwner> {
        let record_index = self.publisher.record_index().read();
        let token = presented.record(&record_index, self.env.clock.unix_ms()).ok()?;
        match &token.scope {
            TokenScope::Machine(_) | TokenScope::NewMachine(_) => None,
            // The token's name is free text, so the responsible operator comes first.
            TokenScope::Operator => {
                let maker = record_index.maker(&token.id).map_or("?", |maker| maker.operator.as_str());
                Some(TokenOwner::Operator(format!("{maker} by token {} ({})", token.id, token.name)))
            }
            TokenScope::Zone(zone) => record_index.zones().contains_key(zone).then(|| {
                TokenOwner::Zone(ZoneCaller {
                    zone: zone.clone(),
                    token: token.id.clone(),
                    expires_ms: token.expires_ms,
                })
            }),
        }
    }
}

fn view(record_index: &RecordIndex, zone: &Zone) -> ZoneView {
    let keys = record_index.keys_of(&zone.id);
    ZoneView { id: zone.id.clone(), domains: zone.domains.clone(), limits: zone.limits, keys }
}

/// Parses domains as people write them.
fn read_domains(texts: &[String]) -> Result<Vec<Hostname>, Problem> {
    if texts.is_empty() || texts.len() > ZONE_DOMAINS_MAX {
        let detail = format!("A zone has 1 to {ZONE_DOMAINS_MAX} domains.");
        return Err(Problem::new(Code::InvalidField, detail).at("/domains"));
    }
    let mut domains: Vec<Hostname> = Vec::with_capacity(texts.len());
    for (n, text) in texts.iter().enumerate() {
        let refused = |detail| Problem::new(Code::DomainMalformed, detail).at(format!("/domains/{n}"));
        let domain = domain_from_user(text).map_err(|error| refused(format!("`{}`: {error}.", echo(text))))?;
        if let Some(other) = domains.iter().find(|other| overlap(other, &domain)) {
            return Err(refused(format!("`{domain}` and `{other}` overlap; the shorter one is enough.")));
        }
        domains.push(domain);
    }
    Ok(domains)
}

/// Writes the signed head again, unchanged, together with a change of the owners of names. Two zones have no record in
/// common, so two processes could add overlapping zones at the same time without seeing each other's. With the head,
/// both write one common record: one of them finds that it has changed, and plans again with the other's zone in its
/// record index.
fn meet_others(record_index: &RecordIndex, plan: &mut Plan) -> Result<(), Problem> {
    let head = record_index.head().cloned().ok_or_else(|| {
        Problem::new(Code::Unavailable, "The authority has signed no head yet.").hint("Try again in a few seconds.")
    })?;
    plan.put(head);
    Ok(())
}

/// Compares every domain with those of all other zones. Two domains also overlap if one is below the other.
fn check_overlap(record_index: &RecordIndex, zone: &Zone) -> Result<(), Problem> {
    if canary::is_zone(&zone.id) {
        let detail = format!("The id {} is reserved for the authority's canaries.", zone.id);
        return Err(Problem::new(Code::Conflict, detail).at("/id").hint("Choose another id."));
    }
    if let Some(n) = zone.domains.iter().position(canary::is_reserved) {
        let detail = format!("`{}` is reserved for the authority's canaries.", zone.domains[n]);
        return Err(Problem::new(Code::ZoneOverlap, detail).at(format!("/domains/{n}")).hint("Choose another domain."));
    }
    for other in record_index.zones().values().filter(|other| other.id != zone.id) {
        for theirs in &other.domains {
            if let Some(n) = zone.domains.iter().position(|ours| overlap(ours, theirs)) {
                let detail = format!("`{}` overlaps with `{theirs}` of zone {}.", zone.domains[n], other.id);
                return Err(Problem::new(Code::ZoneOverlap, detail).at(format!("/domains/{n}")));
            }
        }
    }
    Ok(())
}

/// Checks that every name of the zone's certificates stays inside it.
fn check_stays(record_index: &RecordIndex, zone: &Zone) -> Result<(), Problem> {
    for (id, info) in record_index.certs_of(&zone.id) {
        if let Some(name) = crate::input::hostname::first_outside(&info.hostnames, &zone.domains) {
            let detail = format!("`{name}` of certificate {id} would be outside the zone.");
            return Err(Problem::new(Code::ZoneInUse, detail).at("/domains"));
        }
    }
    Ok(())
}
