//! Key rotation, CA replacement, restrictions, exposed keys, and restores.

use std::collections::BTreeMap;
use std::fmt;

use cinnabar_runtime::timestamp::rfc3339;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Effect, Wait};
use crate::records::{FormerCert, Restriction};
use crate::{DataCenterId, Hostname, MachineId, ZoneId};

/// The system's generation, the newest rotation and the restriction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotationStatus {
    /// The active generation; 0 before the first.
    #[schemars(range(min = 1))]
    pub generation: u32,
    /// The newest rotation, also when it has ended; none before the first.
    pub rotation: Option<RotationView>,
    /// Time at which the oldest policy key of the active generation reaches `policy_key_max_age`, RFC 3339; none
    /// without a policy key.
    pub due_on: Option<String>,
    /// The restriction in force, if any.
    pub restriction: Option<RestrictionView>,
    /// The key that signs records.
    pub record_key: RecordKeyView,
    /// Revoked machines whose attribute keys still open new policy keys.
    #[serde(default)]
    pub unrotated: Vec<MachineId>,
}

/// A rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RotationView {
    /// The new generation.
    #[schemars(range(min = 2))]
    pub generation: u32,
    /// The generation that it replaces.
    #[schemars(range(min = 1))]
    pub replaces: u32,
    /// `routine`, `machines` or `compromised`.
    #[schemars(extend("enum" = ["routine", "machines", "compromised"]))]
    pub because: String,
    /// The lost machines that are the reason for the rotation.
    pub machines: Vec<MachineId>,
    /// `under-way`, `paused`, `ended` or `cancelled`.
    #[schemars(extend("enum" = ["under-way", "paused", "ended", "cancelled"]))]
    pub state: String,
    /// Present step.
    pub step: Step,
    /// Start, RFC 3339.
    pub started_on: String,
    /// End, RFC 3339.
    pub ended_on: Option<String>,
    /// Policies in use that have a key of the new generation.
    pub policy_keys: Share,
    /// Machines that have a key of the new generation.
    pub machine_keys: Share,
    /// Customers' keys that are wrapped to a policy key of the new generation.
    pub customer_keys: Share,
    /// Machines that work without the old generation.
    pub proofs: Share,
    /// Machines and other things that it waits for.
    pub waits_for: Vec<Blocker>,
    /// Machines that it does not wait for: silent or excluded ones.
    pub not_waited_for: Vec<MachineId>,
}

/// Step of a rotation. The steps follow in this order; a rotation goes back to an earlier step when there is new work
/// for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    /// Machines fetch their attribute keys of the new generation.
    Issue,
    /// The new generation becomes the active one.
    Switch,
    /// Every policy in use gets a new key.
    Renew,
    /// Customers' keys are wrapped to them.
    Wrap,
    /// Machines prove that they work without the old generation.
    Prove,
    /// The old generation is destroyed.
    Destroy,
    /// The rotation has ended.
    Done,
}

/// Part of a total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Share {
    /// Number of those that are done.
    pub done: usize,
    /// Total.
    pub of: usize,
}

impl Share {
    /// Number of those that are not done.
    pub fn left(self) -> usize {
        self.of.saturating_sub(self.done)
    }
}

/// Something that a rotation or a restriction waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Blocker {
    /// The machine; none if the wait is for something else.
    pub machine: Option<MachineId>,
    /// Reason for the wait.
    pub reason: String,
    /// A command that helps; empty when there is none.
    pub advice: String,
}

/// The record-signing key as operators see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecordKeyView {
    /// The key that verifies new records, 64 hexadecimal digits.
    pub key: String,
    /// Time since which it signs, RFC 3339; none for the first key.
    pub since: Option<String>,
    /// Time at which the previous key ends, RFC 3339; none if it has ended or there was none.
    pub last_ends_on: Option<String>,
}

/// The cluster's CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CaView {
    /// SHA-256 of the certificate of the CA that issues, in hexadecimal.
    pub sha256: String,
    /// The newest change; none before the first.
    pub change: Option<CaChangeView>,
}

