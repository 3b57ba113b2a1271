//! Limits of time and numbers, silent connections, and invalid data.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cinnabar_terminator::limits::RENEW_INTERVAL;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::edge::Kind;
use crate::world::{TIMEOUT, TLS12, TLS13, World, echo};

async fn ends(stream: &mut TcpStream) -> Vec<u8> {
    let mut read = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut read)).await.expect("it is cut");
    read
}

#[tokio::test]
async fn silent_and_slow_clients_are_disconnected() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let more = format!("{}\n[limits]\nhandshake_time = \"400ms\"\nidle_time = \"400ms\"", echo().await);
    let terminator = world.terminate(&more).await;
    let mut silent = TcpStream::connect(terminator.address).await.unwrap();
    assert!(ends(&mut silent).await.is_empty());
    // A valid client hello that arrives byte by byte does not extend the time limit.
    let mut slow = TcpStream::connect(terminator.address).await.unwrap();
    let mut unfinished = [22, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3].into_iter().chain(std::iter::repeat(0)).take(200);
    while slow.write_all(&[unfinished.next().expect("it is cut before the hello is complete")]).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // A missing signature also ends the handshake, with an alert.
    world.edge.delay_ms.store(120_000, Ordering::SeqCst);
    let ended = terminator.connect(&world.client(TLS13), "a.example").await.unwrap_err().to_string();
    assert!(ended.contains("alert: InternalError"), "{ended}");
    world.edge.delay_ms.store(0, Ordering::SeqCst);
    terminator.until("cinnabar_terminator_handshakes_total", &["timeout"], 3.0).await;
    // An open connection without data is also closed.
    let mut idle = terminator.connect(&world.client(TLS13), "a.example").await.unwrap();
    let mut read = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, idle.read_to_end(&mut read)).await.expect("it is cut");
    assert_eq!(terminator.metric("cinnabar_terminator_connections_open", &[]).await, 0.0);
}

#[tokio::test]
async fn visitors_do_not_wait_for_silent_clients() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let bounds = "[limits]\ngreetings = 8\nhandshakes = 4\nhandshake_time = \"30s\"\nhello_time = \"30s\"";
    let more = format!("{}\n{bounds}", echo().await);
    let terminator = world.terminate(&more).await;
    let mut silent = Vec::new();
    for _ in 0..2100 {
        silent.push(TcpStream::connect(terminator.address).await.unwrap());
    }
    terminator.visit(&world.client(TLS13), "a.example").await;
    let last = silent.last_mut().unwrap();
    let open = tokio::time::timeout(Duration::from_millis(10), last.read(&mut [0])).await;
    assert!(open.is_err(), "the silent one was still within its time when the visitor was served");
}

#[tokio::test]
async fn newcomers_replace_clients_that_are_silent_after_the_handshake() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&format!("{}\n[limits]\nconnections = 2", echo().await)).await;
    let client = world.client(TLS13);
    let mut echoed = [0; 6];
    let mut busy = terminator.connect(&client, "a.example").await.unwrap();
    let mut silent = terminator.connect(&client, "a.example").await.unwrap();
    // Activity is checked once a second.
    tokio::time::sleep(RENEW_INTERVAL).await;
    busy.write_all(b"first\n").await.unwrap();
    busy.read_exact(&mut echoed).await.unwrap();
    for _ in 0..3 {
        terminator.visit(&client, "a.example").await;
    }
    tokio::time::timeout(TIMEOUT, silent.read(&mut echoed)).await.expect("it is closed").unwrap();
    busy.write_all(b"again\n").await.unwrap();
    busy.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"again\n");
    assert_eq!(terminator.metric("cinnabar_terminator_connections_evicted_total", &[]).await, 1.0);
}

#[tokio::test]
async fn silent_clients_give_descriptors_back_when_they_run_out() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let more = format!("{}\n[limits]\nhandshake_time = \"30s\"\nhello_time = \"30s\"", echo().await);
    let terminator = world.terminate(&more).await;
    terminator.visit(&world.client(TLS13), "a.example").await;
    let pid = Pid::from_raw(i32::try_from(terminator.pid()).unwrap());
    // The process itself needs about twenty.
    let most = Some(64);
    prlimit(pid, Resource::Nofile, Rlimit { current: most, maximum: most }).unwrap();
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(terminator.address).await.unwrap());
    }
    terminator.connect(&world.client(TLS13), "a.example").await.unwrap();
    let open = tokio::time::timeout(Duration::from_millis(10), silent[99].read(&mut [0])).await;
    assert!(open.is_err(), "the silent one was still within its time when the visitor was served");
}

