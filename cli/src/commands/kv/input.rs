//! The table file of `kv import` and `kv publish`.
//!
//! Flow: a first pass checks every line, a second one yields batches. A pipe is copied to a temporary file for this.
//! Invariant: nothing is sent before the whole file was checked, and nothing that was read after the file changed.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use cinnabar_kv::table::{self, Reader};
use cinnabar_kv_api::limits::KEY_BYTES_MAX;
use cinnabar_kv_api::namespace;
use cinnabar_kv_api::proto::TableRecord;
use cinnabar_runtime::NodeName;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use sha2::{Digest, Sha256};

use crate::commands::error::CliError;
use crate::commands::files::Source;
use crate::commands::report::Format;

/// A namespace and a table for it.
#[derive(clap::Args)]
pub struct Input {
    /// The namespace.
    pub namespace: NodeName,
    /// The table, or '-' for standard input. Its keys are relative to the namespace.
    pub file: Source,
    /// Format of the table; left out, csv if the file's name ends in .csv, else jsonl.
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
}

/// Values of `--format`.
#[derive(Clone, Copy, clap::ValueEnum)]
enum FileFormat {
    /// One JSON object a line, with key or key_hex, and value or value_hex.
    Jsonl,
    /// Two columns: key and value.
    Csv,
}

/// A table whose lines are all valid.
pub struct Table {
    /// Number of its records.
    pub records: u64,
    /// SHA-256 of its records.
    pub digest: [u8; 32],
    source: Source,
    file: Arc<File>,
    version: Version,
    reader: Reader<Arc<File>>,
    /// A record that did not fit into the last batch, and its line.
    next: Option<(TableRecord, u64)>,
}

/// Length and time of modification of a file.
type Version = (u64, i64, i64);

/// Consecutive records of a table.
#[derive(Default)]
pub struct Batch {
    /// None at the end of the table.
    pub records: Vec<TableRecord>,
    /// The lines on which the first and the last of them end.
    pub lines: (u64, u64),
}

fn version(file: &File) -> io::Result<Version> {
    file.metadata().map(|metadata| (metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
}

impl Input {
    /// Reads the whole file and checks every line; with `is_unique`, also that no key is repeated.
    pub fn check(&self, value_bytes_max: u64, is_unique: bool) -> Result<Table, CliError> {
        let format = match self.format {
            Some(FileFormat::Csv) => table::Format::Csv,
            None if self.file.to_string().to_lowercase().ends_with(".csv") => table::Format::Csv,
            Some(FileFormat::Jsonl) | None => table::Format::JsonLines,
        };
        let mut file = Arc::new(self.file.open_seekable()?);
        let version = version(&file).map_err(|error| self.file.fail(error))?;
        let key_bytes_max = KEY_BYTES_MAX - namespace::prefix(&self.namespace).len();
        let (mut reader, mut records) = (Reader::new(file.clone(), format), 0);
        let (mut digest, mut keys) = (Sha256::new(), HashSet::new());
        while let Some(record) = reader.next() {
            let (key, value) = record.map_err(|error| self.file.fail(error))?;
            let refuse = |problem: String| Err(self.file.fail(format!("line {}: {problem}", reader.line())));
            if !(1..=key_bytes_max).contains(&key.len()) {
                return refuse(format!("the key has {} bytes, it must have 1 to {key_bytes_max}", key.len()));
            }
            if value.len() as u64 > value_bytes_max {
                return refuse(format!("the value has {} bytes, max_value_bytes is {value_bytes_max}", value.len()));
            }
            if is_unique && !keys.insert(fingerprint(&key)) {
                return refuse(format!("the key `{}` is on an earlier line, too", key.escape_ascii()));
            }
            for field in [key, value] {
                digest.update((field.len() as u64).to_le_bytes());
                digest.update(&field[..]);
            }
            records += 1;
        }
        file.rewind().map_err(|error| self.file.fail(error))?;
        let (source, reader) = (self.file.clone(), Reader::new(file.clone(), format));
        Ok(Table { records, digest: digest.finalize().into(), source, file, version, reader, next: None })
    }
}

/// Stands for a key in less memory.
fn fingerprint(key: &[u8]) -> [u8; 16] {
    let digest: [u8; 32] = Sha256::digest(key).into();
    std::array::from_fn(|at| digest[at])
}

impl Table {
    /// The next records: at least one, and otherwise within these limits.
    pub fn batch(&mut self, records_max: u64, bytes_max: u64) -> Result<Batch, CliError> {
        let (mut batch, mut bytes) = (Batch::default(), 0);
        while (batch.records.len() as u64) < records_max {
            let Some((record, line)) = self.record()? else { break };
            bytes += (record.key.len() + record.value.len()) as u64;
            if bytes > bytes_max && !batch.records.is_empty() {
                self.next = Some((record, line));
                break;
            }
            batch.lines = (if batch.records.is_empty() { line } else { batch.lines.0 }, line);
            batch.records.push(record);
        }
        if version(&self.file).map_err(|error| self.source.fail(error))? != self.version {
            return Err(self.source.fail("the file changed while it was read; run the command again"));
        }
        Ok(batch)
    }

    /// Leaves out the next records.
    pub fn skip(&mut self, records: u64) -> Result<(), CliError> {
        (0..records).try_for_each(|_| self.record().map(drop))
    }

    /// A bar that counts its records on standard error; only for people at a terminal.
    pub fn progress(&self, format: Format) -> ProgressBar {
        if format == Format::Json || !io::stderr().is_terminal() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{wide_bar} {human_pos} of {human_len} records, {elapsed} {msg}");
        let bar = ProgressBar::new(self.records).with_style(style.expect("the template is valid"));
        bar.with_finish(ProgressFinish::AndClear)
    }

    fn record(&mut self) -> Result<Option<(TableRecord, u64)>, CliError> {
        if self.next.is_some() {
            return Ok(self.next.take());
        }
        let record = self.reader.next().transpose().map_err(|error| self.source.fail(error))?;
        Ok(record.map(|(key, value)| (TableRecord { key, value }, self.reader.line())))
    }
}
