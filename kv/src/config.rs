//! Configuration of a voter and of a replica: one TOML file each, every key documented here, unknown keys refused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use cinnabar_kv_api::StoreId;
use cinnabar_kv_api::limits::NAMESPACES_MAX;
pub use cinnabar_runtime::config::Invalid;
use cinnabar_runtime::config::{Bytes, DurationMs};
use cinnabar_runtime::local::{SlotLimits, SlotMetrics, Slots};
use cinnabar_runtime::{ClusterId, LogFormat, MemberLimits, NodeName, TlsFiles, users};
use serde::{Deserialize, Serialize};

use crate::limits::{
    CACHE_BYTES_DEFAULT, DOWNSTREAMS, HTTP_REQUESTS, LOCAL_CONNECTIONS_DEFAULT, LOCAL_CONNECTIONS_PER_USER_DEFAULT,
    LOCAL_REQUESTS, LOG_KEEP_BYTES_DEFAULT, RELAY_FAN_OUT_DEFAULT, RELAY_TIER_MAX, SCRUB_BYTES_PER_SECOND_DEFAULT,
    UPSTREAMS_MAX, VALUE_CACHE_BYTES_DEFAULT, WATCHES,
};
use crate::metrics::Metrics;
use crate::relays::{self, Discovery};
use crate::state::Selection;

macro_rules! node_config {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            /// Cluster name; must match the certificate.
            pub cluster: ClusterId,
            /// Name of the node; must match the certificate. Default: the name in the certificate.
            #[serde(default)]
            pub name: Option<NodeName>,
            /// Address of the gRPC server (mutual TLS).
            pub listen: SocketAddr,
            /// `host:port` at which other nodes reach this one. Default: `listen`.
            #[serde(default)]
            pub advertise: Option<String>,
            /// Directory for log, state and snapshots. Created if missing, accessible to this process's user only.
            pub data_dir: PathBuf,
            /// Unix socket for local readers, gRPC and HTTP.
            #[serde(default)]
            pub socket: Option<PathBuf>,
            /// Unix socket for local readers, RESP.
            #[serde(default)]
            pub resp_socket: Option<PathBuf>,
            /// Permissions and limits of both sockets.
            #[serde(default)]
            pub sockets: SocketsConfig,
            /// Watches and requests that one caller may have open.
            #[serde(default)]
            pub callers: CallersConfig,
            /// Loopback address for local readers, RESP. Needs `resp_listen_user`.
            #[serde(default)]
            pub resp_listen: Option<SocketAddr>,
            /// Local user whose namespaces every caller at `resp_listen` may read.
            #[serde(default)]
            pub resp_listen_user: Option<String>,
            /// Keys that are tracked for the cache of one RESP connection.
            #[serde(default = "resp_tracked_keys_max")]
            pub resp_tracked_keys_max: usize,
            /// Age of the data up to which it counts as fresh.
            #[serde(default = "fresh_within")]
            pub fresh_within: DurationMs,
            /// Does `/readyz` fail while the data is not fresh? `/readyz/fresh` always does.
            #[serde(default)]
            pub ready_needs_fresh: bool,
            /// Loopback address of `/livez`, `/readyz` and `/metrics`.
            #[serde(default)]
            pub admin_listen: Option<SocketAddr>,
            /// Address where scrapers on other hosts read the same pages, over TLS with a certificate of role
            /// `scraper`.
            #[serde(default)]
            pub metrics_listen: Option<SocketAddr>,
            /// `admin_listen` of a terminator on this machine. Scrapers then read its pages here, under `/terminator`.
            #[serde(default)]
            pub terminator_admin: Option<SocketAddr>,
            /// The same for `--admin-listen` of `cinnabar sync`, under `/sync`.
            #[serde(default)]
            pub sync_admin: Option<SocketAddr>,
            /// Certificate authority, certificate and key.
            pub tls: TlsFiles,
            /// `host:port` of the cluster's authority, which renews this node's certificate. Several are tried in turn.
            #[serde(default)]
            pub renew_from: Vec<String>,
            /// Attributes by which the plan of a rollout selects this node, each `label=value`.
            #[serde(default)]
            pub attributes: Vec<String>,
            /// Format and filter of the log on standard error.
            #[serde(default)]
            pub log: LogConfig,
            /// Bytes of the cache of long values.
            #[serde(default = "cache_bytes")]
            pub cache_bytes: Bytes,
            /// Bytes of log that are kept for nodes that fall behind. Nodes further behind take a snapshot.
            #[serde(default = "log_keep_bytes")]
            pub log_keep_bytes: Bytes,
            /// Bytes of stored records that the background scrub checks in a second; 0 turns it off.
            #[serde(default = "scrub_bytes_per_second")]
            pub scrub_bytes_per_second: Bytes,
            $($(#[$field_meta])* pub $field: $type,)*
        }

        impl $name {
            /// The configuration that both processes share.
            pub fn node(&self) -> NodeConfig {
                NodeConfig {
                    cluster: self.cluster.clone(),
                    name: self.name.clone(),
                    listen: self.listen,
                    advertise: self.advertise.clone().unwrap_or_else(|| self.listen.to_string()),
                    data_dir: self.data_dir.clone(),
                    socket: self.socket.clone(),
                    resp_socket: self.resp_socket.clone(),
                    sockets: self.sockets.clone(),
                    callers: self.callers,
                    resp_listen: self.resp_listen,
                    resp_listen_user: self.resp_listen_user.clone(),
                    resp_tracked_keys_max: self.resp_tracked_keys_max,
                    fresh_within: self.fresh_within,
                    ready_needs_fresh: self.ready_needs_fresh,
                    admin_listen: self.admin_listen,
                    metrics_listen: self.metrics_listen,
                    terminator_admin: self.terminator_admin,
                    sync_admin: self.sync_admin,
                    tls: self.tls.clone(),
                    renew_from: self.renew_from.clone(),
                    attributes: self.attributes.clone(),
                    log: self.log.clone(),
                    cache_bytes: self.cache_bytes.0,
                    log_keep_bytes: self.log_keep_bytes.0,
                    scrub_bytes_per_second: self.scrub_bytes_per_second.0,
                }
            }
        }
    };
}

