//! The registry of nodes, `cluster/nodes/ROLE/NAME`: the leader must know a stage's nodes to notice their silence.
//!
//! Invariant: only the leader adds a record, from the node's own signed report. Until a namespace exists, only
//! relays report. A relay has a second, short record (`relays.rs`), which changes together with the first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::RECORD_BYTES_MAX;
use cinnabar_kv_api::namespace::{Check, Machine, Plan};
use cinnabar_kv_api::{Key, Op, codec};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Identity, NodeName, Revocations};
use serde::{Deserialize, Serialize};

use super::plan;
use super::report::{Kept, Verified};
use crate::local::Local;
use crate::node::Node;
use crate::relays::{self, Relay};

/// Prefix of the records.
pub const PREFIX: &str = "cluster/nodes/";
const FORMAT: u8 = 2;
/// Age at which a node renews its record, in milliseconds.
const REFRESH_MS: u64 = 12 * 60 * 60 * 1000;
/// Age at which the leader deletes a record, in milliseconds.
const EXPIRY_MS: u64 = 3 * 24 * 60 * 60 * 1000;
/// Shortest time between two changes of one record, in milliseconds: each is a log entry.
const CHANGE_MS_MIN: u64 = 1_000;
/// Age of a report that no longer registers its node, in milliseconds: a relay could have kept it.
const REPORT_AGE_MS_MAX: u64 = 60_000;
/// Readings of the registry, and the pause after each, before a plan is refused: nodes register only after the first
/// namespace was created.
const PLAN_ATTEMPTS: usize = 12;
const PLAN_PAUSE: Duration = Duration::from_millis(250);

/// All registered nodes.
pub type Registry = BTreeMap<Identity, Registration>;

/// The record of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// Its name and attributes.
    pub machine: Machine,
    /// Set if it is a relay.
    pub relay: Option<Relay>,
    /// The namespaces that it keeps.
    pub kept: Kept,
    /// Time of the report, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The certificate that signed the report, DER: a revocation of it removes the record.
    pub certificate: Bytes,
}

/// The key of a node's record.
pub fn key(node: &Identity) -> Key {
    Key::new(format!("{PREFIX}{}/{}", node.role, node.name).into_bytes()).expect("a key has room for an identity")
}

/// The identity that `ROLE/NAME` means in this node's cluster.
pub fn identity(node: &Node, role_and_name: &str) -> Option<Identity> {
    let (role, name) = role_and_name.split_once('/')?;
    Some(Identity { cluster: node.cluster().clone(), role: role.parse().ok()?, name: name.parse().ok()? })
}

fn decode(value: &[u8]) -> Option<Registration> {
    codec::decode::<Registration, RECORD_BYTES_MAX>("registration", FORMAT, value).ok()
}

impl Registration {
    /// Does it have these values, and need no renewal yet?
    pub fn is_current(&self, machine: &Machine, relay: Option<&Relay>, kept: &Kept, now_ms: u64) -> bool {
        self.machine == *machine
            && self.relay.as_ref() == relay
            && self.kept == *kept
            && now_ms.saturating_sub(self.unix_ms) < REFRESH_MS
    }
}

/// The record of a node in a copy.
pub fn get(local: &Local, node: &Identity) -> Option<Registration> {
    decode(&local.get(key(node).as_bytes()).ok()?.record?.value)
}

/// Reads the registry in a node's copy.
///
/// # Errors
/// The store's error.
pub async fn read(node: &Node, local: &Arc<Local>) -> Result<Registry, String> {
    let (local, now_ms) = (local.clone(), node.env.clock.unix_ms());
    let records = blocking(move || crate::revocations::scan(&local, now_ms, PREFIX)).await;
    let records = records.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let entry = |(key, value): (Bytes, Bytes)| {
        Some((identity(node, std::str::from_utf8(&key[PREFIX.len()..]).ok()?)?, decode(&value)?))
    };
    Ok(records.into_iter().filter_map(entry).collect())
}

