//! Reads and writes from the command line.

mod history;
mod import;
mod input;
mod publish;
mod scan;
mod watch;

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use cinnabar_kv_api::proto::GetRequest;
use cinnabar_kv_api::{Client, Condition, Key, Op, Position, WriteOutcome};
use cinnabar_runtime::cli;
use cinnabar_runtime::config::DurationMs;
use clap::Subcommand;
use serde_json::json;

use super::backup::{self, Signed};
use super::connect::{Connect, block_on};
use super::error::CliError;
use super::files::Source;
use super::report::{Format, behind_ms, print};
use super::store::Process;

/// `cinnabar kv ...`
#[derive(Subcommand)]
pub enum Command {
    /// Print a value.
    Get {
        /// The key.
        key: String,
        /// Wait until this log index is applied.
        #[arg(long, value_name = "INDEX", default_value_t = 0)]
        at_least: u64,
        /// Longest such wait, in milliseconds.
        #[arg(long, value_name = "MS", default_value_t = 0)]
        wait_ms: u32,
        /// Ask the leader, to see every write that was answered before.
        #[arg(long)]
        linearizable: bool,
        /// Read a key of a namespace as it was after this log index.
        #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
        at: Option<u64>,
    },
    /// Set a value; '-' reads it from standard input.
    Put {
        /// The key: under service/NAMESPACE/ for writers and operators, under operator/ for operators.
        key: String,
        /// The value, or '-'.
        #[arg(required_unless_present = "file")]
        value: Option<String>,
        /// Read the value from a file; up to 1 MiB in a namespace.
        #[arg(long, conflicts_with = "value")]
        file: Option<Source>,
        /// In a namespace: delete the record after this time, such as 90s or 12h.
        #[arg(long, value_name = "DURATION")]
        ttl: Option<DurationMs>,
    },
    /// Remove a key, or all keys under a prefix.
    Del {
        /// The key, as for put.
        key: String,
        /// Remove all keys that begin with KEY: atomically in a namespace, in batches under operator/.
        #[arg(long)]
        prefix: bool,
        /// Only count the keys.
        #[arg(long, requires = "prefix")]
        dry_run: bool,
        /// Ignore max_change_percent; for operators.
        #[arg(long, requires = "prefix")]
        force: bool,
    },
    /// Set a value if the record was last written at this log index; 0 means that the record must not exist.
    Cas {
        /// The key, as for put.
        key: String,
        /// The expected mod_index.
        mod_index: u64,
        /// The new value, or '-'.
        value: String,
    },
    /// List keys under a prefix.
    List(scan::List),
    /// Print changes as they come, one JSON object a line with -o json.
    Watch {
        /// The prefix; left out, everything.
        #[arg(default_value = "")]
        prefix: String,
        /// Start after a position that an earlier watch printed, or 0; left out, now.
        #[arg(long, value_name = "POSITION")]
        after: Option<Position>,
    },
    /// Write a backup of the whole store to a file; a voter checks and signs it.
    Backup {
        /// The file.
        #[arg(long)]
        out: PathBuf,
    },
    /// Check a backup offline: every record, the state hash, and with --ca, --cert and --key the voter's signature.
    Verify {
        /// The file.
        file: PathBuf,
        /// CAs that were replaced since the backup was made, PEM: its signature counts under them, too.
        #[arg(long, value_name = "FILE")]
        old_ca: Option<PathBuf>,
    },
    /// Fill a new voter's directory from a backup: the same cluster, a new store id.
    Restore {
        /// The file.
        file: PathBuf,
        #[command(flatten)]
        process: Process,
    },
    /// Print a namespace as a table file, or the records under a prefix: at one index, one JSON object a line.
    Export(scan::Export),
    /// Add the records of a table file to a namespace, in batches. Other records stay.
    Import(import::Import),
    /// Replace the content of a namespace by a table file, atomically on each node.
    Publish(publish::Publish),
    /// List the versions of a key, or the changes of a namespace.
    History(history::History),
    /// Print the records of a namespace that differ between two log indexes.
    Diff(history::Diff),
    /// Restore the content that a namespace had at a log index, atomically on each node.
    Rollback(publish::Rollback),
}

fn key(text: &str) -> Result<Key, CliError> {
    Key::new(text.as_bytes().to_vec()).map_err(|error| CliError::Usage(error.to_string()))
}

