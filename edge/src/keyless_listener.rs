//! The listener for clients of the Keyless protocol: a TCP port and a Unix socket, both with mutual TLS.
//!
//! Flow: a connection gets a permit for its handshake, in which `tls.rs` looks up the client's record. Then it gets a
//! permit of that client, and [`cinnabar_keyless::serve`] reads its requests. `keys.rs` finds the certificate of each,
//! and `server/sign/clients.rs` signs or forwards it.
//! Invariant: no record, no signature: the record is read again for every request. No connection waits for another,
//! and handshakes, connections, open requests and rates each have a limit for one source or client.

mod keys;
pub mod metrics;
#[cfg(test)]
mod tests;
mod tls;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_authority_api::{CertId, DataCenterId};
use cinnabar_edge_api::limits::BUDGET_DEFAULT;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Rejection, SignRequest};
use cinnabar_keyless::{ErrorCode, Limits, Request};
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::{BoxIo, BoxListener};
use cinnabar_runtime::local::{LocalListener, bind};
use cinnabar_runtime::process::config;
use cinnabar_runtime::rates::{Limiter, LimiterClock};
use cinnabar_runtime::{Admission, Clock, Env, Permit, ProcessError, Shutdown, Source};
use tokio::time::{sleep, timeout};

use self::tls::ListenerTls;
use crate::config::KeylessConfig;
use crate::limits::{
    ANSWER_WAIT_MAX, CLIENT_CONNECTIONS_MAX, CLIENT_PER_SECOND, CLIENT_REQUESTS_OPEN_MAX, DRAIN_GRACE,
    LISTENER_CONNECTION_OPEN_MAX, LISTENER_CONNECTIONS_MAX, LISTENER_HANDSHAKE_TIMEOUT, LISTENER_HANDSHAKES_MAX,
    LISTENER_HANDSHAKES_PER_SECOND, LISTENER_IDLE, LISTENER_REQUESTS_OPEN_MAX, REJECTIONS_LOGGED_PER_SECOND,
    REVOKED_POLL_INTERVAL, SOURCE_HANDSHAKES_MAX, SOURCE_HANDSHAKES_PER_SECOND,
};
use crate::record_index::RecordIndex;
use crate::server::rates::{per_second, take};
use crate::server::sign::SignService;

/// The origin of a connection, before its client is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
enum Origin {
    Address(Source),
    #[display("user {_0}")]
    User(u32),
}

/// The listener's sockets and certificate, before it serves.
pub struct Listeners {
    tcp: Option<BoxListener>,
    unix: Option<LocalListener>,
    tls: Arc<ListenerTls>,
}

impl Listeners {
    /// Loads the certificate and listens; none if the configuration does not enable it.
    ///
    /// # Errors
    /// [`ProcessError`] names the setting.
    pub fn bind(conf: &KeylessConfig, record_index: &RecordIndex, env: &Env) -> Result<Option<Self>, ProcessError> {
        let Some((cert, key)) = conf.files().map_err(config)? else { return Ok(None) };
        let tls = ListenerTls::load(cert, key, record_index.clone()).map_err(config)?;
        let listen = |at| env.net.listen(at).map_err(|error| config(format!("keyless.listen: {at}: {error}")));
        // Every user may connect: the certificate decides.
        let unix = conf.socket.as_deref().map(|path| {
            bind(path, Some(0o666)).map_err(|error| config(format!("keyless.socket: {}: {error}", path.display())))
        });
        Ok(Some(Self { tcp: conf.listen.map(listen).transpose()?, unix: unix.transpose()?, tls }))
    }

    /// The next connection of either socket.
    async fn accept(&self) -> io::Result<(BoxIo, Origin)> {
        let tcp = async {
            let Some(listener) = &self.tcp else { return std::future::pending().await };
            listener.accept().await.map(|(stream, address)| (stream, Origin::Address(address.ip().into())))
        };
        let unix = async {
            let Some(listener) = &self.unix else { return std::future::pending().await };
            listener.accept().await.map(|(stream, peer)| (stream, Origin::User(peer.user)))
        };
        // The socket comes first: a flood from the network does not delay it.
        tokio::select! {
            biased;
            accepted = unix => accepted,
            accepted = tcp => accepted,
        }
    }
}

