//! The operators' calls that restrict where keys may be used.

use std::sync::Arc;

use cinnabar_authority_api::http::{Restricted, RestrictionRequest, RestrictionStatus};

use super::answers::{Answer, Reply};
use super::{Api, Request};
use crate::customers::uploads::acknowledged;
use crate::problem::{Code, Problem};
use crate::rotation::restriction::Restrictions;
use crate::rotation::wrapping::pending;

fn restrictions(api: &Api) -> Result<&Arc<Restrictions>, Problem> {
    api.restrictions.get().ok_or_else(|| Problem::new(Code::Unavailable, "Restrictions are not served here."))
}

/// `GET /v1/restriction`
pub(super) async fn status(request: Request) -> Reply<RestrictionStatus> {
    let restriction = restrictions(&request.api)?.current();
    let pending = pending(&request.api.uploads.publisher.record_index().read());
    Answer::ok(&RestrictionStatus { restriction, customer_keys_left: pending.customer_keys })
}

/// `PUT /v1/restriction`
pub(super) async fn restrict(request: Request) -> Reply<Restricted> {
    let RestrictionRequest { policy: text, acknowledge, dry_run } = request.json()?;
    let acknowledged = acknowledged(&acknowledge)?;
    Answer::ok(&restrictions(&request.api)?.set(&request.actor(), &text, acknowledged, dry_run).await?)
}

/// `DELETE /v1/restriction`
pub(super) async fn lift(request: Request) -> Reply<Restricted> {
    let dry_run = request.query.flag("dry_run")?;
    Answer::ok(&restrictions(&request.api)?.lift(&request.actor(), dry_run).await?)
}
