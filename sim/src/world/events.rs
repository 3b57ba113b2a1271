//! Discrete events: a queue of planned events, random numbers from a seed, and times by quantile.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use cinnabar_harness::random::Random;

/// Planned events, the earliest first; those of one moment in the order in which they were planned.
#[derive(Debug)]
pub struct Events<E> {
    planned: BinaryHeap<Reverse<Planned<E>>>,
    count: u64,
}

#[derive(Debug)]
struct Planned<E> {
    at: (f64, u64),
    event: E,
}

impl<E> Ord for Planned<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.at.0.total_cmp(&other.at.0).then(self.at.1.cmp(&other.at.1))
    }
}

impl<E> PartialOrd for Planned<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Planned<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for Planned<E> {}

impl<E> Events<E> {
    /// Creates an empty queue.
    pub fn new() -> Self {
        Self { planned: BinaryHeap::new(), count: 0 }
    }

    /// Plans an event at a time in seconds.
    pub fn plan(&mut self, at: f64, event: E) {
        self.count += 1;
        self.planned.push(Reverse(Planned { at: (at, self.count), event }));
    }

    /// The next event and its time.
    pub fn next(&mut self) -> Option<(f64, E)> {
        self.planned.pop().map(|Reverse(planned)| (planned.at.0, planned.event))
    }
}

/// Random numbers: the same for the same seed, on every machine.
#[derive(Debug, Clone)]
pub struct Chance(Random);

impl Chance {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Self(Random::from_seed(seed))
    }

    /// A random number from 0 to 1, without 1.
    pub fn share(&mut self) -> f64 {
        (self.0.bits() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// A random whole number below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        (self.share() * end as f64) as usize
    }

    /// Returns true with this probability.
    pub fn happens(&mut self, probability: f64) -> bool {
        self.share() < probability
    }

    /// Time until the next of events that are independent of each other, `per_second` of them on average.
    pub fn until_next(&mut self, per_second: f64) -> f64 {
        -(1.0 - self.share()).ln() / per_second
    }
}

/// Times in seconds, from the shortest on.
#[derive(Debug)]
pub struct Times(Vec<f64>);

impl From<Vec<f64>> for Times {
    fn from(mut times: Vec<f64>) -> Self {
        times.sort_unstable_by(f64::total_cmp);
        Self(times)
    }
}

impl Times {
    /// The time that this share of all does not exceed; 0 without any.
    pub fn at(&self, share: f64) -> f64 {
        let rank = (share * self.0.len() as f64).ceil() as usize;
        self.0.get(rank.max(1) - 1).or(self.0.last()).copied().unwrap_or(0.0)
    }
}

#[cfg(test)]
impl Times {
    /// Their number.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Their mean; 0 without any.
    pub fn mean(&self) -> f64 {
        self.0.iter().sum::<f64>() / self.0.len().max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_as_they_were_planned() {
        let mut events = Events::new();
        for (at, event) in [(2.0, 'c'), (1.0, 'a'), (2.0, 'd'), (1.5, 'b')] {
            events.plan(at, event);
        }
        let order: String = std::iter::from_fn(|| events.next()).map(|(_, event)| event).collect();
        assert_eq!(order, "abcd");
    }

    #[test]
    fn a_seed_repeats_its_numbers_and_their_mean_is_right() {
        let (mut one, mut other) = (Chance::new(7), Chance::new(7));
        let times = |chance: &mut Chance| (0..10_000).map(|_| chance.until_next(50.0)).collect::<Vec<f64>>();
        let first = times(&mut one);
        assert_eq!(first, times(&mut other));
        let times = Times::from(first);
        assert!((times.mean() - 0.02).abs() < 0.001, "{}", times.mean());
        assert_eq!(Times::from(vec![3.0, 1.0, 2.0]).at(0.5), 2.0);
        assert_eq!((Times::from(vec![]).at(0.5), Times::from(vec![1.0, 2.0]).at(1.0)), (0.0, 2.0));
    }
}