node_config! {
    /// Configuration of `cinnabar voter`.
    VoterConfig {
        /// Heartbeats and elections.
        #[serde(default)]
        raft: RaftConfig,
        /// Address of the Prometheus that evaluates the queries of rollouts, over plain HTTP.
        #[serde(default)]
        prometheus: Option<SocketAddr>,
    }
}

node_config! {
    /// Configuration of `cinnabar replica`.
    ReplicaConfig {
        /// Upstreams to follow, `host:port`, the preferred one first; 1 to 16. Registered relays come before them.
        upstreams: Vec<String>,
        /// Follows no relay that `upstreams` does not list.
        #[serde(default)]
        pin_upstreams: bool,
        /// Registers this node as a relay of this tier, 1 to 8; 0 for none. It then follows only voters and relays of a
        /// lower tier.
        #[serde(default)]
        relay_tier: u32,
        /// Replicas and edge nodes that this node feeds as a relay.
        #[serde(default = "relay_fan_out")]
        relay_fan_out: usize,
        /// Store to follow from now on, whichever was followed before. Set it after a restore, then remove it again.
        #[serde(default)]
        follow_store: Option<String>,
        /// Keeps the state in memory: it is lost when the process ends. The log and snapshots that the replica passes
        /// on or fetches are in `data_dir` all the same. For tests and experiments.
        #[serde(default)]
        in_memory: bool,
        /// Namespaces whose records this node stores. Default: all.
        #[serde(default)]
        keep_namespaces: Option<Vec<NodeName>>,
        /// Namespaces whose long values this node fetches on demand. It stores their keys and short values.
        #[serde(default)]
        cache_namespaces: Vec<NodeName>,
        /// Bytes of disk for the fetched values of those namespaces.
        #[serde(default = "value_cache_bytes")]
        value_cache_bytes: Bytes,
    }
}

