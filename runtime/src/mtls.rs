//! Mutual TLS 1.3 between the processes of one cluster, and signatures by the same certificates.
//!
//! Flow: [`Tls::load`] reads authority, certificate and key; [`Acceptor`] and [`Tls::channel`] take the newest of them
//! for every new connection; [`Tls::reload`] swaps them. Invariant: no data is exchanged before both sides proved an
//! identity of this cluster, again for every connection (no resumption, no early data); loaded files are used only if
//! all are valid, and the identity of a process never changes while it runs. Connections that are open survive a
//! reload; a certificate is checked when a connection is made, and again whenever [`Revocations`] change. A process
//! whose certificate has expired keeps running, and its peers refuse it until it is renewed. Source: RFC 8446 (TLS
//! 1.3), X509-SVID (identity in the URI SAN).

mod acceptor;
mod authorities;
mod channel;
mod error;
mod io;
pub mod metrics;
mod rejection;
pub mod renewal;
mod revocations;
mod signed;
#[cfg(test)]
mod tests;
mod verifier;
mod verify;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::metrics::{counter, gauge};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::Notify;

pub use self::acceptor::{Acceptor, AcceptorLimits, handshake_result};
pub use self::channel::{ClientIo, uds_channel};
pub use self::error::TlsError;
pub use self::io::{RevocableIo, TlsIo};
pub use self::rejection::{REVOKED, certificate_rejection, is_same_fault, server_rejection};
pub use self::revocations::{OpenCertificate, Revocation, Revocations};
pub use self::signed::{CONTEXT, SIGNATURE_BYTES_MAX, Signature, VERIFIED_CERTIFICATES_MAX, VerifiedCertificates};
pub use self::verifier::IsKnown;
use self::verifier::{PeerVerifier, Returning};
use self::verify::{Accept, Purpose, Roots};
pub use self::verify::{
    AuthorityError, CERTIFICATE_BYTES_MAX, INTERMEDIATES_MAX, VerifyError, certificate_validity_s, issued_ms,
};
use crate::env::Clock;
use crate::file;
use crate::id::{ClusterId, Identity, NodeName, Role};
use crate::pki::{BACKDATE_S, RENEWED_DAYS};
use crate::shutdown::Shutdown;
use crate::threads::blocking;
use crate::timestamp::rfc3339;

/// Longest a TLS handshake may take, on either side.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which [`Tls::watch`] checks the files.
pub const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Largest certificate, key or authority file in bytes.
pub const FILE_BYTES_MAX: usize = 256 * 1024;
/// Most authorities in one trust file; two during a change of authority.
pub const AUTHORITIES_MAX: usize = 8;

/// A certificate is renewed after this fraction of its lifetime: one seventh.
const RENEW_PARTS: u64 = 7;
/// The protocol that members speak: HTTP/2 and nothing else.
const ALPN: &[u8] = b"h2";
/// The protocol of scrapers, and of some callers of the store's HTTP API.
const HTTP1_ALPN: &[u8] = b"http/1.1";

/// Roles whose certificates the authority's port accepts.
const AUTHORITYS_CALLERS: [Role; 7] =
    [Role::Voter, Role::Replica, Role::Edge, Role::Authority, Role::Operator, Role::Service, Role::Provisioner];

/// Purpose of a port, which decides whose certificates it accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Port {
    /// Every role that takes part in the system; each service decides which role may make which call.
    Members,
    /// The same roles and provisioners: the authority's port.
    Authority,
    /// Scrapers only.
    Scrapers,
}

/// Paths of a process's certificates; all PEM.
#[derive(serde::Serialize, serde::Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The authorities we trust.
    pub ca: PathBuf,
    /// Our certificate, then those between it and the authority.
    pub cert: PathBuf,
    /// Its private key (PKCS #8, SEC1 or PKCS #1).
    pub key: PathBuf,
}

/// An additional check of the trust file (PEM), made at every load. Returns the problem.
pub type AuthoritiesCheck = dyn Fn(&[u8]) -> Result<(), String> + Send + Sync;

