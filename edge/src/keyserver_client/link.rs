//! The connections to one key server: one for each of its addresses.
//!
//! Flow: [`Link::run`] connects, pings, and connects again after a pause, until no request has come for a while.
//! [`Link::sign`] asks the address with the shortest ping. It also asks the next one when that fails or is slow.
//! Invariant: a request waits only for a first attempt to connect. While all addresses are known to be down, it is
//! refused at once.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority_api::ZoneId;
use cinnabar_authority_api::records::KeyServer;
use cinnabar_keyless::{Client, ClientError, Operation, Ski};
use cinnabar_runtime::{Backoff, Permit};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsConnector;

use super::addresses::Sockets;
use crate::limits::{
    KEY_SERVER_OPEN_PER_ZONE_MAX, LINK_AVOID, LINK_CONNECT_TIMEOUT, LINK_IDLE, LINK_NEXT_AFTER, LINK_NEXT_ROUND_TRIPS,
    LINK_PAUSE_FIRST, LINK_PAUSE_MAX, LINK_PING_INTERVAL, LINK_PING_TIMEOUT, LINK_REASON_CHARS_MAX,
};
use crate::metrics;

/// The state of the connection to one address.
#[derive(Debug, Clone)]
enum State {
    Connecting,
    /// It answers pings, the last one in this time.
    Up(Client, Duration),
    /// It failed, for this reason.
    Down(String),
}

/// The connections to one key server.
pub(super) struct Link {
    zone: ZoneId,
    addresses: Vec<String>,
    states: watch::Sender<Vec<State>>,
    /// For each address, the time until which it is asked last: it answers pings, but failed a request.
    avoided: Mutex<Vec<Option<Instant>>>,
    used: Mutex<Instant>,
    permit: Permit<ZoneId>,
    sockets: Arc<Sockets>,
}

impl Link {
    pub(super) fn new(record: &KeyServer, permit: Permit<ZoneId>, sockets: Arc<Sockets>) -> Self {
        let count = record.addresses.len();
        Self {
            zone: record.zone.clone(),
            addresses: record.addresses.clone(),
            states: watch::Sender::new(vec![State::Connecting; count]),
            avoided: Mutex::new(vec![None; count]),
            used: Mutex::new(sockets.env.clock.now()),
            permit,
            sockets,
        }
    }

    fn now(&self) -> Instant {
        self.sockets.env.clock.now()
    }

    // === Requests ===

    /// The first valid signature, with the address that sent it; or the reason of each address.
    pub(super) async fn sign(
        &self,
        ski: Ski,
        operation: &Operation,
        is_valid: impl Fn(&[u8]) -> bool,
        deadline: Instant,
    ) -> Result<(Bytes, String), String> {
        *self.used.lock() = self.now();
        self.permit.renew();
        let mut states = self.states.subscribe();
        // An address has a reason as soon as it is asked.
        let mut reasons: Vec<Option<String>> = vec![None; self.addresses.len()];
        let (mut open, mut next_at, mut last) = (FuturesUnordered::new(), self.now(), None);
        loop {
            let (best, is_connecting) = self.best(&states.borrow_and_update(), &reasons);
            let has_next = best.is_some();
            if let Some((n, client, round_trip)) = best.filter(|_| open.is_empty() || self.now() >= next_at) {
                if let Some(slow_or_failed) = last.replace(n) {
                    self.avoid(slow_or_failed);
                }
                reasons[n] = Some("no answer in time".to_owned());
                next_at = self.now() + LINK_NEXT_AFTER.max(round_trip * LINK_NEXT_ROUND_TRIPS);
                open.push(async move { (n, client.sign(ski.into(), operation).await) });
                continue;
            }
            if open.is_empty() && !is_connecting {
                return Err(self.describe(reasons));
            }
            tokio::select! {
                biased;
                Some((n, answer)) = open.next() => match self.evaluate(n, answer, &is_valid) {
                    Ok(signature) => return Ok((signature, self.addresses[n].clone())),
                    Err(reason) => reasons[n] = Some(reason),
                },
                () = sleep_until(deadline) => {
                    metrics::key_server_requests("unanswered").increment(open.len() as u64);
                    return Err(self.describe(reasons));
                }
                () = sleep_until(next_at), if has_next => {}
                _ = states.changed() => {}
            }
        }
    }

    /// Of the addresses that were not asked yet: the best one that is up, and whether one is still connecting.
    fn best(&self, states: &[State], reasons: &[Option<String>]) -> (Option<(usize, Client, Duration)>, bool) {
        let (now, avoided) = (self.now(), self.avoided.lock());
        let mut left = states.iter().enumerate().filter(|(n, _)| reasons[*n].is_none());
        let up = left.clone().filter_map(|(n, state)| match state {
            State::Up(client, round_trip) => Some((n, client.clone(), *round_trip)),
            _ => None,
        });
        let best = up.min_by_key(|(n, _, round_trip)| (avoided[*n] > Some(now), *round_trip));
        (best, left.any(|(_, state)| matches!(state, State::Connecting)))
    }

