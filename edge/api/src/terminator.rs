//! Configuration of a terminator: one TOML file. Every key is documented here, and unknown keys are refused.
//!
//! It is part of the contract because the enrolment of a machine writes this file, without linking the terminator.

pub mod limits;

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;

pub use cinnabar_runtime::config::Invalid;
use cinnabar_runtime::config::{Bytes, DurationMs};
pub use cinnabar_runtime::telemetry::LogConfig;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::limits::BUDGET_MAX;

/// Start of the alarm in an edge node's status with which its terminator is not ready.
pub const ISOLATED: &str = "isolated: ";

/// Configuration of `cinnabar-terminator`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TerminatorConfig {
    /// Addresses on which TLS is served; 1 to 16.
    pub listen: Vec<SocketAddr>,
    /// The edge node's Unix socket.
    pub edge_socket: PathBuf,
    /// Server that receives the decrypted connections. May be omitted only with `demo_responder`.
    #[serde(default)]
    pub upstream: Option<Upstream>,
    /// Server that receives the connections for which HTTP/2 was negotiated. With it, sites can ask for HTTP/2.
    #[serde(default)]
    pub upstream_http2: Option<Upstream>,
    /// Send a PROXY protocol header, version 2, to the upstream.
    #[serde(default)]
    pub proxy_protocol: bool,
    /// Application protocols (ALPN) that are offered, the preferred one first.
    #[serde(default = "alpn")]
    pub alpn: Vec<String>,
    /// Answer requests in the terminator instead of an upstream; only if the system's mode is demo.
    #[serde(default)]
    pub demo_responder: bool,
    /// User to change to if started by root, a name or a number.
    #[serde(default)]
    pub user: Option<String>,
    /// Loopback address of `/livez`, `/readyz` and `/metrics`.
    #[serde(default)]
    pub admin_listen: Option<SocketAddr>,
    /// OTLP/HTTP port of the collector that receives the spans of sampled handshakes.
    #[serde(default)]
    pub trace_collector: Option<SocketAddr>,
    /// One of this many handshakes is traced, if there is a collector.
    #[serde(default = "trace_one_in")]
    pub trace_one_in: NonZeroU32,
    /// Format and level of the log on standard error.
    #[serde(default)]
    pub log: LogConfig,
    /// Limits.
    #[serde(default)]
    pub limits: LimitsConfig,
}

/// Limits that an operator may set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// Maximum time for a handshake; 100 ms to 30 s.
    pub handshake_time: DurationMs,
    /// Maximum wait for a complete ClientHello, within `handshake_time`; 100 ms to 30 s.
    pub hello_time: DurationMs,
    /// Maximum number of connections without a complete ClientHello; one more closes the oldest.
    pub greetings: usize,
    /// Maximum number of handshakes at the same time; one more closes the oldest.
    pub handshakes: usize,
    /// Maximum number of open connections after their handshake; one more closes the one that has been silent for the
    /// longest time.
    pub connections: usize,
    /// Maximum number of greetings, and of handshakes, from one IPv4 address or IPv6 /64 network; eight times as many
    /// open connections are allowed. 0 means no limit.
    pub per_source: usize,
    /// Maximum silence in both directions of an open connection.
    pub idle_time: DurationMs,
    /// Maximum number of server names for which the edge node's answer is cached.
    pub names: usize,
    /// Maximum memory for their certificates together, in bytes.
    pub names_bytes: Bytes,
    /// Time for which a ticket key makes tickets; it reads them for the same time again.
    pub ticket_key_life: DurationMs,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            handshake_time: DurationMs(limits::HANDSHAKE_TIME_MS),
            hello_time: DurationMs(limits::HELLO_TIME_MS),
            greetings: limits::GREETINGS,
            handshakes: limits::HANDSHAKES,
            connections: limits::CONNECTIONS,
            per_source: limits::PER_SOURCE,
            idle_time: DurationMs(limits::IDLE_TIME_MS),
            names: limits::NAMES,
            names_bytes: Bytes(limits::NAMES_BYTES),
            ticket_key_life: DurationMs(limits::TICKET_KEY_LIFE_MS),
        }
    }
}

const fn trace_one_in() -> NonZeroU32 {
    limits::TRACE_ONE_IN
}

fn alpn() -> Vec<String> {
    vec!["http/1.1".to_owned()]
}

/// Server that receives the decrypted connections: `host:port` or `unix:PATH`.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum Upstream {
    /// TCP, `host:port`.
    Tcp(String),
    /// A Unix socket.
    #[display("unix:{}", _0.display())]
    Unix(PathBuf),
}

impl FromStr for Upstream {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(path) = text.strip_prefix("unix:") {
            return if path.is_empty() { Err("`unix:` lacks the path") } else { Ok(Self::Unix(path.into())) };
        }
        let (host, port) = text.rsplit_once(':').ok_or("write `host:port` or `unix:PATH`")?;
        if host.is_empty() || !port.parse::<u16>().is_ok_and(|port| port > 0) {
            return Err("write `host:port` or `unix:PATH`; the port is 1 to 65535");
        }
        Ok(Self::Tcp(text.to_owned()))
    }
}

