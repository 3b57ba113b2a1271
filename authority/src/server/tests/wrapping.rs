//! Tests of keys that are wrapped again because of a restriction or a lost machine. The attacks do not use the
//! interface, but the real keys of machines.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_abe::envelope::{PolicySecretKey, WrappedSecret};
use cinnabar_abe::{AttributeKey, Ciphertext, danger};
use cinnabar_authority_api::http::{SecretText, Uploaded};
use cinnabar_authority_api::records::{
    Because, Cert, CertRequest, Content, Issued, Minted, Mode, PolicyCiphertext, PolicyRef, Rotation, Secret, State,
    System, Undo,
};
use cinnabar_authority_api::{Generation, Kind, RecordKey, ZoneId};
use cinnabar_runtime::ClusterId;
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::random::generator;
use futures::FutureExt as _;
use serde_json::json;

use super::world::{NOW_S, Who, World, upload};
use crate::customers::policies::PolicyKey;
use crate::customers::policies::retirement::Retirement;
use crate::customers::uploads::Upload;
use crate::limits::{POLICY_REPLACED_MS, POLICY_UNUSED_MS};
use crate::machines::revoke::blast_radius;
use crate::problem::{Code, Problem};
use crate::records::exposed::{Suspect, exposed};
use crate::records::follow::prefixes;
use crate::records::publisher::Plan;
use crate::rotation::restriction::Restrictions;
use crate::rotation::wrapping::{Pending, Wrapping, pending};

const NOT_FRANCE: &str = "not country: FR";

fn shop() -> ZoneId {
    "shop".parse().unwrap()
}

fn cluster() -> ClusterId {
    "acme".parse().unwrap()
}

fn wrapping(world: &World) -> Wrapping {
    Wrapping::new(world.api.uploads.clone(), world.issuer.clone())
}

pub fn restrictions(world: &World) -> Arc<Restrictions> {
    Arc::new(Restrictions::new(world.api.uploads.clone()))
}

pub async fn wrap_all(world: &World) {
    let left = wrapping(world).look().await.unwrap();
    assert_eq!((left, pending(&world.api.uploads.publisher.record_index().read())), (Pending::default(), left));
}

async fn read<T: Content>(world: &World, key: &RecordKey) -> T {
    world.api.uploads.publisher.read::<T>(key).await.unwrap().unwrap().into_content().unwrap()
}

pub async fn cert(world: &World, id: &str) -> Cert {
    read(world, &RecordKey::Cert(shop(), id.parse().unwrap())).await
}

pub async fn put<T: Content>(world: &World, content: T) {
    let written = world.api.uploads.publisher.transact::<_, Problem>(|_| {
        let mut plan = Plan::new();
        plan.put(content.clone());
        Ok((plan, ()))
    });
    written.await.unwrap();
}

/// Ends policy keys that have been unused for `unused_ms`.
pub async fn end_unused(world: &World, unused_ms: u64) {
    let uploads = &world.api.uploads;
    let mut retirement = Retirement::new(uploads.publisher.clone(), world.audit.clone(), uploads.env.clone());
    for _ in 0..3 {
        retirement.look(u64::MAX).await.unwrap();
        world.clock.ahead_ms.fetch_add(unused_ms, Ordering::Relaxed);
    }
}

pub async fn stored(world: &World, name: &str, policy: &str) -> String {
    let mut body = upload(&[name]);
    body["policy"] = policy.into();
    world.stored(&body).await
}

/// A machine with its real attribute key, and every policy key that it ever opened.
pub struct Machine {
    generation: Generation,
    key: AttributeKey,
    known: Vec<PolicySecretKey>,
}

impl Machine {
    pub fn new(world: &World, name: &str, generation: Generation) -> Self {
        let record_index = world.api.uploads.publisher.record_index().read();
        let issued = &record_index.machines()[&name.parse().unwrap()].issued;
        let (_, attributes) = issued.iter().find(|(held, _)| *held == generation).unwrap();
        let random = &mut generator(&SystemRng).unwrap();
        let key = world.keys.key_storage.with_system_key(generation, |system| system.keygen(random, attributes));
        Self { generation, key: key.unwrap().unwrap(), known: Vec::new() }
    }

