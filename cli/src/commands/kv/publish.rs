//! Commands that replace many records: `kv publish`, `kv rollback` and `kv del --prefix`.
//!
//! Invariant: `end` is sent only after the last record of a file that was checked and has not changed. A command that
//! is killed before that changes nothing.

use std::sync::mpsc;

use bytes::Bytes;
use cinnabar_kv::rollout::plan;
use cinnabar_kv_api::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX, OPERATOR_PREFIX, VALUE_BYTES_MAX};
use cinnabar_kv_api::proto::{GetRequest, Publication, PublishRequest, RollbackRequest, ScanRequest};
use cinnabar_kv_api::{Client, ClientError, Key, Op, WriteOutcome, namespace};
use cinnabar_runtime::NodeName;
use serde_json::json;
use tonic::codegen::tokio_stream;

use super::input::Input;
use super::scan::pages;
use crate::commands::error::{CliError, failed};
use crate::commands::files::Source;
use crate::commands::report::{Format, print, print_text};
use crate::commands::{people, rollout};

/// `cinnabar kv publish`
#[derive(clap::Args)]
pub struct Publish {
    #[command(flatten)]
    input: Input,
    /// Only count the difference and check the guards.
    #[arg(long)]
    dry_run: bool,
    /// Ignore max_change_percent; for operators.
    #[arg(long)]
    force: bool,
    /// Accept a table without records, which deletes all records.
    #[arg(long)]
    allow_empty: bool,
    /// Roll the table out in the stages of this plan (TOML), and follow it to its end.
    #[arg(long, value_name = "PLAN")]
    rollout: Option<Source>,
    /// Return as soon as the first stage has begun.
    #[arg(long, requires = "rollout")]
    detach: bool,
}

/// `cinnabar kv rollback`
#[derive(clap::Args)]
pub struct Rollback {
    /// The namespace.
    namespace: NodeName,
    /// Restore the content after this log index; `kv history NAMESPACE` lists the changes.
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    to: u64,
    /// Only count the difference.
    #[arg(long)]
    dry_run: bool,
}

/// Replaces the content of a namespace by a file.
pub async fn publish(client: &Client, publish: Publish, format: Format) -> Result<(), CliError> {
    let Publish { input, dry_run, force, allow_empty, rollout: plan_file, detach } = publish;
    let plan = plan_file.as_ref().map(|file| read_plan(file, &input)).transpose()?.unwrap_or_default();
    let (name, mut table) = (&input.namespace, input.check(VALUE_BYTES_MAX as u64, true)?);
    if table.records == 0 && !allow_empty {
        let problem = format!("the table has no records; add --allow-empty to delete all records of {name}");
        return Err(input.file.fail(problem));
    }
    let (bar, (problems, problem)) = (table.progress(format), mpsc::channel());
    let (shown, mut has_ended) = (bar.clone(), false);
    let mut first = PublishRequest { namespace: name.to_string(), plan, dry_run, force, ..PublishRequest::default() };
    let messages = std::iter::from_fn(move || {
        if has_ended {
            return None;
        }
        let records = match table.batch(BATCH_OPS_MAX as u64, BATCH_BYTES_MAX as u64) {
            Ok(batch) => batch.records,
            Err(error) => {
                let _ = problems.send(error);
                has_ended = true;
                return None;
            }
        };
        has_ended = records.is_empty();
        shown.inc(records.len() as u64);
        shown.set_message(if has_ended { "(waiting for the commit)" } else { "" });
        Some(PublishRequest { records, end: has_ended, ..std::mem::take(&mut first) })
    });
    let published = client.publish(|| tokio_stream::iter(messages)).await;
    bar.finish_and_clear();
    if let Ok(error) = problem.try_recv() {
        return Err(error);
    }
    let publication = published.map_err(|error| uncertain(name, error.into()))?;
    report(name, &publication, format)?;
    if detach || !matches!(publication.state.as_str(), "rolling-out" | "paused") {
        return Ok(());
    }
    if format == Format::Text {
        print_text(&format!("\nCtrl-C does not stop the rollout; `cinnabar rollout abort {name}` does.\n"))?;
    }
    rollout::follow(client, name.as_str(), publication.id, format).await
}