impl Serialize for Upstream {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Upstream {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

fn invalid(field: &'static str, problem: impl Into<String>) -> Result<(), Invalid> {
    Err(Invalid::new(field, problem))
}

fn within(field: &'static str, value: DurationMs, least: u64, most: u64) -> Result<(), Invalid> {
    if (least..=most).contains(&value.0) {
        return Ok(());
    }
    invalid(field, format!("is {value}, must be {} to {}", DurationMs(least), DurationMs(most)))
}

impl TerminatorConfig {
    /// Checks the rules that the types of the fields do not enforce.
    ///
    /// # Errors
    /// [`Invalid`], with the first invalid field.
    pub fn check(&self) -> Result<(), Invalid> {
        if self.listen.is_empty() || self.listen.len() > limits::LISTEN_MAX {
            return invalid(
                "listen",
                format!("has {} addresses, must have 1 to {}", self.listen.len(), limits::LISTEN_MAX),
            );
        }
        match (&self.upstream, self.demo_responder) {
            (None, false) => return invalid("upstream", "is missing; write `host:port` or `unix:PATH`"),
            (Some(_), true) => {
                return invalid("demo_responder", "conflicts with `upstream`: remove one");
            }
            (None, true) if self.proxy_protocol => return invalid("proxy_protocol", "needs an `upstream`"),
            _ => {}
        }
        if self.upstream_http2.is_some() && self.alpn.is_empty() {
            return invalid(
                "alpn",
                "is empty; with `upstream_http2`, list the protocol of `upstream`, such as http/1.1",
            );
        }
        if self.alpn.len() > limits::ALPN_MAX {
            return invalid("alpn", format!("has {} protocols, at most {}", self.alpn.len(), limits::ALPN_MAX));
        }
        if self.alpn.iter().any(|name| name.is_empty() || name.len() > limits::ALPN_BYTES_MAX || name.contains('\0')) {
            return invalid("alpn", format!("a protocol has 1 to {} bytes, none of them zero", limits::ALPN_BYTES_MAX));
        }
        self.check_limits()
    }

    fn check_limits(&self) -> Result<(), Invalid> {
        let bounds = &self.limits;
        for (field, value) in [
            ("limits.greetings", bounds.greetings),
            ("limits.handshakes", bounds.handshakes),
            ("limits.connections", bounds.connections),
            ("limits.names", bounds.names),
        ] {
            if value == 0 || value > limits::COUNT_MAX {
                return invalid(field, format!("is {value}, must be 1 to {}", limits::COUNT_MAX));
            }
        }
        if bounds.names_bytes.0 < limits::NAMES_BYTES_MIN {
            let least = Bytes(limits::NAMES_BYTES_MIN);
            return invalid("limits.names_bytes", format!("is {}, must be at least {least}", bounds.names_bytes));
        }
        let budget = u64::try_from(BUDGET_MAX.as_millis()).unwrap_or(u64::MAX);
        within("limits.handshake_time", bounds.handshake_time, limits::HANDSHAKE_TIME_MS_MIN, budget)?;
        within("limits.hello_time", bounds.hello_time, limits::HELLO_TIME_MS_MIN, budget)?;
        within("limits.idle_time", bounds.idle_time, limits::IDLE_TIME_MS_MIN, 24 * 3_600_000)?;
        let (least, most) = (limits::TICKET_KEY_LIFE_MS_MIN, limits::TICKET_KEY_LIFE_MS_MAX);
        within("limits.ticket_key_life", bounds.ticket_key_life, least, most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> TerminatorConfig {
        TerminatorConfig {
            listen: vec!["127.0.0.1:8443".parse().unwrap()],
            edge_socket: "/run/edge.sock".into(),
            upstream: Some("127.0.0.1:8080".parse().unwrap()),
            upstream_http2: None,
            proxy_protocol: true,
            alpn: alpn(),
            demo_responder: false,
            user: None,
            admin_listen: None,
            trace_collector: None,
            trace_one_in: trace_one_in(),
            log: LogConfig::default(),
            limits: LimitsConfig::default(),
        }
    }

    #[test]
    fn well_formed_but_invalid_settings_are_named() {
        config().check().unwrap();
        let field = |change: &dyn Fn(&mut TerminatorConfig)| {
            let mut changed = config();
            change(&mut changed);
            changed.check().unwrap_err().field
        };
        assert_eq!(field(&|c| c.listen.clear()), "listen");
        assert_eq!(field(&|c| c.upstream = None), "upstream");
        assert_eq!(field(&|c| c.demo_responder = true), "demo_responder");
        assert_eq!(field(&|c| (c.upstream, c.demo_responder) = (None, true)), "proxy_protocol");
        assert_eq!(field(&|c| c.alpn = vec![String::new()]), "alpn");
        assert_eq!(field(&|c| (c.upstream_http2, c.alpn) = (c.upstream.clone(), Vec::new())), "alpn");
        assert_eq!(field(&|c| c.limits.handshakes = 0), "limits.handshakes");
        assert_eq!(field(&|c| c.limits.greetings = 0), "limits.greetings");
        assert_eq!(field(&|c| c.limits.handshake_time.0 = 31_000), "limits.handshake_time");
        assert_eq!(field(&|c| c.limits.hello_time.0 = 31_000), "limits.hello_time");
        assert_eq!(field(&|c| c.limits.names_bytes.0 = 1024), "limits.names_bytes");
        assert_eq!(field(&|c| c.limits.ticket_key_life.0 = 0), "limits.ticket_key_life");
    }

    #[test]
    fn an_upstream_is_an_address_or_a_socket() {
        assert_eq!("[::1]:80".parse(), Ok(Upstream::Tcp("[::1]:80".to_owned())));
        assert_eq!("unix:/run/x".parse(), Ok(Upstream::Unix("/run/x".into())));
        for bad in ["", "unix:", "host", ":80", "host:0", "host:99999"] {
            assert!(bad.parse::<Upstream>().is_err(), "{bad}");
        }
    }
}
