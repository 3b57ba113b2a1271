//! Experiments with the whole world: cities, distances and thousands of machines, all computed, the same for a seed.
//!
//! Each experiment returns a [`Report`]; `print` and `page` show it as text, JSON or one HTML file.

mod chart;
mod cities;
mod costs;
mod countries;
mod events;
mod fanout;
mod figures;
mod incident;
mod map;
mod network;
mod page;
mod pods;
mod policy;
mod print;
mod progress;
mod report;
mod rotation;
mod storage;
mod table;
mod uptime;
mod weights;

use cinnabar_runtime::cli::{self, Format};
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Parser as _;
use rustix::termios::tcgetwinsize;

pub use report::{Chart, Line, Report, Table};

/// Characters in a line if the terminal's width is unknown, and the largest width that is used: longer lines are hard
/// to read.
const WIDTH: usize = 100;

/// Options of `world`.
#[derive(Debug, clap::Args)]
pub struct WorldArgs {
    #[command(subcommand)]
    experiment: Experiment,
    /// Also writes the answer with its charts as an HTML page.
    #[arg(long, global = true, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Seed of the random numbers: the same seed gives the same answer.
    #[arg(long, global = true, default_value_t = 1)]
    seed: u64,
}

#[derive(Debug, clap::Subcommand)]
enum Experiment {
    /// Run every experiment.
    All,
    /// Effects of a policy: who holds a key, how much longer visitors wait, and which failures matter.
    Policy(policy::Args),
    /// Two policies side by side.
    Compare(policy::CompareArgs),
    /// Two days of probes while data centers fail and are added: a fixed list against live membership.
    Uptime(uptime::Args),
    /// Time of a change to tens of thousands of machines, and what relays carry.
    Fanout(fanout::Args),
    /// Connections and descriptors for signatures between machines, with and without pods.
    Pods(pods::Args),
    /// Storage on every machine, for several ways to share keys.
    Storage(storage::Args),
    /// Time and traffic of a rotation of a network's keys.
    Rotation(rotation::Args),
    /// Compute a published incident again.
    #[command(subcommand)]
    Incident(incident::Incident),
}

/// Arguments of the experiments that `all` runs.
const ALL: [&[&str]; 8] = [
    &["policy", "region: EU and (not country: FR)"],
    &["uptime"],
    &["fanout"],
    &["pods"],
    &["rotation"],
    &["incident", "melbourne"],
    &["incident", "midwest"],
    &["storage"],
];

/// An experiment, parsed from its arguments without the program's name.
#[derive(Debug, clap::Parser)]
#[command(no_binary_name = true)]
struct Typed {
    #[command(subcommand)]
    experiment: Experiment,
}

/// Runs the experiment and prints the answer.
///
/// # Errors
/// An error of the experiment; a page that cannot be written.
pub fn run(args: &WorldArgs, format: Format) -> anyhow::Result<()> {
    let reports = args.experiment.run(args.seed)?;
    if let Some(path) = &args.html {
        std::fs::write(path, page::page(&reports)).with_context(|| format!("cannot write {}", path.display()))?;
    }
    match format {
        Format::Json => cli::print(serde_json::to_string_pretty(&reports)? + "\n")?,
        Format::Text => {
            let size = tcgetwinsize(std::io::stdout()).map(|size| usize::from(size.ws_col));
            let width = size.ok().filter(|width| *width > 0).map_or(WIDTH, |width| width.min(WIDTH));
            let texts: Vec<String> = reports.iter().map(|report| print::text(report, width)).collect();
            cli::print(texts.join("\n\n"))?;
        }
    }
    Ok(())
}

impl Experiment {
    fn run(&self, seed: u64) -> anyhow::Result<Vec<Report>> {
        let report = match self {
            Self::All => return all(seed),
            Self::Policy(args) => policy::run(args)?,
            Self::Compare(args) => policy::compare(args)?,
            Self::Uptime(args) => uptime::run(args, seed)?,
            Self::Fanout(args) => fanout::run(args)?,
            Self::Pods(args) => pods::run(args)?,
            Self::Storage(args) => storage::run(args)?,
            Self::Rotation(args) => rotation::run(args, seed)?,
            Self::Incident(incident) => incident.run(seed),
        };
        Ok(vec![report])
    }
}

fn all(seed: u64) -> anyhow::Result<Vec<Report>> {
    let mut reports = Vec::new();
    for words in ALL {
        let command = format!("cinnabar-sim world {}", quoted(words));
        cli::print_error(&format!("{command}\n"));
        for report in Typed::try_parse_from(words)?.experiment.run(seed)? {
            reports.push(Report { command: command.clone(), ..report });
        }
    }
    Ok(reports)
}

/// Joins words with the quotes that a shell needs.
fn quoted(words: &[&str]) -> String {
    let quoted = |word: &&str| if word.contains([' ', '(']) { format!("'{word}'") } else { (*word).to_owned() };
    words.iter().map(quoted).collect::<Vec<String>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_that_all_runs_parses() {
        for words in ALL {
            Typed::try_parse_from(words).unwrap();
        }
        assert_eq!(quoted(&["policy", "region: EU"]), "policy 'region: EU'");
    }
}
