//! Readiness for the keys that this machine does not hold: does any of their holders sign for it?
//!
//! Flow: [`Readiness::run`] compares the policies with the router's probes; `/readyz` and the agent's status read the
//! result. docs/monitoring.md has the rules.
//! Invariant: a node that is not ready signs for no policy, or another machine holds all its keys and more. So no
//! outage removes the last holder of a key from a load balancer.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::MachineId;
use cinnabar_edge_api::terminator::ISOLATED;
use cinnabar_runtime::health::Finding;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Clock, Shutdown, Tls};
use parking_lot::Mutex;

use crate::keyring::Keyring;
use crate::record_index::{MachineView, PolicyView, RecordIndex};
use crate::router::Router;
use crate::router::pool::Contact;

/// Shortest pause between two evaluations.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Pause after an evaluation, as a multiple of its duration.
const SHARE: u32 = 50;

/// The result of the last evaluation. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Readiness(Arc<Mutex<Option<Shortage>>>);

/// Policies for which this node gets no signatures.
#[derive(Debug, Clone)]
struct Shortage {
    description: String,
    is_ready: bool,
}

/// The inputs of an evaluation.
#[allow(missing_docs, reason = "the names are the types'")]
pub struct Sources {
    pub record_index: RecordIndex,
    pub keyring: Keyring,
    pub router: Arc<Router>,
    pub tls: Arc<Tls>,
}

impl Readiness {
    /// The check that is part of `/readyz`.
    ///
    /// # Errors
    /// The reason why a load balancer should send visitors to other nodes.
    pub fn check(&self) -> Finding {
        match self.0.lock().clone() {
            Some(Shortage { description, is_ready: false }) => Err(format!("{ISOLATED}{description}")),
            shortage => Ok(shortage.map(|shortage| shortage.description).unwrap_or_default()),
        }
    }

    /// The stricter check.
    ///
    /// # Errors
    /// The reason why this node gets no signatures for some policy that has holders.
    pub fn check_all(&self) -> Finding {
        self.0.lock().as_ref().map_or(Ok(String::new()), |shortage| Err(shortage.description.clone()))
    }

    /// Evaluates again and again, until the shutdown.
    pub async fn run(self, sources: Sources, clock: Arc<dyn Clock>, shutdown: Shutdown) {
        let sources = Arc::new(sources);
        loop {
            let (begun, sources) = (clock.now(), sources.clone());
            let contacts: HashMap<MachineId, Contact> = sources.router.contacts().into_iter().collect();
            let is_refused = sources.tls.untimely().is_some();
            let is_failing = |contact: &Contact| matches!(contact, Contact::Refuses | Contact::Unreachable);
            let found = match is_refused || contacts.values().any(is_failing) {
                true => blocking(move || sources.shortage(&contacts, is_refused)).await.unwrap_or_default(),
                false => None,
            };
            *self.0.lock() = found;
            let pause = PAUSE_MIN.max(clock.now().saturating_duration_since(begun) * SHARE);
            let Some(()) = shutdown.run_or_stop(tokio::time::sleep(pause)).await else { return };
        }
    }
}

/// All versions of one policy's key.
type Versions = Vec<Arc<PolicyView>>;

impl Sources {
    fn shortage(&self, contacts: &HashMap<MachineId, Contact>, is_refused: bool) -> Option<Shortage> {
        let mut policies: BTreeMap<_, Versions> = BTreeMap::new();
        for view in self.record_index.policies() {
            policies.entry(view.record.id.0).or_default().push(view);
        }
        let is_held =
            |versions: &Versions| versions.iter().any(|view| self.keyring.could_open(&view.reference()).is_ok());
        let (held, foreign): (Vec<_>, Vec<_>) = policies.into_values().partition(is_held);
        let mut peers = Vec::new();
        for machines in self.record_index.all_peers().data_centers.values() {
            let probed = || machines.iter().filter_map(|holder| contacts.get(&holder.machine).copied());
            // Few machines of a data center are probed. The best result among them counts for the others.
            let best = [Contact::Signs, Contact::Unknown, Contact::Refuses, Contact::Unreachable];
            let usual = best.into_iter().find(|best| probed().any(|contact| contact == *best));
            for holder in machines.iter().filter(|holder| holder.machine != *self.record_index.me()) {
                let contact = contacts.get(&holder.machine).copied().or(usual);
                peers.extend(self.record_index.machine(&holder.machine).map(|view| (view, contact)));
            }
        }
        let holds = |machine: &Arc<MachineView>, versions: &Versions| {
            versions.iter().any(|view| {
                machine.attributes(view.record.generation).is_some_and(|held| view.policy.is_satisfied_by(held))
            })
        };
        evaluate(&held, &foreign, &peers, is_refused, holds)
    }
}

