//! `cinnabar namespace`: creates, changes, shows and removes namespaces.

use std::io::IsTerminal;

use cinnabar_kv_api::Client;
use cinnabar_kv_api::proto::{self, ListNamespacesRequest, Names, NamespaceSettings, SetNamespaceRequest};
use cinnabar_runtime::NodeName;
use cinnabar_runtime::config::{Bytes, DurationMs};
use clap::Subcommand;
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use super::authority::show;
use super::connect::{Connect, block_on};
use super::error::{CliError, failed};
use super::files::Source;
use super::people;
use super::report::{Format, print, print_error};

/// `cinnabar namespace ...`
#[derive(Subcommand)]
pub enum Command {
    /// Create a namespace: the keys under service/NAME/.
    Create(Box<Settings>),
    /// Change the given settings. A given list replaces the present one.
    Set(Box<Settings>),
    /// List the namespaces that you may read, with their usage.
    List,
    /// Show the settings and the usage of a namespace.
    Show {
        /// The namespace.
        name: NodeName,
    },
    /// Remove a namespace with its records and its history.
    Rm {
        /// The namespace.
        name: NodeName,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
}

/// A namespace, and the settings to give it.
#[derive(clap::Args)]
pub struct Settings {
    /// The namespace.
    name: NodeName,
    /// Most bytes of keys and values, such as 4GiB.
    #[arg(long, value_name = "SIZE")]
    quota_bytes: Option<Bytes>,
    /// Most records.
    #[arg(long, value_name = "N")]
    quota_records: Option<u64>,
    /// Most records written in a second.
    #[arg(long, value_name = "N")]
    records_per_second: Option<u64>,
    /// Most bytes written in a second, such as 16MiB.
    #[arg(long, value_name = "SIZE")]
    bytes_per_second: Option<Bytes>,
    /// A service that writes and reads; may be repeated. A new namespace has the service with its name.
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    writer: Vec<String>,
    /// A local user that reads, by name or number, or '*' for everybody; may be repeated.
    #[arg(long, value_name = "USER", value_delimiter = ',')]
    read_user: Vec<String>,
    /// A local group that reads, by name or number; may be repeated.
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    read_group: Vec<String>,
    /// Longest value, up to 1MiB.
    #[arg(long, value_name = "SIZE")]
    max_value_bytes: Option<Bytes>,
    /// JSON Schema that every new value must match.
    #[arg(long, value_name = "FILE")]
    schema: Option<Source>,
    /// Greatest share of the records that one publish may change or delete.
    #[arg(long, value_name = "PERCENT")]
    max_change_percent: Option<u32>,
    /// Time for which old versions are kept, such as 7d.
    #[arg(long, value_name = "DURATION")]
    history: Option<DurationMs>,
    /// Most bytes of old versions, such as 2GiB.
    #[arg(long, value_name = "SIZE")]
    history_bytes: Option<Bytes>,
    /// Empty a list, or remove the schema; may be repeated.
    #[arg(long, value_name = "SETTING", value_delimiter = ',')]
    clear: Vec<Clearable>,
}

/// Settings that can be empty.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Clearable {
    Writers,
    ReadUsers,
    ReadGroups,
    Schema,
}

impl Settings {
    fn request(self) -> Result<SetNamespaceRequest, CliError> {
        let is_set = |setting: Clearable, is_given: bool, flag: &str| match self.clear.contains(&setting) {
            true if is_given => Err(CliError::Usage(format!("--clear and --{flag} name the same setting: use one"))),
            is_cleared => Ok(is_cleared || is_given),
        };
        let list = |setting: Clearable, names: &[String], flag: &str| {
            is_set(setting, !names.is_empty(), flag).map(|is_set| is_set.then(|| Names { names: names.to_vec() }))
        };
        let has_schema = is_set(Clearable::Schema, self.schema.is_some(), "schema")?;
        let schema = self.schema.as_ref().map(Source::read_text).transpose()?.unwrap_or_default();
        let settings = NamespaceSettings {
            quota_bytes: self.quota_bytes.map(|size| size.0),
            quota_records: self.quota_records,
            records_per_second: self.records_per_second,
            bytes_per_second: self.bytes_per_second.map(|size| size.0),
            writers: list(Clearable::Writers, &self.writer, "writer")?,
            read_users: list(Clearable::ReadUsers, &self.read_user, "read-user")?,
            read_groups: list(Clearable::ReadGroups, &self.read_group, "read-group")?,
            max_value_bytes: self.max_value_bytes.map(|size| size.0),
            schema: has_schema.then_some(schema),
            max_change_percent: self.max_change_percent,
            history_ms: self.history.map(|duration| duration.0),
            history_bytes: self.history_bytes.map(|size| size.0),
        };
        Ok(SetNamespaceRequest { name: self.name.to_string(), settings: Some(settings) })
    }
}

