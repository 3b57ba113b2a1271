//! Reports as text for a terminal.

use std::fmt::Write as _;

use cinnabar_runtime::table::{Alignment, render};

use super::report::{Report, Table};

/// Least width of a column whose cells are wrapped.
const COLUMN_MIN: usize = 10;
/// Spaces between two columns.
const GAP: usize = 2;

/// Formats a report in lines of at most `width` characters, unless a word is longer.
pub fn text(report: &Report, width: usize) -> String {
    let mut out = format!("{}\n", report.title);
    list(&mut out, "Model", &report.model, width);
    list(&mut out, "Answer", &report.answer, width);
    for table in &report.tables {
        rows(&mut out, table, width);
    }
    if !report.charts.is_empty() {
        out.push_str("\nWith --html FILE there are charts, too.\n");
    }
    list(&mut out, "What this cannot tell", &report.limits, width);
    out
}

fn list(out: &mut String, title: &str, sentences: &[String], width: usize) {
    if sentences.is_empty() {
        return;
    }
    let _ = writeln!(out, "\n{title}");
    for sentence in sentences {
        for (n, line) in wrapped(sentence, width.saturating_sub(4)).iter().enumerate() {
            let _ = writeln!(out, "  {} {line}", if n == 0 { "-" } else { " " });
        }
    }
}

/// Wraps text in lines of at most `width` characters; a longer word gets its own line.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let last = lines.last_mut().expect("it begins with one");
        if last.is_empty() {
            last.push_str(word);
        } else if last.chars().count() + 1 + word.chars().count() <= width {
            last.push(' ');
            last.push_str(word);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

fn rows(out: &mut String, table: &Table, width: usize) {
    let lines = || std::iter::once(&table.columns).chain(&table.rows);
    let longest = |n: usize, width: usize| {
        let broken = lines().filter_map(|line| line.get(n)).flat_map(|cell| wrapped(cell, width));
        broken.map(|part| part.chars().count()).max().unwrap_or(0)
    };
    let mut widths: Vec<usize> = (0..table.columns.len()).map(|n| longest(n, usize::MAX)).collect();
    while widths.iter().sum::<usize>() + GAP * widths.len() > width {
        // The widest column becomes narrower, but not narrower than the least width.
        let Some(widest) = widths.iter_mut().max().filter(|widest| **widest > COLUMN_MIN) else { break };
        *widest -= 1;
    }
    // The wrapped text seldom needs the full width.
    let widths: Vec<usize> = widths.into_iter().enumerate().map(|(n, width)| longest(n, width)).collect();
    let _ = writeln!(out, "\n{}", table.title);
    let mut parts = Vec::new();
    for line in lines() {
        let cells: Vec<Vec<String>> = line.iter().zip(&widths).map(|(cell, width)| wrapped(cell, *width)).collect();
        for n in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
            let part = |(column, cell): (usize, &Vec<String>)| {
                let least = if table.has_numbers(column) { widths[column] } else { 0 };
                format!("{:>least$}", cell.get(n).map_or("", String::as_str))
            };
            // The empty first column indents the table.
            parts.push(std::iter::once(String::new()).chain(cells.iter().enumerate().map(part)).collect());
        }
    }
    out.push_str(&render(&parts, Alignment::Left));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_is_too_wide_breaks_its_widest_cells() {
        let texts = |cells: [&str; 2]| cells.map(str::to_owned).to_vec();
        let table = Table {
            title: "Wait".to_owned(),
            columns: texts(["from", "ms"]),
            rows: vec![texts(["a city that is far away", "175"]), texts(["here", "3"])],
        };
        let mut wide = String::new();
        rows(&mut wide, &table, 80);
        assert_eq!(
            wide,
            "\nWait\n  from                      ms\n  a city that is far away  175\n  here                       3\n"
        );
        let mut narrow = String::new();
        rows(&mut narrow, &table, 24);
        assert_eq!(narrow, "\nWait\n  from             ms\n  a city that is  175\n  far away\n  here              3\n");
    }
}