/// Result of [`Tls::reload`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// The files were new and valid: they are in use from now on.
    Loaded,
    /// The files' content is already in use.
    Unchanged,
}

/// The current certificates of this process, and everything that is made with them.
#[derive(derive_more::Debug)]
#[debug("Tls {{ identity: {identity:?}, files: {files:?}, .. }}")]
pub struct Tls {
    files: TlsFiles,
    identity: Identity,
    clock: Arc<dyn Clock>,
    check: Option<Box<AuthoritiesCheck>>,
    provider: Arc<CryptoProvider>,
    current: ArcSwap<Loaded>,
    revocations: Arc<Revocations>,
    returning: Arc<Returning>,
    /// Is another certificate wanted before the usual time?
    is_wanted: AtomicBool,
    wanted: Notify,
    /// One reload at a time, so that an older read never replaces a newer one.
    reloading: Mutex<()>,
}

/// The parts that all sets of certificates of a process share.
type Shared<'a> = (&'a Arc<Revocations>, &'a Arc<Returning>);

/// One consistent set of certificates; never changed, only replaced.
#[derive(Clone)]
struct Loaded {
    identity: Identity,
    not_before_s: u64,
    not_after_s: u64,
    /// Start of the lifetime. A renewed certificate keeps its first `not_before_s`, so this is the time of its arrival.
    /// For the one that the process started with, it is an early estimate.
    since_s: u64,
    certified: Arc<CertifiedKey>,
    /// The certificates that `roots` was built from.
    authorities: Vec<CertificateDer<'static>>,
    roots: Roots,
    members: Arc<ServerConfig>,
    authority: Arc<ServerConfig>,
    scrapers: Arc<ServerConfig>,
    verified: Arc<VerifiedCertificates>,
    /// Hash of the three files' bytes; compared only with our own hashes.
    fingerprint: u64,
}

impl Tls {
    /// Loads the files and checks that peers of `cluster` would accept them now.
    ///
    /// # Errors
    /// [`TlsError`] names the file and the fault.
    pub fn load(files: &TlsFiles, cluster: &ClusterId, clock: Arc<dyn Clock>) -> Result<Arc<Self>, TlsError> {
        let tls = Self::load_checked(files, cluster, clock, None)?;
        match tls.untimely() {
            Some(untimely) => Err(untimely),
            None => Ok(tls),
        }
    }

    /// As [`Tls::load`], for a process that serves. It starts even with a certificate that has expired or is not valid
    /// yet, works as far as possible without its peers, and uses a new certificate as soon as it appears. The
    /// authorities pass the `check`, now and at each reload.
    ///
    /// # Errors
    /// As [`Tls::load`], but for [`TlsError::Untimely`].
    pub fn load_checked(
        files: &TlsFiles,
        cluster: &ClusterId,
        clock: Arc<dyn Clock>,
        check: Option<Box<AuthoritiesCheck>>,
    ) -> Result<Arc<Self>, TlsError> {
        metrics::describe();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let (revocations, returning) = (Arc::default(), Arc::default());
        let shared = (&revocations, &returning);
        let loaded = Loaded::read(files, cluster, &clock, check.as_deref(), &provider, shared)?;
        loaded.publish();
        Ok(Arc::new(Self {
            files: files.clone(),
            identity: loaded.identity.clone(),
            clock,
            check,
            provider,
            current: ArcSwap::from_pointee(loaded),
            revocations,
            returning,
            is_wanted: AtomicBool::new(false),
            wanted: Notify::new(),
            reloading: Mutex::new(()),
        }))
    }

