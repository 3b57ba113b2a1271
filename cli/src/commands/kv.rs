//! Reads and writes from the command line. An operator's certificate writes under `operator/` only.

mod watch;

use cinnabar_runtime::cli;
use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use cinnabar_kv_api::proto::{self, GetRequest, ScanRequest};
use cinnabar_kv_api::{Client, Condition, Key, Op, Position, WriteOutcome};
use clap::Subcommand;
use serde_json::{Value, json};

use super::backup::{self, Signed};
use super::connect::{Connect, block_on};
use super::error::CliError;
use super::files::Source;
use super::report::{Format, behind_ms, print, print_text};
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
    },
    /// Set a value; '-' reads it from standard input.
    Put {
        /// The key: under operator/ with an operator's certificate, elsewhere with one of the role authority.
        key: String,
        /// The value, or '-'.
        value: String,
    },
    /// Remove a key.
    Del {
        /// The key, as for put.
        key: String,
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
    List {
        /// The prefix; left out, everything.
        #[arg(default_value = "")]
        prefix: String,
        /// Most keys to print.
        #[arg(long)]
        limit: Option<usize>,
        /// Print values, too.
        #[arg(long)]
        values: bool,
    },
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
    /// Print every record under a prefix, at one index, one JSON object a line (values in base 16).
    Export {
        /// The prefix; left out, everything.
        #[arg(default_value = "")]
        prefix: String,
    },
}

fn key(text: &str) -> Result<Key, CliError> {
    Key::new(text.as_bytes().to_vec()).map_err(|error| CliError::Usage(error.to_string()))
}

fn value(text: String) -> Result<Bytes, CliError> {
    if text == "-" { Ok(Bytes::copy_from_slice(&Source::from(OsString::from("-")).read()?)) } else { Ok(text.into()) }
}

fn text(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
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
            Command::Get { key, at_least, wait_ms, linearizable } => {
                get(&client, GetRequest { key: key.into(), at_least, wait_ms, linearizable, at_index: 0 }, format).await
            }
            Command::Put { key: name, value: text } => {
                write(&client, None, Op::Put { key: key(&name)?, value: value(text)? }, format).await
            }
            Command::Del { key: name } => write(&client, None, Op::Delete { key: key(&name)? }, format).await,
            Command::Cas { key: name, mod_index, value: text } => {
                let condition = Condition { key: key(&name)?, mod_index };
                write(&client, Some(condition), Op::Put { key: key(&name)?, value: value(text)? }, format).await
            }
            Command::List { prefix, limit, values } => list(&client, prefix, limit, values, format).await,
            Command::Watch { prefix, after } => watch::watch(&client, prefix, after, format).await,
            Command::Export { prefix } => export(&client, prefix).await,
        }
    })
}

async fn get(client: &Client, request: GetRequest, format: Format) -> Result<(), CliError> {
    let name = text(&request.key);
    let answer = client.get(request).await?;
    let stamp = answer.stamp.unwrap_or_default();
    if !answer.found {
        return Err(CliError::Conflict(format!("{name} is absent as of index {}", stamp.applied_index)));
    }
    if format == Format::Text {
        return cli::print([&answer.value[..], b"\n"].concat()).map_err(super::error::failed);
    }
    let report = json!({
        "key": name,
        "value": text(&answer.value),
        "value_hex": hex::encode(&answer.value),
        "mod_index": answer.mod_index,
        "applied_index": stamp.applied_index,
        "behind_ms": behind_ms(stamp.behind_ms),
        "stale": stamp.stale,
    });
    print(format, &report, None)
}

async fn write(client: &Client, condition: Option<Condition>, op: Op, format: Format) -> Result<(), CliError> {
    let name = text(op.key().as_bytes());
    match client.write(condition.into_iter().collect(), vec![op]).await? {
        WriteOutcome::Written { index } => print(format, &json!({ "key": name, "index": index }), None),
        WriteOutcome::Unmet { actual, .. } => {
            let found = if actual == 0 { "is absent".to_owned() } else { format!("was last written by {actual}") };
            Err(CliError::Conflict(format!("{name} {found}; nothing was written")))
        }
    }
}

/// Every record under a prefix, page by page, at one index.
async fn pages(
    client: &Client,
    prefix: String,
    keys_only: bool,
    mut each: impl FnMut(u64, proto::Record) -> Result<bool, CliError>,
) -> Result<(), CliError> {
    let mut token = Bytes::new();
    let prefix = Bytes::from(prefix);
    loop {
        let request = ScanRequest { prefix: prefix.clone(), token, keys_only, ..ScanRequest::default() };
        let page = client.scan(request).await?;
        for record in page.records {
            if !each(page.at_index, record)? {
                return Ok(());
            }
        }
        if page.next_token.is_empty() {
            return Ok(());
        }
        token = page.next_token;
    }
}

async fn list(
    client: &Client,
    prefix: String,
    limit: Option<usize>,
    values: bool,
    format: Format,
) -> Result<(), CliError> {
    let mut records = Vec::new();
    let mut index = 0;
    let limit = limit.unwrap_or(usize::MAX);
    pages(client, prefix, !values, |at, record| {
        index = at;
        if records.len() >= limit {
            return Ok(false);
        }
        if format == Format::Json {
            let mut entry = json!({ "key": text(&record.key), "mod_index": record.mod_index });
            if values {
                entry["value"] = text(&record.value).into();
            }
            records.push(entry);
        } else {
            let value = if values { format!("  {}", text(&record.value)) } else { String::new() };
            records.push(Value::Null);
            print_text(&format!("{}{value}\n", text(&record.key)))?;
        }
        Ok(true)
    })
    .await?;
    if format == Format::Json { print(format, &json!({ "at_index": index, "records": records }), None) } else { Ok(()) }
}

async fn export(client: &Client, prefix: String) -> Result<(), CliError> {
    pages(client, prefix, false, |at, record| {
        let line = json!({
            "key": text(&record.key), "key_hex": hex::encode(&record.key), "value_hex": hex::encode(&record.value),
            "mod_index": record.mod_index, "at_index": at,
        });
        print_text(&format!("{line}\n"))?;
        Ok(true)
    })
    .await
}
