//! Former keys as their zone sees them: who could open them, until when, and how many the zone may have.
//!
//! Invariant: an answer depends on no record of another zone. The limit refuses uploads, never deletions.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::http::{CaRevocation, FormerPage, FormerView, Paging, PreviousAccess, ReadableUntil};
use cinnabar_authority_api::records::{AcmeIssued, Content, Former, KeyHistory, PolicyRef, State, Zone};
use cinnabar_authority_api::schema::DATA_CENTER;
use cinnabar_authority_api::{CertId, DataCenterId, Generation, RecordKey, ZoneId};
use cinnabar_runtime::timestamp::rfc3339;

use super::Uploads;
use crate::audit::actions::record_action;
use crate::customers::policies::comparison::Comparison;
use crate::customers::policies::effective::OwnPolicy;
use crate::issuer::OURSELVES;
use crate::limits::{ENDED_AT_ONCE, FORMER_PER_KEY, ZONE_FORMER_MIN};
use crate::metrics;
use crate::problem::{Code, Problem};
use crate::records::due::due_ms;
use crate::records::exposed::is_key_exposed;
use crate::records::former::{history, history_of, policy_keys, record_failed};
use crate::records::holders::{AttributeIndex, AttributePairs};
use crate::records::publisher::Plan;
use crate::records::record_index::{CertInfo, PolicyInfo, RecordIndex, key_digest};

/// Interval between two searches for records that have expired.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

const NOTE: &str = "These data centers may have read the key already; this change takes nothing back. Replace the key \
                    at its issuer if one of them must not have it.";

/// Every machine key that was ever issued, also to revoked machines. Equal ones are one entry.
struct IssuedKeys<'a> {
    record_index: &'a RecordIndex,
    sets: AttributeIndex,
    /// For each set: its generation, and the data centers in which its machines were or are.
    places: Vec<(Generation, BTreeSet<DataCenterId>)>,
}

impl<'a> IssuedKeys<'a> {
    fn new(record_index: &'a RecordIndex) -> Self {
        let mut found: HashMap<_, (&AttributePairs, BTreeSet<DataCenterId>)> = HashMap::new();
        for (id, machine) in record_index.machines() {
            for (generation, words) in record_index.ever_issued_words(id) {
                let (_, centers) = found.entry((generation, Arc::as_ptr(words))).or_insert_with(|| {
                    let then = words.iter().filter(|(label, _)| label == DATA_CENTER);
                    (words, then.filter_map(|(_, name)| name.parse().ok()).collect())
                });
                centers.insert(machine.data_center.clone());
            }
        }
        let (sets, places): (Vec<_>, Vec<_>) =
            found.into_iter().map(|((generation, _), (words, centers))| (words, (generation, centers))).unzip();
        Self { record_index, sets: AttributeIndex::new(sets.into_iter()), places }
    }

    /// The data centers that could ever open a key with this history, and the end of that.
    fn access(&self, history: &KeyHistory) -> PreviousAccess {
        let mut could_open = BTreeSet::new();
        for key in policy_keys(self.record_index, history) {
            // A policy key without a record counts as open.
            let circuit = self.record_index.policy(&key).and_then(PolicyInfo::circuit);
            let satisfying = circuit.map(|circuit| self.sets.satisfying(circuit));
            for (n, (generation, centers)) in self.places.iter().enumerate() {
                let is_for = || self.record_index.was_encrypted_for(&key, *generation);
                if satisfying.as_ref().is_none_or(|sets| sets.contains(n) && is_for()) {
                    could_open.extend(centers.iter().cloned());
                }
            }
        }
        let readable_until = readable_until(self.record_index, history.generation);
        PreviousAccess { could_open: could_open.into_iter().collect(), note: NOTE.to_owned(), readable_until }
    }
}

/// The end of a generation: until then, machines get its keys, and old bytes stay in logs and backups.
fn readable_until(record_index: &RecordIndex, generation: Generation) -> ReadableUntil {
    let is_gone = record_index.systems().get(&generation).is_some_and(|system| system.state == State::Destroyed);
    let (when, at_ms): (String, Option<u64>) = match record_index.rotations().current() {
        _ if is_gone => (format!("since generation {generation} was destroyed"), None),
        Some(rotation) if rotation.generation > generation => ("when the rotation under way has ended".into(), None),
        Some(_) => ("after the rotation that follows the one under way".into(), due_ms(record_index)),
        None => ("after the next rotation".into(), due_ms(record_index)),
    };
    let rotation_due_on = at_ms.map(|at_ms| rfc3339(at_ms / 1000));
    let due = rotation_due_on.as_ref().map(|time| format!(", due on {time:.10}")).unwrap_or_default();
    let message = format!("The old bytes are unreadable {when}{due}, except with a stolen or kept machine key.");
    ReadableUntil { is_gone, rotation_due_on, message }
}

