//! Table files: JSON lines and CSV, as the command line and the HTTP API read and write them (docs/http.md).
//!
//! Invariant: a file that ends inside a record is an error. A file that was cut between two records cannot be told
//! from a shorter table; a namespace's `max_change_percent` guards against that.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Read, Write};

use bytes::Bytes;
use cinnabar_kv_api::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde::Deserialize;

/// A byte takes up to six in a JSON string, and two in base 16.
const JSON_RECORD_BYTES_MAX: usize = 8 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 1024;
/// A quote is doubled.
const CSV_RECORD_BYTES_MAX: usize = 2 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 1024;
/// An error quotes this much of a parser's message, which may contain the input.
const REASON_CHARS_MAX: usize = 200;

/// The format of a table file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// One object a line, with `key` or `key_hex`, and `value` or `value_hex`.
    JsonLines,
    /// RFC 4180 with two columns. A first record `key,value` is a header. The last record needs its line break.
    Csv,
}

/// A table file that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct TableError {
    /// From 1. For a CSV record of several lines, the last one that was read.
    pub line: u64,
    /// The defect, or the error of the input.
    pub reason: String,
}

/// An iterator of the keys and values of a table file, which holds one record in memory. It ends after an error.
pub struct Reader<R> {
    parser: Parser<R>,
    has_ended: bool,
}

enum Parser<R> {
    Json { input: BufReader<Lines<R>>, line: Vec<u8> },
    Csv { input: Box<csv::Reader<Lines<R>>>, fields: csv::ByteRecord, is_first: bool },
}

impl<R: Read> Reader<R> {
    /// Reads `input`, which needs no buffer.
    pub fn new(input: R, format: Format) -> Self {
        let input = BufReader::with_capacity(64 * 1024, input);
        let lines = |bytes_max| Lines { input, line: 0, is_at_start: true, is_at_end: false, bytes: 0, bytes_max };
        let parser = match format {
            Format::JsonLines => Parser::Json { input: BufReader::new(lines(JSON_RECORD_BYTES_MAX)), line: Vec::new() },
            Format::Csv => {
                let lines = lines(CSV_RECORD_BYTES_MAX);
                let input = Box::new(csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(lines));
                Parser::Csv { input, fields: csv::ByteRecord::new(), is_first: true }
            }
        };
        Self { parser, has_ended: false }
    }

    /// The line on which the last record ended.
    pub fn line(&self) -> u64 {
        match &self.parser {
            Parser::Json { input, .. } => input.get_ref().line,
            Parser::Csv { input, .. } => input.get_ref().line,
        }
    }

    fn read(&mut self) -> Result<Option<(Bytes, Bytes)>, String> {
        loop {
            match &mut self.parser {
                Parser::Json { input, line } => {
                    line.clear();
                    input.get_mut().bytes = 0;
                    if input.read_until(b'\n', line).map_err(|error| error.to_string())? == 0 {
                        return Ok(None);
                    }
                    if !line.trim_ascii().is_empty() {
                        return parse_json(line.trim_ascii_end()).map(Some);
                    }
                }
                Parser::Csv { input, fields, is_first } => {
                    input.get_mut().bytes = 0;
                    if !input.read_byte_record(fields).map_err(|error| error.to_string())? {
                        return Ok(None);
                    }
                    // The parser reads no further than a record's line break.
                    if input.get_ref().is_at_end {
                        return Err("the file ends inside a record: it is truncated, a quote is not closed, or the \
                                    last line break is missing"
                            .to_owned());
                    }
                    if fields.len() != 2 {
                        return Err(format!("{} columns, expected 2; quote fields that have commas", fields.len()));
                    }
                    let (key, value) = (&fields[0], &fields[1]);
                    let is_header = key.eq_ignore_ascii_case(b"key") && value.eq_ignore_ascii_case(b"value");
                    if !(std::mem::take(is_first) && is_header) {
                        return checked(key.to_vec(), value.to_vec()).map(Some);
                    }
                }
            }
        }
    }
}

impl<R: Read> Iterator for Reader<R> {
    type Item = Result<(Bytes, Bytes), TableError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let record = self.read().map_err(|reason| TableError { line: self.line().max(1), reason }).transpose();
        self.has_ended = !matches!(record, Some(Ok(_)));
        record
    }
}

/// Writes a record as one JSON line, with its line break.
///
/// # Errors
/// Those of `out`.
pub fn write_line(out: &mut impl Write, key: &[u8], value: &[u8], mod_index: u64, at_index: u64) -> io::Result<()> {
    let line = serde_json::json!({
        "key": text(key), "key_hex": hex::encode(key), "value_hex": hex::encode(value),
        "mod_index": mod_index, "at_index": at_index,
    });
    out.write_all(format!("{line}\n").as_bytes())
}

/// Bytes for people: themselves if they are UTF-8, otherwise with escapes.
pub fn text(bytes: &[u8]) -> Cow<'_, str> {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string().into(), Cow::Borrowed)
}

/// An input that returns at most one line for each read, so that the position of a buffering parser is known.
struct Lines<R> {
    input: BufReader<R>,
    line: u64,
    is_at_start: bool,
    is_at_end: bool,
    /// Bytes of the current record.
    bytes: usize,
    bytes_max: usize,
}

impl<R: Read> Read for Lines<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let available = self.input.fill_buf()?;
        self.is_at_end = available.is_empty();
        let available = &available[..available.len().min(out.len())];
        let line_end = available.iter().position(|byte| *byte == b'\n');
        let len = line_end.map_or(available.len(), |at| at + 1);
        out[..len].copy_from_slice(&available[..len]);
        self.input.consume(len);
        if len > 0 {
            self.line += u64::from(self.is_at_start);
            self.is_at_start = line_end.is_some();
        }
        self.bytes += len;
        if self.bytes > self.bytes_max {
            return Err(io::Error::other(format!("the record is longer than {} bytes", self.bytes_max)));
        }
        Ok(len)
    }
}

