//! Output of a command: one JSON object, or `name  value` lines.
//!
//! Standard output belongs to the data when a command writes its data there; the report then goes to standard error.

use std::io::IsTerminal;

use cinnabar_runtime::cli;
pub use cinnabar_runtime::cli::{Format, print_error};
use rustix::termios::tcgetwinsize;
use serde_json::Value;

use super::error::{CliError, failed};
use super::files::Destination;
use super::people;

/// Prints a report (a JSON object) in addition to data that went to `data`.
pub fn print(format: Format, report: &Value, data: Option<&Destination>) -> Result<(), CliError> {
    let text = match format {
        Format::Json => format!("{report}\n"),
        Format::Text => lines(report),
    };
    if !data.is_some_and(Destination::is_stdout) {
        return print_text(&text);
    }
    // For people, data on standard output needs no commentary.
    if format == Format::Json {
        print_error(&text);
    }
    Ok(())
}

/// Prints text to standard output.
pub fn print_text(text: &str) -> Result<(), CliError> {
    cli::print(text).map_err(failed)
}

/// Standard output that shows the newest state of something: written over on a terminal, else one text after the other.
pub struct LiveOutput {
    /// Lines on the terminal that the next text takes the place of.
    lines: usize,
    is_terminal: bool,
}

impl LiveOutput {
    /// Nothing is shown yet. JSON is never written over.
    pub fn new(format: Format) -> Self {
        Self { lines: 0, is_terminal: format == Format::Text && std::io::stdout().is_terminal() }
    }

    /// Does each text take the place of the one before?
    pub fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Shows a text of whole lines.
    pub fn show(&mut self, text: &str) -> Result<(), CliError> {
        if !self.is_terminal {
            return print_text(text);
        }
        // Lines that the terminal wraps itself, or that have left the screen at the top, could not be overwritten.
        let size = tcgetwinsize(std::io::stdout()).map(|size| (usize::from(size.ws_row), usize::from(size.ws_col)));
        let (rows, columns) = size.ok().filter(|(rows, columns)| rows.min(columns) > &1).unwrap_or((24, 80));
        let lines = text.lines().flat_map(|line| people::broken(line, columns)).take(rows - 1);
        let text: String = lines.map(|line| line + "\n").collect();
        let before = std::mem::replace(&mut self.lines, text.lines().count());
        let back = if before > 0 { format!("\x1b[{before}A\x1b[J") } else { String::new() };
        print_text(&format!("{back}{text}"))
    }
}

/// An age in milliseconds; null when there is nothing yet that could have one.
pub fn behind_ms(ms: u64) -> Value {
    if ms == u64::MAX { Value::Null } else { ms.into() }
}

fn lines(report: &Value) -> String {
    let fields = report.as_object().expect("a report is an object");
    let row = |(name, value): (&String, &Value)| vec![people::title(name), people::value(name, value)];
    people::table(&fields.iter().map(row).collect::<Vec<_>>())
}
