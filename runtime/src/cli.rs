//! The frame of every program: the command line, `--output`, completions, man pages, output and errors.
//!
//! Flow: a program's `main` calls [`main`] with the function that runs its parsed command line.
//! Invariant: every error, also one of the command line, has one text form and one JSON form (docs/cli.md). A closed
//! pipe is an error and never a panic or a signal: SIGPIPE stays ignored, as sockets need it. Programs therefore write
//! with [`print()`] and [`print_error`], never with `println!`.

use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command, Parser, value_parser};
use clap_complete::Shell;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::config::{self, DurationMs, ENV_PREFIX};
use crate::process::{self, ProcessError, failed};
use crate::table::{self, Alignment};
use crate::telemetry;

/// Exit code for a wrong command line.
pub const EXIT_USAGE: u8 = 2;
/// Exit code if the process that a command needs does not answer.
pub const EXIT_UNREACHABLE: u8 = 3;

/// Format of results and errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Lines and tables for people.
    Text,
    /// JSON for programs.
    Json,
}

/// The error with which a program exits.
#[derive(Debug)]
pub struct Failure {
    /// Stable name of the kind of error.
    pub code: String,
    /// The problem and its solution.
    pub message: String,
    /// The exit code.
    pub exit_code: u8,
    /// Further fields of the JSON form.
    pub details: Box<Map<String, Value>>,
    /// Lines that replace `error[CODE]: MESSAGE` in the text form.
    pub text: Option<String>,
}

impl Failure {
    /// A failure without details.
    pub fn new(code: &str, message: String, exit_code: u8) -> Self {
        Self { code: code.to_owned(), message, exit_code, details: Box::default(), text: None }
    }

    fn render(self, format: Format) -> String {
        let Self { code, message, details, text, .. } = self;
        if format == Format::Text {
            return text.unwrap_or_else(|| format!("error[{code}]: {message}\n"));
        }
        let fields = [("code".to_owned(), code.into()), ("message".to_owned(), message.into())];
        format!("{}\n", json!({ "error": fields.into_iter().chain(*details).collect::<Map<_, _>>() }))
    }
}

impl From<ProcessError> for Failure {
    fn from(error: ProcessError) -> Self {
        let code = match error.code {
            1 => "failed",
            EXIT_USAGE => "usage",
            EXIT_UNREACHABLE => "unreachable",
            _ => "process",
        };
        Self::new(code, error.message, error.code)
    }
}

impl From<clap::Error> for Failure {
    fn from(error: clap::Error) -> Self {
        let text = error.render().to_string();
        Self { text: Some(text.clone()), ..Self::new("usage", text.trim_end().to_owned(), EXIT_USAGE) }
    }
}

/// The options of a process that reads a configuration file.
#[derive(Debug, clap::Args)]
pub struct ConfigArgs {
    /// Configuration file (TOML); docs/configuration.md lists its keys.
    #[arg(long, value_name = "FILE", env = "CINNABAR_CONFIG")]
    pub config: PathBuf,
    /// Set one key, overriding the file and the environment. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
}

impl ConfigArgs {
    /// Reads the configuration from the file, the environment and `--set`.
    ///
    /// # Errors
    /// A wrong `--set`, or a wrong configuration.
    pub fn load<T: DeserializeOwned>(&self) -> Result<T, ProcessError> {
        config::load(Some(&self.config), ENV_PREFIX, &overrides(&self.set)?).map_err(process::config)
    }
}

/// Keys and values of `--set`.
///
/// # Errors
/// A value without `=`.
pub fn overrides(set: &[String]) -> Result<Vec<(String, String)>, ProcessError> {
    let pair = |set: &String| {
        let pair = set.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
        pair.ok_or_else(|| ProcessError { message: format!("--set {set}: write KEY=VALUE"), code: EXIT_USAGE })
    };
    set.iter().map(pair).collect()
}

/// Parser of an option in whole seconds within a range: a number, or a duration such as `1m30s`.
pub fn seconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text: &str| {
        let whole = |DurationMs(ms)| ms.is_multiple_of(1000).then_some(ms / 1000);
        let seconds = text.parse().ok().or_else(|| text.parse().ok().and_then(whole));
        seconds.filter(|seconds| range.contains(seconds)).ok_or_else(|| {
            format!(
                "expected {} to {} whole seconds, as a number or a duration such as 1m30s",
                range.start(),
                range.end()
            )
        })
    }
}