/// `held` and `foreign` are the policies that this machine can and cannot open. A peer has no contact if its data
/// center is not probed. `is_refused`: is this machine's certificate not valid, so that it can make no new connection?
fn evaluate<P, M>(
    held: &[P],
    foreign: &[P],
    peers: &[(M, Option<Contact>)],
    is_refused: bool,
    holds: impl Fn(&M, &P) -> bool,
) -> Option<Shortage> {
    let may_sign = |contact: Contact| contact == Contact::Signs || (contact == Contact::Unknown && !is_refused);
    let is_alone = !peers.iter().any(|(_, contact)| contact.is_some_and(may_sign));
    let (usable, failing): (Vec<_>, Vec<_>) =
        peers.iter().partition(|(_, contact)| contact.map_or(!is_alone, may_sign));
    let any_holds = |peers: &[&(M, Option<Contact>)], policy: &P| peers.iter().any(|(peer, _)| holds(peer, policy));
    // A policy without any holder is an alarm of the authority: no other node does better.
    let missing: Vec<&P> =
        foreign.iter().filter(|policy| any_holds(&failing, policy) && !any_holds(&usable, policy)).collect();
    if missing.is_empty() {
        return None;
    }
    let signs_nothing = held.is_empty() && !foreign.iter().any(|policy| any_holds(&usable, policy));
    // A machine that does not answer may be down, unless our own certificate explains that.
    let mut running = peers.iter().filter(|(_, contact)| is_refused || *contact == Some(Contact::Refuses));
    let is_better = |(peer, _): &(M, Option<Contact>)| {
        held.iter().all(|policy| holds(peer, policy)) && missing.iter().any(|policy| holds(peer, policy))
    };
    let is_replaceable = is_alone && held.len() <= missing.len() && running.any(is_better);
    let is_stale = |(peer, contact): &&(M, Option<Contact>)| {
        *contact == Some(Contact::Refuses) && missing.iter().any(|policy| holds(peer, policy))
    };
    let reason = match () {
        () if is_refused => "this machine's certificate is not valid",
        () if failing.iter().any(is_stale) => {
            "holders have had no contact with the authority or the store for too long"
        }
        () => "no holder answers",
    };
    let description =
        format!("no signatures for {} of {} policies: {reason}", missing.len(), held.len() + foreign.len());
    Some(Shortage { description, is_ready: !signs_nothing && !is_replaceable })
}

#[cfg(test)]
mod tests {
    use super::Contact::{Refuses, Signs, Unknown, Unreachable};
    use super::*;

    /// Policies are letters, and a machine is the policies that it holds.
    fn verdict(own: &str, peers: &[(&str, Contact)], is_refused: bool) -> &'static str {
        let (held, foreign): (Vec<char>, Vec<char>) = ('a'..='e').partition(|policy| own.contains(*policy));
        let peers: Vec<_> = peers.iter().map(|(keys, contact)| (*keys, Some(*contact))).collect();
        match evaluate(&held, &foreign, &peers, is_refused, |keys, policy| keys.contains(*policy)) {
            None => "complete",
            Some(shortage) if shortage.is_ready => "remark",
            Some(_) => "not ready",
        }
    }

    #[test]
    fn a_node_is_not_ready_if_it_signs_nothing_or_another_one_signs_more() {
        assert_eq!(verdict("", &[("a", Unreachable), ("", Signs)], false), "not ready");
        assert_eq!(verdict("", &[("a", Unknown)], true), "not ready", "before any probe has failed");
        assert_eq!(verdict("a", &[("ab", Refuses)], false), "not ready");
        assert_eq!(verdict("a", &[("ab", Unreachable)], true), "not ready");
    }

    #[test]
    fn no_outage_removes_a_node_that_is_needed() {
        assert_eq!(verdict("abcde", &[("abcde", Unreachable)], true), "complete", "it holds all keys");
        assert_eq!(verdict("", &[("a", Unreachable), ("a", Signs)], false), "complete", "one holder is left");
        assert_eq!(verdict("", &[("a", Signs)], true), "complete", "an open connection outlasts the certificate");
        assert_eq!(verdict("a", &[("b", Unreachable)], true), "remark", "the last holder of a key");
        assert_eq!(verdict("a", &[("ab", Unreachable)], false), "remark", "the better machine may be down");
        assert_eq!(verdict("a", &[("ab", Refuses), ("a", Signs)], false), "remark", "one customer's holder is stale");
        assert_eq!(verdict("", &[("b", Unreachable), ("a", Signs)], false), "remark", "one customer's holder is down");
        assert_eq!(verdict("ab", &[("abc", Refuses)], false), "remark", "it signs for most policies");
    }
}
