//! Cached certificates end with a notice, with the stream of notices, and with a refused signature.

use std::sync::Arc;

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_runtime::{Clock, Env};
use cinnabar_rustls::limits::{NAMES, NAMES_BYTES};
use cinnabar_rustls::resolver::Resolver;
use tokio::time::Instant;

use crate::edge::Kind;
use crate::world::{TIMEOUT, TLS12, TLS13, World, echo, eventually};

/// A clock with which no answer becomes too old.
struct Stopped(Instant);

impl Clock for Stopped {
    fn now(&self) -> Instant {
        self.0
    }

    fn unix_ms(&self) -> u64 {
        0
    }
}

#[tokio::test]
async fn an_answer_is_cached_until_a_notice_or_the_end_of_their_stream() {
    const NAME: &str = "a.shop.example";
    let (mut world, now) = (World::new(), Instant::now());
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["*.shop.example"]));
    world.edge.serve("*.shop.example", &[&held]);
    let env = Env { clock: Arc::new(Stopped(now)), ..Env::system() };
    let resolver = Resolver::new(NAMES, NAMES_BYTES, EdgeClient::new(&world.socket), env, Arc::new(()));
    let fill = async || resolver.request(NAME, now + TIMEOUT).await.is_ok() && resolver.cached(NAME).is_some();
    assert!(!fill().await, "nothing is cached without the stream");
    tokio::spawn(resolver.clone().watch());
    for notice in [NAME, "*.shop.example", &held.record.id, ""] {
        eventually("cached", &fill).await;
        world.edge.notify(notice);
        eventually(notice, async || resolver.cached(NAME).is_none()).await;
    }
    eventually("cached", &fill).await;
    world.kill_edge();
    eventually("the end of the stream", async || resolver.cached(NAME).is_none()).await;
}

#[tokio::test]
async fn a_handshake_that_is_faster_than_the_notice_gets_the_new_certificate() {
    let world = World::new();
    let terminator = world.terminate(&echo().await).await;
    for id in 0..10 {
        let held = Arc::new(world.ca.issue(id, 1, Kind::P256, &["a.example"]));
        world.edge.serve_without_notice("a.example", &[&held]);
        let client = world.client(if id % 2 == 0 { TLS12 } else { TLS13 });
        let stream = terminator.connect(&client, "a.example").await.unwrap();
        assert_eq!(*stream.get_ref().1.peer_certificates().unwrap()[0], held.record.chain[0]);
    }
}
