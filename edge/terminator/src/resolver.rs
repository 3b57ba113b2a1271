//! Finds the configuration of the TLS library for a server name.
//!
//! Flow: the client-hello callback reads the name. The edge node returns the certificates that serve it now, and the
//! name under which they serve, which may be a wildcard. The configuration for exactly these certificates is taken from
//! the cache, or built. Invariant: the edge node is queried at every handshake, so that a deleted or replaced
//! certificate is not used again, and neither are its tickets: a configuration belongs to one name and one set of
//! certificate ids and versions. The name from the visitor is not a key of the cache: all names under a wildcard share
//! one entry. The cache is limited in names and in bytes: a certificate may have a hundred names, and each has its own
//! configuration.

use std::future::Future;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base64ct::{Base64, Encoding};
use bytes::Bytes;
use cinnabar_daemon::Env;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto::Certificate;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use s2n_tls::callbacks::{ClientHelloCallback, ConnectionFuture, WallClock};
use s2n_tls::cert_chain;
use s2n_tls::config::{Builder, Config};
use s2n_tls::connection::Connection;
use s2n_tls::error::Error;
use s2n_tls::security::Policy;
use tokio::time::Instant;

use crate::config::TerminatorConfig;
use crate::handshake::{Refused, Watch};
use crate::limits::{BYTES_PER_CERTIFICATE_BYTE, CERTIFICATES_MAX, CHAIN_MAX, NAME_BYTES, NAME_BYTES_MAX};
use crate::metrics::Metrics;
use crate::private_key::{Chosen, RemoteKey};
use crate::tickets::TicketKeys;

/// The library's security policy: TLS 1.2 and 1.3, only ECDHE with AES-GCM or ChaCha20, X25519, P-256 and hybrids with
/// ML-KEM. Of the dated policies in this version of the library, it is the newest with forward secrecy with which
/// common clients need no second round trip: later ones allow RSA key exchange or CBC again, or omit X25519.
pub const POLICY: &str = "20251014";

/// AlgorithmIdentifier of a key on P-384: id-ecPublicKey, secp384r1; RFC 5480 section 2.1.1.
const P384: &[u8] =
    &[0x30, 0x10, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22];

/// Length of a line of PEM in characters, RFC 7468 section 2.
const PEM_LINE: usize = 64;

/// A certificate's zone, id and version, and a hash of its chain. The hash is needed because versions can be used again
/// after a restore of the store.
type Version = (String, String, u64, u64);

/// A name's configuration.
struct Served {
    versions: Vec<Version>,
    config: Config,
    keys: TicketKeys,
    /// Approximate memory that it uses, in bytes.
    bytes: u64,
}

/// Weight of a cache entry: its bytes, but at least the share of one name in the maximum number of names.
#[derive(Clone)]
struct Weight {
    least: u64,
}

impl Weighter<String, Arc<Served>> for Weight {
    fn weight(&self, _: &String, served: &Arc<Served>) -> u64 {
        served.bytes.max(self.least)
    }
}

/// Configurations by name, with the names as the edge node returns them.
pub struct Resolver {
    edge: EdgeClient,
    env: Env,
    metrics: Metrics,
    alpn: Vec<String>,
    blinding_seconds: u32,
    ticket_key_life: Duration,
    served: Cache<String, Arc<Served>, Weight>,
    /// Lock for building: two handshakes that build for the same name would have different ticket keys.
    building: Mutex<()>,
}

impl Resolver {
    /// The configuration of a connection before its name is known.
    ///
    /// # Errors
    /// An error of the library.
    pub fn base(conf: &TerminatorConfig, edge: EdgeClient, env: Env, metrics: Metrics) -> Result<Config, Error> {
        let (names, bytes) = (conf.limits.names, conf.limits.names_bytes.0);
        let weight = Weight { least: (bytes / names as u64).max(1) };
        // A small cache expects few entries: it is divided into parts, and each must have space for the largest
        // entries.
        let expected = names.min(usize::try_from(bytes / NAME_BYTES).unwrap_or(names));
        let resolver = Arc::new(Self {
            edge,
            env,
            metrics,
            alpn: conf.alpn.clone(),
            blinding_seconds: conf.limits.blinding_seconds(),
            ticket_key_life: conf.limits.ticket_key_life.as_duration(),
            served: Cache::with_weighter(expected, bytes, weight),
            building: Mutex::new(()),
        });
        let mut config = resolver.builder()?;
        config.set_client_hello_callback(ByName(resolver))?;
        config.build()
    }

