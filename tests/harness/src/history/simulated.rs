//! Histories of a model, which are always sound, and the same histories with one fault, which are not.
//!
//! The model is a log with one register per key and any number of copies that are behind. Clients advance one at a time
//! in random order: sent, applied and answered are three separate moments, with steps of other clients in between. Some
//! answers get lost; such a write took effect already, or takes effect much later, or never.

use std::collections::HashMap;

use super::{
    Action, Guarantee, History, NEVER, Operation, Outcome, Pending, Record, Recorder, Value, index_order, search,
};
use crate::random::Random;

#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) clients: usize,
    pub(super) keys: usize,
    pub(super) operations: usize,
    /// Lost answers in 1,000.
    pub(super) lost: usize,
    pub(super) copies: u32,
}

const SMALL: Shape = Shape { clients: 8, keys: 3, operations: 1_500, lost: 15, copies: 2 };

enum Stage {
    Idle,
    Sent(Pending, u32, Action),
    Applied(Pending, Outcome),
}

/// The store: the history of each key, and the log's last index.
#[derive(Default)]
struct Model {
    changes: HashMap<u32, Vec<(u64, Option<Value>)>>,
    index: u64,
    copies: HashMap<u32, u64>,
}

impl Model {
    fn record(&self, key: u32, applied: u64) -> Option<Record> {
        let changes = self.changes.get(&key)?;
        let (mod_index, value) = changes[..changes.partition_point(|(index, _)| *index <= applied)].last()?;
        value.map(|value| Record { value, mod_index: *mod_index })
    }

    fn apply(&mut self, key: u32, action: Action, random: &mut Random) -> Outcome {
        match action {
            Action::Get => Outcome::Read { record: self.record(key, self.index), applied: self.index },
            Action::GetLocal { copy } => {
                let applied = self.copies.entry(copy).or_default();
                *applied += random.bits() % (self.index - *applied + 1);
                let applied = *applied;
                Outcome::Read { record: self.record(key, applied), applied }
            }
            Action::Write { expected, value } => {
                self.index += 1 + random.bits() % 3;
                let actual = self.record(key, self.index).map_or(0, |record| record.mod_index);
                if expected.is_some_and(|expected| expected != actual) {
                    return Outcome::Refused { actual, index: if random.chance(500) { self.index } else { 0 } };
                }
                self.changes.entry(key).or_default().push((self.index, value));
                Outcome::Written { index: self.index }
            }
        }
    }
}

/// A client's next question; conditions name the index that the client saw last, which other clients may have changed.
fn question(shape: &Shape, last: u64, serial: usize, random: &mut Random) -> Action {
    let value = Some(Value::of(format!("v{serial}").as_bytes()));
    match random.below(100) {
        0..35 => Action::Get,
        35..45 if shape.copies > 0 => {
            Action::GetLocal { copy: u32::try_from(random.below(shape.copies as usize)).unwrap() }
        }
        35..65 => Action::Write { expected: None, value },
        65..72 => Action::Write { expected: None, value: None },
        72..95 => Action::Write { expected: Some(last), value },
        _ => Action::Write { expected: Some(last), value: None },
    }
}

pub(super) fn simulate(shape: Shape, seed: u64) -> History {
    let mut random = Random::from_seed(seed);
    let (recorder, mut model) = (Recorder::new(), Model::default());
    let mut stages: Vec<Stage> = (0..shape.clients).map(|_| Stage::Idle).collect();
    let mut met: HashMap<(usize, u32), u64> = HashMap::new();
    let mut astray: Vec<(u32, Action)> = Vec::new();
    let mut serial = 0;
    while serial < shape.operations {
        if !astray.is_empty() && random.chance(20) {
            let (key, action) = astray.swap_remove(random.below(astray.len()));
            model.apply(key, action, &mut random);
        }
        let client = random.below(shape.clients);
        // The first client is slow: its operations overlap with hundreds of others.
        if client == 0 && random.chance(950) {
            continue;
        }
        stages[client] = match std::mem::replace(&mut stages[client], Stage::Idle) {
            Stage::Idle => {
                serial += 1;
                let key = u32::try_from(random.below(shape.keys)).unwrap();
                let last = met.get(&(client, key)).copied().unwrap_or(0);
                let action = question(&shape, last, serial, &mut random);
                let number = u32::try_from(client).unwrap();
                Stage::Sent(recorder.invoke(number, &format!("key{key}"), action), key, action)
            }
            Stage::Sent(pending, key, action) if random.chance(shape.lost) => {
                match random.below(4) {
                    0 => pending.end(Outcome::Failed),
                    1 => astray.push((key, action)),
                    2 => drop(model.apply(key, action, &mut random)),
                    _ => pending.end(Outcome::Unknown),
                }
                Stage::Idle
            }
            Stage::Sent(pending, key, action) => {
                let outcome = model.apply(key, action, &mut random);
                let index = match outcome {
                    Outcome::Read { record, .. } => record.map_or(0, |record| record.mod_index),
                    Outcome::Written { index } if matches!(action, Action::Write { value: Some(_), .. }) => index,
                    Outcome::Refused { actual, .. } => actual,
                    _ => 0,
                };
                met.insert((client, key), index);
                Stage::Applied(pending, outcome)
            }
            Stage::Applied(pending, outcome) => {
                pending.end(outcome);
                Stage::Idle
            }
        };
    }
    recorder.finish()
}