    /// Can the machine read the private key of a certificate, by any means?
    pub async fn reads(&mut self, world: &World, cert: &Cert) -> bool {
        let name = RecordKey::PolicyCiphertext(cert.policy.id.0, cert.policy.version, self.generation);
        if world.api.uploads.publisher.record_index().read().standing(&name).live {
            let found: PolicyCiphertext = read(world, &name).await;
            self.known.extend(self.open(&found.ciphertext, &cert.policy));
        }
        let wrapped = WrappedSecret::from_bytes(&cert.wrapped_key).unwrap();
        self.known.iter().any(|secret| secret.unwrap(&cert.context(&cluster()), &wrapped).is_ok())
    }

    fn open(&self, ciphertext: &[u8], policy: &PolicyRef) -> Option<PolicySecretKey> {
        let ciphertext = Ciphertext::from_bytes(ciphertext).unwrap();
        let (cluster, version) = (cluster(), policy.version.0);
        let opened =
            PolicySecretKey::decrypt(&self.key, &ciphertext, cluster.as_str().as_bytes(), &policy.id.0, version);
        if opened.is_err() {
            // Without the check of the attributes: with all wires together, and with each one together with the
            // transform's own wire.
            let last = ciphertext.policy().conditions();
            let each = (0..last).map(|wire| vec![wire, last]);
            for wires in each.chain([(0..=last).collect()]) {
                assert!(
                    danger::open_with_wires(&self.key, &ciphertext, &wires).is_err(),
                    "{wires:?} of {ciphertext:?}"
                );
            }
        }
        opened.ok()
    }
}

#[tokio::test]
async fn a_restriction_and_its_end_wake_whoever_wraps_keys_again_and_an_upload_does_not() {
    let world = World::new().await;
    world.unseal().await;
    let changed = world.api.uploads.publisher.record_index().read().rewrap().clone();
    let is_woken = || changed.notified().now_or_never().is_some();
    while is_woken() {}
    stored(&world, "www.shop.example", "region: EU").await;
    assert!(!is_woken());
    let restrictions = restrictions(&world);
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    assert!(is_woken());
    restrictions.lift("test", false).await.unwrap();
    assert!(is_woken());
}

#[tokio::test]
async fn a_restriction_takes_keys_from_machines_and_its_end_gives_them_back_without_their_owners() {
    let world = World::new().await;
    world.unseal().await;
    let id = stored(&world, "www.shop.example", "region: EU").await;
    let secret = json!({ "secret": "c2VjcmV0", "policy": "" });
    assert_eq!(world.shop("PUT", "secrets/one", &secret).await.status, 200);
    let before = cert(&world, &id).await;
    // Other secrets that are wrapped to the same key.
    put(&world, Undo { cert: before.clone(), until_ms: u64::MAX }).await;
    let Cert { zone, hostnames, key_type, spki_sha256, policy, policy_text, wrapped_key, .. } = before.clone();
    let csr = vec![1].into();
    let (served_by, created_ms, earlier) = (None, 0, Vec::new());
    let request = CertRequest {
        id: before.id.clone(),
        zone,
        csr,
        hostnames,
        key_type,
        spki_sha256,
        policy,
        policy_text,
        wrapped_key,
        served_by,
        created_ms,
        earlier,
    };
    put(&world, request.clone()).await;

    let (mut par, mut fra) =
        (Machine::new(&world, "par-1", Generation::FIRST), Machine::new(&world, "fra-1", Generation::FIRST));
    assert!(par.reads(&world, &before).await && fra.reads(&world, &before).await);
    let restrictions = restrictions(&world);
    for _ in 0..2 {
        let restricted = restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
        assert_eq!((restricted.policies, restricted.keys), (2, 4));
        wrap_all(&world).await;
        let restricted = cert(&world, &id).await;
        assert!(!par.reads(&world, &restricted).await && fra.reads(&world, &restricted).await);
        let undo: Undo = read(&world, &RecordKey::Undo(shop(), before.id.clone())).await;
        let request: CertRequest = read(&world, &request.key()).await;
        assert_eq!([undo.cert.policy, request.policy], [restricted.policy; 2]);
        assert!(!par.reads(&world, &undo.cert).await);
        assert_eq!(restricted.earlier, [before.policy]);
        // The owner sees the original text of the policy, and can renew the certificate without the key.
        assert_eq!(restricted.policy_text, "region: EU");
        let renewed = world.shop("PUT", &format!("certificates/{id}"), &json!({ "served_by": "country: DE" })).await;
        assert_eq!(renewed.status, 200, "{renewed:?}");

        restrictions.lift("test", false).await.unwrap();
        wrap_all(&world).await;
        let lifted = cert(&world, &id).await;
        assert_eq!((lifted.policy, &lifted.earlier[..]), (before.policy, &[][..]), "the widest policy tells all");
        assert!(par.reads(&world, &lifted).await);
    }
    let one: Secret = read(&world, &RecordKey::Secret(shop(), "one".parse().unwrap())).await;
    assert!(one.earlier.is_empty());
}

