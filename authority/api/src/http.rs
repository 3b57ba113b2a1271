//! The requests and responses of the authority's HTTP API. The server, the command line and `authority/openapi.json`
//! all use these types; their doc comments are the descriptions in that file.
//!
//! Invariant: a request refuses unknown fields, and a response tolerates them. Secrets are [`SecretText`].

mod certificates;
mod health;
mod login;
mod machines;
mod policies;
mod requests;
mod rotation;
mod zones;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use zeroize::Zeroizing;

pub use certificates::*;
pub use health::*;
pub use login::*;
pub use machines::*;
pub use policies::*;
pub use requests::*;
pub use rotation::*;
pub use zones::*;

/// Maximum number of certificates on one page of a list.
pub const PAGE_LEN_MAX: u32 = 50;
/// Highest limit of certificates and secrets that an operator may set for a zone.
pub const ZONE_KEYS_MAX: u32 = 100_000;
/// Highest limit of changes per minute that an operator may set for a zone.
pub const ZONE_CHANGES_MAX: u32 = 100_000;
/// Longest validity of a token that expires, in seconds: ten years.
pub const TOKEN_LIFE_S_MAX: u64 = 10 * 366 * 24 * 3600;

/// A text that must not be shown. It is wiped when it is dropped, and serialized only where a field says so.
#[derive(derive_more::Debug, Deserialize, JsonSchema)]
#[debug("SecretText(redacted)")]
#[schemars(inline, description = "", extend("writeOnly" = true))]
pub struct SecretText(
    #[serde(deserialize_with = "wiped")]
    #[schemars(with = "String")]
    Zeroizing<String>,
);

impl SecretText {
    /// Wraps a text.
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(Zeroizing::new(text))
    }

    /// The text itself. Do not copy it into anything that is not wiped.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    fn reveal<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.expose())
    }
}

impl From<Zeroizing<String>> for SecretText {
    fn from(text: Zeroizing<String>) -> Self {
        Self(text)
    }
}

fn wiped<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Zeroizing<String>, D::Error> {
    String::deserialize(deserializer).map(Zeroizing::new)
}

/// The requested page of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Paging {
    /// From 1.
    #[schemars(range(min = 1))]
    pub page: u32,
    /// Entries on a page.
    #[schemars(range(min = 1, max = PAGE_LEN_MAX))]
    pub per_page: u32,
}

impl Paging {
    /// The entries of this page, of `total`; empty after the last page.
    #[must_use]
    pub fn range(self, total: usize) -> std::ops::Range<usize> {
        let start = (self.page as usize).saturating_sub(1).saturating_mul(self.per_page as usize).min(total);
        start..start.saturating_add(self.per_page as usize).min(total)
    }
}