#[test]
fn sound_histories_are_accepted() {
    for seed in 0..40 {
        for shape in
            [SMALL, Shape { keys: 1, ..SMALL }, Shape { lost: 100, keys: 10, ..SMALL }, Shape { lost: 0, ..SMALL }]
        {
            let report = simulate(shape, seed).check().unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
            assert_eq!(report.operations, SMALL.operations);
        }
    }
}

#[test]
fn a_hundred_thousand_operations_of_sixteen_clients_are_accepted() {
    for keys in [100, 2] {
        let shape = Shape { clients: 16, keys, operations: 100_000, lost: 2, copies: 3 };
        let history = simulate(shape, 1);
        let report = history.check().unwrap_or_else(|violation| panic!("{keys} keys: {violation}"));
        assert!(report.answered > 99_000 && report.unknown > 50, "{report:?}");
        assert!(report.visited < 10 * shape.operations, "the search wandered: {report:?}");
    }
}

/// A function that certainly breaks a sound history; `None` if the history has no place for this fault.
type Corruption = fn(&mut History, &mut Random) -> Option<()>;

/// A random position among the operations that fit.
fn any(history: &History, random: &mut Random, fits: impl Fn(&Operation) -> bool) -> Option<usize> {
    let found: Vec<usize> = (0..history.operations.len()).filter(|at| fits(&history.operations[*at])).collect();
    (!found.is_empty()).then(|| *random.pick(&found))
}

fn is_put(operation: &Operation) -> Option<Record> {
    match (operation.action, operation.outcome) {
        (Action::Write { value: Some(value), .. }, Outcome::Written { index }) => {
            Some(Record { value, mod_index: index })
        }
        _ => None,
    }
}

fn is_removal(operation: &Operation) -> bool {
    matches!((operation.action, operation.outcome), (Action::Write { value: None, .. }, Outcome::Written { .. }))
}

fn is_get(operation: &Operation) -> bool {
    operation.action == Action::Get && operation.returned != NEVER
}

/// A read, a change that ended before it began, and a put that ended before that change began.
fn in_sequence(
    history: &History,
    random: &mut Random,
    change: fn(&Operation) -> bool,
) -> Option<(usize, usize, usize)> {
    for _ in 0..50 {
        let read = any(history, random, is_get)?;
        let Operation { key, invoked, .. } = history.operations[read];
        let Some(middle) = any(history, random, |o| change(o) && o.key == key && o.returned < invoked) else {
            continue;
        };
        let began = history.operations[middle].invoked;
        let first = any(history, random, |o| is_put(o).is_some() && o.key == key && o.returned < began);
        if let Some(first) = first {
            return Some((first, middle, read));
        }
    }
    None
}

fn read_an_older_record(history: &mut History, random: &mut Random) -> Option<()> {
    let (old, _, read) = in_sequence(history, random, |operation| is_put(operation).is_some())?;
    let record = is_put(&history.operations[old]);
    history.operations[read].outcome = Outcome::Read { record, applied: 0 };
    Some(())
}

fn read_a_removed_record(history: &mut History, random: &mut Random) -> Option<()> {
    let (old, _, read) = in_sequence(history, random, is_removal)?;
    let record = is_put(&history.operations[old]);
    history.operations[read].outcome = Outcome::Read { record, applied: 0 };
    Some(())
}

fn meet_an_older_index(history: &mut History, random: &mut Random) -> Option<()> {
    let (old, _, read) = in_sequence(history, random, |operation| is_put(operation).is_some())?;
    let actual = is_put(&history.operations[old])?.mod_index;
    let read = &mut history.operations[read];
    read.action = Action::Write { expected: Some(1 << 40), value: Some(Value::of(b"wound")) };
    read.outcome = Outcome::Refused { actual, index: 0 };
    Some(())
}