    /// Loads the files for a client. Its cluster is the one that its certificate names.
    ///
    /// # Errors
    /// As [`Tls::load`].
    pub fn load_client(files: &TlsFiles, clock: Arc<dyn Clock>) -> Result<Arc<Self>, TlsError> {
        let chain =
            certificates(&files.cert, &read(&files.cert)?, 1 + INTERMEDIATES_MAX, "one to four CERTIFICATE blocks")?;
        let named = chain.first().map(verify::read_identity);
        let Some(Ok(identity)) = named else {
            return Err(TlsError::Content {
                path: files.cert.clone(),
                expected: "a certificate with a spiffe:// name",
            });
        };
        Self::load(files, &identity.cluster, clock)
    }

    /// Our identity; the same for the whole life of the process.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Revoked certificates: every connection and signature is checked against them. The follower of the store updates
    /// them.
    #[must_use]
    pub fn revocations(&self) -> &Arc<Revocations> {
        &self.revocations
    }

    /// The time at which certificates are checked, in milliseconds since 1970.
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// Last second of our current certificate, in seconds since 1970.
    #[must_use]
    pub fn not_after_s(&self) -> u64 {
        self.current.load().not_after_s
    }

    /// Reason why peers refuse our current certificate, if it has expired or is not valid yet, and what to do about it.
    #[must_use]
    pub fn untimely(&self) -> Option<TlsError> {
        self.current.load().untimely(&self.files, &*self.clock)
    }

    /// The expiry of our current certificate, or the reason why peers refuse it now: shown by the readiness check. It
    /// does not make the process not ready, since open connections continue and local readers need no certificate.
    #[must_use]
    pub fn remark(&self) -> String {
        let valid = || format!("valid until {}", rfc3339(self.not_after_s()));
        self.untimely().map_or_else(valid, |untimely| untimely.to_string())
    }

    /// Our current leaf certificate, DER.
    #[must_use]
    pub fn certificate(&self) -> Vec<u8> {
        self.current.load().leaf().to_vec()
    }

    /// Loads the files again and uses them for every connection and signature from now on. Reads three small files:
    /// from asynchronous code call it through [`blocking`], as [`Tls::watch`] does.
    ///
    /// # Errors
    /// [`TlsError`]; the old certificates stay in use.
    pub fn reload(&self) -> Result<Reload, TlsError> {
        let _one_at_a_time = self.reloading.lock();
        let outcome = self.reload_locked();
        let result = match &outcome {
            Ok(Reload::Loaded) => "loaded",
            Ok(Reload::Unchanged) => "unchanged",
            Err(_) => "refused",
        };
        counter!(metrics::RELOADS, "result" => result).increment(1);
        outcome
    }

    fn reload_locked(&self) -> Result<Reload, TlsError> {
        let check = self.check.as_deref();
        let shared = (&self.revocations, &self.returning);
        let mut loaded = Loaded::read(&self.files, &self.identity.cluster, &self.clock, check, &self.provider, shared)?;
        if loaded.identity != self.identity {
            return Err(TlsError::IdentityChanged { expected: self.identity.clone(), actual: loaded.identity });
        }
        if loaded.fingerprint == self.current.load().fingerprint {
            return Ok(Reload::Unchanged);
        }
        if let Some(untimely) = loaded.untimely(&self.files, &*self.clock) {
            return Err(untimely);
        }
        loaded.publish();
        loaded.since_s = self.current.load().since_s;
        if loaded.leaf() != self.current.load().leaf() {
            loaded.since_s = self.clock.unix_ms() / 1000;
            // Before other threads see the new certificate, and may request another.
            self.is_wanted.store(false, Ordering::Relaxed);
        }
        self.current.store(Arc::new(loaded));
        Ok(Reload::Loaded)
    }