    fn builder(&self) -> Result<Builder, Error> {
        let mut config = Builder::new();
        config
            .with_system_certs(false)?
            .set_security_policy(&Policy::from_version(POLICY)?)?
            .set_max_blinding_delay(self.blinding_seconds)?
            .set_wall_clock(Wall(self.env.clone()))?;
        Ok(config)
    }

    async fn resolve(&self, name: String, deadline: Instant) -> Result<Config, Refused> {
        let left = deadline.saturating_duration_since(self.env.clock.now());
        let found = self.edge.certificates_through_restarts(&name, left).await;
        let found = found.map_err(|status| Refused::Edge(status.message().to_owned()))?;
        let Some(first) = found.first() else {
            self.served.remove(&name);
            self.metrics.names_kept.set(self.served.len() as f64);
            self.metrics.unknown_names.increment(1);
            return Err(Refused::UnknownName(name));
        };
        let name = first.serves.clone();
        let mut versions: Vec<Version> = found
            .iter()
            .map(|found| (found.zone.clone(), found.id.clone(), found.version, hash_of(&found.chain)))
            .collect();
        versions.sort_unstable();
        if let Some(config) = self.kept(&name, &versions) {
            return Ok(config);
        }
        let _building = self.building.lock();
        if let Some(config) = self.kept(&name, &versions) {
            return Ok(config);
        }
        let internal = |error: &dyn std::fmt::Display| Refused::Internal(error.to_string());
        let last = self.served.get(&name).filter(|served| served.versions == versions);
        let keys = match last {
            Some(served) => served.keys.rotated(&self.env, self.ticket_key_life),
            None => TicketKeys::new(&self.env),
        };
        let keys = keys.map_err(|error| internal(&error))?;
        let config = self.build(&found, &keys)?;
        let bytes = memory(&found);
        self.served.insert(name, Arc::new(Served { versions, config: config.clone(), keys, bytes }));
        self.metrics.names_kept.set(self.served.len() as f64);
        Ok(config)
    }

    fn kept(&self, name: &str, versions: &[Version]) -> Option<Config> {
        let served = self.served.get(name)?;
        let current = served.versions == versions && !served.keys.is_old(self.env.clock.now(), self.ticket_key_life);
        current.then(|| served.config.clone())
    }

    fn build(&self, certificates: &[Certificate], keys: &TicketKeys) -> Result<Config, Refused> {
        let internal = |error: Error| Refused::Internal(error.to_string());
        let mut config = self.builder().map_err(internal)?;
        if certificates.len() > CERTIFICATES_MAX {
            return Err(Refused::Edge(format!("{} certificates for one name", certificates.len())));
        }
        let mut chains = Vec::with_capacity(certificates.len());
        for certificate in certificates {
            let bad = |problem: String| Refused::Certificate { id: certificate.id.clone(), problem };
            chains.push(chain(certificate).map_err(bad)?);
        }
        // Set as defaults: the edge node has chosen them for this name, so the library needs no index of all names.
        config.set_default_chains(chains).map_err(internal)?;
        let key = RemoteKey::new(self.edge.clone(), self.env.clone(), self.metrics.clone());
        config.set_private_key_callback(key).map_err(internal)?;
        config.set_application_protocol_preference(&self.alpn).map_err(internal)?;
        keys.install(&mut config, self.ticket_key_life).map_err(internal)?;
        config.build().map_err(internal)
    }
}

/// Distinguishes chains. Nobody gains anything from a collision: both chains belong to the same certificate.
fn hash_of(chain: &[Bytes]) -> u64 {
    let mut hasher = DefaultHasher::new();
    chain.hash(&mut hasher);
    hasher.finish()
}

/// Approximate memory of a configuration with these certificates, in bytes.
fn memory(certificates: &[Certificate]) -> u64 {
    let chains = certificates.iter().flat_map(|certificate| &certificate.chain);
    NAME_BYTES + BYTES_PER_CERTIFICATE_BYTE * chains.map(|der| der.len() as u64).sum::<u64>()
}

