//! Callers cannot fill the audit log.

use serde_json::Value;

use super::world::{World, upload};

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
