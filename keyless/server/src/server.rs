//! The listener of the key server, and its connections.
//!
//! Invariant: only clients of the configured CA get signatures. Nothing is decrypted, and there is no raw RSA.
//! Handshakes, connections and open requests are counted for each source address.

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_keyless::{ErrorCode, Limits, Request};
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::{BoxIo, BoxListener};
use cinnabar_runtime::pki::PEM_BYTES_MAX;
use cinnabar_runtime::process::config;
use cinnabar_runtime::threads::{self, blocking};
use cinnabar_runtime::{Admission, Permit, ProcessError, Shutdown, Source, descriptors, file};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::keys::{self, Keys};
use crate::limits::{
    CONNECTION_OPEN_MAX, CONNECTIONS_MAX, CONNECTIONS_PER_SOURCE_MAX, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX,
    HANDSHAKES_PER_SOURCE_MAX, IDLE, OPEN_MAX, OPEN_PER_SOURCE_MAX, SIGN_TIMEOUT, THREADS_MIN, WRITE_TIMEOUT,
};

/// The files of the key server's own TLS, all PEM.
#[derive(Debug, Clone)]
pub struct TlsPaths {
    /// Its certificate chain, for the names or addresses under which it is registered.
    pub certificate: PathBuf,
    /// The key of that certificate.
    pub key: PathBuf,
    /// The certificates that verify clients.
    pub client_ca: PathBuf,
}

impl TlsPaths {
    /// Reads the files.
    ///
    /// # Errors
    /// The file that is not usable, and the reason.
    pub fn load(&self) -> Result<ServerConfig, ProcessError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = RootCertStore::empty();
        let added = certificates(&self.client_ca)?.into_iter().try_for_each(|der| roots.add(der));
        added.map_err(|error| keys::unusable(&self.client_ca, error))?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build();
        let clients = clients.map_err(|error| keys::unusable(&self.client_ca, error))?;
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(config)?.with_client_cert_verifier(clients);
        let tls = builder.with_single_cert(certificates(&self.certificate)?, private_key(&self.key)?);
        let mut tls = tls.map_err(|error| keys::unusable(&self.certificate, error))?;
        (tls.session_storage, tls.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        Ok(tls)
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ProcessError> {
    let pem = file::read_bounded(path, PEM_BYTES_MAX).map_err(|error| keys::unusable(path, error))?;
    let found = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().ok();
    found.filter(|found| !found.is_empty()).ok_or_else(|| keys::unusable(path, "no PEM certificate"))
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, ProcessError> {
    let pem = file::read_private(path, PEM_BYTES_MAX).map_err(|error| keys::unusable(path, error))?;
    PrivateKeyDer::from_pem_slice(&pem).map_err(|_| keys::unusable(path, "no PEM private key without a passphrase"))
}

struct Server {
    tls: TlsAcceptor,
    keys: Arc<Keys>,
    connections: Admission<Source>,
    open: Admission<Source>,
    threads: Arc<Semaphore>,
    shutdown: Shutdown,
}

/// Serves until the shutdown. Connections then answer their open requests, as tasks of `shutdown`.
pub async fn serve(listener: BoxListener, tls: ServerConfig, keys: Keys, shutdown: Shutdown) {
    descriptors::raise(HANDSHAKES_MAX + CONNECTIONS_MAX);
    keys.list().for_each(|(ski, kind)| tracing::info!(%ski, ?kind, "found a key"));
    tracing::info!(address = listener.local_addr().ok().map(tracing::field::display), "listening");
    let server = Arc::new(Server {
        tls: Arc::new(tls).into(),
        keys: keys.into(),
        connections: Admission::new(CONNECTIONS_MAX, CONNECTIONS_PER_SOURCE_MAX),
        open: Admission::new(OPEN_MAX, OPEN_PER_SOURCE_MAX),
        threads: Semaphore::new(threads::cores().max(THREADS_MIN)).into(),
        shutdown: shutdown.clone(),
    });
    let handshakes = Admission::new(HANDSHAKES_MAX, HANDSHAKES_PER_SOURCE_MAX);
    while let Some((socket, peer)) = shutdown.run_or_stop(next_connection("keyless", || listener.accept())).await {
        shutdown.spawn(server.clone().connection(socket, peer, handshakes.admit(peer.ip().into())));
    }
}

impl Server {
    async fn connection(self: Arc<Self>, socket: BoxIo, peer: SocketAddr, unauthenticated: Permit<Source>) {
        let accepted = tokio::select! {
            accepted = timeout(HANDSHAKE_TIMEOUT, self.tls.accept(socket)) => accepted,
            () = unauthenticated.revoked() => return,
            () = self.shutdown.wait() => return,
        };
        drop(unauthenticated);
        let stream = match accepted.unwrap_or_else(|late| Err(late.into())) {
            Ok(stream) => stream,
            // Anybody can cause this, so it is not logged by default.
            Err(error) => return tracing::debug!(%peer, %error, "a TLS handshake failed"),
        };
        tracing::info!(%peer, "a client connected");
        let permit = self.connections.admit(peer.ip().into());
        let limits = Limits { open_max: CONNECTION_OPEN_MAX, idle: IDLE, write: WRITE_TIMEOUT };
        let handler = |request| {
            permit.renew();
            self.answer(peer, request)
        };
        tokio::select! {
            _ = cinnabar_keyless::serve(stream, limits, self.shutdown.wait(), handler) => {}
            () = permit.revoked() => {}
        }
    }

    async fn answer(&self, peer: SocketAddr, request: Result<Request, ErrorCode>) -> Result<Bytes, ErrorCode> {
        let Request { selector, operation, region } = request?;
        // This server cannot know that it is in the region which such a request must stay in.
        let ski = selector.ski.filter(|_| region == 0).ok_or(ErrorCode::KeyNotFound)?;
        let _permit = self.open.try_admit(peer.ip().into()).map_err(|_| ErrorCode::Internal)?;
        let signing = async {
            let thread = self.threads.clone().acquire_owned().await.ok()?;
            let keys = self.keys.clone();
            let signed = blocking(move || {
                let _thread = thread;
                keys.sign(ski, &operation)
            });
            signed.await.ok()
        };
        let answer = timeout(SIGN_TIMEOUT, signing).await.ok().flatten().unwrap_or(Err(ErrorCode::Internal));
        match &answer {
            Ok(_) => tracing::info!(%peer, %ski, "signed"),
            Err(error) => tracing::info!(%peer, %ski, %error, "refused"),
        }
        answer
    }
}
