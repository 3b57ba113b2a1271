//! Rows for spreadsheets (RFC 4180).
//!
//! Invariant: no cell is a formula. Names come from customers, and a spreadsheet runs any cell that begins like one.

use cinnabar_runtime::timestamp::rfc3339;
use serde_json::Value;

/// First characters with which spreadsheets begin a formula.
const FORMULA: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];

/// These columns of all rows, with a head. Lists are joined by spaces, times are RFC 3339.
pub fn rows(rows: &[Value], columns: &[&str]) -> String {
    let mut out = line(columns.iter().map(|column| (*column).to_owned()));
    for row in rows {
        out += &line(columns.iter().map(|column| text(column, &row[*column])));
    }
    out
}

fn line(cells: impl Iterator<Item = String>) -> String {
    cells.map(|cell| quoted(&cell)).collect::<Vec<_>>().join(",") + "\r\n"
}

fn text(column: &str, value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(entries) => entries.iter().map(|entry| text(column, entry)).collect::<Vec<_>>().join(" "),
        Value::Number(number) if column == "not_after" => number.as_u64().map(rfc3339).unwrap_or_default(),
        other => other.to_string(),
    }
}

fn quoted(cell: &str) -> String {
    let cell = if cell.starts_with(FORMULA) { format!("'{cell}") } else { cell.to_owned() };
    if cell.contains([',', '"', '\n', '\r']) { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn customer_text_stays_in_its_cell_and_is_never_a_formula() {
        let row = json!({
            "id": "c1", "issuer": "=HYPERLINK(\"https://evil.example\",\"a\nb\")", "hostnames": ["a.example", "b.example"],
            "not_after": 1_800_000_000, "serial": null,
        });
        let message = rows(&[row], &["id", "issuer", "hostnames", "not_after", "serial"]);
        let expected = "id,issuer,hostnames,not_after,serial\r\n\
                        c1,\"'=HYPERLINK(\"\"https://evil.example\"\",\"\"a\nb\"\")\",a.example b.example,\
                        2027-01-15T08:00:00Z,\r\n";
        assert_eq!(message, expected);
        for begins in ["+1", "-1", "@a", "\ta"] {
            assert!(quoted(begins).starts_with('\''), "{begins}");
        }
    }
}
