//! The operators' calls that restrict where keys may be used.

use cinnabar_authority_api::http::{Restricted, RestrictionRequest, RestrictionStatus};

use super::Request;
use super::answers::{Answer, Reply};
use crate::customers::uploads::acknowledged;
use crate::rotation::wrapping::pending;

/// `GET /v1/restriction`
pub(super) async fn status(request: Request) -> Reply<RestrictionStatus> {
    let restriction = request.api.admin()?.restrictions.current();
    let pending = pending(&request.api.uploads.publisher.record_index().read());
    Answer::ok(&RestrictionStatus { restriction, customer_keys_left: pending.customer_keys })
}

/// `PUT /v1/restriction`
pub(super) async fn restrict(request: Request) -> Reply<Restricted> {
    let RestrictionRequest { policy: text, acknowledge, dry_run } = request.json()?;
    let acknowledged = acknowledged(&acknowledge)?;
    Answer::ok(&request.api.admin()?.restrictions.set(&request.actor(), &text, acknowledged, dry_run).await?)
}

/// `DELETE /v1/restriction`
pub(super) async fn lift(request: Request) -> Reply<Restricted> {
    let dry_run = request.query.flag("dry_run")?;
    Answer::ok(&request.api.admin()?.restrictions.lift(&request.actor(), dry_run).await?)
}