/// Serves Keyless clients.
pub struct KeylessListener {
    record_index: RecordIndex,
    data_center: DataCenterId,
    service: Arc<SignService>,
    clock: Arc<dyn Clock>,
    handshakes: Admission<Origin>,
    connections: Admission<CertId>,
    requests: Admission<CertId>,
    origin_rate: Limiter<Origin>,
    /// Handshakes of all addresses: they use the threads that also serve this machine's visitors.
    network_rate: Limiter<()>,
    client_rate: Limiter<CertId>,
    /// Logged rejections of each client; `None` stands for all failed handshakes.
    log_rate: Limiter<Option<CertId>>,
}

impl KeylessListener {
    /// The listener of a machine in this data center.
    pub fn new(
        record_index: RecordIndex,
        data_center: DataCenterId,
        service: Arc<SignService>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        let limiter = LimiterClock::new(clock.clone());
        Arc::new(Self {
            record_index,
            data_center,
            service,
            clock,
            handshakes: Admission::new(LISTENER_HANDSHAKES_MAX, SOURCE_HANDSHAKES_MAX),
            connections: Admission::new(LISTENER_CONNECTIONS_MAX, CLIENT_CONNECTIONS_MAX),
            requests: Admission::new(LISTENER_REQUESTS_OPEN_MAX, CLIENT_REQUESTS_OPEN_MAX),
            origin_rate: per_second(SOURCE_HANDSHAKES_PER_SECOND, &limiter),
            network_rate: per_second(LISTENER_HANDSHAKES_PER_SECOND, &limiter),
            client_rate: per_second(CLIENT_PER_SECOND, &limiter),
            log_rate: per_second(REJECTIONS_LOGGED_PER_SECOND, &limiter),
        })
    }

    /// Accepts connections until the shutdown.
    pub async fn run(self: Arc<Self>, listeners: Listeners, shutdown: Shutdown) {
        metrics::describe();
        shutdown.spawn(listeners.tls.clone().watch(shutdown.clone()));
        while let Some((stream, origin)) = shutdown.run_or_stop(next_connection("keyless", || listeners.accept())).await
        {
            if !self.may_connect(origin) {
                metrics::connection("limited");
                continue;
            }
            let permit = self.handshakes.admit(origin);
            let (listener, tls, stop) = (self.clone(), listeners.tls.clone(), shutdown.clone());
            shutdown.spawn(async move {
                if let Some((stream, client)) = listener.handshake(stream, &tls, origin, permit, &stop).await {
                    listener.converse(stream, &client, &stop).await;
                }
            });
        }
    }

    fn may_connect(&self, origin: Origin) -> bool {
        self.origin_rate.take(&origin).is_ok()
            && (matches!(origin, Origin::User(_)) || self.network_rate.take(&()).is_ok())
    }

    /// Does the handshake, and returns the connection with its client.
    async fn handshake(
        &self,
        stream: BoxIo,
        tls: &ListenerTls,
        origin: Origin,
        permit: Permit<Origin>,
        shutdown: &Shutdown,
    ) -> Option<(BoxIo, CertId)> {
        let outcome = tokio::select! {
            biased;
            () = shutdown.wait() => return None,
            () = permit.revoked() => Err(io::Error::other("too many handshakes are open")),
            outcome = timeout(LISTENER_HANDSHAKE_TIMEOUT, tls.accept(stream)) => {
                outcome.unwrap_or_else(|late| Err(late.into()))
            }
        };
        metrics::connection(if outcome.is_ok() { "accepted" } else { "refused" });
        if let Err(error) = &outcome
            && self.log_rate.take(&None).is_ok()
        {
            tracing::info!(%origin, %error, "the handshake of a Keyless client failed");
        }
        outcome.ok()
    }