/// Runs it.
pub fn run(command: Command, connect: &Connect, format: Format) -> Result<(), CliError> {
    block_on(async {
        let client = connect.client()?;
        let namespace = match command {
            Command::Create(settings) => client.create_namespace(settings.request()?).await?,
            Command::Set(settings) => {
                let request = settings.request()?;
                if request.settings == Some(NamespaceSettings::default()) {
                    return Err(CliError::Usage("specify a setting to change; --help lists them".to_owned()));
                }
                client.set_namespace(request).await?
            }
            Command::Show { name } => find(&client, &name).await?,
            Command::List => return list(&client, format).await,
            Command::Rm { name, yes } => return remove(&client, &name, yes, format).await,
        };
        print(format, &report(&namespace, format), None)
    })
}

/// A namespace that the caller may read.
pub async fn find(client: &Client, name: &NodeName) -> Result<proto::Namespace, CliError> {
    let found = client.namespaces(ListNamespacesRequest { name: name.to_string(), at_least: 0 }).await?;
    found.namespaces.into_iter().next().ok_or_else(|| failed(format!("the node's answer lacks namespace {name}")))
}

async fn list(client: &Client, format: Format) -> Result<(), CliError> {
    let found = client.namespaces(ListNamespacesRequest::default()).await?;
    let rows: Vec<Value> = found.namespaces.iter().map(|namespace| report(namespace, format)).collect();
    let columns: &[&str] = &["name", "records", "quota_records", "bytes", "quota_bytes", "writers", "changed_index"];
    show(format, &json!({ "namespaces": rows }), Some(("namespaces", columns)))
}

async fn remove(client: &Client, name: &NodeName, is_confirmed: bool, format: Format) -> Result<(), CliError> {
    let namespace = find(client, name).await?;
    if !is_confirmed {
        let (records, bytes) = (people::count(namespace.records, "record"), BinaryBytes(namespace.bytes));
        let loss =
            format!("namespace {name} has {records} ({bytes}); they and their history are lost, without a rollback");
        if !std::io::stdin().is_terminal() || format == Format::Json {
            return Err(CliError::Usage(format!("{loss}. Add --yes to remove it")));
        }
        print_error(&format!("{loss}.\nType its name to remove it: "));
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer).map_err(failed)?;
        if answer.trim() != name.as_str() {
            return Err(failed("that is not its name; nothing was removed"));
        }
    }
    let index = client.remove_namespace(name).await?.index;
    print(format, &json!({ "removed": name.as_str(), "records": namespace.records, "index": index }), None)
}

/// Sizes are numbers for programs, and have units for people.
fn report(namespace: &proto::Namespace, format: Format) -> Value {
    let size = |bytes: u64| match format {
        Format::Json => Value::from(bytes),
        Format::Text => BinaryBytes(bytes).to_string().into(),
    };
    let names = |list: &Option<Names>| list.clone().unwrap_or_default().names;
    let settings = namespace.settings.clone().unwrap_or_default();
    let publication = namespace.publication.as_ref().map(|it| match it.reason.as_str() {
        "" => json!({ "id": it.id, "state": it.state }),
        reason => json!({ "id": it.id, "state": it.state, "reason": reason }),
    });
    // On one line, whatever the layout of its file.
    let schema = serde_json::from_str::<Value>(settings.schema()).ok().map(|schema| schema.to_string());
    json!({
        "name": namespace.name,
        "records": namespace.records,
        "quota_records": settings.quota_records(),
        "bytes": size(namespace.bytes),
        "quota_bytes": size(settings.quota_bytes()),
        "records_per_second": settings.records_per_second(),
        "bytes_per_second": size(settings.bytes_per_second()),
        "writers": names(&settings.writers),
        "read_users": names(&settings.read_users),
        "read_groups": names(&settings.read_groups),
        "max_value_bytes": size(settings.max_value_bytes()),
        "max_change_percent": settings.max_change_percent(),
        "schema": schema,
        "history_ms": settings.history_ms(),
        "history_bytes": size(settings.history_bytes()),
        "history_bytes_used": size(namespace.history_bytes),
        "history_from": namespace.history_from,
        "changed_index": namespace.changed_index,
        "publication": publication,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_aborted_publish_is_shown_with_its_reason() {
        let aborted = proto::Publication { reason: "the client disconnected".to_owned(), ..Default::default() };
        let namespace = proto::Namespace { publication: Some(aborted), ..Default::default() };
        assert_eq!(report(&namespace, Format::Json)["publication"]["reason"], "the client disconnected");
    }
}
