//! Configuration of an edge node: one TOML file. Every key is documented here, and unknown keys are refused.

#[cfg(test)]
pub(crate) mod tests;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cinnabar_kv::config::ReplicaConfig;
use cinnabar_runtime::config::{DurationMs, Invalid};
use cinnabar_runtime::users;
use serde::{Deserialize, Serialize};

use crate::keyserver_client::addresses::Network;
use crate::limits::{
    ATTEMPT_TIMEOUT, DEADLINE_MS_MAX, FRESH_MS, LISTED_CONNECTIONS_PER_USER_DEFAULT, POD_MACHINES_MAX, ROUTE_DEADLINE,
    UIDS_MAX,
};
use crate::record_index::Staleness;

/// Configuration of `cinnabar edge`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EdgeConfig {
    /// OTLP/HTTP port of the collector that receives the spans of sampled handshakes.
    #[serde(default)]
    pub trace_collector: Option<SocketAddr>,
    /// The embedded copy of the store: every key of `cinnabar replica`.
    pub replica: ReplicaConfig,
    /// The port on which this machine signs for its peers.
    pub signer: SignerConfig,
    /// The socket for the services of this machine.
    pub local: LocalConfig,
    /// The listener for clients of the Keyless protocol.
    #[serde(default)]
    pub keyless: KeylessConfig,
    /// The identity of this machine.
    #[serde(default)]
    pub machine: MachineConfig,
    /// The address of the authority.
    pub authority: AuthorityConfig,
    /// Maximum age of the data with which this machine still signs for others.
    #[serde(default)]
    pub staleness: StalenessConfig,
    /// Requests for signatures to peers.
    #[serde(default)]
    pub router: RouterConfig,
}

/// `[signer]`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignerConfig {
    /// Address on which peers are served, over mutual TLS.
    pub listen: SocketAddr,
    /// `host:port` under which peers reach this machine. Default: `listen`.
    #[serde(default)]
    pub advertise: Option<String>,
}

/// `[keyless]`. The listener is disabled unless `listen` or `socket` is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KeylessConfig {
    /// Address on which clients are served, over mutual TLS.
    pub listen: Option<SocketAddr>,
    /// Unix socket on which clients are served, also over mutual TLS.
    pub socket: Option<PathBuf>,
    /// The certificate that clients see, then the intermediate ones; PEM.
    pub cert: Option<PathBuf>,
    /// Its private key; PEM.
    pub key: Option<PathBuf>,
}

impl KeylessConfig {
    /// The files of certificate and key; none if the listener is disabled.
    ///
    /// # Errors
    /// [`Invalid`] if the listener is enabled and one of them is missing.
    pub fn files(&self) -> Result<Option<(PathBuf, PathBuf)>, Invalid> {
        if self.listen.is_none() && self.socket.is_none() {
            return Ok(None);
        }
        let missing = |field| Invalid::new(field, "is missing: keyless.listen and keyless.socket need this PEM file");
        let cert = self.cert.clone().ok_or_else(|| missing("keyless.cert"))?;
        Ok(Some((cert, self.key.clone().ok_or_else(|| missing("keyless.key"))?)))
    }
}

/// `[local]`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalConfig {
    /// Unix socket for services of this machine: certificates and signatures.
    pub socket: PathBuf,
    /// Users whose processes may request signatures. Default: the user of this process.
    #[serde(default, deserialize_with = "users::list")]
    pub allow_uids: Vec<u32>,
    /// Users whose processes may read secrets (`cinnabar secret get`), and set distances in a demonstration. Default:
    /// the user of this process.
    #[serde(default, deserialize_with = "users::list")]
    pub secret_uids: Vec<u32>,
    /// Connections of each user in these lists.
    #[serde(default = "connections_per_user")]
    pub connections_per_user_max: u32,
}

fn connections_per_user() -> u32 {
    LISTED_CONNECTIONS_PER_USER_DEFAULT
}

/// `[machine]`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MachineConfig {
    /// The file with the pins that `cinnabar edge enrol` wrote. Default: `trust.toml` in `replica.data_dir`.
    pub trust: Option<PathBuf>,
    /// The key that this machine's attribute keys are sealed to. Its file must not be on the disk of the data
    /// directory: use a file on another mount, or one that systemd-creds decrypts with the TPM (under
    /// `$CREDENTIALS_DIRECTORY`).
    pub sealing_key: Option<PathBuf>,
    /// Keep attribute keys in an unencrypted file. Refused unless the system is a demonstration.
    pub insecure_machine_key: bool,
}

/// `[authority]`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthorityConfig {
    /// `host:port` on which the authorities serve machines, separated by commas. One is enough: it names the others.
    pub address: String,
}

/// `[staleness]`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StalenessConfig {
    /// Maximum age of the authority's newest signed head with which this machine still signs for others.
    pub head_max: DurationMs,
    /// Maximum age of the store's newest checkpoint with which this machine still signs for others.
    pub remote_stale_max: DurationMs,
}

impl Default for StalenessConfig {
    fn default() -> Self {
        Self { head_max: DurationMs(3 * 86_400_000), remote_stale_max: DurationMs(12 * 3_600_000) }
    }
}