    /// Serves a connection until it ends, a newer one replaces it, or its client is removed.
    async fn converse(&self, stream: BoxIo, client: &CertId, shutdown: &Shutdown) {
        let permit = self.connections.admit(client.clone());
        let limits = Limits { open_max: LISTENER_CONNECTION_OPEN_MAX, idle: LISTENER_IDLE, write: ANSWER_WAIT_MAX };
        let handler = |request| {
            permit.renew();
            self.answer(client, request)
        };
        let removed = async {
            while self.record_index.client(client).is_some() {
                sleep(REVOKED_POLL_INTERVAL).await;
            }
        };
        let stopped = async {
            shutdown.wait().await;
            sleep(DRAIN_GRACE).await;
        };
        tokio::select! {
            biased;
            () = permit.revoked() => {}
            () = removed => {}
            () = stopped => {}
            _ = cinnabar_keyless::serve(stream, limits, shutdown.wait(), handler) => {}
        }
    }

    /// Answers, counts and logs a request.
    async fn answer(&self, client: &CertId, request: Result<Request, ErrorCode>) -> Result<Bytes, ErrorCode> {
        let request = request.inspect_err(|code| {
            metrics::request(if *code == ErrorCode::BadOpcode { metrics::BAD_OPCODE } else { "malformed" });
        })?;
        let signed = timeout(BUDGET_DEFAULT, self.sign(client, &request)).await;
        match signed.unwrap_or_else(|_| Err(Rejection::new(RejectionCode::Deadline, "no signature in time"))) {
            Ok(signature) => {
                metrics::request(crate::signer::metrics::SIGNED);
                Ok(signature)
            }
            Err(rejection) => {
                metrics::request(rejection.word());
                if self.log_rate.take(&Some(client.clone())).is_ok() {
                    tracing::info!(%client, %rejection, "refused a request of a Keyless client");
                }
                Err(error_code(rejection.code))
            }
        }
    }

    async fn sign(&self, client: &CertId, request: &Request) -> Result<Bytes, Rejection> {
        let arrived = self.clock.now();
        let refused = |message: &str| Rejection::new(RejectionCode::NotPermitted, message);
        take(&self.client_rate, "client", client)?;
        let open = self.requests.try_admit(client.clone());
        let _open = open.map_err(|full| Rejection::new(RejectionCode::Overloaded, full.to_string()))?;
        let record = self.record_index.client(client).ok_or_else(|| refused("it was removed, or has expired"))?;
        if !record.data_centers.contains(&self.data_center) {
            return Err(refused("its record does not name this data center"));
        }
        if request.region != 0 {
            return Err(refused("it names a compliance region: here only a key's policy decides where it is used"));
        }
        let cert = keys::find(&self.record_index, &record, request).await?;
        let (scheme, input) = keys::input(&cert, &request.operation)?;
        let (zone, id) = (cert.cert.zone.to_string(), cert.cert.id.to_string());
        let mut request = SignRequest::new(zone, id, cert.cert.spki_sha256, scheme, input);
        request.client = Some(client.to_string());
        let signed = self.service.sign_for_client(request, arrived).await?;
        let (certificate, by) = (&cert.cert.id, &signed.machine);
        tracing::info!(%client, %certificate, %scheme, %by, "signed for a Keyless client");
        Ok(signed.signature)
    }
}

/// The protocol's nearest code. A key that the client may not use looks like one that does not exist.
fn error_code(rejection: RejectionCode) -> ErrorCode {
    match rejection {
        RejectionCode::NotPermitted | RejectionCode::UnknownCertificate => ErrorCode::KeyNotFound,
        RejectionCode::BadScheme | RejectionCode::Malformed => ErrorCode::Crypto,
        RejectionCode::NoHolder | RejectionCode::Deadline => ErrorCode::Remote,
        _ => ErrorCode::Internal,
    }
}
