//! `POST /v1/policies:check`: the effect of a policy, before anything is stored.

use cinnabar_authority_api::http::{PolicyCheck, PolicyRequest};

use super::Request;
use super::answers::{Answer, Reply};
use super::callers::Caller;
use crate::customers::policies::revocation::Waiver;
use crate::customers::uploads::acknowledged;
use crate::limits::DATA_CENTERS_MIN_DEFAULT;

pub(super) async fn check(request: Request) -> Reply<PolicyCheck> {
    let least = match &request.caller {
        Caller::Zone(token) => request.api.zones.get(&token.zone)?.limits.data_centers_min,
        _ => DATA_CENTERS_MIN_DEFAULT,
    };
    let PolicyRequest { policy, acknowledge, details: wants_details } = request.json()?;
    let text = policy.unwrap_or_default();
    let acknowledged = acknowledged(&acknowledge)?;
    let policies = request.api.policies().clone();
    let decided = request.api.uploads.blocking(move |_| {
        let decision = policies.decide(&text, "/policy")?;
        let matches_new = policies.matches_new_data_centers(&decision)?;
        let details = wants_details.then(|| policies.details(&decision)).transpose()?;
        Ok((decision, matches_new, details))
    });
    let (decision, matches_new_data_centers, details) = decided.await?;
    let warnings = decision.warnings(least);
    let verdict = match decision.redundancy(least, acknowledged, "/policy") {
        Err(_) => "needs_acknowledgement",
        Ok(()) if decision.is_open_to_revoked && Waiver::of(&acknowledge, None) == Waiver::None => {
            "needs_acknowledgement"
        }
        Ok(()) if warnings.is_empty() => "accepted",
        Ok(()) => "accepted_with_warnings",
    };
    let holders = &decision.preview.holders;
    let silent = request.api.machines.as_ref().map(|machines| machines.silent(&holders.data_centers));
    let names = holders.data_centers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Answer::ok(&PolicyCheck {
        policy: decision.shown_text().to_owned(),
        canonical: decision.compiled.canonical.clone(),
        compiled: decision.effective.policy.to_string(),
        policy_id: decision.id.to_string(),
        verdict: verdict.to_owned(),
        silent: silent.unwrap_or_default(),
        advised: least,
        warnings,
        equivalent_today: names,
        matches_new_data_centers,
        details,
        holders: decision.preview.holders,
        latency: decision.preview.latency,
        survives: decision.preview.survives,
    })
}
