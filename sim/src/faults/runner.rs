//! Runs each history in its own process, two at a time, and stops at the first that breaks an invariant.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use cinnabar_runtime::cli::print_error;

use super::input::Input;
use super::planted::Defect;
use super::run::{Failure, Verdict};

/// Processes that run at the same time.
const PROCESSES: usize = 2;
/// Longest time of one history.
const HISTORY_MAX: Duration = Duration::from_secs(180);
/// Pause between two checks of a process.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of histories between two lines of progress.
const PROGRESS_INTERVAL: u64 = 50;

/// Totals of the histories so far.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Sum {
    /// Number of histories.
    pub histories: u64,
    /// Faults that changed something, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Requests that were answered.
    pub answered: u64,
    /// Histories with hardly any answers.
    pub say_little: u64,
    /// Simulated seconds.
    pub simulated_s: u64,
}

impl std::fmt::Display for Sum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { histories, answered, simulated_s, .. } = self;
        let faults: u64 = self.faults.values().sum();
        write!(f, "{histories} histories, {faults} faults, {answered} answers, {simulated_s} simulated seconds")
    }
}

impl Sum {
    fn add(&mut self, verdict: &Verdict) {
        self.histories += 1;
        for (kind, count) in &verdict.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
        self.answered += verdict.answered;
        self.say_little += u64::from(verdict.says_little);
        self.simulated_s += verdict.simulated_ms / 1_000;
    }

    /// Faults by kind, and the number of histories with hardly any answers.
    pub fn details(&self) -> String {
        let kinds: Vec<String> = self.faults.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        format!("{}; {} histories had few answers", kinds.join(", "), self.say_little)
    }
}

/// Seconds since the machine was started. `mad-turmoil` replaces this program's clocks, also here.
pub fn uptime_s() -> anyhow::Result<f64> {
    let text = std::fs::read_to_string("/proc/uptime").context("/proc/uptime")?;
    text.split(' ').next().and_then(|seconds| seconds.parse().ok()).context("/proc/uptime has no number")
}

/// Options for running histories.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options<'a> {
    /// The planted defect.
    pub planted: Option<Defect>,
    /// Filter for the hosts' logs on standard error.
    pub log: Option<&'a str>,
}

fn broken(invariant: &str, problem: String) -> Verdict {
    let failure = Failure { invariant: invariant.to_owned(), problem, at_ms: 0 };
    Verdict { failure: Some(failure), ..Verdict::default() }
}

/// Runs one input.
///
/// # Errors
/// If no process can be started.
pub fn run_one(input: &Input, options: Options<'_>, trace: Option<&Path>) -> anyhow::Result<Verdict> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["faults", "--child"]);
    if let Some(path) = trace {
        command.arg("--trace").arg(path);
    }
    if let Some(defect) = options.planted {
        command.args(["--planted", defect.name()]);
    }
    if let Some(filter) = options.log {
        command.args(["--log", filter]);
    }
    // The process creates its directory inside this one, which is removed even if the process is killed.
    let directory = tempfile::tempdir()?;
    command.env("TMPDIR", directory.path());
    let errors = tempfile::NamedTempFile::new()?;
    let shown = if options.log.is_some() { Stdio::inherit() } else { errors.reopen()?.into() };
    let answer = tempfile::NamedTempFile::new()?;
    command.stdin(Stdio::piped()).stdout(answer.reopen()?).stderr(shown);
    let mut child = command.spawn()?;
    let text = serde_json::to_vec(input)?;
    // If the process ended early, its status shows it.
    let _ = child.stdin.take().context("it is piped")?.write_all(&text);
    let mut waited = Duration::ZERO;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if waited > HISTORY_MAX {
            child.kill()?;
            child.wait()?;
            return Ok(broken("ends", format!("timed out after {HISTORY_MAX:?}")));
        }
        std::thread::sleep(POLL_INTERVAL);
        waited += POLL_INTERVAL;
    };
    if !status.success() {
        let said = std::fs::read_to_string(errors.path())?;
        return Ok(broken("runs", format!("{status}: {}", said.trim())));
    }
    serde_json::from_slice(&std::fs::read(answer.path())?).context("the verdict of a history")
}

/// A history that broke an invariant, with its number.
type Broken = (usize, Input, Failure);

/// Runs inputs until one fails in a way that `counts`; returns the first of those, in input order, and the totals of
/// all.
///
/// # Errors
/// If no process can be started.
pub fn run_all(
    inputs: impl Iterator<Item = Input> + Send,
    options: Options<'_>,
    counts: impl Fn(&Failure) -> bool + Sync,
    verbose: bool,
) -> anyhow::Result<(Sum, Option<(Input, Failure)>)> {
    let (inputs, stop) = (Mutex::new(inputs.enumerate()), AtomicBool::new(false));
    let found: Mutex<(Sum, Option<Broken>)> = Mutex::default();
    let work = || -> anyhow::Result<()> {
        while !stop.load(Ordering::Relaxed) {
            let next = inputs.lock().expect("no worker panics").next();
            let Some((number, input)) = next else { return Ok(()) };
            let verdict = run_one(&input, options, None)?;
            let mut found = found.lock().expect("no worker panics");
            let (sum, first) = &mut *found;
            sum.add(&verdict);
            if verbose && sum.histories.is_multiple_of(PROGRESS_INTERVAL) {
                print_error(&format!("{sum}\n"));
            }
            if let Some(failure) = verdict.failure.filter(&counts) {
                stop.store(true, Ordering::Relaxed);
                if first.as_ref().is_none_or(|(before, ..)| number < *before) {
                    *first = Some((number, input, failure));
                }
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..PROCESSES).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("no worker panics"))
    })?;
    let (sum, first) = found.into_inner().expect("no worker panics");
    Ok((sum, first.map(|(_, input, failure)| (input, failure))))
}
