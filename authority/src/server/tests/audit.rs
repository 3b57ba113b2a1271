//! Callers cannot fill the audit log.

use std::sync::atomic::Ordering;

use cinnabar_runtime::config::Bytes;
use serde_json::{Value, json};

use super::world::{DAY_S, NOW_S, Who, World, upload};
use crate::audit::AuditConfig;
use crate::restore::actions::Actions;

fn log(world: &World) -> String {
    std::fs::read_to_string(world.audit_file()).unwrap()
}

/// An upload whose names need 20 KB.
fn large_upload() -> Value {
    let long = "a".repeat(58);
    let names: Vec<String> = (0..80).map(|n| format!("{long}.{long}.{long}.{long}.n{n}.shop.example")).collect();
    upload(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

#[tokio::test]
async fn a_refused_upload_writes_one_short_line() {
    let (world, body) = (World::new().await, large_upload());
    let stored = world.shop("POST", "certificates", &body).await;
    assert_eq!(stored.status, 201, "{}", stored.text);
    let before = log(&world).len();
    let refused = world.shop("POST", "certificates", &body).await;
    assert_eq!(refused.status, 409, "{}", refused.text);
    let written = log(&world).split_off(before);
    assert!(written.len() < 512, "{} bytes", written.len());
    let line: Value = serde_json::from_str(&written).unwrap();
    assert_eq!(line["action"], "refuse request");
    assert_eq!(line["details"]["problem"], refused.code());
}

#[tokio::test]
async fn a_zone_that_has_spent_its_budget_can_only_delete_until_the_next_day() {
    let world = World::new().await;
    world.audit.configure(AuditConfig { zone_budget: Bytes(16 * 1024), ..AuditConfig::default() });
    let stored = world.shop("POST", "certificates", &large_upload()).await.json();
    let (before, body) = (world.touched(), upload(&["shop.example"]));
    let refused = world.shop("POST", "certificates", &body).await;
    assert!(refused.code() == "quota" && refused.text.contains("audit.zone_budget"), "{}", refused.text);
    assert_eq!(world.touched(), before);
    let others = upload(&["other.example"]).to_string();
    assert_eq!(world.call("POST", "/v1/zones/other/certificates", Who::Token(&world.other), others).await.status, 201);
    let path = format!("/v1/zones/shop/certificates/{}", stored["id"].as_str().unwrap());
    assert_eq!(world.call("DELETE", &path, Who::Token(&world.shop), "").await.status, 200);
    world.clock.ahead_ms.store(DAY_S * 1_000, Ordering::Relaxed);
    assert_eq!(world.shop("POST", "certificates", &body).await.status, 201);
}

#[tokio::test]
async fn the_reserve_refuses_zones_and_lets_operators_revoke() {
    let mut world = World::new().await;
    world.serve_machines();
    world.audit.configure(AuditConfig { reserve: Bytes(u64::MAX), ..AuditConfig::default() });
    let before = world.touched();
    let refused = world.shop("POST", "certificates", &upload(&["shop.example"])).await;
    assert!(refused.status == 503 && refused.text.contains("reserved for operators"), "{}", refused.text);
    assert_eq!(world.touched(), before);
    let body = json!({ "machines": ["fra-1"], "reason": "stolen" }).to_string();
    let revoked = world.call("POST", "/v1/machines:revoke", Who::Operator, body).await;
    assert!(revoked.status < 300 && log(&world).contains("revoke machines"), "{}", revoked.text);
}

#[tokio::test]
async fn a_restore_notices_removed_segments_that_are_newer_than_its_backup() {
    let world = World::new().await;
    world.audit.configure(AuditConfig { segment_size: Bytes(1), ..AuditConfig::default() });
    assert_eq!(world.shop("POST", "certificates", &upload(&["shop.example"])).await.status, 201);
    let missing = |backup_s: u64| Actions::read(&world.audit_file(), backup_s * 1_000).unwrap().missing_before_ms;
    assert_eq!(missing(NOW_S - DAY_S), None);
    std::fs::remove_file(world.audit_file().with_extension(format!("{:020}", 1))).unwrap();
    assert_eq!((missing(NOW_S - DAY_S), missing(NOW_S + DAY_S)), (Some(NOW_S * 1_000), None));
}
