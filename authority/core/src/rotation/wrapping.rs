//! Wrapping again: keeps every secret wrapped to the policy key that it should be wrapped to
//! (docs/adr/0015-rotation.md).
//!
//! Two rules determine this policy key, from the records only. It is the newest key that encrypts, of the policy that
//! combines the customer's own with the restriction in force. It is a key of the active generation.
//!
//! Flow: [`Wrapping::look`] finds the secrets that break the rules. Policies without a usable key get their next one.
//! Then secrets are read many at a time, unwrapped with the old policy key and wrapped to the new one outside the
//! asynchronous threads, and written in batches. No state is kept between two calls.
//! Invariant: each batch is written only while its policy key is still the right one, and never over a record that
//! changed since it was read. It does not count towards any zone's limits. The private half of an old policy key is in
//! memory only while the secrets under it are wrapped again. A secret keeps an earlier restriction while only that
//! keeps it from a revoked machine; it still moves to each new generation, so no rotation waits for it.

mod records;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_abe::PolicyId;
use cinnabar_abe::envelope::{PolicyPublicKey, PolicySecretKey};
use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{Content, PolicyRecord, PolicyRef};
use cinnabar_kv_api::Client;
use cinnabar_kv_api::proto::GetRequest;
use cinnabar_runtime::random::generator;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use self::records::{Exchange, Rewrapped};
use crate::audit::actions::record_action;
use crate::customers::policies::effective::{Effective, OwnPolicy};
use crate::customers::policies::exposure::{Exposure, earlier_bounded};
use crate::customers::policies::key::{KeyRequirements, NewKey, rest_on_rules};
use crate::customers::policies::revocation::RevokedKeys;
use crate::customers::uploads::Uploads;
use crate::failpoint;
use crate::issuer::{Issuer, OURSELVES};
use crate::limits::{
    MINTED_AT_ONCE, REWRAPPED_AT_ONCE, REWRAPPED_BATCHES, REWRAPPED_BYTES_MAX, REWRAPPED_PER_PASS, REWRAPPED_READS,
};
use crate::problem::{Code, Problem, internal};
use crate::records::former;
use crate::records::publisher::{Plan, PublishError, Publisher};
use crate::records::record_index::{PolicyInfo, RecordIndex};
use crate::words;

/// Time between two checks while the rotation and the restriction do not change.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time to the next check after one that did not finish its work.
const PAUSE: Duration = Duration::from_secs(5);
/// Reason for opening policy keys, in the audit log.
const WHY: &str = "wrap keys again";

/// Work that the two rules still require.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pending {
    /// Policies in use without a usable key.
    pub policy_keys: usize,
    /// Certificates' keys and other secrets that must be wrapped again.
    pub customer_keys: usize,
}

impl Pending {
    /// Is no work left?
    pub fn is_none(self) -> bool {
        self == Self::default()
    }
}

/// The two rules, for one state of the records.
struct Rules<'a> {
    record_index: &'a RecordIndex,
    exposure: Exposure,
    revoked: RevokedKeys<'a>,
    /// Has an operator paused the rotation? Then only restrictions are enforced.
    paused: bool,
}

impl<'a> Rules<'a> {
    fn new(record_index: &'a RecordIndex) -> Self {
        let paused = record_index.rotations().current().is_some_and(|rotation| rotation.paused);
        Self { record_index, exposure: Exposure::of(record_index), revoked: RevokedKeys::of(record_index), paused }
    }

