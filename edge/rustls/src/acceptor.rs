//! TLS handshakes with rustls, for keys that only an edge node has.
//!
//! Flow: the server name selects a site. A first connection processes the ClientHello. It resumes a session, or asks
//! for another key share and processes the second ClientHello too, or stops at the signature. The edge node signs, and
//! a second connection repeats the steps (`replay.rs`). tokio-rustls does the rest of the handshake.
//!
//! Invariant: before the signature, the visitor receives at most a HelloRetryRequest, which depends on neither
//! randomness nor certificates. So a handshake can start again if its certificate was removed a moment ago. There are
//! only suites with ECDHE and AEAD: nothing is ever decrypted with a customer's key.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Input, Scheme, SignRequest};
use cinnabar_runtime::Env;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite as suite;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, NoServerSessionStorage, ProducesTickets, ResolvesServerCertUsingSni};
use rustls::version::{TLS12, TLS13};
use rustls::{
    HandshakeKind, NamedGroup, ServerConfig, ServerConnection, SupportedCipherSuite, SupportedProtocolVersion,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::server::TlsStream;

use crate::error::HandshakeError;
use crate::limits::{ALERT_MARGIN, DRAWS_MAX, HANDSHAKE_TIME_MS, NAMES, NAMES_BYTES};
use crate::observer::Observer;
use crate::replay::{self, Tape, Wanted};
use crate::resolver::Resolver;
use crate::site::Site;
use crate::tickets::SiteTickets;
use crate::wire::{Flight, Hello, Wire, feed};

/// The cipher suites, the preferred one first, with their names in OpenSSL.
pub static SUITES: [(SupportedCipherSuite, &str); 9] = [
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

/// Settings of an [`Acceptor`].
#[derive(Debug, Clone)]
pub struct Options {
    /// Application protocols, the preferred one first. None by default.
    pub alpn: Vec<Vec<u8>>,
    /// Verifies client certificates. By default, none is requested.
    pub client_verifier: Arc<dyn ClientCertVerifier>,
    /// Encrypts session tickets, which are then bound to the site's certificates. By default, nothing is resumed.
    pub ticketer: Option<Arc<dyn ProducesTickets>>,
    /// Time limit of [`Acceptor::accept`]; 10 s by default.
    pub handshake_time: Duration,
    /// Maximum number of cached names.
    pub names: usize,
    /// Maximum memory for their certificates, in bytes, approximately.
    pub names_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            alpn: Vec::new(),
            client_verifier: Arc::new(NoClientAuth),
            ticketer: None,
            handshake_time: Duration::from_millis(HANDSHAKE_TIME_MS),
            names: NAMES,
            names_bytes: NAMES_BYTES,
        }
    }
}

/// A connection after a successful handshake.
pub struct Accepted<IO> {
    /// The decrypted stream.
    pub stream: TlsStream<IO>,
    /// The machine that signed; none if the session was resumed.
    pub signed: Option<SignedBy>,
}

/// The machine that signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedBy {
    /// The machine.
    pub machine: String,
    /// The data center of this machine.
    pub data_center: String,
    /// Time for which the handshake waited for the signature.
    pub waited: Duration,
}

/// Performs handshakes for all names that an edge node serves. Share it between tasks with an [`Arc`].
pub struct Acceptor {
    edge: EdgeClient,
    env: Env,
    observer: Arc<dyn Observer>,
    resolver: Arc<Resolver>,
    /// By whether the site needs TLS 1.3, then by whether the client prefers P-384.
    configs: [[ServerConfig; 2]; 2],
    options: Options,
    /// Reads the edge node's notices until the acceptor is dropped.
    _watch: JoinSet<()>,
}

