//! Metrics of the probes of canaries. Invariant: a label is a profile, a result, or a data center that the authority
//! named. None contains a policy or a customer's name.

use std::time::Duration;

use cinnabar_authority_api::DataCenterId;
use cinnabar_authority_api::canary::Profile;
use cinnabar_edge_api::rejection::{CODES, word};
use metrics::{counter, histogram};

use crate::signer::metrics::SIGNED;

cinnabar_runtime::metric_names! {
    fn describe;
    PROBES = "cinnabar_canary_probes_total", describe_counter(Count, "Probes of canaries by profile and result");
    SECONDS = "cinnabar_canary_duration_seconds", describe_histogram(Seconds, "Latency of successful probes");
    SIGNERS = "cinnabar_canary_signatures_total",
        describe_counter(Count, "Successful probes by the data center that signed");
}

/// Result of a probe whose signature does not fit the certificate.
pub const INVALID: &str = "invalid";

/// Starts the counters of a profile at zero, before its first probe.
pub fn start(profile: Profile) {
    describe();
    for result in [SIGNED, INVALID].into_iter().chain(CODES.into_iter().map(word)) {
        counter!(PROBES, "profile" => profile.as_str(), "result" => result).increment(0);
    }
}

/// Counts a successful probe. `by` is none if the signer has no record any more.
pub fn signed(profile: Profile, by: Option<&DataCenterId>, took: Duration) {
    let by = by.map(ToString::to_string).unwrap_or_default();
    counter!(PROBES, "profile" => profile.as_str(), "result" => SIGNED).increment(1);
    counter!(SIGNERS, "profile" => profile.as_str(), "by_data_center" => by).increment(1);
    histogram!(SECONDS, "profile" => profile.as_str()).record(took.as_secs_f64());
}

/// Counts a failed probe.
pub fn failed(profile: Profile, result: &'static str) {
    counter!(PROBES, "profile" => profile.as_str(), "result" => result).increment(1);
}
