//! TLS handshakes with rustls, for keys that only an edge node has.
//!
//! Flow: the server name selects a site. A first connection processes the ClientHello. It resumes a session, or asks
//! for another key share and processes the second ClientHello too, or stops at the signature. The edge node signs, and
//! a second connection repeats the steps ([`crate::replay`]). tokio-rustls does the rest of the handshake.
//!
//! Invariant: before the signature, the visitor receives at most a HelloRetryRequest, which depends on neither
//! randomness nor certificates. So a handshake can start again if its certificate was removed a moment ago. There are
//! only suites with ECDHE and AEAD: nothing is ever decrypted with a customer's key.

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::trace::{Service, Tracer};
use cinnabar_edge_api::{Input, Scheme, SignRequest};
use cinnabar_runtime::Env;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite as suite;
use rustls::server::{Acceptor, ClientHello, NoServerSessionStorage, ResolvesServerCertUsingSni};
use rustls::version::{TLS12, TLS13};
use rustls::{
    HandshakeKind, NamedGroup, ProtocolVersion, ServerConfig, ServerConnection, SupportedCipherSuite,
    SupportedProtocolVersion,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::challenge;
use crate::config::TerminatorConfig;
use crate::handshake::{Failed, HandshakeError, Session, SignedBy};
use crate::limits::{DRAWS_MAX, HELLO_READ_BYTES, OPENING_BYTES_MAX};
use crate::metrics::Metrics;
use crate::replay::{self, Tape, Wanted};
use crate::resolver::Resolver;
use crate::site::{HTTP2, Site};
use crate::tickets::{TicketKeys, Tickets};

/// The cipher suites, the preferred one first, with their names in OpenSSL.
static SUITES: [(SupportedCipherSuite, &str); 9] = [
    (suite::TLS13_AES_128_GCM_SHA256, "TLS_AES_128_GCM_SHA256"),
    (suite::TLS13_AES_256_GCM_SHA384, "TLS_AES_256_GCM_SHA384"),
    (suite::TLS13_CHACHA20_POLY1305_SHA256, "TLS_CHACHA20_POLY1305_SHA256"),
    (suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, "ECDHE-ECDSA-AES128-GCM-SHA256"),
    (suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, "ECDHE-RSA-AES128-GCM-SHA256"),
    (suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, "ECDHE-ECDSA-AES256-GCM-SHA384"),
    (suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, "ECDHE-RSA-AES256-GCM-SHA384"),
    (suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-ECDSA-CHACHA20-POLY1305"),
    (suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, "ECDHE-RSA-CHACHA20-POLY1305"),
];

/// A decrypted stream.
pub type Plain = Box<tokio_rustls::server::TlsStream<TcpStream>>;

/// A connection after a successful handshake.
pub struct Accepted {
    /// The decrypted stream.
    pub stream: Plain,
    /// Negotiated properties of the connection.
    pub session: Session,
}

/// Turns visitors' connections into plain streams.
pub struct TlsServer {
    edge: EdgeClient,
    env: Env,
    metrics: Metrics,
    resolver: Arc<Resolver>,
    ticket_keys: Arc<TicketKeys>,
    /// By whether the site needs TLS 1.3, then by [`Hello::prefers_p384`].
    configs: [[ServerConfig; 2]; 2],
    has_http2_upstream: bool,
    tracer: Tracer,
    trace_one_in: NonZeroU32,
}

/// A connection whose first flight is ready to be sent.
struct Flight {
    connection: ServerConnection,
    config: Arc<ServerConfig>,
    /// None for the answer to an ACME challenge, which is no session.
    tickets: Option<Arc<Tickets>>,
    signed: Option<SignedBy>,
}

impl TlsServer {
    /// A server that gets signatures from this edge node.
    pub fn new(
        conf: &TerminatorConfig,
        edge: EdgeClient,
        env: Env,
        metrics: Metrics,
        resolver: Arc<Resolver>,
        ticket_keys: Arc<TicketKeys>,
    ) -> Self {
        let configs =
            [&[&TLS13, &TLS12][..], &[&TLS13]].map(|versions| [false, true].map(|p384| base(conf, versions, p384)));
        let tracer = Tracer::start(conf.trace_collector, Service { name: "cinnabar-terminator", machine: None }, &env);
        let (has_http2_upstream, trace_one_in) = (conf.upstream_http2.is_some(), conf.trace_one_in);
        Self { edge, env, metrics, resolver, ticket_keys, configs, has_http2_upstream, tracer, trace_one_in }
    }

    /// Performs the handshake. `hello` contains the bytes that were already read. The caller enforces the deadline.
    ///
    /// # Errors
    /// [`Failed`]; the visitor has received an alert if this was possible without waiting.
    pub async fn accept(&self, socket: TcpStream, hello: Vec<u8>, deadline: Instant) -> Result<Accepted, Failed> {
        let span = self.tracer.root("handshake", self.trace_one_in);
        let wire = Wire { socket, received: hello, sent: 0, traceparent: span.traceparent() };
        let accepted = self.handshake(wire, deadline).await;
        let word = |accepted: &Accepted| if accepted.session.resumed { "resumed" } else { "done" };
        span.end(accepted.as_ref().map(word).map_err(|failed| failed.result));
        accepted
    }

    async fn handshake(&self, mut wire: Wire, deadline: Instant) -> Result<Accepted, Failed> {
        let flight = self.first_flight(&mut wire, deadline).await;
        let Flight { connection, config, tickets, signed } =
            flight.inspect_err(|error| error.alert().iter().for_each(|alert| wire.send_last(alert)))?;
        let is_tls13 = connection.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        if let Some(tickets) = tickets.as_ref().filter(|_| is_tls13) {
            tickets.set_tls13();
        }
        let negotiated = SUITES.iter().find(|(suite, _)| Some(*suite) == connection.negotiated_cipher_suite());
        let session = Session {
            server_name: connection.server_name().unwrap_or_default().to_owned(),
            version: if is_tls13 { "1.3" } else { "1.2" },
            alpn: connection.alpn_protocol().map(<[u8]>::to_vec),
            cipher: negotiated.map_or("", |(_, name)| name),
            resumed: connection.handshake_kind() == Some(HandshakeKind::Resumed),
            signed,
        };
        // tokio-rustls has no other way to take over a connection.
        let rest = TlsAcceptor::from(config).accept_with(wire.socket, |unused| *unused = connection);
        let mut stream = Box::new(rest.await.map_err(HandshakeError::from)?);
        if tickets.is_none() {
            let _ = stream.shutdown().await;
            return Err(HandshakeError::Challenge(session.server_name).into());
        }
        Ok(Accepted { stream, session })
    }

    async fn first_flight(&self, wire: &mut Wire, deadline: Instant) -> Result<Flight, HandshakeError> {
        let Hello { name, is_validation, prefers_p384 } = wire.hello()?;
        if is_validation && let Some(config) = challenge::answer(&self.edge, &name).await? {
            let config = Arc::new(config);
            let mut connection = ServerConnection::new(config.clone())?;
            let processed = feed(&mut connection, &wire.received);
            wire.take_over(&mut connection, 0, processed)?;
            return Ok(Flight { connection, config, tickets: None, signed: None });
        }
        if let Some(site) = self.resolver.cached(&name) {
            match self.attempt(wire, site, prefers_p384, deadline).await {
                // The notice of a change is still on its way.
                Err(HandshakeError::Signature(rejection)) if rejection.code == RejectionCode::UnknownCertificate => {}
                flight => return flight,
            }
        }
        let site = self.resolver.request(&name, deadline).await?;
        self.attempt(wire, site, prefers_p384, deadline).await
    }

    async fn attempt(
        &self,
        wire: &mut Wire,
        site: Arc<Site>,
        p384: bool,
        deadline: Instant,
    ) -> Result<Flight, HandshakeError> {
        let mut config = self.configs[usize::from(site.needs_tls13)][usize::from(p384)].clone();
        let tickets = self.ticket_keys.for_connection(site.id, site.shares_tickets);
        (config.cert_resolver, config.ticketer) = (site.clone(), tickets.clone());
        if site.wants_http2 && self.has_http2_upstream {
            config.alpn_protocols.insert(0, HTTP2.to_vec());
        }
        let config = Arc::new(config);
        let (mut tape, mut connection) = (Tape::default(), ServerConnection::new(config.clone())?);
        let (mut fed, sent_before, mut draws) = (0, wire.sent, 1);
        let wanted = loop {
            let processed = tape.record(|| feed(&mut connection, &wire.received[fed..]));
            if let Some(wanted) = tape.wanted() {
                if draws == DRAWS_MAX || is_signable(wanted) {
                    break wanted;
                }
                // A new server random and key share. They do not help if the client's random is an ASN.1 tag and
                // length, because it comes first. The key share of another group has another length.
                draws += 1;
                tape = if draws == DRAWS_MAX { tape.with_another_group() } else { Tape::default() };
                (connection, fed) = (ServerConnection::new(config.clone())?, 0);
                continue;
            }
            // In TLS 1.2, rustls has neither an alert nor a special error for this.
            if matches!(processed, Err(HandshakeError::Tls(rustls::Error::General(_)))) {
                return Err(HandshakeError::NoScheme);
            }
            if processed.is_err() || connection.handshake_kind() == Some(HandshakeKind::Resumed) {
                wire.take_over(&mut connection, sent_before, processed)?;
                return Ok(Flight { connection, config, tickets: Some(tickets), signed: None });
            }
            fed = wire.received.len();
            wire.await_second_hello(&mut connection).await?;
        };
        drop(connection);
        let (signature, signed) = self.sign(&site, wanted, wire.traceparent.clone(), deadline).await?;
        let mut connection = ServerConnection::new(config.clone())?;
        let processed = tape.replay(signature, || feed(&mut connection, &wire.received));
        wire.take_over(&mut connection, wire.sent, processed)?;
        Ok(Flight { connection, config, tickets: Some(tickets), signed: Some(signed) })
    }

    async fn sign(
        &self,
        site: &Site,
        wanted: &Wanted,
        traceparent: String,
        deadline: Instant,
    ) -> Result<(Vec<u8>, SignedBy), HandshakeError> {
        let (certificate, asked) = (&site.certificates[wanted.certificate], self.env.clock.now());
        let scheme = Scheme::from_code(u16::from(wanted.scheme).into()).expect("a site's keys offer only our schemes");
        let (zone, id) = (certificate.zone.clone(), certificate.id.clone());
        let input = Input::Message(wanted.message.clone().into());
        let request = SignRequest::new(zone, id, certificate.spki_sha256, scheme, input);
        let request = SignRequest { budget: deadline.saturating_duration_since(asked), traceparent, ..request };
        let answer = self.edge.sign_through_restarts(request).await;
        let waited = self.env.clock.now().saturating_duration_since(asked);
        self.metrics.sign_wait_seconds.record(waited);
        let answer = answer?;
        let signed = SignedBy { machine: answer.machine, data_center: answer.data_center, waited };
        Ok((answer.signature.into(), signed))
    }
}

/// Does the holder of the key accept this message? Random values of TLS 1.2 can look like another format.
fn is_signable(wanted: &Wanted) -> bool {
    let scheme = Scheme::from_code(u16::from(wanted.scheme).into()).expect("a site's keys offer only our schemes");
    cinnabar_edge_api::handshake::check(scheme, &wanted.message).is_ok()
}

/// The parts of a ClientHello that select the settings of its connection.
struct Hello {
    /// In lower case and without a dot at its end.
    name: String,
    /// Does an ACME CA ask?
    is_validation: bool,
    /// Does the client list P-384 before X25519 and P-256? Only then it is offered: rustls 0.23.49 ranks P-384 above
    /// both, and would cost every client without post-quantum groups a HelloRetryRequest.
    prefers_p384: bool,
}

impl Hello {
    fn of(hello: &ClientHello<'_>) -> Result<Self, HandshakeError> {
        let curves = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
        let first = hello.named_groups().unwrap_or_default().iter().find(|group| curves.contains(group));
        Ok(Self {
            name: hello.server_name().ok_or(HandshakeError::NoName)?.trim_end_matches('.').to_owned(),
            is_validation: challenge::is_validation(hello),
            prefers_p384: first == Some(&NamedGroup::secp384r1),
        })
    }
}

/// The settings that all connections share.
fn base(conf: &TerminatorConfig, versions: &[&'static SupportedProtocolVersion], p384: bool) -> ServerConfig {
    let mut provider =
        CryptoProvider { cipher_suites: SUITES.iter().map(|(suite, _)| *suite).collect(), ..replay::provider() };
    provider.kx_groups.retain(|group| p384 || group.name() != NamedGroup::secp384r1);
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)
        .expect("there are suites and groups for both versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    config.ignore_client_order = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 1;
    config.alpn_protocols = conf.alpn.iter().map(|name| name.clone().into_bytes()).collect();
    config
}

/// Lets a connection process bytes from the visitor.
fn feed(connection: &mut ServerConnection, mut bytes: &[u8]) -> Result<(), HandshakeError> {
    while !bytes.is_empty() && connection.read_tls(&mut bytes)? > 0 {
        connection.process_new_packets()?;
    }
    Ok(())
}

/// The stream to the visitor, until the server's first flight.
struct Wire {
    socket: TcpStream,
    /// Everything that the visitor has sent.
    received: Vec<u8>,
    /// Length of the HelloRetryRequest in bytes, if one was sent.
    sent: usize,
    /// The span of the handshake; empty if it is not sampled.
    traceparent: String,
}

impl Wire {
    /// Parses the first ClientHello.
    fn hello(&self) -> Result<Hello, HandshakeError> {
        let (mut acceptor, mut bytes) = (Acceptor::default(), self.received.as_slice());
        while acceptor.read_tls(&mut bytes)? > 0 {
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => return Hello::of(&accepted.client_hello()),
                Err((error, mut alert)) => {
                    let mut record = Vec::new();
                    alert.write_all(&mut record)?;
                    self.send_last(&record);
                    return Err(error.into());
                }
            }
        }
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    }

    /// Sends the HelloRetryRequest if this has not been done, and reads more bytes.
    async fn await_second_hello(&mut self, connection: &mut ServerConnection) -> Result<(), HandshakeError> {
        let request = output(connection)?;
        self.socket.write_all(&request).await?;
        self.sent += request.len();
        if self.received.len() >= OPENING_BYTES_MAX {
            return Err(HandshakeError::TooLong);
        }
        self.received.reserve(HELLO_READ_BYTES);
        match self.socket.read_buf(&mut self.received).await? {
            0 => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            _ => Ok(()),
        }
    }

    /// Drops the first `sent` bytes of a connection's output, which an earlier connection has sent. If the connection
    /// has failed, sends its alert.
    fn take_over(
        &self,
        connection: &mut ServerConnection,
        sent: usize,
        processed: Result<(), HandshakeError>,
    ) -> Result<(), HandshakeError> {
        let mut again = vec![0; sent];
        let mut room = again.as_mut_slice();
        while !room.is_empty() && connection.write_tls(&mut room)? > 0 {}
        if processed.is_err() {
            self.send_last(&output(connection)?);
        }
        processed
    }

    /// Does not wait, since the visitor may not read it.
    fn send_last(&self, alert: &[u8]) {
        let _ = self.socket.try_write(alert);
    }
}

/// All bytes that a connection wants to send.
fn output(connection: &mut ServerConnection) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while connection.wants_write() {
        connection.write_tls(&mut bytes)?;
    }
    Ok(bytes)
}
