//! A new format of records is written once every machine reads it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_authority_api::records::{FORMAT, KeyKind, Revoked};
use cinnabar_authority_api::{MachineId, proto};
use cinnabar_runtime::env::SystemClock;
use serde_json::json;

use super::world::{DAY_S, World, certificate_for, new_key, upload, upload_until};
use crate::fleet::format::look;
use crate::fleet::reports::Reports;
use crate::problem::Problem;
use crate::records::publisher::Plan;
use crate::records::serving;

/// Number of renewals while an older edge node runs.
const RENEWALS: usize = 50;

fn report(reports: &Reports, machine: &MachineId, record_format: u32) {
    let report = proto::ReportRequest { record_format, ..Default::default() };
    // Machines report every ten seconds; this makes the next report possible immediately.
    reports.forget(machine);
    reports.take(machine, &"fra".parse().unwrap(), report.try_into().unwrap(), |_| true).unwrap();
}

#[tokio::test]
async fn a_new_format_waits_for_the_last_machine_and_then_stays() {
    let world = World::in_format(1).await;
    let publisher = &world.api.uploads.publisher;
    let old_edge = publisher.directory().read().verifier().clone().reading(1);
    let refused = || {
        let store = world.store.0.lock();
        // Edge nodes ignore replaced certificates.
        let read = store.records.iter().filter(|(key, _)| !key.starts_with(b"undo/"));
        read.filter(|(key, (record, _))| old_edge.read_any(key, record).is_err()).count()
    };
    let reports = Reports::new(Arc::new(SystemClock), Arc::default());
    let machines: Vec<MachineId> = publisher.directory().read().machines().keys().cloned().collect();
    let (last, others) = machines.split_last().unwrap();
    assert_eq!(look(publisher.directory(), &reports, FORMAT), 1, "nobody has reported");
    others.iter().for_each(|machine| report(&reports, machine, FORMAT.into()));
    assert_eq!(look(publisher.directory(), &reports, FORMAT), 1, "one has not");
    // Builds from before the second format do not report the formats that they read.
    report(&reports, last, 0);

    let key = new_key();
    let body = || json!({ "certificate": certificate_for(&["www.shop.example"], &key, |_| ()) });
    let mut first = body();
    first["private_key"] = key.serialize_pem().into();
    let made = world.shop("POST", "certificates", &first).await.json();
    let renew = async || {
        let answer = world.shop("PUT", &format!("certificates/{}", made["id"].as_str().unwrap()), &body()).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    };
    for _ in 0..RENEWALS {
        renew().await;
        assert_eq!(look(publisher.directory(), &reports, FORMAT), 1);
    }
    assert_eq!(refused(), 0);

    // A revoked machine does not delay the new format.
    let revoke = publisher.transact::<_, Problem>(|_| {
        let mut plan = Plan::new();
        plan.put(Revoked { id: last.clone(), at_ms: 1, reason: "gone".to_owned() });
        Ok((plan, ()))
    });
    revoke.await.unwrap();
    assert_eq!(look(publisher.directory(), &reports, FORMAT), FORMAT);
    renew().await;
    assert_eq!(refused(), 3, "the records of the certificate and of its name, and what its zone accepted");
    // Another process has no reports yet, and continues in the format that the store has.
    let restarted = world.rival_uploads();
    let silent = Reports::new(Arc::new(SystemClock), Arc::default());
    assert_eq!(look(restarted.publisher.directory(), &silent, FORMAT), FORMAT);
}

#[tokio::test]
async fn names_list_all_of_their_certificates_once_every_machine_can_choose() {
    let world = World::in_format(1).await;
    let name = "www.shop.example";
    let until = |days| upload_until(name, days);
    let long = world.stored(&until(90)).await;
    // In the first format the time of the record is that of the upload.
    world.clock.ahead_ms.store(1, Ordering::Relaxed);
    let short = world.stored(&until(3)).await;
    world.clock.ahead_ms.store(2, Ordering::Relaxed);
    let day = world.stored(&until(1)).await;
    assert_eq!(world.serving(name), [(KeyKind::Ecdsa, day.clone())], "an older machine cannot choose");
    world.clock.ahead_ms.store(4 * DAY_S * 1_000, Ordering::Relaxed);
    assert_eq!(world.shop("DELETE", &format!("certificates/{day}"), &json!({})).await.status, 200);
    assert_eq!(world.serving(name), [(KeyKind::Ecdsa, long.clone())], "the later one has ended");

    let publisher = &world.api.uploads.publisher;
    publisher.directory().write().raise_format(FORMAT);
    serving::run(publisher, &*world.clock).await;
    assert_eq!(world.serving(name), [(KeyKind::Ecdsa, short), (KeyKind::Ecdsa, long)]);
    let written = world.touched();
    serving::run(publisher, &*world.clock).await;
    assert_eq!(world.touched(), written, "there is nothing left to write");
}

#[tokio::test]
async fn certificates_served_in_the_first_format_still_serve_after_a_restart() {
    let world = World::in_format(1).await;
    let name = "www.shop.example";
    let served_after = async |ahead_ms: u64, id: &str| {
        assert_eq!(world.serving(name)[0].1, id, "{ahead_ms}");
        let written = world.touched();
        serving::run(&world.api.uploads.publisher, &*world.clock).await;
        assert_eq!(world.touched(), written, "{ahead_ms}: another certificate serves");
    };
    world.clock.ahead_ms.store(5_000, Ordering::Relaxed);
    let first = world.stored(&upload(&[name])).await;
    // The clock was ahead.
    world.clock.ahead_ms.store(0, Ordering::Relaxed);
    let second = world.stored(&upload(&[name])).await;
    served_after(0, &second).await;
    // In the first format, every change of a certificate counts as an upload.
    world.clock.ahead_ms.store(9_000, Ordering::Relaxed);
    let changed = world.shop("PUT", &format!("certificates/{first}"), &json!({ "served_by": "country: DE" })).await;
    assert_eq!(changed.status, 200, "{changed:?}");
    served_after(9_000, &first).await;
}