/// The library's chain, without a key.
fn chain(certificate: &Certificate) -> Result<cert_chain::CertificateChain<'static>, String> {
    let leaf = certificate.chain.first().filter(|_| certificate.chain.len() <= CHAIN_MAX);
    let leaf = leaf.ok_or_else(|| format!("a chain of {} certificates", certificate.chain.len()))?;
    let spki_sha256 = certificate.spki_sha256.as_ref().try_into().map_err(|_| "SPKI: not 32 bytes".to_owned())?;
    let p384 = leaf.windows(P384.len()).any(|window| window == P384);
    let chosen = Chosen { zone: certificate.zone.clone(), id: certificate.id.clone(), spki_sha256, p384 };
    let mut pem = String::new();
    for der in &certificate.chain {
        pem.push_str("-----BEGIN CERTIFICATE-----\n");
        let text = Base64::encode_string(der);
        for line in text.as_bytes().chunks(PEM_LINE) {
            pem.extend(line.iter().map(|byte| char::from(*byte)));
            pem.push('\n');
        }
        pem.push_str("-----END CERTIFICATE-----\n");
    }
    let build = || {
        let mut chain = cert_chain::Builder::new()?;
        chain.load_public_pem(pem.as_bytes())?;
        chain.set_application_context(chosen)?;
        chain.build()
    };
    build().map_err(|error: Error| error.to_string())
}

/// The client-hello callback.
struct ByName(Arc<Resolver>);

impl ClientHelloCallback for ByName {
    fn on_client_hello(&self, connection: &mut Connection) -> Result<Option<Pin<Box<dyn ConnectionFuture>>>, Error> {
        let watch = Watch::of(connection)?;
        // Without the extension the library returns an error, not an empty name.
        let sent = connection.client_hello().and_then(|hello| hello.server_name()).unwrap_or_default();
        if sent.is_empty() {
            return Err(watch.refuse(Refused::NoName));
        }
        let Some(name) = server_name(&sent) else {
            self.0.metrics.unknown_names.increment(1);
            return Err(watch.refuse(Refused::UnknownName(String::from_utf8_lossy(&sent).into_owned())));
        };
        let _ = watch.server_name.set(name.clone());
        let (resolver, deadline) = (self.0.clone(), watch.deadline);
        let config = Mutex::new(Box::pin(async move { resolver.resolve(name, deadline).await }) as Resolution);
        Ok(Some(Box::pin(Resolving { config, watch })))
    }
}

/// A host name of RFC 6066 section 3 in lower case; none if it cannot be a name that we serve.
fn server_name(sent: &[u8]) -> Option<String> {
    let valid = sent.len() <= NAME_BYTES_MAX
        && sent.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'));
    valid.then(|| sent.iter().map(|byte| char::from(byte.to_ascii_lowercase())).collect())
}

type Resolution = Pin<Box<dyn Future<Output = Result<Config, Refused>> + Send>>;

/// A requested configuration. The lock is never locked: it only makes the future `Sync`, which the library requires.
struct Resolving {
    config: Mutex<Resolution>,
    watch: Arc<Watch>,
}

impl ConnectionFuture for Resolving {
    fn poll(mut self: Pin<&mut Self>, connection: &mut Connection, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let Poll::Ready(resolved) = self.config.get_mut().as_mut().poll(cx) else { return Poll::Pending };
        Poll::Ready(match resolved {
            Ok(config) => connection.set_config(config).map(Connection::server_name_extension_used),
            Err(refused) => Err(self.watch.refuse(refused)),
        })
    }
}

/// Wall time for tickets.
struct Wall(Env);

impl WallClock for Wall {
    fn get_time_since_epoch(&self) -> Duration {
        Duration::from_millis(self.0.clock.unix_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_lower_case_or_none() {
        assert_eq!(server_name(b"Shop.Example").as_deref(), Some("shop.example"));
        for bad in [&b"a/b"[..], b"a b", b"\xff", b"a\0", &[b'a'; NAME_BYTES_MAX + 1]] {
            assert_eq!(server_name(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn the_library_knows_the_security_policy() {
        Builder::new().set_security_policy(&Policy::from_version(POLICY).unwrap()).unwrap();
        let none = Policy::from_version("20991231").unwrap();
        assert!(Builder::new().set_security_policy(&none).is_err(), "an unknown one is an error");
    }
}
