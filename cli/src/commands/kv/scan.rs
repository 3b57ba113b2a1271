//! Commands that read many records: `kv list` and `kv export`.
//!
//! Invariant: all records that one command prints are those of one log index.

use bytes::Bytes;
use cinnabar_kv::table::write_line;
use cinnabar_kv_api::proto::{ScanRequest, ScanResponse};
use cinnabar_kv_api::{Client, ClientError, Position, namespace};
use cinnabar_runtime::{NodeName, cli};
use serde_json::{Value, json};
use tonic::Code;

use super::text;
use crate::commands::error::{CliError, failed};
use crate::commands::namespace::find;
use crate::commands::report::{Format, print, print_text};

/// Times that a lost scan begins again before the command fails.
const RESTARTS_MAX: u32 = 5;

/// `cinnabar kv list`
#[derive(clap::Args)]
pub struct List {
    /// The prefix; left out, everything.
    #[arg(default_value = "")]
    prefix: String,
    /// Most keys to print.
    #[arg(long)]
    limit: Option<usize>,
    /// Print values, too.
    #[arg(long)]
    values: bool,
    /// Read a namespace as it was after this log index.
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    at: Option<u64>,
}

/// `cinnabar kv export`
#[derive(clap::Args)]
pub struct Export {
    /// A namespace or a prefix; left out, everything.
    #[arg(value_name = "NAMESPACE|PREFIX", default_value = "")]
    prefix: String,
    /// Read a namespace as it was after this log index.
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    at: Option<u64>,
}

/// Calls `each` with every page, until it returns false. A scan with `at_index` that is
/// lost, for example with its node, is repeated at the same index; no record is passed on twice.
pub async fn pages(
    client: &Client,
    mut request: ScanRequest,
    mut each: impl FnMut(ScanResponse) -> Result<bool, CliError>,
) -> Result<(), CliError> {
    let (mut last_key, mut first_store, mut restarts) = (Bytes::new(), None, 0);
    loop {
        let may_restart = request.at_index != 0 && restarts < RESTARTS_MAX;
        let mut page = match client.scan(request.clone()).await {
            Err(ClientError::Refused(status)) if status.code() == Code::Aborted && may_restart => {
                restarts += 1;
                request.token = Bytes::new();
                continue;
            }
            page => page?,
        };
        let store = Position::of_scan(&page).origin.store_id;
        if *first_store.get_or_insert_with(|| store.clone()) != store {
            return Err(CliError::Conflict("the store was restored during the scan; run the command again".to_owned()));
        }
        page.records.retain(|record| record.key > last_key);
        if let Some(record) = page.records.last() {
            last_key = record.key.clone();
        }
        request.token = std::mem::take(&mut page.next_token);
        if !each(page)? || request.token.is_empty() {
            return Ok(());
        }
    }
}

/// Prints keys.
pub async fn list(client: &Client, list: List, format: Format) -> Result<(), CliError> {
    let List { prefix, limit, values, at } = list;
    let request =
        ScanRequest { prefix: prefix.into(), keys_only: !values, at_index: at.unwrap_or(0), ..ScanRequest::default() };
    let (mut entries, mut index, mut left) = (Vec::<Value>::new(), 0, limit.unwrap_or(usize::MAX));
    let mut position = String::new();
    pages(client, request, |page| {
        (index, position) = (page.at_index, Position::of_scan(&page).to_string());
        let mut records = page.records;
        records.truncate(left);
        left -= records.len();
        let mut lines = String::new();
        for record in records {
            if format == Format::Json {
                let mut entry = json!({ "key": text(&record.key), "mod_index": record.mod_index });
                if values {
                    entry["value"] = text(&record.value).into();
                }
                entries.push(entry);
            } else {
                let value = if values { format!("  {}", text(&record.value)) } else { String::new() };
                lines += &format!("{}{value}\n", text(&record.key));
            }
        }
        print_text(&lines).map(|()| left > 0)
    })
    .await?;
    if format == Format::Text {
        return Ok(());
    }
    // A watch continues what the node serves, which during a rollout is not what was committed.
    let position = at.is_none().then_some(position);
    print(format, &json!({ "at_index": index, "position": position, "records": entries }), None)
}

/// Prints a namespace as a table file, or the records under another prefix.
pub async fn export(client: &Client, Export { prefix, at }: Export) -> Result<(), CliError> {
    if let Some(name) = namespace::name_of(prefix.as_bytes()) {
        find(client, &name).await?;
        return export_table(client, &name, prefix.into(), at).await;
    }
    let mut missing = None;
    if let Ok(name) = prefix.parse::<NodeName>() {
        match find(client, &name).await {
            Ok(_) => return export_table(client, &name, namespace::prefix(&name), at).await,
            Err(error) if error.may_pass() || at.is_some() => return Err(error),
            Err(error) => missing = Some(error),
        }
    }
    let request = ScanRequest { prefix: prefix.into(), at_index: at.unwrap_or(0), ..ScanRequest::default() };
    pages(client, request, |page| {
        if !page.records.is_empty() {
            missing = None;
        }
        print_lines(&page, b"")
    })
    .await?;
    // A misspelt namespace must not look like an empty one.
    missing.map_or(Ok(()), Err)
}

async fn export_table(client: &Client, name: &NodeName, prefix: Bytes, at: Option<u64>) -> Result<(), CliError> {
    // With an index, every node has the same table, whatever it serves during a rollout.
    let at_index = match at {
        Some(index) => index,
        None => {
            let first = ScanRequest { prefix: prefix.clone(), limit: 1, keys_only: true, ..ScanRequest::default() };
            client.scan(first).await?.at_index
        }
    };
    let own = namespace::prefix(name);
    pages(client, ScanRequest { prefix, at_index, ..ScanRequest::default() }, |page| print_lines(&page, &own)).await
}

/// Prints a page as JSON lines, with keys relative to `base`.
fn print_lines(page: &ScanResponse, base: &[u8]) -> Result<bool, CliError> {
    let mut lines = Vec::new();
    for record in &page.records {
        let key = record.key.strip_prefix(base).ok_or_else(|| failed("the node sent a key of another prefix"))?;
        write_line(&mut lines, key, &record.value, record.mod_index, page.at_index).map_err(failed)?;
    }
    cli::print(lines).map(|()| true).map_err(failed)
}
