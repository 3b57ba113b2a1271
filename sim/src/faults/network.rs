//! The network between simulated hosts: connections that behave like TCP, over links that are slow, lossy or cut.
//!
//! Flow: a host dials and listens through its [`Interface`]; each write becomes a segment with a time of arrival;
//! [`Network::advance`] delivers what is due before the hosts run again.
//! Invariant: as with TCP, bytes arrive in order and once, however often a link lost them. A sender repeats a lost
//! segment after 200 ms, then after twice as long each time, so data that a cut link lost arrives some time after the
//! link works again.

mod connection;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use cinnabar_harness::random::Random;
use cinnabar_runtime::env::{BoxIo, BoxListener, DIAL_TIMEOUT, Listener, Net};
use futures::future::BoxFuture;

use connection::{Body, Connection, ConnectionId, Segment, Side, Stream};

use super::health;

/// Position of a host in the simulation.
pub type HostId = usize;

/// Pause before a lost segment is sent again, the first time.
const RESEND_US: u64 = 200_000;
/// The longest such pause.
const RESEND_US_MAX: u64 = 30_000_000;
/// First port that a dialing host uses.
const EPHEMERAL_PORT: u16 = 40_000;

/// Faults of the link from one host to another.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// Number of faults that cut the link now.
    pub cuts: u32,
    /// Segments of 1,000 that are lost.
    pub lost_per_mille: usize,
    /// Added to each segment's latency.
    pub extra_us: u64,
}

/// A segment that a cut link lost, and the time of the first attempt to send it.
struct Unsent {
    since_us: u64,
    from: HostId,
    to: HostId,
    segment: Segment,
}

/// Totals of the delivered data, for traces: equal for equal runs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    /// Segments that arrived.
    pub segments: u64,
    /// Bytes in them.
    pub bytes: u64,
    /// Digest of time, link and length of each segment.
    pub digest: u64,
}

#[derive(Default)]
struct Port {
    waiting: VecDeque<ConnectionId>,
    waker: Option<Waker>,
}

struct State {
    now_us: u64,
    random: Random,
    latency_us: (u64, u64),
    links: Vec<Vec<Link>>,
    /// Hosts without power: nothing leaves or reaches them.
    dark: Vec<bool>,
    ports: BTreeMap<(HostId, u16), Port>,
    connections: BTreeMap<ConnectionId, Connection>,
    next_connection: ConnectionId,
    on_the_way: BTreeMap<(u64, u64), (HostId, HostId, Segment)>,
    next_segment: u64,
    unsent: Vec<Unsent>,
    traffic: Traffic,
    /// Woken after the lock is released: dropping a waker may drop a connection.
    wakers: Vec<Waker>,
}

/// The network. Clones are the same one.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

/// The address of a host.
pub fn ip(host: HostId) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(host + 1).expect("there are fewer hosts than addresses"))
}

fn host_of(address: &str) -> io::Result<(HostId, u16)> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, format!("{address} is no simulated host"));
    let address: SocketAddr = address.parse().map_err(|_| invalid())?;
    let IpAddr::V4(ip) = address.ip() else { return Err(invalid()) };
    let host = usize::from(ip.octets()[3]).checked_sub(1).ok_or_else(invalid)?;
    Ok((host, address.port()))
}

/// Time of the next attempt, at `now_us` or later, for a sender that first tried at `since_us` and doubles its pause
/// each time.
fn next_try(since_us: u64, now_us: u64) -> u64 {
    let (mut at, mut pause) = (since_us + RESEND_US, RESEND_US);
    while at < now_us {
        pause = (2 * pause).min(RESEND_US_MAX);
        at += pause;
    }
    at
}

impl State {
    /// Sends a segment; it arrives after the link's latency, or after the link works again.
    fn send(&mut self, from: HostId, to: HostId, segment: Segment) {
        let link = self.links[from][to];
        let (least, most) = self.latency_us;
        let mut at = self.now_us + least + self.random.bits() % (most - least + 1) + link.extra_us;
        let mut pause = RESEND_US;
        // Several faults at once may add up to 100 %, and nothing would ever arrive.
        while self.random.chance(link.lost_per_mille.min(900)) {
            at += pause;
            pause = (2 * pause).min(RESEND_US_MAX);
        }
        self.put_on_the_way(at, from, to, segment);
    }

    fn put_on_the_way(&mut self, at: u64, from: HostId, to: HostId, segment: Segment) {
        self.next_segment += 1;
        self.on_the_way.insert((at, self.next_segment), (from, to, segment));
    }

    fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.dark[from] || self.dark[to] || self.links[from][to].cuts > 0
    }

    /// Repeats lost segments whose links work again.
    fn resend(&mut self) {
        for unsent in std::mem::take(&mut self.unsent) {
            let Unsent { since_us, from, to, segment } = unsent;
            if self.is_cut(from, to) {
                self.unsent.push(Unsent { since_us, from, to, segment });
            } else {
                let at = next_try(since_us, self.now_us) + self.latency_us.0;
                self.put_on_the_way(at, from, to, segment);
            }
        }
    }

    fn arrive(&mut self, from: HostId, to: HostId, segment: Segment) {
        let length = segment.body.length();
        self.traffic.segments += 1;
        self.traffic.bytes += length;
        for part in [self.now_us, from as u64, to as u64, length] {
            self.traffic.digest = (self.traffic.digest ^ part).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        }
        if let Body::Open(port) = segment.body {
            let answer = match self.ports.get_mut(&(to, port)) {
                Some(listening) => {
                    listening.waiting.push_back(segment.connection);
                    self.wakers.extend(listening.waker.take());
                    Body::Accepted
                }
                None => Body::Refused,
            };
            let answer = Segment { connection: segment.connection, to: Side::Dialer, number: 0, body: answer };
            return self.send(to, from, answer);
        }
        let Some(connection) = self.connections.get_mut(&segment.connection) else { return };
        if let Some(answer) = connection.take(segment, &mut self.wakers) {
            self.send(to, from, answer);
        }
    }
}

