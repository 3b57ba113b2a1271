//! Callers of the authority and the edge nodes: operators, customers, services of machines, and thieves.
//!
//! All except the services run on the host of the store's clients. The [`Ledger`] records their answers.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_authority::digest::sha256;
use cinnabar_authority_api::MachineId;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::{Input, Scheme, SignRequest, proto};
use cinnabar_kv_api::proto::GetRequest;
use cinnabar_kv_api::{Client, ClientConfig, Condition, Key, Op, Target, VOTER_ROLES, WriteOutcome};
use cinnabar_runtime::{Env, Role};
use hyper::Method;
use rcgen::{CertificateParams, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SerialNumber};
use rustls::pki_types::alg_id;
use serde_json::{Value, json};

use super::authority::authority_address;
use super::edge::{Edge, MachineFiles, signer_address};
use super::ledger::{CustomerKey, Ledger, Signed, Stored};
use super::places::{POLICIES, Topology, ZONE, hostname};
use super::rest::{Answer, Rest};
use crate::faults::input::Config;
use crate::faults::network::HostId;
use crate::faults::system::{System, address};
use crate::faults::trace::Trace;

/// Longest time for a signature.
const BUDGET: Duration = Duration::from_secs(3);
/// Longest wait for the store.
const STORE: Duration = Duration::from_secs(10);
/// Pause before the next attempt.
const AGAIN: Duration = Duration::from_millis(500);
/// Time for which an old record stays in the store: the invariants are checked once a second.
const SHOWN: Duration = Duration::from_secs(3);
/// A day.
const DAY: Duration = Duration::from_secs(24 * 3600);

/// State that all callers share.
struct Shared {
    ledger: Mutex<Ledger>,
    places: Arc<Topology>,
    trace: Trace,
    /// Signs customers' certificates.
    issuer: Issuer<'static, KeyPair>,
    /// Number of certificates so far.
    made: AtomicU64,
    /// Is there an old record in the store?
    is_attacked: AtomicBool,
}

/// Sends the requests of all callers.
pub struct Callers {
    host: HostId,
    env: Env,
    rest: Rest,
    /// Its certificate has the role `authority`, which may write records.
    store: Client,
    shared: Arc<Shared>,
}

impl Callers {
    /// Creates the clients, without a connection yet.
    ///
    /// # Errors
    /// If a certificate cannot be made.
    pub fn new(system: &System, config: &Config, places: Arc<Topology>) -> anyhow::Result<Self> {
        let host = config.clients_host();
        let env = system.hosts.env(host).clone();
        let operator = system.certificates.tls(Role::Operator, "olga", env.clock.clone())?;
        let intruder = system.certificates.tls(Role::Authority, "intruder", env.clock.clone())?;
        let target =
            Target::Tcp { addresses: (0..config.voters).map(address).collect(), tls: intruder, roles: VOTER_ROLES };
        // A channel belongs to the runtime in which it is created.
        let (rest, store) = system.hosts.on(host, || {
            // As behind one name with both addresses, which resolvers return in turns.
            let [one, other] = [config.authorities().start, config.authorities().end - 1].map(authority_address);
            let orders = [format!("{one},{other}"), format!("{other},{one}")];
            let channels = orders.map(|all| operator.channel(&all, &[Role::Authority], None, env.net.clone()));
            (Rest::new(channels.into()), Client::new(ClientConfig { target, env: env.clone(), deadline: STORE }))
        });
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name.push(rcgen::DnType::CommonName, "customers");
        let issuer = Issuer::new(params, KeyPair::generate_for(&PKCS_ED25519)?);
        let (ledger, trace, made) = (Mutex::default(), system.trace.clone(), AtomicU64::new(0));
        let shared = Shared { ledger, places, trace, issuer, made, is_attacked: AtomicBool::new(false) };
        let shared = Arc::new(shared);
        Ok(Self { host, env, rest, store: store?, shared })
    }