#[tokio::test]
async fn open_connections_give_descriptors_back_when_they_run_out() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&echo().await).await;
    let client = world.client(TLS13);
    let pid = Pid::from_raw(i32::try_from(terminator.pid()).unwrap());
    // The process itself needs about twenty, and each connection needs two.
    let most = Some(64);
    prlimit(pid, Resource::Nofile, Rlimit { current: most, maximum: most }).unwrap();
    let mut idle = Vec::new();
    for _ in 0..40 {
        idle.push(terminator.connect(&client, "a.example").await.unwrap());
    }
    terminator.visit(&client, "a.example").await;
}

#[tokio::test]
async fn a_source_has_more_open_connections_than_handshakes() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&format!("{}\n[limits]\nper_source = 1", echo().await)).await;
    let client = world.client(TLS13);
    let mut first = terminator.connect(&client, "a.example").await.unwrap();
    terminator.visit(&client, "a.example").await;
    let mut echoed = [0; 6];
    first.write_all(b"still\n").await.unwrap();
    first.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"still\n");
}

#[tokio::test]
async fn a_record_that_does_not_verify_ends_its_connection() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&echo().await).await;
    let mut stream = terminator.connect(&world.client(TLS13), "a.example").await.unwrap();
    stream.get_mut().0.write_all(&[&[23, 3, 3, 0, 64][..], &[7; 64]].concat()).await.unwrap();
    ends(&mut stream.into_inner().0).await;
}

#[tokio::test]
async fn no_bytes_end_the_process() {
    let world = World::new();
    let held = Arc::new(world.ca.issue(1, 1, Kind::P256, &["a.example"]));
    world.edge.serve("a.example", &[&held]);
    let terminator = world.terminate(&echo().await).await;
    let mut seed = 7u64;
    for n in 0..200 {
        let mut bytes = Vec::new();
        for _ in 0..n * 3 {
            // xorshift: the same bytes in every run.
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            bytes.push(seed.to_le_bytes()[0]);
        }
        if n % 2 == 0 {
            bytes.splice(0..0, [22, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3]);
        }
        let mut stream = TcpStream::connect(terminator.address).await.unwrap();
        let _ = stream.write_all(&bytes).await;
    }
    terminator.visit(&world.client(TLS13), "a.example").await;
    assert_eq!(terminator.stop().await, Some(0));
}

fn threads(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_handshakes_wait_without_a_thread() {
    let world = World::new();
    for (n, (name, kind)) in [("a.example", Kind::P256), ("r.example", Kind::Rsa)].into_iter().enumerate() {
        let held = Arc::new(world.ca.issue(u8::try_from(n).unwrap(), 1, kind, &[name]));
        world.edge.serve(name, &[&held]);
    }
    let terminator = Arc::new(world.terminate(&echo().await).await);
    terminator.visit(&world.client(TLS13), "a.example").await;
    // Long enough that all of them wait at the same time; the 50 ms of a remote key are measured by a benchmark.
    world.edge.delay_ms.store(3000, Ordering::SeqCst);
    // Five seconds after its start, every process gets one more thread: it counts the open file descriptors.
    let allowed = threads(terminator.pid()) + 1;
    let mut visits = tokio::task::JoinSet::new();
    for n in 0..200 {
        let client = world.client(if n % 2 == 0 { TLS12 } else { TLS13 });
        let terminator = terminator.clone();
        visits.spawn(async move { terminator.visit(&client, if n % 4 < 2 { "a.example" } else { "r.example" }).await });
    }
    let (mut at_once, mut during) = (0, 0);
    while at_once < 200 && visits.try_join_next().is_none() {
        at_once = at_once.max(world.edge.in_flight.load(Ordering::SeqCst));
        during = during.max(threads(terminator.pid()));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(at_once, 200, "all wait for their signature at once");
    let names = || {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", terminator.pid())).unwrap();
        let name =
            |task: std::io::Result<std::fs::DirEntry>| std::fs::read_to_string(task.unwrap().path().join("comm"));
        tasks.map(|task| name(task).unwrap_or_default().trim().to_owned()).collect::<Vec<_>>()
    };
    assert!(during <= allowed, "{during} threads, {allowed} are allowed: {:?}", names());
    world.edge.delay_ms.store(50, Ordering::SeqCst);
    while let Some(visited) = visits.join_next().await {
        visited.unwrap();
    }
    assert!(threads(terminator.pid()) <= allowed, "{:?}", names());
    // This comes last, because a page of metrics is made in a thread.
    terminator.until("cinnabar_terminator_handshakes_total", &["done"], 201.0).await;
}