#[tokio::test]
async fn the_end_of_a_restriction_widens_nobodys_own_policy() {
    let world = World::new().await;
    world.unseal().await;
    let wide = stored(&world, "a.shop.example", "region: EU").await;
    let narrow = stored(&world, "b.shop.example", "region: EU and not country: FR").await;
    let restrictions = restrictions(&world);
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    wrap_all(&world).await;
    restrictions.lift("test", false).await.unwrap();
    wrap_all(&world).await;
    let mut par = Machine::new(&world, "par-1", Generation::FIRST);
    assert!(par.reads(&world, &cert(&world, &wide).await).await);
    assert!(!par.reads(&world, &cert(&world, &narrow).await).await);
}

#[tokio::test]
async fn a_process_that_reads_the_store_again_narrows_no_policy_twice() {
    let world = World::new().await;
    world.unseal().await;
    let id = stored(&world, "www.shop.example", "region: EU").await;
    let before = cert(&world, &id).await.policy;
    // This process gets no changes from now on.
    let late = world.rival_uploads();
    let restrictions = restrictions(&world);
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    wrap_all(&world).await;
    for prefix in prefixes() {
        for (key, (record, index)) in &world.store.0.lock().records {
            if key.starts_with(prefix.as_bytes()) {
                late.publisher.record_index().write().take(key, record, *index).unwrap();
            }
        }
        Wrapping::new(late.clone(), world.issuer.clone()).look().await.unwrap();
    }
    world.follow(&world.api.uploads.publisher);
    restrictions.lift("test", false).await.unwrap();
    wrap_all(&world).await;
    assert_eq!(cert(&world, &id).await.policy, before);
}

#[tokio::test]
async fn uploads_are_under_the_restriction_at_once_and_previews_say_so() {
    let world = World::new().await;
    let restrictions = restrictions(&world);
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    let body = json!({ "policy": "region: EU" }).to_string();
    let check = world.call("POST", "/v1/policies:check", Who::Token(&world.shop), body).await.json();
    assert_eq!(check["holders"]["data_centers"], json!(["ams", "fra", "waw"]));
    assert!(check["warnings"].to_string().contains("restricted"), "{check}");
    // A policy that only the restriction leaves without enough holders is still accepted: its owner cannot change that.
    let id = stored(&world, "www.shop.example", "country: FR or country: DE or country: NL").await;
    world.unseal().await;
    assert!(pending(&world.api.uploads.publisher.record_index().read()).is_none());
    let mut par = Machine::new(&world, "par-1", Generation::FIRST);
    assert!(!par.reads(&world, &cert(&world, &id).await).await);
}

#[tokio::test]
async fn a_restriction_reports_its_cost_and_needs_confirmation_to_leave_a_key_without_holders() {
    let world = World::new().await;
    stored(&world, "www.shop.example", "region: EU").await;
    let mut only = upload(&["fr.shop.example"]);
    (only["policy"], only["acknowledge"]) = ("country: FR".into(), json!(["few-holders"]));
    world.stored(&only).await;
    let restrictions = restrictions(&world);
    let written = world.touched();
    let refused = restrictions.set("test", NOT_FRANCE, false, false).await.unwrap_err();
    assert!(refused.code() == Code::LastHolders && refused.detail().contains("`country: FR`"), "{refused:?}");
    let dry = restrictions.set("test", NOT_FRANCE, true, true).await.unwrap();
    assert_eq!(world.touched(), written, "nothing was done");
    let few: Vec<_> =
        dry.few_holders.iter().map(|effect| (&effect.canonical[..], effect.before, effect.after)).collect();
    assert_eq!(few, [("country: FR", 1, 0)]);
    assert_eq!(dry.loses_keys, [("par".parse().unwrap(), 1)].into());
    let long = ["not country: RU"; 12].join(" and ");
    for (text, code) in [
        ("", Code::InvalidField),
        ("country: AT", Code::NoDataCenter),
        ("country: XX", Code::UnknownValue),
        (&long, Code::PolicySyntax),
    ] {
        assert_eq!(restrictions.set("test", text, true, false).await.unwrap_err().code(), code, "{text}");
    }
    assert!(restrictions.set("test", NOT_FRANCE, true, false).await.unwrap().index > 0);
    assert_eq!(restrictions.set("test", NOT_FRANCE, true, false).await.unwrap().index, 0, "it is in force");
    let back = restrictions.lift("test", true).await.unwrap();
    assert_eq!((back.index, back.regains_keys), (0, dry.loses_keys));
}

