//! The cluster's certificate authority on files: made once, kept off the cluster's machines.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use cinnabar_authority_api::DataCenterId;
use cinnabar_runtime::id::data_center_name;
use cinnabar_runtime::mtls::certificate_rejection;
use cinnabar_runtime::mtls::renewal::{RenewalError, renew_at};
use cinnabar_runtime::pki::{CertificateAuthority, CertificateRequest, Lifetimes, San, Validity};
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{ClusterId, Env, Identity, NodeName, Role, Tls, TlsFiles, file};
use clap::Subcommand;
use serde_json::json;
use tonic::transport::Channel;

use super::authority::{AuthorityArgs, ca, show};
use super::connect::block_on;
use super::error::{CliError, failed};
use super::report::{Format, print, print_error};

/// Default validity of an authority in days.
const AUTHORITY_DAYS: u32 = 3650;
/// Default validity of a certificate in days.
const CERTIFICATE_DAYS: u32 = 7;

/// `cinnabar pki ...`
#[derive(Subcommand)]
pub enum Command {
    /// Create a cluster's certificate authority: OUT/ca.pem and OUT/ca.key.
    Init {
        /// Name of the cluster: 1 to 63 of a-z, 0-9 and '-'.
        #[arg(long)]
        cluster: ClusterId,
        /// Directory for the two files.
        #[arg(long)]
        out: PathBuf,
        /// Validity of the authority in days.
        #[arg(long, default_value_t = AUTHORITY_DAYS)]
        days: u32,
        /// Overwrite existing files.
        #[arg(long)]
        force: bool,
    },
    /// Issue a certificate: OUT.pem and OUT.key.
    Issue {
        /// Directory with ca.pem and ca.key.
        #[arg(long)]
        ca: PathBuf,
        /// Role of the subject: voter, replica, edge, authority, operator, service, scraper or provisioner.
        #[arg(long)]
        role: Role,
        /// The subject's name in the cluster.
        #[arg(long)]
        name: NodeName,
        /// A host name for the certificate; may be repeated. Nodes check identities, other clients host names.
        /// Without --dns and --ip, a voter or replica gets its name, localhost, 127.0.0.1 and ::1.
        #[arg(long)]
        dns: Vec<String>,
        /// An address for the certificate; may be repeated.
        #[arg(long)]
        ip: Vec<IpAddr>,
        /// A data center whose new machines a provisioner may let in; may be repeated.
        #[arg(long, value_name = "NAME", required_if_eq("role", "provisioner"))]
        data_center: Vec<DataCenterId>,
        /// Validity of the certificate in days.
        #[arg(long, default_value_t = CERTIFICATE_DAYS, conflicts_with = "hours")]
        days: u32,
        /// Validity of the certificate in hours, instead of days.
        #[arg(long)]
        hours: Option<u32>,
        /// Path of the two files without their extensions.
        #[arg(long)]
        out: PathBuf,
        /// Overwrite existing files.
        #[arg(long)]
        force: bool,
    },
    /// Renew certificates as an operator: PATH.pem, for the key in PATH.key.
    Renew {
        /// Certificates, with or without the extension; left out, the one that you use.
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Directory with ca.pem and ca.key, for a cluster without an authority.
        #[arg(long, value_name = "DIR")]
        issuer: Option<PathBuf>,
        #[command(flatten)]
        at: Box<AuthorityArgs>,
    },
}

/// Runs it.
pub fn run(command: Command, format: Format) -> Result<(), CliError> {
    let env = Env::system();
    let now = env.clock.unix_ms();
    match command {
        Command::Init { cluster, out, days, force } => {
            let authority =
                CertificateAuthority::create(&cluster, Validity::days(days, now), &*env.rng).map_err(failed)?;
            std::fs::create_dir_all(&out).map_err(|error| CliError::file(&out, error))?;
            let (certificate, key) = (out.join("ca.pem"), out.join("ca.key"));
            authority.write(&certificate, &key, force).map_err(failed)?;
            let report = json!({ "cluster": cluster.to_string(), "certificate": certificate.display().to_string(), "key": key.display().to_string(), "days": days });
            print(format, &report, None)
        }
        Command::Issue { ca, role, name, mut dns, mut ip, data_center, days, hours, out, force } => {
            if matches!(role, Role::Voter | Role::Replica) && dns.is_empty() && ip.is_empty() {
                dns = vec![name.to_string(), "localhost".to_owned()];
                ip = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            }
            dns.extend(data_center.iter().map(|name| data_center_name(name.as_str())));
            let authority = CertificateAuthority::load(&ca.join("ca.pem"), &ca.join("ca.key")).map_err(failed)?;
            let identity = Identity { cluster: authority.cluster().clone(), role, name };
            let sans: Vec<San> = dns.into_iter().map(San::Dns).chain(ip.into_iter().map(San::Ip)).collect();
            let validity = hours.map_or_else(|| Validity::days(days, now), |hours| Validity::hours(hours, now));
            let issued = authority.issue(&identity, &sans, validity, &*env.rng).map_err(failed)?;
            let (certificate, key) = (file::with_ending(&out, ".pem"), file::with_ending(&out, ".key"));
            if let Some(dir) = out.parent() {
                std::fs::create_dir_all(dir).map_err(|error| CliError::file(dir, error))?;
            }
            issued.write(&certificate, &key, force).map_err(failed)?;
            // A directory with everything that a process needs can be handed over as it is.
            let ca_file = out.parent().map(|dir| dir.join("ca.pem")).filter(|path| !path.exists());
            if let Some(path) = ca_file {
                file::write_synced(&path, authority.certificate_pem().as_bytes(), file::PUBLIC, false)
                    .map_err(|error| CliError::file(&path, error))?;
            }
            let report = json!({ "identity": identity.to_string(), "certificate": certificate.display().to_string(), "key": key.display().to_string() });
            print(format, &report, None)
        }
        Command::Renew { paths, issuer, at } => block_on(renew(&paths, issuer.as_deref(), &at, format)),
    }
}

