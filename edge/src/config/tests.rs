//! Defaults and refusals of the configuration.

use super::*;

/// The smallest valid configuration.
pub const LEAST: &str = r#"
[replica]
cluster = "acme"
listen = "127.0.0.1:7000"
data_dir = "/var/lib/cinnabar"
upstreams = ["relay:7000"]
tls = { ca = "ca.pem", cert = "tls.crt", key = "tls.key" }
[signer]
listen = "127.0.0.1:7001"
[local]
socket = "/run/cinnabar/edge.sock"
[machine]
sealing_key = "/mnt/key/sealing.key"
[authority]
address = "authority:7100"
"#;

fn problem(change: impl FnOnce(&mut EdgeConfig)) -> &'static str {
    let mut conf: EdgeConfig = toml::from_str(LEAST).unwrap();
    change(&mut conf);
    conf.check().unwrap_err().field
}

#[test]
fn a_minimal_config_loads_with_the_documented_defaults() {
    let conf: EdgeConfig = toml::from_str(LEAST).unwrap();
    conf.check().unwrap();
    assert_eq!((conf.staleness().head_max_ms, conf.staleness().remote_stale_max_ms), (259_200_000, 43_200_000));
    assert_eq!((conf.router.deadline.0, conf.router.attempt.0), (3000, 1000));
    assert_eq!(conf.address(), "127.0.0.1:7001");
    assert_eq!(conf.trust().to_str(), Some("/var/lib/cinnabar/trust.toml"));
    assert!(toml::from_str::<EdgeConfig>(&LEAST.replace("[signer]", "[signer]\ncolour = 1")).is_err());
}

#[test]
fn local_users_are_names_or_numbers() {
    let read = |line| toml::from_str::<EdgeConfig>(&LEAST.replace("[local]", &format!("[local]\n{line}")));
    assert_eq!(read(r#"allow_uids = ["root", 33]"#).unwrap().local.allow_uids, [0, 33]);
    assert!(read(r#"secret_uids = ["no such user"]"#).is_err());
}

#[test]
fn an_invalid_config_is_refused_and_the_field_named() {
    assert_eq!(problem(|conf| conf.machine.sealing_key = None), "machine.sealing_key");
    let inside = |conf: &mut EdgeConfig| conf.machine.sealing_key = Some("/var/lib/cinnabar/key".into());
    assert_eq!(problem(inside), "machine.sealing_key");
    assert_eq!(problem(|conf| conf.machine.insecure_machine_key = true), "machine.insecure_machine_key");
    assert_eq!(problem(|conf| conf.signer.listen = "0.0.0.0:1".parse().unwrap()), "signer.advertise");
    let unreachable = |conf: &mut EdgeConfig| {
        (conf.signer.listen, conf.signer.advertise) = ("0.0.0.0:1".parse().unwrap(), Some("[::1]:1".to_owned()));
    };
    assert_eq!(problem(unreachable), "signer.listen");
    assert_eq!(problem(|conf| conf.signer.advertise = Some("host".to_owned())), "signer.advertise");
    assert_eq!(problem(|conf| conf.authority.address = "host:0".to_owned()), "authority.address");
    assert_eq!(problem(|conf| conf.local.secret_uids = vec![1; UIDS_MAX + 1]), "local.secret_uids");
    assert_eq!(problem(|conf| conf.staleness.head_max.0 = 1), "staleness.head_max");
    assert_eq!(problem(|conf| conf.router.deadline.0 = 20_000), "router.deadline");
    assert_eq!(problem(|conf| conf.router.attempt.0 = 5_000), "router.attempt");
    for size in [0, 33] {
        assert_eq!(problem(|conf| conf.router.pod_size = Some(size)), "router.pod_size");
    }
}