impl Network {
    /// Creates a network of this many hosts; each segment's latency is between the two bounds.
    pub fn new(hosts: usize, latency: (Duration, Duration), random: Random) -> Self {
        let us = |time: Duration| u64::try_from(time.as_micros()).expect("latencies are short");
        Self(Arc::new(Mutex::new(State {
            now_us: 0,
            random,
            latency_us: (us(latency.0), us(latency.1)),
            links: vec![vec![Link::default(); hosts]; hosts],
            dark: vec![false; hosts],
            ports: BTreeMap::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            on_the_way: BTreeMap::new(),
            next_segment: 0,
            unsent: Vec::new(),
            traffic: Traffic::default(),
            wakers: Vec::new(),
        })))
    }

    /// Runs a function on the state, and wakes the affected tasks after the lock is released.
    fn with<T>(&self, action: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let result = action(&mut state);
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A host's task that panicked did so outside this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Delivers all segments that are due at this time.
    pub fn advance(&self, now_us: u64) {
        self.with(|state| {
            while let Some(next) = state.on_the_way.first_entry()
                && next.key().0 <= now_us
            {
                let ((at, _), (from, to, segment)) = next.remove_entry();
                state.now_us = state.now_us.max(at);
                if state.is_cut(from, to) {
                    let since_us = state.now_us;
                    state.unsent.push(Unsent { since_us, from, to, segment });
                } else {
                    state.arrive(from, to, segment);
                }
            }
            state.now_us = now_us;
        });
    }

    /// Changes the link from one host to another.
    pub fn change(&self, from: HostId, to: HostId, change: impl FnOnce(&mut Link)) {
        self.with(|state| {
            change(&mut state.links[from][to]);
            state.resend();
        });
    }

    /// Cuts the power of a host, or restores it. The host's connections are not closed: it forgets them.
    pub fn set_dark(&self, host: HostId, dark: bool) {
        self.with(|state| {
            state.dark[host] = dark;
            if dark {
                state.ports.retain(|(at, _), _| *at != host);
                state.connections.values_mut().for_each(|connection| connection.forget(host));
            } else {
                state.resend();
            }
        });
    }

    /// Totals of the data delivered so far.
    pub fn traffic(&self) -> Traffic {
        self.lock().traffic
    }
}

/// The network interface of one host.
#[derive(Clone)]
pub struct Interface {
    network: Network,
    host: HostId,
}

impl Interface {
    /// Creates the interface of this host.
    pub fn new(network: Network, host: HostId) -> Self {
        Self { network, host }
    }

    async fn connect(&self, address: &str) -> io::Result<Stream> {
        let (to, port) = host_of(address)?;
        let connection = self.network.with(|state| {
            let id = state.next_connection;
            state.next_connection += 1;
            state.connections.insert(id, Connection::new(self.host, to));
            state.send(
                self.host,
                to,
                Segment { connection: id, to: Side::Acceptor, number: 0, body: Body::Open(port) },
            );
            id
        });
        // From here on, the connection is dropped, and thereby closed, when its caller no longer waits.
        let stream = Stream::new(self.network.clone(), connection, Side::Dialer);
        stream.opened().await?;
        Ok(stream)
    }
}

impl Net for Interface {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            if address == health::ADDRESS {
                return Ok(health::connect());
            }
            match tokio::time::timeout(DIAL_TIMEOUT, self.connect(address)).await {
                Ok(connected) => Ok(Box::new(connected?) as BoxIo),
                Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer from {address}"))),
            }
        })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<BoxListener> {
        let port = address.port();
        self.network.with(|state| match state.ports.entry((self.host, port)) {
            std::collections::btree_map::Entry::Occupied(_) => Err(io::Error::from(io::ErrorKind::AddrInUse)),
            std::collections::btree_map::Entry::Vacant(free) => {
                free.insert(Port::default());
                Ok(())
            }
        })?;
        Ok(Box::new(Listening { network: self.network.clone(), host: self.host, port }))
    }
}

struct Listening {
    network: Network,
    host: HostId,
    port: u16,
}

impl Listener for Listening {
    fn accept(&self) -> BoxFuture<'_, io::Result<(BoxIo, SocketAddr)>> {
        Box::pin(std::future::poll_fn(move |cx| {
            let mut state = self.network.lock();
            let Some(port) = state.ports.get_mut(&(self.host, self.port)) else {
                return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
            };
            let Some(connection) = port.waiting.pop_front() else {
                let before = port.waker.replace(cx.waker().clone());
                drop(state);
                drop(before);
                return Poll::Pending;
            };
            let dialer = state.connections.get(&connection).map_or(0, |connection| connection.host(Side::Dialer));
            drop(state);
            let from = u16::try_from(connection % 20_000).expect("it is small");
            let stream = Stream::new(self.network.clone(), connection, Side::Acceptor);
            Poll::Ready(Ok((Box::new(stream) as BoxIo, (ip(dialer), EPHEMERAL_PORT + from).into())))
        }))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((ip(self.host), self.port).into())
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        let waiting = self.network.with(|state| state.ports.remove(&(self.host, self.port)));
        // Nobody will accept these connections: they are closed.
        for connection in waiting.map(|port| port.waiting).unwrap_or_default() {
            drop(Stream::new(self.network.clone(), connection, Side::Acceptor));
        }
    }
}

#[cfg(test)]
mod tests;
