//! A restriction acts on an edge node before the authority has wrapped any key again.

use cinnabar_abe::Policy;
use cinnabar_authority_api::records::{Mode, Restriction};
use cinnabar_authority_api::{MachineId, RecordKey};

use super::{keys, view};
use crate::fixture::{World, generation};
use crate::keyring::Keyring;

fn restriction(text: &str) -> Restriction {
    let compiled = (&Policy::parse(text).unwrap()).into();
    Restriction {
        text: text.to_owned(),
        canonical: text.to_owned(),
        compiled,
        since_ms: 1,
        no_serving: false,
        moved: Vec::new(),
    }
}

#[tokio::test]
async fn a_restricted_node_drops_its_keys_at_once_and_is_no_holder_until_the_lift() {
    let mut world = World::new(Mode::Production);
    let policy = world.policy("country: DE or country: US");
    let cert = world.cert("a.example", 1, &policy);
    world.serve(&cert);
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    let cert = view(&record_index, &cert);
    let holders = || record_index.holders(&cert).data_centers.keys().map(ToString::to_string).collect::<Vec<_>>();
    keyring.key(&cert).await.unwrap();
    assert_eq!(holders(), ["fra", "iad"]);

    let changes = record_index.watch();
    world.store.put(restriction("not country: DE"));
    record_index.catch_up();
    assert!(keyring.key(&cert).await.is_err(), "the key that was in memory still signs");
    assert!(changes.has_changed().unwrap(), "the keyring is not woken");
    keyring.open_all().await;
    assert_eq!((keyring.open_policies(), keyring.shared.customers.len()), (0, 0));
    assert_eq!(holders(), ["iad"]);
    let restarted = Keyring::new(world.store.record_index(None), keys(&world, "DE"));
    assert!(restarted.key(&cert).await.is_err());

    world.store.end::<Restriction>(RecordKey::Restriction);
    record_index.catch_up();
    keyring.key(&cert).await.unwrap();
    assert_eq!(holders(), ["fra", "iad"]);
}

#[tokio::test]
async fn only_the_authority_lifts_a_restriction() {
    let mut world = World::new(Mode::Production);
    let (policy, _) = world.policy("country: DE");
    world.store.put(restriction("not country: DE"));
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    world.store.put_raw(&RecordKey::Restriction.to_bytes(), vec![1; 200]);
    record_index.catch_up();
    assert!(keyring.could_open(&policy).is_err(), "lifted by a forged record");
    world.store.delete_raw(&RecordKey::Restriction);
    record_index.catch_up();
    assert!(keyring.could_open(&policy).is_err(), "lifted by a deletion");
}

#[test]
fn a_restart_lifts_no_restriction_whose_record_is_forged_or_deleted() {
    let (directory, mut world) = (tempfile::tempdir().unwrap(), World::new(Mode::Production));
    world.store.put(restriction("not country: DE"));
    world.store.cover();
    let mut record_index = world.store.record_index(Some(directory.path()));
    for is_forged in [true, false] {
        if is_forged {
            world.store.put_raw(&RecordKey::Restriction.to_bytes(), vec![1; 200]);
        } else {
            world.store.delete_raw(&RecordKey::Restriction);
        }
        record_index.catch_up();
        record_index = world.store.record_index(Some(directory.path()));
        assert!(record_index.is_restricted(), "forged: {is_forged}");
    }
    world.store.end::<Restriction>(RecordKey::Restriction);
    record_index.catch_up();
    assert!(!record_index.is_restricted());
}

#[tokio::test]
async fn a_moved_machine_obeys_and_serving_follows_the_flag() {
    let mut world = World::new(Mode::Production);
    let (policy, _) = world.policy("country: DE");
    world.store.cover();
    let record_index = world.store.record_index(None);
    let keyring = Keyring::new(record_index.clone(), keys(&world, "DE"));
    let [fra, iad]: [MachineId; 2] = ["fra-1", "iad-1"].map(|id| id.parse().unwrap());
    for no_serving in [false, true, false] {
        world.store.put(Restriction { no_serving, moved: vec![fra.clone()], ..restriction("not country: FR") });
        record_index.catch_up();
        assert!(keyring.could_open(&policy).is_err());
        assert_eq!((record_index.may_serve(&fra), record_index.may_serve(&iad)), (!no_serving, true));
    }
    keyring.until_restricted().await;
}

#[test]
fn a_key_counts_as_erased_only_when_the_file_was_replaced() {
    let world = World::new(Mode::Production);
    let held = keys(&world, "DE");
    held.note_stored(Some(generation(1)));
    held.take([(generation(2), world.key("DE"))].into());
    held.forget(&[generation(1)]);
    assert_eq!(held.oldest(), 1);
    held.note_stored(Some(generation(2)));
    assert_eq!(held.oldest(), 2);
}

#[test]
fn after_a_lift_the_narrowed_policy_is_blamed_only_where_the_own_one_is_satisfied() {
    let mut world = World::new(Mode::Production);
    let [lifted, foreign] = ["(country: DE or country: US)", "country: US"]
        .map(|own| world.policy(&format!("({own} and (not cluster:narrowed_00 and not country: DE))")).0);
    let (plain, _) = world.policy("country: DE and country: US");
    world.store.cover();
    let keyring = Keyring::new(world.store.record_index(None), keys(&world, "DE"));
    assert!(keyring.why_not(&lifted).unwrap().contains("a restriction narrowed"));
    for policy in [foreign, plain] {
        assert!(keyring.why_not(&policy).unwrap().contains("do not satisfy"));
    }
}
