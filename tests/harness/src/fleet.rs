//! Machines without an edge node, so that a few processes represent a large network. Each machine fetches its attribute
//! keys and reports over its own connection, as edge nodes do.
//!
//! An edge node reads the generations in its copy of the store; these machines get them from the authority's status.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cinnabar_abe::{AttributeKey, SecretBytes};
use cinnabar_authority_api::client::{ClientError, MachineClient};
use cinnabar_authority_api::proto::ReportRequest;
use cinnabar_authority_api::records::FORMAT;
use cinnabar_edge::limits::KEYS_SPREAD_PER_MACHINE;
use cinnabar_runtime::pki::{CertificateAuthority, Validity};
use cinnabar_runtime::{Env, Identity, Role, Tls, TlsFiles};
use serde_json::Value as Json;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::authority::Fixture;
use crate::https::{Https, trusting};

/// Minimum time between two reports of a machine: the authority refuses earlier ones.
const REPORT_PAUSE: Duration = Duration::from_millis(5_100);
/// Maximum time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two requests for the generations.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Validity of their certificates, in days.
const CERTIFICATE_DAYS: u32 = 1;

/// Generations of the system keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Generations {
    /// The one in use.
    active: u32,
    /// The newest one, in use or not.
    newest: u32,
}

impl Generations {
    fn of(status: &Json) -> Option<Self> {
        let number = |value: &Json| value.as_u64().and_then(|number| u32::try_from(number).ok());
        let active = number(&status["generation"])?;
        Some(Self { active, newest: active.max(number(&status["rotation"]["generation"]).unwrap_or(0)) })
    }
}

/// Encoded keys of a machine by generation.
type Keys = BTreeMap<u32, Arc<SecretBytes>>;

/// Machines without an edge node. When the fleet is dropped, they stop reporting.
pub struct Fleet {
    keys: BTreeMap<String, Arc<Mutex<Keys>>>,
    runtime: Option<Runtime>,
}

impl Fleet {
    /// Starts these machines; the store must already contain them (`tools/fixtures/src/bulk.rs`).
    pub fn start(fixture: &Fixture, names: Vec<String>) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let inside = runtime.enter();
        let (sent, received) = watch::channel(Generations::default());
        let token = fixture.operate(&["token", "create", "--operator", "--name", "fleet"]).unwrap();
        let token = token["token"].as_str().unwrap().to_owned();
        let authority = Https::new(fixture.customers, trusting(&fixture.directory.join("web.pem")).unwrap());
        runtime.spawn(async move {
            loop {
                // The authority may be down for a while.
                let answer = authority.get("/v1/rotation", &token).await.ok();
                let found = answer.and_then(|answer| Generations::of(&serde_json::from_slice(&answer).ok()?));
                if let Some(found) = found {
                    sent.send_if_modified(|known| std::mem::replace(known, found) != found);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let ca = fixture.cluster.place("ca");
        let ca = CertificateAuthority::load(&ca.join("ca.pem"), &ca.join("ca.key")).unwrap();
        let keys = names.into_iter().zip(0_u32..).map(|(name, n)| {
            let (client, held) = (connect(fixture, &ca, &name), Arc::<Mutex<Keys>>::default());
            runtime.spawn(live(client, held.clone(), received.clone(), KEYS_SPREAD_PER_MACHINE * n));
            (name, held)
        });
        let keys = keys.collect();
        drop(inside);
        Self { keys, runtime: Some(runtime) }
    }

    /// A machine's key of a generation, if the machine has fetched it.
    pub fn key(&self, machine: &str, generation: u32) -> Option<AttributeKey> {
        let keys = self.keys[machine].lock().unwrap_or_else(PoisonError::into_inner);
        keys.get(&generation).map(|key| AttributeKey::from_bytes(key.expose()).unwrap())
    }

    /// Number of machines that have a key of a generation.
    pub fn with_key_of(&self, generation: u32) -> usize {
        let has =
            |keys: &&Arc<Mutex<Keys>>| keys.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&generation);
        self.keys.values().filter(has).count()
    }

    /// Number of machines.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Is the fleet empty?
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        // Its tasks end at any point where they wait.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

fn connect(fixture: &Fixture, ca: &CertificateAuthority, name: &str) -> MachineClient {
    let env = Env::system();
    let identity = Identity { cluster: ca.cluster().clone(), role: Role::Edge, name: name.parse().unwrap() };
    let validity = Validity::days(CERTIFICATE_DAYS, env.clock.unix_ms());
    let directory = fixture.directory.join("fleet");
    fs::create_dir_all(&directory).unwrap();
    let [cert, key] = ["pem", "key"].map(|ending| directory.join(format!("{name}.{ending}")));
    ca.issue(&identity, &[], validity, &*env.rng).unwrap().write(&cert, &key, true).unwrap();
    let tls = Tls::load_client(&TlsFiles { ca: fixture.operator.ca.clone(), cert, key }, env.clock).unwrap();
    MachineClient::new(tls.channel(&fixture.listen.to_string(), &[Role::Authority], None, env.net))
}

/// The loop of a machine: like an edge node, it fetches missing keys after its own pause, and then reports.
async fn live(
    client: MachineClient,
    held: Arc<Mutex<Keys>>,
    mut received: watch::Receiver<Generations>,
    pause: Duration,
) {
    loop {
        let known = *received.borrow_and_update();
        let newest = || held.lock().unwrap_or_else(PoisonError::into_inner).keys().next_back().copied().unwrap_or(0);
        if newest() < known.newest {
            tokio::time::sleep(pause).await;
            // After a rejection or a missing answer, the machine asks again after its report.
            if let Ok(keys) = client.keys().await {
                let keys = keys.into_iter().map(|key| (key.generation.get(), Arc::new(key.key)));
                held.lock().unwrap_or_else(PoisonError::into_inner).extend(keys);
            }
        }
        let generation = newest();
        let report = ReportRequest {
            generation,
            record_format: FORMAT.into(),
            // The machine has no policy keys to open: its keys are the proof.
            proven_generation: if generation == known.active { generation } else { 0 },
            oldest_generation: generation.min(known.active),
            version: "fleet".to_owned(),
            ..ReportRequest::default()
        };
        match client.report(report).await {
            // Revoked, or too early.
            Ok(()) | Err(ClientError::Refused { .. }) => {}
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
        let changed = async {
            if received.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::time::sleep(REPORT_PAUSE).await;
        // A change is reported at once.
        let _ = tokio::time::timeout(REPORT_INTERVAL - REPORT_PAUSE, changed).await;
    }
}
