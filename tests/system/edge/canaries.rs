//! Canaries in a whole system: every machine gets a signature under every profile, and an operator sees the failures.

use std::process::Command;

use cinnabar_edge_api::proto::CertificatesRequest;

use super::fixture::{EdgeFixture, READY_MAX};
use cinnabar_harness::authority::{Fixture, INVENTORY, Setup};
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::process::{BINARY, run};

/// Each profile, and the only running data center that holds its key.
const HOLDERS: [(&str, &str); 4] = [("us", "iad"), ("eu", "fra"), ("highest", "fra"), ("used-1", "iad")];

fn profiles(fixture: &Fixture) -> String {
    let mut command = Command::new(BINARY);
    command
        .args(["status", "--profiles", "--authority", &fixture.listen.to_string(), "--ca"])
        .arg(&fixture.operator.ca);
    run(command.arg("--cert").arg(&fixture.operator.cert).arg("--key").arg(&fixture.operator.key), READY_MAX).unwrap()
}

#[test]
fn every_machine_probes_every_profile_and_the_worst_data_center_is_named() {
    let mut fixture =
        Fixture::prepared_with(Cluster::running(1, 191), &Setup { demo: true, inventory: INVENTORY, schema: None });
    fixture.keep_canaries();
    fixture.start();
    let mut all = EdgeFixture::over(fixture, &["fra", "iad"], |_, _| 90_000);
    all.upload("shop", &["shop.example"], false, "not country: DE");
    for edge in &all.edges {
        for (profile, holder) in HOLDERS {
            let signed =
                format!("cinnabar_canary_signatures_total{{profile=\"{profile}\",by_data_center=\"{holder}\"}}");
            eventually(READY_MAX, &format!("{} has {signed}", edge.id), || (edge.metric(&signed) > 0.0).then_some(()));
        }
        assert!(edge.metric("cinnabar_canary_duration_seconds_count") >= 4.0);
        assert_eq!(edge.signed(), 0, "probes are not counted as visitors");
    }
    let request = CertificatesRequest { hostname: "eu.canary.invalid".to_owned(), acme_challenge: false };
    let served = all.edge("fra").agent(|client| async move { client.agent().certificates(request).await });
    assert!(served.certificates.is_empty(), "no visitor gets a canary");

    // A node probes soon after its start, and has the counts of its earlier process.
    all.edge_mut("iad").kill_9();
    all.edge_mut("fra").stop_node();
    all.edge_mut("fra").launch_node();
    let answer = eventually(READY_MAX, "fra has reported its failures", || {
        let answer = all.core.operate(&["status", "--profiles"]).unwrap();
        let is_named = |n: usize| answer["profiles"][n]["worst"][0]["data_center"] == "fra";
        (is_named(0) && is_named(3)).then_some(answer)
    });
    assert!(answer["profiles"][0]["worst"][0]["days_31"]["signed"].as_u64() > Some(0), "{answer}");
    assert_eq!(answer["profiles"][1]["worst"], serde_json::json!([]), "{answer}");
    let text = profiles(&all.core);
    println!("{text}");
    assert!(text.contains("used-1   not country: DE") && text.contains("\nus       fra "), "{text}");
}
