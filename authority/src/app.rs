//! The parts of the authority that its servers share, and the records that its store must have.

pub mod reload;
pub mod replication;
pub mod restore;
pub(crate) mod write_back;

use std::sync::Arc;

use arc_swap::ArcSwap;
use cinnabar_authority_api::records::{Mode, SchemaRecord, State, System};
use cinnabar_authority_api::{Generation, Schema, SchemaVersion};
use cinnabar_key_storage::directory::KeyDirectory;
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::{Env, ProcessError, Tls};

use crate::audit::Audit;
use crate::config::AuthorityConfig;
use crate::customers::policies::Policies;
use crate::customers::uploads::Uploads;
use crate::fleet::inventory::Inventory;
use crate::fleet::preview::RoundTrips;
use crate::issuer::Issuer;
use crate::peers::Peers;
use crate::records::publisher::{Plan, Publisher};
use crate::rotation::wrapping::Wrapping;

/// The running build of the authority.
#[derive(Debug, Clone, Copy)]
pub struct Build {
    /// Its version.
    pub version: &'static str,
    /// The newest record format that it can read.
    pub record_format: u8,
}

/// The running parts of the authority, for its servers.
pub struct App {
    /// Writes and reads records.
    pub publisher: Arc<Publisher>,
    /// Compiles policies and decides which of them are accepted.
    pub policies: Arc<Policies>,
    /// Accepts uploads.
    pub uploads: Arc<Uploads>,
    /// The public files and the sealed record-signing key.
    pub key_storage: Arc<KeyDirectory>,
    /// Does all work that needs a system secret key.
    pub issuer: Arc<Issuer>,
    /// Wraps customers' keys again.
    pub wrapping: Arc<Wrapping>,
    /// The other authorities.
    pub peers: Arc<Peers>,
    /// The state of the replication to them.
    pub replication: Arc<replication::Replication>,
    /// The audit log.
    pub audit: Arc<Audit>,
    /// The inventory in use.
    pub inventory: Arc<ArcSwap<Inventory>>,
    /// The digest of its files, as [`reload::Files::digest`].
    pub(crate) inventory_digest: parking_lot::Mutex<String>,
    /// Round trips that machines reported.
    pub measured: Arc<ArcSwap<RoundTrips>>,
    /// This process's identity, and its mutual TLS.
    pub tls: Arc<Tls>,
    /// Clock, random numbers and network.
    pub env: Env,
    /// The newest record format that this build can read.
    pub record_format: u8,
    pub(crate) conf: AuthorityConfig,
    /// Held during a reload of the inventory, so that only one runs at a time.
    pub(crate) reloading: tokio::sync::Mutex<()>,
}

impl App {
    /// Does this process have a key that may sign records? One from an old backup may not.
    pub fn can_sign(&self) -> bool {
        self.publisher.signing_key(&self.publisher.record_index().read()).is_some()
    }

    /// The keys that the records need and that this host lacks, with the consequences; empty if it has all.
    pub fn cannot_open(&self) -> String {
        let missing = self.issuer.missing().into_iter();
        let mut all: Vec<String> = missing
            .map(|one| format!("generation {one}: no machine gets its key here, and no rotation starts"))
            .collect();
        if !self.can_sign() {
            all.push("the present record-signing key: nothing can be changed here".to_owned());
        }
        all.join("; ")
    }
}

/// Writes generation 1 and the schema into a store that lacks them. Also writes a changed schema if it is `confirmed`.
pub(crate) async fn put_what_is_missing(app: &App, schema: &Schema, confirmed: bool) -> Result<(), ProcessError> {
    let public = app.key_storage.system_public(Generation::FIRST).map_err(failed)?;
    let (mode, public_key) = (app.key_storage.mode(), bytes::Bytes::from(public.to_bytes()));
    let written = app.publisher.transact(|record_index| {
        let mut plan = Plan::new();
        if record_index.systems().is_empty() {
            let (generation, public_key, state) = (Generation::FIRST, public_key.clone(), State::Active);
            plan.put(System { generation, public_key, state, mode });
        }
        match record_index.schema() {
            None => drop(plan.put(SchemaRecord { version: SchemaVersion::FIRST, schema: schema.clone() })),
            Some((_, old)) if old == schema || !confirmed => {}
            Some((version, _)) => {
                let version = version.next().ok_or_else(|| failed("schema: no version is left"))?;
                plan.put(SchemaRecord { version, schema: schema.clone() });
            }
        }
        Ok::<_, ProcessError>((plan, record_index.mode()))
    });
    let (stored, index) = written.await?;
    if stored.is_some_and(|stored| stored != mode) {
        return Err(config("the store belongs to a system of another mode"));
    }
    if index > 0 {
        tracing::info!(index, demo = mode == Mode::Demo, "system and schema are in the store");
    }
    Ok(())
}
