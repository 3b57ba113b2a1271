//! The checker that uses only values: it looks for an order of the operations on one key that a register obeys.
//!
//! Flow: [`check`] takes key after key (keys are independent, so a history is linearizable when each key's part is);
//! [`Steps`] turns operations into steps; [`Search`] walks Wing and Gong's tree. A configuration is the set of steps
//! already placed and the register's state. It is visited once, remembered as 128 bits: the set as an exclusive or of
//! one random number per step, so that a set of any size costs the same and the chance to confuse two is below 2^-80.
//!
//! Rules that keep the tree small, without losing a valid order:
//! - a step that only reads, and matches the state, is placed at once, and nothing else is tried;
//! - a state is not left while a step that must see it is not placed (each value is written once, so the state never
//!   returns);
//! - an unknown write that a reader saw must be placed before the first such read was answered; one that nobody saw is
//!   left out, because only a write that overwrites it could follow; unknown deletes are equivalent, so the oldest goes
//!   first;
//! - at a point where everything before was answered before anything after was sent, and the state is certain, the
//!   operations before no longer matter, and the visited configurations are dropped.
//!
//! Sources: Wing and Gong, "Testing and verifying concurrent objects", 1993; Lowe, "Testing for linearizability", 2017.

use std::collections::{HashMap, HashSet};

use super::{Action, Guarantee, History, NEVER, Operation, Outcome, Tick, Value, Violation};
use crate::random::Random;

/// Maximum number of remembered configurations, about 35 bytes each.
const VISITED_MAX: usize = 4_000_000;
/// Index of a record whose write has no answer and whose index no answer names.
const UNNAMED: u64 = u64::MAX;

/// Checks a whole history; returns the number of visited configurations.
///
/// # Errors
/// [`Guarantee::NotLinearizable`] with the shortest part that has no order, [`Guarantee::Undecided`] if memory ran out.
pub fn check(history: &History) -> Result<usize, Box<Violation>> {
    let mut visited = 0;
    for (key, operations) in history.by_key().iter().enumerate() {
        match decide(operations, NEVER) {
            Answer::Order { configurations } => visited += configurations,
            Answer::NoOrder => {
                let key = u32::try_from(key).expect("keys are numbered in 32 bits");
                return Err(rejection(history, key, operations));
            }
            Answer::OutOfMemory => {
                let key = u32::try_from(key).expect("keys are numbered in 32 bits");
                let because = format!("{VISITED_MAX} configurations of {} operations visited", operations.len());
                return Err(history.violation(Guarantee::Undecided, Some(key), [], because));
            }
        }
    }
    Ok(visited)
}

/// Finds the first answer after which no order is left. A longer part of a history allows no more orders than a shorter
/// one, so a binary search finds it.
fn rejection(history: &History, key: u32, operations: &[Operation]) -> Box<Violation> {
    let mut answers: Vec<Tick> = operations.iter().map(|o| o.returned).filter(|tick| *tick != NEVER).collect();
    answers.sort_unstable();
    let (mut low, mut high) = (0, answers.len() - 1);
    while low < high {
        let middle = usize::midpoint(low, high);
        match decide(operations, answers[middle]) {
            Answer::Order { .. } => low = middle + 1,
            Answer::NoOrder | Answer::OutOfMemory => high = middle,
        }
    }
    let last = answers[low];
    let part: Vec<Operation> = operations.iter().filter(|o| o.invoked < last).copied().collect();
    let because = format!("no order of these explains the answer at {last}");
    history.violation(Guarantee::NotLinearizable, Some(key), part, because)
}

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Order { configurations: usize },
    NoOrder,
    OutOfMemory,
}

/// Checks the part of one key's operations that had happened when the answer at `until` arrived.
fn decide(operations: &[Operation], until: Tick) -> Answer {
    Search::new(Steps::new(operations, until)).run()
}

/// Content of the register: a record, or nothing (value 0, index 0).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    value: u32,
    index: u64,
}

const ABSENT: State = State { value: 0, index: 0 };

#[derive(Debug, Clone, Copy)]
enum Kind {
    /// Found this state.
    Looks(State),
    /// Found that the record's index is this one, 0 for none.
    LooksAtIndex(u64),
    /// Sets this state; only on a record with the index `expected`, if there is one.
    Writes { expected: Option<u64>, state: State },
    /// An answer that contradicts itself: no state allows it.
    Absurd,
}

#[derive(Debug, Clone, Copy)]
struct Step {
    invoked: Tick,
    /// [`NEVER`]: may be placed anywhere later, or not at all.
    returned: Tick,
    kind: Kind,
    /// Order in which steps are tried: the log index, if the answer contained it. It does not affect the result.
    hint: u64,
}

/// Information from other operations' answers about writes without an answer.
struct Evidence {
    /// The index of the record with a value, and the time when the first read of it was answered.
    seen: HashMap<Value, (u64, Tick)>,
    /// Indexes that answers name, but that belong to no known write: an unnamed record may have one of them.
    loose: HashSet<u64>,
}

