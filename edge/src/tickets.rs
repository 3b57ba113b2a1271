//! Keys of TLS 1.3 session tickets, which the machines of one data center share (docs/adr/0021-session-tickets.md).
//!
//! Flow: each node creates a random key for each hour (`keys`), and merges the keys of a random sibling with its own:
//! often after a change, seldom otherwise. `server/tickets.rs` passes them to siblings and to the terminator.
//! Invariant: keys are in memory only. Two nodes exchange them only while both know the same machines and revocations
//! in their data center (`roster`). A node drops all keys when one of these machines is revoked, enrols again or
//! leaves. So a sibling that has not seen the revocation yet cannot bring an old key back, and gets no new one.

mod keys;
mod roster;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use cinnabar_authority_api::MachineId;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, proto};
use cinnabar_runtime::{Backoff, Env, Role, Shutdown, Tls};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::keys::KeySet;
use self::roster::Roster;
use crate::limits::{
    POLL_INTERVAL, ROSTER_POLL_INTERVAL, TICKET_FETCH_PAUSE_FIRST, TICKET_FETCH_PAUSE_MAX, TICKET_FETCH_TIMEOUT,
};
use crate::metrics;
use crate::record_index::{RecordIndex, Staleness};

/// This node's ticket keys, and their exchange with its siblings.
pub struct Tickets {
    record_index: RecordIndex,
    staleness: Staleness,
    tls: Arc<Tls>,
    env: Env,
    state: watch::Sender<State>,
}

/// The keys, and the machines that may know them.
#[derive(Default)]
pub struct State {
    /// None while this node shares no keys; it has none then.
    roster: Option<Roster>,
    /// Hash of the roster; empty without one.
    roster_sha256: Vec<u8>,
    keys: KeySet,
}

impl State {
    /// All keys; the first one encrypts.
    pub fn keys(&self) -> proto::TicketKeys {
        self.keys.message()
    }
}

impl Tickets {
    /// Creates the first key. The node shares keys as long as it signs for others: an older copy of the store may lack
    /// a revocation.
    pub fn new(record_index: RecordIndex, staleness: Staleness, tls: Arc<Tls>, env: Env) -> Arc<Self> {
        let tickets = Arc::new(Self { record_index, staleness, tls, env, state: watch::Sender::default() });
        tickets.look();
        tickets
    }