    /// All answers so far.
    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.shared.ledger()
    }

    fn spawn(&self, system: &System, task: impl Future<Output = ()> + Send + 'static) {
        system.hosts.on(self.host, || drop(tokio::spawn(task)));
    }

    /// Creates the zone and enrols these machines, as operators do.
    pub fn enrol(&self, system: &System, machines: Vec<(MachineId, Arc<MachineFiles>)>) {
        let (rest, shared) = (self.rest.clone(), self.shared.clone());
        shared.waits("enrolment", "not done");
        self.spawn(system, async move {
            match enrol(&rest, machines).await {
                Ok(()) => shared.has("enrolment"),
                Err(error) => shared.waits("enrolment", &error.to_string()),
            }
        });
    }

    /// Stores a customer's certificate, in place of `replaced` if that is given.
    pub fn upload(&self, system: &System, name: usize, policy: usize, replaced: Option<String>) {
        let (rest, shared) = (self.rest.clone(), self.shared.clone());
        self.spawn(system, async move { drop(shared.upload(&rest, name, policy, replaced).await) });
    }

    /// Stores a customer's certificate under a policy; repeats until the authority accepts one.
    pub fn insist_on_upload(&self, system: &System, name: usize, policy: usize) {
        let (rest, shared) = (self.rest.clone(), self.shared.clone());
        let what = format!("a certificate for n{name}");
        shared.waits(&what, "no answer yet");
        self.spawn(system, async move {
            loop {
                let answer = shared.upload(&rest, name, policy, None).await;
                if matches!(answer, Answer::Done(_)) {
                    return shared.has(&what);
                }
                shared.waits(&what, &format!("{answer:?}"));
                tokio::time::sleep(AGAIN).await;
            }
        });
    }

    /// Revokes the given machines, if any, and starts a rotation, as an operator does.
    pub fn rotate(&self, system: &System, lost: Vec<String>) {
        let (rest, shared) = (self.rest.clone(), self.shared.clone());
        let what = format!("an operator, to rotate because of {lost:?}, since {} ms", system.now_ms());
        shared.waits(&what, "no answer yet");
        self.spawn(system, async move {
            let outcome = shared.rotate(&rest, lost).await;
            let outcome = outcome.map_or_else(|error| error.to_string(), |()| "started".to_owned());
            shared.trace.note(format_args!("{what}: {outcome}"));
            shared.has(&what);
        });
    }

    /// Continues the rotation without a machine, as an operator does.
    pub fn exclude(&self, system: &System, machine: String) {
        let (rest, shared) = (self.rest.clone(), self.shared.clone());
        self.spawn(system, async move {
            let body = json!({ "change": "exclude", "machine": machine });
            let answer = rest.call("/v1/rotation:change", Some((Method::POST, body))).await;
            let outcome = if let Answer::Refused(code) = answer { code } else { "asked".to_owned() };
            shared.trace.note(format_args!("rotation without {machine}: {outcome}"));
        });
    }

    /// Waits until no rotation is in progress.
    pub fn follow_rotation(&self, system: &System) {
        const WHAT: &str = "the rotation";
        let (rest, shared) = (self.rest.clone(), self.shared.clone());
        shared.waits(WHAT, "no answer yet");
        self.spawn(system, async move {
            loop {
                if let Answer::Done(status) = rest.call("/v1/rotation", None).await {
                    let rotation = &status["rotation"];
                    if rotation.is_null() || rotation["state"] == "ended" || rotation["state"] == "cancelled" {
                        return shared.has(WHAT);
                    }
                    shared.waits(WHAT, &format!("{} {}", rotation["step"], rotation["waits_for"]));
                }
                tokio::time::sleep(AGAIN).await;
            }
        });
    }

    /// Requests a signature from an edge node, as a service of its machine.
    pub fn sign(&self, system: &System, edge: &Edge, name: usize) {
        let Some(client) = edge.client.clone().filter(|_| system.hosts.is_up(edge.process.host)) else { return };
        let question = self.shared.question(edge, None, false);
        system.hosts.on(edge.process.host, || {
            tokio::spawn(async move {
                let answer = question.sign(&client, name).await;
                let outcome = answer.map_or_else(|problem| problem, |by| format!("signed by {by}"));
                question.shared.trace.note(format_args!("{}: n{name}: {outcome}", question.asked));
            });
        });
    }

    /// Requests signatures for all names from each of these edge nodes; repeats until it has them.
    pub fn sign_all(&self, system: &System, edges: &[&Edge], names: &[usize]) {
        for edge in edges {
            let Some(client) = edge.client.clone().filter(|_| system.hosts.is_up(edge.process.host)) else { continue };
            let (question, names) = (self.shared.question(edge, None, false), names.to_vec());
            question.shared.waits(&question.asked, "no answer yet");
            system.hosts.on(edge.process.host, || {
                tokio::spawn(async move {
                    for name in names {
                        while let Err(problem) = question.sign(&client, name).await {
                            question.shared.waits(&question.asked, &format!("n{name}: {problem}"));
                            tokio::time::sleep(AGAIN).await;
                        }
                    }
                    question.shared.has(&question.asked);
                });
            });
        }
    }

    /// Requests a signature from an edge node with the copied certificate of another machine. `late`: the node has had
    /// the time to learn all revocations.
    pub fn ask(&self, system: &System, from: &Edge, of: &Edge, name: usize, late: bool) {
        let Some(stored) = self.ledger().newest(name).cloned() else { return };
        let Ok(tls) = from.papers.copied(&self.env) else { return };
        let (question, env) = (self.shared.question(of, Some(&from.machine), late), self.env.clone());
        let address = signer_address(of.process.host);
        let caller = from.machine.clone();
        let what = format!("{caller}, that {} signs for n{name}", question.asked);
        question.shared.waits(&what, "no answer yet");
        self.spawn(system, async move {
            let client = EdgeClient::over(tls.channel(&address, &[Role::Edge], None, env.net.clone()));
            let request = question.request(&stored.id, stored.spki_sha256);
            let outcome = match client.sign_once(request.clone()).await {
                Ok(signature) => format!("signed by {}", question.take(&request, signature)),
                Err(rejection) => format!("{:?}", rejection.code),
            };
            question.shared.trace.note(format_args!("{}: {caller} asks for n{name}: {outcome}", question.asked));
            question.shared.has(&what);
        });
    }

    /// Is there an old record in the store?
    pub fn is_attacked(&self) -> bool {
        self.shared.is_attacked.load(Ordering::Relaxed)
    }

    /// Restores an old record, as an attacker with write access to the store, and hides that after a while. One at a
    /// time: a second attack would take the first one's old record for the newest.
    pub fn put_back(&self, system: &System, key: Bytes, old: Bytes) {
        let (store, shared) = (self.store.clone(), self.shared.clone());
        shared.is_attacked.store(true, Ordering::Relaxed);
        self.spawn(system, async move {
            let key = Key::new(key).expect("the store had it");
            let name = String::from_utf8_lossy(key.as_bytes()).into_owned();
            let Some((newest, mod_index)) = read(&store, &key).await else {
                return shared.is_attacked.store(false, Ordering::Relaxed);
            };
            let done = put(&store, &key, mod_index, old.clone()).await;
            shared.trace.note(format_args!("{name} is put back: {done}"));
            shared.ledger().was_attacked = true;
            tokio::time::sleep(SHOWN).await;
            loop {
                if let Some((now, now_index)) = read(&store, &key).await {
                    // If the first write got no answer, the old record may still be written, unless another write came
                    // first.
                    let is_ours = now == old || now_index == mod_index;
                    if !is_ours || put(&store, &key, now_index, newest.clone()).await {
                        shared.trace.note(format_args!("{name} is as it was: {is_ours}"));
                        return shared.is_attacked.store(false, Ordering::Relaxed);
                    }
                }
                tokio::time::sleep(AGAIN).await;
            }
        });
    }
}