impl Acceptor {
    /// An acceptor for the edge node at this Unix socket, which need not run yet.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn new(socket: &Path, options: Options) -> Self {
        Self::over(EdgeClient::new(socket), Env::system(), Arc::new(()), options)
    }

    /// As [`Acceptor::new`], with the server's own client, clock and metrics.
    pub fn over(edge: EdgeClient, env: Env, observer: Arc<dyn Observer>, options: Options) -> Self {
        let resolver = Resolver::new(options.names, options.names_bytes, edge.clone(), env.clone(), observer.clone());
        let mut watch = JoinSet::new();
        watch.spawn(resolver.clone().watch());
        let configs =
            [&[&TLS13, &TLS12][..], &[&TLS13]].map(|versions| [false, true].map(|p384| base(&options, versions, p384)));
        Self { edge, env, observer, resolver, configs, options, _watch: watch }
    }

    /// Performs a whole handshake. It waits through a restart of the edge node.
    ///
    /// # Errors
    /// [`HandshakeError`]; the visitor has received an alert if this was possible without waiting.
    pub async fn accept<IO>(&self, socket: IO) -> Result<Accepted<IO>, HandshakeError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let deadline = self.env.clock.now() + self.options.handshake_time;
        let steps = async move {
            let mut wire = Wire::new(socket, Vec::new(), String::new());
            let hello = wire.receive_hello().await.inspect_err(|error| wire.refuse(error))?;
            let flight = self.first_flight(&mut wire, &hello, deadline, |_: &Site, _: &mut ServerConfig| ()).await;
            let (flight, signed, ()) = flight.inspect_err(|error| wire.refuse(error))?;
            wire.finish(flight).await.map(|stream| Accepted { stream, signed })
        };
        timeout_at(deadline, steps).await.unwrap_or_else(|_| Err(HandshakeError::Timeout))
    }

    /// Finds the site and gets the signature, unless the session is resumed. `configure` changes the settings of this
    /// connection, except its certificates; it is called again if the cached site is outdated, and its last result is
    /// returned. It ends just before the deadline; the caller then calls [`Wire::finish`] or [`Wire::refuse`].
    ///
    /// # Errors
    /// [`HandshakeError`].
    pub async fn first_flight<IO: AsyncRead + AsyncWrite + Unpin, T>(
        &self,
        wire: &mut Wire<IO>,
        hello: &Hello,
        deadline: Instant,
        configure: impl Fn(&Site, &mut ServerConfig) -> T,
    ) -> Result<(Flight, Option<SignedBy>, T), HandshakeError> {
        let (mut cached, deadline) = (self.resolver.cached(&hello.name), deadline - ALERT_MARGIN);
        loop {
            let (site, was_cached) = match cached.take() {
                Some(site) => (site, true),
                None => (self.resolver.request(&hello.name, deadline).await?, false),
            };
            let mut config = self.configs[usize::from(site.needs_tls13)][usize::from(hello.prefers_p384)].clone();
            if let Some(ticketer) = &self.options.ticketer {
                config.ticketer = Arc::new(SiteTickets(ticketer.clone(), site.id));
            }
            let configured = configure(&site, &mut config);
            config.cert_resolver = site.clone();
            let attempt = timeout_at(deadline, self.attempt(wire, site, config, deadline)).await;
            match attempt.unwrap_or_else(|_| Err(HandshakeError::Timeout)) {
                // The notice of a change is still on its way.
                Err(HandshakeError::Signature(rejection))
                    if was_cached && rejection.code == RejectionCode::UnknownCertificate => {}
                result => return result.map(|(flight, signed)| (flight, signed, configured)),
            }
        }
    }

    async fn attempt<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        wire: &mut Wire<IO>,
        site: Arc<Site>,
        config: ServerConfig,
        deadline: Instant,
    ) -> Result<(Flight, Option<SignedBy>), HandshakeError> {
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
                return Ok((Flight { connection, config }, None));
            }
            fed = wire.received.len();
            wire.await_second_hello(&mut connection).await?;
        };
        drop(connection);
        let (signature, signed) = self.sign(&site, wanted, wire.traceparent.clone(), deadline).await?;
        let mut connection = ServerConnection::new(config.clone())?;
        let processed = tape.replay(signature, || feed(&mut connection, &wire.received));
        wire.take_over(&mut connection, wire.sent, processed)?;
        Ok((Flight { connection, config }, Some(signed)))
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
        self.observer.waited(waited);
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

/// The settings that all connections share.
fn base(options: &Options, versions: &[&'static SupportedProtocolVersion], p384: bool) -> ServerConfig {
    let mut provider =
        CryptoProvider { cipher_suites: SUITES.iter().map(|(suite, _)| *suite).collect(), ..replay::provider() };
    provider.kx_groups.retain(|group| p384 || group.name() != NamedGroup::secp384r1);
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)
        .expect("there are suites and groups for both versions")
        .with_client_cert_verifier(options.client_verifier.clone())
        .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    config.ignore_client_order = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 1;
    config.alpn_protocols = options.alpn.clone();
    config
}