/// `[router]`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RouterConfig {
    /// Maximum time for a signature by another machine, all attempts together, even if the request allows more. A
    /// request without a time limit gets 3 s.
    pub deadline: DurationMs,
    /// Maximum time for one attempt. A distant peer gets at least two round trips, and six over a new connection.
    pub attempt: DurationMs,
    /// Most machines of this data center that share their connections to others; 1 for direct connections. Default: 1
    /// below 50 data centers, otherwise 32.
    pub pod_size: Option<usize>,
    /// Simulated distances to other data centers. Refused unless the system is a demonstration.
    pub distance: Option<PathBuf>,
    /// Networks in which customers' key servers may be, in addition to public addresses. Every customer can make this
    /// machine connect to them.
    pub key_server_networks: Vec<Network>,
}

impl Default for RouterConfig {
    fn default() -> Self {
        let ms = |time: Duration| DurationMs(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        Self {
            deadline: ms(ROUTE_DEADLINE),
            attempt: ms(ATTEMPT_TIMEOUT),
            pod_size: None,
            distance: None,
            key_server_networks: Vec::new(),
        }
    }
}

fn invalid<T>(field: &'static str, problem: impl Into<String>) -> Result<T, Invalid> {
    Err(Invalid::new(field, problem))
}

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0) && !text.contains(char::is_whitespace)
    })
}

impl EdgeConfig {
    /// Checks the rules that the types of the fields do not enforce.
    ///
    /// # Errors
    /// [`Invalid`], with the field and the allowed values.
    pub fn check(&self) -> Result<(), Invalid> {
        let machine = &self.machine;
        match (&machine.sealing_key, machine.insecure_machine_key) {
            (None, false) => {
                return invalid(
                    "machine.sealing_key",
                    "is missing: name a file that is not on the data directory's disk; `cinnabar edge enrol` makes it",
                );
            }
            (Some(_), true) => {
                return invalid("machine.insecure_machine_key", "conflicts with machine.sealing_key: remove one");
            }
            _ => {}
        }
        if let Some(path) = &machine.sealing_key
            && path.starts_with(&self.replica.data_dir)
        {
            return invalid(
                "machine.sealing_key",
                "is inside replica.data_dir: whoever takes the directory would have the key too",
            );
        }
        if !self.replica.renew_from.is_empty() {
            return invalid("replica.renew_from", "is for other nodes: an edge node renews at authority.address");
        }
        let advertised = self.address();
        if !is_address(&advertised) || (self.signer.advertise.is_none() && self.signer.listen.ip().is_unspecified()) {
            return invalid("signer.advertise", "must be host:port under which peers reach this machine");
        }
        if self.signer.listen.ip() == std::net::Ipv4Addr::UNSPECIFIED && advertised.starts_with('[') {
            return invalid(
                "signer.listen",
                "accepts only IPv4, but peers get an IPv6 address: write [::] as its host",
            );
        }
        self.keyless.files()?;
        if !self.authority.address.split(',').all(is_address) {
            return invalid("authority.address", "must be host:port, or several of them separated by commas");
        }
        for (field, uids) in
            [("local.allow_uids", &self.local.allow_uids), ("local.secret_uids", &self.local.secret_uids)]
        {
            if uids.len() > UIDS_MAX {
                return invalid(field, format!("has {} entries, may have {UIDS_MAX}", uids.len()));
            }
        }
        if self.local.connections_per_user_max == 0 {
            return invalid("local.connections_per_user_max", "must be at least 1");
        }
        let StalenessConfig { head_max, remote_stale_max } = self.staleness;
        for (field, value) in [("staleness.head_max", head_max), ("staleness.remote_stale_max", remote_stale_max)] {
            if value.0 < FRESH_MS {
                return invalid(field, "must be at least 5m");
            }
        }
        let RouterConfig { deadline, attempt, .. } = &self.router;
        if !(1..=DEADLINE_MS_MAX).contains(&deadline.0) {
            return invalid("router.deadline", "must be 1ms to 10s");
        }
        if attempt.0 == 0 || attempt > deadline {
            return invalid("router.attempt", "must be more than 0 and at most router.deadline");
        }
        if self.router.pod_size.is_some_and(|size| !(1..=POD_MACHINES_MAX).contains(&size)) {
            return invalid("router.pod_size", format!("must be 1 (direct connections) to {POD_MACHINES_MAX}"));
        }
        Ok(())
    }

    /// `host:port` under which peers reach this machine.
    pub fn address(&self) -> String {
        self.signer.advertise.clone().unwrap_or_else(|| self.signer.listen.to_string())
    }

    /// Path of the file with the pins.
    pub fn trust(&self) -> PathBuf {
        self.machine.trust.clone().unwrap_or_else(|| self.replica.data_dir.join("trust.toml"))
    }

    /// Maximum age of the data with which this machine still signs for others.
    pub fn staleness(&self) -> Staleness {
        let StalenessConfig { head_max, remote_stale_max } = self.staleness;
        Staleness { head_max_ms: head_max.0, remote_stale_max_ms: remote_stale_max.0 }
    }
}