/// The newest value of a key, and the entry that wrote it.
async fn read(store: &Client, key: &Key) -> Option<(Bytes, u64)> {
    let request = GetRequest { linearizable: true, ..Client::get_request(key.as_bytes().to_vec()) };
    let found = store.get(request).await.ok().filter(|found| found.found)?;
    Some((found.value, found.mod_index))
}

/// Replaces the value that this entry wrote; returns whether that surely happened.
async fn put(store: &Client, key: &Key, mod_index: u64, value: Bytes) -> bool {
    let over = Condition { key: key.clone(), mod_index };
    let written = store.write(vec![over], vec![Op::Put { key: key.clone(), value }]).await;
    matches!(written, Ok(WriteOutcome::Written { .. }))
}

async fn enrol(rest: &Rest, machines: Vec<(MachineId, Arc<MachineFiles>)>) -> anyhow::Result<()> {
    let limits = json!({ "data_centers_min": 1 });
    rest.insist("/v1/zones", &json!({ "id": ZONE, "domains": [format!("{ZONE}.example")], "limits": limits })).await?;
    for (machine, papers) in machines {
        let granted = rest.insist("/v1/machine_tokens", &json!({ "machine": machine.as_str() })).await?;
        let (enrolment, body) = papers.begin(granted["token"].as_str().unwrap_or_default())?;
        papers.finish(enrolment, &rest.insist("/v1/enrol", &body).await?)?;
    }
    Ok(())
}

