//! Relays: replicas that register under `cluster/relays/ROLE/NAME`, so that other nodes find them (docs/adr/0006).
//!
//! Flow: a relay names its tier and address in its report, and the leader writes the record (`rollout/registry.rs`).
//! Every node reads the records in its own copy, measures a few relays (`replica/discovery.rs`), and follows the best
//! one ([`choice`]).
//! Invariant: a relay follows only voters and relays of a lower tier, and a node that was found feeds only as a relay.
//! The upstream checks both with its present tier ([`may_feed`]), so an old record cannot close a circle.

pub mod choice;

use cinnabar_kv_api::namespace::Machine;
use cinnabar_kv_api::{Key, codec};
use cinnabar_runtime::{ClusterId, Identity, MemberLimits, Role};
use serde::{Deserialize, Serialize};

use crate::limits::{DOWNSTREAMS, RELAY_FAN_OUT_DEFAULT, RELAY_TEXT_BYTES_MAX, RELAY_TIER_MAX};

/// Prefix of the records.
pub const PREFIX: &str = "cluster/relays/";
const FORMAT: u8 = 1;
const RECORD_BYTES_MAX: usize = 4 * RELAY_TEXT_BYTES_MAX;
/// The attribute that names a node's data center.
const DATA_CENTER: &str = "dc";

/// A replica's part in discovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Discovery {
    /// It follows no relay that it has not been configured with.
    pub is_pinned: bool,
    /// Its tier, 1 to [`RELAY_TIER_MAX`]; 0 if it is no relay.
    pub tier: u32,
    /// Replicas and edge nodes that it feeds as a relay.
    pub fan_out: usize,
}

impl Default for Discovery {
    fn default() -> Self {
        Self { is_pinned: false, tier: 0, fan_out: RELAY_FAN_OUT_DEFAULT }
    }
}

impl Discovery {
    /// Limits of this node's downstreams. One caller cannot fill a relay that has room for two.
    pub fn downstreams(&self) -> MemberLimits {
        if self.tier == 0 {
            return DOWNSTREAMS;
        }
        MemberLimits { others_max: self.fan_out, per_caller_max: (self.fan_out / 2).clamp(1, 2), ..DOWNSTREAMS }
    }

    /// `TailRequest.below_tier` for an upstream that was found in the registry, or for another one.
    pub fn below_tier(&self, is_found: bool) -> u32 {
        if self.tier == 0 && is_found { RELAY_TIER_MAX + 1 } else { self.tier }
    }
}

/// May a replica of this tier feed a caller that sends this `below_tier`? A voter always may.
pub fn may_feed(tier: u32, below_tier: u32) -> bool {
    below_tier == 0 || (1..below_tier).contains(&tier)
}

/// The record of a relay. It is the relay's own claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    /// 1 to [`RELAY_TIER_MAX`].
    pub tier: u32,
    /// `host:port`.
    pub address: String,
    /// Its [`data_center`].
    pub data_center: String,
}

impl Relay {
    /// Are all fields within their limits?
    pub fn is_valid(&self) -> bool {
        (1..=RELAY_TIER_MAX).contains(&self.tier)
            && is_address(&self.address)
            && self.data_center.len() <= RELAY_TEXT_BYTES_MAX
    }

    /// The value of its record.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, self)
    }

    /// Reads a record; none if it is invalid.
    pub fn decode(cluster: &ClusterId, key: &[u8], value: &[u8]) -> Option<(Identity, Self)> {
        let (role, name) = std::str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.split_once('/')?;
        let node = Identity { cluster: cluster.clone(), role: role.parse().ok()?, name: name.parse().ok()? };
        let relay = codec::decode::<Self, RECORD_BYTES_MAX>("relay", FORMAT, value).ok()?;
        (matches!(node.role, Role::Replica | Role::Edge) && relay.is_valid()).then_some((node, relay))
    }
}

/// The key of a relay's record.
pub fn key(node: &Identity) -> Key {
    Key::new(format!("{PREFIX}{}/{}", node.role, node.name).into_bytes()).expect("a key has room for an identity")
}

/// Can a record have this address?
pub fn is_address(address: &str) -> bool {
    (1..=RELAY_TEXT_BYTES_MAX).contains(&address.len()) && address.bytes().all(|byte| byte.is_ascii_graphic())
}

/// A node's attribute `dc`; empty if it is missing, or too long for a record.
pub fn data_center(machine: &Machine) -> String {
    machine.attribute(DATA_CENTER).filter(|name| name.len() <= RELAY_TEXT_BYTES_MAX).cloned().unwrap_or_default()
}
