//! A new format of records is written once every machine reads it.

use std::sync::Arc;

use cinnabar_authority_api::records::{FORMAT, KeyKind, Revoked};
use cinnabar_authority_api::{MachineId, proto};
use cinnabar_runtime::env::SystemClock;
use serde_json::json;

use super::world::{World, certificate_for, new_key, upload_until};
use crate::fleet::format::look;
use crate::fleet::reports::Reports;
use crate::problem::Problem;
use crate::records::publisher::Plan;
use crate::records::serving;

const NEWER: u8 = FORMAT + 1;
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
    let world = World::before_new_format().await;
    let publisher = &world.api.uploads.publisher;
    let old_edge = publisher.record_index().read().verifier().clone().reading(FORMAT);
    let refused = || {
        let store = world.store.0.lock();
        // Edge nodes ignore replaced and former certificates.
        let read = store.records.iter().filter(|(key, _)| !key.starts_with(b"undo/") && !key.starts_with(b"former/"));
        read.filter(|(key, (record, _))| old_edge.read_any(key, record).is_err()).count()
    };
    let reports = Reports::new(Arc::new(SystemClock), Arc::default());
    let machines: Vec<MachineId> = publisher.record_index().read().machines().keys().cloned().collect();
    let (last, others) = machines.split_last().unwrap();
    assert_eq!(look(publisher.record_index(), &reports, NEWER), FORMAT, "nobody has reported");
    others.iter().for_each(|machine| report(&reports, machine, NEWER.into()));
    assert_eq!(look(publisher.record_index(), &reports, NEWER), FORMAT, "one has not");
    report(&reports, last, FORMAT.into());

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
        assert_eq!(look(publisher.record_index(), &reports, NEWER), FORMAT);
    }
    assert_eq!(refused(), 0);

    // A revoked machine does not delay the new format.
    let revoke = publisher.transact::<_, Problem>(|_| {
        let mut plan = Plan::new();
        plan.put(Revoked { id: last.clone(), at_ms: 1, reason: "gone".to_owned() });
        Ok((plan, ()))
    });
    revoke.await.unwrap();
    assert_eq!(look(publisher.record_index(), &reports, NEWER), NEWER);
    renew().await;
    assert_eq!(refused(), 3, "the records of the certificate and of its name, and what its zone accepted");
    // Another process has no reports yet, and continues in the format that the store has.
    let restarted = world.rival_uploads();
    let silent = Reports::new(Arc::new(SystemClock), Arc::default());
    assert_eq!(look(restarted.publisher.record_index(), &silent, NEWER), NEWER);
}

#[tokio::test]
async fn a_wrong_list_of_a_name_is_rewritten_at_the_start() {
    let world = World::new().await;
    let name = "www.shop.example";
    let long = world.stored(&upload_until(name, 90)).await;
    let short = world.stored(&upload_until(name, 3)).await;
    let publisher = &world.api.uploads.publisher;
    let cut = publisher.transact::<_, Problem>(|record_index| {
        let mut sni = record_index.sni(&name.parse().unwrap()).unwrap();
        sni.certs.truncate(1);
        let mut plan = Plan::new();
        plan.put(sni);
        Ok((plan, ()))
    });
    cut.await.unwrap();
    serving::run(publisher).await;
    assert_eq!(world.serving(name), [(KeyKind::Ecdsa, short), (KeyKind::Ecdsa, long)]);
    let written = world.touched();
    serving::run(publisher).await;
    assert_eq!(world.touched(), written, "there is nothing left to write");
}