impl Shared {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn waits(&self, what: &str, problem: &str) {
        self.ledger().waiting.insert(what.to_owned(), problem.to_owned());
    }

    fn has(&self, what: &str) {
        self.ledger().waiting.remove(what);
    }

    async fn rotate(&self, rest: &Rest, lost: Vec<String>) -> anyhow::Result<()> {
        let because = if lost.is_empty() { "routine" } else { "machines" };
        if !lost.is_empty() {
            rest.insist("/v1/machines:revoke", &json!({ "machines": lost, "reason": "stolen" })).await?;
            self.ledger().revoked.extend(lost.iter().cloned());
            // Customers are faster than the operator.
            for name in 0..2 {
                self.upload(rest, name, 0, None).await;
            }
        }
        rest.insist("/v1/rotation:start", &json!({ "because": because, "machines": lost })).await?;
        Ok(())
    }

    /// A new certificate of a customer with its key: the SHA-256 of its public key, and the request for the authority.
    fn certificate(&self, name: usize, policy: usize) -> anyhow::Result<([u8; 32], Value)> {
        let number = self.made.fetch_add(1, Ordering::Relaxed) + 1;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new(vec![hostname(name)])?;
        // Later certificates end earlier, so that a name lists several of them.
        params.not_before = rcgen::date_time_ymd(2025, 1, 1);
        params.not_after = rcgen::date_time_ymd(2040, 1, 1) - DAY * u32::try_from(number)?;
        params.serial_number = Some(SerialNumber::from_slice(&[&[0x40], &number.to_be_bytes()[..]].concat()));
        let spki_sha256 = sha256(&key.subject_public_key_info());
        // Every second customer accepts that a revoked machine can open the key.
        let (accepts, mut ledger) = (number.is_multiple_of(2), self.ledger());
        let acknowledge: &[&str] = if accepts { &["few-holders", "revoked-machine"] } else { &["few-holders"] };
        let (generation, kept_from) =
            (ledger.generation, if accepts { BTreeSet::new() } else { ledger.revoked.clone() });
        let customer = CustomerKey { public: key.public_key_raw().to_vec(), policy, generation, kept_from };
        ledger.keys.insert(spki_sha256, customer);
        let body = json!({
            "certificate": params.signed_by(&key, &self.issuer)?.pem(),
            "private_key": key.serialize_pem(),
            "policy": POLICIES[policy],
            "acknowledge": acknowledge,
        });
        Ok((spki_sha256, body))
    }

    /// Stores a new certificate, in place of `replaced` if that is given.
    async fn upload(&self, rest: &Rest, name: usize, policy: usize, replaced: Option<String>) -> Answer {
        let (spki_sha256, body) = self.certificate(name, policy).expect("a certificate for a name can be made");
        self.trace.note(format_args!("key {} for n{name}, with {}", hex::encode(spki_sha256), body["acknowledge"]));
        let (method, path) = match replaced {
            Some(id) => (Method::PUT, format!("/v1/zones/{ZONE}/certificates/{id}")),
            None => (Method::POST, format!("/v1/zones/{ZONE}/certificates")),
        };
        let answer = rest.call(&path, Some((method, body))).await;
        let outcome = match &answer {
            Answer::Done(value) => {
                let id = value["id"].as_str().unwrap_or_default().to_owned();
                let version = value["version"].as_u64().unwrap_or_default();
                self.ledger().stored.push(Stored { id, name, version, spki_sha256 });
                "stored"
            }
            Answer::Refused(code) => code,
            Answer::Unknown => "no answer",
        };
        self.trace.note(format_args!("certificate of n{name} under {:?}: {outcome}", POLICIES[policy]));
        answer
    }

