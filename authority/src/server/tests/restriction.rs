//! Tests of what a restriction reports: its effects, its refusals, and what it waits for.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use cinnabar_authority_api::records::{Because, Issued, Machine, Rotation, State, System};
use cinnabar_authority_api::{MachineId, proto};
use serde_json::json;

use super::world::{World, upload};
use super::wrapping::{put, restrictions, stored, wrap_all};
use crate::fleet::reports::{Reports, SILENT_MS};
use crate::problem::Code;
use crate::records::exposed::{Suspect, exposed};
use crate::records::holders::Circuit;
use crate::restore::actions::Actions;
use crate::rotation::Rotations;
use crate::rotation::restriction::Wanted;
use crate::server::restriction::apply;
use crate::server::watch::lift_alarm;
use crate::watch::answering;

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

/// The rotations of a world, and its machines' reports.
struct Operator<'a> {
    world: &'a World,
    reports: Arc<Reports>,
    rotations: Rotations,
}

impl<'a> Operator<'a> {
    fn new(world: &'a World) -> Self {
        let reports = Arc::new(Reports::new(world.clock.clone(), Arc::default()));
        let inventory = Arc::new(ArcSwap::new(world.api.uploads.policies.inventory()));
        let rotations = Rotations::new("test", world.issuer.clone(), reports.clone(), inventory);
        Self { world, reports, rotations }
    }

    /// The reasons of the restriction's waits, in one text; empty exactly if it is finished.
    fn waits(&self) -> String {
        let view = self.rotations.status().restriction.unwrap();
        assert_eq!(view.finished, view.waits_for.is_empty());
        view.waits_for.iter().map(|wait| wait.reason.as_str()).collect::<Vec<_>>().join("; ")
    }

    /// Starts a rotation, and writes the records that its end leaves. Machines keep their attributes.
    async fn rotate(&self) {
        self.rotations.start("test", Because::Routine, false).await.unwrap();
        let record_index = self.world.api.uploads.publisher.record_index();
        let rotation = record_index.read().rotations().current().unwrap().clone();
        let machines = record_index.read().machines().clone();
        for (id, info) in &machines {
            let mut record = info.record(id);
            record.issued.push(Issued { generation: rotation.generation, ..record.issued[0].clone() });
            put(self.world, record).await;
        }
        let systems = record_index.read().systems().clone();
        let (old, new) = (&systems[&rotation.replaces], &systems[&rotation.generation]);
        put(self.world, System { state: State::Retiring, ..old.clone() }).await;
        put(self.world, System { state: State::Active, ..new.clone() }).await;
        wrap_all(self.world).await;
        assert!(self.waits().contains("rotation"), "finished before its end");
        put(self.world, System { state: State::Destroyed, ..old.clone() }).await;
        put(self.world, Rotation { ended_ms: 1, ..rotation }).await;
    }

    fn report(&self, machine: &str, oldest_generation: u32) {
        let report = proto::ReportRequest { oldest_generation, ..Default::default() }.try_into().unwrap();
        self.reports.take(&machine.parse().unwrap(), &"par".parse().unwrap(), report, |_| true).unwrap();
    }
}

fn machine(world: &World, id: &str) -> Machine {
    let id: MachineId = id.parse().unwrap();
    world.api.uploads.publisher.record_index().read().machines()[&id].record(&id)
}

/// Gives `par-1` the attributes of another machine, while the inventory says that it is in France.
async fn issue_to_paris(world: &World, issued: Vec<Issued>) {
    put(world, Machine { issued, ..machine(world, "par-1") }).await;
}

#[tokio::test]
async fn a_restriction_is_finished_only_after_its_own_rotation_and_the_erasure_of_old_keys() {
    let world = World::new().await;
    let (operator, restrictions) = (Operator::new(&world), restrictions(&world));
    stored(&world, "www.shop.example", "region: EU").await;
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    for wait in ["an unseal", "1 customer key to be wrapped", "a rotation"] {
        assert!(operator.waits().contains(wait), "{}", operator.waits());
    }
    world.unseal().await;
    wrap_all(&world).await;
    assert!(operator.waits().starts_with("a rotation"), "{}", operator.waits());
    stored(&world, "during.shop.example", "region: EU").await;
    operator.rotate().await;
    operator.report("par-1", 1);
    assert!(operator.waits().contains("erased"), "{}", operator.waits());
    operator.report("par-1", 2);
    assert_eq!(operator.waits(), "");
    let record_index = world.api.uploads.publisher.record_index();
    assert_eq!(exposed(&record_index.read(), &Suspect::Rotations, None, usize::MAX).total, 1, "the key from before");

    let silenced = Wanted { no_serving: true, ..NOT_FRANCE.into() };
    let changed = restrictions.set("test", silenced, false, false).await.unwrap();
    assert!(changed.index > 0 && changed.keys == 0 && changed.stops_serving.len() == 1, "{changed:?}");
    assert_eq!(restrictions.set("test", NOT_FRANCE, false, false).await.unwrap().serves_again, changed.stops_serving);
    assert_eq!(operator.waits(), "", "the condition is the same");

    restrictions.lift("test", false).await.unwrap();
    assert_eq!(operator.rotations.lift_waits_for()[0].reason, "2 customer keys to be wrapped again");
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    assert!(operator.waits().starts_with("a rotation"), "keys may have been stored in between");
}

