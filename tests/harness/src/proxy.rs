//! A network of proxies: one in front of each node, which advertises the proxy's address. Every connection between
//! processes can be cut, slowed or narrowed while it is open, separately for each pair and direction.
//!
//! Flow: [`Mesh::join`] places a proxy; an accepted connection is traced to the process that opened it
//! ([`super::socket_owner`]); [`carry`] moves bytes both ways under the rules for that pair, which may change at any
//! time.
//!
//! Invariants: bytes arrive complete and in order or not at all. A stream that lost bytes is reset as soon as its link
//! is restored, because TCP never continues after a gap. Queues, chunks and connections have limits; a full queue stops
//! the sender.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::ports::free_address;
use super::random::Random;
use super::socket_owner::Owners;

/// Maximum number of bytes that are moved at once.
const CHUNK_BYTES_MAX: usize = 16 << 10;
/// Maximum number of chunks under way in one direction of one connection: 8 MiB of delayed bytes.
const QUEUE_CHUNKS_MAX: usize = 512;
/// Maximum number of connections through one proxy.
const CONNECTIONS_MAX: usize = 512;
/// Maximum time for a proxy to reach its node, which is on this machine.
const DIAL_MAX: Duration = Duration::from_secs(2);

/// Rule for the bytes in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// They arrive in order, after `delay` and up to `jitter`, at most `bytes_per_second` (0: no limit).
    Pass { delay: Duration, jitter: Duration, bytes_per_second: u64 },
    /// They wait until the link is restored, as if TCP's retransmission bridged a short interruption.
    Hold,
    /// They are lost.
    Drop,
}

/// Rule for a link from a calling process to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// Connections stay open; `there` is the direction from the calling process to the node, `back` the other one.
    Open { there: Flow, back: Flow },
    /// Connections are reset, including new ones.
    Reset,
}

impl Flow {
    /// Without delay and without a limit.
    pub const PASS: Self = Self::delayed(Duration::ZERO, Duration::ZERO);

    /// With a delay.
    pub const fn delayed(delay: Duration, jitter: Duration) -> Self {
        Self::Pass { delay, jitter, bytes_per_second: 0 }
    }

    /// With a limited rate.
    pub const fn limited(bytes_per_second: u64) -> Self {
        Self::Pass { delay: Duration::ZERO, jitter: Duration::ZERO, bytes_per_second }
    }
}

impl Link {
    /// Without faults.
    pub const PASS: Self = Self::both(Flow::PASS);
    /// New connections are accepted, but no data arrives on them or on the old ones.
    pub const BLACKHOLE: Self = Self::both(Flow::Drop);

    /// The same in both directions.
    pub const fn both(flow: Flow) -> Self {
        Self::Open { there: flow, back: flow }
    }