/// The writes that these reports call for. A node's own record comes last: if the list is cut, the node reports again.
pub fn additions(registry: &Registry, reports: &[Verified], now_ms: u64) -> Vec<Op> {
    let put = |Verified { node, report, signed }: &Verified| {
        let unix_ms = report.unix_ms.min(now_ms);
        let is_due = |known: &Registration| {
            !known.is_current(&report.machine, report.relay.as_ref(), &report.kept, unix_ms)
                && unix_ms.saturating_sub(known.unix_ms) >= CHANGE_MS_MIN
        };
        (now_ms - unix_ms <= REPORT_AGE_MS_MAX && registry.get(node).is_none_or(is_due)).then(|| {
            let listing = match &report.relay {
                Some(relay) => Some(Op::Put { key: relays::key(node), value: relay.encode().into() }),
                None => registry.get(node).and_then(|known| unlist(node, known)),
            };
            let (machine, relay, kept) = (report.machine.clone(), report.relay.clone(), report.kept.clone());
            let new = Registration { machine, relay, kept, unix_ms, certificate: signed.certificate.clone() };
            listing.into_iter().chain([Op::Put { key: key(node), value: codec::encode(FORMAT, &new).into() }])
        })
    };
    reports.iter().filter_map(put).flatten().collect()
}

/// The deletion of a node's record as a relay, if it has one.
fn unlist(node: &Identity, known: &Registration) -> Option<Op> {
    known.relay.is_some().then(|| Op::Delete { key: relays::key(node) })
}

/// The deletions of nodes that are revoked, or have not renewed their records.
pub fn removals(registry: &Registry, revocations: &Revocations, now_ms: u64) -> Vec<Op> {
    let has_left = |node: &Identity, known: &Registration| {
        now_ms.saturating_sub(known.unix_ms) > EXPIRY_MS || revocations.check(node, &known.certificate).is_err()
    };
    let left = registry.iter().filter(|(node, known)| has_left(node, known));
    left.flat_map(|(node, known)| unlist(node, known).into_iter().chain([Op::Delete { key: key(node) }])).collect()
}

/// Refuses a plan that cannot succeed with the nodes that this voter knows.
///
/// # Errors
/// A message that names the stage or key, and the fix.
pub async fn check_plan(node: &Node, local: &Arc<Local>, name: &NodeName, plan: &Plan) -> Result<(), String> {
    if matches!(plan.check, Check::Prometheus { .. }) && node.prometheus.get().is_none() {
        return Err("check.prometheus: an operator must first set the key `prometheus` of every voter".to_owned());
    }
    for _ in 1..PLAN_ATTEMPTS {
        if check_stages(&read(node, local).await?, name, plan).is_ok() {
            return Ok(());
        }
        tokio::time::sleep(PLAN_PAUSE).await;
    }
    check_stages(&read(node, local).await?, name, plan)
}

fn check_stages(registry: &Registry, name: &NodeName, plan: &Plan) -> Result<(), String> {
    let keepers: Vec<_> = registry.values().filter(|known| known.kept.has(name)).map(|known| &known.machine).collect();
    let mut has_nodes = vec![false; plan.stages.len()];
    for &machine in &keepers {
        let Some(stage) = plan.stage_of(machine) else { continue };
        has_nodes[stage] = true;
        if let Check::Http(url) = &plan.check {
            plan::target(url, &plan.stages[stage], machine)
                .map_err(|problem| format!("check.http, on {}: {problem}", machine.name))?;
        }
    }
    match has_nodes.iter().position(|has_nodes| !has_nodes) {
        None => Ok(()),
        Some(empty) => Err(format!(
            "stage {} has none of the {} registered nodes that keep the namespace: change its attributes or percent; a \
             node belongs only to the first stage that matches it",
            plan.stages[empty].name,
            keepers.len()
        )),
    }
}
