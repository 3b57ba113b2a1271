//! Steps of a history: the effect of each on the system, and the end of each fault.
//!
//! Invariant: no fault ends another one early. Faults of links add up; a second fault of the same kind on the same host
//! is skipped while the first lasts. Steps without an effect are not counted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Run;
use crate::faults::clients::Command;
use crate::faults::host::Crash;
use crate::faults::input::Action;
use crate::faults::liveness;
use crate::faults::network::HostId;

/// Faults that end after some time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Cut { from: HostId, to: HostId },
    Delay { from: HostId, to: HostId, extra_us: u64 },
    Loss { from: HostId, to: HostId, per_mille: usize },
    Stop(HostId),
    FullDisk(HostId),
    SlowDisk(HostId),
    Clock(HostId),
}

/// Active faults, by the time of their end and a number that tells them apart.
#[derive(Default)]
pub struct Ends(BTreeMap<(u64, u64), End>, u64);

impl Ends {
    fn insert(&mut self, at_ms: u64, end: End) {
        self.1 += 1;
        self.0.insert((at_ms, self.1), end);
    }

    fn contains(&self, end: End) -> bool {
        self.0.values().any(|other| *other == end)
    }
}

/// Every ordered pair of these hosts.
fn pairs(hosts: &[HostId]) -> impl Iterator<Item = (HostId, HostId)> {
    hosts.iter().flat_map(move |from| hosts.iter().filter(move |to| *to != from).map(move |to| (*from, *to)))
}

