//! Replaces the cluster's CA while everything runs.
//!
//! Flow: [`ClusterCa::start`] requests the next CA from the issuer and writes the record `ca`, which names it. Every
//! process reports which CAs it trusts and gets that record ([`ClusterCa::report`]). Once all trust the new CA,
//! [`ClusterCa::look`] lets it issue, and the processes renew their certificates. [`ClusterCa::finish`] ends the old
//! CA; [`ClusterCa::cancel`] gives up the new one before it issues.
//! Invariant: the next step follows from the record and from the processes' reports, so a process that ends at any
//! point has nothing to resume. No process is cut off silently: a step waits for every live process, and names those
//! that it waits for.

mod hearing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use cinnabar_authority_api::http::{CaChangeView, CaView, CaWait, Share};
use cinnabar_authority_api::records::{CaChange, CaStep, End};
use cinnabar_authority_api::trust::{CHANGE_AHEAD_MS_MAX, CaFollower, pem};
use cinnabar_authority_api::{MachineId, RecordKey};
use cinnabar_key_storage::calls::CaAction;
use cinnabar_kv_api::Client;
use cinnabar_kv_api::proto::GetRequest;
use cinnabar_runtime::mtls::IsKnown;
use cinnabar_runtime::pki::is_issued_by;
use cinnabar_runtime::proto::TrustResponse;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{Env, Identity, Role, Tls};
use parking_lot::Mutex;
use tokio::time::Instant;
use x509_parser::prelude::{FromDer, X509Certificate};

use self::hearing::{Report, TrustReports, lacks_certificate, name};
use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::digest::sha256;
use crate::fleet::reports::Reports;
use crate::issuer::OURSELVES;
use crate::issuer::certifier::Certifier;
use crate::limits::{CA_RENEWALS_PER_S_MAX, TRUST_REPORT_LIVE};
use crate::metrics;
use crate::peers::Peers;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::{Plan, PublishError, Publisher};
use crate::records::record_index::RecordIndex;
use crate::rotation::others::{self, PeerTallies, Tally};

/// Time between two checks of a change.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Largest number of processes that a rejection names.
const WAITS_NAMED_MAX: usize = 10;
/// Name of the CA in the audit log.
const SUBJECT: &str = "cluster CA";

/// Services that this one uses.
pub struct Dependencies {
    /// Writes the record.
    pub publisher: Arc<Publisher>,
    /// Uses the CA's key, here or through the process that has it.
    pub certifier: Arc<Certifier>,
    /// Gets a line before each change.
    pub audit: Arc<Audit>,
    /// This process's certificate, and the CAs that it trusts.
    pub tls: Arc<Tls>,
    /// Changes the CAs that this process trusts.
    pub follower: Arc<CaFollower>,
    /// Reports of machines, which show the live ones.
    pub reports: Arc<Reports>,
    /// The other authorities, which get a new CA before a record names it.
    pub peers: Arc<Peers>,
    /// Clocks.
    pub env: Env,
}

/// Records as the store has them, for processes that verify the signatures.
#[derive(Default)]
struct SignedRecords {
    /// Log indexes of the entries that wrote them.
    at: (u64, u64),
    signers: Bytes,
    ca: Bytes,
}

/// Service that replaces the cluster's CA.
pub struct ClusterCa {
    deps: Dependencies,
    since: Instant,
    hearing: TrustReports,
    /// Counts of the processes that other processes of the authority wait for.
    others: PeerTallies,
    /// Names of the store's voters; none before the first answer of the store.
    voters: Mutex<Vec<String>>,
    shown: ArcSwap<SignedRecords>,
    /// Held while the next step is determined, and while a change begins.
    looking: tokio::sync::Mutex<()>,
    /// Error that stops the change.
    fault: Mutex<Option<Problem>>,
    /// Last action of the issuer, with the start time of its change.
    settled: Mutex<Option<(u64, CaAction)>>,
    /// Does this process's issuer still use a CA that was replaced?
    is_behind: AtomicBool,
    /// Does this process accept returning machines with certificates of the last CA?
    may_return: AtomicBool,
    /// Start of the present second, and the number of processes that were asked in it to renew their certificates.
    renewals: Mutex<(Instant, u32)>,
}

