//! Finds a shorter list of steps that breaks the same invariant: omits halves, quarters, and so on down to single
//! steps. Source: Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", 2002.

use super::input::Input;
use super::run::Failure;
use super::runner::{Options, run_all, uptime_s};

/// Longest time of the search for shorter lists, in seconds.
const SECONDS_MAX: f64 = 240.0;

/// Returns the shortest list that was found, and its failure.
///
/// # Errors
/// If no process can be started.
pub fn shrink(input: Input, failure: Failure, options: Options<'_>) -> anyhow::Result<(Input, Failure)> {
    let end = uptime_s()? + SECONDS_MAX;
    let mut best = (input, failure);
    // Most failures need few requests, or none.
    let mut asked = best.0.clone();
    asked.steps.retain(|step| step.action.is_fault());
    let mut parts = 2;
    let mut candidates = vec![asked];
    while uptime_s()? < end {
        match first_like(&best.1, candidates, options, end)? {
            Some(shorter) => {
                best = shorter;
                parts = (parts - 1).max(2);
            }
            None if parts >= best.0.steps.len() => break,
            None => parts *= 2,
        }
        candidates = without_each(&best.0, parts.min(best.0.steps.len()));
        if candidates.is_empty() {
            break;
        }
    }
    Ok(best)
}

/// Copies of the input, each without another one of this many parts of its steps.
fn without_each(input: &Input, parts: usize) -> Vec<Input> {
    let length = input.steps.len();
    let without = |part: usize| {
        let (from, to) = (part * length / parts, (part + 1) * length / parts);
        let steps = [&input.steps[..from], &input.steps[to..]].concat();
        Input { steps, ..input.clone() }
    };
    // The last steps are the most likely to be unnecessary.
    (0..parts).rev().map(without).filter(|shorter| shorter.steps.len() < length).collect()
}

/// The first candidate with the same failure as `failure`, among those that begin before `end`.
fn first_like(
    failure: &Failure,
    candidates: Vec<Input>,
    options: Options<'_>,
    end: f64,
) -> anyhow::Result<Option<(Input, Failure)>> {
    let candidates = candidates.into_iter().take_while(|_| uptime_s().is_ok_and(|now| now < end));
    // A violation of another invariant is another failure, and does not count.
    Ok(run_all(candidates, options, |found| found.invariant == failure.invariant, false)?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_is_left_out_once() {
        let input = Input::of(1);
        for parts in [1, 2, 7, input.steps.len()] {
            let shorter = without_each(&input, parts);
            let left: usize = shorter.iter().map(|shorter| input.steps.len() - shorter.steps.len()).sum();
            assert_eq!((shorter.len(), left), (parts, input.steps.len()));
        }
    }
}
