//! Addresses that machines report for their peers.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_can_advertise_only_its_own_address() {
    let running = Running::start().await;
    let at = |address: &str| {
        let report = machine_proto::ReportRequest { address: address.to_owned(), ..Default::default() };
        Report::try_from(report).unwrap()
    };
    let Member { mut caller, .. } = running.enrol("fra-1").await;
    for elsewhere in ["127.0.0.1:22", "192.0.2.8:7001", "[::1]:7001", "victim.example:443"] {
        running.machines.deps.reports.forget(&caller.id);
        let refused = running.machines.report(&caller, at(elsewhere)).await;
        assert_eq!(refused.map_err(|refused| refused.code()), Err(Code::Forbidden), "{elsewhere}");
        assert_eq!(running.record("fra-1").address, "");
    }
    // Also on a single host, where all machines call from loopback.
    for (source, own) in [("192.0.2.7", "192.0.2.7:7001"), ("127.0.0.1", "127.0.0.1:7001"), ("::1", "[::1]:7001")] {
        caller.address = Some(source.parse().unwrap());
        running.machines.deps.reports.forget(&caller.id);
        running.machines.report(&caller, at(own)).await.unwrap();
        assert_eq!(running.record("fra-1").address, own);
    }
    // An address in the inventory is not changed by the machine's report.
    let listed = inventory_text().replacen("id = \"fra-1\"\n", "id = \"fra-1\"\naddress = \"nat.example:9001\"\n", 1);
    let schema = Schema::from_toml(SCHEMA).unwrap();
    running.machines.deps.inventory.store(Arc::new(Inventory::from_toml(&listed, &schema, &cluster()).unwrap()));
    for reported in ["", "127.0.0.1:22"] {
        running.machines.deps.reports.forget(&caller.id);
        running.machines.report(&caller, at(reported)).await.unwrap();
        assert_eq!(running.record("fra-1").address, "nat.example:9001");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_could_not_be_written_is_written_at_the_next_report() {
    let running = Running::start().await;
    let caller = running.enrol("fra-1").await.caller;
    let report = machine_proto::ReportRequest { address: "192.0.2.7:7001".to_owned(), ..Default::default() };
    running.store.refuses.store(true, Ordering::Relaxed);
    running.machines.report(&caller, report.try_into().unwrap()).await.unwrap_err();
    assert!(running.machines.deps.reports.may_move(&caller.id));
}