impl ClusterCa {
    /// Replaces the CA of this certifier. `process` is the name of this process of the authority: unique, and the same
    /// after a restart.
    pub fn new(process: &str, deps: Dependencies) -> Self {
        let since = deps.env.clock.now();
        Self {
            deps,
            since,
            hearing: TrustReports::default(),
            others: PeerTallies::new(others::CA, process),
            voters: Mutex::default(),
            shown: ArcSwap::default(),
            looking: tokio::sync::Mutex::default(),
            fault: Mutex::default(),
            settled: Mutex::default(),
            is_behind: AtomicBool::new(false),
            may_return: AtomicBool::new(false),
            renewals: Mutex::new((since, 0)),
        }
    }

    /// Carries out changes until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            // The status shows the error, and the log has it once.
            let _ = self.look().await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The newest change. One whose start is in the future is ignored everywhere.
    fn change(&self) -> Option<CaChange> {
        let latest_ms = self.deps.env.clock.unix_ms().saturating_add(CHANGE_AHEAD_MS_MAX);
        let record_index = self.deps.publisher.record_index().read();
        record_index.ca().filter(|change| change.started_ms <= latest_ms).cloned()
    }

    fn under_way(&self) -> Result<CaChange, Problem> {
        let change = self.change().filter(|change| change.step().is_under_way());
        change.ok_or_else(|| Problem::new(Code::Conflict, "The CA is not being replaced."))
    }

    /// The change that is under way; if `step` is set, only at this step.
    fn under_way_at(&self, step: Option<CaStep>) -> Result<CaChange, Problem> {
        let change = self.under_way()?;
        if step.is_some_and(|step| step != change.step()) {
            let detail = "The change of the CA is not at the step that is to end.";
            return Err(Problem::new(Code::Conflict, detail).hint("`cinnabar rotate ca status` has details."));
        }
        Ok(change)
    }

    // === Steps ===

    /// Does the next step that the record and the processes' reports allow.
    ///
    /// # Errors
    /// `unavailable`, `conflict`, `internal`: call it again.
    pub async fn look(&self) -> Result<(), Problem> {
        self.look_before(false).await
    }

    /// As [`ClusterCa::look`]; `is_decision`: the next step depends on what other processes of the authority wait for
    /// now.
    async fn look_before(&self, is_decision: bool) -> Result<(), Problem> {
        let _one_at_a_time = self.looking.lock().await;
        let done = self.advance(is_decision).await;
        let fault = match &done {
            Ok(fault) => fault.clone(),
            Err(problem) => Some(problem.clone()),
        };
        let before = std::mem::replace(&mut *self.fault.lock(), fault.clone());
        if let Some(problem) = fault.filter(|problem| before.as_ref() != Some(problem)) {
            tracing::warn!(problem = problem.detail(), "the change of the cluster's CA cannot continue yet");
        }
        done.map(drop)
    }

    /// Does the next step; returns an error that concerns only this process.
    async fn advance(&self, is_decision: bool) -> Result<Option<Problem>, Problem> {
        if self.deps.publisher.guard().check().is_err() {
            // An operator has to confirm a restored store first.
            return Ok(None);
        }
        let mut fault = None;
        if let Some(change) = self.change() {
            self.sign_again().await?;
            fault = self.trust(&change).await.err();
            if change.step().is_under_way() {
                self.hear(&change, is_decision).await?;
            }
            match change.step() {
                CaStep::Trust if self.waits(&change).is_empty() => {
                    self.issue(OURSELVES, &change).await?;
                    // Immediately: processes that renew a certificate now expect one of the new CA.
                    if let Some(change) = self.change().filter(|change| change.step() == CaStep::Issue) {
                        self.settle(&change).await?;
                    }
                }
                CaStep::Trust => {}
                // After a restore, the store may be at an earlier step than this process and its issuer.
                _ if fault.is_some() => {}
                _ => self.settle(&change).await?,
            }
        }
        let change = self.change().filter(|change| change.step().is_under_way());
        metrics::ca_change(change.map(|change| self.waits(&change).len()));
        self.show().await?;
        Ok(fault)
    }

