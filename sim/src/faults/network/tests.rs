//! Streams keep their bytes and their order, whatever faults the link has.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const MS: u64 = 1_000;

/// A network of two hosts, and a connection from the first to the second.
async fn connected() -> (Network, BoxIo, BoxIo) {
    let latency = (Duration::from_millis(1), Duration::from_millis(9));
    let network = Network::new(2, latency, Random::from_seed(7));
    let listener = Interface::new(network.clone(), 1).listen("10.0.0.2:80".parse().unwrap()).unwrap();
    let dialer = Interface::new(network.clone(), 0);
    let dialed = tokio::spawn(async move { dialer.dial("10.0.0.2:80").await });
    for ms in 0..30 {
        tokio::task::yield_now().await;
        network.advance(ms * MS);
    }
    let (accepted, _) = listener.accept().await.unwrap();
    (network, dialed.await.unwrap().unwrap(), accepted)
}

#[tokio::test(start_paused = true)]
async fn bytes_arrive_in_order_over_a_link_that_loses_half() {
    let (network, mut dialed, mut accepted) = connected().await;
    network.change(0, 1, |link| link.lost_per_mille = 500);
    let sent: Vec<u8> = (0..200).collect();
    for byte in &sent {
        dialed.write_all(&[*byte]).await.unwrap();
    }
    drop(dialed);
    network.advance(3_600_000 * MS);
    let mut read = Vec::new();
    accepted.read_to_end(&mut read).await.unwrap();
    assert_eq!(read, sent);
}

#[tokio::test(start_paused = true)]
async fn a_cut_link_delivers_after_it_healed_and_not_before() {
    let (network, mut dialed, mut accepted) = connected().await;
    network.change(0, 1, |link| link.cuts = 1);
    dialed.write_all(b"x").await.unwrap();
    network.advance(5_000 * MS);
    let mut byte = [0];
    let early = tokio::time::timeout(Duration::from_millis(1), accepted.read_exact(&mut byte)).await;
    assert!(early.is_err(), "{early:?}");
    network.change(0, 1, |link| link.cuts = 0);
    network.advance(10_000 * MS);
    accepted.read_exact(&mut byte).await.unwrap();
    assert_eq!(&byte, b"x");
}

#[tokio::test(start_paused = true)]
async fn a_host_that_lost_its_power_resets_its_old_connections() {
    let (network, mut dialed, accepted) = connected().await;
    network.set_dark(1, true);
    drop(accepted);
    dialed.write_all(b"x").await.unwrap();
    network.advance(1_000 * MS);
    let mut byte = [0];
    let silent = tokio::time::timeout(Duration::from_millis(1), dialed.read(&mut byte)).await;
    assert!(silent.is_err(), "nobody is there to answer: {silent:?}");
    network.set_dark(1, false);
    network.advance(10_000 * MS);
    assert_eq!(dialed.read(&mut byte).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[test]
fn a_sender_waits_twice_as_long_each_time() {
    assert_eq!(next_try(0, 0), 200 * MS);
    assert_eq!(next_try(0, 201 * MS), 600 * MS);
    assert_eq!(next_try(1_000 * MS, 4_000 * MS), 4_000 * MS);
}
