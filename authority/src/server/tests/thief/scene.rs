//! A system with a thief in it: the authority's real services, machines that fetch real keys, and the store's log.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use cinnabar_abe::AttributeKey;
use cinnabar_authority_api::http::RotationStatus;
use cinnabar_authority_api::records::{Because, History, Machine, MachineState, State};
use cinnabar_authority_api::{Generation, MachineId, Schema, proto};
use cinnabar_thief::{Names, Thief};
use rcgen::{KeyPair, PublicKeyData};
use serde_json::{Value, json};

use crate::app::write_back::WriteBack;
use crate::customers::zones::Zones;
use crate::digest::sha256;
use crate::fleet::inventory::Inventory;
use crate::fleet::reports::Reports;
use crate::issuer::Issuer;
use crate::machines::{Dependencies, MachineCaller, Machines};
use crate::restore::actions::Actions;
use crate::restore::generations::lost_wrappings;
use crate::rotation::Rotations;
use crate::rotation::wrapping::Wrapping;
use crate::server::tests::requests::pass;
use crate::server::tests::world::{CENTERS, Who, World, certificate_for, new_key};
use crate::server::tests::wrapping::{put, restrictions};
use crate::server::{Api, router};

/// More turns than a rotation needs.
pub const TURNS: usize = 8;

/// A machine, honest or not.
pub struct Host {
    /// Its data center, according to the inventory.
    pub center: &'static str,
    /// Every attribute key that it ever got, with its data center at that time.
    pub keys: BTreeMap<Generation, (&'static str, Vec<u8>)>,
}

/// A customer's certificate with its key.
#[derive(Clone)]
pub struct Site {
    /// The thief's name for the key.
    pub name: String,
    body: Value,
}

impl Site {
    pub fn new(host: &str) -> Self {
        Self::with_key(host, &new_key())
    }

    pub fn with_key(host: &str, key: &KeyPair) -> Self {
        let certificate = certificate_for(&[&format!("{host}.shop.example")], key, |_| ());
        let body = json!({ "certificate": certificate, "private_key": key.serialize_pem() });
        Self { name: hex::encode(sha256(&key.subject_public_key_info())), body }
    }
}

/// A backup of the store, and of the issuer's system secret keys.
pub struct Backup {
    records: HashMap<Bytes, (Bytes, u64)>,
    keys: tempfile::TempDir,
    at_ms: u64,
}

pub struct Scene {
    pub world: World,
    pub hosts: BTreeMap<String, Host>,
    inventory: Arc<ArcSwap<Inventory>>,
    machines: Arc<Machines>,
    reports: Arc<Reports>,
    rotations: Rotations,
    wrapping: Wrapping,
}

impl Scene {
    /// One machine in each data center; the system secret keys are unsealed.
    pub async fn new() -> Self {
        let world = World::new().await;
        world.unseal().await;
        let hosts = CENTERS.map(|(center, ..)| (format!("{center}-1"), Host { center, keys: BTreeMap::new() }));
        Self::over(world, hosts.into())
    }

    /// Starts the services for machines and operators.
    fn over(mut world: World, hosts: BTreeMap<String, Host>) -> Self {
        let (uploads, issuer) = (world.api.uploads.clone(), world.issuer.clone());
        let inventory = Arc::new(ArcSwap::from_pointee(inventory(&hosts)));
        let reports = Arc::new(Reports::new(uploads.env.clock.clone(), Arc::default()));
        let machines = Machines::new(Dependencies {
            publisher: uploads.publisher.clone(),
            inventory: inventory.clone(),
            issuer: issuer.clone(),
            ca: world.ca.clone(),
            audit: world.audit.clone(),
            reports: reports.clone(),
            env: uploads.env.clone(),
        });
        let machines = Arc::new(machines.unwrap());
        world.api = Api::new(uploads.clone(), world.api.zones.clone(), Some(machines.clone()));
        world.router = router(world.api.clone());
        let rotations = Rotations::new("one", issuer.clone(), reports.clone(), inventory.clone());
        Self { world, hosts, inventory, machines, reports, rotations, wrapping: Wrapping::new(uploads, issuer) }
    }

    // === Customers ===

    /// Stores a certificate, in place of `id` if there is one; returns its id, or the code of the refusal.
    pub async fn store(&self, site: &Site, id: Option<&str>, policy: &str, risks: &[&str]) -> Result<String, String> {
        let mut body = site.body.clone();
        let acknowledge = [&["few-holders"][..], risks].concat();
        (body["policy"], body["acknowledge"]) = (policy.into(), json!(acknowledge));
        let answer = match id {
            Some(id) => self.world.shop("PUT", &format!("certificates/{id}"), &body).await,
            None => self.world.shop("POST", "certificates", &body).await,
        };
        if answer.status < 300 { Ok(answer.json()["id"].as_str().unwrap().to_owned()) } else { Err(answer.code()) }
    }