/// Parses the command line, runs it, and reports its error. Adds the commands `completion` and `man-pages`, and the
/// option `--output` unless the program has its own. The name of `C`'s command must be that of the program.
pub fn main<C: Parser, E: Into<Failure>>(run: impl FnOnce(C, Format) -> Result<(), E>) -> ExitCode {
    let (format, result) = match command::<C>().try_get_matches() {
        Ok(matches) => {
            let is_json = matches.get_raw("output").is_some_and(|mut values| values.any(|value| value == "json"));
            let format = if is_json { Format::Json } else { Format::Text };
            (format, dispatch(&matches, |cli| run(cli, format).map_err(Into::into)))
        }
        Err(error) if error.use_stderr() && asks_for_json() => (Format::Json, Err(error.into())),
        // Also `--help` and `--version`. The library prints them, in colour on a terminal.
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { EXIT_USAGE } else { 0 });
        }
    };
    telemetry::end_log();
    let Err(failure) = result else { return ExitCode::SUCCESS };
    let exit_code = ExitCode::from(failure.exit_code);
    print_error(&failure.render(format));
    exit_code
}

fn command<C: Parser>() -> Command {
    let mut command = C::command();
    if !command.get_arguments().any(|argument| argument.get_id() == "output") {
        let output = Arg::new("output").short('o').long("output").global(true).help("Format of results and errors");
        command = command.arg(output.value_name("OUTPUT").value_parser(value_parser!(Format)).default_value("text"));
    }
    let shell = Arg::new("SHELL").required(true).value_parser(value_parser!(Shell)).help("The shell");
    let out = Arg::new("OUT").required(true).value_parser(value_parser!(PathBuf));
    let pages = Command::new("man-pages").about("Write the man pages into an existing directory; for packages");
    command
        .subcommand(Command::new("completion").about("Print a completion script for a shell").arg(shell))
        .subcommand(pages.hide(true).arg(out))
        .subcommand_negates_reqs(true)
}

fn dispatch<C: Parser>(matches: &ArgMatches, run: impl FnOnce(C) -> Result<(), Failure>) -> Result<(), Failure> {
    match matches.subcommand() {
        Some(("completion", arguments)) => {
            let shell: Shell = *arguments.get_one("SHELL").expect("it is required");
            let (mut command, mut script) = (command::<C>(), Vec::new());
            let name = command.get_name().to_owned();
            // Into memory: the library panics if a write fails.
            clap_complete::generate(shell, &mut command, name, &mut script);
            Ok(print(script)?)
        }
        Some(("man-pages", arguments)) => {
            let out: &PathBuf = arguments.get_one("OUT").expect("it is required");
            let written = clap_mangen::generate_to(command::<C>(), out);
            written.map_err(|error| Failure::new("file", format!("{}: {error}", out.display()), 1))
        }
        _ => run(C::from_arg_matches(matches)?),
    }
}

/// Searches a command line that could not be parsed for the spellings of `--output json`.
fn asks_for_json() -> bool {
    let args: Vec<_> = std::env::args_os().collect();
    args.iter().any(|arg| arg == "-ojson" || arg == "-o=json" || arg == "--output=json")
        || args.windows(2).any(|pair| (pair[0] == "-o" || pair[0] == "--output") && pair[1] == "json")
}

/// Prints a report, a JSON object: as it is, or as lines of name and value, followed by the values that have several
/// lines. Prints nothing for any other value.
///
/// # Errors
/// As [`print()`].
pub fn print_report(report: &Value, format: Format) -> Result<(), ProcessError> {
    let Value::Object(fields) = report else { return Ok(()) };
    if format == Format::Json {
        return print(format!("{report}\n"));
    }
    let (mut rows, mut paragraphs) = (Vec::new(), String::new());
    for (name, value) in fields {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match text.contains('\n') {
            true => paragraphs += &format!("\n{text}\n"),
            false => rows.push(vec![name.replace('_', " "), text]),
        }
    }
    print(table::render(&rows, Alignment::Left) + &paragraphs)
}

/// Writes to standard output, and flushes it.
///
/// # Errors
/// The write failed, for example because the reader of a pipe has exited.
pub fn print(output: impl AsRef<[u8]>) -> Result<(), ProcessError> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(output.as_ref()).and_then(|()| stdout.flush());
    written.map_err(|error| failed(format!("standard output: {error}")))
}

/// Writes to standard error. An error is ignored: there is no other place to report it.
pub fn print_error(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_are_a_number_or_a_duration() {
        let parsed = ["90", "1m30s", "0", "1h", "1500ms", "soon"].map(|text| seconds(1..=600)(text).ok());
        assert_eq!(parsed, [Some(90), Some(90), None, None, None, None]);
    }
}
