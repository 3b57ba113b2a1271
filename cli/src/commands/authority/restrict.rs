//! `cinnabar restrict`: an additional condition for all customers' policies, for a limited time.

use cinnabar_authority_api::http::{
    Blocker, Restricted, RestrictionRequest, RestrictionStatus, RestrictionView, SlowerRegion, Wait,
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
    /// Also start the rotation that finishes the restriction.
    #[arg(long, requires = "policy")]
    rotate: bool,
    /// The excluded machines also get no signatures from others: their visitors' handshakes fail.
    #[arg(long, requires = "policy")]
    no_serving: bool,
    /// Only show what would change.
    #[arg(long)]
    dry_run: bool,
    /// Accept this warning: few-holders.
    #[arg(long, value_name = "WARNING", requires = "policy")]
    acknowledge: Vec<String>,
}

/// Runs it.
pub fn run(command: Restrict, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let Restrict { policy, lift, rotate, no_serving, dry_run, acknowledge } = command;
    let call = match (policy, lift) {
        (Some(policy), _) => Call::send(
            Method::PUT,
            RESTRICTION,
            &RestrictionRequest { policy, no_serving, rotate, acknowledge, dry_run },
        ),
        (None, true) => Call::delete(format!("{RESTRICTION}{}", if dry_run { "?dry_run=true" } else { "" })),
        (None, false) => return at.show(&Call::get(RESTRICTION), format, shown),
    };
    at.show(&call, format, |answer| changed(answer, dry_run))
}

/// The restriction with its progress; empty where there is none.
pub fn in_force(restriction: Option<&RestrictionView>) -> String {
    let Some(view) = restriction else { return String::new() };
    let (policy, since) = (people::plain(&view.policy), time(Some(&view.since)));
    format!("restriction: `{policy}`, since {since}\n{}", progress(view))
}

/// The state of a restriction. Only a finished one is described as a fact about keys.
fn progress(view: &RestrictionView) -> String {
    let mut out = String::new();
    if view.no_serving {
        out += "no serving: machines in the place get no signatures\n";
    }
    if !view.moved.is_empty() {
        out += &format!("moved into the place: {}\n", names(&view.moved));
    }
    if view.finished {
        return out + &format!("finished: keys are used only where `{}` holds\n", people::plain(&view.policy));
    }
    out + "not finished: only machines that obey it have stopped using keys\n" + &waits(&view.waits_for)
}

fn waits(blockers: &[Blocker]) -> String {
    let line = |Blocker { machine, reason, advice }: &Blocker| {
        let machine = machine.as_ref().map(|machine| format!("{machine}: ")).unwrap_or_default();
        let advice = if advice.is_empty() { String::new() } else { format!(" (`{}`)", people::plain(advice)) };
        format!("  waits for {machine}{}{advice}\n", people::plain(reason))
    };
    blockers.iter().map(line).collect::<Vec<_>>().concat()
}

/// What the end of a restriction waits for; empty if nothing.
fn lift_waits(blockers: &[Blocker]) -> String {
    if blockers.is_empty() {
        return String::new();
    }
    format!("keys that were wrapped under the restriction are not back yet\n{}", waits(blockers))
}

/// Asks what the end of the last restriction waits for; empty if nothing.
pub fn pending_lift(at: &AuthorityArgs) -> Result<String, CliError> {
    let answer = at.call::<RestrictionStatus>(&Call::get(RESTRICTION))?;
    Ok(answer.map(|answer| lift_waits(&answer.body.lift_waits_for)).unwrap_or_default())
}

fn shown(answer: &RestrictionStatus) -> String {
    let mut out = in_force(answer.restriction.as_ref());
    if out.is_empty() {
        out = format!("there is no restriction\n{}", lift_waits(&answer.lift_waits_for));
    }
    match answer.customer_keys_left {
        // The count leaves out keys that stay under the restriction because of a revoked machine.
        0 if !answer.lift_waits_for.is_empty() => out,
        0 => out + "no customer key has to be wrapped again\n",
        left => out + &format!("{} still to be wrapped again\n", count(left, "customer key")),
    }
}

