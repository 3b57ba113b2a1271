//! Human-readable values: dates with relative times, durations, counts with their noun, tables.
//!
//! Invariant: nothing is left out. A value that no rule here knows is shown as it is; only control characters of a
//! terminal are escaped, since names and texts come from customers.

use cinnabar_runtime::Env;
use cinnabar_runtime::table::{self, Alignment};
use cinnabar_runtime::timestamp::{rfc3339, unix_seconds};
use serde_json::Value;

/// Milliseconds from this value (in 2001) are timestamps; smaller ones are durations.
const TIME_MS_MIN: u64 = 1_000_000_000_000;
/// Units of time with their seconds. Each is used from a count of 2.
const UNITS: [(&str, u64); 5] = [("year", 31_556_952), ("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1)];

/// A value of a field. The name gives a number's unit: `_ms`, `_us`, and the seconds of certificates.
pub fn value(name: &str, value: &Value) -> String {
    match value {
        Value::Null if name.starts_with("expires") => "never".to_owned(),
        Value::Null if name == "served_by" => "all machines".to_owned(),
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Number(number) => match (number.as_u64(), name) {
            (Some(0), "issued_before") => "-".to_owned(),
            (Some(at_s), "not_before" | "not_after" | "issued_before") => date(at_s),
            (Some(ms), _) if name.ends_with("_ms") && ms >= TIME_MS_MIN => date(ms / 1000),
            (Some(ms), _) if name.ends_with("_ms") => duration(ms.saturating_mul(1000)),
            (Some(us), _) if name.ends_with("_us") => duration(us),
            _ => number.to_string(),
        },
        Value::String(text) => unix_seconds(text).map_or_else(|| plain(text), date),
        Value::Array(entries) if entries.is_empty() => "none".to_owned(),
        Value::Array(entries) => {
            let separator = if entries.iter().any(Value::is_object) { "; " } else { ", " };
            entries.iter().map(|entry| self::value(name, entry)).collect::<Vec<_>>().join(separator)
        }
        Value::Object(fields) => match (fields.get("machines"), fields.get("of").and_then(Value::as_u64)) {
            (Some(some), Some(of)) if fields.len() == 2 => format!("{some} of {}", count(of, "machine")),
            _ => {
                let shown = fields.iter().map(|(name, inner)| format!("{} {}", title(name), self::value(name, inner)));
                shown.collect::<Vec<_>>().join(", ")
            }
        },
    }
}

/// A field's name as a title, without the unit, which the value shows.
pub fn title(name: &str) -> String {
    match name {
        "not_before" => "valid from".to_owned(),
        "not_after" | "expires_on" => "expires".to_owned(),
        _ => {
            let bare = name.strip_suffix("_ms").or_else(|| name.strip_suffix("_us")).unwrap_or(name);
            bare.replace("data_center", "data center").replace('_', " ")
        }
    }
}

/// Text without terminal control characters.
pub fn plain(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() }).collect()
}

/// Wraps a line between words to at most this width. Lines after the first have its indentation and
/// two spaces more.
pub fn broken(line: &str, columns: usize) -> Vec<String> {
    let mut rest: Vec<char> = line.chars().collect();
    let indent = rest.iter().take_while(|c| **c == ' ').count() + 2;
    // A terminal that narrow has no room for one.
    let indent = if indent * 2 > columns { 0 } else { indent };
    let mut lines = Vec::new();
    while rest.len() > columns {
        let last = rest[..=columns].iter().rposition(|c| *c == ' ').filter(|at| *at > indent);
        let next = rest.split_off(last.unwrap_or(columns));
        lines.push(std::mem::replace(&mut rest, vec![' '; indent]).into_iter().collect());
        rest.extend(next.into_iter().skip(usize::from(last.is_some())));
    }
    lines.push(rest.into_iter().collect());
    lines
}

/// `1 machine`, `3 machines`, `2 policies`.
pub fn count(n: u64, noun: &str) -> String {
    let stem = noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u']));
    match (n, stem) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{n} {stem}ies"),
        (_, None) => format!("{n} {noun}s"),
    }
}

/// Progress as a bar; it is full only when everything is done.
pub fn bar(done: u64, of: u64) -> String {
    const CELLS: u64 = 20;
    let full = done.min(of).saturating_mul(CELLS).checked_div(of).unwrap_or(CELLS);
    (0..CELLS).map(|cell| if cell < full { '█' } else { '░' }).collect()
}

/// A time in seconds since 1970: `2027-01-15 08:00 UTC, in 12 days`.
pub fn date(at_s: u64) -> String {
    date_seen(at_s, Env::system().clock.unix_ms() / 1000)
}

