//! Tests of what a restriction reports: its effects, its refusals, and what it waits for.

use serde_json::json;

use super::world::{World, upload};
use super::wrapping::{restrictions, stored};
use crate::problem::Code;

const NOT_FRANCE: &str = "not country: FR";

async fn stored_only_in(world: &World, country: &str) {
    let mut only = upload(&["only.shop.example"]);
    (only["policy"], only["acknowledge"]) = (format!("country: {country}").into(), json!(["few-holders"]));
    world.stored(&only).await;
}

#[tokio::test]
async fn a_dry_run_of_a_restriction_is_refused_like_the_real_run() {
    let world = World::new().await;
    stored_only_in(&world, "FR").await;
    let refused = restrictions(&world).set("test", NOT_FRANCE, false, true).await.unwrap_err();
    assert_eq!(refused.code(), Code::LastHolders);
}

#[tokio::test]
async fn a_restriction_reports_only_work_and_losses_that_exist() {
    let world = World::new().await;
    stored(&world, "www.shop.example", "region: EU").await;
    let restrictions = restrictions(&world);
    let lifted = restrictions.lift("test", false).await.unwrap();
    assert_eq!((lifted.keys, lifted.policies, lifted.index), (0, 0, 0), "there was no restriction");
}

#[tokio::test]
async fn a_machine_without_keys_is_not_named_as_losing_them() {
    let world = World::new().await;
    stored(&world, "www.shop.example", "region: EU").await;
    let restricted = restrictions(&world).set("test", "not country: FR and not country: IN", false, false).await;
    assert_eq!(restricted.unwrap().loses_keys, [("par".parse().unwrap(), 1)].into());
}
