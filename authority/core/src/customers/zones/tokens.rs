//! Tokens by their scope: zones' tokens for customers, operators' tokens for programs that cannot present a
//! certificate.
//!
//! Invariant: a token's text is returned once and stored as a digest only; the token is invalid once it is revoked,
//! expired, or created with a certificate that was revoked. Only an operator's certificate can create one, and no
//! operator's token outlives that certificate. A customer's token may: the customer's programs continue to work when an
//! operator's certificate is renewed.

use std::collections::BTreeSet;

use cinnabar_authority_api::http::{NewToken, TOKEN_LIFE_S_MAX, TokenView};
use cinnabar_authority_api::limits::ID_BYTES_MAX;
use cinnabar_authority_api::records::{Content, Token, TokenScope};
use cinnabar_authority_api::{CertId, RecordKey, ZoneId};
use cinnabar_runtime::NodeName;
use cinnabar_runtime::timestamp::rfc3339;

use super::Zones;
use crate::audit::actions::record_action;
use crate::customers::tokens::{self, TokenMaker};
use crate::limits::{OPERATOR_TOKENS_MAX, ZONE_TOKENS_MAX};
use crate::problem::{Code, Problem, internal, not_found};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// Tokens of revoked certificates that are deleted in one change.
const ENDED_AT_ONCE: usize = 100;

pub(super) fn of_scope<'a>(record_index: &'a RecordIndex, scope: &'a TokenScope) -> impl Iterator<Item = &'a Token> {
    record_index.tokens().filter(move |token| token.scope == *scope)
}

fn check_zone(record_index: &RecordIndex, scope: &TokenScope) -> Result<(), Problem> {
    match scope {
        TokenScope::Zone(zone) if !record_index.zones().contains_key(zone) => Err(not_found("zone")),
        _ => Ok(()),
    }
}

/// The valid tokens of a scope, and the invalid ones.
fn divided<'a>(record_index: &'a RecordIndex, scope: &'a TokenScope, now_ms: u64) -> (Vec<&'a Token>, Vec<&'a Token>) {
    of_scope(record_index, scope).partition(|token| tokens::fault(record_index, token, now_ms).is_none())
}

/// The invalid tokens that a new one replaces. A certificate that was revoked by mistake gets its tokens back, so these
/// are deleted only if there is no other room.
fn outdated(record_index: &RecordIndex, scope: &TokenScope, now_ms: u64) -> Vec<CertId> {
    let (good, mut others) = divided(record_index, scope, now_ms);
    let kept = |token: &&Token| {
        tokens::lost_its_maker(record_index, token) && !tokens::lost_its_maker_for_good(record_index, token, now_ms)
    };
    others.sort_by_key(kept);
    let over = others.iter().filter(|token| !kept(token)).count();
    let too_many = (good.len() + others.len() + 1).saturating_sub(most(scope));
    others.iter().take(over.max(too_many)).map(|token| token.id.clone()).collect()
}

/// Maximum number of tokens of a scope.
fn most(scope: &TokenScope) -> usize {
    if let TokenScope::Zone(_) = scope { ZONE_TOKENS_MAX } else { OPERATOR_TOKENS_MAX }
}

/// Checks that there is room for another token.
fn check_quota(record_index: &RecordIndex, scope: &TokenScope, now_ms: u64) -> Result<(), Problem> {
    check_zone(record_index, scope)?;
    let most = most(scope);
    if divided(record_index, scope, now_ms).0.len() < most {
        return Ok(());
    }
    let detail = match scope {
        TokenScope::Zone(zone) => format!("Zone {zone} has {most} tokens, which is its limit."),
        _ => format!("There are {most} operators' tokens, which is the limit."),
    };
    Err(Problem::new(Code::Quota, detail).hint("Revoke those that nobody uses."))
}

fn check_name(name: &str, least: usize) -> Result<(), Problem> {
    let says = if least > 0 { name.trim().len() } else { name.len() };
    if says >= least && name.len() <= ID_BYTES_MAX && !name.chars().any(char::is_control) {
        return Ok(());
    }
    let range = if least > 0 { format!("{least} to") } else { "at most".to_owned() };
    let detail = format!("`name` has {range} {ID_BYTES_MAX} bytes, none of them a control character.");
    Err(Problem::new(Code::InvalidField, detail).at("/name"))
}

/// The audit log's names for creating and for revoking a token.
fn actions(scope: &TokenScope) -> [&'static str; 2] {
    match scope {
        TokenScope::Zone(_) => ["create token", "revoke token"],
        _ => ["create operator token", "revoke operator token"],
    }
}

/// The zone of a scope; none for an operator's.
fn zone(scope: &TokenScope) -> Option<&ZoneId> {
    if let TokenScope::Zone(zone) = scope { Some(zone) } else { None }
}

/// The scope of a zone's tokens; without a zone, that of operators' tokens.
fn scope_of(zone: Option<&ZoneId>) -> TokenScope {
    zone.cloned().map_or(TokenScope::Operator, TokenScope::Zone)
}

fn view(token: &Token, made_by: Option<NodeName>) -> TokenView {
    let expires_on = tokens::expires_on(token.expires_ms);
    TokenView { id: token.id.clone(), name: token.name.clone(), expires_on, made_by }
}

