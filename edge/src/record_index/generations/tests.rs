//! Attacks on the records of generations, and mistakes of the authority: no generation returns to an earlier state, and
//! the newest record counts.

use cinnabar_authority_api::records::{Mode, System};
use proptest::prelude::*;

use super::*;
use crate::fixture::{LaterGeneration, World, generation};
use crate::record_index::tests::{served, usable};
use crate::record_index::{Staleness, Unusable};

fn raw(world: &World, number: u32) -> (Vec<u8>, bytes::Bytes) {
    let key = RecordKey::System(generation(number)).to_bytes();
    let record = world.store.local.get(&key).unwrap().record.unwrap().value;
    (key.to_vec(), record)
}

fn live(record_index: &RecordIndex) -> Vec<u32> {
    record_index.live_generations().into_iter().map(Generation::get).collect()
}

fn alarms(record_index: &RecordIndex) -> String {
    record_index.alarms(&Staleness { head_max_ms: u64::MAX, remote_stale_max_ms: u64::MAX }).join("; ")
}

/// A world after its first rotation, and the first generation's record from before.
fn rotated() -> (World, RecordIndex, (Vec<u8>, bytes::Bytes)) {
    let (mut world, _) = served();
    let record_index = world.store.record_index(None);
    world.prepare(&LaterGeneration::new(2));
    let active = raw(&world, 1);
    world.set_states(&[(1, State::Retiring), (2, State::Active)]);
    record_index.catch_up();
    assert_eq!((live(&record_index), record_index.refused()), (vec![2, 1], 0));
    (world, record_index, active)
}

#[test]
fn an_older_record_of_a_generation_changes_nothing_and_raises_an_alarm() {
    let (mut world, record_index, (key, active)) = rotated();
    assert!(!alarms(&record_index).contains("generation 1"));
    world.store.put_raw(&key, active.clone());
    record_index.catch_up();
    assert_eq!((live(&record_index), record_index.refused()), (vec![2, 1], 1));
    assert!(alarms(&record_index).contains("generation 1"), "{}", alarms(&record_index));
    usable(&record_index, "a.example").unwrap();
    // The authority's next record is newer than all others; after it, nothing reactivates the generation.
    world.set_states(&[(1, State::Destroyed)]);
    record_index.catch_up();
    assert_eq!((live(&record_index), record_index.refused()), (vec![2], 0));
    world.store.put_raw(&key, active);
    record_index.catch_up();
    assert!(record_index.is_destroyed(generation(1)) && live(&record_index) == [2]);
}

#[test]
fn one_generation_is_active_at_a_time_whichever_of_the_two_an_entry_names_first() {
    let (mut world, record_index, _) = rotated();
    world.prepare(&LaterGeneration::new(3));
    world.set_states(&[(3, State::Active), (2, State::Retiring), (1, State::Destroyed)]);
    record_index.catch_up();
    assert_eq!((live(&record_index), record_index.refused()), (vec![3, 2], 0));
    // Another generation, although the last one has not been retired.
    world.prepare(&LaterGeneration::new(4));
    world.set_states(&[(4, State::Active)]);
    record_index.catch_up();
    assert_eq!((record_index.active_generation(), record_index.refused()), (Some(generation(3)), 1));
    assert!(alarms(&record_index).contains("another generation is active"), "{}", alarms(&record_index));
    // A machine that starts now uses the newer one.
    let fresh = world.store.record_index(None);
    assert_eq!((live(&fresh), fresh.refused()), (vec![4, 2], 1));
}

#[test]
fn a_lower_generation_does_not_become_active_again() {
    let (mut world, record_index, _) = rotated();
    for number in [3, 4] {
        world.prepare(&LaterGeneration::new(number));
    }
    world.set_states(&[(1, State::Destroyed), (2, State::Retiring), (4, State::Active)]);
    record_index.catch_up();
    assert_eq!((live(&record_index), record_index.refused()), (vec![4, 2], 0));
    world.set_states(&[(4, State::Retiring), (3, State::Active)]);
    record_index.catch_up();
    assert_eq!((live(&record_index), record_index.refused()), (vec![4, 2], 1));
    assert!(alarms(&record_index).contains("a newer generation was active"), "{}", alarms(&record_index));
}

#[test]
fn a_generation_keeps_its_key_and_its_state_never_goes_back() {
    for missed in [false, true] {
        let (mut world, record_index, _) = rotated();
        let first = world.systems[&generation(1)].clone();
        let changes = [
            System { state: State::Active, ..first.clone() },
            System { public_key: vec![7; first.public_key.len()].into(), ..first.clone() },
        ];
        for changed in changes {
            world.store.put(changed);
            if missed {
                // As after a snapshot, everything is read again.
                world.store.local.changes().restart(world.store.local.applied_index());
            }
            record_index.catch_up();
            assert_eq!((live(&record_index), record_index.refused()), (vec![2, 1], 1), "{missed}");
            assert!(alarms(&record_index).contains("generation 1 of the system keys stays as it was"), "{missed}");
            world.store.put(first.clone());
            record_index.catch_up();
            assert_eq!(record_index.refused(), 0);
        }
    }
}

