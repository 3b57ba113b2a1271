//! `cinnabar status --profiles`: the share of successful probes for each canary, and the worst data centres.
//!
//! Invariant: a share is rounded down, so 100 % means that no probe failed.

use serde_json::Value;

use super::rest::Call;
use super::{AuthorityArgs, names, show_as};
use crate::commands::connect::block_on;
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// Fields of the answer with the counts of a period.
const PERIODS: [&str; 3] = ["hours_2", "hours_24", "days_31"];
/// Titles of the columns that [`counts`] fills.
const TITLES: [&str; 5] = ["MACHINES", "2 HOURS", "24 HOURS", "31 DAYS", "FAILED"];

/// Asks the authority, and prints its answer.
pub fn status(at: Option<AuthorityArgs>, within: std::time::Duration, format: Format) -> Result<(), CliError> {
    let nowhere =
        "--profiles asks the authority: use an operator's context, or --authority with --ca, --cert and --key";
    let at = at.ok_or_else(|| CliError::Usage(nowhere.to_owned()))?;
    show_as(format, &block_on(at.ask(&Call::get("/v1/canaries"), within))?, text)
}

fn text(answer: &Value) -> String {
    let word = |value: &Value| people::plain(value.as_str().unwrap_or_default());
    let head = |second: &str| ["PROFILE", second].into_iter().chain(TITLES).map(str::to_owned).collect::<Vec<_>>();
    let (mut all, mut worst) = (vec![head("POLICY")], vec![head("WORST DATA CENTRES")]);
    for profile in answer["profiles"].as_array().into_iter().flatten() {
        let row = |second: &Value, of: &Value| [vec![word(&profile["profile"]), word(second)], counts(of)].concat();
        all.push(row(&profile["policy"], profile));
        worst.extend(profile["worst"].as_array().into_iter().flatten().map(|at| row(&at["data_center"], at)));
    }
    if all.len() == 1 {
        return "no canaries: no machine can sign yet, or the authority has `canaries = false`\n".to_owned();
    }
    let mut text = people::table(&all);
    if worst.len() > 1 {
        text += &format!("\n{}", people::table(&worst));
    }
    if answer["silent"] != 0 {
        let machines = people::count(answer["machines"].as_u64().unwrap_or(0), "machine");
        let (silent, centers) = (&answer["silent"], names(&answer["silent_data_centers"]));
        text += &format!("\nNot counted: {silent} of {machines} without a report for a minute, in {centers}.\n");
    }
    text
}

/// The cells for the counts of a profile or of a data centre.
fn counts(of: &Value) -> Vec<String> {
    let periods = PERIODS.map(|period| ["probes", "signed"].map(|name| of[period][name].as_u64().unwrap_or(0)));
    let [probes, signed] = periods[PERIODS.len() - 1];
    let failed = format!("{} of {probes}", probes.saturating_sub(signed));
    [of["machines"].to_string()].into_iter().chain(periods.map(share)).chain([failed]).collect()
}

fn share([probes, signed]: [u64; 2]) -> String {
    let thousandths = signed.saturating_mul(100_000).checked_div(probes);
    thousandths.map_or("-".to_owned(), |share| format!("{}.{:03} %", share / 1000, share % 1000))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_failure_in_a_million_is_not_shown_as_none() {
        assert_eq!(
            [[1_000_000, 999_999], [7, 7], [3, 0], [0, 0]].map(share),
            ["99.999 %", "100.000 %", "0.000 %", "-"]
        );
    }

    #[test]
    fn silent_machines_are_named_and_a_policy_cannot_control_the_terminal() {
        let profiles = json!([{ "profile": "used-1", "policy": "a\u{1b}[2J", "machines": 0, "worst": [] }]);
        let text = text(&json!({ "profiles": profiles, "machines": 3, "silent": 1, "silent_data_centers": ["iad"] }));
        assert!(text.ends_with("Not counted: 1 of 3 machines without a report for a minute, in iad.\n"), "{text}");
        assert!(!text.contains('\u{1b}') && !text.contains("WORST"), "{text}");
    }
}
