//! Machines: their enrolment, certificates, attribute keys, draining and revocation.
//!
//! Flow: [`Machines::token`] makes an operator's one-time token; [`Machines::enrol`] takes it with a signing request
//! and returns a certificate; with that certificate a machine calls [`Machines::renew`], [`Machines::keys`] and
//! [`Machines::report`]. `issue`, `revoke`, `drain` and `view` make the decisions, from the records only; this file
//! carries them out.
//! Invariant: an identity comes from the token or the certificate, attributes from the inventory, nothing from the
//! machine's own claim. Only the key of a machine's last enrolment is accepted. Before an attribute key leaves, the
//! audit log has a line about it and the store has the `machine/` record.

pub mod arrivals;
pub mod changes;
pub mod drain;
pub mod heal;
pub mod issue;
pub mod revoke;
#[cfg(test)]
pub(crate) mod tests;
pub mod view;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use arc_swap::ArcSwap;
use cinnabar_authority_api::client::{Certificate, MachineKey};
use cinnabar_authority_api::enrolment::EnrolmentToken;
use cinnabar_authority_api::http::{ActiveOn, Drained, Effect, MachineToken, MachineView, Revocation};
use cinnabar_authority_api::limits::REASON_BYTES_MAX;
use cinnabar_authority_api::records::{Content, Enrolled, MachineState, Revoked, RevokedKey, Token, TokenScope};
use cinnabar_authority_api::report::Report;
use cinnabar_authority_api::{CertId, DataCenterId, Generation, MachineId, RecordKey, ZoneId};
use cinnabar_runtime::Env;
use cinnabar_runtime::id::{ClusterId, Identity};
use cinnabar_runtime::pki::CertificateRequest;
use cinnabar_runtime::timestamp::rfc3339;
use parking_lot::{Mutex, RwLockReadGuard};
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use self::arrivals::Arrivals;
use self::drain::{effects, pieces};
use self::issue::World;
pub use self::revoke::Selection;
use self::revoke::{REVOKED_AT_ONCE_MAX, blast_radius, select};
use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::customers::policies::revocation::{announce, unrotated};
use crate::customers::tokens::{self, ENROLMENT_MS, PresentedToken, Provisioner, TokenMaker, mint};
use crate::digest::sha256;
use crate::failpoint;
use crate::fleet::inventory::Inventory;
use crate::fleet::reports::Reports;
use crate::issuer::Issuer;
use crate::issuer::certifier::Certifier;
use crate::limits::ISSUED_AT_ONCE;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::{Plan, Publisher};
use crate::records::record_index::RecordIndex;
use crate::words;

/// Largest number of expired enrolment tokens that are deleted when a new one is made.
const SWEPT_MAX: usize = 64;
/// Largest number of operations in one write of a drain. This and the size below stay under the store's bounds, with
/// room for the framing.
const DRAIN_OPS_MAX: usize = 500;
const DRAIN_BYTES_MAX: usize = 900 * 1024;
const _: () = assert!(DRAIN_OPS_MAX <= cinnabar_kv_api::limits::BATCH_OPS_MAX);
const _: () = assert!(DRAIN_BYTES_MAX < cinnabar_kv_api::limits::BATCH_BYTES_MAX);

/// Services that this one uses.
pub struct Dependencies {
    /// Writes and reads records.
    pub publisher: Arc<Publisher>,
    /// The operator's inventory.
    pub inventory: Arc<ArcSwap<Inventory>>,
    /// Makes attribute keys, while the system secret keys are unsealed.
    pub issuer: Arc<Issuer>,
    /// Issues certificates.
    pub ca: Arc<Certifier>,
    /// Gets a line before each change.
    pub audit: Arc<Audit>,
    /// Reports of machines.
    pub reports: Arc<Reports>,
    /// Clocks and randomness.
    pub env: Env,
}

