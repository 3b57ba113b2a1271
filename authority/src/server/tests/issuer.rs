//! Tests of opening the private halves of policy keys, and of the rejection of any other key in their place.

use cinnabar_abe::envelope::PolicySecretKey;
use cinnabar_authority_api::records::{PolicyCiphertext, PolicyRef};
use cinnabar_runtime::env::SystemRng;
use cinnabar_runtime::random::generator;

use super::world::{World, upload};
use crate::problem::{Code, Problem};
use crate::records::publisher::Plan;

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_key_is_opened_while_unsealed_and_after_it_is_audited() {
    let world = World::new().await;
    assert_eq!(world.shop("POST", "certificates", &upload(&["www.shop.example"])).await.status, 201);
    let publisher = &world.api.uploads.publisher;
    let (policy, record): (PolicyRef, _) = {
        let record_index = publisher.record_index().read();
        let policy = *record_index.uses().policies().next().unwrap();
        (policy, record_index.policy(&policy).unwrap().record.clone())
    };
    let is_audited = || std::fs::read_to_string(world.audit_file()).unwrap().contains("open policy key");
    assert_eq!(world.issuer.policy_key(&policy, "a test").await.unwrap_err().code(), Code::Sealed);
    assert!(!is_audited());
    world.unseal().await;
    let opened = world.issuer.policy_key(&policy, "a test").await.unwrap();
    assert!(*opened.public_key().as_bytes() == record.public_key && is_audited());

    // Signed by mistake: the private half of another key, under the same policy and version.
    let random = &mut generator(&SystemRng).unwrap();
    let (generation, public) = {
        let record_index = publisher.record_index().read();
        let system = record_index.active_system().unwrap();
        (system.generation, system.public_key().unwrap())
    };
    let (compiled, version) = (record.policy().unwrap(), record.version);
    let other = PolicySecretKey::generate(random).encrypt(&public, random, &compiled, b"acme", version.0).unwrap();
    let ciphertext = other.as_bytes().to_vec().into();
    let written = publisher.transact(|_| {
        let mut plan = Plan::new();
        plan.put(PolicyCiphertext { id: record.id, version, generation, ciphertext: bytes::Bytes::clone(&ciphertext) });
        Ok::<_, Problem>((plan, ()))
    });
    written.await.unwrap();
    assert_eq!(world.issuer.policy_key(&policy, "a test").await.unwrap_err().code(), Code::Internal);
}
