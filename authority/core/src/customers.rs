//! Customers: their zones and tokens, their certificates and secrets, and the policies that these are under.

pub mod accepted;
pub mod expiry;
pub mod policies;
pub mod tokens;
pub mod uploads;
pub mod zones;
