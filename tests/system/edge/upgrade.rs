//! A newer authority with an edge node of the previous version: it writes only records that the edge node can read.

use std::thread;

use cinnabar_authority_api::records::FORMAT;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::fixture::{EdgeFixture, READY_MAX, ZONE};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::scale::scale;

/// Number of customers that renew at the same time.
const CUSTOMERS: u64 = 4;

/// Renews a certificate, with a visit after each renewal: no visit may fail, and the last certificate is served.
fn renew(fixture: &EdgeFixture, customer: u64, renewals: u64) {
    let (host, file) = (format!("s{customer}.shop.example"), format!("customer{customer}"));
    let id = fixture.upload(&file, &[&host], false, "region: EU");
    fixture.await_served(&host);
    let at = fixture.edges[0].visitors;
    for n in 0..renewals {
        let certificate = fixture.renewed(&file, &[&host]);
        let args = ["cert", "replace", ZONE, &id, "--certificate", &certificate];
        fixture
            .customer(&[&args[..], &["--acknowledge", "few-holders"]].concat())
            .unwrap_or_else(|failed| panic!("renewal {n} of {host}: {failed:?}"));
        fixture.visitor().visit(&host, at).unwrap_or_else(|failed| panic!("visit {n} of {host}: {failed}"));
    }
    let last = CertificateDer::from_pem_file(fixture.core.directory.join(format!("{file}.pem"))).unwrap();
    eventually(READY_MAX, &format!("the last certificate of {host} is served"), || {
        (fixture.visitor().forgetful().visit(&host, at).ok()?.leaf == *last).then_some(())
    });
}

#[test]
fn renewals_by_a_newer_authority_reach_an_older_edge_node() {
    let renewals = scale("RENEWALS", 40);
    let mut fixture = EdgeFixture::running(93, &["fra"]);
    fixture.core.operate(&["zone", "set", ZONE, "--changes-per-minute", "100000"]).unwrap();
    assert_eq!(fixture.core.stop(), Some(0));
    fixture.core.become_newer();
    fixture.core.start();
    thread::scope(|customers| {
        for customer in 0..CUSTOMERS {
            let fixture = &fixture;
            customers.spawn(move || renew(fixture, customer, renewals / CUSTOMERS));
        }
    });
    assert!(fixture.edges[0].metric("cinnabar_edge_records_refused") < 1.0);
    let output = fixture.core.ask("/metrics").body;
    for (metric, expected) in [("record_format", f64::from(FORMAT)), ("record_format_behind", 1.0)] {
        let name = format!("cinnabar_authority_{metric}");
        assert_eq!(cinnabar_harness::http::metric(&output, &name), Some(expected), "{name}");
    }
}