/// Service that enrols, drains and revokes machines, and issues their certificates and attribute keys.
pub struct Machines {
    deps: Dependencies,
    cluster: ClusterId,
    /// One drain at a time: each counts the holders that the others leave.
    draining: tokio::sync::Mutex<()>,
    /// Machines whose keys are being made. Others wait in the order in which they asked.
    issuing: Semaphore,
    /// Result of the last pass over all machines.
    arrivals: Mutex<Option<Arc<Arrivals>>>,
}

/// The machine that calls, as proved by its connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineCaller {
    /// Its id.
    pub id: MachineId,
    /// SHA-256 of the SubjectPublicKeyInfo of its certificate.
    pub key_sha256: [u8; 32],
    /// End of its certificate's validity, in seconds since 1970.
    pub not_after_s: i64,
    /// Its certificate, DER.
    pub certificate: Arc<[u8]>,
    /// Source address of its connection.
    pub address: Option<IpAddr>,
}

impl Machines {
    /// Creates the service for the cluster of the CA.
    ///
    /// # Errors
    /// `internal` when the CA's certificate cannot be read.
    pub fn new(deps: Dependencies) -> Result<Self, Problem> {
        ca_sha256(&deps.ca)?;
        let (draining, issuing) = (tokio::sync::Mutex::default(), Semaphore::new(ISSUED_AT_ONCE));
        Ok(Self { cluster: deps.ca.cluster(), deps, draining, issuing, arrivals: Mutex::default() })
    }