/// Issuer of the renewed certificate.
enum Renewer {
    /// The holder of the CA's key.
    Ca(Box<CertificateAuthority>),
    /// The authority, asked by an operator.
    Authority(Channel),
}

async fn renew(paths: &[PathBuf], issuer: Option<&Path>, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    let env = Env::system();
    let (renewer, own, cluster) = match issuer {
        Some(dir) => {
            let (ca, key) = (dir.join("ca.pem"), dir.join("ca.key"));
            let authority = CertificateAuthority::load(&ca, &key).map_err(failed)?;
            let cluster = authority.cluster().clone();
            (Renewer::Ca(authority.into()), TlsFiles { ca, cert: PathBuf::new(), key: PathBuf::new() }, cluster)
        }
        None => {
            let (address, files) = at.address_and_files()?;
            let tls = Tls::load_client(&files, env.clock.clone()).map_err(CliError::tls)?;
            let channel = tls.channel(&address, &[Role::Authority], None, env.net.clone());
            (Renewer::Authority(channel), files, tls.identity().cluster.clone())
        }
    };
    if paths.is_empty() && issuer.is_some() {
        return Err(CliError::Usage("specify the certificates: --issuer has no default".to_owned()));
    }
    let named = |path: &PathBuf| {
        let cert = if path.is_file() { path.clone() } else { file::with_ending(path, ".pem") };
        TlsFiles { key: cert.with_extension("key"), cert, ca: own.ca.clone() }
    };
    let files = if paths.is_empty() { vec![own.clone()] } else { paths.iter().map(named).collect() };
    let mut renewed = Vec::new();
    for files in files {
        // Also an expired one: the other side decides whether to renew it.
        let tls = Tls::load_checked(&files, &cluster, env.clock.clone(), None).map_err(CliError::tls)?;
        let (request, old) = (tls.renewal_request().map_err(refused)?, tls.certificate());
        let certificate = match &renewer {
            Renewer::Ca(ca) => {
                let request = CertificateRequest::from_bytes(&request).map_err(failed)?;
                let days = Lifetimes::default().days(tls.identity().role);
                ca.renew(&request, tls.identity(), &old, days, env.clock.unix_ms(), &*env.rng).map_err(failed)?
            }
            Renewer::Authority(channel) => renew_at(channel.clone(), request, old).await.map_err(refused)?,
        };
        tls.install(&certificate).map_err(CliError::tls)?;
        let (identity, path) = (tls.identity().to_string(), files.cert.display().to_string());
        renewed.push(json!({ "identity": identity, "certificate": path, "not_after": rfc3339(tls.not_after_s()) }));
    }
    if issuer.is_none() {
        // While the cluster's CA is replaced, an operator trusts the new one from here on.
        if let (Err(error), Format::Text) = (ca::follow(&at.address_and_files()?.0, &own).await, format) {
            print_error(&format!("{} is unchanged: {error}\n", own.ca.display()));
        }
    }
    let columns: &[&str] = &["identity", "certificate", "not_after"];
    show(format, &json!({ "certificates": renewed }), Some(("certificates", columns)))
}

fn refused(error: RenewalError) -> CliError {
    match error {
        RenewalError::Files(error) => CliError::tls(error),
        RenewalError::Authority(status) => match certificate_rejection(&status) {
            Some(rejection) => CliError::Certificate(rejection),
            None => CliError::status(&status),
        },
        other => failed(other),
    }
}
