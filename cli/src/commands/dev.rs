//! `cinnabar dev`: a store in one process, for trying it.
//!
//! Flow: reserve the directory, issue certificates, run a voter, create the cluster and the namespaces, print commands.
//! Invariant: it listens on loopback only, and writes only into a directory that was empty or is its own.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_kv::config::VoterConfig;
use cinnabar_kv::process::run_voter;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::{InitRequest, Names, NamespaceSettings, SetNamespaceRequest};
use cinnabar_kv_api::{Client, ClientConfig, ClientError, Target, VOTER_ROLES};
use cinnabar_runtime::config::{ENV_PREFIX, load_with};
use cinnabar_runtime::pki::{CertificateAuthority, San, Validity};
use cinnabar_runtime::{ClusterId, Env, Identity, NodeName, Role, Tls, TlsFiles, file, process};
use serde_json::json;
use tonic::Code;

use super::VERSION;
use super::connect::block_on;
use super::error::{CliError, failed};
use super::report::{Format, print, print_text};

/// Name of the cluster, of its voter and of its operator.
const NAME: &str = "dev";
const PORT_DEFAULT: u16 = 7400;
/// The file that marks a directory as ours. It contains the port, which is part of the cluster's membership.
const PORT_FILE: &str = "dev.port";
const SOCKET_FILE: &str = "kv.sock";
const RESP_SOCKET_FILE: &str = "redis.sock";
/// Validity of the CA and of the certificates, in days.
const VALID_DAYS: u32 = 3650;
/// Longest wait for the voter to answer.
const START_MAX: Duration = Duration::from_secs(60);

/// `cinnabar dev`
#[derive(clap::Args)]
pub struct Dev {
    /// Keep the store in this directory, to start it again later; left out, a temporary one.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Port on 127.0.0.1; 0 takes a free one. Default: that of the store in --dir, else 7400.
    #[arg(long)]
    port: Option<u16>,
    /// A namespace to create, which every local user may read; may be repeated.
    #[arg(long, value_name = "NAME", default_value = "demo")]
    namespace: Vec<NodeName>,
}

/// Runs the store until the process is stopped.
pub fn run(dev: &Dev, format: Format) -> Result<(), CliError> {
    let temporary;
    let dir = match &dev.dir {
        Some(dir) => dir.as_path(),
        None => {
            temporary = tempfile::Builder::new().prefix("cinnabar-").tempdir().map_err(failed)?;
            // Other users reach the sockets through it.
            fs::set_permissions(temporary.path(), Permissions::from_mode(file::PASSABLE)).map_err(failed)?;
            temporary.path()
        }
    };
    let dir = std::path::absolute(dir).map_err(|error| CliError::file(dir, error))?;
    let address = reserve(&dir, dev.port)?;
    issue_certificates(&dir, &dev.namespace)?;
    let conf = voter_config(&dir, address)?;
    block_on(async {
        let mut voter = Box::pin(run_voter(Env::system(), conf, VERSION, |_| Ok(())));
        tokio::select! {
            biased;
            ended = &mut voter => return ended.map_err(CliError::from),
            prepared = prepare(&dir, address, &dev.namespace) => prepared?,
        }
        announce(dev, &dir, address, format)?;
        voter.await.map_err(CliError::from)
    })
}

/// Checks that directory and port are free, and marks the directory. Returns the address to listen on.
fn reserve(dir: &Path, wanted: Option<u16>) -> Result<SocketAddr, CliError> {
    let (marker, shown) = (dir.join(PORT_FILE), dir.display());
    let saved = fs::read_to_string(&marker).ok().and_then(|text| text.trim().parse::<u16>().ok());
    let (port, remedy) = match saved {
        Some(port) if wanted.is_some_and(|wanted| wanted != 0 && wanted != port) => {
            return Err(CliError::Usage(format!("--port: the store in {shown} has port {port}; leave --port out")));
        }
        Some(port) => (port, "this store needs that port: stop the process that has it"),
        None if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) => {
            return Err(CliError::Usage(format!("--dir: {shown} contains other files; name a new or empty directory")));
        }
        None => (wanted.unwrap_or(PORT_DEFAULT), "choose another port with --port, or a free one with --port 0"),
    };
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).and_then(|listener| listener.local_addr());
    let address =
        address.map_err(|error| process::config(format!("cannot listen on 127.0.0.1:{port}: {error}; {remedy}")))?;
    if saved.is_none() {
        let text = format!("{}\n", address.port());
        file::write_new(&marker, text.as_bytes(), file::PUBLIC).map_err(|error| CliError::file(&marker, error))?;
    }
    Ok(address)
}

fn credentials(dir: &Path, stem: &str) -> TlsFiles {
    TlsFiles { ca: dir.join("ca.pem"), cert: dir.join(format!("{stem}.pem")), key: dir.join(format!("{stem}.key")) }
}