impl Zones {
    /// Creates a token of a zone, or without a zone an operator's token. `life_s` is its lifetime in seconds; none for
    /// a token that does not expire. An operator's token needs a name, and never outlives the certificate.
    ///
    /// # Errors
    /// `not-found`, `invalid-field`, `quota`, `unavailable`.
    pub async fn create_token(
        &self,
        by: &TokenMaker,
        zone: Option<&ZoneId>,
        name: &str,
        life_s: Option<u64>,
    ) -> Result<NewToken, Problem> {
        check_name(name, usize::from(zone.is_none()))?;
        let (scope, now_ms) = (scope_of(zone), self.env.clock.unix_ms());
        let mut expires_ms = life_s.map(|life_s| now_ms.saturating_add(life_s.min(TOKEN_LIFE_S_MAX) * 1_000));
        if scope == TokenScope::Operator {
            expires_ms = Some(expires_ms.unwrap_or(u64::MAX).min(by.expires_ms));
        }
        let expires_ms = expires_ms.unwrap_or(0);
        check_quota(&self.publisher.record_index().read(), &scope, now_ms)?;
        let minted = tokens::mint(&*self.env.rng, scope.clone(), name, expires_ms);
        let (text, token) = minted.map_err(|error| internal("no randomness", &error))?;
        let expires_on = if expires_ms == 0 { "never".to_owned() } else { rfc3339(expires_ms / 1_000) };
        let mut details: Vec<_> = zone.map(|zone| ("zone", zone.as_str())).into_iter().collect();
        details.extend([("name", name), ("expires_on", &expires_on)]);
        record_action(&self.audit, &by.actor(), actions(&scope)[0], &token.key(), &details).await?;
        let written = self.publisher.transact(|record_index| {
            check_quota(record_index, &scope, now_ms)?;
            let mut plan = Plan::new();
            if let Some(zone) = zone {
                plan.rest_on(RecordKey::Zone(zone.clone()));
            }
            for old in outdated(record_index, &scope, now_ms) {
                tokens::end(&mut plan, record_index, &old);
            }
            by.put(&mut plan, token.clone());
            Ok::<_, Problem>((plan, ()))
        });
        written.await?;
        Ok(NewToken { view: view(&token, Some(by.name.clone())), text })
    }

    /// The valid tokens of a zone, or without a zone those of operators, in the order of their ids.
    ///
    /// # Errors
    /// `not-found` for an unknown zone.
    pub fn tokens(&self, zone: Option<&ZoneId>) -> Result<Vec<TokenView>, Problem> {
        let (scope, record_index) = (scope_of(zone), self.publisher.record_index().read());
        check_zone(&record_index, &scope)?;
        let shown = |token: &Token| view(token, record_index.maker(&token.id).map(|maker| maker.operator.clone()));
        let (valid, _) = divided(&record_index, &scope, self.env.clock.unix_ms());
        let mut views: Vec<TokenView> = valid.into_iter().map(shown).collect();
        views.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(views)
    }

    /// Revokes a token of a zone, or without a zone an operator's token. It is invalid from the answer on.
    ///
    /// # Errors
    /// `not-found`, also for a token of another scope; `unavailable`.
    pub async fn revoke_token(&self, actor: &str, zone: Option<&ZoneId>, id: &CertId) -> Result<(), Problem> {
        let scope = scope_of(zone);
        let check = |record_index: &RecordIndex| {
            let found = record_index.token(id).is_some_and(|token| token.scope == scope);
            if found { Ok(()) } else { Err(not_found("token")) }
        };
        check(&self.publisher.record_index().read())?;
        let key = RecordKey::Token(id.clone());
        let details: Vec<_> = zone.map(|zone| ("zone", zone.as_str())).into_iter().collect();
        record_action(&self.audit, actor, actions(&scope)[1], &key, &details).await?;
        let written = self.publisher.transact_urgently(|record_index| {
            check(record_index)?;
            let mut plan = Plan::new();
            tokens::end(&mut plan, record_index, id);
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }

    /// Deletes the tokens of every scope whose certificate was revoked at least a day ago. They are invalid since the
    /// revocation. The deletion keeps them invalid when the revocation is forgotten, which is due once the certificate
    /// has expired. If a revocation is forgotten sooner, it was a mistake, and its tokens become valid again.
    ///
    /// # Errors
    /// `unavailable`: call it again.
    pub async fn end_revoked(&self) -> Result<(), Problem> {
        let now_ms = self.env.clock.unix_ms();
        let over =
            |record_index: &RecordIndex, token: &Token| tokens::lost_its_maker_for_good(record_index, token, now_ms);
        let revoked = |record_index: &RecordIndex| -> Vec<Token> {
            record_index.tokens().filter(|token| over(record_index, token)).take(ENDED_AT_ONCE).cloned().collect()
        };
        let found = revoked(&self.publisher.record_index().read());
        if found.is_empty() {
            return Ok(());
        }
        let ids = found.iter().map(|token| token.id.as_str()).collect::<Vec<_>>().join(" ");
        let zones: BTreeSet<&str> = found.iter().filter_map(|token| zone(&token.scope)).map(ZoneId::as_str).collect();
        let zones = zones.into_iter().collect::<Vec<_>>().join(" ");
        let subject = format!("{} tokens", found.len());
        let details = [("tokens", ids.as_str()), ("zones", &zones)];
        record_action(&self.audit, "authority", "end tokens of a revoked certificate", &subject, &details).await?;
        let written = self.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            for token in
                found.iter().filter(|token| record_index.token(&token.id).is_some() && over(record_index, token))
            {
                tokens::end(&mut plan, record_index, &token.id);
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }
}