    /// The cluster.
    pub fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    fn record_index(&self) -> RwLockReadGuard<'_, RecordIndex> {
        self.deps.publisher.record_index().read()
    }

    fn now_ms(&self) -> u64 {
        self.deps.env.clock.unix_ms()
    }

    // === Enrolment ===

    /// Makes an enrolment token for a machine of the inventory, with an operator's certificate: a person who enrols a
    /// machine can get its keys. Earlier tokens of the same machine end.
    ///
    /// # Errors
    /// `machine-unknown`, `machine-revoked`, `unavailable`.
    pub async fn token(&self, by: &TokenMaker, machine: &MachineId) -> Result<MachineToken, Problem> {
        self.grant(by, None, machine).await
    }

    /// Makes an enrolment token for a provisioner: only for a machine of its data centers that never enrolled.
    ///
    /// # Errors
    /// As [`Machines::token`]; `forbidden`.
    pub async fn first_token(&self, by: &Provisioner, machine: &MachineId) -> Result<MachineToken, Problem> {
        self.grant(&by.certificate, Some(&by.data_centers), machine).await
    }

    async fn grant(
        &self,
        by: &TokenMaker,
        only_in: Option<&BTreeSet<DataCenterId>>,
        machine: &MachineId,
    ) -> Result<MachineToken, Problem> {
        let inventory = self.deps.inventory.load_full();
        let check = |record_index: &RecordIndex| {
            let facts = World { cluster: self.cluster(), record_index, inventory: &inventory }.facts(machine)?;
            only_in.map_or(Ok(()), |own| check_newcomer(record_index, machine, &facts.data_center, own))
        };
        check(&self.record_index())?;
        let now_ms = self.now_ms();
        let expires_ms = (now_ms + ENROLMENT_MS).min(by.expires_ms);
        let scope = if only_in.is_some() { TokenScope::NewMachine } else { TokenScope::Machine }(machine.clone());
        let minted = mint(&*self.deps.env.rng, scope, machine.as_str(), expires_ms);
        let (secret, token) = minted.map_err(|error| internal("no randomness", &error))?;
        let subject = RecordKey::Machine(machine.clone());
        let details = [("token", token.id.as_str())];
        record_action(&self.deps.audit, &by.actor(), "create enrolment token", &subject, &details).await?;
        let written = self.deps.publisher.transact(|record_index| {
            check(record_index)?;
            let mut plan = Plan::new();
            plan.rest_on(RecordKey::Revoked(machine.clone()));
            if only_in.is_some() {
                plan.rest_on(RecordKey::Enrolled(machine.clone())).rest_on(RecordKey::Machine(machine.clone()));
            }
            for old in replaced(record_index, machine, now_ms) {
                tokens::end(&mut plan, record_index, &old);
            }
            by.put(&mut plan, token.clone());
            Ok::<_, Problem>((plan, ()))
        });
        written.await?;
        // The record key and the CA may be replaced while this process runs.
        let enrolment = EnrolmentToken {
            cluster: self.cluster.clone(),
            machine: machine.clone(),
            ca_sha256: ca_sha256(&self.deps.ca)?,
            record_key: self.deps.publisher.record_key().verifying_key(),
            secret: Zeroizing::new(secret.expose().to_owned()),
        };
        let expires_on = rfc3339(expires_ms / 1_000);
        Ok(MachineToken { id: token.id, machine: machine.clone(), token: enrolment.to_text().into(), expires_on })
    }

    /// Enrols the machine that a token is for, once: returns its id and a certificate. `token` is the secret of the
    /// enrolment token, `request` a signing request, PEM or DER, of which only the key is used. The same log entry
    /// revokes the key of the machine's previous enrolment.
    ///
    /// # Errors
    /// `unauthenticated`, `forbidden`, `certificate-request`, `machine-unknown`, `machine-revoked`, `unavailable`.
    pub async fn enrol(&self, token: &str, request: &[u8]) -> Result<(MachineId, Certificate), Problem> {
        let refused = |_| Problem::new(Code::Unauthenticated, "This is not a token.").at("/token");
        let presented = PresentedToken::parse(token.trim()).map_err(refused)?;
        let inventory = self.deps.inventory.load_full();
        let now_ms = self.now_ms();
        let admit = |record_index: &RecordIndex| {
            let machine = presented.machine(record_index, now_ms)?;
            World { cluster: self.cluster(), record_index, inventory: &inventory }.newcomer(&machine)
        };
        let machine = admit(&self.record_index())?.id;
        let key_sha256 = sha256(&read_request(request)?.public_key_der());
        let admit = |record_index: &RecordIndex| {
            let record = admit(record_index)?;
            check_new_key(record_index, &record.id, key_sha256).map(|()| record)
        };
        admit(&self.record_index())?;
        // The certificate is made before the token ends, so that an error here does not use up the token. It is
        // returned afterwards.
        let (certificate, identity) = self.certify(&machine, request, &[]).await?;
        let key = hex::encode(key_sha256);
        let subject = RecordKey::Machine(machine.clone());
        let details = [("token", presented.id().as_str()), ("key", key.as_str())];
        record_action(&self.deps.audit, &identity.to_string(), "enrol machine", &subject, &details).await?;
        let written = self.deps.publisher.transact(|record_index| {
            let record = admit(record_index)?;
            let mut plan = Plan::new();
            plan.rest_on(RecordKey::Revoked(machine.clone()));
            tokens::end(&mut plan, record_index, presented.id());
            plan.put(record);
            if let Some(before) = record_index.enrolled(&machine) {
                plan.put(RevokedKey { id: machine.clone(), key_sha256: before.key_sha256 });
            }
            plan.put(Enrolled { id: machine.clone(), key_sha256, at_ms: now_ms });
            Ok::<_, Problem>((plan, ()))
        });
        written.await?;
        Ok((machine, certificate))
    }

    /// Issues a new certificate for the key that a machine has. If the answer is lost, the machine keeps the old
    /// certificate and asks again. The renewal also puts the machine's key on record, if it enrolled before keys were
    /// recorded.
    ///
    /// # Errors
    /// `certificate-request`, also for a key that is not the caller's; `machine-unknown`, `machine-revoked`,
    /// `forbidden`, `rate-limited`, `unavailable`; `unauthenticated` if the certificate expired too long ago.
    pub async fn renew(&self, caller: &MachineCaller, request: &[u8]) -> Result<Certificate, Problem> {
        self.check_time(caller, self.deps.ca.lifetimes().grace().as_secs())?;
        let machine = &caller.id;
        let inventory = self.deps.inventory.load_full();
        let check = |record_index: &RecordIndex| {
            World { cluster: self.cluster(), record_index, inventory: &inventory }.admitted(caller).map(drop)
        };
        check(&self.record_index())?;
        if sha256(&read_request(request)?.public_key_der()) != caller.key_sha256 {
            let detail = "It is for a different key than the machine's certificate.";
            let problem = Problem::new(Code::RequestUnusable, detail).at("/certificate_request");
            return Err(problem.hint("A machine gets a new key by enrolling again."));
        }
        self.deps.reports.count_issue(machine)?;
        let (certificate, identity) = self.certify(machine, request, &caller.certificate).await?;
        let key = hex::encode(caller.key_sha256);
        let subject = RecordKey::Machine(machine.clone());
        record_action(&self.deps.audit, &identity.to_string(), "renew certificate", &subject, &[("key", &key)]).await?;
        // Checked again, against the store: the machine may have been revoked meanwhile.
        let confirmed = self.deps.publisher.transact(|record_index| {
            check(record_index)?;
            let mut plan = Plan::new();
            plan.rest_on(RecordKey::Revoked(machine.clone()));
            plan.rest_on(RecordKey::Machine(machine.clone()));
            if record_index.enrolled(machine).is_some() {
                plan.rest_on(RecordKey::Enrolled(machine.clone()));
            } else {
                plan.put(Enrolled { id: machine.clone(), key_sha256: caller.key_sha256, at_ms: self.now_ms() });
            }
            Ok::<_, Problem>((plan, ()))
        });
        confirmed.await?;
        Ok(certificate)
    }

    /// Refuses a certificate that expired more than `grace_s` ago: a connection stays open after its certificate has
    /// expired. Also refuses every machine while the store is not confirmed as the authority's.
    fn check_time(&self, caller: &MachineCaller, grace_s: u64) -> Result<(), Problem> {
        self.deps.publisher.guard().check()?;
        if i64::try_from((self.now_ms() / 1000).saturating_sub(grace_s)).is_ok_and(|at_s| at_s <= caller.not_after_s) {
            return Ok(());
        }
        let detail = format!("The certificate of machine {} has expired.", caller.id);
        Err(Problem::new(Code::Unauthenticated, detail).hint("Enrol it again."))
    }

    async fn certify(
        &self,
        machine: &MachineId,
        request: &[u8],
        previous: &[u8],
    ) -> Result<(Certificate, Identity), Problem> {
        let identity = cinnabar_key_storage::calls::identity(self.cluster(), machine)?;
        Ok((self.deps.ca.certify(machine, request, previous).await?, identity))
    }

    // === Attribute keys ===

    /// Issues a machine's attribute keys: one for each generation in use for which it may have a key and the secret key
    /// is unsealed here. The machine asks again for the others.
    ///
    /// # Errors
    /// `machine-unknown`, `machine-revoked`, `forbidden`, `rotation-needed`, `sealed`, `rate-limited`, `conflict`,
    /// `unavailable`; `unauthenticated` once the certificate has expired.
    pub async fn keys(&self, caller: &MachineCaller) -> Result<Vec<MachineKey>, Problem> {
        self.check_time(caller, 0)?;
        let machine = &caller.id;
        let inventory = self.deps.inventory.load_full();
        World { cluster: self.cluster(), record_index: &self.record_index(), inventory: &inventory }
            .admitted(caller)?;
        // A machine that gives up while it waits has caused no work yet. A machine whose turn it is gets all its keys
        // at once.
        let turn = self.issuing.acquire().await;
        let _turn = turn.map_err(|error| internal("cannot queue a request for keys", &error))?;
        let inventory = self.deps.inventory.load_full();
        self.deps.issuer.refresh().await;
        let (open, newest) = self.open_generations();
        let decide = |record_index: &RecordIndex| {
            let world = World { cluster: self.cluster(), record_index, inventory: &inventory };
            world.admitted(caller)?;
            world.issue_of(machine, |generation| open.contains(&generation))
        };
        let issue = decide(&self.record_index())?;
        if issue.keys.is_empty() {
            return Err(self.deps.issuer.closed(newest));
        }
        self.deps.reports.count_issue(machine)?;
        let details = [("generations", issue.generations()), ("attributes", issue.attributes())];
        let details = details.each_ref().map(|(name, text)| (*name, text.as_str()));
        record_action(&self.deps.audit, &format!("machine {machine}"), "issue machine keys", &issue.key(), &details)
            .await?;
        let mut keys = Vec::with_capacity(issue.keys.len());
        for (generation, pairs) in &issue.keys {
            let key = self.deps.issuer.machine_key(machine, *generation, pairs).await?;
            keys.push(MachineKey { generation: *generation, key });
        }
        let written = self.deps.publisher.transact(|record_index| {
            let again = decide(record_index)?;
            if again.keys != issue.keys {
                return Err(Problem::new(Code::Conflict, "The machine's permitted keys changed concurrently; retry."));
            }
            let mut plan = Plan::new();
            plan.rest_on(RecordKey::Enrolled(machine.clone()));
            for key in again.rests_on {
                plan.rest_on(key);
            }
            if again.changed {
                for past in again.past {
                    plan.put(past);
                }
                plan.put(again.record);
            } else {
                plan.rest_on(again.record.key());
            }
            Ok((plan, ()))
        });
        failpoint::step("issue", written).await?;
        Ok(keys)
    }

    /// The generations for which machines can get keys now, and the newest generation.
    fn open_generations(&self) -> (BTreeSet<Generation>, Generation) {
        let record_index = self.record_index();
        let all = record_index.systems().keys().copied();
        let open =
            all.clone().filter(|generation| self.deps.issuer.serves_machines(&record_index, *generation)).collect();
        (open, all.max().unwrap_or(Generation::FIRST))
    }

    /// Takes a machine's report. Its peers connect to the address in the inventory; without one, to the reported
    /// address, if the machine calls from there.
    ///
    /// # Errors
    /// `machine-unknown`, `machine-revoked`, `rate-limited`, `unavailable`; `forbidden` for a key of an earlier
    /// enrolment, and for another host's address: the rest of that report is accepted. `unauthenticated` once the
    /// certificate has expired.
    pub async fn report(&self, caller: &MachineCaller, report: Report) -> Result<(), Problem> {
        self.check_time(caller, 0)?;
        let machine = &caller.id;
        let inventory = self.deps.inventory.load_full();
        let read = |record_index: &RecordIndex| {
            let world = World { cluster: self.cluster(), record_index, inventory: &inventory };
            world.admitted(caller).map(|info| info.record(machine))
        };
        let known = read(&self.record_index())?;
        let listed = inventory.address(machine);
        let address = listed.unwrap_or(&report.address).to_owned();
        let refused_at = report.refuses_record.then_some(report.applied_index);
        self.deps
            .reports
            .take(machine, &known.data_center, report, |other| inventory.data_centers.contains_key(other))?;
        if let Some(index) = refused_at {
            self.write_again(machine, index);
        }
        if address.is_empty() || address == known.address {
            return Ok(());
        }
        if listed.is_none() && !is_at(&address, caller.address) {
            let from = caller.address.map_or_else(|| "no address".to_owned(), |address| address.to_string());
            let detail = format!("Machine {machine} reports the address {address} and calls from {from}.");
            return Err(Problem::new(Code::Forbidden, detail).hint("Write its `address` into the inventory."));
        }
        if !self.deps.reports.may_move(machine) {
            return Ok(());
        }
        let written = self.deps.publisher.transact(|record_index| {
            let mut record = read(record_index)?;
            record.address.clone_from(&address);
            let mut plan = Plan::new();
            plan.rest_on(RecordKey::Revoked(machine.clone()));
            plan.rest_on(RecordKey::Enrolled(machine.clone()));
            plan.put(record);
            Ok::<_, Problem>((plan, ()))
        });
        // Peers request no signatures from a machine without an address: its next report tries again.
        written.await.map(drop).inspect_err(|_| self.deps.reports.did_not_move(machine))
    }

    /// Marks a machine's record to be written again, because the machine refused it at this log index: it knows a newer
    /// one, which somebody replaced while the authority did not run. The rate limit of changes of its address applies.
    fn write_again(&self, machine: &MachineId, index: u64) {
        let key = RecordKey::Machine(machine.clone());
        let is_seen = self.record_index().standing(&key).mod_index <= index;
        if is_seen && self.deps.reports.may_move(machine) {
            self.deps.publisher.record_index().write().doubt(&key);
        }
    }

    // === Operators ===

    /// Revokes machines permanently and returns the keys that they could open. A dry run only returns these.
    ///
    /// # Errors
    /// `machine-unknown`, `invalid-field`, `too-many`, `unavailable`; the codes of policies for a filter.
    pub async fn revoke(
        &self,
        actor: &str,
        selection: &Selection,
        reason: &str,
        dry_run: bool,
    ) -> Result<Revocation, Problem> {
        if reason.is_empty() || reason.len() > REASON_BYTES_MAX {
            let detail = format!("A reason has 1 to {REASON_BYTES_MAX} bytes.");
            return Err(Problem::new(Code::InvalidField, detail).at("/reason"));
        }
        let inventory = self.deps.inventory.load_full();
        let mut revocation = {
            let record_index = self.record_index();
            plan_revocation(
                World { cluster: self.cluster(), record_index: &record_index, inventory: &inventory },
                selection,
            )?
        };
        if dry_run || revocation.machines.is_empty() {
            return Ok(revocation);
        }
        let filter = match selection {
            Selection::Ids(_) => "",
            Selection::Where(text) => text,
        };
        let names = revocation.machines.iter().map(MachineId::as_str).collect::<Vec<_>>().join(" ");
        let details = [("machines", names.as_str()), ("reason", reason), ("where", filter)];
        let subject = words::count(revocation.machines.len(), "machine", "machines");
        record_action(&self.deps.audit, actor, "revoke machines", &subject, &details).await?;
        let at_ms = self.now_ms();
        let written = self.deps.publisher.transact_urgently(|record_index| {
            let mut plan = Plan::new();
            let left = revocation.machines.iter().filter(|id| !record_index.revoked().contains_key(*id));
            for id in left {
                plan.put(Revoked { id: id.clone(), at_ms, reason: reason.to_owned() });
            }
            if !plan.is_empty() {
                announce(record_index, &mut plan);
            }
            Ok::<_, Problem>((plan, ()))
        });
        revocation.index = written.await?.1;
        revocation.unrotated = unrotated(&self.record_index(), &BTreeSet::new());
        revocation.machines.iter().for_each(|id| self.deps.reports.forget(id));
        Ok(revocation)
    }

    /// Removes a data center from the holders of every policy: its machines get no new requests.
    ///
    /// # Errors
    /// `not-found`; `last-holders` when a key in use would have no holder and `force` is not set; `unavailable`.
    pub async fn drain(
        &self,
        actor: &str,
        data_center: &DataCenterId,
        force: bool,
        dry_run: bool,
    ) -> Result<Drained, Problem> {
        self.set_state(actor, data_center, MachineState::Draining, force, dry_run).await
    }

    /// Adds a data center to the holders again.
    ///
    /// # Errors
    /// `not-found`, `unavailable`.
    pub async fn undrain(&self, actor: &str, data_center: &DataCenterId, dry_run: bool) -> Result<Drained, Problem> {
        self.set_state(actor, data_center, MachineState::Live, true, dry_run).await
    }

    async fn set_state(
        &self,
        actor: &str,
        data_center: &DataCenterId,
        to: MachineState,
        force: bool,
        dry_run: bool,
    ) -> Result<Drained, Problem> {
        let _one_at_a_time = self.draining.lock().await;
        let (effects, pieces) = {
            let record_index = self.record_index();
            let known = record_index.machines().values().any(|machine| machine.data_center == *data_center);
            if !known && !self.deps.inventory.load().data_centers.contains_key(data_center) {
                return Err(Problem::new(Code::NotFound, format!("There is no data center {data_center}.")));
            }
            let pieces = pieces(&record_index, data_center, to, DRAIN_OPS_MAX, DRAIN_BYTES_MAX);
            (effects(&record_index, data_center, to), pieces)
        };
        let machines = pieces.iter().map(Vec::len).sum();
        if dry_run {
            return Ok(Drained { machines, effects, index: 0 });
        }
        if let (false, Some(effect)) = (force, effects.iter().find(|effect| effect.is_fatal())) {
            return Err(last_holders(data_center, effect));
        }
        let action = if to == MachineState::Draining { "drain data center" } else { "undrain data center" };
        let (count, forced) = (machines.to_string(), force.to_string());
        let details = [("machines", count.as_str()), ("forced", forced.as_str())];
        record_action(&self.deps.audit, actor, action, data_center, &details).await?;
        let mut index = 0;
        for piece in &pieces {
            let written = self.deps.publisher.transact_urgently(|record_index| {
                let mut plan = Plan::new();
                for id in piece {
                    if let Some(info) = record_index.machines().get(id).filter(|info| info.state != to) {
                        let mut record = info.record(id);
                        record.state = to;
                        plan.put(record);
                    }
                }
                Ok::<_, Problem>((plan, ()))
            });
            index = written.await?.1.max(index);
        }
        Ok(Drained { machines, effects, index })
    }

    /// Number of machines that a certificate has reached, from their reports; none if there is no such certificate. At
    /// most a second old.
    pub fn active_on(&self, zone: &ZoneId, id: &CertId) -> Option<ActiveOn> {
        let arrivals = self.arrivals();
        let record_index = self.record_index();
        let cert = record_index.certs().get(&(zone.clone(), id.clone()))?;
        let policy = record_index.policy(&cert.policy)?.record.policy().ok()?;
        let index = record_index.standing(&RecordKey::Cert(zone.clone(), id.clone())).mod_index;
        drop(record_index);
        Some(arrivals.count(&policy, index))
    }

    fn arrivals(&self) -> Arc<Arrivals> {
        let now = self.deps.env.clock.now();
        let mut kept = self.arrivals.lock();
        match kept.as_ref().filter(|kept| kept.is_fresh(now)) {
            Some(fresh) => fresh.clone(),
            None => kept.insert(Arc::new(Arrivals::new(&self.record_index(), &self.deps.reports, now))).clone(),
        }
    }

    /// One page of machines in order of their ids, starting after the id `after`.
    pub fn list(&self, after: Option<&MachineId>, len: usize) -> Vec<MachineView> {
        let (record_index, inventory) = (self.record_index(), self.deps.inventory.load());
        let world = World { cluster: self.cluster(), record_index: &record_index, inventory: &inventory };
        view::page(world, &self.deps.reports, after, len)
    }
}

