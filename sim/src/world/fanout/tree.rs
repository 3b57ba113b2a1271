//! Changes on their way through relays: each node sends frames by the store's own rule, to one downstream after the
//! other.
//!
//! Machines are not separate nodes: those that follow the same relay from the same place differ only by their turn.
//! Invariant: every machine gets every measured change once, and in the order of the log.

use cinnabar_kv::limits::{
    DOWNSTREAMS_AT_ONCE, DOWNSTREAMS_PER_GAP_MS, FRAME_GAP_MS_MAX, FRAME_GAP_MS_MIN, UPSTREAM_SILENT_MS_MAX,
};

use crate::world::costs;
use crate::world::events::{Events, Times};

/// Changes whose delay is measured on every machine.
const MEASURED: u32 = 20;
/// Time at which relays lose their power.
const LOST_AT_S: f64 = 1.0;
/// Silence after which a node leaves its upstream.
const SILENT_S: f64 = UPSTREAM_SILENT_MS_MAX as f64 / 1e3;
/// One-way trips between two nodes until the first frame arrives over a new connection: TCP, TLS, the request and its
/// answer.
const WAYS_TO_CONNECT: f64 = 6.0;

/// Costs of work at the nodes.
#[derive(Debug, Clone, Copy)]
pub struct Costs {
    /// Time between the sending of a frame to two downstreams, in seconds.
    pub send_s: f64,
    /// Time until a frame is verified and applied, in seconds.
    pub receive_s: f64,
    /// Bytes of a frame without entries.
    pub frame_bytes: f64,
    /// Bytes that an entry adds.
    pub entry_bytes: f64,
}

/// Another node and the time that a frame takes to it or from it, in seconds.
pub type Hop = (usize, f64);

/// A voter or a relay.
#[derive(Debug, Clone, Default)]
pub struct Node {
    /// Its upstreams in the order of preference; none is a voter.
    pub upstreams: Vec<Hop>,
    /// Machines that follow it.
    pub machines: usize,
    /// Time that a frame takes to these machines, in seconds.
    pub machines_s: f64,
    /// Upstreams of these machines after it fails, in the order of preference.
    pub next: Vec<Hop>,
    /// Bytes that it sent.
    pub sent_bytes: f64,
    pub(super) relays: Vec<Hop>,
    /// Machines that joined after their relay was lost.
    pub(super) guests: Vec<(usize, f64)>,
    pub(super) applied: u32,
    pub(super) published: u32,
    pub(super) sent_at: f64,
    pub(super) is_planned: bool,
    pub(super) is_lost: bool,
}

impl Node {
    /// Connections from downstreams.
    pub fn downstreams(&self) -> usize {
        self.relays.len() + self.machines + self.guests.iter().map(|(count, _)| count).sum::<usize>()
    }

    /// Shortest time between two frames: the rule of `cinnabar_kv::feed`.
    fn gap_s(&self) -> f64 {
        let lengthened = (self.downstreams() as u64).saturating_sub(DOWNSTREAMS_AT_ONCE) / DOWNSTREAMS_PER_GAP_MS;
        lengthened.clamp(FRAME_GAP_MS_MIN, FRAME_GAP_MS_MAX) as f64 / 1e3
    }
}

enum Event {
    /// A change is committed.
    Put(u32),
    Applied(usize, u32),
    Publish(usize),
    /// A node loses its power.
    Lost(usize),
    /// The nodes that follow it have noticed.
    Left(usize),
    RelayJoins(usize, Hop),
    /// Machines that followed the first node join another.
    MachinesJoin(usize, Hop),
}

/// Changes, `rate` of them a second, and the nodes that fail after the first second.
pub struct Run<'a> {
    /// Changes a second.
    pub rate: f64,
    /// Their number.
    pub changes: u32,
    /// Relays that lose their power after that second.
    pub lost: &'a [usize],
}

struct Simulation<'a> {
    nodes: &'a mut [Node],
    costs: Costs,
    run: &'a Run<'a>,
    events: Events<Event>,
    /// Delay of each measured change on each machine.
    late: Vec<Vec<f64>>,
}

/// Sends changes through the tree. Returns the delay of each measured change on each machine, in seconds.
pub fn send(nodes: &mut [Node], costs: Costs, run: &Run<'_>) -> Vec<Times> {
    for node in 0..nodes.len() {
        if let Some(&(upstream, way)) = nodes[node].upstreams.first() {
            nodes[upstream].relays.push((node, way));
        }
    }
    let measured = run.changes.min(MEASURED) as usize;
    let events = Events::new();
    let mut simulation = Simulation { nodes, costs, run, events, late: vec![Vec::new(); measured] };
    for change in 1..=run.changes {
        simulation.events.plan(simulation.put_at(change) + costs::MEASURED.put_s, Event::Put(change));
    }
    for lost in run.lost {
        simulation.events.plan(LOST_AT_S, Event::Lost(*lost));
        simulation.events.plan(LOST_AT_S + SILENT_S, Event::Left(*lost));
    }
    simulation.work();
    simulation.late.into_iter().map(Times::from).collect()
}

