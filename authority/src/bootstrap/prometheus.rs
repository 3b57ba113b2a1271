//! The configuration of a Prometheus that scrapes every process of a plan.

use std::path::Path;

use cinnabar_runtime::file::{PUBLIC, write_synced};

use super::plan::{HostRole, Plan, Port};

/// Port of a machine's `replica.metrics_listen`, as `cinnabar edge enrol --init` writes it.
const MACHINE_PORT: u16 = 7603;
const RULES: &str = include_str!("../../../deploy/prometheus/rules.yml");

/// The files `prometheus.yml` and `rules.yml`. Prometheus reads their relative paths from their own directory.
pub fn files(plan: &Plan) -> [(&'static str, String); 2] {
    let machine = |machine: crate::fleet::inventory::FileMachine| {
        let host = machine.address.as_deref().and_then(|address| Some(address.rsplit_once(':')?.0));
        format!("{}:{MACHINE_PORT}", host.unwrap_or(machine.id.as_str()))
    };
    let machines: Vec<String> = plan.inventory().machine.into_iter().map(machine).collect();
    let mut text = "# Written by `cinnabar-authority`; `apply` writes it again.\n".to_owned();
    text += "global:\n  scrape_interval: 15s\nrule_files: [rules.yml]\nscrape_configs:\n";
    for (job, role, path, targets) in [
        ("voter", "voter", "", plan.all(HostRole::Voter, Port::VoterMetrics)),
        ("replica", "replica", "", plan.all(HostRole::Replica, Port::ReplicaMetrics)),
        ("authority", "authority", "", plan.all(HostRole::Authority, Port::AuthorityMetrics)),
        ("edge", "edge", "", machines.clone()),
        ("terminator", "edge", "/terminator", machines),
    ] {
        text += &format!(
            "  - job_name: {job}\n    scheme: https\n    metrics_path: {path}/metrics\n    tls_config:\n      \
             {{ ca_file: ca.pem, cert_file: scraper.pem, key_file: scraper.key, server_name: {role}.{}.cinnabar.invalid }}\
             \n    static_configs:\n      - targets: {}\n",
            plan.cluster,
            serde_json::Value::from(targets),
        );
    }
    [("prometheus.yml", text), ("rules.yml", RULES.to_owned())]
}

/// Writes [`files`] into a directory that exists.
///
/// # Errors
/// The file and the fault.
pub fn write(plan: &Plan, directory: &Path) -> Result<(), String> {
    files(plan).iter().try_for_each(|(name, text)| {
        let path = directory.join(name);
        write_synced(&path, text.as_bytes(), PUBLIC, true).map_err(|error| format!("{}: {error}", path.display()))
    })
}
