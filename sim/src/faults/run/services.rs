//! The authority and the edge nodes of a history that has them: they start after the store, suffer faults with it, and
//! recover some time after it.

use std::time::Duration;

use cinnabar_harness::random::Random;
use cinnabar_runtime::simulation::EXIT_ABORTED;

use super::{Run, Step};
use crate::faults::host::Crash;
use crate::faults::input::Action;
use crate::faults::invariants::NodeView;
use crate::faults::network::HostId;
use crate::faults::services::{Services, steps};
use crate::faults::system::System;

/// Longest time for each phase of the start: machines are enrolled; they have keys, and certificates are stored; every
/// edge node has signed for every name.
const BEGIN: Duration = Duration::from_secs(60);
/// Longest time after the last fault until every open request is answered, and then until a certificate is stored.
const ANSWERED: Duration = Duration::from_secs(30);
/// Longest time from then on until every edge node has signed for every name.
const SIGNED: Duration = Duration::from_secs(10);
/// The same after old records were restored by an attacker. If the authority was restarted meanwhile, it writes a
/// machine's record again when that machine reports that it refuses the record, once a minute at most.
const RESTORED: Duration = Duration::from_secs(90);
/// Longest time until a rotation has ended.
const ROTATED: Duration = Duration::from_secs(120);
/// Time in which every thief gets an answer.
const STEAL: Duration = Duration::from_secs(4);

impl Run<'_> {
    /// Sends requests to the services, and waits until all are answered.
    fn have(&mut self, within: Duration, action: impl FnOnce(&mut Services, &mut System)) -> Step {
        let Some(services) = &mut self.services else { return Ok(()) };
        action(services, &mut self.system);
        let (begun_ms, problem) =
            (self.system.now_ms(), |run: &Self| run.services.as_ref().map_or(String::new(), Services::problem));
        if self.until(within, |run| problem(run).is_empty())? {
            self.trace.note(format_args!("nobody waits, after {} ms", self.system.now_ms() - begun_ms));
            return Ok(());
        }
        self.fail("liveness", format!("within {within:?} not: {}", problem(self)))
    }

    pub(super) fn begin_services(&mut self) -> Step {
        self.have(BEGIN, Services::begin)?;
        self.have(BEGIN, Services::open)?;
        self.sign_all(BEGIN)
    }

    /// Requests a signature from every edge node for every name that has a holder.
    fn sign_all(&mut self, within: Duration) -> Step {
        self.look_closely()?;
        self.have(within, |services, system| services.sign_all(system))
    }

    fn look_closely(&mut self) -> Step {
        let mut seen = self.system.look();
        self.look_at_services(&mut seen, true)
    }

    /// Starts the processes that are due, and records those that ended themselves.
    pub(super) fn watch_services(&mut self, exits: &mut Vec<(HostId, i32)>) -> Step {
        let Some(services) = &mut self.services else { return Ok(()) };
        services.restart_due(&mut self.system);
        let own = exits.extract_if(.., |(host, _)| services.has(*host)).collect();
        let aborted = format!("exit code {EXIT_ABORTED}");
        let unasked = services.ended(&mut self.system, own).into_iter().find(|(_, why)| *why != aborted);
        match unasked {
            Some((host, why)) => {
                let name = services.name(host).to_owned();
                self.fail("goes-on", format!("{name} ended itself: {why}"))
            }
            None => Ok(()),
        }
    }

    /// Adds the edge nodes' copies to the nodes of the store. With `closely`, the invariants of the services are
    /// checked, too.
    pub(super) fn look_at_services(&mut self, seen: &mut Vec<NodeView>, closely: bool) -> Step {
        let Some(services) = &mut self.services else { return Ok(()) };
        let copies = services.copies(&self.system);
        if closely {
            let newest = seen.iter().filter(|node| node.is_serving).max_by_key(|node| node.point.applied.index);
            let moment = services.look(&self.system, newest.map(|node| node.host));
            self.ask_each(|invariant| invariant.check_services(&moment))?;
        }
        seen.extend(copies);
        Ok(())
    }

    /// Runs a step if it concerns the services; returns whether it changed anything.
    pub(super) fn act_on_services(&mut self, action: &Action) -> Option<bool> {
        let services = self.services.as_mut()?;
        match *action {
            Action::Service(steps::Action::CutOff { host, ms }) => {
                for other in self.system.hosts.all().filter(|other| *other != host) {
                    self.act(&Action::OneWay { from: host, to: other, ms });
                    self.act(&Action::OneWay { from: other, to: host, ms });
                }
                Some(true)
            }
            Action::Service(ref action) => Some(services.act(&mut self.system, action)),
            Action::Kill { host, ms } if services.has(host) => {
                Some(services.crash(&mut self.system, host, Crash::Killed, ms))
            }
            Action::PowerCut { host, ms } if services.has(host) => {
                Some(services.crash(&mut self.system, host, Crash::Dark, ms))
            }
            _ => None,
        }
    }

    /// Ends the faults of the services: processes that are down start.
    pub(super) fn mend_services(&mut self) {
        let Some(services) = &mut self.services else { return };
        services.restart_all(&mut self.system);
        for _ in 0..self.system.hosts.end_nowhere() {
            self.uncount(&Action::Service(steps::Action::EndAt { point: String::new() }));
        }
    }

    /// Waits until the services have recovered, too, and checks everything that they did.
    pub(super) fn evaluate_services(&mut self) -> Step {
        self.have(ANSWERED, |_, _| ())?;
        self.have(ANSWERED, |services, system| services.store(system))?;
        let was_attacked = self.services.as_ref().is_some_and(Services::was_attacked);
        self.sign_all(if was_attacked { RESTORED } else { SIGNED })?;
        self.have(ROTATED, |services, system| services.follow_rotation(system))?;
        self.sign_all(SIGNED)?;
        self.have(STEAL, |services, system| services.steal(system))?;
        self.look_closely()?;
        if !self.until(ANSWERED, |run| run.services.as_ref().is_none_or(Services::is_read))? {
            return self.fail("liveness", format!("within {ANSWERED:?} the leading authority has not read the store"));
        }
        let Some(services) = &mut self.services else { return Ok(()) };
        match services.close(&mut Random::from_seed(self.input.seed)) {
            Ok(closing) => self.ask_each(|invariant| invariant.end_services(&closing)),
            Err(problem) => self.fail("audited", problem.to_string()),
        }
    }
}
