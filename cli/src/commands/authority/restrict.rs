//! `cinnabar restrict`: an additional condition for all customers' policies, for a limited time.

use cinnabar_authority_api::http::{
    Restricted, RestrictionRequest, RestrictionStatus, RestrictionView, SlowerRegion, Wait,
};
use hyper::Method;

use super::inventory::{effects_table, entry};
use super::rest::{AuthorityArgs, Call};
use super::{count, names, time};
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
        (Some(policy), _) => Call::send(Method::PUT, RESTRICTION, &RestrictionRequest { policy, acknowledge, dry_run }),
        (None, true) => Call::delete(format!("{RESTRICTION}{}", if dry_run { "?dry_run=true" } else { "" })),
        (None, false) => return at.show(&Call::get(RESTRICTION), format, shown),
    };
    at.show(&call, format, |answer| changed(answer, dry_run))
}

/// The restriction as a line; empty where there is none.
pub fn in_force(restriction: Option<&RestrictionView>) -> String {
    let Some(RestrictionView { policy, since, .. }) = restriction else { return String::new() };
    format!("restriction: keys are used only where `{}` holds, since {}\n", people::plain(policy), time(Some(since)))
}

fn shown(answer: &RestrictionStatus) -> String {
    let mut out = in_force(answer.restriction.as_ref());
    if out.is_empty() {
        "no restriction: keys are used wherever their policies allow it\n".clone_into(&mut out);
    }
    let left = match answer.customer_keys_left {
        0 => "every customer key is where it belongs\n".to_owned(),
        left => format!("{} still to be wrapped again\n", count(left, "customer key")),
    };
    out + &left
}

fn changed(answer: &Restricted, dry_run: bool) -> String {
    let entry = entry(answer.index);
    let (are, is) = if dry_run { ("would be", "would be") } else { ("are", "is") };
    let mut out = match &answer.restriction {
        Some(new) => format!("keys {are} used only where `{}` holds{entry}", people::plain(&new.policy)),
        None => format!("the restriction {is} lifted{entry}"),
    };
    let (keys, policies) = (count(answer.keys, "customer key"), count(answer.policies, "policy"));
    out += &format!("{keys} under {policies} {are} wrapped again\n");
    for (centers, what) in [(&answer.loses_keys, "lose their keys"), (&answer.regains_keys, "get them back")] {
        if !centers.is_empty() {
            let centers = centers.iter().map(|(center, machines)| format!("{center} {}", count(*machines, "machine")));
            out += &format!("{what}: {}\n", names(centers));
        }
    }
    for SlowerRegion { region, keys, extra_ms: Wait { p50, p95 } } in &answer.slower {
        out += &format!(
            "new connections in {} wait longer, for {}: half of them up to {p50:?} ms, 95 % up to {p95:?} ms\n",
            people::plain(region),
            count(*keys, "key"),
        );
    }
    match answer.few_holders.as_slice() {
        [] => out + "This change takes no policy below the advised number of holders.\n",
        effects => out + "Held by fewer data centers than advised:\n" + &effects_table(effects),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::authority::tests::typed;

    #[test]
    fn a_restriction_prints_its_losses_and_progress() {
        let answer = json!({
            "restriction": { "policy": "not country: RU", "canonical": "not country:RU", "since": "2026-12-22T10:00:00Z" },
            "keys": 3000, "policies": 2, "few_holders": [{ "policy": "00", "canonical": "region:EEUR", "before": 3,
                "after": 1, "least": 3, "keys": 12, "zones": ["shop"] }],
            "slower": [{ "region": "EEUR", "keys": 12, "extra_ms": { "p50": 10.5, "p95": 40.0 } }],
            "loses_keys": { "dme": 12 }, "regains_keys": {}, "index": 812,
        });
        let message = changed(&typed(&answer), false);
        for line in [
            "keys are used only where `not country: RU` holds, entry 812\n",
            "3000 customer keys under 2 policies are wrapped again\n",
            "lose their keys: dme 12 machines\n",
            "new connections in EEUR wait longer, for 12 keys: half of them up to 10.5 ms, 95 % up to 40.0 ms\n",
            "BEFORE  AFTER  LEAST  KEYS  ZONES  POLICY\n3       1      3      12    shop   region:EEUR\n",
        ] {
            assert!(message.contains(line), "no {line:?} in\n{message}");
        }
        let lifted = Restricted { keys: 1, policies: 1, ..Restricted::default() };
        assert!(changed(&lifted, true).starts_with("the restriction would be lifted\n1 customer key under 1 policy "));
        let none = RestrictionStatus { restriction: None, customer_keys_left: 7 };
        assert!(shown(&none).ends_with("7 customer keys still to be wrapped again\n"), "{}", shown(&none));
    }
}
