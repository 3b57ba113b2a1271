//! Test of a machine's old record that somebody put back while the authority did not run.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_refuses_its_record_gets_a_newer_one_at_most_once_a_minute() {
    let running = Running::start().await;
    let Member { caller, .. } = running.enrol("fra-1").await;
    let key = RecordKey::Machine(caller.id.clone());
    let (before, index) = {
        let record_index = running.publisher.record_index().read();
        (record_index.standing(&key), record_index.index())
    };
    let refuses = async |applied_index| {
        running.machines.deps.reports.forget(&caller.id);
        let report = machine_proto::ReportRequest { applied_index, refuses_record: true, ..Default::default() };
        running.machines.report(&caller, Report::try_from(report).unwrap()).await.unwrap();
        running.publisher.record_index().read().lost().next().cloned()
    };
    assert_eq!(refuses(before.mod_index - 1).await, None, "it has not seen the newest one");
    assert_eq!(refuses(before.mod_index).await, Some(key.clone()));
    let written = running.publisher.transact(|record_index| {
        let mut plan = Plan::new();
        plan.put(record_index.machines()[&caller.id].record(&caller.id));
        Ok::<_, Problem>((plan, ()))
    });
    written.await.unwrap();
    let written = running.publisher.record_index().read().standing(&key);
    assert!(written.version > index, "above every version that the machine may know");
    running.machines.write_again(&caller.id, written.mod_index);
    assert_eq!(running.publisher.record_index().read().lost().next(), None, "whoever says so again and again");
}
