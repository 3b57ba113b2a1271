//! Every policy at every data center: preview, issued attributes and real decryption must agree.

use std::collections::BTreeSet;
use std::fs;

use cinnabar_abe::{Attributes, Policy};
use cinnabar_authority_api::records::Machine;
use serde_json::json;

use super::fixture::{EdgeFixture, READY_MAX, ZONE, names};
use cinnabar_harness::cluster::CLUSTER;
use cinnabar_harness::deadline::eventually;

/// Policies, and the number of the six data centers that must hold a secret under each.
const POLICIES: [(&str, usize); 11] = [
    ("country: US or region: EU", 5),
    ("not (country: RU or country: US)", 5),
    ("country: US and security: high", 1),
    ("organization: executive or (organization: weapons and clearance: top_secret)", 2),
    ("dc: fra", 1),
    ("region: EU and (not country: FR)", 3),
    ("not dc: ams", 5),
    ("region: WEUR and not tier: highest", 3),
    ("(country: JP or country: DE) and not organization: executive", 2),
    ("region: APAC or (region: EU and organization: weapons)", 2),
    ("", 6),
];

/// Labels of the older field, their policies, and the number of holders under each.
const PRESETS: [(&str, &str, usize); 3] =
    [("us", "country: US", 1), ("eu", "region: EU", 4), ("highest_security", "tier: highest", 1)];

/// An upload with fewer holders must be acknowledged.
const HOLDERS_ADVISED: usize = 3;

/// The attributes issued to every machine, from its signed record.
fn issued(fixture: &EdgeFixture) -> Vec<(String, Attributes)> {
    let read = |edge: &super::fixture::Edge| {
        let key = format!("machine/{}-1", edge.id);
        let record = fixture.core.record(&key).unwrap();
        let record = edge.verifier().read::<Machine>(key.as_bytes(), &record).unwrap().into_content().unwrap();
        (edge.id.to_owned(), record.issued[0].attributes().unwrap())
    };
    fixture.edges.iter().map(read).collect()
}

/// Data centers that the preview names; they must be those whose issued attributes satisfy the policy.
fn previewed(fixture: &EdgeFixture, issued: &[(String, Attributes)], policy: &str) -> BTreeSet<String> {
    let all = format!("cluster: {CLUSTER}");
    let (preview, compiled) = match policy {
        "" => (issued.iter().map(|(id, _)| id.clone()).collect(), all),
        _ => {
            let checked = fixture.customer(&["policy", "check", policy]).unwrap();
            (names(&checked["holders"]["data_centers"]), checked["compiled"].as_str().unwrap().to_owned())
        }
    };
    let compiled = Policy::parse(&compiled).unwrap();
    let satisfied = issued.iter().filter(|(_, attributes)| compiled.is_satisfied_by(attributes));
    let satisfied: BTreeSet<String> = satisfied.map(|(id, _)| id.clone()).collect();
    assert_eq!(preview, satisfied, "{policy}: preview, and who satisfies by what was issued");
    preview
}

/// Checks every policy at every data center.
pub fn agree(fixture: &EdgeFixture) {
    let issued = issued(fixture);
    let file = fixture.core.directory.join("secret");
    for (n, (policy, holders)) in POLICIES.into_iter().enumerate() {
        let preview = previewed(fixture, &issued, policy);
        assert_eq!(preview.len(), holders, "{policy}: {preview:?}");
        fs::write(&file, format!("secret under {policy}")).unwrap();
        let name = format!("secret-{n}");
        let put = ["secret", "put", ZONE, &name, "--file", file.to_str().unwrap(), "--acknowledge", "few-holders"];
        let with = if policy.is_empty() { vec![] } else { vec!["--policy", policy] };
        let stored = fixture.customer(&[&put[..], &with].concat()).unwrap();
        assert_eq!(names(&stored["holders"]["data_centers"]), preview, "{policy}");
        for edge in &fixture.edges {
            let holds = preview.contains(edge.id);
            let what = format!("{}: {policy}: {holds}", edge.id);
            eventually(READY_MAX, &what, || match edge.ask(&["secret", "get", ZONE, &name]) {
                Ok(secret) => {
                    assert!(holds, "{what}: it opened");
                    assert_eq!(secret, format!("secret under {policy}"));
                    Some(())
                }
                Err(refused) => (!holds && refused.code == Some(4)).then_some(()),
            });
        }
    }
    presets(fixture, &issued);
}

/// The Cloudflare-compatible API's labels: a data center that holds the key signs itself, every other one requests
/// signatures.
fn presets(fixture: &EdgeFixture, issued: &[(String, Attributes)]) {
    let token = fs::read_to_string(&fixture.token).unwrap();
    for (label, policy, holders) in PRESETS {
        let preview = previewed(fixture, issued, policy);
        assert_eq!(preview.len(), holders, "{policy}: {preview:?}");
        let host = format!("{}.shop.example", label.replace('_', "-"));
        let (certificate, key) = fixture.certificate(label, &[&host], false);
        let body = json!({
            "certificate": fs::read_to_string(&certificate).unwrap(),
            "private_key": fs::read_to_string(&key).unwrap(),
            "geo_restrictions": { "label": label }, "type": "sni_custom",
        });
        match fixture.core.cloudflare(&format!("zones/{ZONE}/custom_certificates"), &token, &body) {
            Ok(answer) => assert!(holders >= HOLDERS_ADVISED && answer["result"]["geo_restrictions"]["label"] == label),
            // The Cloudflare-compatible API has no field for an acknowledgement.
            Err(refused) => {
                assert!(holders < HOLDERS_ADVISED && refused.stderr.contains("422"), "{label}: {refused:?}");
                let add = ["cert", "add", ZONE, "--certificate", &certificate, "--key-file", &key, "--policy", policy];
                fixture.customer(&[&add[..], &["--acknowledge", "few-holders"]].concat()).unwrap();
            }
        }
        fixture.await_served(&host);
        for edge in &fixture.edges {
            let visit = fixture.visitor().visit(&host, edge.visitors).unwrap();
            let here = visit.signed_by == format!("{}/{}-1", edge.id, edge.id);
            assert_eq!(here, preview.contains(edge.id), "{label} at {}: signed by {}", edge.id, visit.signed_by);
            assert!(preview.contains(visit.center()), "{label} at {}: signed by {}", edge.id, visit.signed_by);
        }
    }
}
