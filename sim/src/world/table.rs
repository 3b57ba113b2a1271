//! Tables in CSV: rows by the names of their columns, and errors with line and column.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail};

/// Largest size of a table: ten times the round trips between 340 data centers.
const TABLE_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// One cell.
#[derive(Debug, Clone, Copy)]
pub struct Cell<'a> {
    /// Its text.
    pub text: &'a str,
    column: &'a str,
    line: u64,
    source: &'a str,
}

impl Cell<'_> {
    /// Parses the cell.
    ///
    /// # Errors
    /// If the cell is not what is `expected`; the error has its line and column.
    pub fn read<T>(&self, expected: &str, parse: impl FnOnce(&str) -> Option<T>) -> anyhow::Result<T> {
        parse(self.text).ok_or_else(|| self.refused(&format!("`{}` is not {expected}", self.text.escape_debug())))
    }

    /// A number within these bounds.
    ///
    /// # Errors
    /// As [`Cell::read`].
    pub fn number(&self, least: f64, most: f64) -> anyhow::Result<f64> {
        let number = |text: &str| text.parse().ok().filter(|number| (least..=most).contains(number));
        self.read(&format!("a number from {least} to {most}"), number)
    }

    /// An error at this cell.
    pub fn refused(&self, problem: &str) -> anyhow::Error {
        anyhow!("{}, line {}, `{}`: {problem}", self.source, self.line, self.column)
    }
}

/// The text of a file.
///
/// # Errors
/// If the file cannot be read, or is larger than any table needs to be.
pub fn load(path: &Path) -> anyhow::Result<String> {
    let shown = path.display();
    let bytes = std::fs::metadata(path).with_context(|| format!("cannot read {shown}"))?.len();
    if bytes > TABLE_BYTES_MAX {
        bail!("{shown} has {bytes} bytes, at most {TABLE_BYTES_MAX}");
    }
    std::fs::read_to_string(path).with_context(|| format!("cannot read {shown}"))
}

/// Passes the cells of these columns to `take`, row by row; other columns are ignored. `source` names the table in
/// errors.
///
/// # Errors
/// A missing column, a row of another length, and errors of `take`.
pub fn rows<const N: usize>(
    text: &str,
    source: &str,
    columns: [&str; N],
    mut take: impl FnMut([Cell<'_>; N]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut reader = csv::ReaderBuilder::new().trim(csv::Trim::All).from_reader(text.as_bytes());
    let header = reader.headers().with_context(|| source.to_owned())?.clone();
    let mut places = [0; N];
    for (place, column) in places.iter_mut().zip(columns) {
        let missing = || anyhow!("{source}, line 1: there is no column `{column}`");
        *place = header.iter().position(|name| name == column).ok_or_else(missing)?;
    }
    let mut record = csv::StringRecord::new();
    while reader.read_record(&mut record).with_context(|| source.to_owned())? {
        let line = record.position().map_or(0, csv::Position::line);
        // Every row has as many cells as the header.
        let cell = |n: usize| Cell { text: &record[places[n]], column: columns[n], line, source };
        take(std::array::from_fn(cell))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> anyhow::Result<Vec<(String, f64)>> {
        let mut found = Vec::new();
        rows(text, "places.csv", ["name", "lat"], |[name, lat]| {
            found.push((name.text.to_owned(), lat.number(-90.0, 90.0)?));
            Ok(())
        })?;
        Ok(found)
    }

    #[test]
    fn columns_are_found_by_name() {
        let found = read("lat,other,name\n1.5,x,\"Washington, D.C.\"\n-2, ,b\n").unwrap();
        assert_eq!(found, [("Washington, D.C.".to_owned(), 1.5), ("b".to_owned(), -2.0)]);
    }

    #[test]
    fn errors_name_line_and_column() {
        for (text, problem) in [
            ("name,lon\n", "places.csv, line 1: there is no column `lat`"),
            ("name,lat\na,1\nb,north\n", "places.csv, line 3, `lat`: `north` is not a number from -90 to 90"),
            ("name,lat\na,91\n", "places.csv, line 2, `lat`: `91` is not a number"),
            ("name,lat\na,NaN\n", "places.csv, line 2, `lat`"),
            ("name,lat\na,1\nb\n", "line: 3"),
        ] {
            let refused = format!("{:#}", read(text).unwrap_err());
            assert!(refused.contains(problem), "{text:?}: {refused}");
        }
    }
}