    /// The keys and their changes.
    pub fn watch(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// The keys for a machine with this hash of its roster.
    ///
    /// # Errors
    /// `NOT_PERMITTED` for a machine that is revoked or in another data center; `STALE` if the rosters differ.
    pub fn keys_for(&self, caller: &MachineId, roster_sha256: &[u8]) -> Result<proto::TicketKeys, Rejection> {
        // The records are newer than the roster, by a moment.
        let theirs = self.record_index.machine(caller).map(|view| view.machine.data_center.clone());
        if theirs.is_none() || theirs != self.record_index.data_center() {
            let problem = format!("{caller} is revoked, or is no machine of this data center");
            return Err(Rejection::new(RejectionCode::NotPermitted, problem));
        }
        let state = self.state.borrow();
        if state.roster_sha256 != roster_sha256 || !state.roster.as_ref().is_some_and(|roster| roster.admits(caller)) {
            let problem = "the two nodes know different machines or revocations: one copy of the store is behind";
            return Err(Rejection::new(RejectionCode::Stale, problem));
        }
        Ok(state.keys())
    }

    /// Keeps the keys current until the shutdown. A silent sibling delays no replacement of keys.
    pub async fn run(self: Arc<Self>, shutdown: Shutdown) {
        shutdown.run_or_stop(futures::future::join(self.keep_looking(), self.keep_fetching())).await;
    }

    async fn keep_looking(&self) {
        loop {
            let has_siblings = self.state.borrow().roster.as_ref().is_some_and(|roster| roster.admitted().count() > 1);
            sleep(if has_siblings { ROSTER_POLL_INTERVAL } else { POLL_INTERVAL }).await;
            self.look();
        }
    }

    /// Applies the current roster and the current time to the keys.
    fn look(&self) {
        let shares = self.record_index.trust().may_sign_for_others(&self.staleness);
        let roster = Roster::read(&self.record_index, self.tls.revocations()).filter(|_| shares);
        self.state.send_if_modified(|state| {
            let is_other = state.roster != roster;
            if is_other {
                let keeps = |before| roster.as_ref().is_some_and(|roster| roster.only_adds_to(before));
                if state.roster.as_ref().is_some_and(|before| !keeps(before)) {
                    tracing::info!(shares, "all ticket keys are dropped: the data center's trusted machines changed");
                    metrics::ticket_resets().increment(1);
                    state.keys = KeySet::default();
                }
                state.roster_sha256 = roster.as_ref().map(Roster::sha256).unwrap_or_default();
                state.roster = roster.clone();
            }
            if state.roster.is_none() {
                return is_other;
            }
            let advanced = state.keys.advance(self.env.clock.unix_ms(), &*self.env.rng).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot create a ticket key");
                state.keys = KeySet::default();
                true
            });
            is_other || advanced
        });
    }

    async fn keep_fetching(&self) {
        let mut changes = self.watch();
        let mut pause = Backoff::new(TICKET_FETCH_PAUSE_FIRST, TICKET_FETCH_PAUSE_MAX, self.env.rng.clone());
        loop {
            if let Some((sibling, address)) = self.draw_sibling() {
                let fetched = self.fetch(&sibling, &address).await;
                metrics::ticket_fetches(fetched.is_ok()).increment(1);
                if let Err(rejection) = fetched {
                    // Not its message: a sibling chooses that text.
                    tracing::debug!(%sibling, result = rejection.word(), "no ticket keys from a sibling");
                }
            }
            sleep(TICKET_FETCH_PAUSE_FIRST).await;
            if timeout(pause.next_delay(), changes.changed()).await.is_ok() {
                pause.reset();
            }
        }
    }

    /// A random sibling that has an address.
    fn draw_sibling(&self) -> Option<(MachineId, String)> {
        let state = self.state.borrow();
        let others = state.roster.as_ref()?.admitted().filter(|id| *id != self.record_index.me());
        let views = others.filter_map(|id| self.record_index.machine(id));
        let views: Vec<_> = views.filter(|view| !view.machine.address.is_empty()).collect();
        let mut random = [0; 2];
        self.env.rng.fill(&mut random).ok()?;
        let drawn = &views[usize::from(u16::from_le_bytes(random)).checked_rem(views.len())?].machine;
        Some((drawn.id.clone(), drawn.address.clone()))
    }

    /// Merges the keys of a sibling. The connection ends afterwards, so a large data center needs no more of them.
    async fn fetch(&self, sibling: &MachineId, address: &str) -> Result<(), Rejection> {
        let name =
            sibling.as_str().parse().map_err(|_| Rejection::new(RejectionCode::Malformed, "no name of a node"))?;
        let channel = self.tls.channel(address, &[Role::Edge], Some(name), self.env.net.clone());
        let roster_sha256 = {
            let state = self.state.borrow();
            let roster = state.roster.as_ref().filter(|roster| roster.admits(sibling));
            roster.ok_or_else(|| Rejection::new(RejectionCode::NotPermitted, "no sibling any more"))?;
            state.roster_sha256.clone()
        };
        let mut client = EdgeClient::over(channel).tickets();
        let call = client.fetch(proto::FetchTicketKeysRequest { roster_sha256: roster_sha256.clone().into() });
        let answer = timeout(TICKET_FETCH_TIMEOUT, call).await;
        let keys = answer.map_err(|_| Rejection::new(RejectionCode::Deadline, "no answer"))??.into_inner();
        // A machine may have been revoked while the answer was on its way.
        self.state.send_if_modified(|state| state.roster_sha256 == roster_sha256 && state.keys.merge(&keys));
        Ok(())
    }
}