/// The configuration that both processes share, with defaults filled in. The fields are those of [`VoterConfig`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct NodeConfig {
    pub cluster: ClusterId,
    pub name: Option<NodeName>,
    pub listen: SocketAddr,
    pub advertise: String,
    pub data_dir: PathBuf,
    pub socket: Option<PathBuf>,
    pub resp_socket: Option<PathBuf>,
    pub sockets: SocketsConfig,
    pub callers: CallersConfig,
    pub resp_listen: Option<SocketAddr>,
    pub resp_listen_user: Option<String>,
    pub resp_tracked_keys_max: usize,
    pub fresh_within: DurationMs,
    pub ready_needs_fresh: bool,
    pub admin_listen: Option<SocketAddr>,
    pub metrics_listen: Option<SocketAddr>,
    pub terminator_admin: Option<SocketAddr>,
    pub sync_admin: Option<SocketAddr>,
    pub tls: TlsFiles,
    pub renew_from: Vec<String>,
    pub attributes: Vec<String>,
    pub log: LogConfig,
    pub cache_bytes: u64,
    pub log_keep_bytes: u64,
    pub scrub_bytes_per_second: u64,
}

/// The address of `resp_listen` and the id of `resp_listen_user`, checked.
pub(crate) fn resp_tcp(address: Option<SocketAddr>, user: Option<&str>) -> Result<Option<(SocketAddr, u32)>, Invalid> {
    let Some(address) = address else { return Ok(None) };
    if !address.ip().is_loopback() {
        return Err(Invalid::new("resp_listen", "must be a loopback address such as 127.0.0.1: it has no passwords"));
    }
    let problem = match user.map(users::number) {
        None => "is needed with resp_listen: name the local user whose namespaces all TCP callers may read",
        Some(None) => "is no user of this machine; create it, or write a number in quotes",
        Some(Some(user)) if users::is_privileged(user) => {
            "must not be root or the user of this process: every program on this machine could read all records"
        }
        Some(Some(user)) => return Ok(Some((address, user))),
    };
    Err(Invalid::new("resp_listen_user", problem))
}

/// Permissions and limits of the local sockets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SocketsConfig {
    /// Mode of the files, octal. By default everybody may connect: a reader sees only the namespaces that list it.
    pub mode: String,
    /// Group of the files, a name or a number. Default: the group of this process.
    pub group: Option<String>,
    /// Connections of all users, except root and the user of this process.
    pub connections_max: NonZeroUsize,
    /// Connections of one user.
    pub connections_per_user_max: NonZeroUsize,
}

impl Default for SocketsConfig {
    fn default() -> Self {
        let limit = |count| NonZeroUsize::new(count).expect("no default is 0");
        Self {
            mode: "0666".to_owned(),
            group: None,
            connections_max: limit(LOCAL_CONNECTIONS_DEFAULT),
            connections_per_user_max: limit(LOCAL_CONNECTIONS_PER_USER_DEFAULT),
        }
    }
}

impl SocketsConfig {
    /// The mode as a number.
    ///
    /// # Errors
    /// If it is not an octal number up to 0777.
    pub fn mode_bits(&self) -> Result<u32, Invalid> {
        let bits = u32::from_str_radix(&self.mode, 8).ok().filter(|bits| *bits <= 0o777);
        bits.ok_or_else(|| Invalid::new("sockets.mode", "must be an octal number up to 0777, such as \"0660\""))
    }

    /// Most connections at once: root and the user of this process are outside the total.
    pub fn descriptors(&self) -> usize {
        self.connections_per_user_max.get().saturating_mul(2).saturating_add(self.connections_max.get())
    }

    /// Creates the admission that the sockets of a node share.
    pub fn slots(&self, metrics: &Metrics) -> Slots {
        let (total_max, per_user_max) = (self.connections_max.get(), self.connections_per_user_max.get());
        let (evicted, refused) = (metrics.local_evicted.clone(), metrics.local_refused.clone());
        Slots::new(
            SlotLimits { total_max, per_user_max },
            SlotMetrics { open: metrics.local_open.clone(), evicted, refused },
        )
    }
}