fn value(text: String) -> Result<Bytes, CliError> {
    if text == "-" { Ok(Bytes::copy_from_slice(&Source::from(OsString::from("-")).read()?)) } else { Ok(text.into()) }
}

fn text(bytes: &[u8]) -> String {
    cinnabar_kv::table::text(bytes).into_owned()
}

/// Runs it.
pub fn run(command: Command, connect: &Connect, format: Format) -> Result<(), CliError> {
    match command {
        Command::Backup { out } => return backup::backup(connect, &out, format),
        Command::Verify { file, old_ca } => {
            return backup::verify(connect, &Signed::new(file, old_ca.as_deref())?, format);
        }
        Command::Restore { file, process } => return backup::restore(&file, &process, format),
        _ => {}
    }
    block_on(async {
        let client = connect.client()?;
        match command {
            Command::Backup { .. } | Command::Verify { .. } | Command::Restore { .. } => unreachable!("run above"),
            Command::Get { key, at_least, wait_ms, linearizable, at } => {
                let request =
                    GetRequest { key: key.into(), at_least, wait_ms, linearizable, at_index: at.unwrap_or(0) };
                get(&client, request, format).await
            }
            Command::Put { ttl: Some(DurationMs(0)), .. } => {
                Err(CliError::Usage("--ttl: must not be 0; leave it out for a record that stays".to_owned()))
            }
            Command::Put { key: name, value: text, file, ttl } => {
                let value = match file {
                    Some(file) => Bytes::copy_from_slice(&file.read()?),
                    None => value(text.unwrap_or_default())?,
                };
                write(&client, None, Op::Put { key: key(&name)?, value }, ttl.unwrap_or_default().0, format).await
            }
            Command::Del { key: prefix, prefix: true, dry_run, force } => {
                publish::delete(&client, prefix.into(), dry_run, force, format).await
            }
            Command::Del { key: name, .. } => write(&client, None, Op::Delete { key: key(&name)? }, 0, format).await,
            Command::Cas { key: name, mod_index, value: text } => {
                let condition = Condition { key: key(&name)?, mod_index };
                write(&client, Some(condition), Op::Put { key: key(&name)?, value: value(text)? }, 0, format).await
            }
            Command::List(list) => scan::list(&client, list, format).await,
            Command::Watch { prefix, after } => watch::watch(&client, prefix, after, format).await,
            Command::Export(export) => scan::export(&client, export).await,
            Command::Import(import) => import::import(&client, import, format).await,
            Command::Publish(publish) => publish::publish(&client, publish, format).await,
            Command::History(history) => history::history(&client, history, format).await,
            Command::Diff(diff) => history::diff(&client, diff, format).await,
            Command::Rollback(rollback) => publish::rollback(&client, rollback, format).await,
        }
    })
}

async fn get(client: &Client, request: GetRequest, format: Format) -> Result<(), CliError> {
    let (name, at_index) = (text(&request.key), request.at_index);
    let answer = client.get(request).await?;
    let stamp = answer.stamp.unwrap_or_default();
    if !answer.found {
        let index = if at_index == 0 { stamp.applied_index } else { at_index };
        return Err(CliError::Conflict(format!("{name} is absent as of index {index}")));
    }
    if format == Format::Text {
        return cli::print([&answer.value[..], b"\n"].concat()).map_err(super::error::failed);
    }
    let report = json!({
        "key": name,
        "value": text(&answer.value),
        "value_hex": hex::encode(&answer.value),
        "mod_index": answer.mod_index,
        "expires_ms": (answer.expires_ms != 0).then_some(answer.expires_ms),
        "applied_index": stamp.applied_index,
        "behind_ms": behind_ms(stamp.behind_ms),
        "stale": stamp.stale,
    });
    print(format, &report, None)
}

async fn write(
    client: &Client,
    condition: Option<Condition>,
    op: Op,
    ttl_ms: u64,
    format: Format,
) -> Result<(), CliError> {
    let name = text(op.key().as_bytes());
    match client.write_with_ttl(condition.into_iter().collect(), vec![op], ttl_ms).await? {
        WriteOutcome::Written { index } => print(format, &json!({ "key": name, "index": index }), None),
        WriteOutcome::Unmet { actual, .. } => {
            let found = if actual == 0 { "is absent".to_owned() } else { format!("was last written by {actual}") };
            Err(CliError::Conflict(format!("{name} {found}; nothing was written")))
        }
    }
}
