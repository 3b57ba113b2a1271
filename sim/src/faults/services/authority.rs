//! An authority as a host: its directory, its configuration, its two processes, and the operator who unseals its keys.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::{OperatorSecretKey, PassphraseCost, Recipient};
use cinnabar_abe::signature::RecordVerifyingKey;
use cinnabar_authority::app::{App, Build};
use cinnabar_authority::audit::AUDIT_FILE;
use cinnabar_authority::bootstrap::copy_keys;
use cinnabar_authority::config::{AuditConfig, AuthorityConfig, IssuerSocket};
use cinnabar_authority::process::serve;
use cinnabar_authority_api::records::{FORMAT, Mode};
use cinnabar_issuer::config::IssuerConfig;
use cinnabar_issuer::key_storage::{CaSource, KeyStorage, NewSystem};
use cinnabar_key_storage::control::{Request, ask};
use cinnabar_key_storage::directories;
use cinnabar_key_storage::opening::{Credential, EncodedSecret};
use cinnabar_runtime::pki::Validity;
use cinnabar_runtime::random::generator;
use cinnabar_runtime::telemetry::LogConfig;
use cinnabar_runtime::{AcceptorLimits, Role};

use super::process::Process;
use crate::faults::certificates::CLUSTER;
use crate::faults::input::Config;
use crate::faults::network::{HostId, ip};
use crate::faults::system::{System, address};

/// Port for machines and operators.
const PORT: u16 = 7_100;
const INVENTORY: &str = "inventory.toml";
/// Encrypts the record-signing key and the CA's key.
const PASSPHRASE: &[u8] = b"a simulated passphrase";
/// Validity of the CA, in days.
const CA_DAYS: u32 = 30;
/// Time for which the system secret keys are unsealed.
const UNSEALED_S: u64 = 3_600;
/// Pause before the operator's next attempt.
const AGAIN: Duration = Duration::from_secs(1);

/// The authority's process and keys.
pub struct Authority {
    /// Its host's processes: `serve` and the issuer, which start and crash together.
    pub process: Process<Arc<App>>,
    /// Verifies its records.
    pub record_key: RecordVerifyingKey,
    conf: AuthorityConfig,
    issuer: IssuerConfig,
    /// Text of the operator key that the system secret keys are sealed to.
    operator: String,
}

/// Address of the authority on this host, for machines and operators.
pub fn authority_address(host: HostId) -> String {
    format!("{}:{PORT}", ip(host))
}

impl Authority {
    /// Creates all authorities, with the same keys, in a new directory. From then on, all processes trust their CA.
    ///
    /// # Errors
    /// If the keys cannot be made or written.
    pub fn all(system: &System, config: &Config, directory: &Path, inventory: &str) -> anyhow::Result<Vec<Self>> {
        let (env, cluster) = (system.hosts.env(config.authorities().start), CLUSTER.parse()?);
        let data_dir = directory.join("keys");
        let operator = OperatorSecretKey::generate(&mut generator(&*env.rng)?);
        let passphrase = SecretBytes::new(PASSPHRASE.to_vec());
        // The lowest accepted cost: every start of the authority pays it.
        let by_passphrase = [Recipient::Passphrase { passphrase: &passphrase, cost: PassphraseCost::LEAST }];
        let by_operator = [Recipient::Operator(operator.public_key())];
        let new = NewSystem {
            cluster: &cluster,
            mode: Mode::Production,
            ca_source: CaSource::New(Validity::days(CA_DAYS, env.clock.unix_ms())),
            ca: &by_passphrase,
            records: &by_passphrase,
            system: &by_operator,
        };
        let fresh = KeyStorage::init(&data_dir, &new, &*env.rng, env.clock.clone())?;
        system.certificates.trust(fresh.ca.certificate_pem())?;
        std::fs::write(directory.join(INVENTORY), inventory)?;
        let operator = std::str::from_utf8(operator.to_text().expose())?.to_owned();
        let of = |host| Self::new(system, config, host, directory, (operator.clone(), fresh.records.verifying_key()));
        config.authorities().map(of).collect()
    }

