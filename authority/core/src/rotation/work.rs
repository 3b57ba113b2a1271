//! The work of a rotation: each piece is planned from the newest records, and is one log entry.

use bytes::Bytes;
use cinnabar_abe::PublicKey;
use cinnabar_authority_api::records::{Content, PolicyCiphertext, PolicyRef, Rotation, State, System};
use cinnabar_authority_api::{Generation, RecordKey};
use cinnabar_runtime::random::generator;
use futures::StreamExt as _;

use super::Rotations;
use super::progress::Next;
use crate::audit::actions::record_action;
use crate::fleet::reports::GenerationReports;
use crate::issuer::OURSELVES;
use crate::limits::CIPHERTEXTS_BYTES_MAX;
use crate::problem::{Code, Problem, internal};
use crate::records::publisher::{Plan, split_writes};
use crate::records::record_index::RecordIndex;
use crate::{failpoint, metrics};

/// Number of policy keys that are opened and encrypted at the same time: more than there are cores, since each also
/// waits for the store and for the audit log's disk.
const PARALLEL: usize = 8;
/// Largest size, in bytes, of a ciphertext's record without the ciphertext.
const FRAME_BYTES: usize = 1024;

impl Rotations {
    /// Deletes this process's secret keys of destroyed generations.
    pub(super) async fn forget_destroyed(&self) -> Result<(), Problem> {
        let here = self.issuer.generations();
        let destroyed: Vec<Generation> = {
            let record_index = self.publisher.record_index().read();
            let state = |generation: &Generation| record_index.systems().get(generation).map(|system| system.state);
            here.into_iter().filter(|generation| state(generation) == Some(State::Destroyed)).collect()
        };
        let kept = self.issuer.kept();
        let (kept, destroyed): (Vec<_>, Vec<_>) = destroyed.into_iter().partition(|one| kept.contains(one));
        metrics::system_keys_kept(kept.len());
        for generation in destroyed {
            self.issuer.destroy_generation(generation).await?;
        }
        Ok(())
    }

    /// Encrypts policy keys for a generation. One that does not open does not delay the others.
    pub(super) async fn encrypt(&self, generation: Generation, keys: &[PolicyRef]) -> Result<(), Problem> {
        let system = self.publisher.record_index().read().systems().get(&generation).cloned();
        let system = system.ok_or_else(|| internal("a rotation", &"its generation has no record"))?;
        let public = self.issuer.blocking(move || system.public_key()).await?;
        let public = public.map_err(|error| internal("a system public key", &error))?;
        let one = |key: PolicyRef| {
            let public = public.clone();
            async move { (key, self.encrypt_one(generation, &public, key).await) }
        };
        let each: Vec<_> = keys.iter().map(|key| one(*key)).collect();
        let encrypted: Vec<_> = futures::stream::iter(each).buffer_unordered(PARALLEL).collect().await;
        let (mut made, mut fault) = (Vec::with_capacity(encrypted.len()), None);
        for (key, one) in encrypted {
            match one {
                Ok(record) => {
                    let size = record.ciphertext.len() + FRAME_BYTES;
                    made.push((record, size));
                }
                // The key is deleted as soon as nothing is wrapped to it.
                Err(problem) if problem.code() == Code::Internal => {
                    let detail = format!("The key of policy {} does not open: replace what is under it.", key.id.0);
                    fault = Some(Problem::new(Code::Internal, detail));
                }
                Err(problem) => fault = Some(problem),
            }
        }
        for piece in split_writes(made.into_iter(), usize::MAX, CIPHERTEXTS_BYTES_MAX) {
            let written = self.publisher.transact(|record_index| Ok::<_, Problem>((put(record_index, &piece), ())));
            failpoint::step("encrypt", written).await?;
        }
        fault.map_or(Ok(()), Err)
    }

