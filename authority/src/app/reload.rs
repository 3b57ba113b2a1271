//! Reload of inventory and schema from their files.
//!
//! Flow: the files are read and compared with the attributes in machines' keys. If these agree, the files are applied
//! at once. Otherwise the changes are listed, with the policies and certificates that lose or gain holders, and the
//! files are applied only when an operator confirms exactly them. The applied files are kept in [`TAKEN_FILE`], and a
//! start begins with those: files that changed while no process ran are applied in the same way ([`catch_up`]).
//! Invariant: both files are applied or neither. The earlier attributes of a key count as lost from then on, until the
//! rotation that the answer names.

use std::io;
use std::path::Path;
use std::sync::Arc;

use cinnabar_authority_api::Schema;
use cinnabar_authority_api::http::{Changes, Reloaded};
use cinnabar_runtime::process::config;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{ClusterId, ProcessError, file};
use serde::{Deserialize, Serialize};

use crate::app::{App, put_what_is_missing};
use crate::audit::actions::record_action;
use crate::config::AuthorityConfig;
use crate::digest::sha256;
use crate::fleet::inventory::{INVENTORY_BYTES_MAX, Inventory};
use crate::machines::changes::{changes, compare, lost};
use crate::problem::{Code, Problem, internal};
use crate::words::count;

/// Largest schema file, in bytes.
const SCHEMA_BYTES_MAX: usize = 1024 * 1024;
/// Length of the digest that confirms files, in bytes.
const CONFIRM_BYTES: usize = 8;
/// Maximum number of changed machines that the audit log names; it also has the count of all.
const MACHINES_LOGGED_MAX: usize = 1_000;

/// Name of the file in the data directory with the schema and the inventory that were applied last.
pub const TAKEN_FILE: &str = "taken.json";
const TAKEN_FORMAT: u8 = 1;
/// Its maximum length: in JSON, one byte of the texts becomes six at most.
const TAKEN_BYTES_MAX: usize = 6 * (SCHEMA_BYTES_MAX + INVENTORY_BYTES_MAX) + 1024;

/// The texts of both files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Texts {
    format: u8,
    /// `None` for the default schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    schema: Option<String>,
    inventory: String,
}

/// Schema and inventory, as read from their files.
pub struct Files {
    /// The labels.
    pub schema: Schema,
    /// Data centers and machines.
    pub inventory: Inventory,
    /// Digest of exactly these files, hexadecimal.
    pub digest: String,
    texts: Texts,
}

impl Files {
    /// Reads the files that the configuration names.
    ///
    /// # Errors
    /// [`config`] with the file and the fault.
    pub fn read(conf: &AuthorityConfig) -> Result<Self, ProcessError> {
        let wrong = |path: &Path, problem: &dyn std::fmt::Display| config(format!("{}: {problem}", path.display()));
        let text = |path: &Path, most| {
            let bytes = file::read_bounded(path, most).map_err(|error| wrong(path, &error))?;
            String::from_utf8(bytes).map_err(|_| wrong(path, &"not UTF-8"))
        };
        let schema = conf.schema.as_ref().map(|path| text(path, SCHEMA_BYTES_MAX)).transpose()?;
        let texts = Texts { format: TAKEN_FORMAT, schema, inventory: text(&conf.inventory, INVENTORY_BYTES_MAX)? };
        let schema_path = conf.schema.as_deref().unwrap_or(&conf.inventory);
        Self::parse(texts, &conf.cluster, |is_schema, error| {
            wrong(if is_schema { schema_path } else { &conf.inventory }, error)
        })
    }

