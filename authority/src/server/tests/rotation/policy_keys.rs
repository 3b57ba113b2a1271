//! Tests that a policy key belongs to one generation, and ends with it.

use super::*;
use crate::problem::Problem;
use crate::restore::actions::Actions;
use crate::restore::generations::{Switch, missed, put};
use crate::server::tests::wrapping::{put as put_record, rotate as prepare};

/// Runs a routine rotation to its end. `kept` gets every ciphertext that was ever in the store.
async fn rotate(world: &World, process: &Process, edges: &mut [Edge], kept: &mut Vec<PolicyCiphertext>) {
    process.rotations.start("eve", Because::Routine, false).await.unwrap();
    for _ in 0..20 {
        for edge in &mut *edges {
            edge.live(process).await;
        }
        let news = records::<PolicyCiphertext>(world, process);
        kept.extend(news.into_iter().filter(|one| !kept.contains(one)).collect::<Vec<_>>());
        if process.rotation().state == "ended" {
            return;
        }
        process.rotations.look().await.unwrap();
        process.wrapping.look().await.unwrap();
    }
    panic!("it stands still: {:?}", process.rotation());
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_routine_rotation_old_files_open_nothing_new_and_new_machines_nothing_old() {
    let (world, mut edges) = (World::new().await, Edge::all());
    add(&world, 0, "region: EU").await;
    let process = Process::new(&world).await;
    let (mut stolen, mut late) = (Edge::all().swap_remove(0), Edge::all().swap_remove(1));
    stolen.live(&process).await;
    let (mut kept, before) = (Vec::new(), records::<Cert>(&world, &process));
    rotate(&world, &process, &mut edges, &mut kept).await;
    world.follow(&world.api.uploads.publisher);
    add(&world, 1, "region: EU").await;
    world.follow(&process.issuer.publisher);
    let after = records::<Cert>(&world, &process);
    late.live(&process).await;
    assert_eq!((readable(&stolen, &kept, &before).len(), readable(&late, &kept, &after).len()), (1, 2));
    assert_eq!(readable(&stolen, &kept, &after), BTreeSet::new(), "files from before the rotation");
    assert_eq!(readable(&late, &kept, &before), BTreeSet::new(), "old bytes from the log");
    let record_index = process.issuer.publisher.record_index().read();
    assert_eq!(record_index.policy(&before[0].policy).unwrap().record.state, State::Destroyed);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_says_when_a_rotation_is_due() {
    let world = World::new().await;
    let due = async || json!(Process::new(&world).await.rotations.status())["due_on"].clone();
    assert!(due().await.is_null(), "there is no policy key");
    add(&world, 0, "region: EU").await;
    assert!(due().await.is_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_before_a_rotation_keeps_the_switch_or_is_refused() {
    let (world, mut edges) = (World::new().await, Edge::all());
    add(&world, 0, "region: EU").await;
    // This process gets no changes from now on: it has the records of the backup.
    let backup = world.rival_uploads();
    let process = Process::new(&world).await;
    rotate(&world, &process, &mut edges, &mut Vec::new()).await;
    let actions = Actions::read(&world.audit_file(), 0).unwrap();
    let public_key = bytes::Bytes::from(process.issuer.keys.public_key(SECOND).await.unwrap());
    {
        let now = process.issuer.publisher.record_index().read();
        assert_eq!(now.systems()[&SECOND].public_key, public_key);
        assert_eq!(missed(&now, actions.switch(), &[SECOND]).unwrap(), None, "a backup from after the rotation");
    }
    let record_index = backup.publisher.record_index().read();
    let refused = missed(&record_index, actions.switch(), &[SECOND]).unwrap_err();
    assert!(refused.detail().contains("secret key of generation 1"), "{refused:?}");
    let switch = missed(&record_index, actions.switch(), &[Generation::FIRST, SECOND]).unwrap().unwrap();
    assert_eq!((switch.old, switch.new, &switch.because), (Generation::FIRST, SECOND, &Because::Routine));
    let mut plan = Plan::new();
    put(&record_index, &mut plan, switch, &public_key);
    let written: Vec<RecordKey> = plan.keys().cloned().collect();
    assert_eq!(written, [RecordKey::System(Generation::FIRST), RecordKey::System(SECOND), RecordKey::Rotation(SECOND)]);
}

#[tokio::test]
async fn a_switch_that_is_written_back_resumes_a_rotation_that_is_paused_in_the_backup() {
    let world = World::new().await;
    world.unseal().await;
    let (publisher, new) = (&world.api.uploads.publisher, prepare(&world).await);
    let current = || publisher.record_index().read().rotations().current().unwrap().clone();
    let (resumed, mut paused) = (current(), current());
    paused.paused = true;
    put_record(&world, paused).await;
    let switch = Switch { old: Generation::FIRST, new, because: Because::Routine, at_ms: 1 };
    let written = publisher.transact(|record_index| {
        let mut plan = Plan::new();
        put(record_index, &mut plan, &switch, &record_index.systems()[&new].public_key);
        Ok::<_, Problem>((plan, ()))
    });
    written.await.unwrap();
    assert_eq!(current(), resumed);
    assert_eq!(publisher.record_index().read().active_system().unwrap().generation, new);
}
