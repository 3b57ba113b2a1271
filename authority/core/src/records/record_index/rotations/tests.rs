//! Tests of old records of generations that the authority finds in the store when it starts.

use std::num::NonZeroU32;
use std::sync::OnceLock;

use bytes::Bytes;
use cinnabar_abe::setup;
use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::Verifier;
use cinnabar_authority_api::records::{Because, Content, Mode};
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::random::generator;

use super::*;
use crate::records::publisher::Plan;

const NOW_MS: u64 = 1_800_000_000_000;

fn public_key() -> Bytes {
    static KEY: OnceLock<Bytes> = OnceLock::new();
    KEY.get_or_init(|| setup(&mut generator(&SystemRng).unwrap()).unwrap().0.to_bytes().into()).clone()
}

fn generation(number: u32) -> Generation {
    Generation(NonZeroU32::new(number).unwrap())
}

fn put<T: Content>(record_index: &mut RecordIndex, content: T) {
    let mut plan = Plan::new();
    plan.put(content);
    plan.apply(record_index, &RecordSigningKey::from_bytes(&[7; 32]), NOW_MS);
}

/// A record index in which generations 1, 2, 3 have these states, and the rotations to the second and the third have
/// ended or not.
fn found(states: &[State], has_ended: &[bool]) -> RecordIndex {
    let signer = RecordSigningKey::from_bytes(&[7; 32]).verifying_key();
    let mut record_index = RecordIndex::new(Verifier::new("prod".parse().unwrap(), signer));
    for (number, state) in (1..).zip(states) {
        let (generation, public_key) = (generation(number), public_key());
        put(&mut record_index, System { generation, public_key, state: *state, mode: Mode::Production });
    }
    for (number, has_ended) in (2..).zip(has_ended) {
        put(
            &mut record_index,
            Rotation {
                generation: generation(number),
                replaces: generation(number - 1),
                because: Because::Routine,
                started_ms: NOW_MS,
                paused: false,
                excluded: Vec::new(),
                forced: false,
                ended_ms: u64::from(*has_ended) * NOW_MS,
                restriction: None,
            },
        );
    }
    record_index
}

#[test]
fn an_old_state_of_a_generation_is_corrected_by_the_other_generations() {
    use State::{Active, Destroyed, Prepared, Retiring};
    // The states in the store, whether the rotations have ended, and the correct states.
    let cases: [(&[State], &[bool], &[State]); 9] = [
        (&[Retiring, Prepared], &[false], &[Retiring, Active]),
        (&[Active, Active], &[false], &[Retiring, Active]),
        (&[Destroyed, Prepared], &[false], &[Destroyed, Active]),
        (&[Destroyed, Prepared], &[true], &[Destroyed, Active]),
        (&[Retiring, Active], &[true], &[Destroyed, Active]),
        (&[Active, Active], &[true], &[Destroyed, Active]),
        (&[Active, Prepared], &[true], &[Active, Destroyed]),
        (&[Destroyed, Prepared, Active], &[true, false], &[Destroyed, Retiring, Active]),
        (&[Active, Destroyed, Active], &[true, true], &[Destroyed, Destroyed, Active]),
    ];
    for (states, has_ended, expected) in cases {
        let mut record_index = found(states, has_ended);
        let index = record_index.index();
        record_index.correct_generations();
        let corrected: Vec<State> = record_index.systems().values().map(|system| system.state).collect();
        assert_eq!(corrected, expected, "{states:?}, ended: {has_ended:?}");
        let lost: Vec<RecordKey> = record_index.lost().cloned().collect();
        assert_eq!(lost.len(), 1, "{states:?}: only one is wrong");
        // Edge nodes know a higher version than the one that was found.
        let RecordKey::System(wrong) = lost[0] else { panic!("{lost:?}") };
        let system = record_index.systems()[&wrong].clone();
        put(&mut record_index, system);
        assert!(record_index.standing(&lost[0]).version > index && record_index.lost().next().is_none());
    }
}

#[test]
fn states_of_an_honest_rotation_are_not_corrected() {
    use State::{Active, Destroyed, Prepared, Retiring};
    let cases: [(&[State], &[bool]); 9] = [
        (&[Active], &[]),
        (&[Active, Prepared], &[false]),
        (&[Retiring, Active], &[false]),
        (&[Destroyed, Active], &[false]),
        (&[Destroyed, Active], &[true]),
        (&[Active, Destroyed], &[false]),
        (&[Active, Destroyed], &[true]),
        (&[Destroyed, Retiring, Active], &[true, false]),
        (&[Destroyed, Destroyed, Active], &[true, true]),
    ];
    for (states, has_ended) in cases {
        let mut record_index = found(states, has_ended);
        record_index.correct_generations();
        assert_eq!(record_index.lost().count(), 0, "{states:?}, ended: {has_ended:?}");
    }
}