    /// The key to which secrets that are wrapped to `policy` should be wrapped; none if that key does not exist yet.
    fn right(&self, policy: &PolicyRef) -> Option<&'a PolicyInfo> {
        if self.revoked.holds_back(policy) {
            return self.exposure.usable(self.record_index, &policy.id.0);
        }
        let rotations = self.record_index.rotations();
        let effective = rotations.effective(&rotations.own(&policy.id.0))?;
        self.exposure.usable(self.record_index, &effective)
    }

    /// Policy keys in use that are not the right ones, with the number of secrets under each. Without those whose
    /// ciphertexts are missing: nobody can open what is wrapped to them.
    fn broken(&self) -> impl Iterator<Item = (PolicyRef, usize)> {
        let counts = self.record_index.uses().counts().map(|(policy, count)| (*policy, count));
        counts.filter(move |(policy, _)| {
            let is_right = self.right(policy).is_some_and(|right| right.record.reference() == *policy);
            !is_right && self.record_index.encrypted_for(policy).next().is_some()
        })
    }

    /// As [`Rules::broken`], without the keys that wait for a paused rotation.
    fn to_do(&self) -> impl Iterator<Item = (PolicyRef, usize)> {
        let rotations = self.record_index.rotations();
        let is_restricted = move |id: &PolicyId| rotations.effective(&rotations.own(id)) == Some(*id);
        self.broken().filter(move |(policy, _)| !(self.paused && is_restricted(&policy.id.0)))
    }
}

/// Work that the rules still require, from the records only. Takes some microseconds for each policy in use.
pub fn pending(record_index: &RecordIndex) -> Pending {
    let rules = Rules::new(record_index);
    let (mut without_key, mut customer_keys) = (HashSet::new(), 0);
    for (policy, count) in rules.broken() {
        customer_keys += count;
        if rules.right(&policy).is_none() {
            without_key.insert(record_index.rotations().own(&policy.id.0));
        }
    }
    Pending { policy_keys: without_key.len(), customer_keys }
}

/// An old policy key, opened when the first secret under it is wrapped again.
struct OldPolicyKey {
    policy: PolicyRef,
    /// The key's private half; none if it does not open.
    secret: OnceCell<Option<PolicySecretKey>>,
}

/// Secrets under one policy key, as many as are read at once.
type Batch = (Arc<OldPolicyKey>, Vec<RecordKey>);

/// Service that wraps secrets again.
pub struct Wrapping {
    uploads: Arc<Uploads>,
    issuer: Arc<Issuer>,
    /// Held during a look.
    looking: tokio::sync::Mutex<()>,
}

impl Wrapping {
    /// Wraps the secrets that these uploads store.
    pub fn new(uploads: Arc<Uploads>, issuer: Arc<Issuer>) -> Self {
        Self { uploads, issuer, looking: tokio::sync::Mutex::default() }
    }

    fn publisher(&self) -> &Publisher {
        &self.uploads.publisher
    }

    /// Enforces the rules until the future is dropped. A change of a rotation or a restriction starts a check
    /// immediately.
    pub async fn run(self: Arc<Self>) {
        let changed = self.publisher().record_index().read().rewrap().clone();
        let mut said = None;
        loop {
            let found = self.look().await;
            let done = matches!(found, Ok(left) if left.is_none());
            let problem = found.err().map(|problem| problem.detail().to_owned());
            if let Some(problem) = problem.as_ref().filter(|_| problem != said) {
                tracing::warn!(problem, "keys are not wrapped again yet");
            }
            said = problem;
            let pause = if done { POLL_INTERVAL } else { PAUSE };
            let _ = tokio::time::timeout(pause, changed.notified()).await;
        }
    }

    /// Does the work that the rules require, and returns the work that is left.
    ///
    /// # Errors
    /// `sealed` when secrets must be wrapped again and the system secret keys are sealed; `unavailable`.
    pub async fn look(&self) -> Result<Pending, Problem> {
        let _one_at_a_time = self.looking.lock().await;
        let look = || pending(&self.publisher().record_index().read());
        let mut left = look();
        if left.is_none() {
            return Ok(left);
        }
        self.publisher().guard().check()?;
        loop {
            self.renew().await?;
            self.wrap().await?;
            let before = std::mem::replace(&mut left, look());
            if left.is_none() || left.customer_keys >= before.customer_keys {
                return Ok(left);
            }
        }
    }