    /// Stores a certificate with a new key; returns the key's name and the certificate's id.
    pub async fn upload(&self, host: &str, policy: &str) -> (String, String) {
        let site = Site::new(host);
        let id = self.store(&site, None, policy, &[]).await.unwrap();
        (site.name, id)
    }

    pub async fn delete(&self, id: &str) {
        let answer = self.world.shop("DELETE", &format!("certificates/{id}"), &json!({})).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }

    // === Machines ===

    /// Moves a machine in the inventory, or adds it there.
    pub fn locate(&mut self, machine: &str, center: &'static str) {
        self.hosts.entry(machine.to_owned()).or_insert(Host { center, keys: BTreeMap::new() }).center = center;
        self.inventory.store(Arc::new(inventory(&self.hosts)));
    }

    /// Enrols the second machine of a data center; returns its id.
    pub async fn join(&mut self, center: &'static str) -> String {
        let machine = format!("{center}-2");
        self.locate(&machine, center);
        let (id, data_center) = (machine.parse().unwrap(), center.parse().unwrap());
        let record = Machine { id, data_center, issued: Vec::new(), address: String::new(), state: MachineState::Live };
        put(&self.world, record).await;
        self.fetch(&machine).await;
        machine
    }

    /// Requests the keys that a machine lacks, also after its revocation, and reports.
    pub async fn fetch(&mut self, machine: &str) {
        let (id, in_use, active): (MachineId, _, _) = (machine.parse().unwrap(), self.in_use(), self.active());
        let host = self.hosts.get_mut(machine).unwrap();
        // This also resets its rate limits.
        self.reports.forget(&id);
        if in_use.iter().any(|generation| !host.keys.contains_key(generation)) {
            let caller = MachineCaller {
                id: id.clone(),
                key_sha256: [0; 32],
                not_after_s: i64::MAX,
                certificate: [].into(),
                address: None,
            };
            for key in self.machines.keys(&caller).await.unwrap_or_default() {
                host.keys.entry(key.generation).or_insert((host.center, key.key.expose().to_vec()));
            }
        }
        let generation = host.keys.last_key_value().map_or(0, |(generation, _)| generation.get());
        let proven_generation = generation.min(active.get());
        let oldest_generation = in_use.iter().find(|one| host.keys.contains_key(*one)).map_or(0, |one| one.get());
        let report = proto::ReportRequest { generation, proven_generation, oldest_generation, ..Default::default() };
        self.reports.take(&id, &host.center.parse().unwrap(), report.try_into().unwrap(), |_| true).unwrap();
    }

    /// The generations that are not destroyed.
    pub fn in_use(&self) -> Vec<Generation> {
        let record_index = self.world.api.uploads.publisher.record_index().read();
        let in_use = record_index.systems().values().filter(|system| system.state != State::Destroyed);
        in_use.map(|system| system.generation).collect()
    }

    pub fn active(&self) -> Generation {
        self.world.api.uploads.publisher.record_index().read().active_system().unwrap().generation
    }

    // === Operators ===

    pub async fn revoke(&self, machine: &str) {
        let body = json!({ "machines": [machine], "reason": "stolen" }).to_string();
        let answer = self.world.call("POST", "/v1/machines:revoke", Who::Operator, body).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }

    /// Sets the restriction, or lifts it; false if that is refused.
    pub async fn restrict(&self, text: Option<&str>) -> bool {
        match text {
            Some(text) => restrictions(&self.world).set("eve", text, true, false).await.is_ok(),
            None => restrictions(&self.world).lift("eve", false).await.is_ok(),
        }
    }

    /// Is the restriction reported as finished?
    pub fn is_finished(&self) -> bool {
        self.status().restriction.is_some_and(|view| view.finished)
    }

    pub fn status(&self) -> RotationStatus {
        self.rotations.status()
    }

    /// Starts a rotation, because of a machine if one is given; false if that is refused.
    pub async fn start(&self, lost: Option<&str>) -> bool {
        let because = lost.map_or(Because::Routine, |lost| Because::Machines(vec![lost.parse().unwrap()]));
        self.rotations.start("eve", because, false).await.is_ok()
    }

    pub fn is_rotating(&self) -> bool {
        self.status().rotation.is_some_and(|rotation| rotation.state != "ended")
    }

    /// One turn of the machines and of the authority's background work, which fails while the keys are sealed.
    pub async fn turn(&mut self) {
        for machine in self.hosts.keys().cloned().collect::<Vec<_>>() {
            self.fetch(&machine).await;
        }
        drop(self.wrapping.look().await);
        drop(self.rotations.look().await);
    }