    fn evaluate(
        &self,
        n: usize,
        answer: Result<Bytes, ClientError>,
        is_valid: impl Fn(&[u8]) -> bool,
    ) -> Result<Bytes, String> {
        let (result, answer) = match answer {
            Ok(signature) if is_valid(&signature) => ("signed", Ok(signature)),
            Ok(_) => ("invalid", Err("its signature does not match the certificate".to_owned())),
            Err(ClientError::Refused(code)) => ("refused", Err(code.to_string())),
            Err(error) => ("unanswered", Err(error.to_string())),
        };
        metrics::key_server_requests(result).increment(1);
        answer.inspect_err(|_| self.avoid(n))
    }

    fn avoid(&self, n: usize) {
        self.avoided.lock()[n] = Some(self.now() + LINK_AVOID);
    }

    fn describe(&self, reasons: Vec<Option<String>>) -> String {
        let states = self.states.borrow();
        let lines = self.addresses.iter().zip(reasons).zip(states.iter()).map(|((address, reason), state)| {
            let reason = reason.unwrap_or_else(|| match state {
                State::Connecting => "not connected yet".to_owned(),
                State::Up(..) => "no time was left to ask it".to_owned(),
                State::Down(reason) => reason.clone(),
            });
            format!("{address}: {reason}")
        });
        lines.collect::<Vec<_>>().join("; ")
    }

    // === Connections ===

    /// Keeps the connections until the link is idle, or until a newer one takes its permit.
    pub(super) async fn run(&self, tls: impl Future<Output = Result<ClientConfig, String>>) {
        let connect = async {
            match tls.await {
                Ok(config) => {
                    let tls = TlsConnector::from(Arc::new(config));
                    futures::future::join_all((0..self.addresses.len()).map(|n| self.keep(n, &tls))).await;
                }
                Err(reason) => {
                    self.states.send_modify(|states| states.fill(State::Down(reason)));
                    // The next link tries again; requests until then cost nothing.
                    sleep(LINK_PAUSE_FIRST).await;
                }
            }
        };
        let idle = async {
            loop {
                let until = *self.used.lock() + LINK_IDLE;
                if self.now() >= until {
                    return;
                }
                sleep_until(until).await;
            }
        };
        tokio::select! {
            biased;
            () = self.permit.revoked() => {}
            () = idle => {}
            () = connect => {}
        }
        self.states.send_modify(|states| states.fill(State::Down("its connection was closed here".to_owned())));
    }

    async fn keep(&self, n: usize, tls: &TlsConnector) {
        let mut pauses = Backoff::new(LINK_PAUSE_FIRST, LINK_PAUSE_MAX, self.sockets.env.rng.clone());
        loop {
            let start = self.now();
            let Err(reason) = self.connect(n, tls).await;
            let was = self.states.borrow()[n].clone();
            if matches!(was, State::Up(..)) && self.now() >= start + LINK_PING_INTERVAL {
                // Servers close connections for ordinary reasons: requests wait for one more attempt.
                pauses.reset();
                self.set(n, State::Connecting);
                continue;
            }
            // TLS errors quote the names in the server's certificate.
            let reason: String = reason.chars().filter(|c| !c.is_control()).take(LINK_REASON_CHARS_MAX).collect();
            if !matches!(was, State::Down(_)) {
                tracing::info!(zone = %self.zone, address = self.addresses[n], reason, "a key server is down");
            }
            self.set(n, State::Down(reason));
            sleep(pauses.next_delay()).await;
        }
    }

    fn set(&self, n: usize, state: State) {
        self.states.send_modify(|states| states[n] = state);
    }

    /// Connects to an address and pings it. Returns the reason why this ended.
    async fn connect(&self, n: usize, tls: &TlsConnector) -> Result<Infallible, String> {
        let (host, port) = KeyServer::split(&self.addresses[n]).ok_or("not host:port")?;
        let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
        let connecting = async {
            let socket = self.sockets.open(&self.zone, host, port).await?;
            tls.connect(name, socket).await.map_err(|error| format!("TLS: {error}"))
        };
        let stream = timeout(LINK_CONNECT_TIMEOUT, connecting).await.map_err(|_| "no connection in time")??;
        let _counted = metrics::key_server_connection();
        // One more than a zone may have open: the ping.
        let (client, connection) = Client::new(stream, KEY_SERVER_OPEN_PER_ZONE_MAX + 1);
        let pings = async {
            loop {
                let start = self.now();
                // In TLS 1.3, only the first answer shows that the server has accepted our certificate.
                match timeout(LINK_PING_TIMEOUT, client.ping()).await {
                    Ok(Ok(())) => self.set(n, State::Up(client.clone(), self.now().saturating_duration_since(start))),
                    Ok(Err(error)) => return format!("ping: {error}"),
                    Err(_) => return "no answer to a ping".to_owned(),
                }
                sleep(LINK_PING_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            ended = connection => Err(ended.to_string()),
            reason = pings => Err(reason),
        }
    }
}
