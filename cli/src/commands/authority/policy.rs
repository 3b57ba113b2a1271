//! `cinnabar policy`: the effect of a policy today, before anything is stored.

use clap::Subcommand;
use serde_json::{Value, json};

use super::rest::{AuthorityArgs, Call};
use super::{len, names, show};
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::{Format, print_text};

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
    let call = Call::post("/v1/policies:check", json!({ "policy": policy }));
    let Some(answer) = at.call(&call)? else { return Ok(()) };
    match format {
        Format::Json => show(format, &answer, None),
        Format::Text if explain => {
            let text = |name: &str| people::value(name, &answer[name]);
            print_text(&format!(
                "policy     {}\ncanonical  {}\ncompiled   {}\nid         {}\n",
                text("policy"),
                text("canonical"),
                text("compiled"),
                text("policy_id")
            ))
        }
        Format::Text => print_text(&preview(&answer)),
    }
}

/// Holders, warnings and waits, for people.
pub fn preview(answer: &Value) -> String {
    let holders = &answer["holders"];
    let text = |value: &Value| people::plain(value.as_str().unwrap_or_default());
    let mut out = format!("Policy   {}\n", answer["policy"].as_str().map_or("everywhere".to_owned(), people::plain));
    if answer["canonical"] != answer["policy"] {
        out += &format!("         {}\n", text(&answer["canonical"]));
    }
    out += &format!(
        "Holders  {} of {} in {}: {}\n",
        holders["count"],
        people::count(holders["of"].as_u64().unwrap_or(0), "data centre"),
        names(&holders["countries"]),
        names(&holders["data_centers"])
    );
    if len(&answer["silent"]) > 0 {
        out += &format!("Silent   {}: no machine there has reported for a minute\n", names(&answer["silent"]));
    }
    let survives = |name: &str| answer["survives"][name].as_bool().unwrap_or(false);
    out += match (survives("any_one_data_center"), survives("any_one_country")) {
        (true, true) => "Survives the loss of any one data centre or country\n",
        (true, false) => "Survives the loss of any one data centre, not of any one country\n",
        (false, _) => "Survives no loss of a data centre\n",
    };
    if answer["verdict"] == "needs_acknowledgement" {
        out += "Refused  unless you add --acknowledge few-holders when you store a key\n";
    }
    if answer["matches_new_data_centers"] == true {
        out += "Later    new data centres like these will hold the key, too\n";
    }
    for warning in answer["warnings"].as_array().into_iter().flatten() {
        let word = if warning["severity"] == "warning" { "Warning" } else { "Note   " };
        out += &format!("{word}  {} [{}]\n", text(&warning["message"]), text(&warning["code"]));
    }
    out + &latency(&answer["latency"])
}

fn latency(latency: &Value) -> String {
    let regions = latency["regions"].as_array().map(Vec::as_slice).unwrap_or_default();
    if regions.is_empty() {
        return String::new();
    }
    let basis = latency["basis"].as_str().unwrap_or_default();
    let mut out = format!("Latency  added wait of a new TLS connection, {basis}; resumed ones do not wait\n");
    out += "           region    local       p50       p95\n";
    let row = |name: &str, local: String, wait: &Value| {
        let ms = |name: &str| wait[name].as_f64().unwrap_or_default();
        format!("           {name:<8}  {local:>5}  {:>5.1} ms  {:>5.1} ms\n", ms("p50"), ms("p95"))
    };
    for region in regions {
        let name = people::plain(region["region"].as_str().unwrap_or_default());
        out += &row(&name, format!("{}/{}", region["local"], region["of"]), &region["extra_ms"]);
    }
    if !latency["global"].is_null() {
        out += &row("all", String::new(), &latency["global"]);
    }
    match latency["unknown"].as_u64() {
        Some(unknown) if unknown > 0 => {
            out + &format!("           {} at an unknown place not counted\n", people::count(unknown, "data centre"))
        }
        _ => out,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_data_centre_is_marked_among_the_holders() {
        let holders = json!({ "count": 2, "of": 3, "countries": ["DE", "NL"], "data_centers": ["ams", "fra"] });
        let text = |silent| preview(&json!({ "holders": holders, "silent": silent }));
        assert!(text(json!(["ams"])).contains("Silent   ams: "));
        assert!(!text(json!([])).contains("Silent"));
    }
}