    /// A whole rotation.
    pub async fn rotate(&mut self, lost: Option<&str>) {
        assert!(self.start(lost).await);
        for _ in 0..TURNS {
            self.turn().await;
        }
        assert!(!self.is_rotating(), "{:?}", self.status());
    }

    /// The keys that are reported as exposed to a machine, or to all that the default list covers.
    pub async fn reported(&self, machine: Option<&str>) -> Names {
        let query = machine.map(|machine| format!("?machines={machine}")).unwrap_or_default();
        let answer = self.world.call("GET", &format!("/v1/exposed_keys{query}"), Who::Operator, "").await;
        assert!(answer.status == 200 && answer.json()["next"].is_null(), "{answer:?}");
        let name = |key: &Value| match key["key_fingerprint"].as_str() {
            Some(fingerprint) => fingerprint.to_owned(),
            None => format!("secret/shop/{}", key["id"].as_str().unwrap()),
        };
        answer.json()["keys"].as_array().unwrap().iter().map(name).collect()
    }

    // === Restores ===

    pub fn back_up(&self) -> Backup {
        let (records, keys) = (self.world.store.0.lock().records.clone(), tempfile::tempdir().unwrap());
        for generation in self.in_use() {
            let name = format!("system.{generation}.sealed");
            fs::copy(self.world.key_storage_directory().join(&name), keys.path().join(&name)).unwrap();
        }
        // A restore takes the last minute before a backup from the audit log, too.
        pass(&self.world, 120_000);
        Backup { records, keys, at_ms: self.world.api.env.clock.unix_ms() }
    }

    /// Restores a backup with the real write-back, and starts the authority again; false if the backup is refused.
    pub async fn restore(self, backup: Backup) -> (Self, bool) {
        let world = &self.world;
        let present = std::mem::replace(&mut world.store.0.lock().records, backup.records);
        for file in fs::read_dir(backup.keys.path()).unwrap().flatten() {
            let place = world.key_storage_directory().join(file.file_name());
            if !place.exists() {
                fs::copy(file.path(), place).unwrap();
            }
        }
        world.unseal().await;
        let uploads = world.rival_uploads();
        let (publisher, audit, env) = (uploads.publisher.clone(), world.audit.clone(), uploads.env.clone());
        let zones = Zones { publisher: publisher.clone(), audit: audit.clone(), env: env.clone() };
        let keys = world.keys.remote.clone();
        let issuer = Arc::new(Issuer { publisher: publisher.clone(), keys, audit, env });
        let actions = Actions::read(&world.audit_file(), backup.at_ms).unwrap();
        let write_back = WriteBack { issuer: &issuer, inventory: &self.inventory };
        let Ok(switch) = write_back.check(&actions).await else {
            world.store.0.lock().records = present;
            return (self, false);
        };
        write_back.run(&actions, switch).await.unwrap();
        let Self { mut world, hosts, .. } = self;
        world.issuer = issuer;
        world.api = Api::new(uploads, Arc::new(zones), None);
        // This store has no checkpoints.
        let index = world.store.0.lock().index;
        let history = History {
            number: index,
            replaced: [1; 16],
            store_id: [2; 16],
            index,
            chain_head: [1; 32],
            state_hash: [2; 32],
            lost_wrappings: lost_wrappings(&publisher.record_index().read(), actions.is_rewrapped),
        };
        put(&world, history).await;
        (Self::over(world, hosts), true)
    }

    // === The thief ===

    /// A thief with the keys that an honest machine has now.
    pub async fn steal(&mut self, machine: &str) -> Thief {
        self.fetch(machine).await;
        let (mut thief, in_use) = (Thief::new("acme".parse().unwrap()), self.in_use());
        for (_, (_, key)) in self.hosts[machine].keys.iter().filter(|(generation, _)| in_use.contains(generation)) {
            thief.take_key(AttributeKey::from_bytes(key).unwrap());
        }
        thief
    }

    /// What a thief opens with every byte of the log.
    pub fn opened(&self, thief: &mut Thief) -> Names {
        self.world.store.0.lock().log.iter().for_each(|value| thief.read(value));
        thief.opened()
    }
}

fn inventory(hosts: &BTreeMap<String, Host>) -> Inventory {
    let centers = CENTERS.map(|(id, country, region)| {
        format!("[[data_center]]\nid = \"{id}\"\ncountry = \"{country}\"\nattributes = {{ region = [\"{region}\"] }}\n")
    });
    let machine =
        |(id, host): (&String, &Host)| format!("[[machine]]\nid = \"{id}\"\ndata_center = \"{}\"\n", host.center);
    let text: String = centers.into_iter().chain(hosts.iter().map(machine)).collect();
    Inventory::from_toml(&text, &Schema::default(), &"acme".parse().unwrap()).unwrap()
}
