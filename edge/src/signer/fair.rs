//! A queue that zones share by the cost of their work: start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM 1996).
//!
//! Flow: each zone has a FIFO and a start tag, in units of cost. [`FairQueue::pop`] serves the zone with the lowest
//! tag and adds the item's cost to the tag. A new zone starts at the tag that was served last, so it cannot save up
//! turns. An empty zone is kept until its next turn, so it cannot lose its debt either.
//!
//! Invariant: if anything waits, `pop` returns an item. A zone's next item is never dropped for another zone's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cinnabar_authority_api::ZoneId;

/// Limits of a [`FairQueue`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Capacity {
    /// Items of all zones.
    pub items: usize,
    /// Items of one zone.
    pub zone_items: usize,
    /// Backlog of one zone: the cost of its items after the first.
    pub zone_backlog: u64,
}

/// Items with a cost, by zone. Each operation takes logarithmic time, amortized.
pub(super) struct FairQueue<T> {
    capacity: Capacity,
    zones: BTreeMap<ZoneId, ZoneQueue<T>>,
    /// Each of `zones` once, by start tag and then by `scheduled`.
    turns: BTreeMap<(u64, u64), ZoneId>,
    /// Zones that have a backlog, by its size.
    backlogs: BTreeSet<(u64, ZoneId)>,
    /// Start tag of the latest turn.
    virtual_time: u64,
    /// Number of turns that were scheduled.
    scheduled: u64,
    len: usize,
}

impl<T> FairQueue<T> {
    pub(super) fn new(capacity: Capacity) -> Self {
        let (zones, turns, backlogs) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        Self { capacity, zones, turns, backlogs, virtual_time: 0, scheduled: 0, len: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds an item. Above a limit, returns the newest item of the zone with the largest backlog, or of this zone if
    /// the limit is the zone's own. That may be the item itself.
    pub(super) fn push(&mut self, zone: &ZoneId, cost: u64, item: T) -> Option<T> {
        if !self.zones.contains_key(zone) {
            self.zones.insert(zone.clone(), ZoneQueue { items: VecDeque::new(), cost: 0 });
            self.schedule(zone.clone(), self.virtual_time);
        }
        let (items, backlog) = self.change(zone, |queue| {
            queue.items.push_back((cost, item));
            queue.cost += cost;
            (queue.items.len(), queue.backlog())
        });
        let victim = if items > self.capacity.zone_items || backlog > self.capacity.zone_backlog {
            zone
        } else if self.len > self.capacity.items {
            self.backlogs.last().filter(|(most, _)| *most > backlog).map_or(zone, |(_, other)| other)
        } else {
            return None;
        };
        let victim = victim.clone();
        self.change(&victim, |queue| queue.take(VecDeque::pop_back)).map(|(_, item)| item)
    }

    /// Removes the next item; also returns the cost that its zone was charged. An item that `is_free` costs nothing.
    pub(super) fn pop(&mut self, is_free: impl Fn(&T) -> bool) -> Option<(u64, T)> {
        while let Some(((start, _), zone)) = self.turns.pop_first() {
            self.virtual_time = start;
            if let Some((cost, item)) = self.change(&zone, |queue| queue.take(VecDeque::pop_front)) {
                let cost = if is_free(&item) { 0 } else { cost };
                self.schedule(zone, start + cost);
                return Some((cost, item));
            }
            self.zones.remove(&zone);
        }
        None
    }

    /// Drops all items.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.capacity);
    }

    fn schedule(&mut self, zone: ZoneId, start: u64) {
        self.scheduled += 1;
        self.turns.insert((start, self.scheduled), zone);
    }

    /// Changes a zone's queue, and updates `len` and `backlogs`.
    fn change<R>(&mut self, zone: &ZoneId, change: impl FnOnce(&mut ZoneQueue<T>) -> R) -> R {
        let queue = self.zones.get_mut(zone).expect("a zone with a turn has a queue");
        let (items, backlog) = (queue.items.len(), queue.backlog());
        let result = change(queue);
        self.len = self.len + queue.items.len() - items;
        if backlog > 0 {
            self.backlogs.remove(&(backlog, zone.clone()));
        }
        if queue.backlog() > 0 {
            self.backlogs.insert((queue.backlog(), zone.clone()));
        }
        result
    }
}

/// Items with their costs, oldest first.
type Items<T> = VecDeque<(u64, T)>;

struct ZoneQueue<T> {
    items: Items<T>,
    /// Cost of all items.
    cost: u64,
}

impl<T> ZoneQueue<T> {
    fn backlog(&self) -> u64 {
        self.cost - self.items.front().map_or(0, |(cost, _)| *cost)
    }