    /// A caller of an edge node: a service of its machine, or somebody with another machine's certificate. `late`: the
    /// node has had the time to learn all revocations.
    fn question(self: &Arc<Self>, of: &Edge, caller: Option<&MachineId>, late: bool) -> Question {
        let is_known =
            |machine: &&MachineId| of.process.running().is_some_and(|running| running.record_index.is_revoked(machine));
        Question {
            shared: self.clone(),
            asked: of.machine.to_string(),
            caller: caller.map(ToString::to_string),
            revoked: self.places.machines.iter().filter(is_known).map(ToString::to_string).collect(),
            still_runs: Box::new(of.process.still_runs()),
            late,
        }
    }
}

/// A caller that requests signatures from an edge node.
struct Question {
    shared: Arc<Shared>,
    asked: String,
    caller: Option<String>,
    /// Machines that the node knew to be revoked at the time of the request.
    revoked: BTreeSet<String>,
    /// Is it still the same process? After a power cut it may know less.
    still_runs: Box<dyn Fn() -> bool + Send + Sync>,
    late: bool,
}

impl Question {
    fn request(&self, certificate: &str, spki_sha256: [u8; 32]) -> SignRequest {
        SignRequest {
            id: 0,
            zone: ZONE.to_owned(),
            certificate: certificate.to_owned(),
            spki_sha256,
            scheme: Scheme::EcdsaSecp256r1Sha256,
            input: Input::certificate_verify(&sha256(self.asked.as_bytes())),
            budget: BUDGET,
            client: None,
            traceparent: String::new(),
        }
    }

    /// Looks up the certificate of a name and requests a signature with its key, as a terminator does; returns the
    /// signer.
    async fn sign(&self, client: &EdgeClient, name: usize) -> Result<String, String> {
        let found = client.certificates(&hostname(name)).await.map_err(|status| status.message().to_owned())?;
        let certificate = found.into_iter().next().ok_or("no certificate")?;
        let spki_sha256 = certificate.spki_sha256.as_ref().try_into().map_err(|_| "a digest of a wrong length")?;
        let request = self.request(&certificate.id, spki_sha256);
        let signature = client.sign(request.clone()).await;
        let signature = signature.map_err(|rejection| format!("{:?}: {}", rejection.code, rejection.message))?;
        Ok(self.take(&request, signature))
    }

    /// Records a signature for the invariants; returns the signer.
    fn take(&self, request: &SignRequest, signature: proto::Signature) -> String {
        let mut ledger = self.shared.ledger();
        let key = ledger.keys.get(&request.spki_sha256).cloned();
        let Input::Message(message) = &request.input else { unreachable!("it was made here") };
        let concerned = [Some(&self.asked), self.caller.as_ref(), Some(&signature.machine)];
        let is_revoked = concerned.into_iter().flatten().any(|machine| self.revoked.contains(machine));
        let signed = Signed {
            asked: self.asked.clone(),
            by: signature.machine.clone(),
            caller: self.caller.clone(),
            is_valid: key.as_ref().is_some_and(|key| verifies(&key.public, message, &signature.signature)),
            may_hold: key.is_some_and(|key| self.shared.places.may_hold(&signature.machine, key.policy)),
            knew_of_revocation: self.late || is_revoked && (self.still_runs)(),
        };
        ledger.signed.push(signed);
        signature.machine
    }
}

/// Is this a valid ECDSA signature on P-256 with SHA-256?
fn verifies(public_key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let mut algorithms = provider.signature_verification_algorithms.all.iter().filter(|algorithm| {
        algorithm.public_key_alg_id() == alg_id::ECDSA_P256 && algorithm.signature_alg_id() == alg_id::ECDSA_SHA256
    });
    algorithms.any(|algorithm| algorithm.verify_signature(public_key, message, signature).is_ok())
}
