//! Tests of the records that a zone leaves in the store: the limits for its policies and names, and the end of unused
//! policies.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::records::{Cert, Content, Minted, PolicyRef, State};
use cinnabar_authority_api::{RecordKey, ZoneId};
use serde_json::json;

use super::world::{Answered, NOW_S, Who, World, certificate_for, new_key, upload};
use crate::customers::policies::retirement::Retirement;
use crate::customers::uploads::{Upload, Uploads};
use crate::limits::{ENDED_BYTES_PER_POLICY, ENDED_KEY_BYTES, ENDED_PER_KEY, POLICY_UNUSED_MS, ZONE_POLICIES_MIN};
use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;

const DAY_MS: u64 = 24 * 3600 * 1000;
const CENTERS: [&str; 6] = ["fra", "ams", "waw", "par", "iad", "bom"];

/// Policies of three data centers each, all different.
fn texts() -> impl Iterator<Item = String> {
    let three = (0_u32..64).filter(|set| set.count_ones() == 3);
    three.map(|set| {
        let named = CENTERS.iter().enumerate().filter(|(n, _)| set >> n & 1 == 1);
        named.map(|(_, center)| format!("dc: {center}")).collect::<Vec<_>>().join(" or ")
    })
}

fn shop() -> ZoneId {
    "shop".parse().unwrap()
}

impl World {
    async fn put(&self, name: &str, policy: &str) -> Answered {
        let body = json!({ "secret": "c2VjcmV0", "policy": policy });
        self.shop("PUT", &format!("secrets/{name}"), &body).await
    }

