//! Machines, data centers, the attribute schema, and the inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::SecretText;
use crate::{CertId, DataCenterId, Hostname, MachineId, SecretName, ZoneId};

/// The first certificate of a machine.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Enrolled {
    /// PEM.
    pub certificate: String,
    /// PEM.
    pub ca: String,
    /// Absent if the authority serves no machines.
    #[serde(flatten)]
    pub network: Option<Network>,
}

/// Addresses that a new machine needs, each as host:port.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Network {
    /// The authorities' ports for machines, separated by commas. The first may lack a host: it is that of this request.
    pub authority: String,
    /// Nodes of the store, the preferred one first.
    pub upstreams: Vec<String>,
    /// The machine's address for its peers, from the inventory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// An enrolment token.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct MachineToken {
    /// Its id.
    pub id: CertId,
    /// The machine that it enrols.
    pub machine: MachineId,
    /// Shown only once.
    #[serde(serialize_with = "SecretText::reveal")]
    #[schemars(with = "String")]
    pub token: SecretText,
    /// RFC 3339.
    pub expires_on: String,
}

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineView {
    /// Its id.
    pub id: MachineId,
    /// Its data center: from its record, otherwise from the inventory.
    pub data_center: Option<DataCenterId>,
    /// `revoked`, `not-enrolled`, `live`, `unreachable` (for its peers) or `draining`.
    #[schemars(extend("enum" = ["revoked", "not-enrolled", "live", "unreachable", "draining"]))]
    pub state: String,
    /// Its revocation; none if it is not revoked.
    pub revoked: Option<RevokedView>,
    /// Generations for which keys were issued to it.
    pub issued: Vec<u32>,
    /// Would a request for keys now give it other keys than it has?
    pub reissue: bool,
    /// `host:port` of its signer; empty when none is known.
    pub address: String,
    /// Its last report to this process.
    pub report: Option<ReportView>,
}

/// A machine's last report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReportView {
    /// Log index that it has applied.
    pub applied_index: u64,
    /// Id of the store that it copies, hexadecimal; empty if it does not report one.
    pub store_id: String,
    /// Newest generation for which it has a key; 0 for none.
    pub generation: u32,
    /// Newest version of the schema that it has seen; 0 for none.
    pub schema: u32,
    /// Version of its program.
    pub version: String,
    /// Time of the report, in milliseconds since 1970.
    pub at_ms: u64,
}

/// Time and reason of a machine's revocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevokedView {
    /// Time, in milliseconds since 1970.
    pub at_ms: u64,
    /// Reason that the operator gave.
    pub reason: String,
}

/// One page of machines.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct MachinePage {
    /// The machines.
    pub machines: Vec<MachineView>,
    /// `after` of the next page.
    pub next: Option<MachineId>,
}

/// Effects of a revocation, also of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Revocation {
    /// Machines that it revokes.
    pub machines: BTreeSet<MachineId>,
    /// Selected machines that were revoked before.
    pub already: BTreeSet<MachineId>,
    /// Keys that the machines of both sets could open.
    pub blast_radius: BlastRadius,
    /// Log index of the revocation; 0 for a dry run, and when there was nothing to do.
    pub index: u64,
    /// All revoked machines that still open new policy keys afterwards.
    #[serde(flatten)]
    pub unrotated: super::Unrotated,
    /// With `rotate`: the generation of the rotation that was started.
    pub rotation_started: Option<u32>,
    /// With `rotate`: the reason why a rotation that is needed did not start. The revocation stands.
    pub rotation_refused: Option<String>,
}

/// Keys and secrets that machines could open. If the machines are not trusted, the customers must get new ones from
/// their issuers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlastRadius {
    /// Policies that the machines could open.
    pub policies: Vec<OpenPolicy>,
    /// Certificates under them.
    pub certificates: Vec<OpenCert>,
    /// Certificates under them that were replaced, and can be restored.
    pub replaced_certificates: Vec<OpenCert>,
    /// Other secrets under them.
    pub secrets: Vec<OpenSecret>,
    /// Certificates, requests and secrets that were deleted or replaced.
    #[serde(default)]
    pub former: Vec<super::ExposedKey>,
}

/// A policy that the machines could open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenPolicy {
    /// Its id, hexadecimal.
    pub id: String,
    /// Its canonical text.
    pub canonical: String,
    /// The versions of its key.
    pub versions: Vec<u32>,
    /// Number of the machines that could open it.
    pub machines: usize,
}

