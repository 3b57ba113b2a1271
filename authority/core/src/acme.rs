//! The ACME client (RFC 8555): gets and renews the certificates of standing orders.
//!
//! Flow: [`Acme::run`] starts an attempt for each order that is due. `exchange` takes it through the protocol, and
//! `https` carries its requests. The terminators answer its challenges (RFC 8737) from the store.
//! `revocation` revokes exposed certificates once they are replaced.
//! Invariant: the CA is untrusted. Its time, its bytes, and the attempts in all and for each zone are bounded, and
//! only other attempts wait for it. The account's key is only in this process's memory (docs/adr/0030-acme.md).

mod budget;
mod exchange;
mod https;
mod revocation;

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::records::Challenge;
use cinnabar_authority_api::{CertId, ZoneId};
use cinnabar_runtime::rates::LimiterClock;
use cinnabar_runtime::{Admission, Env};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::budget::Budget;
pub use self::exchange::Ca;
use crate::customers::uploads::certificates::requests::orders::{Attempt, acme_actor};
use crate::customers::uploads::{Upload, Uploads};
use crate::fleet::reports::Reports;
use crate::limits::{ACME_ARRIVAL_MAX, ACME_ATTEMPT_MAX, ACME_ATTEMPTS_MAX, ACME_UNREPORTED_WAIT};
use crate::metrics;
use crate::problem::Problem;

/// Longest interval between two searches for orders that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between two checks of the machines' reports.
const ARRIVAL_POLL: Duration = Duration::from_millis(250);

/// Service that gets and renews certificates.
pub struct Acme {
    uploads: Arc<Uploads>,
    reports: Arc<Reports>,
    ca: Ca,
    /// Running attempts: one for each zone.
    running: Admission<ZoneId>,
    budget: Mutex<Budget>,
}

impl Acme {
    /// Orders from this CA. The reports show which machines have a challenge.
    pub fn new(uploads: Arc<Uploads>, reports: Arc<Reports>, ca: Ca) -> Arc<Self> {
        let budget = Mutex::new(Budget::new(uploads.env.clock.clone(), &LimiterClock::wall(uploads.env.clock.clone())));
        Arc::new(Self { uploads, reports, ca, running: Admission::new(ACME_ATTEMPTS_MAX, 1), budget })
    }

    fn env(&self) -> &Env {
        &self.uploads.env
    }

