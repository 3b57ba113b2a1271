//! Revocation, rotation and restriction as a thief sees them who keeps old keys and the whole log.
//!
//! Source: docs/threat-model.md#what-a-thief-opens.

mod histories;
mod scene;

use std::sync::Arc;

use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::ZoneId;
use cinnabar_authority_api::http::SecretText;
use cinnabar_thief::{Names, check};

use self::scene::{Scene, Site};
use super::world::{certificate_for, new_key};
use crate::customers::uploads::{Upload, Uploads};
use crate::customers::zones::LimitsChange;
use crate::problem::Problem;

const EU: &str = "region: EU";
const NOT_FRANCE: &str = "not country: FR";

/// An error is a broken promise; every other failure is a panic.
type Verdict = Result<(), String>;

async fn after_revocation() -> Verdict {
    let mut scene = Scene::new().await;
    let (old, _) = scene.upload("old", EU).await;
    let mut thief = scene.steal("fra-1").await;
    scene.revoke("fra-1").await;
    let new = Site::new("new");
    let refused = scene.store(&new, None, EU, &[]).await;
    check(&scene.opened(&mut thief), &scene.reported(None).await, &[new.name.clone()].into())?;
    assert_eq!(refused.unwrap_err(), "rotation-required");
    let risked = Site::new("risked");
    scene.store(&risked, None, EU, &["revoked-machine"]).await.unwrap();
    scene.rotate(Some("fra-1")).await;
    scene.store(&new, None, EU, &[]).await.unwrap();
    let opened = scene.opened(&mut thief);
    check(&opened, &scene.reported(None).await, &[new.name].into())?;
    assert_eq!(opened, Names::from([old, risked.name]));
    Ok(())
}

#[tokio::test]
async fn a_revoked_machine_opens_no_later_key_unless_its_owner_acknowledges_that() {
    after_revocation().await.unwrap();
}

async fn after_rotation() -> Verdict {
    let mut scene = Scene::new().await;
    let (old, _) = scene.upload("old", EU).await;
    let mut thief = scene.steal("fra-1").await;
    scene.rotate(None).await;
    let (new, _) = scene.upload("new", EU).await;
    let opened = scene.opened(&mut thief);
    check(&opened, &scene.reported(Some("fra-1")).await, &[new].into())?;
    assert_eq!(opened, Names::from([old]));
    Ok(())
}

#[tokio::test]
async fn files_stolen_before_a_routine_rotation_open_no_key_stored_after_it() {
    after_rotation().await.unwrap();
}

async fn after_restriction() -> Verdict {
    let mut scene = Scene::new().await;
    let ((live, _), (deleted, id)) = (scene.upload("live", EU).await, scene.upload("deleted", EU).await);
    scene.delete(&id).await;
    let mut earlier = scene.steal("par-1").await;
    assert!(scene.restrict(Some(NOT_FRANCE)).await);
    scene.turn().await;
    if !scene.is_finished() {
        scene.rotate(None).await;
    }
    assert!(scene.is_finished(), "{:?}", scene.status());
    let (new, _) = scene.upload("new", EU).await;
    // The files of the machine that was there all the time, and those of a new one.
    for machine in [scene.join("par").await, "par-1".to_owned()] {
        let mut thief = scene.steal(&machine).await;
        let opened = scene.opened(&mut thief);
        check(&opened, &Names::new(), &thief.seen())?;
    }
    let opened = scene.opened(&mut earlier);
    assert_eq!(opened, Names::from([live, deleted]));
    check(&opened, &scene.reported(None).await, &[new].into())
}

#[tokio::test]
async fn no_machine_in_the_place_of_a_finished_restriction_opens_anything() {
    after_restriction().await.unwrap();
}

async fn while_sealed() -> Verdict {
    let mut scene = Scene::new().await;
    let (old, _) = scene.upload("old", EU).await;
    let mut thief = scene.steal("par-1").await;
    scene.world.keys.reseal().await;
    assert!(scene.restrict(Some(NOT_FRANCE)).await);
    scene.turn().await;
    let (new, _) = scene.upload("new", EU).await;
    let opened = scene.opened(&mut thief);
    let safe = if scene.is_finished() { thief.seen() } else { [new].into() };
    check(&opened, &scene.reported(Some("par-1")).await, &safe)?;
    assert_eq!(opened, Names::from([old]));
    assert!(scene.status().restriction.unwrap().waits_for[0].reason.contains("unseal"));
    Ok(())
}