/// The newest change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CaChangeView {
    /// `trust`, `cancelled`, `issue` or `ended`.
    #[schemars(extend("enum" = ["trust", "cancelled", "issue", "ended"]))]
    pub step: String,
    /// SHA-256 of the new CA's certificate, in hexadecimal.
    pub sha256: String,
    /// The new CA's certificate, PEM.
    pub certificate: String,
    /// Start, RFC 3339.
    pub started_on: String,
    /// Time from which the new CA issues, RFC 3339.
    pub issues_since: Option<String>,
    /// Time from which only the new CA is trusted, RFC 3339.
    pub ended_on: Option<String>,
    /// Do all processes renew their certificates immediately?
    pub hurried: bool,
    /// May the old CA's key be stolen?
    pub stolen: bool,
    /// Progress of the step.
    pub processes: Share,
    /// Waits of the next step.
    pub waits_for: Vec<CaWait>,
}

/// Something that a change waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CaWait {
    /// The process, as `ROLE/NAME`; none if the change waits for something else.
    pub process: Option<String>,
    /// Reason for the wait.
    pub reason: String,
}

impl fmt::Display for CaWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.process {
            Some(process) => write!(f, "{process} {}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

/// The restriction in force, and the number of keys that are not wrapped accordingly yet.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RestrictionStatus {
    /// Null if there is none.
    pub restriction: Option<RestrictionView>,
    /// Keys that must still be wrapped again.
    pub customer_keys_left: usize,
    /// What the end of the last restriction still waits for; empty while one is in force.
    pub lift_waits_for: Vec<Blocker>,
}

/// A restriction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestrictionView {
    /// Text as the operator wrote it.
    pub policy: String,
    /// Canonical text.
    pub canonical: String,
    /// Start, RFC 3339.
    pub since: String,
    /// Do the excluded machines also get no signatures from others?
    pub no_serving: bool,
    /// Machines that the inventory excludes although their keys have other attributes. They obey like the others.
    pub moved: Vec<MachineId>,
    /// Can no attribute key in the excluded place open a customer's key any more? Until then, the restriction holds
    /// only on machines that obey it.
    pub finished: bool,
    /// What it waits for until it is finished; empty in a dry run.
    pub waits_for: Vec<Blocker>,
}

/// The record alone shows no progress: the view is not finished.
impl From<&Restriction> for RestrictionView {
    fn from(restriction: &Restriction) -> Self {
        Self {
            policy: restriction.text.clone(),
            canonical: restriction.canonical.clone(),
            since: rfc3339(restriction.since_ms / 1_000),
            no_serving: restriction.no_serving,
            moved: restriction.moved.clone(),
            finished: false,
            waits_for: Vec::new(),
        }
    }
}

/// Effects of a restriction, or of its end.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Restricted {
    /// The restriction that is in force afterwards, if any.
    pub restriction: Option<RestrictionView>,
    /// False if the same restriction was in force already, or if there was none to lift.
    pub changed: bool,
    /// Certificates and secrets that must be wrapped again.
    pub keys: usize,
    /// Their policies.
    pub policies: usize,
    /// Policies with fewer holders afterwards than their zones require, the worst first.
    pub few_holders: Vec<Effect>,
    /// Regions in which new connections wait longer, the slowest first.
    pub slower: Vec<SlowerRegion>,
    /// Machines that lose their keys, by data center.
    pub loses_keys: BTreeMap<DataCenterId, usize>,
    /// Machines that get their keys back, by data center.
    pub regains_keys: BTreeMap<DataCenterId, usize>,
    /// Machines that get no signatures any more, by data center.
    pub stops_serving: BTreeMap<DataCenterId, usize>,
    /// Machines that get signatures again, by data center.
    pub serves_again: BTreeMap<DataCenterId, usize>,
    /// What the end of the restriction waits for; empty while one is in force.
    pub lift_waits_for: Vec<Blocker>,
    /// Log index of the change; 0 for a dry run, and when nothing changed.
    pub index: u64,
}