// === LostAccess machines ===

async fn set_generation(world: &World, generation: Generation, state: State) {
    let system = world.api.uploads.publisher.record_index().read().systems()[&generation].clone();
    put(world, System { state, ..system }).await;
}

/// Prepares the next generation because of `par-1`, which gets no key of it.
pub async fn rotate(world: &World) -> Generation {
    let (generation, public) = world.issuer.new_generation().await.unwrap();
    let public_key = public.to_bytes().into();
    put(world, System { generation, public_key, state: State::Prepared, mode: Mode::Production }).await;
    let rotation = Rotation {
        generation,
        replaces: Generation::FIRST,
        because: Because::Machines(vec!["par-1".parse().unwrap()]),
        started_ms: NOW_S * 1_000,
        paused: false,
        excluded: Vec::new(),
        forced: false,
        ended_ms: 0,
        restriction: None,
    };
    put(world, rotation).await;
    let machines = world.api.uploads.publisher.record_index().read().machines().clone();
    for (id, info) in machines.iter().filter(|(id, _)| id.as_str() != "par-1") {
        let mut record = info.record(id);
        record.issued.push(Issued { generation, attributes: record.issued[0].attributes.clone() });
        put(world, record).await;
    }
    generation
}

/// Prepares another generation, as a routine.
pub async fn next_is_routine(world: &World, replaces: Generation) {
    let system = world.api.uploads.publisher.record_index().read().systems()[&replaces].clone();
    let generation = replaces.next().unwrap();
    put(world, System { generation, state: State::Prepared, ..system }).await;
    let rotation = world.api.uploads.publisher.record_index().read().rotations().newest().unwrap().clone();
    put(world, Rotation { generation, replaces, because: Because::Routine, ..rotation }).await;
}

pub async fn switch(world: &World, to: Generation) {
    set_generation(world, Generation::FIRST, State::Retiring).await;
    set_generation(world, to, State::Active).await;
}

#[tokio::test]
async fn a_lost_machine_opens_nothing_that_was_wrapped_again_or_comes_after_the_switch() {
    let world = World::new().await;
    world.unseal().await;
    let publisher = &world.api.uploads.publisher;
    let (id, german) = (
        stored(&world, "www.shop.example", "region: EU").await,
        stored(&world, "de.shop.example", "not country: FR").await,
    );
    let before = cert(&world, &id).await;
    let mut par = Machine::new(&world, "par-1", Generation::FIRST);
    assert!(par.reads(&world, &before).await);
    let next = rotate(&world).await;
    // Until the switch, new policy keys are of the old generation.
    let during = stored(&world, "during.shop.example", "region: WEUR").await;
    assert!(par.reads(&world, &cert(&world, &during).await).await);
    assert!(pending(&publisher.record_index().read()).is_none(), "not before the switch");
    switch(&world, next).await;
    assert_eq!(pending(&publisher.record_index().read()), Pending { policy_keys: 3, customer_keys: 3 });
    // An upload does not wait for the others.
    let after = stored(&world, "after.shop.example", "region: EU").await;
    assert!(!par.reads(&world, &cert(&world, &after).await).await);
    wrap_all(&world).await;
    let mut fra = Machine::new(&world, "fra-1", next);
    for id in [&id, &german, &during, &after] {
        let cert = cert(&world, id).await;
        assert!(!par.reads(&world, &cert).await && fra.reads(&world, &cert).await, "{id}");
        assert_eq!(cert.policy.version.get(), 2);
    }
    end_unused(&world, POLICY_REPLACED_MS).await;
    assert_eq!(publisher.record_index().read().policy(&before.policy).unwrap().record.state, State::Destroyed);
}