    /// Gives the zone the smallest limit of policies.
    async fn small(&self) {
        let limits = json!({ "limits": { "keys_max": 20 } }).to_string();
        assert_eq!(self.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    }

    /// Changes the record of the new policies that the zone has had.
    async fn had_minted(&self, change: impl Fn(&mut Minted)) {
        let written = self.api.uploads.publisher.transact::<_, Problem>(|record_index| {
            let none = || Minted { zone: shop(), free_ms: 0, kept_bytes: 0 };
            let mut minted = record_index.minted(&shop()).cloned().unwrap_or_else(none);
            change(&mut minted);
            let mut plan = Plan::new();
            plan.put(minted);
            Ok((plan, ()))
        });
        written.await.unwrap();
    }

    fn wait(&self, ms: u64) {
        self.clock.ahead_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// The policy key that a secret is wrapped to, as a process sees it.
    fn key_of(uploads: &Uploads, name: &str) -> PolicyRef {
        uploads.publisher.record_index().read().secrets()[&(shop(), name.parse().unwrap())]
    }

    fn state(&self, policy: &PolicyRef) -> State {
        self.api.uploads.publisher.record_index().read().policy(policy).unwrap().record.state
    }

    fn retirement(&self) -> Retirement {
        let uploads = &self.api.uploads;
        Retirement::new(uploads.publisher.clone(), uploads.audit.clone(), uploads.env.clone())
    }
}

async fn put_by(uploads: &Arc<Uploads>, name: &str, policy: &str) -> Result<u64, Problem> {
    let upload = Upload { policy: Some(policy.to_owned()), policy_pointer: "/policy", ..Upload::default() };
    let secret = SecretBytes::new(b"secret".to_vec());
    uploads.put_secret("test", &shop(), name.parse().unwrap(), secret, upload).await.map(|(_, index)| index)
}

#[tokio::test]
async fn a_zone_that_changes_one_policy_again_and_again_mints_no_more_than_its_share_of_a_day() {
    let world = World::new().await;
    world.small().await;
    let mut policies = texts();
    for policy in policies.by_ref().take(ZONE_POLICIES_MIN as usize) {
        assert_eq!(world.put("one", &policy).await.status, 200);
    }
    let next = policies.next().unwrap();
    let refused = world.put("one", &next).await;
    assert_eq!((refused.status, refused.code().as_str()), (403, "quota"), "{refused:?}");
    // The message has the bound, the time at which there is room again, and the remedy.
    for said in ["10 new policies in a day", "2027-01-15T10:24:00Z", "keys_max"] {
        assert!(refused.text.contains(said), "{said}: {refused:?}");
    }
    // A policy that the zone has had does not count again. One of another zone does: a difference would reveal it.
    assert_eq!(world.put("two", &texts().next().unwrap()).await.status, 200);
    let theirs = json!({ "secret": "c2VjcmV0", "policy": next }).to_string();
    assert_eq!(world.call("PUT", "/v1/zones/other/secrets/one", Who::Token(&world.other), theirs).await.status, 200);
    assert_eq!(world.put("one", &next).await.code(), "quota");
    // A process that starts now also enforces the budget; a tenth of a day gives room for one policy.
    let restarted = world.rival_uploads();
    let (next, last) = (policies.next().unwrap(), policies.next().unwrap());
    assert_eq!(put_by(&restarted, "three", &next).await.unwrap_err().code(), Code::Quota);
    world.wait(DAY_MS / 10);
    put_by(&restarted, "three", &next).await.unwrap();
    assert_eq!(put_by(&restarted, "three", &last).await.unwrap_err().code(), Code::Quota);
}

#[tokio::test]
async fn distinct_policies_per_zone_are_bounded() {
    let world = World::new().await;
    world.small().await;
    let mut policies = texts();
    for (n, policy) in policies.by_ref().take(ZONE_POLICIES_MIN as usize).enumerate() {
        assert_eq!(world.put(&format!("s{n}"), &policy).await.status, 200);
    }
    world.wait(DAY_MS);
    let next = policies.next().unwrap();
    let refused = world.put("more", &next).await;
    assert!(refused.code() == "quota" && refused.text.contains("uses 10 different policies"), "{refused:?}");
    assert_eq!(world.shop("DELETE", "secrets/s0", &json!({})).await.status, 200);
    assert_eq!(world.put("more", &next).await.status, 200);
}

#[tokio::test]
async fn a_zone_at_its_limit_or_above_it_exchanges_one_policy_for_another() {
    let world = World::new().await;
    let limits = json!({ "limits": { "keys_max": 120 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    let mut policies = texts();
    let mut body = upload(&["www.shop.example"]);
    body["policy"] = policies.next().unwrap().into();
    let made = world.shop("POST", "certificates", &body).await.json();
    let certificate = format!("certificates/{}", made["id"].as_str().unwrap());
    // The replaced certificate is under the same policy, and is deleted with the next change.
    assert_eq!(world.shop("PUT", &certificate, &upload(&["www.shop.example"])).await.status, 200);
    let used: Vec<String> = policies.by_ref().take(11).collect();
    for (n, policy) in used.iter().enumerate() {
        assert_eq!(world.put(&format!("s{n}"), policy).await.status, 200);
    }
    // From now on the limit is lower, as after an upgrade: 12 policies are in use, 10 are allowed.
    world.small().await;
    world.wait(DAY_MS);
    assert_eq!(world.put("s0", &policies.next().unwrap()).await.status, 200);
    body["policy"] = policies.next().unwrap().into();
    let replaced = world.shop("PUT", &certificate, &body).await;
    assert_eq!(replaced.status, 200, "{replaced:?}");
    // Another secret keeps using the policy that this one would leave, so the zone would use one more.
    assert_eq!(world.put("s1", &used[2]).await.status, 200);
    assert_eq!(world.put("s1", &policies.next().unwrap()).await.code(), "quota");
}

#[tokio::test]
async fn records_left_by_a_zones_past_policies_are_bounded() {
    let world = World::new().await;
    world.small().await;
    let mut policies = texts();
    assert_eq!(world.put("one", &policies.next().unwrap()).await.status, 200);
    let kept = world.api.uploads.publisher.record_index().read().minted(&shop()).unwrap().kept_bytes;
    assert!(kept > ENDED_KEY_BYTES, "{kept}");
    // Room for one more of the same length.
    let most = u64::from(ZONE_POLICIES_MIN) * ENDED_BYTES_PER_POLICY;
    world.had_minted(|minted| minted.kept_bytes = most - kept).await;
    assert_eq!(world.put("one", &policies.next().unwrap()).await.status, 200);
    world.wait(DAY_MS);
    let refused = world.put("one", &policies.next().unwrap()).await;
    assert!(refused.code() == "quota" && refused.text.contains("past and present"), "{refused:?}");
}

#[tokio::test]
async fn a_clock_that_was_ahead_does_not_lock_a_zone_out() {
    let world = World::new().await;
    world.had_minted(|minted| minted.free_ms = NOW_S * 1_000 + 365 * DAY_MS).await;
    assert_eq!(world.put("one", "region: EU").await.status, 200);
}

#[tokio::test]
async fn names_left_behind_by_a_zone_are_bounded() {
    let world = World::new().await;
    let limits = json!({ "limits": { "keys_max": 1 } }).to_string();
    assert_eq!(world.call("PATCH", "/v1/zones/shop", Who::Operator, limits).await.status, 200);
    let names: Vec<String> = (0..50).map(|n| format!("n{n}.shop.example")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    // Every hostname leaves a tombstone, and so do the certificates and the secret.
    for names in [&names[..49], &names[..1], &names[49..]] {
        let made = world.shop("POST", "certificates", &upload(names)).await.json();
        let path = format!("certificates/{}", made["id"].as_str().unwrap());
        assert_eq!(world.shop("DELETE", &path, &json!({})).await.status, 200);
    }
    for n in 0..ENDED_PER_KEY - 53 {
        assert_eq!(world.put(&format!("s{n}"), "region: EU").await.status, 200);
        assert_eq!(world.shop("DELETE", &format!("secrets/s{n}"), &json!({})).await.status, 200);
    }
    let refused = world.put("new", "region: EU").await;
    assert!(refused.code() == "quota" && refused.text.contains("has deleted 100 hostnames"), "{refused:?}");
    assert!(refused.text.contains("eplace the certificate under its id"), "{refused:?}");
    let restarted = world.rival_uploads();
    assert_eq!(put_by(&restarted, "new", "region: EU").await.unwrap_err().code(), Code::Quota);
    assert_eq!(world.put("s0", "region: EU").await.status, 200, "a name that comes back");
    assert_eq!(world.put("s0", "region: EU").await.status, 200);
}

#[tokio::test]
async fn an_unused_key_is_destroyed_and_the_policy_has_the_next_version_after_that() {
    let world = World::new().await;
    let (uploads, mut retirement) = (&world.api.uploads, world.retirement());
    assert_eq!(world.put("one", "region: EU").await.status, 200);
    let first = World::key_of(uploads, "one");
    let public = |policy: &PolicyRef| uploads.publisher.record_index().read().policy(policy).unwrap().record.public_key;
    let key = public(&first);
    // A policy key in use stays, for any length of time.
    retirement.look(u64::MAX).await.unwrap();
    world.wait(10 * POLICY_UNUSED_MS);
    retirement.look(u64::MAX).await.unwrap();
    assert_eq!(world.state(&first), State::Active);
    assert_eq!(world.shop("DELETE", "secrets/one", &json!({})).await.status, 200);
    retirement.look(u64::MAX).await.unwrap();
    assert_eq!(world.state(&first), State::Active, "not before its delay");
    world.wait(POLICY_UNUSED_MS);
    retirement.look(u64::MAX).await.unwrap();
    assert_eq!(world.state(&first), State::Retiring);
    // A process that was restarted in between continues where the other one stopped.
    world.retirement().look(u64::MAX).await.unwrap();
    assert_eq!(world.state(&first), State::Destroyed);
    let ciphertext = RecordKey::PolicyCiphertext(first.id.0, first.version, cinnabar_authority_api::Generation::FIRST);
    assert!(!uploads.publisher.record_index().read().standing(&ciphertext).live, "its ciphertext ended");
    let canonical = uploads.publisher.record_index().read().policy(&first).unwrap().record.canonical.clone();
    assert_eq!(canonical, "-", "it stays for good, as short as it can be");
    assert_eq!(world.put("one", "region: EU").await.status, 200);
    let second = World::key_of(uploads, "one");
    assert_eq!((second.id, second.version.get()), (first.id, 2));
    assert!(public(&first) == key && public(&second) != key, "a version's key never changes");
    retirement.look(u64::MAX).await.unwrap();
    assert_eq!(world.state(&first), State::Destroyed, "for good");
}

#[tokio::test]
async fn a_key_that_another_process_uses_meanwhile_is_not_destroyed() {
    let world = World::new().await;
    let (uploads, mut retirement) = (&world.api.uploads, world.retirement());
    assert_eq!(world.put("one", "region: EU").await.status, 200);
    let policy = World::key_of(uploads, "one");
    assert_eq!(world.shop("DELETE", "secrets/one", &json!({})).await.status, 200);
    retirement.look(0).await.unwrap();
    world.wait(POLICY_UNUSED_MS);
    // One upload is faster than the retirement, which does not see it; the other is slower.
    let (quick, slow) = (world.rival_uploads(), world.rival_uploads());
    let quicker = put_by(&quick, "quick", "region: EU").await.unwrap();
    retirement.look(quicker - 1).await.unwrap();
    assert_eq!(world.state(&policy), State::Retiring);
    assert_eq!(put_by(&slow, "slow", "region: EU").await.unwrap_err().code(), Code::Conflict);
    retirement.look(quicker).await.unwrap();
    assert_eq!(world.state(&policy), State::Retiring, "what was written before it retired is not all known yet");
    let followed = world.follow(&uploads.publisher);
    retirement.look(followed).await.unwrap();
    assert_eq!(world.state(&policy), State::Retiring, "the quicker one's secret is under it");
    // New secrets use the next version; the old one ends once nothing uses it.
    world.follow(&slow.publisher);
    put_by(&slow, "slow", "region: EU").await.unwrap();
    assert_eq!(World::key_of(&slow, "slow").version.get(), 2);
    world.follow(&uploads.publisher);
    assert_eq!(world.shop("DELETE", "secrets/quick", &json!({})).await.status, 200);
    retirement.look(world.follow(&uploads.publisher)).await.unwrap();
    assert_eq!(world.state(&policy), State::Destroyed);
}

#[tokio::test]
async fn a_certificate_is_renewed_without_its_key_while_its_policys_key_retires() {
    let world = World::new().await;
    let key = new_key();
    let renewed = || certificate_for(&["www.shop.example"], &key, |_| ());
    let body = json!({ "certificate": renewed(), "private_key": key.serialize_pem(), "policy": "region: EU" });
    let made = world.shop("POST", "certificates", &body).await.json();
    let (publisher, id) = (&world.api.uploads.publisher, made["id"].as_str().unwrap());
    let name = RecordKey::Cert(shop(), id.parse().unwrap());
    let before = publisher.read::<Cert>(&name).await.unwrap().unwrap().into_content().unwrap();
    let retire = publisher.transact::<_, Problem>(|record_index| {
        let mut record = record_index.policy(&before.policy).unwrap().record.clone();
        record.state = State::Retiring;
        let mut plan = Plan::new();
        plan.put(record);
        Ok((plan, ()))
    });
    retire.await.unwrap();
    let answer = world.shop("PUT", &format!("certificates/{id}"), &json!({ "certificate": renewed() })).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    let after = publisher.read::<Cert>(&before.key()).await.unwrap().unwrap().into_content().unwrap();
    assert_eq!((after.policy, after.wrapped_key), (before.policy, before.wrapped_key));
}
