//! Configuration of the issuer: one TOML file. Every key is documented here, and unknown keys are refused.

pub mod hours;

use std::net::SocketAddr;
use std::path::PathBuf;

use cinnabar_runtime::pki::Lifetimes;
use cinnabar_runtime::telemetry::LogConfig;
use cinnabar_runtime::{Role, users};
use serde::{Deserialize, Serialize};

use self::hours::Hours;

/// The configuration of the issuer's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerConfig {
    /// The directory `issuer` that `init` made: system secret keys, the CA's key, audit log, control socket.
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
    /// Lifetimes of certificates, and the time after their expiry in which they can be renewed.
    #[serde(default)]
    pub lifetimes: Lifetimes,
    /// The OpenID provider at which people sign in for short-lived certificates; if left out, there is none.
    #[serde(default)]
    pub oidc: Option<OidcConfig>,
    /// Keys for machines while no operator has unsealed the system secret keys.
    #[serde(default)]
    pub unattended: UnattendedConfig,
    /// Format and content of the log on standard error.
    #[serde(default)]
    pub log: LogConfig,
}

/// An OpenID provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OidcConfig {
    /// Its issuer URL, exactly as in the claim `iss`.
    pub provider: String,
    /// CA certificates that verify it, PEM; if left out, those of the operating system.
    pub ca: Option<PathBuf>,
    /// The client for which ID tokens must have been issued.
    pub client_id: String,
    /// The claim for the readable part of a person's name.
    pub name_claim: String,
    /// The claim with a person's groups.
    pub groups_claim: String,
    /// Validity of a certificate, in hours.
    pub hours: u32,
    /// The groups whose members get each role.
    pub groups: RoleGroups,
}

impl Default for OidcConfig {
    fn default() -> Self {
        Self {
            provider: String::new(),
            ca: None,
            client_id: "cinnabar".to_owned(),
            name_claim: "email".to_owned(),
            groups_claim: "groups".to_owned(),
            hours: 8,
            groups: RoleGroups::default(),
        }
    }
}

/// The provider's groups for each role that a person can have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RoleGroups {
    /// Groups of operators.
    pub operator: Vec<String>,
    /// Groups of people who use namespaces.
    pub service: Vec<String>,
    /// Groups of people who read metrics.
    pub scraper: Vec<String>,
}

impl RoleGroups {
    /// The roles with their groups. A member of several groups gets the first role.
    pub fn by_role(&self) -> [(Role, &[String]); 3] {
        [(Role::Operator, &self.operator), (Role::Service, &self.service), (Role::Scraper, &self.scraper)]
    }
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
