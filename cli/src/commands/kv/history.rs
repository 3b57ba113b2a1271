//! The past of a namespace: `kv history` and `kv diff`.

use bytes::Bytes;
use cinnabar_kv_api::proto::{DiffRequest, HistoryItem, HistoryOfRequest};
use cinnabar_kv_api::{Client, namespace};
use cinnabar_runtime::NodeName;
use serde_json::{Value, json};

use super::text;
use crate::commands::authority::table_of;
use crate::commands::error::CliError;
use crate::commands::people::plain;
use crate::commands::report::{Format, print, print_text};

/// Characters of a value in a table for people.
const VALUE_CHARS_MAX: usize = 60;

/// `cinnabar kv history`
#[derive(clap::Args)]
pub struct History {
    /// A key, service/NAMESPACE/KEY, or the name of a namespace.
    #[arg(value_name = "KEY|NAMESPACE")]
    subject: String,
    /// Most items to print.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Only items before this log index.
    #[arg(long, value_name = "INDEX")]
    before: Option<u64>,
}

/// `cinnabar kv diff`
#[derive(clap::Args)]
pub struct Diff {
    /// The namespace.
    namespace: NodeName,
    /// Log index of the old content.
    #[arg(long, value_name = "INDEX")]
    from: u64,
    /// Log index of the new content; left out, now.
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
}

/// Prints the versions of a key or the changes of a namespace, the newest first.
pub async fn history(client: &Client, history: History, format: Format) -> Result<(), CliError> {
    let History { subject, limit, before } = history;
    let name = namespace::name_of(subject.as_bytes()).or_else(|| subject.parse().ok()).ok_or_else(|| {
        CliError::Usage(format!("{subject}: only namespaces have a history; write service/NAMESPACE/KEY or NAMESPACE"))
    })?;
    let key = namespace::split(subject.as_bytes()).map_or_else(Bytes::new, |(_, key)| Bytes::copy_from_slice(key));
    let (before_index, is_of_key) = (before.unwrap_or(0), !key.is_empty());
    let mut request = HistoryOfRequest { namespace: name.to_string(), key, limit, before_index, at_least: 0 };
    let mut items = Vec::new();
    let (history_from, more) = loop {
        let page = client.history(request.clone()).await?;
        items.extend(page.items.iter().map(|item| row(item, is_of_key, format)));
        request.limit = request.limit.saturating_sub(u32::try_from(page.items.len()).unwrap_or(u32::MAX));
        request.before_index = page.items.last().map_or(request.before_index, |item| item.index);
        if !page.more || page.items.is_empty() || request.limit == 0 {
            break (page.history_from, page.more);
        }
    };
    if format == Format::Json {
        return print(format, &json!({ "items": items, "history_from": history_from, "more": more }), None);
    }
    let table = if items.is_empty() { "no changes\n".to_owned() } else { table_of(items) };
    let older = if more { format!("; --before {} shows older items", request.before_index) } else { String::new() };
    print_text(&format!("{table}the history begins at index {history_from}{older}\n"))
}

fn row(item: &HistoryItem, is_of_key: bool, format: Format) -> Value {
    let time = |ms: u64| Some(ms).filter(|ms| *ms != 0);
    let mut row =
        json!({ "index": item.index, "time_ms": time(item.unix_ms), "author": item.author, "kind": item.kind });
    if !is_of_key {
        row["keys"] = item.keys.into();
        row["reason"] = item.reason.as_str().into();
        return row;
    }
    let (value, is_put) = (text(&item.value), item.kind == "put");
    if format == Format::Json {
        row["value"] = is_put.then_some(value).into();
        row["value_hex"] = is_put.then(|| hex::encode(&item.value)).into();
    } else {
        let shortened = |(end, _): (usize, char)| format!("{}... ({} bytes)", &value[..end], item.value.len());
        row["value"] = value.char_indices().nth(VALUE_CHARS_MAX).map_or_else(|| value.clone(), shortened).into();
    }
    row["expires_ms"] = time(item.expires_ms).into();
    row
}

/// Prints the keys whose values differ, in their order.
pub async fn diff(client: &Client, Diff { namespace, from, to }: Diff, format: Format) -> Result<(), CliError> {
    let (namespace, to_index) = (namespace.to_string(), to.unwrap_or(0));
    let mut request = DiffRequest { namespace, from_index: from, to_index, token: Bytes::new() };
    let mut differences = Vec::new();
    loop {
        let page = client.diff(request.clone()).await?;
        differences.extend(page.differences);
        (request.to_index, request.token) = (page.to_index, page.next_token);
        if request.token.is_empty() {
            break;
        }
    }
    differences.sort_unstable_by(|one, other| one.key.cmp(&other.key));
    let to = request.to_index;
    if format == Format::Json {
        let rows = differences.iter().map(|one| {
            let (before, after) = (one.before.as_deref().map(text), one.after.as_deref().map(text));
            json!({ "key": text(&one.key), "before": before, "after": after })
        });
        let rows: Vec<Value> = rows.collect();
        return print(format, &json!({ "from_index": from, "to_index": to, "differences": rows }), None);
    }
    let mut lines = format!("--- index {from}\n+++ index {to}\n");
    for one in &differences {
        for (sign, value) in [('-', &one.before), ('+', &one.after)] {
            if let Some(value) = value {
                lines += &format!("{sign} {}  {}\n", plain(&text(&one.key)), plain(&text(value)));
            }
        }
    }
    print_text(&lines)
}
