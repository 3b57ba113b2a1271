//! An edge node as a host: its configuration, its enrolment, its process, and the services of its machine.
//!
//! Its copy of the store and its saved state of the records are on the simulated disk. Certificate, sealed keys and
//! pins are real files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow};
use cinnabar_authority::digest::sha256;
use cinnabar_authority_api::MachineId;
use cinnabar_edge::app::{Running, run_seen};
use cinnabar_edge::config::{
    AuthorityConfig, EdgeConfig, LocalConfig, MachineConfig, RouterConfig, SignerConfig, StalenessConfig,
};
use cinnabar_edge::identity::enrol::Enrolment;
use cinnabar_edge::identity::{Pins, Sealing, TLS_PURPOSE};
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_kv::config::{LogConfig, ReplicaConfig};
use cinnabar_runtime::config::{Bytes, DurationMs};
use cinnabar_runtime::{Env, Tls, TlsFiles};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;

use super::authority::authority_address;
use super::process::Process;
use crate::faults::certificates::{CLUSTER, private};
use crate::faults::input::Config;
use crate::faults::network::{HostId, ip};
use crate::faults::system::{System, address, upstreams};

/// Port for signature requests of peers.
const PORT: u16 = 7_001;

/// An edge node, with its machine and its process.
pub struct Edge {
    /// Its process.
    pub process: Process<Running>,
    /// Its machine.
    pub machine: MachineId,
    /// The files of its machine, which enrolment writes.
    pub papers: Arc<MachineFiles>,
    /// Client for the services of its machine; none while the node is down.
    pub client: Option<EdgeClient>,
}

/// The files of a machine.
pub struct MachineFiles {
    conf: EdgeConfig,
    env: Env,
    /// The cluster's CAs, PEM: the voters' certificates come from another CA than the machines'.
    ca_pem: String,
    /// The certificate's key in clear, for a thief who copied it.
    copied_key: PathBuf,
}

/// Address of the edge node on this host, for peers.
pub fn signer_address(host: HostId) -> String {
    format!("{}:{PORT}", ip(host))
}

impl Edge {
    /// A machine that is not enrolled yet.
    ///
    /// # Errors
    /// If its directory cannot be made.
    pub fn new(
        system: &System,
        config: &Config,
        (host, machine): (HostId, MachineId),
        directory: &Path,
    ) -> anyhow::Result<Self> {
        let directory = directory.join(machine.as_str());
        let data_dir = directory.join("data");
        std::fs::create_dir_all(&data_dir)?;
        let file = |name: &str| directory.join(name);
        let replica = ReplicaConfig {
            cluster: CLUSTER.parse()?,
            name: None,
            listen: ([0, 0, 0, 0], 7_000).into(),
            advertise: Some(address(host)),
            data_dir,
            socket: None,
            resp_socket: None,
            sockets: Default::default(),
            callers: Default::default(),
            resp_listen: None,
            resp_listen_user: None,
            resp_tracked_keys_max: 0,
            fresh_within: DurationMs(30_000),
            ready_needs_fresh: false,
            admin_listen: None,
            metrics_listen: None,
            terminator_admin: None,
            sync_admin: None,
            tls: TlsFiles { ca: file("ca.pem"), cert: file("machine.pem"), key: file("machine.key") },
            renew_from: Vec::new(),
            attributes: Vec::new(),
            log: LogConfig::default(),
            cache_bytes: Bytes(1 << 20),
            log_keep_bytes: Bytes(config.keep_bytes),
            scrub_bytes_per_second: Bytes(1024),
            upstreams: upstreams(config, host),
            pin_upstreams: true,
            relay_tier: 0,
            relay_fan_out: 1,
            follow_store: None,
            in_memory: false,
            keep_namespaces: None,
            cache_namespaces: Vec::new(),
            value_cache_bytes: Bytes(1 << 20),
        };
        let conf = EdgeConfig {
            trace_collector: None,
            replica,
            signer: SignerConfig { listen: ([0, 0, 0, 0], PORT).into(), advertise: Some(signer_address(host)) },
            local: LocalConfig {
                socket: file("sign.sock"),
                allow_uids: Vec::new(),
                secret_uids: Vec::new(),
                connections_per_user_max: 128,
            },
            keyless: Default::default(),
            machine: MachineConfig { trust: None, sealing_key: Some(file("sealing")), insecure_machine_key: false },
            // It learns the other one.
            authority: AuthorityConfig { address: authority_address(config.authorities().start + host % 2) },
            staleness: StalenessConfig::default(),
            router: RouterConfig::default(),
        };
        let (env, ca_pem) = (system.hosts.env(host).clone(), system.certificates.trusted()?);
        let papers = Arc::new(MachineFiles { conf, env, ca_pem, copied_key: file("copied.key") });
        Ok(Self { process: Process::new(host, machine.as_str()), machine, papers, client: None })
    }