/// The share of one caller, which is a certificate's identity or a local user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CallersConfig {
    /// Open watches, over gRPC and HTTP.
    pub watches_max: NonZeroUsize,
    /// HTTP requests in progress at `listen`, including watches.
    pub http_requests_max: NonZeroUsize,
    /// Requests in progress at `socket`, including watches.
    pub local_requests_max: NonZeroUsize,
}

impl Default for CallersConfig {
    fn default() -> Self {
        let share = |limits: MemberLimits| NonZeroUsize::new(limits.per_caller_max).expect("no default is 0");
        Self {
            watches_max: share(WATCHES),
            http_requests_max: share(HTTP_REQUESTS),
            local_requests_max: share(LOCAL_REQUESTS),
        }
    }
}

impl CallersConfig {
    pub(crate) fn watches(self) -> MemberLimits {
        with_share(WATCHES, self.watches_max)
    }

    pub(crate) fn http_requests(self) -> MemberLimits {
        with_share(HTTP_REQUESTS, self.http_requests_max)
    }

    pub(crate) fn local_requests(self) -> MemberLimits {
        with_share(LOCAL_REQUESTS, self.local_requests_max)
    }
}

/// The totals grow with the share, so that one caller never gets a larger part of them than by default.
fn with_share(default: MemberLimits, share: NonZeroUsize) -> MemberLimits {
    let factor = share.get().div_ceil(default.per_caller_max);
    MemberLimits {
        others_max: default.others_max.saturating_mul(factor),
        core_max: default.core_max.saturating_mul(factor),
        per_caller_max: share.get(),
    }
}

/// Format and filter of the log: as in `telemetry`, but with another default filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// `text` or `json`.
    pub format: LogFormat,
    /// A level, or `target=level` pairs.
    pub filter: String,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Text, filter: LOG_FILTER_DEFAULT.to_owned() }
    }
}

/// Heartbeats and elections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftConfig {
    /// Time between two heartbeats of the leader.
    pub heartbeat: DurationMs,
    /// Shortest time without a heartbeat after which a voter requests votes.
    pub election_min: DurationMs,
    /// Longest such time.
    pub election_max: DurationMs,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self { heartbeat: DurationMs(250), election_min: DurationMs(1000), election_max: DurationMs(2000) }
    }
}

/// Bytes of the configured attributes; those of an edge machine's record need the rest of a report's room.
const ATTRIBUTES_BYTES_MAX: usize = 8 * 1024;
/// Default log filter of a node: the consensus core logs every vote and every connection.
const LOG_FILTER_DEFAULT: &str = "info,openraft=warn,sled=warn";

fn resp_tracked_keys_max() -> usize {
    100_000
}

/// As long as a replica stays with an upstream that is behind.
fn fresh_within() -> DurationMs {
    DurationMs(crate::limits::UPSTREAM_BEHIND_MS_MAX)
}

fn cache_bytes() -> Bytes {
    Bytes(CACHE_BYTES_DEFAULT)
}

fn value_cache_bytes() -> Bytes {
    Bytes(VALUE_CACHE_BYTES_DEFAULT)
}

fn relay_fan_out() -> usize {
    RELAY_FAN_OUT_DEFAULT
}

fn log_keep_bytes() -> Bytes {
    Bytes(LOG_KEEP_BYTES_DEFAULT)
}

fn scrub_bytes_per_second() -> Bytes {
    Bytes(SCRUB_BYTES_PER_SECOND_DEFAULT)
}

impl NodeConfig {
    /// The labels and values of `attributes`.
    ///
    /// # Errors
    /// If an entry has another form, or its label is reserved or repeated.
    pub fn attributes(&self) -> Result<BTreeMap<String, String>, Invalid> {
        let invalid = |problem: String| Err(Invalid { field: "attributes", problem });
        if self.attributes.iter().map(|entry| entry.len() + 16).sum::<usize>() > ATTRIBUTES_BYTES_MAX {
            return invalid(format!("must have at most {ATTRIBUTES_BYTES_MAX} bytes, and each entry counts 16 more"));
        }
        let mut found = BTreeMap::new();
        for entry in &self.attributes {
            let Some((label, value)) = entry.split_once('=').filter(|(label, _)| !label.is_empty()) else {
                return invalid(format!("`{entry}` is not label=value"));
            };
            if ["node", "role", "stage"].contains(&label) || found.insert(label.to_owned(), value.to_owned()).is_some()
            {
                return invalid(format!("the label `{label}` is reserved or repeated: use another"));
            }
        }
        Ok(found)
    }
}