    /// The files for a start: those that were applied last, or, before any were applied, those that the configuration
    /// names. The latter must be valid in any case.
    ///
    /// # Errors
    /// Like [`Files::read`]; also for a kept file that cannot be read.
    pub fn at_start(conf: &AuthorityConfig) -> Result<Self, ProcessError> {
        let files = Self::read(conf)?;
        let path = conf.data_dir.join(TAKEN_FILE);
        let wrong = |problem: &dyn std::fmt::Display| {
            let advice = "remove it to accept the current inventory and schema";
            config(format!("{}: {problem}; {advice}", path.display()))
        };
        match Texts::kept(&conf.data_dir).map_err(|error| wrong(&error))? {
            Some(texts) if texts != files.texts => Self::parse(texts, &conf.cluster, |_, error| wrong(error)),
            _ => Ok(files),
        }
    }

    /// `wrong` makes the error; its first argument is true if the fault is in the schema, false if it is in the
    /// inventory.
    fn parse(
        texts: Texts,
        cluster: &ClusterId,
        wrong: impl Fn(bool, &dyn std::fmt::Display) -> ProcessError,
    ) -> Result<Self, ProcessError> {
        let schema = texts.schema.as_deref().map_or_else(|| Ok(Schema::default()), Schema::from_toml);
        let schema = schema.map_err(|error| wrong(true, &error))?;
        let inventory = Inventory::from_toml(&texts.inventory, &schema, cluster);
        let inventory = inventory.map_err(|error| wrong(false, &error))?;
        let schema_text = texts.schema.as_deref().unwrap_or_default();
        let both = [sha256(schema_text.as_bytes()), sha256(texts.inventory.as_bytes())].concat();
        Ok(Self { schema, inventory, digest: hex::encode(&sha256(&both)[..CONFIRM_BYTES]), texts })
    }
}