    async fn encrypt_one(
        &self,
        generation: Generation,
        public: &PublicKey,
        key: PolicyRef,
    ) -> Result<PolicyCiphertext, Problem> {
        let secret = self.issuer.policy_key(&key, "rotation").await?;
        let record = self.publisher.record_index().read().policy(&key).map(|info| info.record.clone());
        let record = record.ok_or_else(|| internal("a policy key", &"its record is missing"))?;
        let (public, rng, cluster) = (public.clone(), self.env.rng.clone(), self.publisher.cluster().clone());
        let encrypted = self.issuer.blocking(move || -> Result<PolicyCiphertext, Problem> {
            let mut random = generator(&*rng).map_err(|error| internal("no randomness", &error))?;
            let policy = record.policy().map_err(|error| internal("a compiled policy", &error))?;
            let cluster = cluster.as_str().as_bytes();
            let ciphertext = secret.encrypt(&public, &mut random, &policy, cluster, record.version.0);
            let ciphertext = ciphertext.map_err(|error| internal("a policy key was not encrypted", &error))?;
            let ciphertext = Bytes::copy_from_slice(ciphertext.as_bytes());
            Ok(PolicyCiphertext { id: record.id, version: record.version, generation, ciphertext })
        });
        encrypted.await?
    }

    /// Does the next piece of work, if the records still ask for it.
    pub(super) async fn advance(
        &self,
        rotation: &Rotation,
        next: &Next,
        hearing: &GenerationReports,
    ) -> Result<(), Problem> {
        let (step, action) = match next {
            Next::Switch => ("switch", "switch generation"),
            Next::Destroy => ("destroy", "destroy generation"),
            Next::End(_) => ("end ciphertexts", "end ciphertexts of destroyed generations"),
            Next::Finish => ("finish", "end rotation"),
            Next::Encrypt(_) | Next::Wait => return Ok(()),
        };
        let (old, new) = (rotation.replaces, rotation.generation);
        record_action(&self.audit, OURSELVES, action, &format!("generation {old} to {new}"), &[]).await?;
        let now_ms = self.env.clock.unix_ms();
        let written = self.publisher.transact(|record_index| {
            let mut plan = Plan::new();
            if let Some(rotation) = record_index.rotations().of(new).filter(|one| one.is_under_way() && !one.paused)
                && self.progress(record_index, rotation, hearing).next == *next
            {
                plan_next(record_index, &mut plan, rotation, next, now_ms);
            }
            Ok::<_, Problem>((plan, ()))
        });
        let (_, index) = failpoint::step(step, written).await?;
        if index > 0 {
            tracing::info!(index, old = %old, new = %new, action, "rotation");
        }
        Ok(())
    }
}

pub(super) fn plan_next(record_index: &RecordIndex, plan: &mut Plan, rotation: &Rotation, next: &Next, now_ms: u64) {
    let mut state = |generation: Generation, state: State| {
        if let Some(system) = record_index.systems().get(&generation) {
            plan.put(System { state, ..system.clone() });
        }
    };
    match next {
        Next::Switch => {
            // The old generation first: two are never active at the same time.
            state(rotation.replaces, State::Retiring);
            state(rotation.generation, State::Active);
            plan.rest_on(rotation.key());
        }
        Next::Destroy => {
            state(rotation.replaces, State::Destroyed);
            plan.rest_on(rotation.key());
        }
        Next::End(ciphertexts) => {
            for key in ciphertexts {
                plan.end::<PolicyCiphertext>(key.clone());
            }
        }
        Next::Finish => drop(plan.put(Rotation { ended_ms: now_ms.max(1), ..rotation.clone() })),
        Next::Encrypt(_) | Next::Wait => {}
    }
}

/// Plans the ciphertexts that are still missing, of policy keys that still exist.
fn put(record_index: &RecordIndex, ciphertexts: &[PolicyCiphertext]) -> Plan {
    let mut plan = Plan::new();
    let is_in_use = |generation: &Generation| {
        record_index.systems().get(generation).is_some_and(|system| system.state != State::Destroyed)
    };
    // An operator may have cancelled the rotation meanwhile.
    for ciphertext in ciphertexts.iter().filter(|ciphertext| is_in_use(&ciphertext.generation)) {
        let key = PolicyRef { id: ciphertext.id, version: ciphertext.version };
        let is_there = record_index.policy(&key).is_some_and(|info| info.record.state != State::Destroyed);
        if is_there && !record_index.standing(&ciphertext.key()).live {
            plan.rest_on(RecordKey::Policy(key.id.0, key.version));
            plan.rest_on(RecordKey::System(ciphertext.generation));
            plan.put(ciphertext.clone());
        }
    }
    plan
}
