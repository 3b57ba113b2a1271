//! `cinnabar policy`: the effect of a policy today, before anything is stored.

use cinnabar_authority_api::http::{Latency, Placement, PolicyCheck, PolicyRequest, Preview, RegionWait, Wait};
use clap::Subcommand;

use super::rest::{AuthorityArgs, Call};
use super::{count, names};
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// `cinnabar policy ...`
#[derive(Subcommand)]
pub enum Policy {
    /// Check a policy and show the holders of a key under it.
    Check {
        /// The policy, such as 'region: EU and (not country: FR)'.
        policy: String,
    },
    /// Show a policy's canonical form, and the conditions that are checked against machines' keys.
    Explain {
        /// The policy.
        policy: String,
    },
}

/// Runs it.
pub fn run(command: Policy, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let (policy, explain) = match command {
        Policy::Check { policy } => (policy, false),
        Policy::Explain { policy } => (policy, true),
    };
    let call = Call::post("/v1/policies:check", &PolicyRequest { policy: Some(policy), ..PolicyRequest::default() });
    at.show(&call, format, if explain { explained } else { checked })
}

fn explained(check: &PolicyCheck) -> String {
    let [policy, canonical, compiled, id] =
        [&check.policy, &check.canonical, &check.compiled, &check.policy_id].map(|text| people::plain(text));
    format!("policy     {policy}\ncanonical  {canonical}\ncompiled   {compiled}\nid         {id}\n")
}

fn checked(check: &PolicyCheck) -> String {
    let placement = Placement {
        canonical: check.canonical.clone(),
        policy_id: check.policy_id.clone(),
        preview: Preview { holders: check.holders.clone(), survives: check.survives, latency: check.latency.clone() },
        warnings: check.warnings.clone(),
    };
    preview(&check.policy, &placement, Some(check))
}

/// Holders, warnings and waits, for people. A `check` adds the lines that only `policy check` has.
pub fn preview(policy: &str, placement: &Placement, check: Option<&PolicyCheck>) -> String {
    let Preview { holders, survives, .. } = &placement.preview;
    let mut out = format!("Policy   {}\n", people::plain(policy));
    if placement.canonical != policy {
        out += &format!("         {}\n", people::plain(&placement.canonical));
    }
    let (of, countries) = (count(holders.of, "data center"), names(&holders.countries));
    out += &format!("Holders  {} of {of} in {countries}: {}\n", holders.count, names(&holders.data_centers));
    if let Some(check) = check.filter(|check| !check.silent.is_empty()) {
        out += &format!("Silent   {}: no machine there has reported for a minute\n", names(&check.silent));
    }
    out += match (survives.any_one_data_center, survives.any_one_country) {
        (true, true) => "Survives the loss of any one data center or country\n",
        (true, false) => "Survives the loss of any one data center, not of any one country\n",
        (false, _) => "Survives no loss of a data center\n",
    };
    if check.is_some_and(|check| check.verdict == "needs_acknowledgement") {
        let risks = placement.warnings.iter().filter(|warning| warning.severity == "warning");
        let options: Vec<_> = risks.map(|warning| format!("--acknowledge {}", people::plain(&warning.code))).collect();
        out += &format!("Refused  unless you add {} when you store a key\n", options.join(" "));
    }
    if check.is_some_and(|check| check.matches_new_data_centers) {
        out += "Later    new data centers like these will hold the key, too\n";
    }
    for warning in &placement.warnings {
        let word = if warning.severity == "warning" { "Warning" } else { "Note   " };
        out += &format!("{word}  {} [{}]\n", people::plain(&warning.message), people::plain(&warning.code));
    }
    out + &latency(&placement.preview.latency)
}

fn latency(Latency { basis, regions, global, unknown }: &Latency) -> String {
    if regions.is_empty() {
        return String::new();
    }
    let mut out = format!("Latency  added wait of a new TLS connection, {basis}; resumed ones do not wait\n");
    out += "           region    local       p50       p95\n";
    let row = |name: &str, local: String, Wait { p50, p95 }| {
        format!("           {name:<8}  {local:>5}  {p50:>5.1} ms  {p95:>5.1} ms\n")
    };
    for RegionWait { region, local, of, extra_ms } in regions {
        out += &row(&people::plain(region), format!("{local}/{of}"), *extra_ms);
    }
    out.extend(global.map(|wait| row("all", String::new(), wait)));
    if *unknown > 0 {
        out += &format!("           {} at an unknown place not counted\n", count(*unknown, "data center"));
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::commands::authority::tests::{typed, with_placement};

    #[test]
    fn a_dead_data_center_is_marked_among_the_holders() {
        let text = |silent: Value| {
            checked(&typed(&with_placement(json!({
                "silent": silent, "compiled": "", "verdict": "accepted", "advised": 2, "equivalent_today": "",
                "matches_new_data_centers": false,
            }))))
        };
        assert!(text(json!(["ams"])).contains("Silent   ams: "));
        assert!(!text(json!([])).contains("Silent"));
    }
}
