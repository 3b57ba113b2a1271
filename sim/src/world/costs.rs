//! Measured cost of each operation, from `costs.toml`.

use std::sync::LazyLock;

use serde::Deserialize;

/// The content of `costs.toml`.
pub static MEASURED: LazyLock<Measured> =
    LazyLock::new(|| toml::from_str(include_str!("costs.toml")).expect("the tests read costs.toml"));

/// Measured costs; times are in seconds.
#[derive(Debug, Deserialize)]
pub struct Measured {
    /// A signature with P-256: processor time of the edge node.
    pub sign_p256_s: f64,
    /// A put until its response, with a quorum nearby.
    pub put_s: f64,
    /// Writes of 1 KiB that the store takes in a second from many clients.
    pub writes_per_s: f64,
    /// A frame for one downstream: processor time of the node that ships it.
    pub ship_s: f64,
    /// A frame with one entry: processor time of the replica that verifies and applies it.
    pub apply_s: f64,
    /// Processor time to ship and apply one entry for one of a hundred replicas.
    #[cfg(test)]
    pub hundred_replicas_work_s: f64,
    /// Median lag of these replicas.
    #[cfg(test)]
    pub hundred_replicas_lag_s: f64,
    /// Encryption of a policy key's private half under a usual policy.
    pub encrypt_s: f64,
    /// Generation of a machine's attribute key.
    pub machine_key_s: f64,
    /// Decryption of a policy key with an attribute key.
    pub open_s: f64,
}