    fn flow(self, way: Direction) -> Flow {
        match (self, way) {
            (Self::Open { there, .. }, Direction::There) => there,
            (Self::Open { back, .. }, Direction::Back) => back,
            (Self::Reset, _) => Flow::Drop,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    There,
    Back,
}

/// The links to one node by calling process; `others` is for all other callers.
#[derive(Debug, Clone)]
struct Rules {
    named: BTreeMap<String, Link>,
    others: Link,
}

/// The rules for one connection.
#[derive(Debug, Clone)]
struct View {
    rules: watch::Receiver<Rules>,
    dialed_by: Option<String>,
}

impl View {
    fn link(&self) -> Link {
        let rules = self.rules.borrow();
        let named = self.dialed_by.as_ref().and_then(|name| rules.named.get(name));
        named.copied().unwrap_or(rules.others)
    }

    /// Waits until this link fits. If the mesh was dropped, the connection ends too, and this does not return.
    async fn until(&mut self, fits: impl Fn(Link) -> bool) -> Link {
        loop {
            self.rules.mark_unchanged();
            let link = self.link();
            if fits(link) {
                return link;
            }
            if self.rules.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

struct Endpoint {
    address: SocketAddr,
    rules: watch::Sender<Rules>,
}

/// The proxies of a test, by the names of their nodes.
pub struct Mesh {
    runtime: Option<Runtime>,
    endpoints: BTreeMap<String, Endpoint>,
    owners: Owners,
    seed: u64,
}

impl Mesh {
    /// A mesh without proxies. Jitter depends on the seed; `owners` identifies the calling processes.
    pub fn new(owners: Owners, seed: u64) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().thread_name("mesh").build();
        Self { runtime: Some(runtime.expect("a runtime starts")), endpoints: BTreeMap::new(), owners, seed }
    }

    /// Places a proxy in front of a node that listens, or will listen, at `target`; returns the address to advertise.
    ///
    /// # Panics
    /// If the name is taken.
    pub fn join(&mut self, name: &str, target: SocketAddr) -> SocketAddr {
        let runtime = self.runtime.as_ref().expect("it is taken out when this is dropped only");
        let address = free_address();
        // Bound with a blocking call, so that a test may call this inside its own runtime.
        let listener = std::net::TcpListener::bind(address).expect("a free address can be bound");
        listener.set_nonblocking(true).expect("a listener can be made not to block");
        let entered = runtime.enter();
        let listener = TcpListener::from_std(listener).expect("the runtime takes it");
        drop(entered);
        let (rules, seen) = watch::channel(Rules { named: BTreeMap::new(), others: Link::PASS });
        let before = self.endpoints.insert(name.to_owned(), Endpoint { address, rules });
        assert!(before.is_none(), "two nodes named {name}");
        runtime.spawn(accept(listener, target, seen, self.owners.clone(), self.seed));
        address
    }

    /// The address of a node's proxy.
    pub fn address(&self, name: &str) -> SocketAddr {
        self.endpoint(name).address
    }

    /// Sets the rule for the link from one process to a node. The test's own process is called `test`.
    pub fn set(&self, from: &str, to: &str, link: Link) {
        self.endpoint(to).rules.send_modify(|rules| {
            rules.named.insert(from.to_owned(), link);
        });
    }

    /// Sets the rule for every link to a node.
    pub fn set_all(&self, to: &str, link: Link) {
        self.endpoint(to).rules.send_modify(|rules| *rules = Rules { named: BTreeMap::new(), others: link });
    }

    /// Sets the rule for the data from one node to another, on the connections of both, and leaves the other direction
    /// as it is.
    pub fn set_one_way(&self, from: &str, to: &str, flow: Flow) {
        let current = |dialer: &str, node: &str| {
            let rules = self.endpoint(node).rules.borrow();
            match rules.named.get(dialer).copied().unwrap_or(rules.others) {
                Link::Open { there, back } => (there, back),
                Link::Reset => (Flow::Drop, Flow::Drop),
            }
        };
        self.set(from, to, Link::Open { there: flow, back: current(from, to).1 });
        if self.endpoints.contains_key(from) {
            self.set(to, from, Link::Open { there: current(to, from).0, back: flow });
        }
    }

    /// Sets the rule for both directions between two nodes.
    pub fn set_between(&self, one: &str, other: &str, link: Link) {
        self.set(one, other, link);
        self.set(other, one, link);
    }

    /// Restores every link.
    pub fn heal(&self) {
        self.endpoints.keys().for_each(|name| self.set_all(name, Link::PASS));
    }

    fn endpoint(&self, name: &str) -> &Endpoint {
        self.endpoints.get(name).unwrap_or_else(|| panic!("no node named {name}"))
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        // If it is dropped inside a test's own runtime, a runtime must not wait for its tasks.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

async fn accept(listener: TcpListener, target: SocketAddr, rules: watch::Receiver<Rules>, owners: Owners, seed: u64) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let to = listener.local_addr().expect("it is bound");
    let mut random = Random::from_seed(seed ^ u64::from(to.port()));
    loop {
        let Ok((stream, from)) = listener.accept().await else { continue };
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            reset(&stream);
            continue;
        };
        let (owners, rules, random) = (owners.clone(), rules.clone(), Random::from_seed(random.bits()));
        tokio::spawn(async move {
            let asked = tokio::task::spawn_blocking(move || owners.who_dialed(from, to)).await;
            let view = View { rules, dialed_by: asked.ok().flatten() };
            connection(stream, target, view, random).await;
            drop(place);
        });
    }
}

/// Closes a connection with a reset instead of a normal end.
fn reset(stream: &TcpStream) {
    // It fails only for a closed connection.
    let _ = stream.set_zero_linger();
}

async fn connection(mut caller: TcpStream, target: SocketAddr, mut view: View, random: Random) {
    // If the way to the node is blocked, the node does not notice the caller. The caller's data meanwhile waits or is
    // lost.
    let first = view.until(|link| link.flow(Direction::There) != Flow::Hold).await;
    if first.flow(Direction::There) == Flow::Drop {
        tokio::select! {
            _ = view.until(|link| link.flow(Direction::There) != Flow::Drop || link == Link::Reset) => {}
            _ = swallow(&mut caller) => {}
        }
        return reset(&caller);
    }
    let Ok(Ok(mut node)) = timeout(DIAL_MAX, TcpStream::connect(target)).await else { return reset(&caller) };
    // No waiting for more data: the only delays are the configured ones.
    let _ = (caller.set_nodelay(true), node.set_nodelay(true));
    let mut end = view.clone();
    let carried = tokio::select! {
        _ = end.until(|link| link == Link::Reset) => Err(io::ErrorKind::ConnectionReset.into()),
        carried = carry(&mut caller, &mut node, &view, random) => carried,
    };
    if carried.is_err() {
        reset(&caller);
        reset(&node);
    }
}

async fn swallow(caller: &mut TcpStream) -> io::Result<()> {
    let mut lost = [0; CHUNK_BYTES_MAX];
    while caller.read(&mut lost).await? > 0 {}
    // The end of the stream is lost as well.
    std::future::pending().await
}

/// Moves bytes both ways until both sides have ended their streams; after an error both must be reset.
async fn carry(caller: &mut TcpStream, node: &mut TcpStream, view: &View, mut random: Random) -> io::Result<()> {
    let (from_caller, to_caller) = caller.split();
    let (from_node, to_node) = node.split();
    let other = Random::from_seed(random.bits());
    let there = direction(from_caller, to_node, view.clone(), Direction::There, random);
    let back = direction(from_node, to_caller, view.clone(), Direction::Back, other);
    tokio::try_join!(there, back).map(drop)
}

/// Bytes and the time when they are due; `None` for the end of the stream.
type Chunk = (Option<Vec<u8>>, Instant);

async fn direction(
    from: impl AsyncRead + Unpin,
    to: impl AsyncWrite + Unpin,
    view: View,
    way: Direction,
    random: Random,
) -> io::Result<()> {
    let (queue, due) = mpsc::channel(QUEUE_CHUNKS_MAX);
    tokio::try_join!(take_in(from, queue, view.clone(), way, random), hand_out(to, due, view, way)).map(drop)
}

/// Reads chunks, and sets the time when each one is due.
async fn take_in(
    mut from: impl AsyncRead + Unpin,
    queue: mpsc::Sender<Chunk>,
    mut view: View,
    way: Direction,
    mut random: Random,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    let (mut free_at, mut last_due) = (Instant::now(), Instant::now());
    loop {
        let link = view.until(|link| link.flow(way) != Flow::Hold).await;
        let flow = link.flow(way);
        let read = tokio::select! {
            read = from.read(&mut buffer) => read?,
            _ = view.until(|link| link.flow(way) != flow) => continue,
        };
        let Flow::Pass { delay, jitter, bytes_per_second } = flow else {
            return lost(&mut view, way).await;
        };
        let extra = jitter.mul_f64(random.below(1_000) as f64 / 1_000.0);
        let mut due = (Instant::now() + delay + extra).max(last_due);
        if bytes_per_second > 0 {
            free_at = free_at.max(due) + Duration::from_secs_f64(read as f64 / bytes_per_second as f64);
            due = free_at;
        }
        last_due = due;
        let closing = read == 0;
        let chunk = (!closing).then(|| buffer[..read].to_vec());
        if queue.send((chunk, due)).await.is_err() || closing {
            return Ok(());
        }
    }
}

/// Writes each chunk when it is due and the link allows it.
async fn hand_out(
    mut to: impl AsyncWrite + Unpin,
    mut due: mpsc::Receiver<Chunk>,
    mut view: View,
    way: Direction,
) -> io::Result<()> {
    while let Some((chunk, at)) = due.recv().await {
        sleep_until(at).await;
        let link = view.until(|link| link.flow(way) != Flow::Hold).await;
        if link.flow(way) == Flow::Drop {
            return lost(&mut view, way).await;
        }
        match chunk {
            Some(bytes) => to.write_all(&bytes).await?,
            None => return to.shutdown().await,
        }
    }
    Ok(())
}

/// The stream has a gap now: no data passes until the link is restored, then the connection ends.
async fn lost(view: &mut View, way: Direction) -> io::Result<()> {
    view.until(|link| link.flow(way) != Flow::Drop).await;
    Err(io::ErrorKind::ConnectionReset.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Far longer than any step here takes: reached only if data is lost.
    const SOON: Duration = Duration::from_secs(20);
    /// Time to wait for data that must not arrive.
    const SILENCE: Duration = Duration::from_millis(150);

    /// A mesh with a node `echo` that sends everything back.
    async fn echo() -> Mesh {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                tokio::spawn(async move {
                    let (mut from, mut to) = stream.split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
            }
        });
        let mut mesh = Mesh::new(Owners::new(), 1);
        mesh.join("echo", target);
        mesh
    }

    async fn dial(mesh: &Mesh) -> TcpStream {
        TcpStream::connect(mesh.address("echo")).await.unwrap()
    }

    /// Sends and waits for the echo.
    async fn says(stream: &mut TcpStream, text: &[u8]) {
        stream.write_all(text).await.unwrap();
        hears(stream, text).await;
    }

    async fn hears(stream: &mut TcpStream, text: &[u8]) {
        let mut received = vec![0; text.len()];
        timeout(SOON, stream.read_exact(&mut received)).await.expect("it comes").unwrap();
        assert_eq!(received, text);
    }

    async fn hears_nothing(stream: &mut TcpStream) {
        let received = timeout(SILENCE, stream.read_u8()).await;
        assert!(received.is_err(), "{received:?}");
    }

    /// Every caller is reset, before or after the kernel reports the connection.
    async fn resets_callers(address: SocketAddr) {
        match TcpStream::connect(address).await {
            Ok(mut stream) => is_reset(&mut stream).await,
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::ConnectionReset),
        }
    }

    async fn is_reset(stream: &mut TcpStream) {
        let end = timeout(SOON, stream.read_u8()).await.expect("the end comes");
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn a_healthy_link_carries_all_data_and_the_close() {
        let mesh = echo().await;
        let mut stream = dial(&mesh).await;
        let long: Vec<u8> = (0..3_000_000u32).map(|n| n.to_le_bytes()[1]).collect();
        let (mut from, mut to) = stream.split();
        let send = async {
            to.write_all(&long).await.unwrap();
            to.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (_, read) = timeout(SOON, async { tokio::join!(send, from.read_to_end(&mut received)) }).await.unwrap();
        assert!(read.is_ok() && received == long, "{read:?}, {} bytes", received.len());
    }

    #[tokio::test]
    async fn a_black_hole_answers_nobody_and_its_streams_do_not_come_back() {
        let mesh = echo().await;
        let mut old = dial(&mesh).await;
        says(&mut old, b"before").await;
        mesh.set_all("echo", Link::BLACKHOLE);
        let mut new = dial(&mesh).await;
        new.write_all(b"lost").await.unwrap();
        old.write_all(b"lost").await.unwrap();
        hears_nothing(&mut new).await;
        hears_nothing(&mut old).await;
        mesh.heal();
        is_reset(&mut new).await;
        is_reset(&mut old).await;
        says(&mut dial(&mesh).await, b"after").await;
    }

    #[tokio::test]
    async fn a_held_link_delivers_when_it_is_mended() {
        let mesh = echo().await;
        let mut old = dial(&mesh).await;
        says(&mut old, b"before").await;
        mesh.set_all("echo", Link::both(Flow::Hold));
        let mut new = dial(&mesh).await;
        new.write_all(b"kept").await.unwrap();
        old.write_all(b"kept").await.unwrap();
        hears_nothing(&mut new).await;
        hears_nothing(&mut old).await;
        mesh.heal();
        hears(&mut new, b"kept").await;
        hears(&mut old, b"kept").await;
    }

    #[tokio::test]
    async fn a_node_behind_a_cut_hears_of_no_caller() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut mesh = Mesh::new(Owners::new(), 1);
        let address = mesh.join("node", listener.local_addr().unwrap());
        for flow in [Flow::Drop, Flow::Hold] {
            mesh.set_all("node", Link::both(flow));
            let mut caller = TcpStream::connect(address).await.unwrap();
            caller.write_all(b"hello").await.unwrap();
            assert!(timeout(SILENCE, listener.accept()).await.is_err(), "{flow:?}");
            mesh.heal();
            if flow == Flow::Hold {
                let (mut node, _) = timeout(SOON, listener.accept()).await.expect("it dials now").unwrap();
                hears(&mut node, b"hello").await;
            }
        }
    }

    #[tokio::test]
    async fn data_in_flight_is_lost_when_a_link_is_cut() {
        let mesh = echo().await;
        let mut stream = dial(&mesh).await;
        let late = Flow::delayed(SILENCE * 4, Duration::ZERO);
        mesh.set_all("echo", Link::Open { there: late, back: Flow::PASS });
        stream.write_all(b"under way").await.unwrap();
        // The proxy has read it by now, but it is not due yet.
        tokio::time::sleep(SILENCE).await;
        mesh.set_all("echo", Link::Open { there: Flow::Drop, back: Flow::PASS });
        let received = timeout(SILENCE * 6, stream.read_u8()).await;
        assert!(received.is_err(), "{received:?}");
        mesh.heal();
        is_reset(&mut stream).await;
    }

    #[tokio::test]
    async fn a_reset_link_ends_old_streams_and_new_ones() {
        let mesh = echo().await;
        let mut old = dial(&mesh).await;
        says(&mut old, b"before").await;
        mesh.set_all("echo", Link::Reset);
        is_reset(&mut old).await;
        resets_callers(mesh.address("echo")).await;
        mesh.heal();
        says(&mut dial(&mesh).await, b"after").await;
    }

    #[tokio::test]
    async fn cutting_one_direction_leaves_the_other_open() {
        let mut mesh = echo().await;
        // A node that sends first and counts the bytes that it receives.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        mesh.join("greeter", listener.local_addr().unwrap());
        let dial = TcpStream::connect(mesh.address("greeter"));
        let (caller, node) = tokio::join!(dial, listener.accept());
        let (mut caller, (mut node, _)) = (caller.unwrap(), node.unwrap());
        mesh.set_one_way("test", "greeter", Flow::Drop);
        caller.write_all(b"lost").await.unwrap();
        node.write_all(b"hello").await.unwrap();
        hears(&mut caller, b"hello").await;
        hears_nothing(&mut node).await;
        mesh.set("test", "greeter", Link::PASS);
        is_reset(&mut node).await;
        is_reset(&mut caller).await;
    }

    #[tokio::test]
    async fn rules_apply_only_to_the_named_nodes() {
        let mesh = echo().await;
        let mut stream = dial(&mesh).await;
        mesh.set("another", "echo", Link::BLACKHOLE);
        says(&mut stream, b"not me").await;
        mesh.set("test", "echo", Link::BLACKHOLE);
        stream.write_all(b"me").await.unwrap();
        hears_nothing(&mut stream).await;
    }

    #[tokio::test]
    async fn one_way_is_cut_on_the_connections_of_both() {
        let mut mesh = Mesh::new(Owners::new(), 1);
        for name in ["a", "b"] {
            mesh.join(name, free_address());
        }
        let link = |from: &str, to: &str| {
            let view = View { rules: mesh.endpoint(to).rules.subscribe(), dialed_by: Some(from.to_owned()) };
            view.link()
        };
        mesh.set_one_way("a", "b", Flow::Drop);
        assert_eq!(link("a", "b"), Link::Open { there: Flow::Drop, back: Flow::PASS });
        assert_eq!(link("b", "a"), Link::Open { there: Flow::PASS, back: Flow::Drop });
        mesh.set_one_way("b", "a", Flow::Hold);
        assert_eq!(link("a", "b"), Link::Open { there: Flow::Drop, back: Flow::Hold });
        assert_eq!(link("b", "a"), Link::Open { there: Flow::Hold, back: Flow::Drop });
        mesh.set_between("a", "b", Link::Reset);
        assert_eq!((link("a", "b"), link("b", "a")), (Link::Reset, Link::Reset));
        assert_eq!(link("test", "b"), Link::PASS);
        mesh.heal();
        assert_eq!((link("a", "b"), link("b", "a")), (Link::PASS, Link::PASS));
    }

    #[tokio::test]
    async fn a_delay_is_kept_at_least_and_order_survives_jitter() {
        let mesh = echo().await;
        let mut stream = dial(&mesh).await;
        let late = Flow::delayed(Duration::from_millis(60), Duration::from_millis(20));
        mesh.set_all("echo", Link::both(late));
        let began = Instant::now();
        let text: Vec<u8> = (0..100).collect();
        for byte in &text {
            stream.write_all(&[*byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        hears(&mut stream, &text).await;
        assert!(began.elapsed() >= Duration::from_millis(120), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn a_narrow_link_lets_no_more_through_than_it_should() {
        let mesh = echo().await;
        let mut stream = dial(&mesh).await;
        mesh.set_all("echo", Link::Open { there: Flow::limited(1_000_000), back: Flow::PASS });
        let began = Instant::now();
        says(&mut stream, &[7; 100_000]).await;
        assert!(began.elapsed() >= Duration::from_millis(100), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn a_node_that_does_not_listen_resets_its_callers() {
        let mut mesh = Mesh::new(Owners::new(), 1);
        let address = mesh.join("down", free_address());
        resets_callers(address).await;
    }
}