impl Simulation<'_> {
    fn put_at(&self, change: u32) -> f64 {
        f64::from(change - 1) / self.run.rate
    }

    /// Measured changes are spread evenly over all changes.
    fn measured(&self, after: u32, last: u32) -> impl Iterator<Item = (usize, u32)> + use<> {
        let (count, changes) = (self.late.len() as u32, self.run.changes);
        (0..count)
            .map(move |n| (n as usize, 1 + n * (changes / count)))
            .filter(move |(_, change)| (after + 1..=last).contains(change))
    }

    fn work(&mut self) {
        while let Some((now, event)) = self.events.next() {
            match event {
                Event::Put(change) => {
                    let voters: Vec<usize> =
                        (0..self.nodes.len()).take_while(|node| self.nodes[*node].upstreams.is_empty()).collect();
                    voters.into_iter().for_each(|voter| self.applied(now, voter, change));
                }
                Event::Applied(node, change) => self.applied(now, node, change),
                Event::Publish(node) => self.publish(now, node),
                Event::Lost(node) => self.nodes[node].is_lost = true,
                Event::Left(node) => self.left(now, node),
                Event::RelayJoins(relay, (upstream, way)) => {
                    self.nodes[upstream].relays.push((relay, way));
                    self.applied(now, relay, self.nodes[upstream].published);
                }
                Event::MachinesJoin(lost, (upstream, way)) => {
                    let machines = self.nodes[lost].machines;
                    self.arrive(now, machines, way, (self.nodes[lost].published, self.nodes[upstream].published));
                    self.nodes[upstream].guests.push((machines, way));
                }
            }
        }
    }

    fn applied(&mut self, now: f64, n: usize, change: u32) {
        let node = &mut self.nodes[n];
        if node.is_lost || change <= node.applied {
            return;
        }
        node.applied = change;
        if !node.is_planned && node.downstreams() > 0 {
            node.is_planned = true;
            self.events.plan(now.max(node.sent_at + node.gap_s()), Event::Publish(n));
        }
    }

    fn publish(&mut self, now: f64, n: usize) {
        let node = &mut self.nodes[n];
        node.is_planned = false;
        if node.is_lost {
            return;
        }
        let after = std::mem::replace(&mut node.published, node.applied);
        let last = node.applied;
        node.sent_at = now;
        let bytes = self.costs.frame_bytes + f64::from(last - after) * self.costs.entry_bytes;
        node.sent_bytes += bytes * node.downstreams() as f64;
        let mut turn = now;
        for (relay, way) in node.relays.clone() {
            turn += self.costs.send_s;
            self.events.plan(turn + way + self.costs.receive_s, Event::Applied(relay, last));
        }
        let own = (self.nodes[n].machines, self.nodes[n].machines_s);
        for (machines, way) in std::iter::once(own).chain(self.nodes[n].guests.clone()) {
            self.arrive(turn, machines, way, (after, last));
            turn += machines as f64 * self.costs.send_s;
        }
    }

    /// Delivers the changes after the first index and up to the last to machines, one machine after the other.
    fn arrive(&mut self, turn: f64, machines: usize, way: f64, (after, last): (u32, u32)) {
        for (n, change) in self.measured(after, last) {
            let first = turn + way + self.costs.receive_s - self.put_at(change);
            self.late[n].extend((1..=machines).map(|machine| first + machine as f64 * self.costs.send_s));
        }
    }

    /// The followers of a lost node try others in turn, and get the missed entries from their logs.
    fn left(&mut self, now: f64, lost: usize) {
        let find = |nodes: &[Node], ways: &[Hop]| {
            let others = ways.iter().filter(|(node, _)| *node != lost);
            let (tried, way) = others.enumerate().find(|(_, (node, _))| !nodes[*node].is_lost)?;
            Some((now + tried as f64 * SILENT_S + WAYS_TO_CONNECT * way.1, *way))
        };
        for (relay, _) in self.nodes[lost].relays.clone() {
            if let Some((at, way)) = find(self.nodes, &self.nodes[relay].upstreams) {
                self.events.plan(at, Event::RelayJoins(relay, way));
            }
        }
        if self.nodes[lost].machines > 0
            && let Some((at, way)) = find(self.nodes, &self.nodes[lost].next)
        {
            self.events.plan(at, Event::MachinesJoin(lost, way));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COSTS: Costs = Costs { send_s: 1e-5, receive_s: 1e-3, frame_bytes: 1_000.0, entry_bytes: 300.0 };

    /// A voter, two relays below it, and 50 machines below each.
    fn small() -> Vec<Node> {
        let relay = |other: usize| Node {
            upstreams: vec![(0, 0.01)],
            machines: 50,
            machines_s: 1e-4,
            next: vec![(other, 1e-4), (0, 0.01)],
            ..Node::default()
        };
        vec![Node::default(), relay(2), relay(1)]
    }

    #[test]
    fn every_machine_gets_every_change_once_also_when_its_relay_is_lost() {
        for (lost, latest) in [(&[][..], 0.1), (&[1], SILENT_S + 0.1), (&[1, 2], 2.0 * SILENT_S + 0.2)] {
            let late = send(&mut small(), COSTS, &Run { rate: 20.0, changes: 200, lost });
            assert_eq!(late.len(), MEASURED as usize);
            for times in &late {
                assert_eq!(times.len(), 100, "{lost:?}");
            }
            let last = late.iter().map(|times| times.at(1.0)).fold(0.0, f64::max);
            assert!(last < latest && last > latest - SILENT_S, "{lost:?}: {last}");
        }
    }
}