impl VoterConfig {
    /// Heartbeats and elections, checked.
    ///
    /// # Errors
    /// If the times do not fit together.
    pub fn timing(&self) -> Result<RaftConfig, Invalid> {
        let RaftConfig { heartbeat, election_min, election_max } = self.raft;
        let invalid = |field, problem: &str| Err(Invalid { field, problem: problem.to_owned() });
        if heartbeat.0 == 0 || heartbeat.0.saturating_mul(3) > election_min.0 {
            return invalid("raft.election_min", "must be at least three times raft.heartbeat, which must not be 0");
        }
        if election_min.0 >= election_max.0 {
            return invalid("raft.election_max", "must be more than raft.election_min");
        }
        Ok(self.raft)
    }
}

impl ReplicaConfig {
    /// The namespaces that this node keeps. A cached namespace is kept, whether or not `keep_namespaces` lists it.
    ///
    /// # Errors
    /// If the lists have more names than a store has namespaces.
    pub fn selection(&self) -> Result<Selection, Invalid> {
        let checked = |field, names: BTreeSet<NodeName>| match names.len() {
            0..=NAMESPACES_MAX => Ok(names),
            count => Err(Invalid { field, problem: format!("selects {count} namespaces, at most {NAMESPACES_MAX}") }),
        };
        let cached = checked("cache_namespaces", self.cache_namespaces.iter().cloned().collect())?;
        let kept = self.keep_namespaces.as_ref().map(|names| names.iter().chain(&cached).cloned().collect());
        Ok(Selection { kept: kept.map(|names| checked("keep_namespaces", names)).transpose()?, cached })
    }

    /// This node's part in discovery.
    ///
    /// # Errors
    /// If a number is out of range, or a relay lacks a whole copy or an address that others can dial.
    pub fn discovery(&self) -> Result<Discovery, Invalid> {
        let (tier, fan_out, fan_out_max) = (self.relay_tier, self.relay_fan_out, DOWNSTREAMS.others_max);
        if tier > RELAY_TIER_MAX {
            return Err(Invalid::new("relay_tier", format!("is {tier}, must be 0 (no relay) to {RELAY_TIER_MAX}")));
        }
        if !(1..=fan_out_max).contains(&fan_out) {
            return Err(Invalid::new("relay_fan_out", format!("is {fan_out}, must be 1 to {fan_out_max}")));
        }
        if tier > 0 && !self.selection()?.is_whole() {
            let problem = "a relay needs a whole copy: remove this key, or keep_namespaces and cache_namespaces";
            return Err(Invalid::new("relay_tier", problem));
        }
        let address = self.node().advertise;
        let is_wildcard = address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_unspecified() || it.port() == 0);
        if tier > 0 && (is_wildcard || !relays::is_address(&address)) {
            let problem = format!("a relay cannot register `{address}`: set the host:port at which others reach it");
            return Err(Invalid::new("advertise", problem));
        }
        Ok(Discovery { is_pinned: self.pin_upstreams, tier, fan_out })
    }

    /// The store to follow, if the operator names one.
    ///
    /// # Errors
    /// If it is not a store id, or the list of upstreams is empty or too long.
    pub fn follow(&self) -> Result<Option<StoreId>, Invalid> {
        if self.upstreams.is_empty() || self.upstreams.len() > UPSTREAMS_MAX {
            let problem = format!("has {} entries, must have 1 to {UPSTREAMS_MAX}", self.upstreams.len());
            return Err(Invalid { field: "upstreams", problem });
        }
        let parse = |text: &String| {
            text.parse().map_err(|_| Invalid {
                field: "follow_store",
                problem: "is not a store id: 32 hexadecimal digits, as `cinnabar status` shows it".to_owned(),
            })
        };
        self.follow_store.as_ref().map(parse).transpose()
    }
}
