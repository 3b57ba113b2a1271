//! The terminator's part of a handshake: its tickets, protocols, traces and ACME challenges.
//!
//! Flow: [`cinnabar_rustls`] finds the site, and waits for the signature. This file chooses the settings of each
//! connection, and reports what was negotiated.

use std::num::NonZeroU32;
use std::sync::Arc;

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::trace::{Service, Tracer};
use cinnabar_runtime::Env;
use cinnabar_rustls::acceptor::SUITES;
use cinnabar_rustls::site::{HTTP2, Site};
use cinnabar_rustls::wire::{Flight, Wire};
use cinnabar_rustls::{Acceptor, HandshakeError, Options, SignedBy};
use rustls::{HandshakeKind, ProtocolVersion, ServerConfig};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::challenge;
use crate::config::TerminatorConfig;
use crate::handshake::{Failed, Session};
use crate::metrics::Metrics;
use crate::tickets::{TicketKeys, Tickets};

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
    acceptor: Acceptor,
    ticket_keys: Arc<TicketKeys>,
    has_http2_upstream: bool,
    tracer: Tracer,
    trace_one_in: NonZeroU32,
}

impl TlsServer {
    /// A server that gets signatures from this edge node.
    pub fn new(
        conf: &TerminatorConfig,
        edge: EdgeClient,
        env: Env,
        metrics: Metrics,
        ticket_keys: Arc<TicketKeys>,
    ) -> Self {
        let options = Options {
            alpn: conf.alpn.iter().map(|name| name.clone().into_bytes()).collect(),
            names: conf.limits.names,
            names_bytes: conf.limits.names_bytes.0,
            ..Options::default()
        };
        let tracer = Tracer::start(conf.trace_collector, Service { name: "cinnabar-terminator", machine: None }, &env);
        let acceptor = Acceptor::over(edge.clone(), env, Arc::new(metrics), options);
        let (has_http2_upstream, trace_one_in) = (conf.upstream_http2.is_some(), conf.trace_one_in);
        Self { edge, acceptor, ticket_keys, has_http2_upstream, tracer, trace_one_in }
    }

    /// Performs the handshake. `hello` contains the bytes that were already read. The caller enforces the deadline.
    ///
    /// # Errors
    /// [`Failed`]; the visitor has received an alert if this was possible without waiting.
    pub async fn accept(&self, socket: TcpStream, hello: Vec<u8>, deadline: Instant) -> Result<Accepted, Failed> {
        let span = self.tracer.root("handshake", self.trace_one_in);
        let wire = Wire::new(socket, hello, span.traceparent());
        let accepted = self.handshake(wire, deadline).await;
        let word = |accepted: &Accepted| if accepted.session.resumed { "resumed" } else { "done" };
        span.end(accepted.as_ref().map(word).map_err(|failed| failed.result));
        accepted
    }

    async fn handshake(&self, mut wire: Wire<TcpStream>, deadline: Instant) -> Result<Accepted, Failed> {
        let flight = self.first_flight(&mut wire, deadline).await;
        let (flight, signed, tickets) = flight.inspect_err(|error| wire.refuse(error))?;
        let connection = &flight.connection;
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
        let mut stream = Box::new(wire.finish(flight).await?);
        if tickets.is_none() {
            let _ = stream.shutdown().await;
            let message = format!("the ACME challenge of {:?} was answered", session.server_name);
            return Err(Failed { result: "challenge", message });
        }
        Ok(Accepted { stream, session })
    }

    /// The answer to an ACME challenge is no session, and has no tickets.
    async fn first_flight(
        &self,
        wire: &mut Wire<TcpStream>,
        deadline: Instant,
    ) -> Result<(Flight, Option<SignedBy>, Option<Arc<Tickets>>), HandshakeError> {
        let hello = wire.hello()?;
        if hello.is_validation
            && let Some(config) = challenge::answer(&self.edge, &hello.name).await?
        {
            return Ok((wire.local_flight(Arc::new(config))?, None, None));
        }
        let configure = |site: &Site, config: &mut ServerConfig| {
            let tickets = self.ticket_keys.for_connection(site.id, site.shares_tickets);
            config.ticketer = tickets.clone();
            if site.wants_http2 && self.has_http2_upstream {
                config.alpn_protocols.insert(0, HTTP2.to_vec());
            }
            Some(tickets)
        };
        self.acceptor.first_flight(wire, &hello, deadline, configure).await
    }
}
