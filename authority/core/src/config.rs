//! Configuration of the authority: one TOML file for each process. Every key is documented here, and unknown keys are
//! refused.

pub mod hours;

use std::net::SocketAddr;
use std::path::PathBuf;

use cinnabar_runtime::config::DurationMs;
use cinnabar_runtime::telemetry::LogConfig;
use cinnabar_runtime::{AcceptorLimits, ClusterId, TlsFiles, users};
use serde::{Deserialize, Serialize};

use crate::config::hours::Hours;

/// Largest number of voters in the configuration.
pub const VOTERS_MAX: usize = 16;

/// The authority's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthorityConfig {
    /// The cluster; must be the one in the certificate and the one that `init` was given.
    pub cluster: ClusterId,
    /// The folder `serve` that `init` made: the key that signs records, audit log, control socket.
    pub data_dir: PathBuf,
    /// The issuer's process, which has the system secret keys and the CA's key. If left out, these keys are in
    /// `data_dir`, and in the memory of this process together with customers' keys.
    #[serde(default)]
    pub issuer: Option<IssuerSocket>,
    /// `host:port` of voters of the store, the preferred one first.
    pub voters: Vec<String>,
    /// Address for machines and operators, with mutual TLS.
    pub listen: SocketAddr,
    /// `host:port` at which machines reach the authority, which new machines get when they enrol; if left out, the port
    /// of `listen` at the host of the HTTPS address where they enrol.
    #[serde(default)]
    pub advertise: Option<String>,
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
    /// The inventory: data centres and machines. Read again on SIGHUP.
    pub inventory: PathBuf,
    /// The attribute schema; if left out, the default one. Read again on SIGHUP.
    #[serde(default)]
    pub schema: Option<PathBuf>,
    /// Keep the certificates with which every machine probes each kind of key; if false, they are deleted.
    #[serde(default = "canaries")]
    pub canaries: bool,
    /// Receiver of notices about policies that lose or regain holders; if left out, there is none.
    #[serde(default)]
    pub webhook: Option<WebhookConfig>,
    /// The CA from which customers can get certificates automatically; if left out, there is none.
    #[serde(default)]
    pub acme: Option<AcmeConfig>,
    /// Format and content of the log on standard error.
    #[serde(default)]
    pub log: LogConfig,
}

impl AuthorityConfig {
    /// `host:port` at which machines reach the authority; without the host if that is the one at which they enrol.
    pub fn address(&self) -> String {
        let usual = || match self.listen.ip().is_unspecified() {
            true => format!(":{}", self.listen.port()),
            false => self.listen.to_string(),
        };
        self.advertise.clone().unwrap_or_else(usual)
    }
}

const fn canaries() -> bool {
    true
}

fn handshakes_per_source() -> usize {
    AcceptorLimits::default().handshakes_per_source_max
}

/// Connection to the issuer's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerSocket {
    /// Its socket.
    pub socket: PathBuf,
    /// The user that it runs as, a name or a number; if left out, the user of this process.
    #[serde(default, deserialize_with = "users::one")]
    pub user: Option<u32>,
}

/// The configuration of the issuer's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerConfig {
    /// The folder `issuer` that `init` made: system secret keys, the CA's key, audit log, control socket.
    pub data_dir: PathBuf,
    /// The socket at which `serve` calls it.
    pub socket: PathBuf,
    /// Users that may call it, names or numbers; if empty, only its own user.
    #[serde(default, deserialize_with = "users::list")]
    pub users: Vec<u32>,
    /// Number of operators who must approve before a system secret key is destroyed, the keys are sealed to other
    /// recipients or unsealed outside `unseal_hours`, the cluster's CA is replaced, or a restored store or restored
    /// keys are used; with 0, no approval is needed.
    #[serde(default)]
    pub approvals: u8,
    /// Days and hours in UTC in which one operator may unseal, such as `mon-fri 08:00-18:00`; empty for any time.
    #[serde(default)]
    pub unseal_hours: Hours,
    /// Loopback address of `/livez`, `/readyz` and `/metrics`.
    #[serde(default)]
    pub admin_listen: Option<SocketAddr>,
    /// Bounds for its work within an hour.
    #[serde(default)]
    pub limits: IssuerLimits,
    /// Keys for machines while no operator has unsealed the system secret keys.
    #[serde(default)]
    pub unattended: UnattendedConfig,
    /// Format and content of the log on standard error.
    #[serde(default)]
    pub log: LogConfig,
}

/// Bounds for the issuer's work within an hour: more work means that an attacker controls its caller, or that the
/// cluster has grown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IssuerLimits {
    /// Attribute keys that it makes for machines.
    pub machine_keys: u32,
    /// Private halves of policies' keys that it opens.
    pub policy_keys: u32,
    /// Certificates that it issues.
    pub certificates: u32,
}

impl Default for IssuerLimits {
    fn default() -> Self {
        Self { machine_keys: 20_000, policy_keys: 20_000, certificates: 20_000 }
    }
}

/// Keys for machines while no operator has unsealed the system secret keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UnattendedConfig {
    /// An operator's key that the service manager gives the issuer: a name in `$CREDENTIALS_DIRECTORY`, or a path.
    /// Empty for none.
    pub credential: PathBuf,
    /// Largest number of attribute keys within an hour.
    pub machine_keys: u32,
    /// Number of attribute keys within an hour above which there is an alarm.
    pub alarm: u32,
}

impl Default for UnattendedConfig {
    fn default() -> Self {
        Self { credential: PathBuf::new(), machine_keys: 100, alarm: 20 }
    }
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
