//! `cinnabar restrict`: an additional condition for all customers' policies, for a limited time.

use hyper::Method;
use serde_json::{Value, json};

use super::inventory::{EFFECTS, entry};
use super::rest::{AuthorityArgs, Call};
use super::{len, table};
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// Path of the restriction in the authority's HTTP interface.
const RESTRICTION: &str = "/v1/restriction";

/// `cinnabar restrict`
#[derive(clap::Args)]
#[group(skip)]
pub struct Restrict {
    /// The new restriction, such as 'not country: RU'. Left out, shows the present one.
    policy: Option<String>,
    /// End the restriction. Customers have nothing to do.
    #[arg(long, conflicts_with = "policy")]
    lift: bool,
    /// Only show what would change.
    #[arg(long)]
    dry_run: bool,
    /// Accept this warning: few-holders.
    #[arg(long, value_name = "WARNING", requires = "policy")]
    acknowledge: Vec<String>,
}

/// Runs it.
pub fn run(command: Restrict, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let Restrict { policy, lift, dry_run, acknowledge } = command;
    let call = match (policy, lift) {
        (Some(policy), _) => {
            let body = json!({ "policy": policy, "acknowledge": acknowledge, "dry_run": dry_run });
            Call::send(Method::PUT, RESTRICTION, body)
        }
        (None, true) => Call::delete(format!("{RESTRICTION}{}", if dry_run { "?dry_run=true" } else { "" })),
        (None, false) => {
            return at.show(&Call::get(RESTRICTION), format, shown);
        }
    };
    at.show(&call, format, |answer| changed(answer, dry_run))
}

/// The restriction as a line; empty where there is none.
pub fn in_force(restriction: &Value) -> String {
    match restriction["policy"].as_str() {
        Some(policy) => {
            let since = people::value("since", &restriction["since"]);
            format!("restriction: keys are used only where `{}` holds, since {since}\n", people::plain(policy))
        }
        None => String::new(),
    }
}

fn shown(answer: &Value) -> String {
    let mut out = in_force(&answer["restriction"]);
    if out.is_empty() {
        "no restriction: keys are used wherever their policies allow it\n".clone_into(&mut out);
    }
    let left = answer["customer_keys_left"].as_u64().unwrap_or(0);
    let left = match left {
        0 => "every customer key is where it belongs\n".to_owned(),
        left => format!("{} still to be wrapped again\n", people::count(left, "customer key")),
    };
    out + &left
}

fn changed(answer: &Value, dry_run: bool) -> String {
    let entry = entry(answer);
    let (are, is) = if dry_run { ("would be", "would be") } else { ("are", "is") };
    let (keys, policies) = (number(answer, "keys"), number(answer, "policies"));
    let mut out = match answer["restriction"]["policy"].as_str() {
        Some(policy) => format!("keys {are} used only where `{}` holds{entry}", people::plain(policy)),
        None => format!("the restriction {is} lifted{entry}"),
    };
    out += &format!(
        "{} under {} {are} wrapped again\n",
        people::count(keys, "customer key"),
        people::count(policies, "policy")
    );
    for (field, what) in [("loses_keys", "lose their keys"), ("regains_keys", "get them back")] {
        let centers = answer[field].as_object().into_iter().flatten();
        let centers = centers.map(|(center, count)| {
            format!("{} {}", people::plain(center), people::count(count.as_u64().unwrap_or(0), "machine"))
        });
        let centers: Vec<String> = centers.collect();
        if !centers.is_empty() {
            out += &format!("{what}: {}\n", centers.join(", "));
        }
    }
    for slower in answer["slower"].as_array().into_iter().flatten() {
        let (region, wait) = (slower["region"].as_str().unwrap_or_default(), &slower["extra_ms"]);
        out += &format!(
            "new connections in {} wait longer, for {}: half of them up to {} ms, 95 % up to {} ms\n",
            people::plain(region),
            people::count(number(slower, "keys"), "key"),
            wait["p50"],
            wait["p95"],
        );
    }
    match answer["few_holders"].as_array() {
        Some(effects) if len(&answer["few_holders"]) > 0 => {
            out + "Held by fewer data centres than advised:\n" + &table(effects, EFFECTS)
        }
        _ => out + "This change takes no policy below the advised number of holders.\n",
    }
}

fn number(answer: &Value, field: &str) -> u64 {
    answer[field].as_u64().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restriction_prints_its_losses_and_progress() {
        let answer = json!({
            "restriction": { "policy": "not country: RU", "canonical": "not country:RU", "since": "2026-12-22T10:00:00Z" },
            "keys": 3000, "policies": 2, "few_holders": [{ "policy": "00", "canonical": "region:EEUR", "before": 3,
                "after": 1, "least": 3, "keys": 12, "zones": ["shop"] }],
            "slower": [{ "region": "EEUR", "keys": 12, "extra_ms": { "p50": 10.5, "p95": 40.0 } }],
            "loses_keys": { "dme": 12 }, "regains_keys": {}, "index": 812,
        });
        let told = changed(&answer, false);
        for line in [
            "keys are used only where `not country: RU` holds, entry 812\n",
            "3000 customer keys under 2 policies are wrapped again\n",
            "lose their keys: dme 12 machines\n",
            "new connections in EEUR wait longer, for 12 keys: half of them up to 10.5 ms, 95 % up to 40.0 ms\n",
            "BEFORE  AFTER  LEAST  KEYS  ZONES  POLICY\n3       1      3      12    shop   region:EEUR\n",
        ] {
            assert!(told.contains(line), "no {line:?} in\n{told}");
        }
        let lifted = json!({ "restriction": null, "keys": 1, "policies": 1, "index": 0 });
        assert!(changed(&lifted, true).starts_with("the restriction would be lifted\n1 customer key under 1 policy "));
        let none = json!({ "restriction": null, "customer_keys_left": 7 });
        assert!(shown(&none).ends_with("7 customer keys still to be wrapped again\n"), "{}", shown(&none));
    }
}