    // === Policy keys ===

    /// Makes the next key of every policy in use that has no usable one. The system secret keys may be sealed.
    async fn renew(&self) -> Result<(), Problem> {
        let wanted: Vec<(OwnPolicy, Option<Effective>)> = {
            let record_index = self.publisher().record_index().read();
            let rules = Rules::new(&record_index);
            let mut known = HashSet::new();
            let without = rules.to_do().filter(|(policy, _)| rules.right(policy).is_none());
            let wanted = without.filter_map(|(policy, _)| {
                let held =
                    rules.revoked.holds_back(&policy).then(|| Effective::stored(&record_index, &policy)).flatten();
                let id = held.as_ref().map_or_else(|| record_index.rotations().own(&policy.id.0), |held| held.id);
                known.insert(id).then(|| OwnPolicy::of(&record_index, &policy)).flatten().map(|own| (own, held))
            });
            wanted.collect()
        };
        let mut made = stream::iter(wanted).map(|(own, held)| self.make(own, held)).buffer_unordered(MINTED_AT_ONCE);
        let (mut keys, mut bytes) = (Vec::new(), 0);
        while let Some(key) = made.next().await {
            let Some(key) = key? else { continue };
            bytes += key.bytes();
            keys.push(key);
            if bytes >= REWRAPPED_BYTES_MAX || keys.len() >= REWRAPPED_AT_ONCE {
                self.put_keys(&std::mem::take(&mut keys)).await?;
                bytes = 0;
            }
        }
        self.put_keys(&keys).await
    }

    /// Makes a policy's next key; none for a policy that cannot have one. `held` replaces the restriction in force.
    async fn make(&self, own: OwnPolicy, held: Option<Effective>) -> Result<Option<NewKey>, Problem> {
        let made = self.uploads.blocking(move |uploads| {
            let (restriction, cluster) = {
                let record_index = uploads.publisher.record_index().read();
                (record_index.rotations().restriction().cloned(), &uploads.cluster)
            };
            let policy = held.map_or_else(|| Effective::of(own, restriction.as_ref(), cluster), Ok)?;
            let now_ms = uploads.env.clock.unix_ms();
            let next = KeyRequirements::of(&uploads.publisher.record_index().read(), &policy.id, now_ms)?;
            NewKey::make(&policy, next, cluster, &*uploads.env.rng)
        });
        match made.await {
            Ok(key) => Ok(Some(key)),
            Err(problem) if is_passing(&problem) => Err(problem),
            Err(problem) => {
                tracing::error!(problem = problem.detail(), "cannot replace a policy's key: customer keys unchanged");
                Ok(None)
            }
        }
    }

    async fn put_keys(&self, keys: &[NewKey]) -> Result<(), Problem> {
        if keys.is_empty() {
            return Ok(());
        }
        let names = keys.iter().map(|key| key.record().key().to_string()).collect::<Vec<_>>().join(" ");
        let subject = format!("{} policy keys", keys.len());
        record_action(&self.uploads.audit, OURSELVES, "make policy keys", &subject, &[("records", &names)]).await?;
        let written = self.publisher().transact(|record_index| {
            let mut plan = Plan::new();
            // An upload may have made one meanwhile.
            for key in keys.iter().filter(|key| key.is_next(record_index)) {
                key.put(&mut plan);
            }
            if !plan.is_empty() {
                rest_on_rules(record_index, &mut plan);
            }
            Ok::<_, Problem>((plan, ()))
        });
        unless_contended(failpoint::step("renew", written).await.map(drop))
    }

    // === Customers' keys ===

