//! A node's signed report: its attributes, and the results of its checks.
//!
//! Invariant: every node on the way verifies a report and keeps only the newest of each signer. So no node speaks for
//! another, and a flood from one takes no room from the others.

use std::collections::{BTreeMap, BTreeSet};

use cinnabar_kv_api::limits::{CERTIFICATE_BYTES_MAX, NAMESPACES_MAX};
use cinnabar_kv_api::namespace::Machine;
use cinnabar_kv_api::proto::SignedReport;
use cinnabar_kv_api::{COPY_ROLES, StoreId, codec};
use cinnabar_runtime::{Identity, NodeName, Tls, TlsError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::relays::Relay;
use crate::state::Selection;

const FORMAT: u8 = 2;
/// Prefix of the signed bytes.
const CONTEXT: &[u8] = b"cinnabar 2026 kv rollout report v1\0";
/// Bytes of an encoded report: the most attributes, and a verdict for every namespace.
pub const REPORT_BYTES_MAX: usize = 320 * 1024;
/// Bytes of the description of a problem.
const PROBLEM_BYTES_MAX: usize = 160;

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// It passed.
    Healthy,
    /// It has no result, for this reason. That counts as silence.
    Unknown(String),
    /// It failed, for this reason. That is final for the rollout.
    Failed(String),
}

/// The namespaces that a node keeps, none meaning all. It has short hashes of the names, so that every list fits into
/// a record of the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept(Option<BTreeSet<[u8; 6]>>);

impl Kept {
    /// The namespaces of a selection.
    pub fn of(selection: &Selection) -> Self {
        Self(selection.kept.as_ref().map(|names| names.iter().map(Self::short).collect()))
    }

    /// Does the node take part in the rollouts of this namespace?
    pub fn has(&self, name: &NodeName) -> bool {
        self.0.as_ref().is_none_or(|kept| kept.contains(&Self::short(name)))
    }

    fn short(name: &NodeName) -> [u8; 6] {
        *blake3::hash(name.as_str().as_bytes()).as_bytes().first_chunk().expect("a hash has 32 bytes")
    }
}

/// The content of a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The store.
    pub store_id: StoreId,
    /// The newest time that the node had from the voters before its checks, in milliseconds since 1970. Its own clock
    /// does not matter, and a node that is cut off from the log has nothing new to say.
    pub unix_ms: u64,
    /// The node.
    pub machine: Machine,
    /// Set if it is a relay.
    pub relay: Option<Relay>,
    /// The namespaces that it keeps.
    pub kept: Kept,
    /// The open rollouts that it serves, by id.
    pub verdicts: Vec<(u64, Verdict)>,
}

/// A report whose signature was checked.
#[derive(Debug, Clone)]
pub struct Verified {
    /// Its signer.
    pub node: Identity,
    /// Its content.
    pub report: Report,
    /// Its bytes.
    pub signed: SignedReport,
}

/// A problem from outside as one short line of ASCII.
pub fn printable(problem: &str) -> String {
    problem.chars().take(PROBLEM_BYTES_MAX).map(|char| if char.is_ascii_graphic() { char } else { ' ' }).collect()
}

impl Report {
    /// Signs it as this process.
    ///
    /// # Errors
    /// If the key cannot sign.
    pub fn sign(self, tls: &Tls) -> Result<Verified, TlsError> {
        let body = codec::encode(FORMAT, &self);
        let signature = tls.sign(&[CONTEXT, &body[..]].concat())?;
        let signed = SignedReport {
            body: body.into(),
            certificate: signature.certificate.into(),
            scheme: signature.scheme.into(),
            signature: signature.signature.into(),
        };
        Ok(Verified { node: tls.identity().clone(), report: self, signed })
    }

    /// Accepts a report of this store that a node has signed about itself.
    pub fn verify(signed: SignedReport, store_id: StoreId, tls: &Tls) -> Option<Verified> {
        let report = codec::decode::<Self, REPORT_BYTES_MAX>("report", FORMAT, &signed.body).ok()?;
        report.machine.check().ok()?;
        if report.relay.as_ref().is_some_and(|relay| !relay.is_valid()) {
            return None;
        }
        let keeps_too_many = report.kept.0.as_ref().is_some_and(|kept| kept.len() > NAMESPACES_MAX);
        if report.store_id != store_id || keeps_too_many || signed.certificate.len() > CERTIFICATE_BYTES_MAX {
            return None;
        }
        let (scheme, message) = (u16::try_from(signed.scheme).ok()?, [CONTEXT, &signed.body[..]].concat());
        let node = tls
            .verify_signed(&signed.certificate, scheme, &message, &signed.signature, COPY_ROLES, tls.unix_ms())
            .ok()?;
        let role = report.machine.attribute("role").map(String::as_str);
        let is_own = report.machine.name == node.name.as_str() && role == Some(node.role.as_str());
        is_own.then_some(Verified { node, report, signed })
    }
}

/// Reports that wait to be passed on, one for each node.
#[derive(Debug, Default)]
pub struct Inbox(Mutex<BTreeMap<Identity, Verified>>);

impl Inbox {
    /// Adds a report, unless a newer one of its node waits.
    pub fn put(&self, new: Verified) {
        let mut waiting = self.0.lock();
        if waiting.get(&new.node).is_none_or(|old| old.report.unix_ms <= new.report.unix_ms) {
            waiting.insert(new.node.clone(), new);
        }
    }

    /// Takes all reports.
    pub fn take(&self) -> Vec<Verified> {
        std::mem::take(&mut *self.0.lock()).into_values().collect()
    }
}