impl Evidence {
    fn of(operations: &[Operation]) -> Self {
        let (mut seen, mut loose) = (HashMap::new(), HashSet::new());
        for operation in operations {
            match (operation.action, operation.outcome) {
                (_, Outcome::Read { record: Some(record), .. }) if operation.returned != NEVER => {
                    let first = seen.entry(record.value).or_insert((record.mod_index, NEVER));
                    first.1 = operation.returned.min(first.1);
                }
                // Also without an answer: the condition may have held.
                (_, Outcome::Refused { actual: index, .. }) | (Action::Write { expected: Some(index), .. }, _) => {
                    loose.insert(index);
                }
                _ => {}
            }
        }
        loose.remove(&0);
        for operation in operations {
            match (operation.action, operation.outcome) {
                (_, Outcome::Written { index }) => loose.remove(&index),
                (Action::Write { value: Some(value), .. }, Outcome::Unknown) => {
                    seen.get(&value).is_some_and(|(index, _)| loose.remove(index))
                }
                _ => false,
            };
        }
        Self { seen, loose }
    }
}

/// The operations of one key that matter, in the order in which they were sent.
struct Steps {
    steps: Vec<Step>,
    evidence: Evidence,
    values: HashMap<Value, u32>,
}

impl Steps {
    fn new(operations: &[Operation], until: Tick) -> Self {
        let part: Vec<Operation> = operations
            .iter()
            .filter(|o| o.invoked < until && o.outcome != Outcome::Failed)
            .map(|o| if o.returned > until { Operation { returned: NEVER, ..*o } } else { *o })
            .filter(|o| !matches!(o.action, Action::GetLocal { .. }))
            .collect();
        let mut steps =
            Self { steps: Vec::with_capacity(part.len()), evidence: Evidence::of(&part), values: HashMap::new() };
        for operation in &part {
            let step = match operation.action {
                Action::Write { expected, value } => steps.write(operation, expected, value),
                Action::Get | Action::GetLocal { .. } => steps.read(operation),
            };
            steps.steps.extend(step);
        }
        steps
    }

    fn state(&mut self, value: Value, index: u64) -> State {
        let next = u32::try_from(self.values.len() + 1).expect("there are fewer values than operations");
        State { value: *self.values.entry(value).or_insert(next), index }
    }

    fn read(&mut self, operation: &Operation) -> Option<Step> {
        let Operation { invoked, returned, outcome, .. } = *operation;
        let Outcome::Read { record, .. } = outcome else { return None };
        let state = record.map_or(ABSENT, |record| self.state(record.value, record.mod_index));
        // A read without an answer proves nothing.
        (returned != NEVER).then_some(Step { invoked, returned, kind: Kind::Looks(state), hint: 0 })
    }

    fn write(&mut self, operation: &Operation, expected: Option<u64>, value: Option<Value>) -> Option<Step> {
        let Operation { invoked, mut returned, outcome, .. } = *operation;
        if let Outcome::Refused { actual, .. } = outcome {
            let kind = if expected == Some(actual) { Kind::Absurd } else { Kind::LooksAtIndex(actual) };
            return (returned != NEVER).then_some(Step { invoked, returned, kind, hint: 0 });
        }
        let output = if let Outcome::Written { index } = outcome { Some(index) } else { None };
        let seen = value.and_then(|value| self.evidence.seen.get(&value).copied());
        let state = match (value, output, seen) {
            (None, _, _) => ABSENT,
            (Some(value), Some(index), _) | (Some(value), None, Some((index, _))) => self.state(value, index),
            (Some(value), None, None) if !self.evidence.loose.is_empty() => self.state(value, UNNAMED),
            (Some(_), None, None) => return None,
        };
        returned = returned.min(seen.map_or(NEVER, |(_, first)| first));
        Some(Step { invoked, returned, kind: Kind::Writes { expected, state }, hint: output.unwrap_or(UNNAMED) })
    }

    /// Positions at which everything before was answered before anything after was sent, and the state is certain.
    fn cuts(&self) -> Vec<bool> {
        let mut cuts = vec![false; self.steps.len() + 1];
        let (mut from, mut answered) = (0, 0);
        for (at, step) in self.steps.iter().enumerate() {
            if at > 0 && answered < step.invoked {
                cuts[at] = is_certain(&self.steps[from..at]);
                from = at;
            }
            answered = answered.max(step.returned);
        }
        cuts
    }
}

/// Is the state after these steps the same in every order of them?
fn is_certain(steps: &[Step]) -> bool {
    if let [Step { kind: Kind::Writes { state, .. }, .. }] = steps {
        return state.index != UNNAMED;
    }
    let writes = steps.iter().any(|step| matches!(step.kind, Kind::Writes { .. }));
    !writes && steps.iter().any(|step| matches!(step.kind, Kind::Looks(_)))
}

/// One node of the tree: its state, the step that led to it, and the steps to try next.
struct Node {
    state: State,
    placed: Option<usize>,
    next: Vec<usize>,
}