    /// Runs attempts until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut attempts = JoinSet::new();
        loop {
            sleep(POLL_INTERVAL.min(self.ca.retry().as_duration())).await;
            while attempts.try_join_next().is_some() {}
            self.start(&mut attempts);
        }
    }

    /// Starts attempts for the orders that are due, as far as the limits allow.
    pub fn start(self: &Arc<Self>, attempts: &mut JoinSet<()>) {
        let (due, failing) = self.uploads.due_orders();
        metrics::acme_failing(failing);
        for (zone, id) in due {
            let (Ok(permit), this) = (self.running.try_admit(zone.clone()), self.clone()) else { continue };
            // Counted before it begins: an attempt that cannot take its order also writes to the audit log.
            let is_requested = self.uploads.is_requested(&zone, &id);
            if !self.budget.lock().take(&zone, is_requested) {
                continue;
            }
            attempts.spawn(async move {
                let has_failed = this.attempt(&zone, &id).await.unwrap_or_else(|problem| {
                    tracing::warn!(%zone, %id, problem = problem.detail(), "cannot write the state of an ACME order");
                    true
                });
                if has_failed {
                    this.budget.lock().fail(&zone);
                }
                drop(permit);
            });
        }
        self.start_revocations(attempts);
    }

    /// Starts the revocations that are due, in zones without a running attempt: replacements come first.
    fn start_revocations(self: &Arc<Self>, attempts: &mut JoinSet<()>) {
        let due = revocation::due(&self.uploads.publisher.record_index().read(), self.env().clock.unix_ms());
        for name in due {
            let (Ok(permit), this) = (self.running.try_admit(name.0.clone()), self.clone()) else { continue };
            attempts.spawn(async move {
                if let Err(problem) = this.revoke(&name).await {
                    tracing::warn!(zone = %name.0, problem = problem.detail(), "cannot record a revocation");
                }
                drop(permit);
            });
        }
    }

    /// Runs one attempt, unless another process has the order; returns whether it failed.
    async fn attempt(&self, zone: &ZoneId, id: &CertId) -> Result<bool, Problem> {
        let Some(mut attempt) = self.uploads.begin_attempt(zone, id, self.ca.retry().0).await? else {
            return Ok(false);
        };
        self.ca.directory().clone_into(&mut attempt.directory);
        let mut challenges = Vec::new();
        let outcome = timeout(ACME_ATTEMPT_MAX, self.obtain(&attempt, &mut challenges)).await;
        let failure = outcome.unwrap_or_else(|_| Err("The CA did not issue the certificate in time.".to_owned())).err();
        if failure.is_some() && self.uploads.is_delayed(zone, id) {
            tracing::info!(%zone, %id, "an ACME order waits for the rotation after a revocation");
            return self.uploads.end_attempt(&attempt, &challenges, failure.as_deref()).await.map(|()| false);
        }
        metrics::acme_attempt(failure.is_none()).increment(1);
        match failure {
            None => tracing::info!(%zone, %id, "the ACME CA issued a certificate"),
            Some(_) => tracing::warn!(%zone, %id, "an ACME order failed; `cinnabar cert requests` shows the reason"),
        }
        self.uploads.end_attempt(&attempt, &challenges, failure.as_deref()).await?;
        Ok(failure.is_some())
    }

    /// Gets and stores one certificate. The challenges are left in `challenges`, also after a failure.
    async fn obtain(&self, attempt: &Attempt, challenges: &mut Vec<Challenge>) -> Result<(), String> {
        let ours = |problem: Problem| problem.detail().to_owned();
        let request = self.uploads.key_pair_for(attempt).await.map_err(ours)?;
        let mut order = self.ca.order(&request.hostnames).await?;
        *challenges = exchange::challenges(&mut order, &request.hostnames, attempt.until_ms()).await?;
        if !challenges.is_empty() {
            let index = self.uploads.put_challenges(attempt, challenges).await.map_err(ours)?;
            self.await_arrival(index).await;
            exchange::validate(&mut order).await?;
        }
        exchange::await_ready(&mut order).await?;
        self.uploads.confirm_attempt(attempt, &request.hostnames).await.map_err(ours)?;
        let upload =
            Upload { certificate: Some(exchange::finish(&mut order, &request.csr).await?), ..Upload::default() };
        let actor = acme_actor(&request.zone);
        let stored = self.uploads.complete(&actor, &request.zone, &request.id, upload, Some(attempt)).await;
        stored.map(drop).map_err(|problem| format!("The CA's certificate was not stored. {}", problem.detail()))
    }

    /// Waits until the machines have a log entry, since the CA may connect to any of them. A machine that is behind or
    /// lies delays an attempt, but cannot prevent it.
    async fn await_arrival(&self, index: u64) {
        let begun = self.env().clock.now();
        while !self.has_arrived(index, self.env().clock.now().saturating_duration_since(begun)) {
            sleep(ARRIVAL_POLL).await;
        }
    }

    /// May the CA connect, this long after the log entry was written?
    pub fn has_arrived(&self, index: u64, waited: Duration) -> bool {
        let (recent, record_index) = (self.reports.recent(), self.uploads.publisher.record_index().read());
        let has_it = |machine| match recent.get(machine) {
            Some(report) => report.applied_index >= index,
            // It is down, or it reports to another process.
            None => waited >= ACME_UNREPORTED_WAIT,
        };
        waited >= ACME_ARRIVAL_MAX || record_index.trusted().map(|(machine, _)| machine).all(has_it)
    }
}