    async fn wrap(&self) -> Result<(), Problem> {
        if Rules::new(&self.publisher().record_index().read()).to_do().next().is_none() {
            return Ok(());
        }
        self.issuer.check_open()?;
        let batches = batches(&self.publisher().record_index().read());
        let count: usize = batches.iter().map(|(_, keys)| keys.len()).sum();
        record_action(&self.uploads.audit, OURSELVES, WHY, &words::count(count, "key", "keys"), &[]).await?;
        let failed = Mutex::new(None);
        let wrapped = stream::iter(batches).for_each_concurrent(REWRAPPED_BATCHES, |batch| async {
            // After the first failure no further batch starts; those that have started run to their end.
            let is_stopped = failed.lock().is_some();
            if !is_stopped && let Err(problem) = self.wrap_batch(batch).await {
                failed.lock().get_or_insert(problem);
            }
        });
        wrapped.await;
        failed.into_inner().map_or(Ok(()), Err)
    }

    async fn wrap_batch(&self, (old, keys): Batch) -> Result<(), Problem> {
        if old.secret.get_or_try_init(|| self.open(&old.policy)).await?.is_none() {
            return Ok(());
        }
        let right = {
            let record_index = self.publisher().record_index().read();
            Rules::new(&record_index).right(&old.policy).map(|right| right.record.clone())
        };
        // The policy's key could not be made, or is being replaced again: the next check handles it.
        let Some(right) = right else { return Ok(()) };
        let found = self.read(keys).await?;
        let (under, to) = (old.policy, right.clone());
        let made = self.uploads.blocking(move |uploads| match old.secret.get() {
            Some(Some(secret)) => wrap_again(uploads, &old.policy, secret, &to, found),
            _ => Ok(Vec::new()),
        });
        let mut made = made.await?;
        while !made.is_empty() {
            let mut bytes = 0;
            let fits = made.iter().take_while(|one| {
                bytes += one.bytes;
                bytes <= REWRAPPED_BYTES_MAX
            });
            let fits = fits.count().max(1);
            let rest = made.split_off(fits);
            self.put_records(&under, &right, &made).await?;
            made = rest;
        }
        Ok(())
    }

    /// Opens an old policy key; returns none if it does not open.
    async fn open(&self, policy: &PolicyRef) -> Result<Option<PolicySecretKey>, Problem> {
        match self.issuer.policy_key(policy, WHY).await {
            Ok(secret) => Ok(Some(secret)),
            Err(problem) if is_passing(&problem) => Err(problem),
            Err(problem) => {
                let (policy, problem) = (policy.id.0, problem.detail());
                tracing::error!(%policy, problem, "cannot open a policy key: keys wrapped to it are unchanged");
                Ok(None)
            }
        }
    }

    /// Reads records that are at least as new as the record index's.
    async fn read(&self, keys: Vec<RecordKey>) -> Result<Vec<(RecordKey, Bytes)>, Problem> {
        let read = |key: RecordKey| async move {
            let at_least = self.publisher().record_index().read().standing(&key).mod_index;
            let request = GetRequest { at_least, ..Client::get_request(key.to_bytes()) };
            let found = self.publisher().client().get(request).await.map_err(PublishError::from)?;
            Ok::<_, Problem>((key, found.value))
        };
        stream::iter(keys).map(read).buffer_unordered(REWRAPPED_READS).try_collect().await
    }

    async fn put_records(&self, under: &PolicyRef, to: &PolicyRecord, records: &[Rewrapped]) -> Result<(), Problem> {
        let written = self.publisher().transact(|record_index| {
            let mut plan = Plan::new();
            let right = Rules::new(record_index).right(under).map(|right| right.record.reference());
            if right != Some(to.reference()) {
                return Ok((plan, ()));
            }
            for record in records.iter().filter(|one| record_index.standing(&one.key).version == one.version) {
                record.put(&mut plan);
                if let Some(wrap) = former::wrap_again(record_index, &record.key, to) {
                    plan.wraps(wrap);
                }
            }
            if !plan.is_empty() {
                plan.rest_on(to.key());
                rest_on_rules(record_index, &mut plan);
            }
            Ok::<_, Problem>((plan, ()))
        });
        unless_contended(failpoint::step("wrap", written).await.map(drop))
    }
}

