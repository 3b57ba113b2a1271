//! Room for customers' connections: a new one never waits, the oldest ones make room.
//!
//! Flow: a connection is counted for its source address, among silent connections until its ClientHello has arrived
//! ([`ConnectionSlot::greeted`]), then among new ones. Once a request on it carries valid credentials
//! ([`Authentication`]), it is counted for the client that they belong to, in room that new connections cannot take. A
//! connection that must make room may finish its requests, in separate room for ending connections. Invariant: the
//! number of open connections is limited, in total and per client, whatever clients send or omit.

use std::net::IpAddr;
use std::sync::Arc;

use cinnabar_runtime::{Admission, Permit, Source};
use tokio::sync::watch;

use super::callers::Client;
use super::metrics;
use crate::limits::{
    AUTHENTICATED_CONNECTIONS_MAX, AUTHENTICATED_PER_CLIENT_MAX, ENDING_CONNECTIONS_MAX, ENDING_PER_CLIENT_MAX,
    NEW_CONNECTIONS_MAX, SILENT_CONNECTIONS_MAX,
};

/// Room for customers' connections.
#[derive(Clone)]
pub struct Connections {
    silent: Admission<Client>,
    new: Admission<Client>,
    authenticated: Admission<Client>,
    ending: Admission<Client>,
}

/// A connection's position in the room. Dropping it frees the room.
pub struct ConnectionSlot {
    room: Connections,
    client: Client,
    permit: Permit<Client>,
    seen: watch::Receiver<Option<Client>>,
    ending: bool,
}

/// Reports to a connection which client authenticated on it. Each of its requests carries this.
#[derive(Clone)]
pub struct Authentication(Arc<watch::Sender<Option<Client>>>);

impl Connections {
    /// Room for at most `per_source` silent connections, and as many new ones, from one source address; 0 means no such
    /// limit.
    pub fn new(per_source: usize) -> Self {
        let per_source = if per_source == 0 { usize::MAX } else { per_source };
        Self {
            silent: Admission::new(SILENT_CONNECTIONS_MAX, per_source),
            new: Admission::new(NEW_CONNECTIONS_MAX, per_source),
            authenticated: Admission::new(AUTHENTICATED_CONNECTIONS_MAX, AUTHENTICATED_PER_CLIENT_MAX),
            ending: Admission::new(ENDING_CONNECTIONS_MAX, ENDING_PER_CLIENT_MAX),
        }
    }

    /// Admits a new connection, always.
    pub fn admit(&self, address: IpAddr) -> (ConnectionSlot, Authentication) {
        let client = Client::Source(Source::from(address));
        let (authenticated, seen) = watch::channel(None);
        let permit = self.silent.admit(client.clone());
        (
            ConnectionSlot { room: self.clone(), client, permit, seen, ending: false },
            Authentication(Arc::new(authenticated)),
        )
    }
}

impl ConnectionSlot {
    /// Call this when the connection has sent its ClientHello.
    pub fn greeted(&mut self) {
        self.permit = self.room.new.admit(self.client.clone());
    }

    /// Waits until the connection must end during its handshake: it has no requests to finish.
    pub async fn evicted(&self) {
        self.permit.revoked().await;
        metrics::count_eviction("connection");
    }

    /// Waits until the connection must end at once: it has made room before, and the room for ending connections is
    /// needed too.
    pub async fn cut(&mut self) {
        while !self.ending {
            self.lost().await;
        }
        self.permit.revoked().await;
    }

    /// Waits until the connection must make room.
    pub async fn lost(&mut self) {
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.seen.changed(), if !self.ending => {
                    if let Some(client) = self.seen.borrow_and_update().clone() {
                        self.permit = self.room.authenticated.admit(client.clone());
                        self.client = client;
                    }
                }
                () = self.permit.revoked() => {
                    metrics::count_eviction("connection");
                    self.permit = self.room.ending.admit(self.client.clone());
                    self.ending = true;
                    return;
                }
            }
        }
    }
}

impl Authentication {
    /// Reports that a request had valid credentials of this client. Only the first client of a connection counts.
    pub fn succeeded(&self, client: Client) {
        self.0.send_if_modified(|known| {
            let first = known.is_none();
            known.get_or_insert(client);
            first
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::limits::NEW_PER_SOURCE_MAX;

    fn greeted(room: &Connections, n: usize) -> (ConnectionSlot, Authentication) {
        let (mut place, authentication) = room.admit(address(n));
        place.greeted();
        (place, authentication)
    }

    fn address(n: usize) -> IpAddr {
        IpAddr::from([192, 0, 2, u8::try_from(n).unwrap()])
    }

    #[test]
    fn new_connections_replace_new_ones_and_never_those_that_authenticated() {
        let room = Connections::new(NEW_PER_SOURCE_MAX);
        let (mut known, authentication) = greeted(&room, 1);
        authentication.succeeded(Client::Operator("eve".to_owned()));
        assert!(known.lost().now_or_never().is_none());
        let (mut silent, _kept) = greeted(&room, 1);
        let crowd: Vec<_> = (0..NEW_CONNECTIONS_MAX).map(|n| greeted(&room, n % 200)).collect();
        assert!(silent.lost().now_or_never().is_some(), "it was the oldest");
        assert!(known.lost().now_or_never().is_none());
        assert_eq!((room.new.len(), room.authenticated.len(), room.ending.len()), (NEW_CONNECTIONS_MAX, 1, 1));
        drop((crowd, silent, known));
        assert!(room.new.is_empty() && room.authenticated.is_empty() && room.ending.is_empty());
    }

    #[test]
    fn a_source_or_client_at_its_limit_evicts_its_own_connections() {
        let room = Connections::new(NEW_PER_SOURCE_MAX);
        let (mut other, _kept) = greeted(&room, 2);
        let mut one: Vec<_> = (0..=NEW_PER_SOURCE_MAX).map(|_| greeted(&room, 1)).collect();
        assert!(one[0].0.lost().now_or_never().is_some() && one[1].0.lost().now_or_never().is_none());
        assert!(other.lost().now_or_never().is_none());
    }

    #[test]
    fn silent_connections_replace_no_handshake_from_the_same_address() {
        let room = Connections::new(NEW_PER_SOURCE_MAX);
        let (mut honest, _kept) = greeted(&room, 1);
        let mut silent: Vec<_> = (0..=SILENT_CONNECTIONS_MAX).map(|_| room.admit(address(1))).collect();
        assert!(silent[0].0.lost().now_or_never().is_some() && honest.lost().now_or_never().is_none());
        // Behind a load balancer, all clients have the same address.
        let room = Connections::new(0);
        let mut all: Vec<_> = (0..=NEW_CONNECTIONS_MAX).map(|_| greeted(&room, 1)).collect();
        assert!(all[0].0.lost().now_or_never().is_some() && all[1].0.lost().now_or_never().is_none());
    }

    #[test]
    fn a_connection_that_must_make_room_finishes_its_requests_until_that_room_is_needed_too() {
        let room = Connections::new(1);
        let (mut first, _kept) = greeted(&room, 1);
        let _second = greeted(&room, 1);
        // A connection that has reached its maximum age may finish its requests, too.
        assert!(first.cut().now_or_never().is_none() && room.ending.len() == 1);
        let others: Vec<_> = (0..ENDING_PER_CLIENT_MAX).map(|_| room.ending.admit(first.client.clone())).collect();
        assert!(first.cut().now_or_never().is_some());
        assert!(others.iter().all(|other| other.revoked().now_or_never().is_none()), "it takes nobody's room again");
    }
}