/// Depth-first search through the tree.
struct Search {
    steps: Steps,
    cuts: Vec<bool>,
    /// A random number per step.
    marks: Vec<u128>,
    /// Steps that are not placed, as a doubly linked list; the last position represents both ends.
    after: Vec<usize>,
    before: Vec<usize>,
    /// Number of answered steps that are not placed.
    open: usize,
    placed: usize,
    /// Number of reads of each value that are not placed.
    readers: Vec<usize>,
    set: u128,
    visited: HashSet<u128>,
    forgotten: usize,
}

impl Search {
    fn new(steps: Steps) -> Self {
        let count = steps.steps.len();
        let mut random = Random::from_seed(count as u64);
        let mut readers = vec![0; steps.values.len() + 1];
        for step in &steps.steps {
            if let Kind::Looks(state) = step.kind {
                readers[state.value as usize] += 1;
            }
        }
        Self {
            cuts: steps.cuts(),
            marks: (0..count).map(|_| random.wide()).collect(),
            after: (0..=count).map(|at| (at + 1) % (count + 1)).collect(),
            before: (0..=count).map(|at| (at + count) % (count + 1)).collect(),
            open: steps.steps.iter().filter(|step| step.returned != NEVER).count(),
            placed: 0,
            readers,
            set: 0,
            visited: HashSet::new(),
            forgotten: 0,
            steps,
        }
    }

    fn run(mut self) -> Answer {
        let mut path = vec![Node { state: ABSENT, placed: None, next: self.next(ABSENT) }];
        while self.open > 0 {
            let Some(node) = path.last_mut() else { return Answer::NoOrder };
            let Some(step) = node.next.pop() else {
                let placed = node.placed;
                path.pop();
                placed.into_iter().for_each(|step| self.put_back(step));
                continue;
            };
            let left = node.state;
            let state = self.apply(step, left).expect("only steps that apply are tried");
            self.place(step);
            let lost = left.value != state.value && left != ABSENT && self.readers[left.value as usize] > 0;
            if lost || !self.visited.insert(self.set ^ Self::mark(state)) {
                self.put_back(step);
                continue;
            }
            if self.visited.len() > VISITED_MAX {
                return Answer::OutOfMemory;
            }
            if self.cuts[self.placed] {
                path.clear();
                self.forgotten += self.visited.len();
                self.visited.clear();
            }
            path.push(Node { state, placed: Some(step), next: self.next(state) });
        }
        Answer::Order { configurations: self.forgotten + self.visited.len() }
    }

    /// The state's part of a configuration's 128 bits.
    fn mark(state: State) -> u128 {
        Random::from_seed(u64::from(state.value) ^ Random::from_seed(state.index).bits()).wide()
    }

    /// The state after a step, if the step is possible in this state.
    fn apply(&self, step: usize, state: State) -> Option<State> {
        let may_be = |index| state.index == UNNAMED && self.steps.evidence.loose.contains(&index);
        match self.steps.steps[step].kind {
            Kind::Looks(found) => (found == state).then_some(state),
            Kind::LooksAtIndex(index) if index == state.index => Some(state),
            Kind::LooksAtIndex(index) => may_be(index).then_some(State { index, ..state }),
            Kind::Writes { expected: Some(expected), .. } if expected != state.index && !may_be(expected) => None,
            Kind::Writes { state, .. } => Some(state),
            Kind::Absurd => None,
        }
    }

    /// Steps that can be placed now, the most promising last: those that were sent before the earliest answer of the
    /// steps not placed.
    fn next(&self, state: State) -> Vec<usize> {
        let end = self.marks.len();
        let (mut next, mut at) = (Vec::new(), self.after[end]);
        let (mut first_answer, mut removes) = (NEVER, false);
        while at != end && self.steps.steps[at].invoked < first_answer {
            let Step { returned, kind, .. } = self.steps.steps[at];
            first_answer = first_answer.min(returned);
            if let Some(after) = self.apply(at, state) {
                let looks = !matches!(kind, Kind::Writes { .. });
                if looks && after == state {
                    return vec![at];
                }
                let alike = returned == NEVER && matches!(kind, Kind::Writes { expected: None, state: ABSENT });
                let useless = returned == NEVER && after == state || alike && removes;
                removes |= alike;
                if !useless {
                    next.push(at);
                }
            }
            at = self.after[at];
        }
        next.sort_by_key(|at| std::cmp::Reverse((self.steps.steps[*at].hint, *at)));
        next
    }

    fn place(&mut self, step: usize) {
        let (before, after) = (self.before[step], self.after[step]);
        self.after[before] = after;
        self.before[after] = before;
        self.count(step, false);
    }

    /// Reverses [`Search::place`]; steps are put back in the opposite order.
    fn put_back(&mut self, step: usize) {
        let (before, after) = (self.before[step], self.after[step]);
        self.after[before] = step;
        self.before[after] = step;
        self.count(step, true);
    }

    fn count(&mut self, step: usize, back: bool) {
        let shift = |number: &mut usize| if back { *number += 1 } else { *number -= 1 };
        self.set ^= self.marks[step];
        if self.steps.steps[step].returned != NEVER {
            shift(&mut self.open);
        }
        if let Kind::Looks(state) = self.steps.steps[step].kind {
            shift(&mut self.readers[state.value as usize]);
        }
        if back { self.placed -= 1 } else { self.placed += 1 }
    }
}
