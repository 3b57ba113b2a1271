//! Actions: each is written to the audit log before it is performed.
//!
//! Invariant: no action without its line on disk. A caller that gets an error here refuses the action, and nothing was
//! done.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_runtime::threads::blocking;

use crate::audit::{Audit, Entry};
use crate::metrics;
use crate::problem::{Code, Problem, internal};

/// Writes an action on a record or machine to the audit log, completely. Runs outside the asynchronous threads, because
/// it waits for the disk.
///
/// # Errors
/// `unavailable` if the line cannot be written; `quota` if the actor has spent its budget.
pub async fn record_action(
    audit: &Arc<Audit>,
    actor: &str,
    action: &'static str,
    subject: &(dyn Display + Sync),
    details: &[(&'static str, &str)],
) -> Result<(), Problem> {
    let (audit, actor, subject) = (audit.clone(), actor.to_owned(), subject.to_string());
    let details: Vec<(&'static str, String)> = details.iter().map(|(name, text)| (*name, (*text).to_owned())).collect();
    let appended = blocking(move || {
        audit.admit(&actor, action)?;
        let details: Vec<(&'static str, &str)> = details.iter().map(|(name, text)| (*name, text.as_str())).collect();
        let appended = audit.append(&Entry { actor: &actor, action, subject: &subject, details: &details });
        appended.map(drop).map_err(|error| {
            tracing::error!(%error, "cannot write the audit log: request refused");
            Problem::new(Code::Unavailable, "The audit log cannot be written, so nothing was changed.")
                .hint("An operator must free space on the authority's disk; then try again.")
        })
    });
    appended.await.map_err(|error| internal("the audit log", &error))?
}

/// As [`record_action`], for an action whose details may be long. If a trial of the action has ended with a `refusal`,
/// writes one short line about that instead.
///
/// # Errors
/// As [`record_action`]; the refusal.
pub async fn record_unless_refused(
    audit: &Arc<Audit>,
    actor: &str,
    action: &'static str,
    subject: &(dyn Display + Sync),
    details: &[(&'static str, &str)],
    refusal: Option<Problem>,
) -> Result<(), Problem> {
    let Some(problem) = refusal else { return record_action(audit, actor, action, subject, details).await };
    let details = [("request", action), ("problem", problem.code_str())];
    record_action(audit, actor, "refuse request", subject, &details).await?;
    Err(problem)
}

/// Interval between attempts to write to an audit log that failed.
const RESUME_INTERVAL: Duration = Duration::from_secs(2);

/// Continues the audit log automatically once its disk has room again, and sets its gauges. Runs until it is dropped.
pub async fn resume(audit: Arc<Audit>) {
    loop {
        let failing = audit.failing();
        let (reserve, share) = {
            let mut budgets = audit.budgets.lock();
            (budgets.conf.reserve.0, budgets.highest_share(audit.clock.unix_ms()))
        };
        metrics::audit_log(failing.is_some(), audit.free_bytes().saturating_sub(reserve), share);
        if failing.is_some() {
            let audit = audit.clone();
            if let Ok(Ok(())) = blocking(move || audit.recover()).await {
                tracing::info!("the audit log can be written again");
                continue;
            }
        }
        tokio::time::sleep(RESUME_INTERVAL).await;
    }
}