    /// Sets the issuer to the CA that a change names, and starts the renewal of this process's certificate.
    async fn settle(&self, change: &CaChange) -> Result<(), Problem> {
        let step = change.step();
        let action = match step {
            CaStep::Cancelled => CaAction::Drop,
            _ => CaAction::Use { keep_last: step == CaStep::Issue && !change.stolen },
        };
        let wanted = Some((change.started_ms, action));
        if *self.settled.lock() != wanted {
            let done = self.deps.certifier.with_next(&pem(&change.next), action).await;
            self.is_behind.store(done.is_err() && action != CaAction::Drop, Ordering::Relaxed);
            done?;
            *self.settled.lock() = wanted;
        }
        if step != CaStep::Cancelled && !change.stolen && !is_issued_by(&self.deps.tls.certificate(), &change.next) {
            self.deps.tls.renew_soon();
        }
        self.let_return(change)
    }

    /// Accepts machines that were offline during the whole change, until their certificates of the old CA expire.
    fn let_return(&self, change: &CaChange) -> Result<(), Problem> {
        let days = u64::from(self.deps.certifier.lifetimes().edge_days);
        let until_ms = change.issues_since_ms + (days + 1) * 24 * 3_600_000;
        let may_return = change.step() == CaStep::Ended && self.deps.env.clock.unix_ms() < until_ms;
        if self.may_return.swap(may_return, Ordering::Relaxed) == may_return {
            return Ok(());
        }
        let record_index = self.deps.publisher.record_index().clone();
        let is_known: Arc<IsKnown> =
            Arc::new(move |machine, certificate| is_enrolled(&record_index.read(), machine, certificate));
        let returning = may_return.then_some((&change.last[..], is_known));
        self.deps.tls.let_return(returning).map_err(|error| internal("the old CA", &error))
    }

    /// Starts to issue with the new CA.
    async fn issue(&self, actor: &str, change: &CaChange) -> Result<(), Problem> {
        // There is no way back, so its key must be there.
        self.deps.certifier.with_next(&pem(&change.next), CaAction::Check).await?;
        record_action(&self.deps.audit, actor, "issue by new CA", &SUBJECT, &[]).await?;
        let now_ms = self.deps.env.clock.unix_ms();
        self.write(Some(CaStep::Trust), |change| change.issues_since_ms = now_ms).await
    }

    /// Trusts the CAs that the change names, as every other process does.
    async fn trust(&self, change: &CaChange) -> Result<(), Problem> {
        let (follower, change) = (self.deps.follower.clone(), change.clone());
        let followed = blocking(move || follower.follow(&change)).await;
        let followed = followed.map_err(|error| internal("the trusted CAs", &error))?;
        followed.map_err(|problem| Problem::new(Code::Conflict, format!("Trusted CAs are unchanged: {problem}.")))
    }

