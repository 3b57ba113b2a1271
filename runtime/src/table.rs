//! Tables for a terminal: columns as wide as their widest cell, two spaces apart.

use std::io::Write;

pub use tabwriter::Alignment;
use tabwriter::TabWriter;

/// Renders one line for each row, without trailing spaces. A tab or line break in a cell becomes a space.
pub fn render(rows: &[Vec<String>], alignment: Alignment) -> String {
    let mut writer = TabWriter::new(Vec::new()).minwidth(0).padding(2).alignment(alignment);
    for row in rows {
        let line: String = row.iter().map(|cell| cell.replace(['\t', '\n'], " ") + "\t").collect();
        writeln!(writer, "{line}").expect("it writes to memory");
    }
    let text = writer.into_inner().expect("it writes to memory");
    String::from_utf8_lossy(&text).lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_whatever_the_cells_contain() {
        let rows = [["a", "name", "n"], ["", "Zürich", "10"], ["b", "x\ty\n", ""]];
        let rows = rows.map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(render(&rows, Alignment::Left), "a  name    n\n   Zürich  10\nb  x y\n");
        assert_eq!(render(&rows[..2], Alignment::Right), "a    name   n\n   Zürich  10\n");
        assert_eq!(render(&[], Alignment::Left), "");
    }
}