fn date_seen(at_s: u64, now_s: u64) -> String {
    let text = rfc3339(at_s);
    let span = span(at_s.abs_diff(now_s));
    let distance = if at_s > now_s { format!("in {span}") } else { format!("{span} ago") };
    format!("{} {} UTC, {distance}", &text[..10], &text[11..16])
}

/// A duration in microseconds: `0.4 ms`, `108 ms`, `12.3 s`, `4 minutes`.
pub fn duration(us: u64) -> String {
    let short = |value: f64, unit: &str| {
        let text = format!("{value:.1}");
        format!("{} {unit}", text.strip_suffix(".0").unwrap_or(&text))
    };
    match us {
        0..1_000_000 => short(us as f64 / 1e3, "ms"),
        1_000_000..120_000_000 => short(us as f64 / 1e6, "s"),
        _ => span(us / 1_000_000),
    }
}

fn span(seconds: u64) -> String {
    let (unit, length) = UNITS.into_iter().find(|(_, length)| seconds >= 2 * length).unwrap_or(("second", 1));
    count(seconds / length, unit)
}

/// Rows in columns as wide as their widest cell; the first row is the head.
pub fn table(rows: &[Vec<String>]) -> String {
    table::render(rows, Alignment::Left)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_relative_date_uses_the_largest_useful_unit() {
        let now = 1_800_000_000;
        for (at, text) in [
            (now + 12 * 86_400 + 5, "2027-01-27 08:00 UTC, in 12 days"),
            (now - 179, "2027-01-15 07:57 UTC, 2 minutes ago"),
            (now, "2027-01-15 08:00 UTC, 0 seconds ago"),
            (now + 3 * 31_556_952, "2030-01-15 01:27 UTC, in 3 years"),
        ] {
            assert_eq!(date_seen(at, now), text);
        }
    }

    #[test]
    fn a_number_is_formatted_by_its_field_name() {
        for (name, number, text) in [
            ("behind_ms", json!(108), "108 ms"),
            ("head_age_ms", json!(12_300), "12.3 s"),
            ("elapsed_us", json!(420), "0.4 ms"),
            ("index", json!(108), "108"),
            ("active_on", json!({ "machines": 0, "of": 3 }), "0 of 3 machines"),
            ("limits", json!({ "keys_max": 5, "spare": null }), "keys max 5, spare -"),
            ("expires_on", json!(null), "never"),
            ("served_by", json!(null), "all machines"),
            ("effects", json!([]), "none"),
            ("issuer", json!("a\u{1b}[2Jb"), "a\\u{1b}[2Jb"),
        ] {
            assert_eq!(value(name, &number), text, "{name}");
        }
        assert_eq!(title("data_centers_min"), "data centers min");
        assert!(value("not_after", &json!(67_090_118_400_u64)).starts_with("4096-01-01 00:00 UTC, in 20"));
        assert!(value("created_ms", &json!(1_797_487_359_689_u64)).starts_with("2026-12-17 "));
        assert!(value("expires_on", &json!("2026-12-17T21:20:00Z")).starts_with("2026-12-17 21:20 UTC, "));
    }

    #[test]
    fn a_line_is_broken_between_words_and_nothing_of_it_is_lost() {
        let line = "  rotation from 1 to 2: the machines fetch their keys";
        assert_eq!(broken(line, 80), [line]);
        assert_eq!(broken(line, 30), ["  rotation from 1 to 2: the", "    machines fetch their keys"]);
        for columns in 1..60 {
            let lines = broken(line, columns);
            assert!(lines.iter().all(|line| line.chars().count() <= columns), "{columns}: {lines:?}");
            let letters = |text: &str| text.chars().filter(|c| *c != ' ').collect::<String>();
            assert_eq!(letters(&lines.concat()), letters(line), "{columns}");
        }
    }

    #[test]
    fn a_bar_is_full_only_when_all_is_done() {
        assert_eq!(bar(99_999, 100_000), format!("{}░", "█".repeat(19)));
        assert_eq!([bar(0, 8), bar(8, 8), bar(0, 0)], ["░".repeat(20), "█".repeat(20), "█".repeat(20)]);
        assert_eq!(bar(u64::MAX, 2), "█".repeat(20));
    }

    #[test]
    fn nouns_are_pluralised_by_count() {
        let texts = [(1, "machine"), (2, "policy"), (0, "key"), (3, "country")].map(|(n, noun)| count(n, noun));
        assert_eq!(texts, ["1 machine", "2 policies", "0 keys", "3 countries"]);
    }
}