/// The history of a key pair in all of a zone's records, added to `all`, and its stored certificates. A certificate of
/// a key server does not count: its record has another key.
fn key_pair(
    record_index: &RecordIndex,
    zone: &ZoneId,
    key: [u8; 32],
    mut all: KeyHistory,
) -> (KeyHistory, Vec<CertId>) {
    let mut stored = Vec::new();
    for info in record_index.stored_with_key(zone, key) {
        let id = &info.candidate.id;
        if !record_index.standing(&RecordKey::KeyServer(zone.clone(), id.clone())).live {
            all.add(&history(record_index, info.policy, &info.earlier));
            stored.push(id.clone());
        }
    }
    for former in record_index.former().with_key(zone, key) {
        if former.cert().is_none_or(|cert| !cert.is_remote) {
            all.add(&history_of(record_index, former));
        }
    }
    (all, stored)
}

fn revocation(acme: &AcmeIssued) -> CaRevocation {
    let problem = Some(acme.problem.clone()).filter(|problem| !problem.is_empty());
    let revoked_ms = Some(acme.revoked_ms).filter(|at_ms| *at_ms > 0);
    let state = match (revoked_ms, &problem) {
        (Some(_), _) => "revoked",
        (None, Some(_)) => "failed",
        (None, None) => "waiting",
    };
    CaRevocation { state: state.to_owned(), revoked_ms, problem }
}

impl Uploads {
    /// The access to a stored certificate, request or secret, for the answer to its deletion or narrowing.
    pub fn before(&self, key: &RecordKey) -> Option<PreviousAccess> {
        let record_index = self.publisher.record_index().read();
        let (history, same_key) = match key {
            RecordKey::Cert(zone, id) => {
                let info = record_index.certs().get(&(zone.clone(), id.clone()))?;
                let own = history(&record_index, info.policy, &info.earlier);
                let (all, stored) = key_pair(&record_index, zone, info.spki_sha256, own);
                (all, stored.into_iter().find(|other| other != id))
            }
            RecordKey::Request(zone, id) => {
                let info = record_index.requests().waiting.get(&(zone.clone(), id.clone()))?;
                (history(&record_index, info.policy, &info.earlier), None)
            }
            RecordKey::Secret(zone, name) => {
                let earlier = record_index.rotations().earlier(zone, name);
                (history(&record_index, record_index.policy_of(key)?, earlier), None)
            }
            _ => return None,
        };
        let mut access = IssuedKeys::new(&record_index).access(&history);
        if let Some(other) = same_key {
            access.readable_until.message += &format!(" Certificate {other} still has the same key.");
        }
        Some(access)
    }

    /// The access to the key of a stored certificate under the wider policies that it had; none if it had none.
    pub fn earlier_access(&self, zone: &ZoneId, id: &CertId) -> Option<PreviousAccess> {
        let record_index = self.publisher.record_index().read();
        let info = record_index.certs().get(&(zone.clone(), id.clone()))?;
        let own = |policy: &PolicyRef| record_index.rotations().own(&policy.id.0);
        let present = OwnPolicy::of(&record_index, &info.policy)?.compiled.policy().ok()?;
        let mut comparison = Comparison::default();
        let mut was_wider = |policy: &PolicyRef| {
            OwnPolicy::of(&record_index, policy).is_none_or(|old| old.is_narrowed_by(&present, &mut comparison))
        };
        let histories = record_index.former().with_key(zone, info.spki_sha256).into_iter();
        let mut others = histories.map(|former| history_of(&record_index, former)).filter_map(|mut history| {
            history.policies.retain(|policy| own(policy) != own(&info.policy) && was_wider(policy));
            (!history.policies.is_empty()).then_some(history)
        });
        let mut all = others.next()?;
        others.for_each(|history| all.add(&history));
        Some(IssuedKeys::new(&record_index).access(&all))
    }

