//! The router's view of its pod: the data centers that it owns, and the owners that it can use for the others.
//!
//! Flow: every machine probes all members of its pod. The answer lists the data centers that the member owns, with
//! their round trips and health. So a machine orders data centers to which it has no connection.
//! Invariant: a data center is left to its owners only while one of them answers probes in time and lists it. In all
//! other cases (owners that are down, slow or have another setting) this node measures and connects it itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_authority_api::{DataCenterId, MachineId};
use cinnabar_edge_api::micros;
use cinnabar_edge_api::proto::Route;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::Router;
use super::pod::Pod;
use super::pool::Target;
use crate::limits::{OWNER_SLOW, PROBE_TIMEOUT};
use crate::record_index::Holders;

/// The pod, and the routes of its members.
#[derive(Default)]
pub(super) struct Owners {
    pub pod: ArcSwap<Pod>,
    /// From each member's last probe; only of data centers that it owns.
    routes: RwLock<BTreeMap<MachineId, BTreeMap<DataCenterId, Route>>>,
}

/// An owner that offers to relay requests to a data center.
pub(super) struct Owner {
    pub target: Arc<Target>,
    /// Has it an open connection there?
    pub is_connected: bool,
    /// Are all machines down that it uses there?
    pub is_down: bool,
}

impl Router {
    /// The usable owners of a data center; none if this machine is one. Each machine has its own order, so that both
    /// owners carry load and keep their connections.
    pub(super) fn owners_of(&self, data_center: &DataCenterId, now: Instant) -> Vec<Owner> {
        let pod = self.owners.pod.load();
        if pod.members().is_empty() || pod.is_owner(&self.me, data_center) {
            return Vec::new();
        }
        let routes = self.owners.routes.read();
        let found = pod.owners(data_center).filter_map(|owner| {
            let route = routes.get(&owner.machine)?.get(data_center)?;
            let target = self.pool.get(owner).filter(|target| target.is_usable(now))?;
            Some(Owner { target, is_connected: route.connected, is_down: route.down })
        });
        let mut found: Vec<Owner> = found.collect();
        found.sort_by_key(|owner| (owner.is_down, self.pool.draw(&owner.target.machine)));
        found
    }

    /// Do the owners of a data center report it as down?
    pub(super) fn is_down_for_owners(&self, data_center: &DataCenterId, now: Instant) -> bool {
        self.owners_of(data_center, now).first().is_some_and(|owner| owner.is_down)
    }

    /// The data centers that this node leaves to their owners.
    pub(super) fn shared(&self) -> BTreeSet<DataCenterId> {
        let (pod, now) = (self.owners.pod.load(), self.env.clock.now());
        pod.targets().filter(|data_center| !self.owners_of(data_center, now).is_empty()).cloned().collect()
    }

    /// Computes the pod from the record index.
    pub(super) fn refresh_pod(&self, peers: &Holders) -> Arc<Pod> {
        let pod = Arc::new(Pod::new(self.config.pod_size, &self.me, &self.data_center, peers));
        self.owners.pod.store(pod.clone());
        self.owners.routes.write().retain(|member, _| pod.has(member));
        pod
    }

    /// Does this node relay requests of this machine to the data center?
    pub(super) fn relays(&self, member: &MachineId, data_center: &DataCenterId) -> bool {
        let pod = self.owners.pod.load();
        pod.has(member) && pod.is_owner(&self.me, data_center)
    }

    /// The routes for the answer to a machine's probe; none unless it is in this machine's pod.
    pub fn routes(&self, member: &MachineId) -> Vec<Route> {
        let (pod, now) = (self.owners.pod.load(), self.env.clock.now());
        if !pod.has(member) {
            return Vec::new();
        }
        let mut targets = self.pool.all();
        targets.sort_by(|one, other| one.data_center.cmp(&other.data_center));
        let route = |data_center: &DataCenterId| {
            let first = targets.partition_point(|target| target.data_center < *data_center);
            let there = || targets[first..].iter().take_while(|target| target.data_center == *data_center);
            Route {
                data_center: data_center.to_string(),
                round_trip_us: self.latency.round_trip(data_center).map_or(0, |took| micros(took).max(1)),
                connected: there().any(|target| target.is_connected()),
                down: there().next().is_some() && !there().any(|target| target.is_usable(now)),
            }
        };
        pod.targets().filter(|data_center| self.relays(member, data_center)).map(route).collect()
    }

    /// Notes the result of a probe: its duration and the routes in the answer, or none if it failed.
    pub(super) fn learn(&self, member: &MachineId, answer: Option<(Duration, Vec<Route>)>) {
        let (pod, now) = (self.owners.pod.load(), self.env.clock.now());
        if !pod.has(member) {
            return;
        }
        let offered = answer.filter(|(took, _)| *took <= OWNER_SLOW).into_iter().flat_map(|(_, routes)| routes);
        let offered = offered.filter_map(|route| Some((route.data_center.parse::<DataCenterId>().ok()?, route)));
        let owned: BTreeMap<_, _> = offered.filter(|(data_center, _)| pod.is_owner(member, data_center)).collect();
        self.owners.routes.write().insert(member.clone(), owned.clone());
        for (data_center, route) in owned.into_iter().filter(|(_, route)| route.round_trip_us > 0) {
            // Only the owner that gets the requests decides on the distance.
            if self.owners_of(&data_center, now).first().is_some_and(|owner| owner.target.machine == *member) {
                let round_trip = Duration::from_micros(route.round_trip_us.into());
                self.latency.probed(&data_center, round_trip.min(PROBE_TIMEOUT), now);
            }
        }
    }
}
