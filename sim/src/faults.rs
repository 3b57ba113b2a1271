//! Production code under simulated faults: each history comes from one seed.
//!
//! Flow: [`input`] derives all steps from the seed; [`runner`] starts a process for each history ([`child`]); there
//! [`mod@run`] starts a cluster of production code ([`system`]) on simulated machines ([`host`], [`disk`],
//! [`network`]), sends requests ([`clients`]), causes faults, and checks the [`invariants`]. A failing input is
//! shortened ([`shrink`]) and printed. docs/simulation.md explains how to repeat a failure, and the limits of the
//! simulation.

mod cached;
mod certificates;
mod child;
mod clients;
mod disk;
mod entropy;
mod health;
mod host;
mod input;
mod invariants;
mod journal;
mod liar;
mod liveness;
mod log;
mod namespaces;
mod network;
mod planted;
mod run;
mod runner;
mod services;
mod shrink;
mod system;
mod trace;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use cinnabar_runtime::cli::{print, print_error};
use clap::ValueEnum;

use input::Input;
use planted::Defect;
use run::Failure;
use runner::{Options, run_all, run_one, uptime_s};

/// Options that select the histories to run.
#[derive(Debug, clap::Args)]
pub struct FaultsArgs {
    /// Seed of the first history.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of histories, one seed after the other.
    #[arg(long, default_value_t = 1, conflicts_with_all = ["seconds", "input"])]
    iterations: u64,
    /// Runs histories for this many seconds.
    #[arg(long, value_name = "S", conflicts_with_all = ["replay", "input"])]
    seconds: Option<u64>,
    /// Runs the history of this seed twice, and compares the traces byte for byte; with `--iterations` also those of
    /// the next seeds.
    #[arg(long, value_name = "SEED", conflicts_with_all = ["input", "planted"])]
    replay: Option<u64>,
    /// Runs a history that was written to a file, as a failure's is.
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Writes what happens in a history to this file, line by line.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Shows what simulated hosts log: a level, or `target=level` pairs.
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Plants a defect, and succeeds only if it is found.
    #[arg(long, value_name = "DEFECT")]
    planted: Option<Defect>,
    /// Plants each defect, one after the other, and succeeds only if all are found.
    #[arg(long, conflicts_with_all = ["planted", "replay", "input", "trace"])]
    every_defect: bool,
    /// Writes the history that shows a planted defect to sim/kept/planted, where the next search begins.
    #[arg(long)]
    keep: bool,
    /// Gives every history an authority and edge nodes.
    #[arg(long, conflicts_with = "input")]
    with_authority: bool,
    /// Runs the input on standard input in this process.
    #[arg(long, hide = true)]
    child: bool,
}

impl FaultsArgs {
    /// The history of a seed. It has an authority and edge nodes, or namespaces, if the planted defect needs them.
    fn history(&self, seed: u64, planted: Option<Defect>) -> Input {
        let with_authority = self.with_authority || planted.is_some_and(Defect::is_of_services);
        let mut input = if with_authority { Input::with_authority(seed) } else { Input::of(seed) };
        input.config.namespaces |= planted.is_some_and(Defect::is_of_namespaces);
        if planted == Some(Defect::FetchNotVerified) {
            input.config = input.config.with_cache();
        }
        input
    }
}

/// Runs the selected histories.
///
/// # Errors
/// If an invariant was broken, with everything needed to repeat the run; with a planted defect, if none was broken.
pub fn run(args: &FaultsArgs) -> anyhow::Result<()> {
    if args.child {
        return child::main(args.trace.as_deref(), args.planted, args.log.as_deref());
    }
    if let Some(first) = args.replay {
        return (0..args.iterations).try_for_each(|n| replay(&args.history(first.wrapping_add(n), None)));
    }
    if args.every_defect {
        return Defect::value_variants().iter().try_for_each(|defect| search(args, Some(*defect)));
    }
    let input = match &args.input {
        Some(path) => Some(Input::read(path)?),
        None if args.trace.is_some() || args.log.is_some() => Some(args.history(args.seed, args.planted)),
        None => None,
    };
    let Some(input) = input else { return search(args, args.planted) };
    let options = Options { planted: args.planted, log: args.log.as_deref() };
    let verdict = run_one(&input, options, args.trace.as_deref())?;
    print(format!("{verdict:?}\n"))?;
    match args.planted {
        Some(defect) => found(args, defect, verdict.failure.map(|failure| (input, failure)), options),
        None => kept(verdict.failure),
    }
}

