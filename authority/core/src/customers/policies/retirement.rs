//! Unused policy keys: they are retired, then destroyed.
//!
//! Flow: a key becomes `retiring` after [`POLICY_UNUSED_MS`] without use, or after [`POLICY_REPLACED_MS`] if the policy
//! has a newer key or this one is of an older generation. After that log entry, a write that wants to wrap to the
//! key fails its condition and creates the next version. Writes before that entry are known once every entry up to it
//! has been followed. If nothing is wrapped to the key then, it becomes `destroyed` and its ciphertexts are deleted.
//! Invariant: no key is destroyed while something is wrapped to it, whatever other processes of the authority write in
//! the meantime.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::RecordKey;
use cinnabar_authority_api::records::{PolicyCiphertext, PolicyRecord, PolicyRef, State};
use cinnabar_runtime::Env;
use tokio::sync::watch;

use super::exposure::Exposure;
use crate::audit::Audit;
use crate::audit::actions::record_action;
use crate::limits::{POLICY_REPLACED_MS, POLICY_UNUSED_MS};
use crate::problem::Problem;
use crate::records::follow::Progress;
use crate::records::publisher::{Plan, Publisher};
use crate::records::record_index::RecordIndex;

/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Retires and destroys unused policy keys.
pub struct Retirement {
    publisher: Arc<Publisher>,
    audit: Arc<Audit>,
    env: Env,
    /// The time at which this process first saw each key unused, in ms since 1970. A new process starts to wait again.
    since: HashMap<PolicyRef, u64>,
}

impl Retirement {
    /// Starts without any key known as unused.
    pub fn new(publisher: Arc<Publisher>, audit: Arc<Audit>, env: Env) -> Self {
        Self { publisher, audit, env, since: HashMap::new() }
    }

    /// Checks every minute until it is dropped.
    pub async fn run(mut self, progress: watch::Receiver<Option<Progress>>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let followed = progress.borrow().as_ref().map_or(0, |found| found.checkpoint.index);
            if let Err(problem) = self.look(followed).await {
                tracing::warn!(problem = problem.detail(), "unused policy keys stay for another minute");
            }
        }
    }

    /// Moves every unused key to its next state when it is due. All entries up to `followed` are in the record index.
    ///
    /// # Errors
    /// `unavailable`.
    pub async fn look(&mut self, followed: u64) -> Result<(), Problem> {
        // With the time for which each is kept.
        let unused: HashMap<PolicyRef, (State, u64)> = {
            let record_index = self.publisher.record_index().read();
            let exposure = Exposure::of(&record_index);
            let decrypts = record_index.policies().filter(|info| info.record.state.decrypts());
            let unused = decrypts.filter(|info| !record_index.uses().contains(&info.record.reference()));
            let stays = unused.map(|info| {
                let usable = exposure.usable(&record_index, &info.record.id.0);
                let is_usable = usable.is_some_and(|usable| usable.record.version == info.record.version);
                let stays_ms = if is_usable { POLICY_UNUSED_MS } else { POLICY_REPLACED_MS };
                (info.record.reference(), (info.record.state, stays_ms))
            });
            stays.collect()
        };
        self.since.retain(|policy, _| unused.contains_key(policy));
        let now_ms = self.env.clock.unix_ms();
        for (policy, (state, stays_ms)) in unused {
            let since_ms = *self.since.entry(policy).or_insert(now_ms);
            if state == State::Retiring || now_ms.saturating_sub(since_ms) >= stays_ms {
                self.advance(policy, state, followed).await?;
            }
        }
        Ok(())
    }

    async fn advance(&self, policy: PolicyRef, from: State, followed: u64) -> Result<(), Problem> {
        if step(&self.publisher.record_index().read(), policy, from, followed).is_empty() {
            return Ok(());
        }
        let key = RecordKey::Policy(policy.id.0, policy.version);
        let action = if from == State::Active { "retire policy key" } else { "destroy policy key" };
        record_action(&self.audit, "authority", action, &key, &[]).await?;
        let written = self.publisher.transact(|record_index| Ok((step(record_index, policy, from, followed), ())));
        written.await.map(drop)
    }
}

/// Plans the change of an unused key from one state to the next; an empty plan if the key is in use, has another state
/// by now, or cannot be evaluated yet.
fn step(record_index: &RecordIndex, policy: PolicyRef, from: State, followed: u64) -> Plan {
    let mut plan = Plan::new();
    let found = record_index.policy(&policy).filter(|info| info.record.state == from);
    let (Some(info), Some(to)) = (found, from.next()) else { return plan };
    let retired = record_index.standing(&RecordKey::Policy(policy.id.0, policy.version)).mod_index;
    if record_index.uses().contains(&policy) || (to == State::Destroyed && followed < retired) {
        return plan;
    }
    if to == State::Destroyed {
        destroy(record_index, &mut plan, &info.record);
    } else {
        plan.put(PolicyRecord { state: to, ..info.record.clone() });
    }
    plan
}

/// Plans the end of a policy key: its ciphertext is deleted, and its record becomes destroyed. The record stays as it
/// is while something is wrapped to the key, which then does not open any more.
pub fn destroy(record_index: &RecordIndex, plan: &mut Plan, record: &PolicyRecord) {
    let ciphertext = RecordKey::PolicyCiphertext(record.id.0, record.version, record.generation);
    if record_index.standing(&ciphertext).live {
        plan.end::<PolicyCiphertext>(ciphertext);
    }
    if !record_index.uses().contains(&record.reference()) {
        // The compiled policy is kept: the record's id is checked against it. The canonical text must not be empty.
        let (text, canonical) = (String::new(), "-".to_owned());
        plan.put(PolicyRecord { state: State::Destroyed, text, canonical, ..record.clone() });
    }
}
