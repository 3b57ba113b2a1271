//! Backups: a verified file with everything, checked offline, restored as a new history.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv::config::VoterConfig;
use cinnabar_kv::replica::verify::Rejection;
use cinnabar_kv::restore::RestoreError;
use cinnabar_kv::snapshot::{self, Header};
use cinnabar_kv::snapshot_files::{Fetch, client};
use cinnabar_kv_api::proto::GetRequest;
use cinnabar_kv_api::{COPY_ROLES, Client, ClientError, StoreId, history};
use cinnabar_runtime::mtls::FILE_BYTES_MAX;
use cinnabar_runtime::{Env, Tls, file};
use serde_json::{Value, json};
use tonic::Code;

use super::connect::{Connect, block_on};
use super::error::{CliError, failed};
use super::report::{Format, print, print_error};
use super::store::Process;

/// Pause before a node that has no snapshot yet is asked again.
const PAUSE: Duration = Duration::from_millis(250);

fn report(header: &Header, signed_by: Option<String>) -> Value {
    let (cluster, store_id) =
        header.store.as_ref().map_or((Value::Null, Value::Null), |(c, s)| (c.to_string().into(), s.to_string().into()));
    json!({
        "cluster": cluster,
        "store_id": store_id,
        "index": header.index,
        "records": header.records,
        "record_bytes": header.record_bytes,
        "state_hash": header.state_hash.to_string(),
        "chain_head": header.chain_head.to_string(),
        "checkpoint": signed_by.map_or("not checked: give --ca, --cert and --key".into(), Value::from),
    })
}

/// A backup, and the CAs under which its signature counts besides the present one.
pub struct Signed {
    /// The file.
    pub file: PathBuf,
    /// CAs that were replaced since, PEM; empty for none.
    pub old_ca: Vec<u8>,
}

impl Signed {
    /// Reads the CAs that an operator names.
    pub fn new(file: PathBuf, old_ca: Option<&Path>) -> Result<Self, CliError> {
        let read = |path: &Path| file::read_bounded(path, FILE_BYTES_MAX).map_err(|error| CliError::file(path, error));
        Ok(Self { file, old_ca: old_ca.map_or_else(|| Ok(Vec::new()), read)? })
    }

    /// Checks every record against the state hash, and the hash against a voter's signature if `tls` knows the CA.
    pub fn check(&self, tls: Option<Arc<Tls>>) -> Result<Value, CliError> {
        let tls = match tls {
            Some(tls) if !self.old_ca.is_empty() => Some(tls.also_trusting(&self.old_ca).map_err(CliError::tls)?),
            tls => tls,
        };
        check(&self.file, tls)
    }
}

fn check(file: &Path, tls: Option<Arc<Tls>>) -> Result<Value, CliError> {
    let header = snapshot::verify(file, |_, _| Ok(())).map_err(failed)?;
    let Some(tls) = tls else { return Ok(report(&header, None)) };
    cinnabar_kv::restore::check_signature(&header, tls, Env::system().clock).map_err(|error| match error {
        RestoreError::Unverified(Rejection::Signature(_)) => {
            failed(format!("{error}; if the cluster's CA was replaced since, name the old one with --old-ca"))
        }
        error => failed(error),
    })?;
    Ok(report(&header, Some("signed by a voter of the cluster".to_owned())))
}

/// `cinnabar kv backup`.
pub fn backup(connect: &Connect, out: &Path, format: Format) -> Result<(), CliError> {
    if out.exists() {
        return Err(CliError::file(out, "exists already"));
    }
    let tls = connect.tls()?;
    let directory = file::directory(out);
    std::fs::metadata(directory).map_err(|error| CliError::file(directory, error))?;
    let scratch = tempfile::Builder::new().prefix(".cinnabar-").tempdir_in(directory).map_err(failed)?;
    let fetched: PathBuf = block_on(async {
        if connect.servers().is_empty() {
            return Err(CliError::Usage("--server is missing".to_owned()));
        }
        download(connect, scratch.path()).await
    })?;
    let checked = check(&fetched, Some(tls))?;
    std::fs::rename(&fetched, out).map_err(|error| CliError::file(out, error))?;
    print(format, &checked, None)
}

/// Fetches a snapshot with every entry that is committed now. A node may have kept an older one.
async fn download(connect: &Connect, directory: &Path) -> Result<PathBuf, CliError> {
    let mut channel = connect.channel(COPY_ROLES).await?;
    let at_least = newest_index(&connect.client()?).await?;
    let mut fetch = Fetch::not_before(directory, at_least).map_err(failed)?;
    let clock = Env::system().clock;
    let end = clock.now() + connect.timeout();
    loop {
        match fetch.run(&mut client(channel), None).await {
            // The node may be a moment behind, or may just have made a snapshot.
            Err(status) if status.code() == Code::Unavailable && clock.now() < end => tokio::time::sleep(PAUSE).await,
            fetched => return fetched.map_err(|status| CliError::status(&status)),
        }
        channel = connect.channel(COPY_ROLES).await?;
    }
}

/// The index of the newest committed entry. Without a quorum, or at a replica, that of the node's own newest entry.
async fn newest_index(store: &Client) -> Result<u64, CliError> {
    let applied = store.status().await?.applied_index;
    match store.get(GetRequest { linearizable: true, ..Client::get_request(history::KEY) }).await {
        Ok(newest) => Ok(newest.stamp.map_or(applied, |stamp| stamp.applied_index)),
        Err(ClientError::Certificate(_)) => Ok(uncertain(applied, &"the node is not a voter")),
        Err(error @ (ClientError::Refused(_) | ClientError::Unreachable { .. })) => Ok(uncertain(applied, &error)),
        Err(error) => Err(error.into()),
    }
}

fn uncertain(applied: u64, reason: &dyn std::fmt::Display) -> u64 {
    print_error(&format!("warning: the backup may lack writes after entry {applied}: {reason}\n"));
    applied
}

/// `cinnabar kv verify`.
pub fn verify(connect: &Connect, backup: &Signed, format: Format) -> Result<(), CliError> {
    let tls = if connect.has_identity() { Some(connect.tls()?) } else { None };
    print(format, &backup.check(tls)?, None)
}

/// `cinnabar kv restore`.
pub fn restore(file: &Path, process: &Process, format: Format) -> Result<(), CliError> {
    let conf: VoterConfig = process.load()?;
    let node = conf.node();
    let env = Env::system();
    let tls = Tls::load(&node.tls, &node.cluster, env.clock.clone()).map_err(failed)?;
    check(file, Some(tls.clone()))?;
    let mut store_id = StoreId::default();
    env.rng.fill(&mut store_id.0).map_err(failed)?;
    let (assignment, header) =
        cinnabar_kv::restore::restore(file, &node.data_dir, tls.identity(), node.advertise.clone(), store_id)
            .map_err(failed)?;
    let mut restored = report(&header, Some("signed by a voter of the cluster".to_owned()));
    restored["node_id"] = assignment.node_id.into();
    print(format, &restored, None)
}