/// Writes the certificates that are missing: of the CA, the voter, an operator, and each namespace's service.
fn issue_certificates(dir: &Path, namespaces: &[NodeName]) -> Result<(), CliError> {
    let is_there = |files: &TlsFiles| files.cert.exists() && files.key.exists();
    let (env, ca) = (Env::system(), credentials(dir, "ca"));
    let validity = Validity::days(VALID_DAYS, env.clock.unix_ms());
    let cluster: ClusterId = NAME.parse().expect("the name is valid");
    if !is_there(&ca) {
        let authority = CertificateAuthority::create(&cluster, validity, &*env.rng).map_err(failed)?;
        authority.write(&ca.cert, &ca.key, true).map_err(failed)?;
    }
    let authority = CertificateAuthority::load(&ca.cert, &ca.key).map_err(failed)?;
    let validity = Validity { not_after_s: authority.not_after_s(), ..validity };
    let own = [Role::Voter, Role::Operator].map(|role| (role.to_string(), role, NAME));
    let services = namespaces.iter().map(|name| (format!("service-{name}"), Role::Service, name.as_str()));
    let hosts = [San::Dns("localhost".to_owned()), San::Ip(Ipv4Addr::LOCALHOST.into())];
    for (stem, role, name) in services.chain(own) {
        let files = credentials(dir, &stem);
        if !is_there(&files) {
            let identity = Identity { cluster: cluster.clone(), role, name: name.parse().map_err(failed)? };
            let sans: &[San] = if role == Role::Voter { &hosts } else { &[] };
            let issued = authority.issue(&identity, sans, validity, &*env.rng).map_err(failed)?;
            issued.write(&files.cert, &files.key, true).map_err(failed)?;
        }
    }
    Ok(())
}

fn voter_config(dir: &Path, address: SocketAddr) -> Result<VoterConfig, CliError> {
    let path = |name: &str| dir.join(name).display().to_string();
    let keys = [
        ("cluster", NAME.to_owned()),
        ("listen", address.to_string()),
        ("data_dir", path("data")),
        ("socket", path(SOCKET_FILE)),
        ("resp_socket", path(RESP_SOCKET_FILE)),
        ("tls.ca", path("ca.pem")),
        ("tls.cert", path("voter.pem")),
        ("tls.key", path("voter.key")),
        ("log.filter", "error".to_owned()),
    ];
    // Without the environment, which could open other listeners.
    load_with(None, ENV_PREFIX, [], &keys.map(|(key, value)| (key.to_owned(), value))).map_err(failed)
}

/// Creates the cluster and the namespaces, unless an earlier run did.
async fn prepare(dir: &Path, address: SocketAddr, namespaces: &[NodeName]) -> Result<(), CliError> {
    let (env, addresses) = (Env::system(), vec![address.to_string()]);
    let tls = Tls::load_client(&credentials(dir, "operator"), env.clock.clone()).map_err(CliError::tls)?;
    let target = Target::Tcp { addresses: addresses.clone(), tls, roles: VOTER_ROLES };
    let client = Client::new(ClientConfig { target, env, deadline: START_MAX })?;
    if client.status().await?.members.is_empty()
        && let Err(status) = ClusterClient::new(client.current_channel()).init(InitRequest { addresses }).await
        && status.code() != Code::AlreadyExists
    {
        return Err(CliError::status(&status));
    }
    for name in namespaces {
        let read_users = Some(Names { names: vec!["*".to_owned()] });
        let settings = Some(NamespaceSettings { read_users, ..NamespaceSettings::default() });
        match client.create_namespace(SetNamespaceRequest { name: name.to_string(), settings }).await {
            Ok(_) => {}
            Err(ClientError::Refused(status)) if status.code() == Code::AlreadyExists => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Prints the addresses: for people, as lines for a shell.
fn announce(dev: &Dev, dir: &Path, address: SocketAddr, format: Format) -> Result<(), CliError> {
    let files = ["ca.pem", "operator.pem", "operator.key", SOCKET_FILE, RESP_SOCKET_FILE];
    let paths = files.map(|name| dir.join(name).display().to_string());
    if format == Format::Json {
        let [ca, cert, key, socket, resp_socket] = paths;
        let report = json!({
            "server": address.to_string(), "dir": dir.display().to_string(), "ca": ca, "cert": cert, "key": key,
            "socket": socket, "resp_socket": resp_socket,
        });
        return print(format, &report, None);
    }
    let [ca, cert, key, socket, resp_socket] = paths.map(|path| quoted(&path));
    let name = dev.namespace.first().expect("the option has a default");
    let fate = if dev.dir.is_some() { "its data stays" } else { "deletes its data" };
    print_text(&format!(
        "# The store is ready, for trying only. Ctrl-C stops it and {fate}. In another terminal:\n\
         export CINNABAR_SERVER={address} CINNABAR_CA={ca}\n\
         export CINNABAR_CERT={cert} CINNABAR_KEY={key}\n\
         cinnabar kv put service/{name}/hello world\n\
         curl --unix-socket {socket} http://localhost/v1/kv/{name}/hello\n\
         redis-cli -s {resp_socket} get service/{name}/hello\n\
         # The certificate of the service is in the same directory: service-{name}.pem and service-{name}.key\n"
    ))
}

/// A word as a shell reads it.
fn quoted(word: &str) -> String {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}