    /// Checks the files every [`WATCH_INTERVAL`] and reloads them when they changed, until the shutdown. Files that
    /// do not load are tried again every time, since certificate and key are replaced one after the other; the same
    /// fault is logged once, and so is that our certificate is not valid.
    pub async fn watch(self: Arc<Self>, shutdown: Shutdown) {
        let (mut last_fault, mut was_valid) = (String::new(), true);
        loop {
            let untimely = self.untimely();
            if let Some(error) = untimely.as_ref().filter(|_| was_valid) {
                tracing::error!(%error, "this process has no valid certificate: others refuse it");
            }
            was_valid = untimely.is_none();
            let Some(()) = shutdown.run_or_stop(tokio::time::sleep(WATCH_INTERVAL)).await else { return };
            let tls = Arc::clone(&self);
            let Ok(outcome) = blocking(move || tls.reload()).await else { continue };
            match outcome {
                Ok(Reload::Unchanged) => last_fault.clear(),
                Ok(Reload::Loaded) => {
                    last_fault.clear();
                    let not_after_s = self.not_after_s();
                    tracing::info!(identity = %self.identity, not_after_s, "new certificates in use");
                }
                Err(error) => {
                    let fault = error.to_string();
                    if !is_same_fault(&fault, &last_fault) {
                        tracing::error!(%error, "new certificates refused, the old ones stay in use");
                        last_fault = fault;
                    }
                }
            }
        }
    }

    /// Signs a message with the certificate's key, under [`CONTEXT`].
    ///
    /// # Errors
    /// [`TlsError::Library`] when the key cannot sign: a fault of this process.
    pub fn sign(&self, message: &[u8]) -> Result<Signature, TlsError> {
        let loaded = self.current.load();
        let signer = loaded
            .certified
            .key
            .choose_scheme(signed::SCHEMES)
            .ok_or_else(|| rustls::Error::General("the key supports none of our signature schemes".to_owned()))?;
        Ok(Signature {
            certificate: loaded.leaf().to_vec(),
            scheme: signer.scheme().into(),
            signature: signer.sign(&signed::signed_bytes(message))?,
        })
    }

    /// Checks a signature made by [`Tls::sign`] at `now_unix_ms` (milliseconds since 1970): certificate, role,
    /// signature. The chain is walked once per certificate and set of authorities; after that a call costs a look-up
    /// and the signature check.
    ///
    /// # Errors
    /// [`VerifyError`]; the message must then not be trusted.
    pub fn verify_signed(
        &self,
        certificate_der: &[u8],
        scheme: u16,
        message: &[u8],
        signature: &[u8],
        accept_roles: &'static [Role],
        now_unix_ms: u64,
    ) -> Result<Identity, VerifyError> {
        let identity = self.identify(certificate_der, now_unix_ms)?;
        Accept { roles: accept_roles, name: None }.check(&identity)?;
        let certificate = CertificateDer::from(certificate_der);
        signed::check_signature(&self.current.load().roots, &certificate, scheme, message, signature)?;
        Ok(identity)
    }

    /// Identity in a certificate, DER, that was issued by an authority directly, is valid at `unix_ms` (milliseconds
    /// since 1970) and is not revoked.
    ///
    /// # Errors
    /// [`VerifyError`].
    pub fn identify(&self, certificate_der: &[u8], unix_ms: u64) -> Result<Identity, VerifyError> {
        let loaded = self.current.load();
        let certificate = CertificateDer::from(certificate_der);
        let identity = loaded.verified.identify(&loaded.roots, &certificate, unix_time(unix_ms))?;
        self.revocations.check(&identity, certificate_der)?;
        Ok(identity)
    }

    /// Is a certificate, DER, that was verified before refused now, because it is revoked or its authority is no longer
    /// trusted? Expiry does not count.
    #[must_use]
    pub fn is_revoked(&self, certificate_der: &[u8]) -> bool {
        let valid = certificate_validity_s(certificate_der);
        valid.and_then(|(first_s, _)| self.identify(certificate_der, first_s.saturating_mul(1000))).is_err()
    }

    /// The TLS configuration for a new incoming connection.
    fn server_config(&self, port: Port) -> Arc<ServerConfig> {
        let loaded = self.current.load();
        Arc::clone(match port {
            Port::Members => &loaded.members,
            Port::Authority => &loaded.authority,
            Port::Scrapers => &loaded.scrapers,
        })
    }

