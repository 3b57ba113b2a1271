//! Tests of canaries: they follow use, rotations and restrictions, and are never taken for customers' keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cinnabar_authority_api::canary::Profile;
use cinnabar_authority_api::records::{KeyType, State};
use cinnabar_authority_api::{CertId, proto};
use serde_json::{Value, json};

use super::world::{DAY_S, Who, World, upload};
use super::wrapping::{end_unused, put, restrictions, rotate, stored, switch};
use crate::canaries::Canaries;
use crate::customers::policies::exposure::Exposure;
use crate::limits::POLICY_UNUSED_MS;
use crate::machines::revoke::blast_radius;
use crate::records::exposed::{Suspect, exposed};
use crate::records::record_index::CertInfo;
use crate::rotation::wrapping::pending;

/// A world whose machines have addresses, with its canaries in the store.
async fn world() -> (World, Arc<Canaries>) {
    let mut world = World::new().await;
    let (reports, _) = world.serve_machines();
    let machines = world.api.uploads.publisher.record_index().read().machines().clone();
    for (id, info) in &machines {
        let mut record = info.record(id);
        record.address = format!("{id}.example:7001");
        put(&world, record).await;
    }
    let canaries = Arc::new(Canaries { uploads: world.api.uploads.clone(), reports, is_on: true });
    assert!(world.api.canaries.set(canaries.clone()).is_ok());
    canaries.look().await.unwrap();
    (world, canaries)
}

/// The canaries after a check, by profile. Exactly their names are served.
async fn looked(canaries: &Canaries) -> BTreeMap<&'static str, CertInfo> {
    canaries.look().await.unwrap();
    let record_index = canaries.uploads.publisher.record_index().read();
    let served = Profile::all().filter_map(|profile| {
        let listed = &record_index.sni(&profile.hostname())?.certs;
        assert_eq!(listed.len(), 1);
        Some((profile.as_str(), record_index.canaries()[&listed[0].id].clone()))
    });
    let served: BTreeMap<_, _> = served.collect();
    assert_eq!(served.len(), record_index.canaries().len());
    assert!(served.values().all(|canary| canary.key_type == KeyType::P256), "machines probe with P-256");
    served
}

async fn profiles(canaries: &Canaries) -> Vec<&'static str> {
    looked(canaries).await.into_keys().collect()
}

async fn drain(world: &World, center: &str, force: bool) {
    let body = json!({ "data_center": center, "force": force }).to_string();
    let drained = world.call("POST", "/v1/data_centers:drain", Who::Operator, body).await;
    assert_eq!(drained.status, 200, "{drained:?}");
}

#[tokio::test]
async fn canaries_follow_use_and_keep_no_unused_policy_alive() {
    let (world, canaries) = world().await;
    assert_eq!(profiles(&canaries).await, ["eu", "us"], "no machine has the highest tier");
    stored(&world, "eu.shop.example", "region: EU").await;
    let id = stored(&world, "www.shop.example", "not country: FR").await;
    let before = looked(&canaries).await;
    assert!(before.keys().eq(&["eu", "us", "used-1"]), "a standard policy has one canary");
    let touched = world.touched();
    canaries.look().await.unwrap();
    assert_eq!(world.touched(), touched, "a check without work writes nothing");

    assert_eq!(world.shop("DELETE", &format!("certificates/{id}"), &Value::Null).await.status, 200);
    assert_eq!(profiles(&canaries).await, ["eu", "us"]);
    end_unused(&world, POLICY_UNUSED_MS).await;
    let state =
        |name| world.api.uploads.publisher.record_index().read().policy(&before[name].policy).unwrap().record.state;
    assert_eq!([state("used-1"), state("us")], [State::Destroyed, State::Active]);

    let off = Canaries { uploads: canaries.uploads.clone(), reports: canaries.reports.clone(), is_on: false };
    assert!(profiles(&off).await.is_empty());
}

#[tokio::test]
async fn a_standard_profile_without_holders_stays_only_while_customers_use_it() {
    let (world, canaries) = world().await;
    stored(&world, "eu.shop.example", "region: EU").await;
    // The last holder of the canary for the US is drained without force.
    drain(&world, "iad", false).await;
    for center in ["fra", "ams", "waw", "par"] {
        drain(&world, center, true).await;
    }
    assert_eq!(profiles(&canaries).await, ["eu"]);
}

#[tokio::test]
async fn a_canary_is_replaced_before_its_end_and_when_its_policy_key_changes() {
    let (world, canaries) = world().await;
    let record_index = world.api.uploads.publisher.record_index();
    let first = looked(&canaries).await;
    world.clock.ahead_ms.fetch_add(61 * DAY_S * 1_000, Ordering::Relaxed);
    let renewed = looked(&canaries).await;
    assert!(renewed["eu"].spki_sha256 != first["eu"].spki_sha256 && renewed["eu"].policy == first["eu"].policy);

    // The system secret keys are sealed.
    let ids: Vec<CertId> = record_index.read().canaries().keys().cloned().collect();
    restrictions(&world).set("test", "not country: FR", false, false).await.unwrap();
    let restricted = looked(&canaries).await["eu"].policy;
    assert_eq!(record_index.read().rotations().effective(&first["eu"].policy.id.0), Some(restricted.id.0));
    assert_ne!(restricted.id, first["eu"].policy.id);
    restrictions(&world).lift("test", false).await.unwrap();
    let lifted = looked(&canaries).await;
    assert_eq!(lifted["eu"].policy, first["eu"].policy);

    // A machine in France is lost.
    world.unseal().await;
    switch(&world, rotate(&world).await).await;
    assert!(pending(&record_index.read()).is_none(), "no rotation waits for a canary");
    let rotated = looked(&canaries).await;
    assert_ne!(rotated["eu"].spki_sha256, lifted["eu"].spki_sha256);
    let record_index = record_index.read();
    let is_exposed = |info: &CertInfo| {
        Exposure::of(&record_index).reaches(&record_index, record_index.policy(&info.policy).unwrap())
    };
    assert!(is_exposed(&lifted["eu"]) && !is_exposed(&rotated["eu"]));
    assert!(record_index.canaries().keys().eq(&ids), "machines keep their counts");
}