/// Is `address` a port of the host that a connection comes from?
fn is_at(address: &str, source: Option<IpAddr>) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| Some(address.ip().to_canonical()) == source)
}

/// Enrolment tokens that a new one replaces, and some expired ones.
fn replaced(record_index: &RecordIndex, machine: &MachineId, now_ms: u64) -> Vec<CertId> {
    let machines = record_index.tokens().filter(|token| token.scope.machine().is_some());
    let (same, others): (Vec<&Token>, Vec<&Token>) = machines.partition(|token| token.scope.machine() == Some(machine));
    let lapsed = others.into_iter().filter(|token| token.expires_ms != 0 && token.expires_ms < now_ms);
    same.into_iter().chain(lapsed.take(SWEPT_MAX)).map(|token| token.id.clone()).collect()
}

/// May a provisioner of these data centers enrol this machine? A machine that enrolled before is in use: with a token,
/// another host could take its place.
fn check_newcomer(
    record_index: &RecordIndex,
    machine: &MachineId,
    data_center: &DataCenterId,
    own: &BTreeSet<DataCenterId>,
) -> Result<(), Problem> {
    let refused = |why: String| {
        let problem = Problem::new(Code::Forbidden, why);
        Err(problem.hint("An operator creates its token: `cinnabar machine token`."))
    };
    if !own.contains(data_center) {
        return refused(format!("The certificate does not name the data center of machine {machine}."));
    }
    // Either record shows it, also if the store has lost the other.
    if record_index.enrolled(machine).is_some() || record_index.machines().contains_key(machine) {
        return refused(format!("Machine {machine} enrolled before."));
    }
    Ok(())
}

