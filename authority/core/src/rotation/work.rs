//! The work of a rotation: each piece is planned from the newest records, and is one log entry.

use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::{Content, Rotation, State, System};

use super::Rotations;
use super::progress::Next;
use crate::audit::actions::record_action;
use crate::customers::policies::retirement::destroy;
use crate::fleet::reports::GenerationReports;
use crate::issuer::OURSELVES;
use crate::problem::Problem;
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;
use crate::{failpoint, metrics};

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
            Next::End(_) => ("end ciphertexts", "end policy keys of destroyed generations"),
            Next::Finish => ("finish", "end rotation"),
            Next::Wait => return Ok(()),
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
        Next::End(keys) => {
            for info in keys.iter().filter_map(|key| record_index.policy(key)) {
                destroy(record_index, plan, &info.record);
            }
        }
        Next::Finish => drop(plan.put(Rotation { ended_ms: now_ms.max(1), ..rotation.clone() })),
        Next::Wait => {}
    }
}