#[test]
fn a_deleted_generation_counts_until_a_restart_and_then_nothing_does() {
    let directory = tempfile::tempdir().unwrap();
    let (mut world, record_index, _) = rotated();
    drop(record_index);
    let record_index = world.store.record_index(Some(directory.path()));
    world.store.delete_raw(&RecordKey::System(generation(2)));
    record_index.catch_up();
    assert_eq!((record_index.active_generation().unwrap().get(), record_index.refused()), (2, 1));
    usable(&record_index, "a.example").unwrap();
    world.store.local.make_durable().unwrap();
    record_index.catch_up();
    // The highest active generation is stored, and no lower one replaces it.
    assert_eq!(usable(&world.store.record_index(Some(directory.path())), "a.example"), Err(Unusable::NotCovered));
    // The authority writes the record again.
    world.store.put(world.systems[&generation(2)].clone());
    usable(&world.store.record_index(Some(directory.path())), "a.example").unwrap();
}

/// Events for the records of generations.
#[derive(Debug, Clone)]
enum Event {
    /// The authority continues its rotation: it prepares the next generation, switches to it, or destroys the last one.
    Rotate,
    /// An attacker writes any earlier record again.
    Replay(prop::sample::Index),
    /// The authority marks a generation as active by mistake.
    Mistake(u32),
    /// An attacker deletes a record.
    Delete(u32),
    /// The node misses changes, as after a snapshot.
    Miss,
    /// The node restarts.
    Restart,
}

fn events() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => Just(Event::Rotate),
        3 => any::<prop::sample::Index>().prop_map(Event::Replay),
        1 => (1..6_u32).prop_map(Event::Mistake),
        1 => (1..6_u32).prop_map(Event::Delete),
        1 => Just(Event::Miss),
        1 => Just(Event::Restart),
    ]
}

/// The authority's next step.
fn rotate(world: &mut World) {
    let of = |state: State| world.systems.values().find(|system| system.state == state).map(|one| one.generation.get());
    let active = of(State::Active).unwrap();
    match (of(State::Retiring), of(State::Prepared)) {
        (Some(retiring), _) => world.set_states(&[(retiring, State::Destroyed)]),
        (None, Some(next)) => world.set_states(&[(active, State::Retiring), (next, State::Active)]),
        (None, None) => {
            let next = generation(active + 1);
            let system =
                System { generation: next, state: State::Prepared, ..world.systems[&generation(active)].clone() };
            world.systems.insert(next, system.clone());
            world.store.put(system);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn generations_never_go_back_whatever_the_store_contains(history in proptest::collection::vec(events(), 1..40)) {
        let (directory, mut world) = (tempfile::tempdir().unwrap(), World::new(Mode::Production));
        world.store.cover();
        let mut record_index = world.store.record_index(Some(directory.path()));
        let (mut known, mut highest) = (vec![raw(&world, 1)], record_index.active_generation());
        for event in history {
            let exists = |number: &u32| world.systems.contains_key(&generation(*number));
            match event {
                Event::Rotate => {
                    rotate(&mut world);
                    let here = |number: &u32| {
                        let key = RecordKey::System(generation(*number)).to_bytes();
                        world.store.local.get(&key).unwrap().record.is_some()
                    };
                    known.extend((1..=world.systems.len() as u32).filter(here).map(|number| raw(&world, number)));
                }
                Event::Replay(which) => {
                    let (key, record) = which.get(&known).clone();
                    world.store.put_raw(&key, record);
                }
                Event::Mistake(number) if exists(&number) => {
                    let system = world.systems[&generation(number)].clone();
                    world.store.put(System { state: State::Active, ..system });
                }
                Event::Delete(number) if exists(&number) => {
                    world.store.delete_raw(&RecordKey::System(generation(number)));
                }
                Event::Miss => world.store.local.changes().restart(world.store.local.applied_index()),
                Event::Restart => {
                    world.store.local.make_durable().unwrap();
                    record_index.catch_up();
                    record_index = world.store.record_index(Some(directory.path()));
                }
                Event::Mistake(_) | Event::Delete(_) => {}
            }
            while record_index.catch_up() {}
            let active = record_index.active_generation();
            prop_assert!(active.is_none() || active >= highest, "{active:?} after {highest:?}");
            highest = highest.max(active);
        }
    }
}