#[tokio::test]
async fn exposed_keys_are_still_reported_after_their_policy_key_is_destroyed() {
    let world = World::new().await;
    world.unseal().await;
    let id = stored(&world, "www.shop.example", "region: EU").await;
    let secret = json!({ "secret": "c2VjcmV0", "policy": "region: EU" });
    assert_eq!(world.shop("PUT", "secrets/one", &secret).await.status, 200);
    let before = cert(&world, &id).await;
    restrictions(&world).set("test", NOT_FRANCE, false, false).await.unwrap();
    wrap_all(&world).await;
    end_unused(&world, POLICY_UNUSED_MS).await;
    let record_index = world.api.uploads.publisher.record_index().read();
    assert_eq!(record_index.policy(&before.policy).unwrap().record.state, State::Destroyed);
    let reported = blast_radius(&record_index, &["par-1".parse().unwrap()].into());
    assert!(reported.policies.is_empty(), "it opens nothing now");
    assert_eq!(reported.certificates.iter().map(|cert| cert.id.as_str()).collect::<Vec<_>>(), [id]);
    let suspect = Suspect::Machines(["par-1".parse().unwrap()].into());
    let listed = exposed(&record_index, &suspect, None, usize::MAX);
    assert_eq!((reported.secrets.len(), listed.total), (1, 2), "both reports have the same keys");
}

#[tokio::test]
async fn a_paused_rotation_leaves_keys_and_a_restriction_does_not_wait_for_it() {
    let world = World::new().await;
    world.unseal().await;
    let id = stored(&world, "www.shop.example", "region: EU").await;
    let before = cert(&world, &id).await;
    let next = rotate(&world).await;
    switch(&world, next).await;
    let rotation = world.api.uploads.publisher.record_index().read().rotations().current().unwrap().clone();
    put(&world, Rotation { paused: true, ..rotation.clone() }).await;
    assert_eq!(wrapping(&world).look().await.unwrap().customer_keys, 1);
    assert_eq!(cert(&world, &id).await, before);
    restrictions(&world).set("test", "not country: IN", false, false).await.unwrap();
    wrap_all(&world).await;
    assert_ne!(cert(&world, &id).await.policy.id, before.policy.id);
}

// === Concurrent changes by customers ===

/// Starts to replace a certificate, runs `meanwhile` after the old one was read, and finishes the replacement.
async fn replace_meanwhile(
    world: &World,
    id: &str,
    upload: Upload,
    meanwhile: impl Future<Output = ()>,
) -> Result<Uploaded, Problem> {
    let (zone, id) = (shop(), id.parse().unwrap());
    let mut replacing = std::pin::pin!(world.api.uploads.replace("slow", &zone, &id, upload));
    let (asked, ..) = world.store.touched();
    while world.store.touched().0 == asked {
        assert!(futures::poll!(replacing.as_mut()).is_pending());
        tokio::task::yield_now().await;
    }
    meanwhile.await;
    replacing.await
}

fn served_by(country: &str) -> Upload {
    Upload { served_by: Some(format!("country: {country}")), ..Upload::default() }
}

#[tokio::test]
async fn a_certificate_is_replaced_while_it_is_wrapped_again() {
    let world = World::new().await;
    world.unseal().await;
    let body = upload(&["www.shop.example"]);
    let id = world.stored(&body).await;
    let restrictions = restrictions(&world);
    let restrict = async {
        restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
        wrap_all(&world).await;
    };
    let replaced = replace_meanwhile(&world, &id, served_by("DE"), restrict).await.unwrap();
    assert_eq!(replaced.certificate.version, 3);
    let lift = async {
        restrictions.lift("test", false).await.unwrap();
        wrap_all(&world).await;
    };
    let key = serde_json::from_value(body["private_key"].clone()).unwrap();
    let with_key = Upload { private_key: Some(SecretText::new(key)), ..served_by("NL") };
    let replaced = replace_meanwhile(&world, &id, with_key, lift).await.unwrap();
    assert_eq!((replaced.certificate.version, replaced.placement.preview.holders.count), (5, 6));
    let cert = cert(&world, &id).await;
    assert!(Machine::new(&world, "par-1", Generation::FIRST).reads(&world, &cert).await);
    assert!(cert.served_by.unwrap().to_string().contains("NL"));
}

