//! The operators' calls that restrict where keys may be used.

use std::sync::Arc;

use cinnabar_authority_api::http::{Restricted, RestrictionRequest, RestrictionStatus};
use cinnabar_authority_api::records::Because;

use super::Request;
use super::answers::{Answer, Reply};
use crate::customers::uploads::acknowledged;
use crate::problem::Problem;
use crate::rotation::Rotations;
use crate::rotation::restriction::{Restrictions, Wanted};
use crate::rotation::wrapping::pending;

/// `GET /v1/restriction`
pub(super) async fn status(request: Request) -> Reply<RestrictionStatus> {
    let rotations = &request.api.admin()?.rotations;
    let (restriction, lift_waits_for) = (rotations.status().restriction, rotations.lift_waits_for());
    let pending = pending(&request.api.uploads.publisher.record_index().read());
    Answer::ok(&RestrictionStatus { restriction, customer_keys_left: pending.customer_keys, lift_waits_for })
}

/// `PUT /v1/restriction`
pub(super) async fn restrict(request: Request) -> Reply<Restricted> {
    let wanted: RestrictionRequest = request.json()?;
    let acknowledged = acknowledged(&wanted.acknowledge)?;
    let (admin, actor) = (request.api.admin()?, request.actor());
    Answer::ok(&apply(&admin.restrictions, &admin.rotations, &actor, wanted, acknowledged).await?)
}

/// The restriction is written first: it must not wait for an unseal or for another rotation.
pub(super) async fn apply(
    restrictions: &Arc<Restrictions>,
    rotations: &Rotations,
    actor: &str,
    wanted: RestrictionRequest,
    acknowledged: bool,
) -> Result<Restricted, Problem> {
    let RestrictionRequest { policy: text, no_serving, rotate, dry_run, .. } = wanted;
    let mut restricted = restrictions.set(actor, Wanted { text, no_serving }, acknowledged, dry_run).await?;
    if rotate && ((dry_run && restricted.changed) || rotations.restriction_needs_one()) {
        let started = rotations.start(actor, Because::Routine, dry_run).await;
        started.map_err(|problem| not_rotated(&problem, dry_run))?;
    }
    if !dry_run {
        restricted.restriction = rotations.status().restriction;
    }
    Ok(restricted)
}

fn not_rotated(problem: &Problem, dry_run: bool) -> Problem {
    let (is, has) = if dry_run { ("would be", "would not start") } else { ("is", "has not started") };
    let detail = format!("The restriction {is} in force, but its rotation {has}. {}", problem.detail());
    let advice = problem.advice().map(|advice| format!("{advice} ")).unwrap_or_default();
    Problem::new(problem.code(), detail).hint(format!("{advice}Then run `cinnabar rotate start`."))
}

/// `DELETE /v1/restriction`
pub(super) async fn lift(request: Request) -> Reply<Restricted> {
    let (admin, dry_run) = (request.api.admin()?, request.query.flag("dry_run")?);
    let mut lifted = admin.restrictions.lift(&request.actor(), dry_run).await?;
    lifted.lift_waits_for = admin.rotations.lift_waits_for();
    Answer::ok(&lifted)
}
