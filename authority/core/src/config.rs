//! Configuration of the authority: one TOML file. Every key is documented here, and unknown keys are refused.

use std::net::SocketAddr;
use std::path::PathBuf;

pub use cinnabar_key_storage::audit::AuditConfig;
pub use cinnabar_key_storage::remote::IssuerSocket;
use cinnabar_runtime::config::DurationMs;
use cinnabar_runtime::telemetry::LogConfig;
use cinnabar_runtime::{AcceptorLimits, ClusterId, TlsFiles};
use serde::{Deserialize, Serialize};

/// Largest number of voters in the configuration.
pub const VOTERS_MAX: usize = 16;

/// The authority's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthorityConfig {
    /// The cluster; must be the one in the certificate and the one that `init` was given.
    pub cluster: ClusterId,
    /// The directory `serve` that `init` made: the key that signs records, audit log, control socket.
    pub data_dir: PathBuf,
    /// The issuer's process, which has the system secret keys and the CA's key.
    pub issuer: IssuerSocket,
    /// `host:port` of voters of the store, the preferred one first.
    pub voters: Vec<String>,
    /// Address for machines and operators, with mutual TLS.
    pub listen: SocketAddr,
    /// `host:port` at which machines reach the authority, which new machines get when they enrol; if left out, the port
    /// of `listen` at the host of the HTTPS address where they enrol.
    #[serde(default)]
    pub advertise: Option<String>,
    /// `host:port` of the other authorities of the cluster, as machines reach them.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Largest number of unfinished handshakes at `listen` from one source address; 0 for no bound, behind a load
    /// balancer.
    #[serde(default = "handshakes_per_source")]
    pub handshakes_per_source: usize,
    /// HTTPS for customers; if left out, there is none.
    #[serde(default)]
    pub customers: Option<CustomersConfig>,
    /// Loopback address of `/livez`, `/readyz` and `/metrics`.
    #[serde(default)]
    pub admin_listen: Option<SocketAddr>,
    /// Address of the same pages for other hosts, over TLS with a certificate of role `scraper`.
    #[serde(default)]
    pub metrics_listen: Option<SocketAddr>,
    /// Certificate authority, certificate (role `authority`) and key.
    pub tls: TlsFiles,
    /// The inventory: data centers and machines. Read again on SIGHUP.
    pub inventory: PathBuf,
    /// The attribute schema; if left out, the default one. Read again on SIGHUP.
    #[serde(default)]
    pub schema: Option<PathBuf>,
    /// Keep the certificates with which every machine probes each kind of key; if false, they are deleted.
    #[serde(default = "canaries")]
    pub canaries: bool,
    /// Age of a policy key at which a rotation is due.
    #[serde(default = "policy_key_max_age")]
    pub policy_key_max_age: DurationMs,
    /// Receiver of notices about policies that lose or regain holders; if left out, there is none.
    #[serde(default)]
    pub webhook: Option<WebhookConfig>,
    /// The CA from which customers can get certificates automatically; if left out, there is none.
    #[serde(default)]
    pub acme: Option<AcmeConfig>,
    /// Budgets and segments of the audit log.
    #[serde(default)]
    pub audit: AuditConfig,
    /// Format and content of the log on standard error.
    #[serde(default)]
    pub log: LogConfig,
}

impl AuthorityConfig {
    /// `host:port` at which machines reach this authority and its peers, separated by commas. The first lacks its host
    /// if that is the one at which they enrol.
    pub fn address(&self) -> String {
        let usual = || match self.listen.ip().is_unspecified() {
            true => format!(":{}", self.listen.port()),
            false => self.listen.to_string(),
        };
        [vec![self.advertise.clone().unwrap_or_else(usual)], self.peers.clone()].concat().join(",")
    }
}

const fn canaries() -> bool {
    true
}

const fn policy_key_max_age() -> DurationMs {
    DurationMs(crate::limits::POLICY_KEY_MAX_AGE_MS_DEFAULT)
}

fn handshakes_per_source() -> usize {
    AcceptorLimits::default().handshakes_per_source_max
}

/// An ACME CA. Setting it agrees to the CA's terms of service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcmeConfig {
    /// Address of its directory, `https://HOST/PATH`.
    pub directory: String,
    /// CA certificates that verify its HTTPS certificate, PEM; if left out, those of the operating system.
    #[serde(default)]
    pub ca: Option<PathBuf>,
    /// Addresses at which the CA can reach the operator, such as `mailto:ops@example.net`.
    #[serde(default)]
    pub contact: Vec<String>,
    /// Shortest time between two attempts for one certificate; it doubles with each failure in a row.
    #[serde(default = "acme_retry")]
    pub retry: DurationMs,
}

const fn acme_retry() -> DurationMs {
    DurationMs(crate::limits::ACME_RETRY_MS_DEFAULT)
}

/// A receiver of notices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookConfig {
    /// Its address, `https://HOST/PATH`.
    pub url: String,
    /// File with one line, `NAME: VALUE`: a header that authenticates the sender. Others must not be able to read it.
    #[serde(default)]
    pub header_file: Option<PathBuf>,
    /// CA certificates that verify the receiver's certificate, PEM; if left out, those of the operating system.
    #[serde(default)]
    pub ca: Option<PathBuf>,
    /// Largest number of attempts to send one message.
    #[serde(default = "webhook_attempts")]
    pub attempts: u32,
    /// Shortest time between two messages.
    #[serde(default = "webhook_interval")]
    pub interval: DurationMs,
}

const fn webhook_attempts() -> u32 {
    crate::limits::WEBHOOK_ATTEMPTS_DEFAULT
}

const fn webhook_interval() -> DurationMs {
    DurationMs(crate::limits::WEBHOOK_INTERVAL_MS_DEFAULT)
}

/// HTTPS for customers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CustomersConfig {
    /// Address for HTTPS.
    pub listen: SocketAddr,
    /// The certificate that customers see, PEM, with its chain.
    pub cert: PathBuf,
    /// Its private key, PEM.
    pub key: PathBuf,
    /// Largest number of connections without credentials from one IPv4 address or IPv6 /64 network; 0 for no bound,
    /// behind a load balancer that hides the addresses.
    #[serde(default = "per_source")]
    pub per_source: usize,
}

const fn per_source() -> usize {
    crate::limits::NEW_PER_SOURCE_MAX
}