fn changed(answer: &Restricted, dry_run: bool) -> String {
    let (entry, is) = (entry(answer.index), if dry_run { "would be" } else { "is" });
    let head = match (&answer.restriction, answer.changed) {
        (Some(new), true) => format!("the restriction `{}` {is} in force{entry}", people::plain(&new.policy)),
        (Some(same), false) => format!("the restriction `{}` is in force already\n", people::plain(&same.policy)),
        (None, true) => format!("the restriction {is} lifted{entry}"),
        (None, false) => return format!("there is no restriction to lift\n{}", lift_waits(&answer.lift_waits_for)),
    };
    let rest = match &answer.restriction {
        Some(_) if dry_run => "it would be finished only after a rotation\n".to_owned(),
        Some(view) => progress(view),
        None => lift_waits(&answer.lift_waits_for),
    };
    head + &effects(answer) + &rest
}

fn effects(answer: &Restricted) -> String {
    let mut out = String::new();
    if answer.keys > 0 {
        let (keys, policies) = (count(answer.keys, "customer key"), count(answer.policies, "policy"));
        out += &format!("to be wrapped again: {keys} under {policies}\n");
    }
    for (centers, what) in [
        (&answer.loses_keys, "lose their keys"),
        (&answer.regains_keys, "get them back"),
        (&answer.stops_serving, "stop serving"),
        (&answer.serves_again, "serve again"),
    ] {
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
            "restriction": { "policy": "not country: RU", "canonical": "not country:RU", "since": "2026-12-22T10:00:00Z",
                "no_serving": true, "moved": [], "finished": false,
                "waits_for": [{ "machine": null, "reason": "a rotation", "advice": "cinnabar rotate start" }] },
            "changed": true, "stops_serving": { "dme": 14 }, "serves_again": {}, "lift_waits_for": [],
            "keys": 3000, "policies": 2, "few_holders": [{ "policy": "00", "canonical": "region:EEUR", "before": 3,
                "after": 1, "least": 3, "keys": 12, "zones": ["shop"] }],
            "slower": [{ "region": "EEUR", "keys": 12, "extra_ms": { "p50": 10.5, "p95": 40.0 } }],
            "loses_keys": { "dme": 12 }, "regains_keys": {}, "index": 812,
        });
        let message = changed(&typed(&answer), false);
        for line in [
            "the restriction `not country: RU` is in force, entry 812\n",
            "to be wrapped again: 3000 customer keys under 2 policies\n",
            "stop serving: dme 14 machines\n",
            "  waits for a rotation (`cinnabar rotate start`)\n",
            "lose their keys: dme 12 machines\n",
            "new connections in EEUR wait longer, for 12 keys: half of them up to 10.5 ms, 95 % up to 40.0 ms\n",
            "BEFORE  AFTER  LEAST  KEYS  ZONES  POLICY\n3       1      3      12    shop   region:EEUR\n",
        ] {
            assert!(message.contains(line), "no {line:?} in\n{message}");
        }
        assert!(!message.contains("keys are used only"), "it is not finished:\n{message}");
        let lifted = Restricted { changed: true, keys: 1, policies: 1, ..Restricted::default() };
        assert!(changed(&lifted, true).starts_with("the restriction would be lifted\nto be wrapped again: 1 customer"));
        assert_eq!(changed(&Restricted::default(), false), "there is no restriction to lift\n");
        let none = RestrictionStatus { restriction: None, customer_keys_left: 7, lift_waits_for: Vec::new() };
        assert!(shown(&none).ends_with("7 customer keys still to be wrapped again\n"), "{}", shown(&none));
    }

    #[test]
    fn a_lift_that_waits_is_not_called_done() {
        let reason = "5 customer keys to be wrapped again".to_owned();
        let lift_waits_for = vec![Blocker { machine: None, reason, advice: String::new() }];
        let message = shown(&RestrictionStatus { restriction: None, customer_keys_left: 0, lift_waits_for });
        assert!(message.ends_with("  waits for 5 customer keys to be wrapped again\n"), "{message}");
    }
}
