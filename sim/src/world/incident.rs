//! Two published incidents of a system that signs for other data centers, computed again to see which changes help.
//!
//! Source: "Geo Key Manager: Setting up a service for scale", Cloudflare, 2021.

mod melbourne;
mod midwest;

use super::Report;

/// The incident to compute.
#[derive(Debug, clap::Subcommand)]
pub enum Incident {
    /// Slow remote signatures delay local ones: one connection that answers in order.
    Melbourne(melbourne::Args),
    /// A thousand times the workers do not help: a list with machines that no longer exist.
    Midwest(midwest::Args),
}

impl Incident {
    /// Computes the incident.
    pub fn run(&self, seed: u64) -> Report {
        match self {
            Self::Melbourne(args) => melbourne::run(args, seed),
            Self::Midwest(args) => midwest::run(args, seed),
        }
    }
}