fn read_a_value_of_nobody(history: &mut History, random: &mut Random) -> Option<()> {
    let read = any(history, random, is_get)?;
    let record = Some(Record { value: Value::of(b"wound"), mod_index: 3 });
    history.operations[read].outcome = Outcome::Read { record, applied: 0 };
    Some(())
}

/// A put, and a linearizable read that saw it.
fn seen(history: &History, random: &mut Random) -> Option<(usize, usize)> {
    for _ in 0..50 {
        let put = any(history, random, |operation| is_put(operation).is_some())?;
        let record = is_put(&history.operations[put]);
        let saw =
            |o: &Operation| matches!(o.outcome, Outcome::Read { record: found, .. } if found == record) && is_get(o);
        if let Some(read) = any(history, random, saw) {
            return Some((put, read));
        }
    }
    None
}

fn fail_a_write_that_was_seen(history: &mut History, random: &mut Random) -> Option<()> {
    let (put, _) = seen(history, random)?;
    history.operations[put].outcome = Outcome::Failed;
    Some(())
}

fn apply_a_write_twice(history: &mut History, random: &mut Random) -> Option<()> {
    let (put, read) = seen(history, random)?;
    let value = is_put(&history.operations[put])?.value;
    history.operations[read].outcome = Outcome::Read { record: Some(Record { value, mod_index: 1 << 40 }), applied: 0 };
    Some(())
}

fn send_a_write_after_it_was_seen(history: &mut History, random: &mut Random) -> Option<()> {
    let (put, read) = seen(history, random)?;
    for operation in &mut history.operations {
        operation.invoked *= 4;
        operation.returned = operation.returned.saturating_mul(4);
    }
    let seen = history.operations[read].returned;
    history.operations[put].invoked = seen + 1;
    history.operations[put].returned = history.operations[put].returned.max(seen + 2);
    history.operations.sort_by_key(|operation| operation.invoked);
    Some(())
}

fn lose_a_write(history: &mut History, random: &mut Random) -> Option<()> {
    for _ in 0..50 {
        let read = any(history, random, is_get)?;
        let Operation { key, invoked, returned, .. } = history.operations[read];
        let Some(put) = any(history, random, |o| is_put(o).is_some() && o.key == key && o.returned < invoked) else {
            continue;
        };
        let began = history.operations[put].invoked;
        let removes = |o: &Operation| matches!(o.action, Action::Write { value: None, .. }) && o.key == key;
        if !history.operations.iter().any(|o| removes(o) && o.returned > began && o.invoked < returned) {
            history.operations[read].outcome = Outcome::Read { record: None, applied: 0 };
            return Some(());
        }
    }
    None
}

const WOUNDS: [(&str, Corruption); 8] = [
    ("older record", read_an_older_record),
    ("removed record", read_a_removed_record),
    ("older index", meet_an_older_index),
    ("phantom", read_a_value_of_nobody),
    ("failed but seen", fail_a_write_that_was_seen),
    ("twice", apply_a_write_twice),
    ("seen before sent", send_a_write_after_it_was_seen),
    ("lost", lose_a_write),
];

#[test]
fn one_corruption_anywhere_is_found_by_both_checkers() {
    for (name, wound) in WOUNDS {
        let mut wounded = 0;
        for seed in 0..60 {
            // Few answers are lost: an unknown delete would be an explanation for some faults.
            let shape = Shape { keys: 4, lost: 2, ..SMALL };
            let (mut history, mut random) = (simulate(shape, seed), Random::from_seed(seed));
            if wound(&mut history, &mut random).is_none() {
                continue;
            }
            wounded += 1;
            assert!(index_order::check(&history).is_err(), "{name}, seed {seed}: the log's checker accepts");
            let found = search::check(&history).map_err(|violation| violation.rule);
            assert_eq!(found, Err(Guarantee::NotLinearizable), "{name}, seed {seed}");
        }
        assert!(wounded >= 20, "{name}: only {wounded} histories had a place for it");
    }
}

#[test]
fn one_corruption_in_a_hundred_thousand_operations_is_found() {
    let shape = Shape { clients: 16, keys: 20, operations: 100_000, lost: 1, copies: 3 };
    let sound = simulate(shape, 2);
    for (name, wound) in WOUNDS {
        let mut history = sound.clone();
        wound(&mut history, &mut Random::from_seed(3))
            .unwrap_or_else(|| panic!("{name}: no place in so long a history"));
        assert!(history.check().is_err(), "{name} is accepted");
        let found = search::check(&history).map_err(|violation| violation.rule);
        assert_eq!(found, Err(Guarantee::NotLinearizable), "{name}");
    }
}
