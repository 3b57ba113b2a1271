//! A backup from before the switch of a rotation.
//!
//! Invariant: generations never go back. If the audit log has a later switch, it is written again before anything else,
//! so nothing new is wrapped for the old generation, and the rotation wraps the restored secrets again. A backup whose
//! secrets nobody could wrap again is refused.

use std::collections::BTreeSet;

use bytes::Bytes;
use cinnabar_authority_api::Generation;
use cinnabar_authority_api::records::{Because, Rotation, State, System};

use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;
use crate::rotation::wrapping::pending;

/// The switch of a rotation, from the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Switch {
    /// The generation that became retiring.
    pub old: Generation,
    /// The generation that became active.
    pub new: Generation,
    /// Reason of the rotation.
    pub because: Because,
    /// Time of the switch, in milliseconds since 1970.
    pub at_ms: u64,
}

/// The newest switch, if the store lacks it. `here` are the generations whose secret keys the issuer has.
///
/// # Errors
/// `conflict` if the backup is too old to be restored.
pub fn missed<'a>(
    record_index: &RecordIndex,
    newest: Option<&'a Switch>,
    here: &[Generation],
) -> Result<Option<&'a Switch>, Problem> {
    let Some(active) = record_index.active_system().map(|system| system.generation) else { return Ok(None) };
    let refused = |why: String, remedy: &str| {
        let hint = format!(
            "Empty the voters again, and restore a newer backup: `cinnabar kv backup --server` makes one of a replica \
             or an edge node.{remedy} Make a backup after each rotation."
        );
        Problem::new(Code::Conflict, format!("{why} The authority has not accepted this store.")).hint(hint)
    };
    let missed = newest.filter(|switch| switch.new > active);
    if let Some(switch) = missed {
        let is_other = record_index.rotations().current().is_some_and(|one| one.generation != switch.new);
        if switch.old != active || is_other {
            let why = format!("The backup is more than one rotation older than generation {}.", switch.new);
            return Err(refused(why, ""));
        }
    }
    let used = record_index.uses().policies().filter(|key| record_index.encrypted_for(key).next().is_some());
    let used = used.filter_map(|key| record_index.policy(key)).map(|key| key.record.generation);
    let needed: BTreeSet<Generation> = used.chain([missed.map_or(active, |switch| switch.new)]).collect();
    match needed.into_iter().find(|generation| !here.contains(generation)) {
        None => Ok(missed),
        Some(lost) => Err(refused(
            format!("The backup needs the secret key of generation {lost}, which the issuer does not have any more."),
            &format!(
                " Or copy system.{lost}.* to the issuer from a backup (`cinnabar-authority restore --no-start --dir DIR \
                 --config-dir DIR` unpacks one), and repeat the command."
            ),
        )),
    }
}

/// Plans a switch that the store lacks, with its rotation. `public_key` is that of the new generation.
pub fn put(record_index: &RecordIndex, plan: &mut Plan, switch: &Switch, public_key: &Bytes) {
    let Some(old) = record_index.active_system().filter(|system| system.generation == switch.old) else { return };
    let system = |generation, state| System { generation, public_key: public_key.clone(), state, mode: old.mode };
    // The old generation first: two are never active at the same time.
    plan.put(System { state: State::Retiring, ..old.clone() });
    // Numbers have no gaps.
    let between = std::iter::successors(switch.old.next(), |number| number.next());
    for number in between.take_while(|number| *number < switch.new) {
        if !record_index.systems().contains_key(&number) {
            plan.put(system(number, State::Destroyed));
        }
    }
    plan.put(system(switch.new, State::Active));
    if let Some(rotation) = record_index.rotations().of(switch.new) {
        // It was resumed before its switch. A pause would keep the secrets under the old generation.
        plan.put(Rotation { paused: false, ..rotation.clone() });
    } else {
        plan.put(Rotation {
            generation: switch.new,
            replaces: switch.old,
            because: switch.because.clone(),
            started_ms: switch.at_ms,
            paused: false,
            excluded: Vec::new(),
            forced: false,
            ended_ms: 0,
            // It is not known here, so a restriction waits for the next rotation.
            restriction: None,
        });
    }
}

/// The list for the record `history`, once the switch is written. `is_rewrapped` if the audit log has a wrapping that
/// began after the backup; one that began earlier has left work in the backup.
pub fn lost_wrappings(record_index: &RecordIndex, is_rewrapped: bool) -> Vec<Generation> {
    let earlier = record_index.history().into_iter().flat_map(|history| &history.lost_wrappings);
    let mut lost: BTreeSet<Generation> = earlier.copied().collect();
    if is_rewrapped || record_index.rotations().current().is_some() || !pending(record_index).is_none() {
        let in_use = record_index.systems().values().filter(|system| system.state.decrypts());
        lost.extend(in_use.map(|system| system.generation));
    }
    lost.into_iter().collect()
}
