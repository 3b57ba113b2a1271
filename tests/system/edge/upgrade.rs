//! A newer authority with an edge node of the previous version: it writes only records that the edge node can read.

use std::thread;

use cinnabar_authority_api::records::FORMAT;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::rig::{EdgeRig, READY_MAX, ZONE};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::scale::scale;

/// Number of customers that renew at the same time.
const CUSTOMERS: u64 = 4;

/// Renews a certificate, with a visit after each renewal: no visit may fail, and the last certificate is served.
fn renew(rig: &EdgeRig, customer: u64, renewals: u64) {
    let (host, file) = (format!("s{customer}.shop.example"), format!("customer{customer}"));
    let id = rig.upload(&file, &[&host], false, "region: EU");
    rig.await_served(&host);
    let at = rig.edges[0].visitors;
    for n in 0..renewals {
        let certificate = rig.renewed(&file, &[&host]);
        let args = ["cert", "replace", ZONE, &id, "--certificate", &certificate];
        rig.customer(&[&args[..], &["--acknowledge", "few-holders"]].concat())
            .unwrap_or_else(|failed| panic!("renewal {n} of {host}: {failed:?}"));
        rig.visitor().visit(&host, at).unwrap_or_else(|failed| panic!("visit {n} of {host}: {failed}"));
    }
    let last = CertificateDer::from_pem_file(rig.rig.folder.join(format!("{file}.pem"))).unwrap();
    eventually(READY_MAX, &format!("the last certificate of {host} is served"), || {
        (rig.visitor().forgetful().visit(&host, at).ok()?.leaf == *last).then_some(())
    });
}

#[test]
fn renewals_by_a_newer_authority_reach_an_older_edge_node() {
    let renewals = scale("RENEWALS", 40);
    let mut rig = EdgeRig::running(93, &["fra"]);
    rig.rig.operate(&["zone", "set", ZONE, "--changes-per-minute", "100000"]).unwrap();
    assert_eq!(rig.rig.stop(), Some(0));
    rig.rig.become_newer();
    rig.rig.start();
    thread::scope(|customers| {
        for customer in 0..CUSTOMERS {
            let rig = &rig;
            customers.spawn(move || renew(rig, customer, renewals / CUSTOMERS));
        }
    });
    assert!(rig.edges[0].metric("cinnabar_edge_records_refused") < 1.0);
    let told = rig.rig.ask("/metrics").body;
    for (metric, expected) in [("record_format", f64::from(FORMAT)), ("record_format_behind", 1.0)] {
        let name = format!("cinnabar_authority_{metric}");
        assert_eq!(cinnabar_harness::http::metric(&told, &name), Some(expected), "{name}");
    }
}