    /// The TLS configuration for a new outgoing connection. Built per connection, because the accepted peers differ;
    /// the expensive parts are shared.
    fn client_config(
        &self,
        roles: &'static [Role],
        name: Option<NodeName>,
    ) -> Result<Arc<ClientConfig>, rustls::Error> {
        let loaded = self.current.load();
        let (roots, revocations) = (loaded.roots.clone(), self.revocations.clone());
        let verifier = PeerVerifier { roots, accept: Accept { roles, name }, revocations, returning: None };
        let mut config = ClientConfig::builder_with_details(Arc::clone(&self.provider), wall_time(&self.clock))
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&loaded.certified))));
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        config.enable_sni = false;
        Ok(Arc::new(config))
    }
}

// === impl Loaded ===

impl Loaded {
    fn read(
        files: &TlsFiles,
        cluster: &ClusterId,
        clock: &Arc<dyn Clock>,
        check: Option<&AuthoritiesCheck>,
        provider: &Arc<CryptoProvider>,
        shared: Shared<'_>,
    ) -> Result<Self, TlsError> {
        let (ca, cert, key) = (read(&files.ca)?, read(&files.cert)?, read(&files.key)?);
        warn_if_others_can_read(&files.key);
        let mut hasher = DefaultHasher::new();
        (&ca, &cert, &key).hash(&mut hasher);

        let authorities = certificates(&files.ca, &ca, AUTHORITIES_MAX, "one to eight CERTIFICATE blocks")?;
        let chain = certificates(&files.cert, &cert, 1 + INTERMEDIATES_MAX, "one to four CERTIFICATE blocks")?;
        let key = PrivateKeyDer::from_pem_slice(&key)
            .map_err(|_| TlsError::Content { path: files.key.clone(), expected: "one PRIVATE KEY block" })?;
        let certified = CertifiedKey::from_der(chain, key, provider)
            .map_err(|source| TlsError::Key { path: files.key.clone(), source })?;

        if let Some(problem) = check.and_then(|check| check(&ca).err()) {
            return Err(TlsError::NotBelieved { path: files.ca.clone(), problem });
        }
        let roots = Roots::new(&authorities, cluster.clone(), provider.signature_verification_algorithms)
            .map_err(|(number, source)| TlsError::Authority { path: files.ca.clone(), number, source })?;
        let [leaf, intermediates @ ..] = certified.cert.as_slice() else {
            return Err(TlsError::Content { path: files.cert.clone(), expected: "a certificate" });
        };
        let own = |source| match source {
            VerifyError::UnknownIssuer => TlsError::Issuer { cert: files.cert.clone(), ca: files.ca.clone() },
            source => TlsError::Certificate { path: files.cert.clone(), source },
        };
        // An expired or future certificate is checked as of a time within its validity: the caller decides whether to
        // use it.
        let (not_before_s, not_after_s) = certificate_validity_s(leaf).map_err(own)?;
        let at = verify::seconds((clock.unix_ms() / 1000).max(not_before_s).min(not_after_s));
        roots.verify(leaf, intermediates, Purpose::Server, at).map_err(own)?;
        let identity = roots.verify(leaf, intermediates, Purpose::Client, at).map_err(own)?;

        let certified = Arc::new(certified);
        let server = |port| server_config(port, provider, clock, &roots, &certified, shared);
        let (members, authority) = (server(Port::Members)?, server(Port::Authority)?);
        Ok(Self {
            identity,
            not_before_s,
            not_after_s,
            since_s: (not_before_s + BACKDATE_S).min(not_after_s.saturating_sub(u64::from(RENEWED_DAYS) * 24 * 3600)),
            members,
            authority,
            scrapers: server(Port::Scrapers)?,
            certified,
            authorities,
            roots,
            verified: Arc::default(),
            fingerprint: hasher.finish(),
        })
    }