/// An empty file is an error here: the voter would take it for no plan, and switch all nodes at once.
fn read_plan(file: &Source, input: &Input) -> Result<String, CliError> {
    if file.is_stdin() && input.file.is_stdin() {
        return Err(CliError::Usage("the table and the plan cannot both come from standard input".to_owned()));
    }
    let text = file.read_text()?;
    plan::parse(&text).map_err(|problem| file.fail(problem))?;
    Ok(text)
}

/// Publishes an earlier content of a namespace.
pub async fn rollback(client: &Client, rollback: Rollback, format: Format) -> Result<(), CliError> {
    let Rollback { namespace: name, to, dry_run } = rollback;
    let restored = client.rollback(RollbackRequest { namespace: name.to_string(), to_index: to, dry_run }).await;
    report(&name, &restored.map_err(|error| uncertain(&name, error.into()))?, format)
}

/// Deletes the records under a prefix: at once in a namespace, in batches under `operator/`.
pub async fn delete(
    client: &Client,
    prefix: Bytes,
    dry_run: bool,
    force: bool,
    format: Format,
) -> Result<(), CliError> {
    if let Some(name) = namespace::name_of(&prefix) {
        let prefix = prefix.slice(namespace::prefix(&name).len()..);
        let namespace = name.to_string();
        let request = PublishRequest { namespace, prefix, dry_run, force, end: true, ..PublishRequest::default() };
        let published = client.publish(|| tokio_stream::once(request)).await;
        return report(&name, &published.map_err(|error| uncertain(&name, error.into()))?, format);
    }
    if !prefix.starts_with(OPERATOR_PREFIX) {
        return Err(CliError::Usage("--prefix: the prefix must begin with service/NAMESPACE/ or operator/".to_owned()));
    }
    // The copy that is scanned must have every earlier write.
    let newest = client.get(GetRequest { linearizable: true, ..Client::get_request(prefix.clone()) }).await?;
    let (at_least, mut ops) = (newest.stamp.unwrap_or_default().applied_index, Vec::new());
    pages(client, ScanRequest { prefix, keys_only: true, at_least, ..ScanRequest::default() }, |page| {
        for record in page.records {
            ops.push(Op::Delete { key: Key::new(record.key).map_err(failed)? });
        }
        Ok(true)
    })
    .await?;
    if dry_run {
        return print(format, &json!({ "state": "dry-run", "deleted": ops.len() }), None);
    }
    let (mut index, mut deleted) = (at_least, 0);
    for batch in ops.chunks(BATCH_OPS_MAX) {
        let partly = |error: ClientError| {
            CliError::from(error).noted(&format!("{deleted} of {} records are deleted", ops.len()))
        };
        let (WriteOutcome::Written { index: written } | WriteOutcome::Unmet { index: written, .. }) =
            client.write(Vec::new(), batch.to_vec()).await.map_err(partly)?;
        (index, deleted) = (written, deleted + batch.len());
    }
    print(format, &json!({ "state": "committed", "deleted": deleted, "index": index }), None)
}

/// Without an answer, the outcome is not known.
fn uncertain(name: &NodeName, error: CliError) -> CliError {
    match error.may_pass() {
        true => error.noted(&format!("`cinnabar kv history {name}` shows whether the change was made")),
        false => error,
    }
}

fn report(name: &NodeName, publication: &Publication, format: Format) -> Result<(), CliError> {
    let Publication { id, state, added, changed, deleted, index, reason, .. } = publication;
    if state == "aborted" {
        return Err(failed(format!("publish {id} of {name} was undone: {}", people::plain(reason))));
    }
    let mut report = json!({
        "namespace": name.as_str(), "state": state, "added": added, "changed": changed, "deleted": deleted,
        "index": index,
    });
    // The entry that begins a publish changes no record.
    match format {
        _ if *id == 0 => {}
        Format::Json => report["undo_index"] = (*id).into(),
        // A rollback is refused until the rollout has ended.
        Format::Text if state != "committed" => {}
        Format::Text => report["undo"] = format!("cinnabar kv rollback {name} --to {id}").into(),
    }
    print(format, &report, None)
}
