//! Calls that replace keys: rejections before any change.

use serde_json::json;

use super::world::{Who, World};

#[tokio::test]
async fn requests_to_start_or_change_a_rotation_need_complete_and_valid_fields() {
    let world = World::new().await;
    let before = world.touched();
    for (path, body, code) in [
        ("rotation:start", json!({}), "missing-field"),
        ("rotation:start", json!({ "because": "boredom" }), "invalid-field"),
        ("rotation:start", json!({ "because": "machines" }), "missing-field"),
        ("rotation:start", json!({ "because": "routine", "machines": ["fra-1"] }), "exclusive-fields"),
        ("rotation:start", json!({ "because": "machines", "machines": ["FRA"] }), "invalid-field"),
        ("rotation:change", json!({}), "missing-field"),
        ("rotation:change", json!({ "change": "stop" }), "invalid-field"),
        ("rotation:change", json!({ "change": "exclude" }), "missing-field"),
        ("rotation:change", json!({ "change": "pause", "force": true }), "unknown-field"),
    ] {
        let refused = world.call("POST", &format!("/v1/{path}"), Who::Operator, body.to_string()).await;
        assert_eq!(refused.code(), code, "{path} {body}: {refused:?}");
    }
    let restriction = r#"{"policy":"dc: fra","acknowledge":["x"]}"#;
    let refused = world.call("PUT", "/v1/restriction", Who::Operator, restriction).await;
    assert_eq!(refused.code(), "invalid-field");
    assert_eq!(world.touched(), before);
}