#[tokio::test]
async fn a_policy_key_that_misses_a_switch_or_the_restriction_is_never_stored() {
    let world = World::new().await;
    world.unseal().await;
    let (uploads, user) = (&world.api.uploads, RecordKey::Secret(shop(), "one".parse().unwrap()));
    let record_index = uploads.publisher.record_index();
    let zone = record_index.read().zones()[&shop()].clone();
    let decide = || {
        let decision = uploads.policies.decide("region: EU", "/policy").unwrap();
        uploads.policies.key(&zone, user.clone(), &decision, 0).unwrap()
    };
    let settle = |key: &PolicyKey| {
        let mut plan = Plan::new();
        let settled = key.settle(&record_index.read(), &mut plan, &zone, 0).unwrap();
        settled.map(|_| plan.keys().filter(|key| key.kind() == Kind::PolicyCiphertext).count())
    };
    let key = decide();
    assert_eq!(settle(&key), Some(1));
    let next = rotate(&world).await;
    assert_eq!(settle(&key), Some(1), "never for two generations");
    switch(&world, next).await;
    assert_eq!(settle(&key), None, "it is of the old generation");
    let key = decide();
    assert_eq!(settle(&key), Some(1));
    restrictions(&world).set("test", NOT_FRANCE, false, false).await.unwrap();
    assert_eq!(settle(&key), None);
    assert_eq!(settle(&decide()), Some(1));
}

#[tokio::test]
async fn uploads_go_on_while_a_restriction_comes_and_goes() {
    let world = World::new().await;
    world.unseal().await;
    let restrictions = restrictions(&world);
    let operators = async {
        for _ in 0..3 {
            restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
            wrapping(&world).look().await.unwrap();
            restrictions.lift("test", false).await.unwrap();
            wrapping(&world).look().await.unwrap();
        }
    };
    let customers = (0..16).map(|n| {
        let world = &world;
        async move { stored(world, &format!("n{n}.shop.example"), ["region: EU", ""][n % 2]).await }
    });
    let (ids, ()) = tokio::join!(futures::future::join_all(customers), operators);
    wrap_all(&world).await;
    let mut par = Machine::new(&world, "par-1", Generation::FIRST);
    for id in ids {
        assert!(par.reads(&world, &cert(&world, &id).await).await);
    }
}

#[tokio::test]
async fn two_owners_who_change_one_certificate_still_meet_a_conflict() {
    let world = World::new().await;
    let id = stored(&world, "www.shop.example", "region: EU").await;
    let other = async {
        let (zone, id) = (shop(), id.parse().unwrap());
        world.api.uploads.replace("other", &zone, &id, served_by("NL")).await.unwrap();
    };
    let refused = replace_meanwhile(&world, &id, served_by("DE"), other).await.unwrap_err();
    assert_eq!(refused.code(), Code::Conflict);
}

#[tokio::test]
async fn wrapping_again_costs_no_zone_its_quota() {
    let world = World::new().await;
    world.unseal().await;
    let limits = json!({ "limits": { "keys_max": 20 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    let centers = ["fra", "ams", "waw", "par", "iad", "bom"];
    let policies: Vec<String> = (0..10)
        .map(|n| {
            let (a, b) = (centers[n % 5], centers[5 - n / 5]);
            format!("dc: {a} or dc: {b} or country: DE or country: NL or country: PL")
        })
        .collect();
    let put = async |name: &str, policy: &str| {
        let body = json!({ "secret": "c2VjcmV0", "policy": policy, "acknowledge": ["few-holders"] });
        world.shop("PUT", &format!("secrets/{name}"), &body).await
    };
    for (n, policy) in policies.iter().enumerate() {
        let answer = put(&format!("s{n}"), policy).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    let minted = async || read::<Minted>(&world, &RecordKey::Minted(shop())).await;
    let before = minted().await;
    restrictions(&world).set("test", "not country: IN", true, false).await.unwrap();
    // By an upload, and by wrapping again.
    assert_eq!(put("s0", &policies[0]).await.status, 200);
    wrap_all(&world).await;
    assert_eq!(minted().await, before);
    assert_eq!(put("s1", &policies[0]).await.status, 200, "one that it uses");
    assert_eq!(put("new", "region: EU").await.code(), "quota", "an eleventh");
}

#[tokio::test]
async fn sealed_keys_are_wrapped_again_once_an_operator_opens_them() {
    let world = World::new().await;
    let id = stored(&world, "www.shop.example", "region: EU").await;
    restrictions(&world).set("test", NOT_FRANCE, false, false).await.unwrap();
    let wrapping = wrapping(&world);
    assert_eq!(wrapping.look().await.unwrap_err().code(), Code::Sealed);
    let record_index = world.api.uploads.publisher.record_index();
    assert_eq!(
        pending(&record_index.read()),
        Pending { policy_keys: 0, customer_keys: 1 },
        "the policy has its next key"
    );
    stored(&world, "new.shop.example", "region: EU").await;
    world.unseal().await;
    assert!(wrapping.look().await.unwrap().is_none());
    assert_eq!(cert(&world, &id).await.earlier.len(), 1);
}
