//! Silent, greedy and unknown peers: honest peers still get their connections.

use super::*;
use crate::members::MemberLimits;

/// Far more than a handshake takes here, however busy the machine is, and what is silent is cut after it.
const LONG: Duration = Duration::from_secs(120);

fn limits(handshakes_max: usize) -> AcceptorLimits {
    AcceptorLimits {
        handshake_timeout: LONG,
        handshakes_max,
        handshakes_per_source_max: handshakes_max,
        ..Default::default()
    }
}

#[tokio::test]
async fn silent_connections_keep_nobody_out() {
    let pki = Pki::new();
    let server = Server::start(&pki.tls("spiffe://prod/voter/v1"), limits(8));
    let mut silent = Vec::new();
    for _ in 0..40 {
        silent.push(TcpStream::connect(&server.address).await.unwrap());
    }
    let mut honest = server.connect(&pki.tls("spiffe://prod/edge/e1"), VOTERS, None).await.unwrap();
    assert!(echoes(&mut honest).await);
    server.until_counted("evicted", 33).await;
    assert_eq!(timeout(TIMEOUT, silent[0].read(&mut [0])).await.unwrap().unwrap(), 0, "the oldest is cut");
    assert_eq!(server.count("timeout"), 0);
}

#[tokio::test]
async fn a_peer_that_stops_in_the_middle_of_a_handshake_holds_no_turn() {
    let pki = Pki::new();
    let tls = pki.tls("spiffe://prod/voter/v1");
    let server = Server::start(&tls, limits(64));
    let mut stuck = Vec::new();
    for _ in 0..40 {
        // A whole ClientHello; the server's answer is never read, and nothing follows.
        let config = Arc::new(attacker(&tls, None));
        let mut client = ClientConnection::new(config, ServerName::try_from("any.invalid").unwrap()).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        let mut socket = TcpStream::connect(&server.address).await.unwrap();
        socket.write_all(&hello).await.unwrap();
        stuck.push(socket);
    }
    let mut honest = server.connect(&pki.tls("spiffe://prod/edge/e1"), VOTERS, None).await.unwrap();
    assert!(echoes(&mut honest).await);
}

/// All members reconnect at once, after a restart: none is cut because this process is slow.
#[tokio::test]
async fn a_handshake_waiting_for_our_cpu_is_not_evicted() {
    let pki = Pki::new();
    let tls = pki.tls("spiffe://prod/voter/v1");
    let connections = MemberLimits { others_max: 1024, core_max: 1, per_caller_max: 1024 };
    let server = Server::start(&tls, AcceptorLimits { connections, ..limits(256) });
    let edge = certified(&pki.issue("spiffe://prod/edge/e1", Validity::days(1, now())));
    let connector = TlsConnector::from(Arc::new(attacker(&tls, Some(edge))));

    let turns = u32::try_from(acceptor::turns_max()).unwrap();
    let turns = acceptor::TURNS.acquire_many(turns).await.unwrap();
    let mut sockets = Vec::new();
    for _ in 0..300 {
        sockets.push(TcpStream::connect(&server.address).await.unwrap());
    }
    let mut clients = tokio::task::JoinSet::new();
    for socket in sockets {
        let connector = connector.clone();
        clients.spawn(async move {
            let mut stream = connector.connect(ServerName::try_from("any.invalid").unwrap(), socket).await.ok()?;
            stream.write_all(PREFACE).await.ok()?;
            echoes(&mut stream).await.then_some(())
        });
    }
    drop(turns);
    let served = clients.join_all().await;
    assert_eq!((served.iter().flatten().count(), server.count("evicted")), (300, 0));
}

#[tokio::test]
async fn a_client_that_is_silent_after_the_handshake_is_disconnected() {
    let pki = Pki::new();
    let tls = pki.tls("spiffe://prod/voter/v1");
    let limits = |handshake_timeout| AcceptorLimits { handshake_timeout, ..AcceptorLimits::default() };
    let server = Server::start(&tls, limits(Duration::from_secs(5)));
    let edge = pki.tls("spiffe://prod/edge/e1");
    let mut silent = server.connect_silently(&edge, VOTERS, None).await.unwrap();
    let _ = timeout(TIMEOUT, silent.read(&mut [0])).await.expect("it is still open");
    server.until_counted("timeout", 1).await;
    assert_eq!(server.count("accepted"), 0);
    let server = Server::start(&tls, limits(LONG));
    let mut other = server.connect_silently(&edge, VOTERS, None).await.unwrap();
    other.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    server.until_counted("protocol", 1).await;
    assert_eq!(server.count("accepted"), 0);
    assert_eq!(AcceptorLimits::default().handshake_timeout, HANDSHAKE_TIMEOUT);
}

#[tokio::test]
async fn one_identity_has_its_share_and_edges_leave_the_core_its_slots() {
    let pki = Pki::new();
    let connections = MemberLimits { others_max: 3, core_max: 2, per_caller_max: 2 };
    let server = Server::start(&pki.tls("spiffe://prod/voter/v1"), AcceptorLimits { connections, ..limits(64) });
    let mut open = Vec::new();
    let mut full = 0;
    for (name, admitted) in
        [("edge/e1", true), ("edge/e1", true), ("edge/e1", false), ("edge/e2", true), ("edge/e3", false)]
    {
        let client = pki.tls(&format!("spiffe://prod/{name}"));
        let mut stream = server.connect(&client, VOTERS, None).await.unwrap();
        assert_eq!(echoes(&mut stream).await, admitted, "{name}");
        if admitted {
            open.push(stream);
        } else {
            full += 1;
            server.until_counted("full", full).await;
        }
    }
    for core in ["voter/v2", "authority/a1"] {
        let client = pki.tls(&format!("spiffe://prod/{core}"));
        assert!(echoes(&mut server.connect(&client, VOTERS, None).await.unwrap()).await, "{core}");
    }
    // A place that is given back is free again.
    open.clear();
    let client = pki.tls("spiffe://prod/edge/e3");
    let again = async { while !echoes(&mut server.connect(&client, VOTERS, None).await.unwrap()).await {} };
    timeout(TIMEOUT, again).await.unwrap();
}

#[tokio::test]
async fn a_scraper_is_refused_where_members_are_served() {
    let pki = Pki::new();
    let server = Server::start(&pki.tls("spiffe://prod/voter/v1"), AcceptorLimits::default());
    let scraper = pki.tls("spiffe://prod/scraper/prometheus");
    assert!(!echoes(&mut server.connect(&scraper, VOTERS, None).await.unwrap()).await);
    server.until_counted("role", 1).await;
    assert_eq!(server.count("accepted"), 0);
}