    fn untimely(&self, files: &TlsFiles, clock: &dyn Clock) -> Option<TlsError> {
        let source = verify::check_time(self.not_before_s, self.not_after_s, clock.unix_ms() / 1000).err()?;
        let path = files.cert.clone();
        let mend = match self.identity.role {
            Role::Edge => format!(
                "if the authority does not renew it, which it can for `lifetimes.grace_days`, make a token with \
                 `cinnabar machine token {}`, then run `cinnabar edge enrol --again` here",
                self.identity.name
            ),
            Role::Authority => "the authority renews it by itself within ten minutes, or logs why it cannot".to_owned(),
            _ => format!(
                "have an operator with a valid one run `cinnabar pki renew {}`; if there is none, issue this one again \
                 (docs/disaster-recovery.md, \"Expired certificate\")",
                path.display()
            ),
        };
        Some(TlsError::Untimely { path, mend, source })
    }

    /// Time of the next renewal, in seconds since 1970.
    fn due_s(&self) -> u64 {
        self.since_s + self.not_after_s.saturating_sub(self.since_s) / RENEW_PARTS
    }

    fn leaf(&self) -> &CertificateDer<'static> {
        self.certified.cert.first().expect("`read` refuses an empty chain")
    }

    #[expect(clippy::cast_precision_loss, reason = "seconds since 1970 fit a double's 53 bits for ever")]
    fn publish(&self) {
        gauge!(metrics::CERTIFICATE_END).set(self.not_after_s as f64);
        let ends = self.authorities.iter().filter_map(|authority| certificate_validity_s(authority).ok());
        gauge!(metrics::CA_END).set(ends.map(|(_, end_s)| end_s).max().unwrap_or(0) as f64);
    }
}

fn server_config(
    port: Port,
    provider: &Arc<CryptoProvider>,
    clock: &Arc<dyn Clock>,
    roots: &Roots,
    certified: &Arc<CertifiedKey>,
    (revocations, returning): Shared<'_>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let (roles, protocol): (&[Role], _) = match port {
        Port::Members => (&Role::MEMBERS, ALPN),
        Port::Authority => (&AUTHORITYS_CALLERS, ALPN),
        Port::Scrapers => (&[Role::Scraper], HTTP1_ALPN),
    };
    let (roots, revocations) = (roots.clone(), revocations.clone());
    let returning = (port == Port::Authority).then(|| returning.clone());
    let verifier = PeerVerifier { roots, accept: Accept { roles, name: None }, revocations, returning };
    let mut config = ServerConfig::builder_with_details(Arc::clone(provider), wall_time(clock))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(certified))));
    config.alpn_protocols = vec![protocol.to_vec()];
    // The acceptor decides whether it is served.
    config.alpn_protocols.extend((port == Port::Members).then(|| HTTP1_ALPN.to_vec()));
    // A resumed session would skip the certificate: an expired one, or one of a withdrawn authority, would live on.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    file::read_bounded(path, FILE_BYTES_MAX).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

fn certificates(
    path: &Path,
    pem: &[u8],
    count_max: usize,
    expected: &'static str,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let refuse = || TlsError::Content { path: path.to_owned(), expected };
    let list = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().map_err(|_| refuse())?;
    if list.is_empty() || list.len() > count_max { Err(refuse()) } else { Ok(list) }
}

/// Only a warning: a rejection would break installations that distribute keys through a group.
fn warn_if_others_can_read(path: &Path) {
    if std::fs::metadata(path).is_ok_and(|data| data.permissions().mode() & 0o007 != 0) {
        tracing::warn!(path = %path.display(), "every user of this machine can read the private key; use mode 0600");
    }
}

fn unix_time(unix_ms: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(unix_ms))
}

/// Our clock behind the interface that rustls requires.
#[derive(derive_more::Debug)]
#[debug("WallTime")]
struct WallTime(Arc<dyn Clock>);

fn wall_time(clock: &Arc<dyn Clock>) -> Arc<WallTime> {
    Arc::new(WallTime(Arc::clone(clock)))
}

impl TimeProvider for WallTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.0.unix_ms()))
    }
}