/// Will this problem pass by itself, or once an operator acts?
fn is_passing(problem: &Problem) -> bool {
    matches!(problem.code(), Code::Sealed | Code::Unavailable | Code::RateLimited)
}

/// Ignores conflicts: another process of the authority may do the same work, and the next check finds what is left.
fn unless_contended(written: Result<(), Problem>) -> Result<(), Problem> {
    written.or_else(|problem| if problem.code() == Code::Conflict { Ok(()) } else { Err(problem) })
}

/// The secrets that must be wrapped again, found in one pass over all secrets for any number of policies.
fn batches(record_index: &RecordIndex) -> Vec<Batch> {
    let mut groups: HashMap<PolicyRef, Vec<RecordKey>> =
        Rules::new(record_index).to_do().map(|(policy, _)| (policy, Vec::new())).collect();
    let mut left = REWRAPPED_PER_PASS;
    let mut add = |policy: &PolicyRef, key: &dyn Fn() -> RecordKey| {
        if let Some(keys) = groups.get_mut(policy).filter(|_| left > 0) {
            keys.push(key());
            left -= 1;
        }
    };
    for ((zone, id), info) in record_index.certs() {
        add(&info.policy, &|| RecordKey::Cert(zone.clone(), id.clone()));
    }
    for ((zone, name), policy) in record_index.secrets() {
        add(policy, &|| RecordKey::Secret(zone.clone(), name.clone()));
    }
    for ((zone, id), info) in &record_index.requests().waiting {
        add(&info.policy, &|| RecordKey::Request(zone.clone(), id.clone()));
    }
    for ((zone, id), replaced) in record_index.rotations().replaced() {
        add(&replaced.cert.policy, &|| RecordKey::Undo(zone.clone(), id.clone()));
    }
    let mut batches = Vec::new();
    for (policy, keys) in groups {
        let old = Arc::new(OldPolicyKey { policy, secret: OnceCell::new() });
        batches.extend(keys.chunks(REWRAPPED_AT_ONCE).map(|keys| (old.clone(), keys.to_vec())));
    }
    batches
}

/// Wraps the secrets under a policy key again. One that cannot be moved is logged and stays unchanged.
fn wrap_again(
    uploads: &Uploads,
    under: &PolicyRef,
    secret: &PolicySecretKey,
    to: &PolicyRecord,
    found: Vec<(RecordKey, Bytes)>,
) -> Result<Vec<Rewrapped>, Problem> {
    let public = PolicyPublicKey::from_bytes(to.public_key).map_err(|error| internal("a policy's key", &error))?;
    let mut random = generator(&*uploads.env.rng).map_err(|error| internal("no randomness", &error))?;
    let verifier = uploads.publisher.record_index().read().verifier().clone();
    let exchange = Exchange { from: secret, to: to.reference(), public: &public, cluster: &uploads.cluster };
    let earlier =
        |before: &[PolicyRef]| earlier_bounded(&uploads.publisher.record_index().read(), before, *under, exchange.to);
    let mut made = Vec::with_capacity(found.len());
    for (key, value) in found {
        let refused = |error: &dyn std::fmt::Display| tracing::error!(%key, %error, "a key cannot be wrapped again");
        let bytes = value.len() + REWRAPPED_EXTRA_BYTES;
        let record = match verifier.read_any(&key.to_bytes(), &value) {
            Ok(record) => record,
            Err(error) => {
                refused(&error);
                continue;
            }
        };
        match Rewrapped::of(record, bytes, under, &exchange, earlier, &mut random) {
            Ok(again) => made.extend(again),
            Err(error) => refused(&error),
        }
    }
    Ok(made)
}

/// Largest growth of a record in bytes: another earlier policy key, and its key in the store.
const REWRAPPED_EXTRA_BYTES: usize = 512;