impl Texts {
    /// The texts that were applied last; `None` if there are none yet.
    fn kept(directory: &Path) -> io::Result<Option<Self>> {
        let bytes = match file::read_bounded(&directory.join(TAKEN_FILE), TAKEN_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let kept: Self = serde_json::from_slice(&bytes)?;
        if kept.format == TAKEN_FORMAT { Ok(Some(kept)) } else { Err(io::Error::other("another format")) }
    }

    fn keep(&self, directory: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec(self)?;
        file::write_synced(&directory.join(TAKEN_FILE), &bytes, file::PRIVATE, true)
    }
}

/// Reads the files again and applies them, if no confirmation is needed or `confirm` is the right one. A dry run only
/// compares.
///
/// # Errors
/// `invalid-field` for invalid files; `unavailable`.
pub async fn reload(app: &Arc<App>, actor: &str, confirm: Option<&str>, dry_run: bool) -> Result<Reloaded, Problem> {
    let _one_at_a_time = app.reloading.lock().await;
    let reader = app.clone();
    let read = blocking(move || propose(&reader)).await;
    let (files, mut reloaded) = read.map_err(|error| internal("reading the inventory was aborted", &error))??;
    let is_confirmed = reloaded.confirm.is_none() || reloaded.confirm.as_deref() == confirm;
    if dry_run || !is_confirmed {
        return Ok(reloaded);
    }
    if reloaded.confirm.is_some() {
        let (machines, rotation) = (&reloaded.changes.machines, reloaded.rotation.as_deref().unwrap_or_default());
        let names = machines.iter().take(MACHINES_LOGGED_MAX).map(|machine| machine.id.as_str());
        let names = names.collect::<Vec<_>>().join(" ");
        let details = [("machines", names.as_str()), ("files", files.digest.as_str()), ("rotation", rotation)];
        let subject = count(machines.len(), "machine", "machines");
        record_action(&app.audit, actor, "change attributes", &subject, &details).await?;
    }
    // The schema first: the inventory may use labels that only the new schema has.
    let put = put_what_is_missing(app, &files.schema, true).await;
    put.map_err(|error| Problem::new(Code::Unavailable, format!("{}.", error.message)))?;
    app.inventory.store(Arc::new(files.inventory));
    *app.inventory_digest.lock() = files.digest;
    reloaded.taken = true;
    let (texts, keeper) = (files.texts, app.clone());
    let kept = blocking(move || texts.keep(&keeper.conf.data_dir)).await;
    if let Err(error) = kept.map_err(io::Error::other).and_then(|kept| kept) {
        tracing::error!(%error, "the inventory is in use, but not after a restart: confirm it again then");
    }
    Ok(reloaded)
}

/// Applies changes that were made to the files while no process ran, like a reload.
pub async fn catch_up(app: &Arc<App>) {
    let reader = app.clone();
    let is_same = blocking(move || {
        let kept = Texts::kept(&reader.conf.data_dir).ok()??;
        Some(Files::read(&reader.conf).ok()?.texts == kept)
    });
    if is_same.await.ok().flatten() != Some(true) {
        reload_and_log(app).await;
    }
}

/// Reads the files and lists the changes that they cause.
fn propose(app: &App) -> Result<(Files, Reloaded), Problem> {
    let files = Files::read(&app.conf);
    let files = files.map_err(|error| Problem::new(Code::InvalidField, format!("{}.", error.message)))?;
    let current = app.inventory.load_full();
    let record_index = app.publisher.record_index().read();
    let (changes, rotation) = match record_index.schema() {
        None => (Changes::default(), None),
        Some((_, schema)) => {
            let new = compare(&record_index, &files.schema, &files.inventory);
            let changes = changes(&record_index, &compare(&record_index, schema, &current), &new);
            let is_rotated = changes.machines.iter().any(|machine| machine.listed);
            let rotation = is_rotated.then(|| lost(&record_index, &new).rotation());
            (changes, rotation)
        }
    };
    let confirm = (!changes.machines.is_empty()).then(|| files.digest.clone());
    Ok((files, Reloaded { taken: false, confirm, changes, rotation }))
}

/// Reloads the files after a signal or a restore, and logs the result.
pub async fn reload_and_log(app: &Arc<App>) {
    match reload(app, "authority", None, false).await {
        Ok(Reloaded { taken: true, .. }) => tracing::info!("inventory and schema were reloaded"),
        Ok(Reloaded { changes, .. }) => {
            let machines = changes.machines.len();
            let first = changes.machines.first().map(ToString::to_string);
            tracing::error!(
                machines,
                first,
                "inventory and schema not reloaded: they differ from machines' keys; `cinnabar inventory reload` \
                 lists the changes and applies them"
            );
        }
        Err(problem) => tracing::error!(error = problem.detail(), "inventory and schema not reloaded"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn conf(directory: &Path) -> AuthorityConfig {
        let directory = directory.display();
        toml::from_str(&format!(
            "cluster = \"acme\"\ndata_dir = \"{directory}\"\nvoters = []\nlisten = \"127.0.0.1:1\"\n\
             inventory = \"{directory}/inventory.toml\"\n[tls]\nca = \"a\"\ncert = \"b\"\nkey = \"c\"\n\
             [issuer]\nsocket = \"d\"\n"
        ))
        .unwrap()
    }

    #[test]
    fn a_start_begins_with_the_inventory_that_was_taken_and_not_with_another_one() {
        let directory = tempfile::tempdir().unwrap();
        let conf = conf(directory.path());
        let write = |country: &str| {
            let text = format!("[[data_center]]\nid = \"fra\"\ncountry = \"{country}\"\n");
            fs::write(&conf.inventory, text).unwrap();
        };
        let country = || {
            Files::at_start(&conf).map(|files| files.inventory.data_centers.values().next().unwrap().country.clone())
        };
        write("DE");
        assert_eq!(country().unwrap(), "DE", "before the first time there is nothing else");
        Files::read(&conf).unwrap().texts.keep(&conf.data_dir).unwrap();
        write("FR");
        assert_eq!(country().unwrap(), "DE");
        write("XX");
        assert!(country().is_err(), "a wrong file ends a start, as before");
        write("FR");
        fs::write(conf.data_dir.join(TAKEN_FILE), "{}").unwrap();
        assert!(country().unwrap_err().message.contains("remove it"));
    }
}