#[tokio::test]
async fn canaries_are_in_no_list_alarm_or_report_about_customers() {
    let (world, canaries) = world().await;
    assert_eq!(profiles(&canaries).await.len(), 2);
    // A customer's certificate would expire soon.
    world.clock.ahead_ms.fetch_add(80 * DAY_S * 1_000, Ordering::Relaxed);
    let watch = world.api.watch.get().unwrap();
    watch.look();
    assert_eq!((watch.alarms().lines(), watch.alarms().below_minimum), (Vec::new(), 0));
    for path in ["/v1/zones", "/v1/certificates"] {
        let listed = world.call("GET", path, Who::Operator, "").await;
        assert!(listed.status == 200 && !listed.text.contains("canary"), "{listed:?}");
    }
    let record_index = world.api.uploads.publisher.record_index().read();
    assert_eq!(exposed(&record_index, &Suspect::System, None, 100).total, 0);
    assert!(blast_radius(&record_index, &["fra-1".parse().unwrap()].into()).certificates.is_empty());
}

#[tokio::test]
async fn nobody_can_take_the_zone_or_the_names_of_canaries() {
    let (world, _) = world().await;
    let id = world.api.uploads.publisher.record_index().read().canaries().keys().next().cloned().unwrap();
    let (touched, zones) = (world.touched(), &world.api.zones);
    for (zone, domain) in [("canary.invalid", "a.example"), ("a", "canary.invalid"), ("a", "EU.Canary.Invalid.")] {
        let refused = zones.add("test", zone.parse().unwrap(), &[domain.to_owned()], Default::default()).await;
        assert!(refused.unwrap_err().detail().contains("reserved"), "{zone} {domain}");
    }
    let (shop, domains) = ("shop".parse().unwrap(), ["eu.canary.invalid".to_owned()]);
    let refused = zones.change("test", &shop, Some(&domains), Default::default()).await;
    assert!(refused.unwrap_err().detail().contains("reserved"));
    let body = upload(&["eu.canary.invalid"]);
    assert_eq!(world.shop("POST", "certificates", &body).await.code(), "hostname-outside-zone");
    let one = format!("certificates/{id}");
    for (method, rest, body) in [
        ("POST", "certificates", &body),
        ("PUT", &one, &body),
        ("DELETE", &one, &Value::Null),
        ("POST", "tokens", &json!({ "name": "x" })),
    ] {
        for who in [Who::Token(&world.shop), Who::Operator] {
            let refused = world.call(method, &format!("/v1/zones/canary.invalid/{rest}"), who, body.to_string()).await;
            assert!([403, 404].contains(&refused.status), "{method} {rest}: {refused:?}");
        }
    }
    assert_eq!(world.touched(), touched);
}

#[tokio::test]
async fn shares_add_up_the_reports_and_name_the_worst_and_the_silent_data_centers() {
    let (world, canaries) = world().await;
    let id = looked(&canaries).await["eu"].candidate.id.to_string();
    // Failed probes among 100: in the last two hours, and before them.
    for (center, now, before) in [("fra", 0, 0), ("ams", 0, 50), ("waw", 1, 0), ("par", 0, 2), ("iad", 9, 0)] {
        let count = |failed: u32| proto::ProbeCount { probes: 100, signed: 100 - failed };
        let windows = vec![count(now), count(now + before), count(now + before)];
        let of = |certificate| proto::CanaryCounts { certificate, windows: windows.clone() };
        let report = proto::ReportRequest { canaries: vec![of(id.clone()), of("0".repeat(32))], ..Default::default() };
        let (machine, center) = (format!("{center}-1").parse().unwrap(), center.parse().unwrap());
        canaries.reports.take(&machine, &center, report.try_into().unwrap(), |_| true).unwrap();
    }
    let answer = world.call("GET", "/v1/canaries", Who::Operator, "").await.json();
    let (us, eu) = (&answer["profiles"][0], &answer["profiles"][1]);
    assert_eq!((&us["machines"], &eu["machines"], &eu["policy"]), (&json!(0), &json!(5), &json!("region: EU")));
    assert_eq!((&eu["hours_2"]["signed"], &eu["days_31"]), (&json!(490), &json!({ "probes": 500, "signed": 438 })));
    let worst: Vec<&Value> = eu["worst"].as_array().unwrap().iter().map(|at| &at["data_center"]).collect();
    assert_eq!(worst, ["iad", "waw", "ams"]);
    assert_eq!((&answer["silent"], &answer["silent_data_centers"]), (&json!(1), &json!(["bom"])));
}
