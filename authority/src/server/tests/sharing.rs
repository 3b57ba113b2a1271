//! Tests with two processes of the authority that use the same store, each with half of the machines.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::records::FORMAT;
use cinnabar_authority_api::{MachineId, proto};

use super::world::World;
use crate::fleet::format;
use crate::fleet::reports::{Reports, SILENT_MS, Sharing};
use crate::records::publisher::Publisher;

/// The format of records that the machines read.
const NEWER: u8 = FORMAT + 1;

struct Process {
    publisher: Arc<Publisher>,
    reports: Arc<Reports>,
    sharing: Sharing,
    /// Machines that report to this process.
    machines: Vec<MachineId>,
}

impl Process {
    fn new(world: &World, name: &str, machines: &[MachineId]) -> Self {
        let publisher = world.rival_publisher();
        let reports = Arc::new(Reports::new(world.clock.clone(), Arc::default()));
        let sharing = Sharing::new(name, publisher.clone(), reports.clone(), world.clock.clone());
        Self { publisher, reports, sharing, machines: machines.to_vec() }
    }

    fn report(&self) {
        for machine in &self.machines {
            let report = proto::ReportRequest { record_format: NEWER.into(), generation: 1, ..Default::default() };
            let center = machine.as_str().trim_end_matches("-1").parse().unwrap();
            self.reports.forget(machine);
            self.reports.take(machine, &center, report.try_into().unwrap(), |_| true).unwrap();
        }
    }

    fn silent(&self, all: &[MachineId]) -> HashSet<MachineId> {
        self.reports.silent_machines(all.iter())
    }
}

async fn pass(ms: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_millis(ms)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_running_process_shares_machine_reports_with_the_others() {
    let world = World::new().await;
    let all: Vec<MachineId> = world.api.uploads.publisher.record_index().read().machines().keys().cloned().collect();
    let (first, second) = all.split_at(all.len() / 2);
    let (one, two) = (Process::new(&world, "one", first), Process::new(&world, "two", second));
    pass(SILENT_MS).await;
    one.report();
    two.report();
    assert_eq!(one.silent(&all), second.iter().cloned().collect());
    // Each process first writes that it runs, then reads that the other one runs, and then writes its machines'
    // reports.
    for process in [&one, &two, &one, &two, &one, &two] {
        process.sharing.look().await.unwrap();
    }
    for process in [&one, &two] {
        assert!(process.silent(&all).is_empty());
        let centers: Vec<_> = all.iter().map(|id| id.as_str().trim_end_matches("-1").parse().unwrap()).collect();
        assert_eq!(process.reports.silent(&centers), []);
        assert_eq!(format::look(process.publisher.record_index(), &process.reports, NEWER), NEWER);
        assert_eq!(process.reports.hearing().elsewhere.len(), all.len() / 2);
    }
    let written = world.store.touched().1;
    one.sharing.look().await.unwrap();
    assert_eq!(world.store.touched().1, written, "there is nothing new");

    pass(SILENT_MS).await;
    one.report();
    one.sharing.look().await.unwrap();
    assert_eq!(one.silent(&all), second.iter().cloned().collect(), "the other process has ended");
}

#[tokio::test]
async fn a_process_that_starts_listens_first_and_believes_only_those_that_run() {
    let world = World::new().await;
    let all: Vec<MachineId> = world.api.uploads.publisher.record_index().read().machines().keys().cloned().collect();
    let (first, second) = all.split_at(all.len() / 2);
    let (one, ended) = (Process::new(&world, "one", first), Process::new(&world, "ended", second));
    pass(SILENT_MS).await;
    for process in [&one, &ended, &one] {
        process.report();
        process.sharing.look().await.unwrap();
    }

    let (_, written, _) = world.store.touched();
    let started = Process::new(&world, "started", &[]);
    started.sharing.look().await.unwrap();
    assert_eq!(world.store.touched().1, written, "it has not listened yet");
    assert!(started.reports.hearing().elsewhere.is_empty(), "any of the others may have ended long ago");
    pass(SILENT_MS).await;
    one.report();
    for process in [&started, &one, &started, &one, &started] {
        pass(10_000).await;
        process.sharing.look().await.unwrap();
    }
    assert_eq!(started.silent(&all), second.iter().cloned().collect());
    pass(SILENT_MS).await;
    assert_eq!(started.silent(&all).len(), all.len(), "what it read a minute ago does not count");

    let (_, _, records) = world.store.touched();
    pass(24 * 60 * 60 * 1000).await;
    one.sharing.look().await.unwrap();
    // Both records of the process that ended, and the page of machines that no longer report.
    assert_eq!(records - world.store.touched().2, 3);
}