#[tokio::test]
async fn a_restriction_is_not_called_finished_while_a_machine_there_opens_a_key() {
    while_sealed().await.unwrap();
}

async fn after_replacement() -> Verdict {
    let mut scene = Scene::new().await;
    let ((replaced, id), (deleted, other)) = (scene.upload("www", EU).await, scene.upload("deleted", EU).await);
    let mut thief = scene.steal("fra-1").await;
    scene.revoke("fra-1").await;
    scene.rotate(Some("fra-1")).await;
    scene.delete(&other).await;
    let renewals = [Site::new("www"), Site::new("www")];
    for site in &renewals {
        scene.store(site, Some(&id), EU, &[]).await.unwrap();
    }
    let opened = scene.opened(&mut thief);
    assert_eq!(opened, Names::from([replaced, deleted]));
    check(&opened, &scene.reported(None).await, &renewals.map(|site| site.name).into())
}

#[tokio::test]
async fn stolen_keys_stay_listed_after_their_certificates_are_replaced_or_deleted() {
    after_replacement().await.unwrap();
}

async fn after_second_certificate() -> Verdict {
    let (mut scene, key) = (Scene::new().await, new_key());
    let [first, second] = ["first", "second"].map(|host| Site::with_key(host, &key));
    scene.store(&first, None, "country: DE", &[]).await.unwrap();
    let refused = scene.store(&second, None, "", &[]).await;
    let mut thief = scene.steal("iad-1").await;
    check(&scene.opened(&mut thief), &scene.reported(Some("iad-1")).await, &[first.name].into())?;
    assert_eq!((refused.unwrap_err().as_str(), thief.seen().len()), ("wider-limits", 1));
    Ok(())
}

#[tokio::test]
async fn a_second_certificate_takes_no_key_outside_its_policy() {
    after_second_certificate().await.unwrap();
}

#[tokio::test]
async fn a_deleted_or_narrowed_key_opens_for_new_machines_until_the_next_rotation() {
    let mut scene = Scene::new().await;
    let (narrowed, (deleted, id)) = (Site::new("narrowed"), scene.upload("deleted", EU).await);
    scene.delete(&id).await;
    let id = scene.store(&narrowed, None, EU, &[]).await.unwrap();
    scene.store(&narrowed, Some(&id), "country: DE", &[]).await.unwrap();
    let (gone, early) = (Names::from([deleted, narrowed.name]), scene.join("ams").await);
    let mut thief = scene.steal(&early).await;
    assert_eq!(scene.opened(&mut thief), gone);
    assert_eq!(scene.reported(Some(&early)).await, gone);
    let (live, _) = scene.upload("live", EU).await;
    scene.rotate(None).await;
    let late = scene.join("waw").await;
    let mut thief = scene.steal(&late).await;
    assert_eq!(scene.opened(&mut thief), Names::from([live]));
}

#[tokio::test]
async fn a_restore_forgets_no_key_that_a_lifted_restriction_gave_away() {
    let mut scene = Scene::new().await;
    assert!(scene.restrict(Some(NOT_FRANCE)).await);
    let ((european, _), _) = (scene.upload("eu", EU).await, scene.upload("german", "country: DE").await);
    let backup = scene.back_up();
    assert!(scene.restrict(None).await);
    scene.turn().await;
    let mut thief = scene.steal("par-1").await;
    let (scene, is_restored) = scene.restore(backup).await;
    assert!(is_restored && scene.status().restriction.is_some());
    let open = Names::from([european]);
    assert_eq!((&scene.opened(&mut thief), &scene.reported(Some("par-1")).await), (&open, &open));
}

#[tokio::test]
async fn a_restore_forgets_no_key_that_was_wrapped_for_the_next_generation() {
    let mut scene = Scene::new().await;
    let (old, id) = scene.upload("old", EU).await;
    let backup = scene.back_up();
    scene.rotate(None).await;
    let late = scene.join("ams").await;
    let mut thief = scene.steal(&late).await;
    let (scene, is_restored) = scene.restore(backup).await;
    assert!(is_restored && scene.active().get() == 2);
    // Before it is wrapped again.
    scene.delete(&id).await;
    let open = Names::from([old]);
    assert_eq!((&scene.opened(&mut thief), &scene.reported(Some(&late)).await), (&open, &open));
}