/// Other fields, such as the indexes of an export, are ignored.
#[derive(Deserialize)]
struct JsonRecord {
    key: Option<String>,
    key_hex: Option<String>,
    value: Option<String>,
    value_hex: Option<String>,
}

fn parse_json(line: &[u8]) -> Result<(Bytes, Bytes), String> {
    let record: JsonRecord = serde_json::from_slice(line).map_err(|error| {
        let reason = error.to_string().replace(" at line 1 column ", " at column ");
        let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
        let fix = if error.is_eof() { "is the file truncated?" } else { r#"expected {"key":"...","value":"..."}"# };
        format!("{reason}; {fix}")
    })?;
    checked(field("key", record.key, record.key_hex)?, field("value", record.value, record.value_hex)?)
}

/// The bytes of a field that is given as text, in base 16, or both.
fn field(name: &str, shown: Option<String>, digits: Option<String>) -> Result<Vec<u8>, String> {
    let Some(digits) = digits else {
        return shown.map(String::into_bytes).ok_or_else(|| format!("`{name}` or `{name}_hex` is missing"));
    };
    let bytes = hex::decode(digits).map_err(|error| format!("{name}_hex: {error}"))?;
    // An edit of only one of them must not be lost.
    if shown.is_some_and(|shown| shown != text(&bytes)) {
        return Err(format!("`{name}` and `{name}_hex` differ; remove one"));
    }
    Ok(bytes)
}

fn checked(key: Vec<u8>, value: Vec<u8>) -> Result<(Bytes, Bytes), String> {
    if key.len() > KEY_BYTES_MAX {
        return Err(format!("key: {} bytes, at most {KEY_BYTES_MAX} with the prefix of its namespace", key.len()));
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!("value: {} bytes, at most {VALUE_BYTES_MAX}", value.len()));
    }
    Ok((key.into(), value.into()))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn read(file: &[u8], format: Format) -> Result<Vec<(Bytes, Bytes)>, TableError> {
        Reader::new(file, format).collect()
    }

    fn records(pairs: &[(&'static str, &'static str)]) -> Vec<(Bytes, Bytes)> {
        pairs.iter().map(|(key, value)| (Bytes::from(*key), Bytes::from(*value))).collect()
    }

    #[test]
    fn files_written_by_hand_are_read() {
        let expected = Ok(records(&[("/a", "x,\"y\"\nz"), ("key", "value"), ("/b", "")]));
        let json = concat!(
            r#"{"key":"/a","value":"x,\"y\"\nz"}"#,
            "\r\n\n",
            r#"{"key_hex":"6b6579","value":"value"}"#,
            "\n",
            r#"{"key":"/b","value_hex":""}"#
        );
        assert_eq!(read(json.as_bytes(), Format::JsonLines), expected);
        let csv = "\u{feff}key,value\r\n/a,\"x,\"\"y\"\"\nz\"\r\n\r\nkey,value\n/b,\n";
        assert_eq!(read(csv.as_bytes(), Format::Csv), expected);
    }

    #[test]
    fn errors_name_line_and_reason() {
        for (file, format, start) in [
            ("a,1\r\n\r\nb,2,3\r\nc,4\r\n", Format::Csv, "line 3: 3 columns"),
            ("a,1\nb,\"2\n", Format::Csv, "line 2: the file ends inside a record"),
            ("\n{\"key\":\"a\"}\n", Format::JsonLines, "line 2: `value` or `value_hex` is missing"),
            (r#"{"key":"a","value":1}"#, Format::JsonLines, "line 1: invalid type"),
            (r#"{"key":"b","key_hex":"61","value":""}"#, Format::JsonLines, "line 1: `key` and `key_hex` differ"),
        ] {
            let error = read(file.as_bytes(), format).unwrap_err().to_string();
            assert!(error.starts_with(start), "{file}: {error}");
        }
    }

    #[test]
    fn an_endless_line_is_refused_and_the_greatest_value_is_not() {
        for format in [Format::JsonLines, Format::Csv] {
            let mut reader = Reader::new(io::repeat(b'a'), format);
            assert!(reader.next().unwrap().unwrap_err().reason.contains("longer than"));
            assert!(reader.next().is_none());
        }
        let file = format!("a,\"{}\"\n", "\"\"".repeat(VALUE_BYTES_MAX)).repeat(2);
        assert_eq!(read(file.as_bytes(), Format::Csv).unwrap()[1].1.len(), VALUE_BYTES_MAX);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_bytes_round_trip_and_no_cut_changes_a_record(
            table in vec((vec(any::<u8>(), 4..8), vec(any::<u8>(), 0..8)), 0..4),
        ) {
            let (mut json, mut csv) = (Vec::new(), csv::Writer::from_writer(Vec::new()));
            for (key, value) in &table {
                write_line(&mut json, key, value, 1, 2).unwrap();
                csv.write_record([key, value]).unwrap();
            }
            let table: Vec<_> = table.into_iter().map(|(key, value)| (Bytes::from(key), Bytes::from(value))).collect();
            for (file, format) in [(json, Format::JsonLines), (csv.into_inner().unwrap(), Format::Csv)] {
                prop_assert_eq!(&read(&file, format).unwrap(), &table);
                for cut in 0..file.len() {
                    let Ok(part) = read(&file[..cut], format) else { continue };
                    prop_assert!(table.starts_with(&part));
                    prop_assert!(cut == 0 || file[cut - 1] == b'\n' || file[cut] == b'\n');
                }
            }
        }
    }
}