/// A region in which new connections wait longer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SlowerRegion {
    /// The region.
    pub region: String,
    /// Certificates and secrets whose connections there wait longer.
    pub keys: usize,
    /// Additional wait: at most `p50` for half of these keys, at most `p95` for 95 % of them.
    pub extra_ms: Wait,
}

/// One page of the exposed keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExposedKeys {
    /// The keys of this page: certificates, secrets, replaced certificates and former keys, each by zone.
    pub keys: Vec<ExposedKey>,
    /// Number of keys on all pages.
    pub total: usize,
    /// The record after which the next page starts; none on the last page.
    pub next: Option<String>,
}

/// A key that may be known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExposedKey {
    /// `certificate`, `secret`, `request`, or `replaced-certificate`: one that was replaced and can be brought back.
    /// Kinds that begin with `former` were deleted or replaced.
    #[schemars(extend("enum" = [
        "certificate", "secret", "request", "replaced-certificate", "former-certificate", "former-request",
        "former-secret"
    ]))]
    pub kind: String,
    /// Its zone.
    pub zone: ZoneId,
    /// Its id, or a secret's name.
    pub id: String,
    /// The data by which the issuer knows the certificate; none for a secret or a request.
    #[serde(flatten)]
    pub certificate: Option<ExposedCertificate>,
}

/// A certificate whose key may be known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExposedCertificate {
    /// Its issuer.
    pub issuer: String,
    /// Its serial number, hexadecimal.
    pub serial: String,
    /// SHA-256 of the certificate, hexadecimal.
    pub fingerprint: String,
    /// SHA-256 of its SubjectPublicKeyInfo, hexadecimal.
    pub key_fingerprint: String,
    /// Last second of its validity, since 1970.
    pub not_after: u64,
    /// Its names.
    pub hostnames: Vec<Hostname>,
}

impl From<&FormerCert> for ExposedCertificate {
    fn from(cert: &FormerCert) -> Self {
        Self {
            issuer: cert.issuer.clone(),
            serial: cert.serial.clone(),
            fingerprint: hex::encode(cert.leaf_sha256),
            key_fingerprint: hex::encode(cert.spki_sha256),
            not_after: cert.not_after_s,
            hostnames: cert.hostnames.clone(),
        }
    }
}

/// Result of the call: the records that it wrote, and the changes that are lost.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct StoreTaken {
    /// Number of the new history.
    #[schemars(range(min = 1))]
    pub number: u64,
    /// The store that was replaced.
    pub replaced: String,
    /// The store that is valid now.
    pub store_id: String,
    /// Log index at which the history begins.
    #[schemars(range(min = 1))]
    pub index: u64,
    /// Records that the backup lacked and that were written again.
    pub written_back: WrittenBack,
    /// Changes after the backup that must be repeated by hand, the oldest first; at most 1,000.
    pub lost: Vec<LostChange>,
    /// Number of all lost changes.
    pub lost_count: usize,
}

/// Records that the backup lacked and that were written again.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct WrittenBack {
    /// Machines that were revoked.
    pub revoked_machines: Vec<MachineId>,
    /// Identities with revoked certificates, as `operator/bob`.
    pub revoked_certificates: Vec<String>,
    /// Machines that enrolled or got other attributes.
    pub enrolled_machines: Vec<MachineId>,
    /// The generation that became active after the backup; the restored keys are wrapped again for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u32>,
    /// Number of ended tokens: those that were used up or revoked, and all enrolment tokens.
    pub ended_tokens: usize,
    /// The restriction that was set after the backup, in canonical form.
    pub restriction: Option<String>,
}

/// A change that the backup does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LostChange {
    /// Time of the change, RFC 3339.
    pub time: String,
    /// The actor, as in the audit log.
    pub actor: String,
    /// The action.
    pub action: String,
    /// The object that was changed.
    pub subject: String,
    /// Names of hosts or domains, the token's name, or the condition of a restriction.
    pub names: String,
}
