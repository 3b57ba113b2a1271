//! The machines: the operator's inventory, the machines' reports, and the holders of keys under a policy.

pub mod format;
pub mod inventory;
pub mod losses;
pub mod preview;
pub mod reachability;
pub mod reports;