    /// Signs the record with the newest key if the key that signed it has ended: processes read the record without its
    /// log index.
    async fn sign_again(&self) -> Result<(), Problem> {
        let has_ended = |record_index: &RecordIndex| {
            let index = record_index.standing(&RecordKey::Ca).mod_index;
            let keys = &record_index.verifier().signers().keys;
            keys.iter().any(|key| matches!(key.end, End::After { index: last, .. } if index <= last))
        };
        if !has_ended(&self.deps.publisher.record_index().read()) {
            return Ok(());
        }
        let written = self.deps.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            if let Some(change) = record_index.ca().filter(|_| has_ended(record_index)) {
                plan.put(change.clone());
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }

    /// Changes the record; if `step` is set, only at this step.
    async fn write(&self, step: Option<CaStep>, advance: impl Fn(&mut CaChange)) -> Result<(), Problem> {
        let written = self.deps.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            if let Some(known) = record_index.ca().filter(|known| step.is_none_or(|step| step == known.step())) {
                let mut next = known.clone();
                advance(&mut next);
                if next != *known {
                    plan.put(next);
                }
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await.map(drop)
    }

    // === Operators ===

    /// Begins to replace the CA, or hurries the change that is under way. `stolen`: the CA's key may be stolen.
    ///
    /// # Errors
    /// `rotation-under-way`; `conflict` where a machine's version does not know of it, the issuer has a CA that nobody
    /// trusts, a stolen key would lock live machines out, or a theft is reported too late for this change;
    /// `approval-needed`, `unavailable`, `internal`.
    pub async fn start(&self, actor: &str, hurried: bool, stolen: bool) -> Result<CaView, Problem> {
        let hurried = hurried || stolen;
        let known = self.change().filter(|change| change.step().is_under_way());
        let is_lost = match &known {
            Some(change) if change.step() == CaStep::Issue => self.is_lost(change).await,
            _ => false,
        };
        let known = known.filter(|_| !is_lost);
        if let Some(change) = known.as_ref().filter(|change| stolen && !change.stolen) {
            return Err(too_late_for_theft(change));
        }
        if known.as_ref().is_some_and(|change| change.hurried || !hurried) {
            let detail = "The cluster's CA is being replaced already.";
            return Err(Problem::new(Code::RotationUnderWay, detail).hint("`cinnabar rotate ca status` has details."));
        }
        if stolen {
            self.check_keys()?;
        }
        let yes = |flag| if flag { "yes" } else { "no" };
        let details = [("hurried", yes(hurried)), ("key may be stolen", yes(stolen))];
        record_action(&self.deps.audit, actor, "replace CA", &SUBJECT, &details).await?;
        if known.is_some() {
            self.write(None, |change| change.hurried |= hurried).await?;
        } else {
            let _one_at_a_time = self.looking.lock().await;
            self.introduce(hurried, stolen).await?;
        }
        self.look().await?;
        Ok(self.view())
    }

    /// Does the issuer lack the key of the CA that should issue? Then the old CA's key, from a backup, can sign another
    /// new CA.
    async fn is_lost(&self, change: &CaChange) -> bool {
        let checked = self.deps.certifier.with_next(&pem(&change.next), CaAction::Check).await;
        checked.is_err_and(|problem| problem.code() == Code::Unavailable)
    }

    /// Refuses a change that would lock out live machines: after a theft, only machines whose keys are on record are
    /// accepted.
    fn check_keys(&self) -> Result<(), Problem> {
        let report = self.deps.reports.hearing();
        let here = report.machines.iter().filter(|(_, report)| report.ago < TRUST_REPORT_LIVE).map(|(id, _)| id);
        let record_index = self.deps.publisher.record_index().read();
        let live = here.chain(report.elsewhere.keys()).filter(|id| record_index.lacks_key(id));
        let unknown: BTreeSet<String> = live.map(ToString::to_string).collect();
        if unknown.is_empty() {
            return Ok(());
        }
        let detail = format!("Machines would be locked out, their keys are not on record: {}.", listed(unknown));
        Err(Problem::new(Code::Conflict, detail).hint(
            "Keys are recorded when certificates are renewed: within a minute. \
             Revoke machines that cannot wait, or enrol them with new tokens.",
        ))
    }

    async fn introduce(&self, hurried: bool, stolen: bool) -> Result<(), Problem> {
        let _proposing = self.deps.peers.proposing.lock().await;
        // Before the new CA is made: one that no record names would stay in the issuer until the next change.
        let made = self.deps.certifier.make_next(stolen).await?;
        let (next, link) = (der(&made.certificate_pem)?, der(&made.link_pem)?);
        let Some(last) = self.deps.tls.authorities().into_iter().find(|ca| is_issued_by(&link, ca)) else {
            let detail = "The issuer of this authority has a CA that the cluster does not trust.";
            let hint = "Empty this authority's host, and run `cinnabar-authority apply`.";
            return Err(Problem::new(Code::Conflict, detail).hint(hint));
        };
        self.deps.peers.replicate("the new CA", usize::MAX, self.deps.certifier.export_next()).await?;
        let (last, now_ms) = (Bytes::from(last), self.deps.env.clock.unix_ms());
        let written = self.deps.publisher.transact(|record_index| {
            let before =
                record_index.ca().filter(|before| before.started_ms <= now_ms.saturating_add(CHANGE_AHEAD_MS_MAX));
            let started_ms = before.map_or(now_ms, |before| now_ms.max(before.started_ms + 1));
            let (next, last, link) = (next.clone(), last.clone(), link.clone());
            let change = CaChange { next, last, link, started_ms, issues_since_ms: 0, ended_ms: 0, hurried, stolen };
            if let Some(Err(problem)) = record_index.ca().map(|before| change.check_follows(before)) {
                return Err(Problem::new(Code::Conflict, format!("The CA was replaced meanwhile: {problem}.")));
            }
            let mut plan = Plan::new();
            plan.put(change);
            Ok((plan, ()))
        });
        written.await?;
        // The old CA issues again if the one before was lost.
        self.is_behind.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Ends the old CA; if the new one does not issue yet, starts to issue with it instead. `forced`: the step to end
    /// even if a process still needs the old CA.
    ///
    /// # Errors
    /// `rotation-waits`, which names the processes that would be cut off; `conflict` when nothing is under way, or
    /// another step than the forced one; `unavailable`, `internal`.
    pub async fn finish(&self, actor: &str, forced: Option<CaStep>) -> Result<CaView, Problem> {
        self.under_way_at(forced)?;
        self.look_before(true).await?;
        // The step may have ended meanwhile. `forced` does not allow the next step to cut processes off.
        let change = self.under_way_at(forced)?;
        let waits = self.waits(&change);
        if forced.is_none() && !waits.is_empty() {
            return Err(still_needed(&change, &waits));
        }
        if change.step() == CaStep::Trust {
            self.issue(actor, &change).await?;
        } else {
            let names = waits.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
            record_action(&self.deps.audit, actor, "end CA", &SUBJECT, &[("cut off", &names)]).await?;
            let now_ms = self.deps.env.clock.unix_ms();
            self.write(Some(CaStep::Issue), |change| change.ended_ms = now_ms).await?;
            self.forget_others().await;
        }
        self.look().await?;
        Ok(self.view())
    }

    /// Gives up the new CA before it issues.
    ///
    /// # Errors
    /// `rotation-switched` once it issues; `conflict` when nothing is under way; `unavailable`, `internal`.
    pub async fn cancel(&self, actor: &str) -> Result<CaView, Problem> {
        let too_late = || {
            let detail = "The new CA issues certificates already, and the key of the old one was destroyed.";
            Problem::new(Code::RotationSwitched, detail).hint("`cinnabar rotate ca finish` ends the old one.")
        };
        let change = self.under_way()?;
        // After a restore of the store, the issuer may be further than the record.
        if change.step() != CaStep::Trust || der(&self.deps.certifier.ca_pem())? == change.next {
            return Err(too_late());
        }
        record_action(&self.deps.audit, actor, "cancel new CA", &SUBJECT, &[]).await?;
        let now_ms = self.deps.env.clock.unix_ms();
        self.write(Some(CaStep::Trust), |change| change.ended_ms = now_ms).await?;
        if self.change().is_some_and(|change| change.step() == CaStep::Issue) {
            return Err(too_late());
        }
        self.forget_others().await;
        self.look().await?;
        Ok(self.view())
    }

    async fn forget_others(&self) {
        if let Err(error) = self.others.end(self.deps.publisher.client()).await {
            tracing::debug!(%error, "cannot delete the CA change's shared reports from the store");
        }
    }

    // === Processes ===

    /// Takes a process's report of the CAs (DER) that it trusts; `certificate` is its own, DER. Returns the records
    /// that it should have, and whether to renew its certificate.
    pub fn report(&self, caller: &Identity, certificate: &[u8], trusted: &[Vec<u8>]) -> TrustResponse {
        let (shown, change, at) = (self.shown.load(), self.change(), self.deps.env.clock.now());
        let next = change.as_ref().map(|change| &change.next);
        let report = Report {
            at,
            change: change.as_ref().map_or(0, |change| change.started_ms),
            trusts: next.is_some_and(|next| trusted.iter().any(|ca| ca == next)),
            renewed: next.is_some_and(|next| is_issued_by(certificate, next)),
        };
        let counts = match caller.role {
            Role::Operator | Role::Service => false,
            // A thief of the old CA's key can make a certificate for any name.
            Role::Edge => is_enrolled(&self.deps.publisher.record_index().read(), caller, certificate),
            _ => true,
        };
        if counts {
            self.hearing.take(caller, report);
        }
        let is_due = |change: &CaChange| {
            let is_ended = change.step() == CaStep::Ended;
            let may_renew = caller.role == Role::Edge || !change.stolen;
            may_renew && (is_ended || (change.step() == CaStep::Issue && change.hurried))
        };
        let renew = report.trusts && !report.renewed && change.as_ref().is_some_and(is_due);
        // The renewal puts the machine's key on record: after a theft that would be too late.
        let lacks_key = |id: MachineId| self.deps.publisher.record_index().read().lacks_key(&id);
        let lacks_key = caller.role == Role::Edge
            && change.as_ref().is_none_or(|change| !change.stolen)
            && caller.name.as_str().parse().is_ok_and(lacks_key);
        TrustResponse {
            record_key: self.deps.publisher.record_key().verifying_key().to_bytes().to_vec(),
            signers: shown.signers.to_vec(),
            ca: shown.ca.to_vec(),
            renew: (lacks_key || (renew && self.issues_next(report.change))) && self.may_renew_now(at),
        }
    }

    /// Does this process's issuer use the new CA of the change with this start?
    fn issues_next(&self, started_ms: u64) -> bool {
        matches!(*self.settled.lock(), Some((change, CaAction::Use { .. })) if change == started_ms)
    }

    /// Is one more renewal allowed in this second? Without a bound, all processes would renew at once.
    fn may_renew_now(&self, now: Instant) -> bool {
        let mut renewals = self.renewals.lock();
        if now.duration_since(renewals.0) >= Duration::from_secs(1) {
            *renewals = (now, 0);
        }
        renewals.1 += 1;
        renewals.1 <= CA_RENEWALS_PER_S_MAX
    }

    /// Refuses to issue with a CA that was replaced, if only another process's issuer has the new one.
    ///
    /// # Errors
    /// `unavailable`.
    pub fn check_issuer(&self) -> Result<(), Problem> {
        if self.is_behind.load(Ordering::Relaxed) {
            let detail = "This authority does not have the cluster's new CA.";
            return Err(Problem::new(Code::Unavailable, detail).hint("Ask another one."));
        }
        Ok(())
    }

    /// Reads the voters' names, and the counts of the processes that other processes of the authority wait for.
    async fn hear(&self, change: &CaChange, is_decision: bool) -> Result<(), Problem> {
        let client = self.deps.publisher.client();
        let status = client.status().await.map_err(PublishError::from)?;
        let voters = status.members.into_iter().filter(|member| member.voter).map(|member| member.name);
        *self.voters.lock() = voters.collect();
        let (processes, waits) = (self.processes(change).len(), self.own_waits(change).len());
        let [machines, waits] = [processes, waits].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        let own = Tally { generation: tag(change), machines, keyless: waits, unproven: waits };
        let is_decision = waits == 0 && (is_decision || change.step() == CaStep::Trust);
        let exchanged = self.others.exchange(client, own, is_decision, self.deps.env.clock.now()).await;
        exchanged.map_err(|error| PublishError::from(error).into())
    }

    /// Waits of the next step.
    fn waits(&self, change: &CaChange) -> Vec<CaWait> {
        let mut waits = self.own_waits(change);
        let elsewhere = self.others.tally(tag(change), self.deps.env.clock.now()).keyless;
        if elsewhere > 0 {
            let reason =
                format!("processes that are not ready report to another process of the authority: {elsewhere}");
            waits.push(CaWait { process: None, reason });
        }
        waits
    }

    /// Waits of the next step, from the reports to this process only.
    fn own_waits(&self, change: &CaChange) -> Vec<CaWait> {
        let reasons = self.processes(change).into_iter();
        let mut waits: Vec<CaWait> =
            reasons.filter_map(|(process, reason)| Some(CaWait { process: Some(process), reason: reason? })).collect();
        let listening = self.deps.env.clock.now().duration_since(self.since);
        if listening < TRUST_REPORT_LIVE {
            let left = (TRUST_REPORT_LIVE - listening).as_secs() + 1;
            waits.push(CaWait { process: None, reason: format!("processes report to this authority within {left} s") });
        }
        waits
    }

    /// Every live process, with what it lacks for the next step.
    fn processes(&self, change: &CaChange) -> BTreeMap<String, Option<String>> {
        let voters = self.voters.lock().clone();
        let machines = self.deps.reports.hearing().machines;
        let machines = machines.iter().filter(|(_, report)| report.ago < TRUST_REPORT_LIVE);
        let machines = machines.map(|(id, _)| name(Role::Edge, id.as_str()));
        let expected = voters.iter().map(|voter| name(Role::Voter, voter)).chain(machines);
        let mut found = self.hearing.processes(change, expected, self.deps.env.clock.now());
        let (us, tls) = (self.deps.tls.identity(), &self.deps.tls);
        let reason = if !tls.authorities().iter().any(|ca| *ca == change.next) {
            Some("does not trust the new CA yet")
        } else if change.step() != CaStep::Trust && !is_issued_by(&tls.certificate(), &change.next) {
            Some(lacks_certificate(change, false))
        } else {
            None
        };
        found.insert(name(us.role, us.name.as_str()), reason.map(str::to_owned));
        found
    }

    /// Reads the records that processes verify, as the store has them.
    async fn show(&self) -> Result<(), Problem> {
        let at = {
            let record_index = self.deps.publisher.record_index().read();
            let at = |key| record_index.standing(&key).mod_index;
            (at(RecordKey::Signers), at(RecordKey::Ca))
        };
        if self.shown.load().at == at {
            return Ok(());
        }
        let (signers, ca) = (self.read(RecordKey::Signers, at.0).await?, self.read(RecordKey::Ca, at.1).await?);
        self.shown.store(Arc::new(SignedRecords { at, signers, ca }));
        Ok(())
    }

    /// Reads a record as the store has it; empty if there is none.
    async fn read(&self, key: RecordKey, at_least: u64) -> Result<Bytes, PublishError> {
        if at_least == 0 {
            return Ok(Bytes::new());
        }
        let request = GetRequest { at_least, ..Client::get_request(key.to_bytes()) };
        Ok(self.deps.publisher.client().get(request).await?.value)
    }

    /// The CA that issues, and the progress of a change.
    pub fn view(&self) -> CaView {
        let issuing = der(&self.deps.certifier.ca_pem()).unwrap_or_default();
        CaView { sha256: hex::encode(sha256(&issuing)), change: self.change().map(|change| self.view_of(&change)) }
    }

    fn view_of(&self, change: &CaChange) -> CaChangeView {
        let (all, mut waits_for) = match change.step().is_under_way() {
            true => (self.processes(change), self.waits(change)),
            false if change.stolen && change.step() == CaStep::Ended => (BTreeMap::new(), self.still_open(change)),
            false => Default::default(),
        };
        if let Some(problem) = self.fault.lock().as_ref() {
            let reason = [problem.detail(), problem.advice().unwrap_or_default()].join(" ").trim_end().to_owned();
            waits_for.insert(0, CaWait { process: None, reason });
        }
        let time = |ms: u64| (ms > 0).then(|| rfc3339(ms / 1_000));
        CaChangeView {
            step: match change.step() {
                CaStep::Trust => "trust",
                CaStep::Cancelled => "cancelled",
                CaStep::Issue => "issue",
                CaStep::Ended => "ended",
            }
            .to_owned(),
            sha256: hex::encode(sha256(&change.next)),
            certificate: pem(&change.next),
            started_on: rfc3339(change.started_ms / 1_000),
            issues_since: time(change.issues_since_ms),
            ended_on: time(change.ended_ms),
            hurried: change.hurried,
            stolen: change.stolen,
            processes: Share { done: all.values().filter(|missing| missing.is_none()).count(), of: all.len() },
            waits_for,
        }
    }

    /// After a theft: processes that still accept certificates of the old CA, because they have one themselves.
    fn still_open(&self, change: &CaChange) -> Vec<CaWait> {
        let left = self.processes(change).into_iter().filter(|(process, missing)| {
            // Edge machines renew their certificates immediately.
            missing.is_some() && !process.starts_with(Role::Edge.as_str())
        });
        let reason =
            "still trusts the stolen CA: stop it until it has a new certificate, or for good if you do not know it";
        left.map(|(process, _)| CaWait { process: Some(process), reason: reason.to_owned() }).collect()
    }
}

/// Did the machine enrol with the key of this certificate, and was it not revoked since?
fn is_enrolled(record_index: &RecordIndex, machine: &Identity, certificate: &[u8]) -> bool {
    let Ok(id) = machine.name.as_str().parse::<MachineId>() else { return false };
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    let key_sha256 = sha256(certificate.public_key().raw);
    let is_its = record_index.enrolled(&id).is_some_and(|enrolled| enrolled.key_sha256 == key_sha256);
    is_its && !record_index.revoked().contains_key(&id)
}

/// Text with the first names, and the number of the others.
fn listed(all: impl IntoIterator<Item = String>) -> String {
    let mut all = all.into_iter();
    let named: Vec<String> = all.by_ref().take(WAITS_NAMED_MAX).collect();
    match all.count() {
        0 => named.join("; "),
        more => format!("{}; and {more} more", named.join("; ")),
    }
}

/// Error for a step that would cut off processes that still need the old CA.
fn still_needed(change: &CaChange, waits: &[CaWait]) -> Problem {
    let consequence = match change.step() {
        CaStep::Trust => "After `cinnabar rotate ca issue` they refuse whoever has a certificate of the new CA.",
        _ => "With force they are cut off until they have a new certificate.",
    };
    let waits = listed(waits.iter().map(ToString::to_string));
    let detail = format!("The old CA is still needed: {waits}. {consequence}");
    Problem::new(Code::RotationWaits, detail).hint("`cinnabar rotate ca status` shows all.")
}

/// Error for a theft that is reported during a change: a thief may have the new CA's key, or certificates of it.
fn too_late_for_theft(change: &CaChange) -> Problem {
    let (detail, hint) = match change.step() {
        CaStep::Trust => (
            "The new CA's key was kept with the one that may be stolen.",
            "Cancel it with `cinnabar rotate ca cancel`, then run `cinnabar rotate ca start --stolen`.",
        ),
        _ => (
            "The new CA issues already, also to whoever has the stolen key.",
            "End this change with `cinnabar rotate ca start --hurry` and `cinnabar rotate ca finish`, then run \
             `cinnabar rotate ca start --stolen`.",
        ),
    };
    Problem::new(Code::Conflict, detail).hint(hint)
}

/// Number of a change and its step: with it, processes of the authority recognize the change that a tally is about.
fn tag(change: &CaChange) -> u32 {
    let number = change.started_ms.wrapping_mul(4).wrapping_add(change.step() as u64);
    u32::try_from(number % (1 << u32::BITS)).expect("it is less than 2^32")
}

fn der(pem: &str) -> Result<Bytes, Problem> {
    let read = x509_parser::pem::parse_x509_pem(pem.as_bytes());
    let (_, block) = read.map_err(|error| internal("the CA's certificate", &error))?;
    Ok(block.contents.into())
}