    fn take(&mut self, end: impl FnOnce(&mut Items<T>) -> Option<(u64, T)>) -> Option<(u64, T)> {
        let (cost, item) = end(&mut self.items)?;
        self.cost -= cost;
        Some((cost, item))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOMY: Capacity = Capacity { items: 1000, zone_items: 1000, zone_backlog: 1000 };

    /// Adds items that are their zone's name; returns the dropped ones.
    fn push(queue: &mut FairQueue<char>, zone: char, cost: u64, count: usize) -> String {
        (0..count).filter_map(|_| queue.push(&zone.to_string().parse().unwrap(), cost, zone)).collect()
    }

    fn pop(queue: &mut FairQueue<char>, count: usize) -> String {
        (0..count).filter_map(|_| queue.pop(|_| false)).map(|(_, zone)| zone).collect()
    }

    #[test]
    fn zones_get_equal_work_and_a_single_zone_gets_all() {
        let mut queue = FairQueue::new(ROOMY);
        push(&mut queue, 'h', 4, 6);
        push(&mut queue, 'q', 1, 8);
        assert_eq!(pop(&mut queue, 100), "hqqqqhqqqqhhhh");
        assert!(queue.is_empty() && queue.zones.is_empty() && queue.turns.is_empty() && queue.backlogs.is_empty());
    }

    #[test]
    fn a_zone_neither_saves_up_turns_nor_loses_its_debt() {
        let mut queue = FairQueue::new(ROOMY);
        push(&mut queue, 'a', 1, 100);
        pop(&mut queue, 50);
        push(&mut queue, 'b', 1, 3);
        assert_eq!(pop(&mut queue, 6), "bababa");
        // The zone is empty after each of its turns.
        push(&mut queue, 'h', 4, 1);
        assert_eq!(pop(&mut queue, 1), "h");
        push(&mut queue, 'h', 4, 1);
        assert_eq!(pop(&mut queue, 4), "aaah");
    }

    #[test]
    fn a_full_queue_drops_from_the_largest_backlog() {
        let mut queue = FairQueue::new(Capacity { items: 8, ..ROOMY });
        assert_eq!(push(&mut queue, 'a', 1, 5) + &push(&mut queue, 'h', 8, 4), "h");
        assert_eq!(push(&mut queue, 'q', 64, 1), "h", "by cost, not by number; the only item of a zone stays");
        assert_eq!(push(&mut queue, 'b', 1, 3), "haa");
        assert_eq!(push(&mut queue, 'a', 1, 1), "a");
        assert_eq!(pop(&mut queue, 100), "ahqbabab");

        let mut queue = FairQueue::new(Capacity { items: 1, ..ROOMY });
        assert_eq!(push(&mut queue, 'h', 64, 1) + &push(&mut queue, 'q', 1, 1), "q");
    }

    #[test]
    fn one_zone_has_limits_in_a_queue_with_room() {
        let mut queue = FairQueue::new(Capacity { zone_items: 5, zone_backlog: 16, ..ROOMY });
        assert_eq!(push(&mut queue, 'h', 8, 5) + &push(&mut queue, 'a', 1, 6), "hha");
    }

    #[test]
    fn abandoned_items_do_not_use_up_a_share() {
        let mut queue = FairQueue::new(ROOMY);
        push(&mut queue, 'h', 64, 3);
        push(&mut queue, 'q', 1, 3);
        let order: String = std::iter::from_fn(|| queue.pop(|zone| *zone == 'h')).map(|(_, zone)| zone).collect();
        assert_eq!(order, "hqhhqq");
    }
}