/// Refuses a key that the machine has or had: an enrolment revokes all of them.
fn check_new_key(record_index: &RecordIndex, machine: &MachineId, key_sha256: [u8; 32]) -> Result<(), Problem> {
    let is_present = record_index.enrolled(machine).is_some_and(|enrolled| enrolled.key_sha256 == key_sha256);
    if is_present || record_index.revoked_key(machine, key_sha256).is_some() {
        let problem = Problem::new(Code::RequestUnusable, format!("Machine {machine} enrolled with this key before."));
        return Err(problem.at("/certificate_request").hint("Create a new key: `cinnabar edge enrol --again` does."));
    }
    Ok(())
}

fn plan_revocation(world: World<'_>, selection: &Selection) -> Result<Revocation, Problem> {
    let meant = select(world, selection)?;
    let blast_radius = blast_radius(world.record_index, &meant);
    let (already, machines): (BTreeSet<_>, BTreeSet<_>) =
        meant.into_iter().partition(|id| world.record_index.revoked().contains_key(id));
    if machines.len() > REVOKED_AT_ONCE_MAX {
        let detail = format!("{} machines match; one change revokes at most {REVOKED_AT_ONCE_MAX}.", machines.len());
        return Err(
            Problem::new(Code::TooMany, detail).hint("Revoke them in parts, such as `country: RU and dc: led`.")
        );
    }
    let unrotated = unrotated(world.record_index, &machines);
    Ok(Revocation {
        machines,
        already,
        blast_radius,
        index: 0,
        unrotated,
        rotation_started: None,
        rotation_refused: None,
    })
}

fn last_holders(data_center: &DataCenterId, effect: &Effect) -> Problem {
    let Effect { canonical, keys, .. } = effect;
    let detail = format!("{data_center} is the last data center that holds `{canonical}`, with {keys} keys under it.");
    Problem::new(Code::LastHolders, detail).hint("Widen the policy first, or force it.")
}

fn read_request(bytes: &[u8]) -> Result<CertificateRequest, Problem> {
    CertificateRequest::from_bytes(bytes)
        .map_err(|error| Problem::new(Code::RequestUnusable, format!("{error}.")).at("/certificate_request"))
}

/// SHA-256 of the certificate of the CA that issues.
fn ca_sha256(ca: &Certifier) -> Result<[u8; 32], Problem> {
    let pem = ca.ca_pem();
    let read = x509_parser::pem::parse_x509_pem(pem.as_bytes());
    read.map(|(_, block)| sha256(&block.contents)).map_err(|error| internal("the CA's certificate", &error))
}