/// A certificate whose key they could read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenCert {
    /// Its zone.
    pub zone: ZoneId,
    /// Its id.
    pub id: CertId,
    /// Its names.
    pub hostnames: Vec<Hostname>,
}

/// A secret that they could read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OpenSecret {
    /// Its zone.
    pub zone: ZoneId,
    /// Its name.
    pub name: SecretName,
}

/// All data centers of the inventory.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DataCenterList {
    /// The data centers.
    pub data_centers: Vec<DataCenterView>,
}

/// A data center and the number of its machines.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DataCenterView {
    /// Its id.
    pub id: DataCenterId,
    /// ISO 3166-1.
    pub country: String,
    /// Enrolled machines that are not revoked.
    pub machines: u32,
    /// Machines that are not drained.
    pub live: u32,
    /// True if it has machines and none of them reports.
    pub silent: bool,
}

/// Effects of a drain or its end, also of a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Drained {
    /// Machines whose state it changes.
    pub machines: usize,
    /// Policies that gain or lose the data center.
    pub effects: Vec<Effect>,
    /// Log index of the last write; 0 for a dry run, and when there was nothing to do.
    pub index: u64,
}

/// A policy whose holders change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Effect {
    /// Its id, hexadecimal.
    pub policy: String,
    /// Its canonical text.
    pub canonical: String,
    /// Data centers that hold it now.
    pub before: usize,
    /// Data centers that will hold it.
    pub after: usize,
    /// Smallest number of holders that its zones require; the largest of their values.
    pub least: u16,
    /// Number of certificates and secrets under it.
    pub keys: usize,
    /// Zones of these certificates and secrets.
    pub zones: BTreeSet<ZoneId>,
}

impl Effect {
    /// Will a key in use have no holder?
    pub fn is_fatal(&self) -> bool {
        self.after == 0 && self.keys > 0
    }

    /// Will it have fewer holders than a zone requires?
    pub fn is_below(&self) -> bool {
        self.keys > 0 && self.after < usize::from(self.least)
    }
}

/// The attribute schema in use.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AttributeSchema {
    /// Its version.
    #[schemars(range(min = 1))]
    pub version: u32,
    /// The labels, by name.
    pub labels: BTreeMap<String, LabelView>,
    /// Labels that some live machine does not have yet.
    pub not_issued_everywhere: Vec<String>,
}

/// A schema file that would be accepted.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SchemaChecked {
    /// The labels, by name.
    pub labels: BTreeMap<String, LabelView>,
    /// True if it differs from the schema in use.
    pub changes: bool,
}

/// A label and its possible values.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum LabelView {
    /// A country of ISO 3166-1.
    Country,
    /// The id of a data center.
    DataCenter,
    /// One of a list of values.
    Values {
        /// The allowed values.
        values: BTreeSet<String>,
        /// The value of machines that set none.
        default: Option<String>,
    },
    /// Any subset of a list of values.
    Set {
        /// The allowed members.
        members: BTreeSet<String>,
    },
}

/// Result of a reload.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Reloaded {
    /// Are these files in use now?
    pub taken: bool,
    /// Digest that confirms these files; `None` if they agree with machines' keys.
    pub confirm: Option<String>,
    /// The changes that these files cause.
    #[serde(flatten)]
    pub changes: Changes,
    /// The command of the rotation that must follow; `None` if there is nothing to rotate.
    pub rotation: Option<String>,
}

/// Effects of a new inventory or schema, once machines have the keys that follow from it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Changes {
    /// Machines whose keys have other attributes then.
    pub machines: Vec<ChangedMachine>,
    /// Policies whose holders change.
    pub effects: Vec<Effect>,
    /// Certificates under these policies.
    pub certificates: Vec<OpenCert>,
}

/// A machine whose keys have attributes that they should not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChangedMachine {
    /// Its id.
    pub id: MachineId,
    /// Does the inventory list it?
    pub listed: bool,
    /// Labels whose values change.
    pub labels: Vec<ChangedLabel>,
}

impl fmt::Display for ChangedMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self.labels.iter().map(|changed| changed.label.as_str()).collect::<Vec<_>>().join(", ");
        let what = if self.listed { labels.as_str() } else { "not in the inventory" };
        write!(f, "{} ({what})", self.id)
    }
}

/// A label whose value changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChangedLabel {
    /// The label, compiled.
    pub label: String,
    /// Value in the machine's keys.
    pub keys: String,
    /// Value in the inventory; none if it no longer has the label.
    pub inventory: Option<String>,
}