    /// One page of a zone's former certificates, the last one that was removed first.
    ///
    /// # Errors
    /// `not-found`.
    pub fn former_certificates(&self, zone: &ZoneId, paging: Paging) -> Result<FormerPage, Problem> {
        self.zone(zone)?;
        let record_index = self.publisher.record_index().read();
        let gone = record_index.former().of(zone).filter(|former| !record_index.is_stored(former));
        let mut all: Vec<_> = gone.filter_map(|former| Some((former, former.cert()?))).collect();
        all.sort_by_key(|(former, _)| std::cmp::Reverse(former.removed_ms));
        let issued = IssuedKeys::new(&record_index);
        // Renewals can leave many records with one key pair, which is searched once.
        let mut key_pairs: HashMap<[u8; 32], (KeyHistory, Vec<CertId>)> = HashMap::new();
        let views = all[paging.range(all.len())].iter().map(|&(former, cert)| {
            let exposed = is_key_exposed(&record_index, zone, cert.spki_sha256);
            let (mut known, mut stored_as) = (history_of(&record_index, former), None);
            if !cert.is_remote {
                let search = || key_pair(&record_index, zone, cert.spki_sha256, known.clone());
                let (whole, stored) = key_pairs.entry(cert.spki_sha256).or_insert_with(search);
                known.add(whole);
                stored_as = stored.first().cloned();
            }
            let mut before = issued.access(&known);
            if let Some(id) = &stored_as {
                let message = format!("The key is not gone: certificate {id} has the same one.");
                before.readable_until = ReadableUntil { is_gone: false, rotation_due_on: None, message };
            }
            FormerView {
                id: cert.id.clone(),
                certificate: cert.into(),
                removed_ms: former.removed_ms,
                exposed,
                revocation: cert.acme.as_ref().filter(|acme| exposed || acme.attempts > 0).map(revocation),
                stored_as,
                before,
            }
        });
        Ok(FormerPage { certificates: views.collect(), paging, total: all.len() })
    }

    /// Records the keys of failed writes. Then deletes expired records, up to a limit; returns their number.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn end_former(&self) -> Result<usize, Problem> {
        let now_ms = self.env.clock.unix_ms();
        record_failed(&self.publisher, now_ms).await?;
        let over: Vec<(ZoneId, CertId)> = {
            let record_index = self.publisher.record_index().read();
            let part = |zone: &Zone| record_index.former().count(&zone.id) as f64 / limit(zone) as f64;
            metrics::former_keys(record_index.zones().values().map(part).fold(0.0, f64::max));
            let over = record_index.former().all().iter().filter(|(_, one)| is_over(&record_index, one, now_ms));
            over.take(ENDED_AT_ONCE).map(|(name, _)| name.clone()).collect()
        };
        if over.is_empty() {
            return Ok(0);
        }
        record_action(&self.audit, OURSELVES, "end former keys", &format!("{} records", over.len()), &[]).await?;
        let written = self.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            let present = over.iter().filter_map(|name| record_index.former().all().get(name));
            for former in present.filter(|former| is_over(record_index, former, now_ms)) {
                plan.end::<Former>(former.key());
            }
            Ok::<_, Problem>((plan, ()))
        });
        written.await?;
        Ok(over.len())
    }
}

/// Has a record expired? It stays while a stored certificate has the same key pair and lacks one of its policies.
fn is_over(record_index: &RecordIndex, former: &Former, now_ms: u64) -> bool {
    let knows = |info: &CertInfo, policy: &PolicyRef| {
        let own = record_index.rotations().own(&policy.id.0);
        let covers =
            |has: &PolicyRef| if has.id == policy.id { has.version <= policy.version } else { has.id.0 == own };
        info.earlier.iter().chain([&info.policy]).any(covers)
    };
    let knows_all = |info: &CertInfo| former.history.policies.iter().all(|policy| knows(info, policy));
    former.until_ms < now_ms
        && record_index.stored_with_key(&former.zone, key_digest(&former.subject)).into_iter().all(knows_all)
}

/// Number of former keys from which a zone's uploads are refused.
fn limit(zone: &Zone) -> usize {
    zone.limits.keys_max.saturating_mul(FORMER_PER_KEY).max(ZONE_FORMER_MIN) as usize
}

/// Refuses a new key or certificate to a zone that has reached its limit of former ones. There is as much room again
/// for the replacement of exposed keys. `replaces` is the key pair that it replaces.
pub(super) fn check_former(record_index: &RecordIndex, zone: &Zone, replaces: Option<[u8; 32]>) -> Result<(), Problem> {
    let count = record_index.former().count(&zone.id);
    let is_urgent = || replaces.is_some_and(|key| is_key_exposed(record_index, &zone.id, key));
    if count < limit(zone) || (count < 2 * limit(zone) && is_urgent()) {
        return Ok(());
    }
    let detail = format!("Zone {} has {count} former certificates, requests and secrets, which is its limit.", zone.id);
    Err(Problem::new(Code::Quota, detail)
        .hint("Wait until former certificates expire, or ask for a higher `keys_max`."))
}

/// Deletes the records that have expired, for as long as this process runs.
pub async fn expire(uploads: Arc<Uploads>) {
    loop {
        match uploads.end_former().await {
            Ok(ENDED_AT_ONCE) => continue,
            Ok(_) => {}
            Err(problem) => tracing::warn!(problem = problem.detail(), "failed to delete former keys; retrying"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
