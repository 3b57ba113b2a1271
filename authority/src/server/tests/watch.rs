//! Tests of the warnings for customers and operators about policies that lost holders after a certificate was stored.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_authority_api::report::Report;
use cinnabar_authority_api::{DataCenterId, MachineId, proto};
use serde_json::{Value, json};

use super::world::{Who, World, upload};
use crate::fleet::preview::RoundTrips;
use crate::fleet::reports::{Reports, SILENT_MS};
use crate::watch::Watch;

/// Data centers in the European Union.
const EU: [&str; 4] = ["ams", "fra", "par", "waw"];

struct Watched {
    world: World,
    watch: Arc<Watch>,
    reports: Arc<Reports>,
    measured: Arc<ArcSwap<RoundTrips>>,
    certificate: String,
}

fn dc(name: &str) -> DataCenterId {
    name.parse().unwrap()
}

impl Watched {
    /// Stores a certificate only for the European Union, while all data centers work.
    async fn new() -> Self {
        let mut world = World::new().await;
        let (reports, measured) = world.serve_machines();
        let watch = world.api.watch.get().unwrap().clone();
        let mut body = upload(&["www.shop.example"]);
        body["policy"] = "region: EU".into();
        let stored = world.shop("POST", "certificates", &body).await;
        assert_eq!(stored.status, 201, "{stored:?}");
        let certificate = format!("certificates/{}", stored.json()["id"].as_str().unwrap());
        Self { world, watch, reports, measured, certificate }
    }

    /// Codes of the warnings, which must be the same at the certificate and in the list of all certificates.
    async fn warnings(&self) -> Vec<String> {
        self.watch.look();
        let one = self.world.shop("GET", &self.certificate, &Value::Null).await.json();
        let all = self.world.shop("GET", "certificates", &Value::Null).await.json();
        assert_eq!(one["warnings"], all["certificates"][0]["warnings"]);
        let warnings = one["warnings"].as_array().unwrap();
        warnings.iter().map(|warning| warning["code"].as_str().unwrap().to_owned()).collect()
    }

    async fn drain(&self, center: &str) {
        let body = json!({ "data_center": center, "force": true });
        let drained = self.world.call("POST", "/v1/data_centers:drain", Who::Operator, body.to_string()).await;
        assert_eq!(drained.status, 200, "{drained:?}");
    }

    async fn alarms(&self) -> Value {
        self.world.call("GET", "/v1/alarms", Who::Operator, "").await.json()
    }

    fn report(&self, center: &str) {
        let machine: MachineId = format!("{center}-1").parse().unwrap();
        let report: Report = proto::ReportRequest::default().try_into().unwrap();
        self.reports.take(&machine, &dc(center), report, |_| true).unwrap();
    }
}

#[tokio::test]
async fn customers_and_operators_see_when_a_policy_loses_its_holders() {
    let watched = Watched::new().await;
    assert!(watched.warnings().await.is_empty());
    assert_eq!(watched.alarms().await["alarms"], json!([]));
    watched.drain("ams").await;
    assert!(watched.warnings().await.is_empty(), "three are enough for the zone");
    watched.drain("fra").await;
    assert_eq!(watched.warnings().await, ["few-holders"]);
    let alarms = watched.alarms().await;
    assert_eq!((&alarms["policies"][0]["holders"], &alarms["policies"][0]["zone"]), (&json!(2), &json!("shop")));
    assert!(alarms["alarms"][0].as_str().unwrap().contains("Only 2 data centers hold `region: EU`"), "{alarms}");
    for center in ["par", "waw"] {
        watched.drain(center).await;
    }
    assert_eq!(watched.warnings().await, ["no-holders"]);
    assert_eq!(watched.alarms().await["without_holders"], 1);
}

#[tokio::test]
async fn a_customer_who_accepted_few_holders_is_warned_only_of_fewer() {
    let watched = Watched::new().await;
    let mut body = upload(&["fr.shop.example"]);
    body["policy"] = "country: FR or country: PL".into();
    body["acknowledge"] = json!(["few-holders"]);
    assert_eq!(watched.world.shop("POST", "certificates", &body).await.status, 201);
    watched.watch.look();
    let alarms = watched.alarms().await;
    assert_eq!((&alarms["alarms"], &alarms["below_minimum"]), (&json!([]), &json!(1)));
    watched.drain("par").await;
    watched.watch.look();
    assert!(watched.alarms().await["alarms"][0].as_str().unwrap().contains("; the zone wants 2 holders."));
}

#[tokio::test]
async fn machines_that_fall_silent_hold_nothing_until_they_report_again() {
    let watched = Watched::new().await;
    let weak = || {
        watched.watch.look();
        watched.watch.alarms().policies.iter().map(|policy| policy.holders).collect::<Vec<_>>()
    };
    tokio::time::pause();
    tokio::time::advance(Duration::from_millis(SILENT_MS)).await;
    assert!(weak().is_empty(), "all were silent since the start, which says nothing about them");
    watched.report("fra");
    assert_eq!(weak(), [1]);
    EU.iter().filter(|center| **center != "fra").for_each(|center| watched.report(center));
    assert!(weak().is_empty());
}

#[tokio::test]
async fn a_region_that_became_much_slower_is_named_with_both_waits() {
    let watched = Watched::new().await;
    let to_all = |ms: f64| -> HashMap<_, _> { EU.iter().map(|center| (dc(center), ms)).collect() };
    let measure = |ms| {
        let rows = BTreeMap::from([("iad", to_all(ms)), ("bom", to_all(120.0))]);
        watched.measured.store(Arc::new(rows.into_iter().map(|(from, row)| (dc(from), row)).collect()));
    };
    assert!(watched.warnings().await.is_empty(), "no wait was known when it was stored");
    // The customer stores the certificate again after the waits were measured.
    let record_index = watched.world.api.uploads.publisher.record_index().clone();
    let accepted = {
        let record_index = record_index.read();
        let policy = record_index.certs().values().next().unwrap().policy.id.0;
        record_index.accepted(&"shop".parse().unwrap(), &policy).unwrap().clone()
    };
    let waits_ms = vec![("APAC".to_owned(), 120), ("ENAM".to_owned(), 90)];
    let accepted = cinnabar_authority_api::records::Accepted { waits_ms, ..accepted };
    let written = watched.world.api.uploads.publisher.transact(|_| {
        let mut plan = crate::records::publisher::Plan::new();
        plan.put(accepted.clone());
        Ok::<_, crate::problem::Problem>((plan, ()))
    });
    written.await.unwrap();
    measure(100.0);
    assert!(watched.warnings().await.is_empty());
    measure(200.0);
    assert_eq!(watched.warnings().await, ["slower-region"]);
    let shown = watched.world.shop("GET", &watched.certificate, &Value::Null).await.json();
    assert_eq!(shown["warnings"][0]["regions"], json!(["ENAM"]));
    assert!(shown["warnings"][0]["message"].as_str().unwrap().contains("ENAM 200 ms (90 ms)"), "{shown}");
}
