//! The effect of a policy: its holders, the latency that it adds, and warnings.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::DataCenterId;

/// The effect of a policy.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PolicyCheck {
    /// The text from the request; `everywhere` for none.
    pub policy: String,
    /// Its canonical form.
    pub canonical: String,
    /// The condition that machines' attribute keys must satisfy, with the restriction in force.
    pub compiled: String,
    /// The policy's id, hexadecimal.
    pub policy_id: String,
    /// `accepted`, `accepted_with_warnings`, or `needs_acknowledgement`: an upload that does not acknowledge is
    /// refused.
    #[schemars(extend("enum" = ["accepted", "accepted_with_warnings", "needs_acknowledgement"]))]
    pub verdict: String,
    /// Data centers that satisfy the policy.
    pub holders: Holders,
    /// Holders whose machines do not report.
    pub silent: Vec<DataCenterId>,
    /// Recommended minimum number of data centers that hold a key of this zone.
    pub advised: u16,
    /// Warnings and notes.
    pub warnings: Vec<Warning>,
    /// Added latency of a new connection.
    pub latency: Latency,
    /// Outages that leave a holder.
    pub survives: Survives,
    /// The data centers that it matches today, as a policy that names them.
    pub equivalent_today: String,
    /// Would a new data center hold the key if it has the same attributes as a current holder?
    pub matches_new_data_centers: bool,
    /// Only if the request has `"details": true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<Details>,
}

/// The effect of a policy on a key.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Placement {
    /// The policy in canonical form.
    pub canonical: String,
    /// The policy's id, hexadecimal.
    pub policy_id: String,
    /// The holders, and the consequences for redundancy and latency.
    #[serde(flatten)]
    pub preview: Preview,
    /// Warnings for the customer.
    pub warnings: Vec<Warning>,
}

/// A warning to the customer about an accepted policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Warning {
    /// Stable name: `few-holders`, `revoked-machine`, `restricted`, `single-country`, `slow-region`.
    pub code: String,
    /// `warning` or `info`.
    #[schemars(extend("enum" = ["warning", "info"]))]
    pub severity: String,
    /// One sentence.
    pub message: String,
    /// The regions concerned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
}

impl Warning {
    /// Creates a warning or a note.
    pub fn new(code: &str, severity: &str, message: String, regions: Vec<String>) -> Self {
        Self { code: code.to_owned(), severity: severity.to_owned(), message, regions }
    }
}

/// The whole preview.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Preview {
    /// The holders.
    pub holders: Holders,
    /// The failures that they survive.
    pub survives: Survives,
    /// The latency for new connections.
    pub latency: Latency,
}

/// The data centers that hold a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Holders {
    /// Number of holders.
    pub count: usize,
    /// Number of all data centers with live machines.
    pub of: usize,
    /// Their countries.
    pub countries: Vec<String>,
    /// Their names.
    pub data_centers: Vec<DataCenterId>,
}

/// Failures after which the key is still held somewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Survives {
    /// The loss of any single data center.
    pub any_one_data_center: bool,
    /// The loss of any single country.
    pub any_one_country: bool,
}

/// Additional waits. Only first connections have them, resumed ones do not.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Latency {
    /// `measured` if there were round trips and all of them were measured, otherwise `estimated`.
    #[schemars(extend("enum" = ["measured", "estimated"]))]
    pub basis: String,
    /// By region.
    pub regions: Vec<RegionWait>,
    /// Over all data centers.
    pub global: Option<Wait>,
    /// Number of data centers without coordinates and reports, which are not counted.
    pub unknown: usize,
}

/// The wait in one region.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RegionWait {
    /// The region.
    pub region: String,
    /// Number of data centers in it that hold the key.
    pub local: usize,
    /// Number of data centers in it.
    pub of: usize,
    /// Additional wait.
    pub extra_ms: Wait,
}

/// Additional wait of a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Wait {
    /// Half of the data centers wait at most this long, in ms.
    pub p50: f64,
    /// 95 % of the data centers wait at most this long, in ms.
    pub p95: f64,
}

/// Routes and losses under a policy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Details {
    /// One for each data center that does not hold the key, if its distance to a holder is known.
    pub routes: Vec<SigningRoute>,
    /// One for each holder, then one for each country of a holder.
    pub losses: Vec<Loss>,
}

/// A data center and its nearest holder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SigningRoute {
    /// The data center that asks.
    pub from: DataCenterId,
    /// The holder.
    pub to: DataCenterId,
    /// The round trip, in ms.
    pub ms: f64,
    /// Was it measured, rather than estimated?
    pub measured: bool,
}

/// The effect of losing a data center, or all those of a country.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Loss {
    /// `data_center` or `country`.
    #[schemars(extend("enum" = ["data_center", "country"]))]
    pub kind: String,
    /// The data center's name, or the country's code.
    pub name: String,
    /// Number of holders that remain; with 0, the key cannot be used.
    pub holders_left: usize,
    /// Number of remaining data centers that asked a lost holder.
    pub moved: usize,
    /// The longest additional wait among these afterwards, in ms; none if there is no such wait.
    pub worst_ms: Option<f64>,
}