impl Run<'_> {
    /// Ends the faults whose time has come.
    pub(super) fn end_due(&mut self) {
        let now_ms = self.system.now_ms();
        while let Some(next) = self.ends.0.first_entry()
            && next.key().0 <= now_ms
        {
            let end = next.remove();
            self.end(end);
        }
    }

    /// Ends all faults.
    pub(super) fn end_all(&mut self) {
        for (_, end) in std::mem::take(&mut self.ends.0) {
            self.end(end);
        }
        for host in self.system.nodes() {
            if self.system.hosts.disk(host).spare_sync() {
                // The host made no sync that could fail.
                self.uncount(&Action::FailedSync { host });
            }
        }
    }

    fn end(&mut self, end: End) {
        let (hosts, network) = (&mut self.system.hosts, &self.system.network);
        match end {
            End::Cut { from, to } => network.change(from, to, |link| link.cuts -= 1),
            End::Delay { from, to, extra_us } => network.change(from, to, |link| link.extra_us -= extra_us),
            End::Loss { from, to, per_mille } => network.change(from, to, |link| link.lost_per_mille -= per_mille),
            End::Stop(host) => hosts.go_on(host),
            End::FullDisk(host) => hosts.disk(host).set_free(None),
            End::SlowDisk(host) => hosts.set_disk_pause(host, None),
            End::Clock(host) => hosts.set_skew(host, 0),
        }
    }

    /// Runs a step; returns whether it changed anything.
    pub(super) fn act(&mut self, action: &Action) -> bool {
        if let Some(done) = self.act_on_services(action) {
            return done;
        }
        let nodes = self.system.nodes();
        let services = if self.services.is_some() { self.input.config.services() } else { 0..0 };
        let hosts: Vec<HostId> = nodes.clone().chain(services).collect();
        match *action {
            Action::Ask { client, key, question } => {
                self.clients.ask(client, key, question);
                true
            }
            Action::Halves { ref left, ms } => {
                self.cut(pairs(&hosts).filter(|(from, to)| left.contains(from) != left.contains(to)), ms)
            }
            Action::Ring { ms } => {
                let voters = self.input.config.voters;
                let distance = |(from, to): &(HostId, HostId)| from.abs_diff(*to).min(voters - from.abs_diff(*to));
                self.cut(pairs(&hosts[..voters]).filter(|pair| distance(pair) > 1), ms)
            }
            Action::OneWay { from, to, ms } => self.cut([(from, to)], ms),
            Action::Loss { per_mille, ms } => {
                for (from, to) in pairs(&hosts) {
                    self.system.network.change(from, to, |link| link.lost_per_mille += per_mille);
                    self.end_after(ms, End::Loss { from, to, per_mille });
                }
                hosts.len() > 1
            }
            Action::Delay { host, extra_ms, ms } => {
                let extra_us = extra_ms * 1_000;
                for (from, to) in pairs(&hosts).filter(|(from, _)| *from == host) {
                    self.system.network.change(from, to, |link| link.extra_us += extra_us);
                    self.end_after(ms, End::Delay { from, to, extra_us });
                }
                hosts.len() > 1
            }
            Action::Blackout { ms } => {
                nodes.map(|host| self.system.crash(host, Crash::Dark, ms)).fold(false, |any, one| any | one)
            }
            _ => self.act_on_one(action),
        }
    }

    fn act_on_one(&mut self, action: &Action) -> bool {
        match *action {
            Action::Kill { host, ms } => self.system.crash(host, Crash::Killed, ms),
            Action::PowerCut { host, ms } => self.system.crash(host, Crash::Dark, ms),
            Action::Stop { host, ms } => {
                self.system.hosts.is_up(host) && self.inflict(End::Stop(host), ms, |run| run.system.hosts.stop(host))
            }
            Action::FullDisk { host, bytes, ms } => {
                self.inflict(End::FullDisk(host), ms, |run| run.system.hosts.disk(host).set_free(Some(bytes)))
            }
            Action::FailedSync { host } => self.system.hosts.disk(host).fail_sync(),
            Action::SlowDisk { host, pause_ms, ms } => {
                let pause = Some(Duration::from_millis(pause_ms));
                self.inflict(End::SlowDisk(host), ms, |run| run.system.hosts.set_disk_pause(host, pause))
            }
            Action::Clock { host, by_ms, ms } => {
                self.inflict(End::Clock(host), ms, |run| run.system.hosts.set_skew(host, by_ms))
            }
            Action::Wipe { host } => {
                self.system.crash(host, Crash::Dark, 100);
                self.system.hosts.disk(host).wipe();
                true
            }
            _ => self.change_cluster(action),
        }
    }

    fn end_after(&mut self, ms: u64, end: End) {
        self.ends.insert(self.system.now_ms() + ms, end);
    }

    /// Starts a fault on one host, unless the same fault is already active there.
    fn inflict(&mut self, end: End, ms: u64, fault: impl FnOnce(&mut Self)) -> bool {
        let is_new = !self.ends.contains(end);
        if is_new {
            fault(self);
            self.end_after(ms, end);
        }
        is_new
    }

    fn cut(&mut self, links: impl IntoIterator<Item = (HostId, HostId)>, ms: u64) -> bool {
        let mut any = false;
        for (from, to) in links {
            self.system.network.change(from, to, |link| link.cuts += 1);
            self.end_after(ms, End::Cut { from, to });
            any = true;
        }
        any
    }

    /// Sends a command of the operator that changes the cluster. Skipped while another change is in progress: a host
    /// that is wiped while it joins would leave a member that never answers.
    fn change_cluster(&mut self, action: &Action) -> bool {
        let seen = self.system.look();
        let Some(newest) = liveness::newest(&seen).filter(|_| self.clients.commands() == 0) else { return false };
        let (voters, all) =
            (newest.voter.as_ref().map_or(0, |voter| voter.voters.len()), self.input.config.all_voters());
        // The selected host, or the first suitable one after it.
        let from = |host: HostId, votes: bool| {
            let will_do = |host: &HostId| {
                newest.votes(self.system.name(*host)) == votes && (votes || self.system.hosts.is_up(*host))
            };
            (host..all).chain(0..host).find(will_do)
        };
        let members = liveness::members(&seen);
        match *action {
            Action::AddVoter { host } => {
                let Some(host) = from(host, false) else { return false };
                // A former voter that was removed for good returns with an empty disk. One that was asked to join
                // without an answer may still become a member.
                if self.clients.is_removed(self.system.name(host)) && !members.contains(self.system.name(host)) {
                    self.system.crash(host, Crash::Killed, 0);
                    self.system.hosts.disk(host).wipe();
                    self.system.restart_due();
                }
                self.clients.command(&self.system, self.other_member(host, &members), Command::AddVoter(host));
            }
            Action::RemoveVoter { host } if voters > 1 => {
                let Some(host) = from(host, true) else { return false };
                let name = self.system.name(host).to_owned();
                self.clients.command(&self.system, self.other_member(host, &members), Command::RemoveVoter(name));
            }
            Action::Transfer if voters > 1 => {
                self.clients.command(&self.system, self.other_member(0, &members), Command::Transfer);
            }
            _ => return false,
        }
        true
    }

    /// A member other than `not`, if there is one.
    fn other_member(&self, not: HostId, members: &BTreeSet<String>) -> HostId {
        let is_other = |host: &HostId| *host != not && members.contains(self.system.name(*host));
        self.system.nodes().find(is_other).unwrap_or(not)
    }
}
