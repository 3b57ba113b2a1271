//! `kv import`: adds the records of a table file to a namespace, batch by batch.
//!
//! Invariant: `--resume` skips only records that this namespace acknowledged, of a file with the same content.

use std::fs;
use std::path::PathBuf;

use cinnabar_kv_api::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX};
use cinnabar_kv_api::proto::{Namespace, TableRecord};
use cinnabar_kv_api::{Client, Key, Op, WriteOutcome, namespace};
use cinnabar_runtime::Shutdown;
use indicatif::ProgressBar;
use serde_json::json;

use super::input::{Input, Table};
use crate::commands::context;
use crate::commands::error::{CliError, failed};
use crate::commands::namespace::find;
use crate::commands::report::{Format, print};

/// `cinnabar kv import`
#[derive(clap::Args)]
pub struct Import {
    #[command(flatten)]
    input: Input,
    /// Continue an interrupted import of the same records.
    #[arg(long)]
    resume: bool,
}

/// The progress of an import, and the file that keeps it for `--resume`.
struct Checkpoint {
    path: Option<PathBuf>,
    /// Records that were acknowledged, and the log index of the last.
    records: u64,
    index: u64,
    is_saved: bool,
}

impl Checkpoint {
    fn load(&mut self, space: &Namespace) -> Result<(), CliError> {
        let bytes = self.path.as_ref().and_then(|path| fs::read(path).ok());
        let saved = bytes.and_then(|bytes| serde_json::from_slice::<(u64, u64)>(&bytes).ok());
        // The history of a namespace that was removed and created again begins later.
        let (records, index) = saved.filter(|(_, index)| *index >= space.history_from).ok_or_else(|| {
            CliError::Conflict(format!(
                "--resume: no interrupted import of these records into {} is known: it is complete, or the file or \
                 the namespace has changed. Leave --resume out to import all records",
                space.name
            ))
        })?;
        (self.records, self.index, self.is_saved) = (records, index, true);
        Ok(())
    }

    /// An import works without its file; it can then only begin again.
    fn advance(&mut self, records: u64, index: u64) {
        (self.records, self.index) = (self.records + records, index);
        self.is_saved = self.path.as_ref().is_some_and(|path| {
            let has_directory = path.parent().is_some_and(|directory| fs::create_dir_all(directory).is_ok());
            has_directory && fs::write(path, json!([self.records, index]).to_string()).is_ok()
        });
    }
}

/// Runs it.
pub async fn import(client: &Client, Import { input, resume }: Import, format: Format) -> Result<(), CliError> {
    let space = find(client, &input.namespace).await?;
    let mut table = input.check(space.settings.clone().unwrap_or_default().max_value_bytes(), false)?;
    let store = hex::encode(client.status().await?.store_id);
    let name = format!("{store}-{}-{}", space.name, hex::encode(table.digest));
    let path = context::home().map(|home| home.join("imports").join(name));
    let mut done = Checkpoint { path, records: 0, index: 0, is_saved: false };
    if resume {
        done.load(&space)?;
        table.skip(done.records)?;
    }
    let (skipped, bar) = (done.records, table.progress(format));
    let signals = Shutdown::from_signals().map_err(failed)?;
    let sent = signals.run_or_stop(send(client, &input, &space, &mut table, &mut done, &bar)).await;
    bar.finish_and_clear();
    if let Err(error) = sent.unwrap_or_else(|| Err(failed("interrupted"))) {
        let remedy = if done.is_saved { "; continue with --resume" } else { "" };
        return Err(
            error.noted(&format!("The first {} of {} records are imported{remedy}", done.records, table.records))
        );
    }
    if let Some(path) = &done.path {
        let _ = fs::remove_file(path);
    }
    let imported = done.records - skipped;
    print(
        format,
        &json!({ "namespace": space.name, "imported": imported, "skipped": skipped, "index": done.index }),
        None,
    )
}

async fn send(
    client: &Client,
    input: &Input,
    space: &Namespace,
    table: &mut Table,
    done: &mut Checkpoint,
    bar: &ProgressBar,
) -> Result<(), CliError> {
    let (prefix, settings) = (namespace::prefix(&input.namespace), space.settings.clone().unwrap_or_default());
    // A batch has at most the writes of one second, and room for the prefixes of its keys.
    let records_max = settings.records_per_second().clamp(1, BATCH_OPS_MAX as u64);
    let bytes_max = settings.bytes_per_second().min((BATCH_BYTES_MAX - BATCH_OPS_MAX * prefix.len()) as u64);
    let put = |TableRecord { key, value }: TableRecord| {
        Key::new([&prefix[..], &key[..]].concat()).map(|key| Op::Put { key, value })
    };
    loop {
        bar.set_position(done.records);
        let batch = table.batch(records_max, bytes_max)?;
        if batch.records.is_empty() {
            return Ok(());
        }
        let (first, last) = batch.lines;
        let ops: Vec<Op> = batch.records.into_iter().map(put).collect::<Result<_, _>>().map_err(failed)?;
        let index = loop {
            match client.write(Vec::new(), ops.clone()).await.map_err(CliError::from) {
                Ok(WriteOutcome::Written { index }) => break index,
                Ok(WriteOutcome::Unmet { .. }) => return Err(failed("the voter refused a write without conditions")),
                // The client has paused between its attempts.
                Err(CliError::Rejected { code: "rate-limited", .. }) => bar.tick(),
                Err(error) => return Err(error.noted(&format!("The batch has lines {first} to {last}"))),
            }
        };
        done.advance(ops.len() as u64, index);
    }
}