    /// Starts its process.
    pub fn start(&mut self, system: &mut System) {
        system.trace.note(format_args!("{} starts", self.machine));
        let (host, window) = (self.process.host, self.process.begin());
        let (env, conf, shown) = (system.hosts.env(host).clone(), self.papers.conf.clone(), window.clone());
        system.hosts.start(host, async move {
            window.end(run_seen(env, conf, "simulated", |running| shown.show(running)).await);
        });
        let socket = &self.papers.conf.local.socket;
        // A channel belongs to the runtime in which it is made.
        self.client = Some(system.hosts.on(host, || EdgeClient::new(socket)));
    }
}

impl MachineFiles {
    /// Reads an enrolment token; returns the request for the authority's `/v1/enrol`.
    ///
    /// # Errors
    /// If the token is invalid, or for another machine.
    pub fn begin(&self, token: &str) -> anyhow::Result<(Enrolment, Value)> {
        let enrolment = Enrolment::begin(token, &self.conf, true)?;
        let body = serde_json::to_value(enrolment.request())?;
        Ok((enrolment, body))
    }

    /// Accepts the authority's answer, and trusts both CAs, as an operator configures it while a cluster has two.
    ///
    /// # Errors
    /// If the answer is refused, or a file cannot be written.
    pub fn finish(&self, enrolment: Enrolment, answer: &Value) -> anyhow::Result<()> {
        let sealing_key = self.conf.machine.sealing_key.as_ref().context("it has one")?;
        let sealing = Sealing::load_or_make(sealing_key, &*self.env.rng)?;
        let pins = enrolment.finish(&serde_json::from_value(answer.clone())?, &self.conf, &sealing, &self.env)?;
        let pins = Pins { ca_sha256: hashes(&self.ca_pem)?, ..pins };
        std::fs::write(self.conf.trust(), toml::to_string(&pins)?)?;
        std::fs::write(&self.conf.replica.tls.ca, &self.ca_pem)?;
        let sealed = std::fs::read(&self.conf.replica.tls.key)?;
        let key = sealing.open(TLS_PURPOSE, &pins.cluster, &sealed).map_err(|problem| anyhow!(problem))?;
        std::fs::write(&self.copied_key, key.expose())?;
        private(&self.copied_key)?;
        Ok(())
    }

    /// The machine's identity, used by a thief on another host.
    ///
    /// # Errors
    /// If the machine is not enrolled.
    pub fn copied(&self, env: &Env) -> anyhow::Result<Arc<Tls>> {
        let files = TlsFiles { key: self.copied_key.clone(), ..self.conf.replica.tls.clone() };
        Ok(Tls::load(&files, &self.conf.replica.cluster, env.clock.clone())?)
    }
}

/// SHA-256 of each certificate, in the form that pins have.
fn hashes(pem: &str) -> anyhow::Result<String> {
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|_| anyhow!("not PEM"))?;
    Ok(certificates.iter().map(|der| hex::encode(sha256(der))).collect::<Vec<_>>().join(" "))
}
