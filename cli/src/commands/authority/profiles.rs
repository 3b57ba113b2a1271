//! `cinnabar status --profiles`: the share of successful probes for each canary, and the worst data centers.
//!
//! Invariant: a share is rounded down, so 100 % means that no probe failed.

use cinnabar_authority_api::http::{ProbeCounts, Probes, Shares};

use super::rest::Call;
use super::{AuthorityArgs, count, names, show_as};
use crate::commands::connect::block_on;
use crate::commands::error::CliError;
use crate::commands::people;
use crate::commands::report::Format;

/// Titles of the columns that [`counts`] fills.
const TITLES: [&str; 5] = ["MACHINES", "2 HOURS", "24 HOURS", "31 DAYS", "FAILED"];

/// Asks the authority, and prints its answer.
pub fn status(at: Option<AuthorityArgs>, within: std::time::Duration, format: Format) -> Result<(), CliError> {
    let nowhere =
        "--profiles asks the authority: use an operator's context, or --authority with --ca, --cert and --key";
    let at = at.ok_or_else(|| CliError::Usage(nowhere.to_owned()))?;
    show_as(format, &block_on(at.ask(&Call::get("/v1/canaries"), within))?, text)
}

fn text(answer: &Shares) -> String {
    let head = |second: &str| ["PROFILE", second].into_iter().chain(TITLES).map(str::to_owned).collect::<Vec<_>>();
    let (mut all, mut worst) = (vec![head("POLICY")], vec![head("WORST DATA CENTERS")]);
    for profile in &answer.profiles {
        let row =
            |second: &str, of| [vec![people::plain(&profile.profile), people::plain(second)], counts(of)].concat();
        all.push(row(&profile.policy, profile.counts));
        worst.extend(profile.worst.iter().map(|at| row(at.data_center.as_str(), at.counts)));
    }
    if all.len() == 1 {
        return "no canaries: no machine can sign yet, or the authority has `canaries = false`\n".to_owned();
    }
    let mut text = people::table(&all);
    if worst.len() > 1 {
        text += &format!("\n{}", people::table(&worst));
    }
    if answer.silent != 0 {
        let machines = count(answer.machines, "machine");
        let (silent, centers) = (answer.silent, names(&answer.silent_data_centers));
        text += &format!("\nNot counted: {silent} of {machines} without a report for a minute, in {centers}.\n");
    }
    text
}

/// The cells for the counts of a profile or of a data center.
fn counts(of: ProbeCounts) -> Vec<String> {
    let periods = [of.hours_2, of.hours_24, of.days_31].map(|period| [period.probes, period.signed]);
    let Probes { probes, signed } = of.days_31;
    let failed = format!("{} of {probes}", probes.saturating_sub(signed));
    [of.machines.to_string()].into_iter().chain(periods.map(share)).chain([failed]).collect()
}

fn share([probes, signed]: [u64; 2]) -> String {
    let thousandths = signed.saturating_mul(100_000).checked_div(probes);
    thousandths.map_or("-".to_owned(), |share| format!("{}.{:03} %", share / 1000, share % 1000))
}

#[cfg(test)]
mod tests {
    use cinnabar_authority_api::http::ProfileShare;
    use serde_json::json;

    use super::*;
    use crate::commands::authority::tests::typed;

    #[test]
    fn one_failure_in_a_million_is_not_shown_as_none() {
        assert_eq!(
            [[1_000_000, 999_999], [7, 7], [3, 0], [0, 0]].map(share),
            ["99.999 %", "100.000 %", "0.000 %", "-"]
        );
    }

    #[test]
    fn silent_machines_are_named_and_a_policy_cannot_control_the_terminal() {
        let (profile, policy) = ("used-1".to_owned(), "a\u{1b}[2J".to_owned());
        let profiles = [ProfileShare { profile, policy, counts: ProbeCounts::default(), worst: Vec::new() }];
        let shares = json!({ "profiles": profiles, "machines": 3, "silent": 1, "silent_data_centers": ["iad"] });
        let text = text(&typed(&shares));
        assert!(text.ends_with("Not counted: 1 of 3 machines without a report for a minute, in iad.\n"), "{text}");
        assert!(!text.contains('\u{1b}') && !text.contains("WORST"), "{text}");
    }
}
