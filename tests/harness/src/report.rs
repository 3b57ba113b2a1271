//! Printed and written reports: one table per part, one JSON for all.

use cinnabar_runtime::table::{Alignment, render};
use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

/// A number in a report.
pub fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(f64::NAN)
}

/// A row: the measured operation, then times in microseconds rounded to hundredths, then further fields.
pub fn row(what: &Value, times: &Histogram<u64>, more: &Value) -> Value {
    let us = |quantile| hundredths(times.value_at_quantile(quantile) as f64 / 1e3);
    let figures = json!({ "operations": times.len(), "p50_us": us(0.5), "p99_us": us(0.99), "p999_us": us(0.999) });
    let parts = [what, &figures, more].into_iter().filter_map(Value::as_object).flatten();
    Value::Object(parts.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Rounds to the hundredth.
pub fn hundredths(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

/// Adds a requirement for one of a row's fields, and whether it is met, to the row's earlier requirements.
pub fn require(row: &mut Value, field: &str, most: f64) {
    add_requirement(row, format!("{field} <= {most}"), number(&row[field]) <= most);
}

/// As [`require`], for a lower limit.
pub fn require_least(row: &mut Value, field: &str, least: f64) {
    add_requirement(row, format!("{field} >= {least}"), number(&row[field]) >= least);
}

fn add_requirement(row: &mut Value, text: String, met: bool) {
    row["required"] = match row["required"].as_str() {
        Some(before) => format!("{before}, {text}").into(),
        None => text.into(),
    };
    row["met"] = (met && row["met"] != false).into();
}

/// One row for several runs of the same measurement: medians of measured values, sums of errors, other fields
/// unchanged.
pub fn median_of(runs: &[Value]) -> Value {
    let mut out = Map::new();
    for (name, first) in runs[0].as_object().into_iter().flatten() {
        let mut numbers: Vec<f64> = runs.iter().filter_map(|run| run[name].as_f64()).collect();
        let value = match (name.as_str(), first) {
            ("errors", _) => json!(numbers.iter().sum::<f64>()),
            ("first_error", _) => runs.iter().map(|run| run[name].clone()).find(|e| !e.is_null()).unwrap_or_default(),
            (_, Value::Number(number)) if number.is_f64() && numbers.len() == runs.len() => {
                numbers.sort_by(f64::total_cmp);
                json!(numbers[numbers.len() / 2])
            }
            _ => first.clone(),
        };
        out.insert(name.clone(), value);
    }
    out.insert("runs".to_owned(), runs.len().into());
    Value::Object(out)
}

/// Rows as a table with these columns: the name of a field and its heading.
pub fn table(title: &str, rows: &[Value], columns: &[(&str, &str)]) -> String {
    let cell = |row: &Value, field: &str| match &row[field] {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        Value::Bool(met) => if *met { "met" } else { "MISSED" }.to_owned(),
        Value::Number(number) if number.as_f64().is_some_and(|n| n.fract() == 0.0) => {
            format!("{:.0}", number.as_f64().unwrap_or(0.0))
        }
        other => other.to_string(),
    };
    // The empty first column indents the table.
    let line = |cells: Vec<String>| [vec![String::new()], cells].concat();
    let mut lines = vec![line(columns.iter().map(|(_, head)| (*head).to_owned()).collect())];
    lines.extend(rows.iter().map(|row| line(columns.iter().map(|(field, _)| cell(row, field)).collect())));
    format!("\n{title}\n{}", render(&lines, Alignment::Right))
}

/// Our results compared with a peer's, for each pair of rows that agree in these fields: ratios of throughput and of
/// processor time.
pub fn ratios(rows: &[Value], peer: &str, same: &[&str]) -> Vec<Value> {
    let ours = rows.iter().filter(|row| row["system"] == "cinnabar");
    let pair = |row: &Value| {
        let other = rows.iter().find(|other| other["system"] == peer && same.iter().all(|f| other[*f] == row[*f]))?;
        let ratio = |field: &str| json!((number(&row[field]) / number(&other[field]) * 1000.0).round() / 1000.0);
        let mut out: Map<String, Value> = same.iter().map(|field| ((*field).to_owned(), row[*field].clone())).collect();
        out.insert("peer".to_owned(), peer.into());
        for field in ["per_second", "p50_us", "p99_us", "cpu_us_per_op"] {
            out.insert(field.to_owned(), ratio(field));
        }
        Some(Value::Object(out))
    };
    ours.filter_map(pair).collect()
}
