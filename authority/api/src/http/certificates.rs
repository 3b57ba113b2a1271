//! Certificates, requests for key pairs, and secrets.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ExposedCertificate, Paging, Placement, Warning};
use crate::records::{EchoedOptions, TlsOptions, TlsVersion};
use crate::{CertId, DataCenterId, Hostname, SecretName, ZoneId};

/// A certificate as its owner sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CertView {
    /// Its id.
    pub id: CertId,
    /// Its zone.
    pub zone: ZoneId,
    /// Its names.
    pub hostnames: Vec<Hostname>,
    /// Kind of its key.
    pub key_type: String,
    /// SHA-256 of its SubjectPublicKeyInfo, hexadecimal.
    pub key_fingerprint: String,
    /// Its issuer.
    pub issuer: String,
    /// Its signature algorithm.
    pub signature: String,
    /// First second of its validity, since 1970.
    pub not_before: u64,
    /// Last second of its validity, since 1970.
    pub not_after: u64,
    /// Time of the first upload, in milliseconds since 1970.
    pub created_ms: u64,
    /// Time of the last change, in milliseconds since 1970.
    pub modified_ms: u64,
    /// Version of its record.
    #[schemars(range(min = 1))]
    pub version: u64,
    /// The policy as the customer wrote it; `everywhere` if there is none.
    pub policy: String,
    /// Fields that are returned as they were sent.
    #[serde(skip)]
    pub sent: EchoedOptions,
    /// The canonical policy of the machines that may request signatures; none for all machines.
    pub served_by: Option<String>,
    /// Its TLS settings.
    #[serde(flatten)]
    pub tls: TlsOptions,
    /// The widest limits of its key pair in the zone; absent if they are this certificate's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_limits: Option<KeyLimits>,
    /// The addresses of the key server that has its private key; absent if the key is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_servers: Option<Vec<String>>,
    /// Actions that its owner should or can take.
    #[serde(flatten)]
    pub outlook: Outlook,
    /// The machines on which it is active; only for a request for a single certificate, on a server that machines
    /// report to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_on: Option<ActiveOn>,
}

/// The uses that a zone's certificates together allow for one key pair.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KeyLimits {
    /// The policy of the machines that may hold it.
    pub policy: String,
    /// The canonical policy of the machines that may request signatures; none for all machines.
    pub served_by: Option<String>,
    /// The oldest TLS version for which it signs.
    pub min_tls_version: TlsVersion,
    /// Certificates that widen the limits; only one of those with equal limits.
    pub certificates: Vec<CertId>,
}

/// Number of machines that have applied a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ActiveOn {
    /// Live machines that hold the key and have reported that they applied the record.
    pub machines: usize,
    /// Live machines that hold the key.
    pub of: usize,
}

/// Actions that the owner of a certificate should or can take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Outlook {
    /// Could a revoked or lost machine open its private key? Then it needs a new key pair.
    #[serde(default)]
    pub exposed: bool,
    /// Has it expired or does it expire soon, and has one of its names no other certificate that is valid longer?
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renewal_due: bool,
    /// Last moment to bring back the previous certificate, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undo_until_ms: Option<u64>,
}

/// A certificate with warnings about what has become worse since it was stored.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CertificateAnswer {
    /// The certificate.
    #[serde(flatten)]
    pub certificate: CertView,
    /// Current warnings; absent if the authority serves no machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<Warning>>,
    /// Its standing order at the ACME CA; absent if it is not renewed automatically.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme: Option<OrderView>,
    /// Access to its key under the other policies that it had; only for a request for a single certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<PreviousAccess>,
}

/// One page of a zone's certificates.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CertificatePage {
    /// The certificates.
    pub certificates: Vec<CertificateAnswer>,
    /// The requested page.
    #[serde(flatten)]
    pub paging: Paging,
    /// Entries on all pages.
    pub total: usize,
}

/// Result of an upload.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Uploaded {
    /// The certificate.
    #[serde(flatten)]
    pub certificate: CertView,
    /// The effect of its policy.
    #[serde(flatten)]
    pub placement: Placement,
    /// The log entry; 0 for a dry run.
    pub index: u64,
    /// The data centers that could open the key under the previous policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<PreviousAccess>,
}

/// Access to the key before a change.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PreviousAccess {
    /// Data centers with a machine that could open the key, also a revoked one. The list grows until the key is gone.
    pub could_open: Vec<DataCenterId>,
    /// Explanation for the customer.
    pub note: String,
    /// The time at which the key is really gone.
    pub readable_until: ReadableUntil,
}

/// Logs and backups keep the bytes of a deleted key. Machines can open them until their generation is destroyed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReadableUntil {
    /// Is that generation destroyed?
    pub is_gone: bool,
    /// Time at which the rotation that destroys it is due, RFC 3339; none if it has begun, or if the key is stored.
    pub rotation_due_on: Option<String>,
    /// The same as a sentence.
    pub message: String,
}

/// A certificate that was deleted or replaced.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct FormerView {
    /// The id that it was stored under.
    pub id: CertId,
    /// The data by which its issuer knows it.
    #[serde(flatten)]
    pub certificate: ExposedCertificate,
    /// Time of its deletion or replacement, in milliseconds since 1970.
    pub removed_ms: u64,
    /// Could a revoked or lost machine open its private key? Then its issuer should revoke it.
    pub exposed: bool,
    /// Its revocation at the ACME CA; absent unless it is exposed and the authority ordered it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revocation: Option<CaRevocation>,
    /// A stored certificate of the zone with the same key pair. While there is one, the key is not gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_as: Option<CertId>,
    /// Access to its key.
    pub before: PreviousAccess,
}