    fn new(
        system: &System,
        config: &Config,
        host: HostId,
        directory: &Path,
        (operator, record_key): (String, RecordVerifyingKey),
    ) -> anyhow::Result<Self> {
        let name = config.names().swap_remove(host);
        let data_dir = directory.join(&name);
        copy_keys(&directory.join("keys"), &data_dir)?;
        let issuer = IssuerConfig {
            data_dir: directories::issuer(&data_dir),
            socket: data_dir.join("issuer.sock"),
            users: Vec::new(),
            approvals: 0,
            unseal_hours: Default::default(),
            admin_listen: None,
            limits: Default::default(),
            lifetimes: Default::default(),
            oidc: None,
            unattended: Default::default(),
            log: LogConfig::default(),
        };
        let conf = AuthorityConfig {
            cluster: CLUSTER.parse()?,
            data_dir: directories::serve(&data_dir),
            issuer: IssuerSocket { socket: issuer.socket.clone(), user: None },
            voters: (0..config.all_voters()).map(address).collect(),
            listen: ([0, 0, 0, 0], PORT).into(),
            advertise: Some(authority_address(host)),
            peers: config.authorities().filter(|other| *other != host).map(authority_address).collect(),
            handshakes_per_source: AcceptorLimits::default().handshakes_per_source_max,
            customers: None,
            admin_listen: None,
            metrics_listen: None,
            tls: system.certificates.issue(Role::Authority, &name)?,
            inventory: directory.join(INVENTORY),
            schema: None,
            canaries: false,
            policy_key_max_age: cinnabar_runtime::config::DurationMs(
                cinnabar_authority::limits::POLICY_KEY_MAX_AGE_MS_DEFAULT,
            ),
            webhook: None,
            acme: None,
            // The log is on the real disk, whose free space must not decide a history. Small segments make kills
            // meet several of them.
            audit: AuditConfig {
                reserve: cinnabar_runtime::config::Bytes(0),
                segment_size: cinnabar_runtime::config::Bytes(8 * 1024),
                ..AuditConfig::default()
            },
            log: LogConfig::default(),
        };
        Ok(Self { process: Process::new(host, name), record_key, conf, issuer, operator })
    }

    /// Its audit log.
    pub fn audit_file(&self) -> PathBuf {
        self.conf.data_dir.join(AUDIT_FILE)
    }

    /// Starts its processes, and unseals the system secret keys as an operator does.
    pub fn start(&mut self, system: &mut System) {
        system.trace.note(format_args!("{} starts", self.process.name));
        let (host, window) = (self.process.host, self.process.begin());
        let (env, conf, shown) = (system.hosts.env(host).clone(), self.conf.clone(), window.clone());
        let issuer = self.issuer.clone();
        system.hosts.start(host, async move {
            let issuing =
                cinnabar_issuer::server::run(env.clone(), issuer, SecretBytes::new(PASSPHRASE.to_vec()), "simulated");
            let (passphrase, build) =
                (SecretBytes::new(PASSPHRASE.to_vec()), Build { version: "simulated", record_format: FORMAT });
            let serving = serve(env, conf, passphrase, build, |app| shown.show(app.clone()));
            window.end(tokio::select! { biased; ended = issuing => ended, ended = serving => ended });
        });
        let unsealing = unseal(self.issuer.data_dir.clone(), self.operator.clone());
        system.hosts.on(host, || drop(tokio::spawn(unsealing)));
    }
}

/// Repeats the request until the keys are unsealed.
async fn unseal(directory: PathBuf, operator: String) {
    loop {
        let with = Credential::OperatorKey(EncodedSecret::new(operator.clone()));
        let request = Request::Unseal { with, seconds: UNSEALED_S, generation: None };
        if ask(&directory, &request).await.is_ok_and(|answer| answer.error.is_empty()) {
            return;
        }
        tokio::time::sleep(AGAIN).await;
    }
}