#[tokio::test]
async fn a_moved_machine_is_no_holder_and_keeps_a_restriction_unfinished() {
    let world = World::new().await;
    world.unseal().await;
    let (operator, restrictions) = (Operator::new(&world), restrictions(&world));
    let (french, dutch) = (machine(&world, "par-1").issued, machine(&world, "ams-1").issued);
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    issue_to_paris(&world, dutch).await;
    restrictions.look().await.unwrap();
    let moved = || operator.rotations.status().restriction.unwrap().moved;
    assert_eq!(moved(), ["par-1".parse::<MachineId>().unwrap()]);
    let holders = world.api.uploads.policies.decide("country: NL", "/policy").unwrap().preview.holders.count;
    let watched = answering(&world.api.uploads.publisher.record_index().read(), &HashSet::new());
    let circuit = Circuit::from(&cinnabar_abe::Policy::parse("country: NL").unwrap());
    assert_eq!((holders, watched.holders(&circuit).len()), (1, 1));
    let warns = |policy: &str| {
        let warnings = world.api.uploads.policies.decide(policy, "/policy").unwrap().warnings(1);
        warnings.iter().any(|warning| warning.severity == "warning" && warning.message.contains("moved"))
    };
    assert!(warns("country: NL") && !warns("country: DE"), "only uploads that it opens are warned");

    operator.rotate().await;
    operator.report("par-1", 2);
    assert!(operator.waits().starts_with("a rotation") && operator.waits().contains("moved"), "{}", operator.waits());
    issue_to_paris(&world, french).await;
    restrictions.look().await.unwrap();
    assert!(moved().is_empty());
}

#[tokio::test]
async fn a_restore_sets_the_restriction_again_that_the_backup_lacks() {
    let (world, backup) = (World::new().await, World::new().await);
    let missing = |of: &World| {
        let actions = Actions::read(&world.audit_file(), 0).unwrap();
        actions.restriction(&of.api.uploads.publisher.record_index().read())
    };
    let restrictions = restrictions(&world);
    restrictions.set("test", Wanted { no_serving: true, ..NOT_FRANCE.into() }, false, false).await.unwrap();
    let in_force = world.api.uploads.publisher.record_index().read().rotations().restriction().cloned();
    assert_eq!((missing(&backup), missing(&world)), (in_force, None));
    restrictions.lift("test", false).await.unwrap();
    assert_eq!(missing(&backup), None);
}

#[tokio::test]
async fn a_restriction_starts_its_rotation_once_and_stays_in_force_if_it_cannot() {
    let world = World::new().await;
    world.unseal().await;
    let (operator, restrictions) = (Operator::new(&world), restrictions(&world));
    let restrict = async |policy: &str, dry_run: bool| {
        let body = json!({ "policy": policy, "rotate": true, "dry_run": dry_run });
        apply(&restrictions, &operator.rotations, "test", serde_json::from_value(body).unwrap(), false).await
    };
    restrict(NOT_FRANCE, true).await.unwrap();
    assert!(operator.rotations.status().rotation.is_none());
    for _ in 0..2 {
        let view = restrict(NOT_FRANCE, false).await.unwrap().restriction.unwrap();
        assert_eq!(view.waits_for[0].reason, "the end of the rotation");
        assert_eq!(operator.rotations.status().rotation.unwrap().generation, 2);
    }
    for (dry_run, message, country) in [(true, "would not start", "FR"), (false, "has not started", "IN")] {
        let refused = restrict("not country: IN", dry_run).await.unwrap_err();
        assert!(refused.code() == Code::RotationUnderWay && refused.detail().contains(message), "{refused:?}");
        assert!(operator.rotations.status().restriction.unwrap().policy.contains(country));
    }
}

#[tokio::test]
async fn a_restriction_advises_to_revoke_a_silent_machine_in_its_place() {
    let world = World::new().await;
    world.unseal().await;
    let operator = Operator::new(&world);
    restrictions(&world).set("test", NOT_FRANCE, false, false).await.unwrap();
    operator.rotate().await;
    let advice = || {
        let waits = operator.rotations.status().restriction.unwrap().waits_for;
        waits.into_iter().map(|wait| wait.advice).collect::<Vec<_>>()
    };
    tokio::time::pause();
    operator.report("par-1", 1);
    assert_eq!(advice(), [""]);
    tokio::time::advance(Duration::from_millis(SILENT_MS)).await;
    assert_eq!(advice(), ["cinnabar machine revoke par-1 --reason restricted"]);
}

#[tokio::test]
async fn a_lift_that_waits_for_an_unseal_is_an_alarm() {
    let world = World::new().await;
    let (operator, restrictions) = (Operator::new(&world), restrictions(&world));
    let alarm = || lift_alarm(&operator.rotations.lift_waits_for());
    restrictions.set("test", NOT_FRANCE, false, false).await.unwrap();
    stored(&world, "www.shop.example", "region: EU").await;
    assert_eq!(alarm(), None);
    restrictions.lift("test", false).await.unwrap();
    assert!(alarm().unwrap().contains("cinnabar-issuer unseal"), "{:?}", alarm());
    world.unseal().await;
    wrap_all(&world).await;
    assert_eq!(alarm(), None);
}