/// The revocation of a certificate at the ACME CA.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CaRevocation {
    /// `waiting`: the CA has not answered yet. `failed`: the last attempt failed, and another follows. `revoked`.
    #[schemars(extend("enum" = ["waiting", "failed", "revoked"]))]
    pub state: String,
    /// Time of the CA's confirmation, in milliseconds since 1970.
    pub revoked_ms: Option<u64>,
    /// The reason of the last failure.
    pub problem: Option<String>,
}

/// One page of a zone's former certificates.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct FormerPage {
    /// The certificates, the last one that was removed first.
    pub certificates: Vec<FormerView>,
    /// The requested page.
    #[serde(flatten)]
    pub paging: Paging,
    /// Entries on all pages.
    pub total: usize,
}

/// Outcome of a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The certificate was already stored.
    Unchanged,
    /// It replaced another one.
    Replaced,
    /// It is the first for its names, or was stored in addition to others.
    Stored,
}

/// Result of a deployment.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Deployed {
    /// Its outcome.
    pub outcome: Outcome,
    /// The certificate.
    #[serde(flatten)]
    pub certificate: CertView,
    /// Warnings for the customer.
    pub warnings: Vec<Warning>,
    /// The log entry; 0 if nothing was written.
    pub index: u64,
    /// The data centers that could open the key under the previous policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<PreviousAccess>,
}

impl Deployed {
    /// The result of a deployment that stored or replaced a certificate.
    pub fn new(outcome: Outcome, uploaded: Uploaded) -> Self {
        let Uploaded { certificate, placement, index, before } = uploaded;
        Self { outcome, certificate, warnings: placement.warnings, index, before }
    }
}

/// A certificate that was brought back.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Undone {
    /// The certificate as it is now.
    #[serde(flatten)]
    pub certificate: CertView,
    /// The log entry.
    pub index: u64,
}

/// Result of a deletion.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Deleted {
    /// The certificate or secret.
    pub id: String,
    /// Always true.
    pub deleted: bool,
    /// The log entry.
    pub index: u64,
    /// The data centers that could open the key.
    pub before: PreviousAccess,
}

/// A request or a standing order, as its owner sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RequestView {
    /// Its id, which is also the certificate's.
    pub id: CertId,
    /// Its zone.
    pub zone: ZoneId,
    /// Its names.
    pub hostnames: Vec<Hostname>,
    /// The policy as the customer wrote it; `everywhere` if there is none.
    pub policy: String,
    /// The key pair that waits for its certificate, if there is one.
    #[serde(flatten)]
    pub key: Option<WaitingKey>,
    /// Its standing order at the ACME CA; absent if the owner gets the certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme: Option<OrderView>,
}

/// A P-256 key pair that waits for its certificate.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WaitingKey {
    /// SHA-256 of its SubjectPublicKeyInfo, hexadecimal.
    pub key_fingerprint: String,
    /// Time at which it is deleted, in milliseconds since 1970.
    pub expires_ms: u64,
    /// Could a lost machine open the private key? Then the request cannot be completed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exposed: bool,
    /// The certificate signing request, PEM.
    pub csr: String,
}

/// A standing order, as its owner sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct OrderView {
    /// `waiting`: an attempt is due. `ordering`: one is running. `failed`: the last one failed. `issued`: the
    /// certificate needs no renewal yet.
    #[schemars(extend("enum" = ["waiting", "ordering", "failed", "issued"]))]
    pub state: String,
    /// Earliest start of the next attempt, in milliseconds since 1970.
    pub next_order_ms: u64,
    /// Attempts that failed in a row.
    pub failures: u32,
    /// The reason of the last failure, or of the wait for a rotation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Result of a request.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Requested {
    /// The request.
    #[serde(flatten)]
    pub request: RequestView,
    /// The effect of its policy.
    #[serde(flatten)]
    pub placement: Placement,
    /// The log entry.
    pub index: u64,
}

/// One page of a zone's requests and standing orders.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RequestPage {
    /// The requests.
    pub requests: Vec<RequestView>,
    /// Has the operator configured an ACME CA?
    pub acme_available: bool,
    /// The requested page.
    #[serde(flatten)]
    pub paging: Paging,
    /// Entries on all pages.
    pub total: usize,
}

/// A request that was deleted.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RequestDeleted {
    /// Its id.
    pub id: CertId,
    /// Always true.
    pub deleted: bool,
    /// The log entry.
    pub index: u64,
    /// Access to the key pair; absent if none was waiting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<PreviousAccess>,
}

/// A secret in a list.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SecretView {
    /// Its name.
    pub name: SecretName,
    /// Its zone.
    pub zone: ZoneId,
    /// The policy in its canonical form.
    pub policy: String,
    /// The policy's id, hexadecimal.
    pub policy_id: String,
    /// Its version.
    #[schemars(range(min = 1))]
    pub version: u64,
    /// Could a revoked or lost machine open it? Then it needs a new value.
    pub exposed: bool,
}

/// The result of storing a secret.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SecretPut {
    /// Its name.
    pub name: SecretName,
    /// Its zone.
    pub zone: ZoneId,
    /// The text of its policy.
    pub policy: String,
    /// The effect of its policy.
    #[serde(flatten)]
    pub placement: Placement,
    /// The log entry.
    pub index: u64,
    /// Access to the secret under the previous policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<PreviousAccess>,
}

/// One page of a zone's secrets.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SecretPage {
    /// The secrets.
    pub secrets: Vec<SecretView>,
    /// The requested page.
    #[serde(flatten)]
    pub paging: Paging,
    /// Entries on all pages.
    pub total: usize,
}
