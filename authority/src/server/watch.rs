//! The operators' calls for alarms and canaries, and to reload the inventory.

use std::collections::BTreeSet;

use cinnabar_authority_api::http::{AlarmsAnswer, Blocker, ReloadRequest, Reloaded, Shares};

use super::answers::{Answer, Reply};
use super::{Request, not_served};
use crate::app::reload::reload;
use crate::customers::policies::revocation::unrotated;

/// `GET /v1/alarms`
pub(super) async fn alarms(request: Request) -> Reply<AlarmsAnswer> {
    let mut found = request.api.watch.get().ok_or_else(not_served)?.alarms();
    // The last evaluation may be older than a revocation that the caller has just made.
    found.unrotated = unrotated(&request.api.uploads.publisher.record_index().read(), &BTreeSet::new());
    let mut alarms = found.lines();
    alarms.extend(request.api.admin.get().and_then(|admin| lift_alarm(&admin.rotations.lift_waits_for())));
    alarms.extend(request.api.app.get().into_iter().flat_map(|app| app.replication.problems()));
    Answer::ok(&AlarmsAnswer { alarms, found })
}

/// The alarm while keys are still under a restriction that was lifted.
pub(super) fn lift_alarm(waits: &[Blocker]) -> Option<String> {
    let wait = |Blocker { reason, advice, .. }: &Blocker| {
        if advice.is_empty() { reason.clone() } else { format!("{reason} (`{advice}`)") }
    };
    let waits = waits.iter().map(wait).collect::<Vec<_>>().join("; ");
    (!waits.is_empty()).then(|| format!("The lift of the restriction is not complete. It waits for {waits}."))
}

/// `GET /v1/canaries`
pub(super) async fn canaries(request: Request) -> Reply<Shares> {
    let canaries = request.api.canaries.get().ok_or_else(not_served)?.clone();
    Answer::ok(&request.api.uploads.blocking(move |_| Ok(canaries.shares())).await?)
}

/// `POST /v1/inventory:reload`
pub(super) async fn reload_inventory(request: Request) -> Reply<Reloaded> {
    let ReloadRequest { confirm, dry_run } = request.json()?;
    let app = request.api.app.get().ok_or_else(not_served)?;
    Answer::ok(&reload(app, &request.actor(), confirm.as_deref(), dry_run).await?)
}