/// Runs histories until one breaks an invariant. With a planted defect, one must.
fn search(args: &FaultsArgs, planted: Option<Defect>) -> anyhow::Result<()> {
    if let Some(defect) = planted {
        ensure!(defect.can_be_planted(), "{} is only in builds with debug assertions", defect.name());
    }
    let options = Options { planted, log: args.log.as_deref() };
    let end = args.seconds.map(|seconds| Ok::<_, anyhow::Error>(uptime_s()? + seconds as f64)).transpose()?;
    let goes_on = move |n: &u64| match end {
        Some(end) => uptime_s().is_ok_and(|now| now < end),
        None => *n < args.iterations,
    };
    let random = (0..).take_while(goes_on).map(|n| args.history(args.seed.wrapping_add(n), planted));
    let inputs = planted.map(Defect::kept_history).transpose()?.flatten().into_iter().chain(random);
    let (sum, failed) = run_all(inputs, options, |_| true, true)?;
    print(format!("{sum}\n{}\n", sum.details()))?;
    match (failed, planted) {
        (failed, Some(defect)) => found(args, defect, failed, options),
        (Some((input, failure)), None) => report(input, failure, options),
        (None, None) => {
            ensure!(2 * sum.say_little < sum.histories, "too few requests were answered for a meaningful run");
            print("all invariants held\n")?;
            Ok(())
        }
    }
}

fn kept(failure: Option<Failure>) -> anyhow::Result<()> {
    match failure {
        Some(Failure { invariant, problem, .. }) => bail!("{invariant}: {problem}"),
        None => Ok(()),
    }
}

/// Succeeds if a planted defect made a history fail.
fn found(
    args: &FaultsArgs,
    defect: Defect,
    failed: Option<(Input, Failure)>,
    options: Options<'_>,
) -> anyhow::Result<()> {
    let (input, failure) = failed.with_context(|| format!("{} was not found", defect.name()))?;
    // A failure that also happens without the defect, such as a simulator that cannot start, does not count.
    kept(run_one(&input, Options { planted: None, ..options }, None)?.failure)
        .with_context(|| format!("seed {} fails without {}, too", input.seed, defect.name()))?;
    print(format!("{} is found by seed {}: {}: {}\n", defect.name(), input.seed, failure.invariant, failure.problem))?;
    if args.keep {
        std::fs::write(defect.kept_path(), serde_json::to_string(&input)? + "\n")?;
    }
    Ok(())
}

fn replay(input: &Input) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let traces = [directory.path().join("first"), directory.path().join("second")];
    let seed = input.seed;
    let run = |trace: &Path| run_one(input, Options::default(), Some(trace));
    let failure = std::thread::scope(|scope| {
        let other = scope.spawn(|| run(&traces[1]));
        run(&traces[0])?;
        other.join().expect("it does not panic").map(|verdict| verdict.failure)
    })?;
    let read = |path: &Path| std::fs::read_to_string(path).context("a history that left no trace");
    let (first, second) = (read(&traces[0])?, read(&traces[1])?);
    if let Some((line, (one, other))) =
        first.lines().zip(second.lines()).enumerate().find(|(_, (one, other))| one != other)
    {
        bail!("seed {seed} does not repeat; line {}:\n{one}\n{other}", line + 1);
    }
    ensure!(first == second, "seed {seed} does not repeat: one trace is longer");
    print(format!("seed {seed} repeats: {} lines, byte for byte\n", first.lines().count()))?;
    kept(failure)
}

/// The commit that this program was built from, if known.
fn commit() -> String {
    let output = Command::new("git").args(["describe", "--always", "--dirty"]).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default();
    if text.is_empty() { "unknown".to_owned() } else { text }
}

fn report(input: Input, failure: Failure, options: Options<'_>) -> anyhow::Result<()> {
    let (seed, steps) = (input.seed, input.steps.len());
    print_error(&format!("seed {seed} breaks {}: {}\nlooking for fewer steps\n", failure.invariant, failure.problem));
    let (shortest, failure) = shrink::shrink(input, failure, options)?;
    let file = PathBuf::from(format!("faults-{seed}.json"));
    std::fs::write(&file, serde_json::to_vec_pretty(&shortest)?)?;
    let Failure { invariant, problem, at_ms } = failure;
    print(format!("{invariant} is broken after {at_ms} ms: {problem}\n"))?;
    print(format!("commit {}, {} of {steps} steps suffice:\n{shortest}\n", commit(), shortest.steps.len()))?;
    let with_authority = if shortest.config.edges > 0 { " --with-authority" } else { "" };
    print(format!("repeat all of it:    cinnabar-sim faults --seed {seed}{with_authority}\n"))?;
    print(format!("repeat these steps:  cinnabar-sim faults --input {}\n", file.display()))?;
    bail!("invariant violated")
}
