//! Admission of known callers: a share for each, and slots reserved for voters, the authority and operators.
//!
//! Flow: a server names the [`Caller`] of a request or connection and takes a permit for each resource: a connection, a
//! scan, a watch, a stream. Invariant: replicas, edge nodes and local services can never use the core's slots; no
//! caller, of the core or not, has more than its share; and unprivileged local users take slots only from each other.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::admission::{Admission, Full, Permit};
use crate::id::{Identity, Role};
use crate::local::LocalPeer;
use crate::users::is_privileged;

/// Identity and address of the peer. Cheap to clone; found in `request.extensions()` of every request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerInfo {
    /// Verified identity; `None` where the transport has none (a Unix socket, a test).
    pub identity: Option<Identity>,
    /// Address of the other end, as the kernel names it.
    pub peer_addr: Option<SocketAddr>,
    /// The peer's leaf certificate, DER.
    pub certificate: Option<Arc<[u8]>>,
}

/// Source of a request or connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Caller {
    /// A process of the cluster, by its certificate.
    Member(Identity),
    /// Processes of one user of this machine, over a Unix socket.
    Local(u32),
}

impl Caller {
    /// The caller of a request.
    pub fn of<T>(request: &tonic::Request<T>) -> Self {
        let extensions = request.extensions();
        let member = extensions.get::<PeerInfo>().and_then(|peer| peer.identity.clone());
        member
            .map_or_else(|| Self::Local(extensions.get::<LocalPeer>().map_or(u32::MAX, |peer| peer.user)), Self::Member)
    }

    /// Does the system stop without it? Voters, the authority and operators have reserved slots.
    #[must_use]
    pub fn is_core(&self) -> bool {
        matches!(self, Self::Member(identity) if matches!(identity.role, Role::Voter | Role::Authority | Role::Operator))
    }
}

/// Bounds of [`Members`]; all at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberLimits {
    /// Held at once by all that are not of the core; unprivileged local users have as many again.
    pub others_max: usize,
    /// Held at once by the core, in addition to those.
    pub core_max: usize,
    /// Held at once by one caller.
    pub per_caller_max: usize,
}

/// A bound on the resources that known callers hold open. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Members {
    core: Admission<Caller>,
    others: Admission<Caller>,
    users: Admission<Caller>,
}

impl Members {
    /// Nothing is open yet.
    #[must_use]
    pub fn new(limits: MemberLimits) -> Self {
        Self {
            core: Admission::new(limits.core_max, limits.per_caller_max),
            others: Admission::new(limits.others_max, limits.per_caller_max),
            users: Admission::new(limits.others_max, limits.per_caller_max),
        }
    }

    /// A permit, if there is room for this caller.
    ///
    /// # Errors
    /// [`Full`] names the bound that was reached.
    pub fn try_admit(&self, caller: Caller) -> Result<Permit<Caller>, Full> {
        match caller {
            Caller::Local(user) if !is_privileged(user) => self.users.try_admit_fairly(caller),
            _ if caller.is_core() => self.core.try_admit(caller),
            _ => self.others.try_admit(caller),
        }
    }

    /// Permits in use.
    #[must_use]
    pub fn len(&self) -> usize {
        self.core.len() + self.others.len() + self.users.len()
    }

    /// Is no permit in use?
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(role: Role, name: &str) -> Caller {
        Caller::Member(Identity { cluster: "prod".parse().unwrap(), role, name: name.parse().unwrap() })
    }

    #[test]
    fn greedy_local_users_leave_room_for_other_users_and_take_none_of_root_or_members() {
        let members = Members::new(MemberLimits { others_max: 64, core_max: 1, per_caller_max: 16 });
        let mut held = Vec::new();
        let mut take_all = |caller: Caller| {
            let before = held.len();
            held.extend(std::iter::from_fn(|| members.try_admit(caller.clone()).ok()));
            held.len() - before
        };
        let taken: Vec<_> = (3_000_000..3_000_009).map(|user| take_all(Caller::Local(user))).collect();
        assert_eq!(taken, [16, 16, 16, 8, 4, 2, 1, 1, 0]);
        assert_eq!((take_all(Caller::Local(0)), take_all(member(Role::Edge, "e1"))), (16, 16));
    }

    #[test]
    fn edges_and_local_services_never_take_the_slots_of_the_core() {
        let members = Members::new(MemberLimits { others_max: 4, core_max: 2, per_caller_max: 2 });
        let mut held = Vec::new();
        for caller in [member(Role::Edge, "e1"), Caller::Local(0)] {
            held.extend([members.try_admit(caller.clone()).unwrap(), members.try_admit(caller.clone()).unwrap()]);
            assert_eq!(members.try_admit(caller).unwrap_err(), Full::Source);
        }
        for role in [Role::Edge, Role::Replica, Role::Service, Role::Scraper] {
            assert_eq!(members.try_admit(member(role, "late")).unwrap_err(), Full::Total, "{role}");
        }
        for role in [Role::Voter, Role::Authority, Role::Operator] {
            assert!(members.try_admit(member(role, "x")).is_ok(), "{role}");
        }
        assert_eq!(members.len(), 4);
        drop(held);
        assert!(members.is_empty());
    }
}