#[tokio::test]
async fn a_lost_key_stays_listed_when_its_policy_gets_a_key_of_a_later_generation() {
    let mut scene = Scene::new().await;
    let backup = scene.back_up();
    let (lost, _) = scene.upload("lost", EU).await;
    let mut thief = scene.steal("fra-1").await;
    let (mut scene, _) = scene.restore(backup).await;
    scene.revoke("fra-1").await;
    scene.rotate(Some("fra-1")).await;
    scene.upload("new", EU).await;
    let open = Names::from([lost]);
    assert_eq!((&scene.opened(&mut thief), &scene.reported(Some("fra-1")).await), (&open, &open));
}

/// Runs a test on its own threads, on which a defect is planted.
#[cfg(debug_assertions)]
fn with_defect<F: Future<Output = Verdict>>(defect: &'static str, test: impl FnOnce() -> F + Send) -> Verdict {
    let plant = move || cinnabar_runtime::simulation::plant(defect);
    let run = move || {
        plant();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().on_thread_start(plant).build();
        runtime.unwrap().block_on(test())
    };
    std::thread::scope(|threads| threads.spawn(run).join().unwrap())
}

#[cfg(debug_assertions)]
#[test]
fn the_thief_finds_every_planted_defect() {
    with_defect("upload-after-revocation", after_revocation).unwrap_err();
    with_defect("policy-key-outlives-rotation", after_rotation).unwrap_err();
    with_defect("restriction-finished-early", after_restriction).unwrap_err();
    with_defect("restriction-finished-early", while_sealed).unwrap_err();
    with_defect("former-not-listed", after_replacement).unwrap_err();
    with_defect("wider-second-certificate", after_second_certificate).unwrap_err();
}

#[test]
fn every_row_of_the_threat_models_table_names_a_test() {
    let page = include_str!("../../../../docs/threat-model.md");
    let section = page.split_once("\n## What a thief opens\n").unwrap().1.split("\n## ").next().unwrap();
    let sources = [
        include_str!("thief.rs"),
        include_str!("thief/histories.rs"),
        include_str!("../../../../tests/system/thief.rs"),
    ];
    let rows: Vec<&str> = section.lines().filter(|line| line.starts_with('|')).skip(2).collect();
    assert!(!rows.is_empty());
    for row in rows {
        let name = row.rsplit('`').nth(1).unwrap_or(row);
        assert!(sources.iter().any(|source| source.contains(&format!("fn {name}()"))), "{row}");
    }
}

/// Sends a certificate and a secret to a process whose records are outdated; returns the certificate's rejection.
async fn upload_late(late: &Arc<Uploads>) -> Problem {
    let (zone, key) = ("shop".parse::<ZoneId>().unwrap(), new_key());
    let upload = Upload {
        certificate: Some(certificate_for(&["new.shop.example"], &key, |_| ())),
        private_key: Some(SecretText::new(key.serialize_pem())),
        policy: Some(EU.to_owned()),
        ..Upload::default()
    };
    // The secret's policy is new, so its policy key is only in the failed write, too.
    let secret = SecretBytes::new(b"secret".to_vec());
    let (cert, secret) = tokio::join!(
        late.create("test", &zone, upload),
        late.put_secret("test", &zone, "api".parse().unwrap(), secret, Upload::default())
    );
    assert!(secret.is_err());
    cert.unwrap_err()
}

#[tokio::test]
async fn an_authority_that_has_missed_a_revocation_sends_no_key_to_the_store() {
    let mut scene = Scene::new().await;
    let (old, _) = scene.upload("old", EU).await;
    let (mut thief, late) = (scene.steal("fra-1").await, scene.world.rival_uploads());
    scene.revoke("fra-1").await;
    upload_late(&late).await;
    assert_eq!(scene.opened(&mut thief), Names::from([old]));
}

#[tokio::test]
async fn the_keys_of_writes_that_failed_are_reported() {
    let mut scene = Scene::new().await;
    scene.upload("old", EU).await;
    let (mut thief, late) = (scene.steal("fra-1").await, scene.world.rival_uploads());
    let limits = LimitsChange { changes_per_minute: Some(9_999), ..LimitsChange::default() };
    scene.world.api.zones.change("test", &"shop".parse().unwrap(), None, limits).await.unwrap();
    assert!(upload_late(&late).await.advice().unwrap().contains("may have reached"));
    scene.world.follow(&scene.world.api.uploads.publisher);
    scene.revoke("fra-1").await;
    let opened = scene.opened(&mut thief);
    assert_eq!(opened.len(), 3);
    check(&opened, &scene.reported(None).await, &Names::new()).unwrap();
}
