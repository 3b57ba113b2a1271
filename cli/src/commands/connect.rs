//! Connections from a command to a node: over mutual TLS with an operator's certificate, or over a Unix socket on this
//! machine.

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use cinnabar_kv_api::{COPY_ROLES, Client, ClientConfig, ClientError, Target};
use cinnabar_runtime::cli::seconds;
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};
use tonic::transport::Channel;

use super::authority::AuthorityArgs;
use super::context;
use super::error::CliError;

/// Address of the node and credentials of the caller. Missing options come from one source (`context`).
#[derive(clap::Args, Debug, Clone)]
pub struct Connect {
    // No `env` here: a context comes before some variables.
    /// Node to ask, host:port; more than one are tried in turn. Also CINNABAR_SERVER.
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    server: Vec<String>,
    /// Unix socket of a node on this machine; reads only.
    #[arg(long, global = true, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Certificate of the cluster's authority. Also CINNABAR_CA.
    #[arg(long, global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Own certificate. Also CINNABAR_CERT.
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Own private key. Also CINNABAR_KEY.
    #[arg(id = "tls_key", long = "key", global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// The context to use instead of the environment or the current one.
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Longest duration of a call: seconds, or a duration such as 1m30s.
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 10, value_parser = seconds(1..=600))]
    timeout: u64,
    /// The authority of the same system, if the source of the rest names one.
    #[arg(skip)]
    authority: Option<String>,
}

impl Connect {
    /// Fills in the options that the flags left out. `names_voters`: the command has its own addresses, so that only
    /// `--server` names others.
    pub fn filled(mut self, names_voters: bool) -> Result<Self, CliError> {
        let is_elsewhere = !self.server.is_empty() || self.socket.is_some();
        let mut fields = match &self.context {
            None if is_elsewhere => self.source_of_servers(),
            name => context::source(name.as_deref(), &["server", "cert"])?,
        };
        if let Some(server) = fields.remove("server").filter(|_| !is_elsewhere && !names_voters) {
            self.server = server.split(',').map(str::to_owned).collect();
        }
        for (field, file) in [("ca", &mut self.ca), ("cert", &mut self.cert), ("key", &mut self.key)] {
            *file = file.take().or_else(|| fields.remove(field).map(PathBuf::from));
        }
        self.authority = fields.remove("authority");
        Ok(self)
    }

    /// The usual source if it knows one of the nodes named. Otherwise they may belong to another system.
    fn source_of_servers(&self) -> context::Fields {
        let knows = |fields: &context::Fields| {
            let mut known = fields.get("server").into_iter().flat_map(|servers| servers.split(','));
            known.any(|known| self.server.iter().any(|named| named == known))
        };
        context::source(None, &["server", "cert"]).ok().filter(knows).unwrap_or_else(context::environment)
    }

    /// The authority of the same system, asked with the same certificate: the one at `address`, else the one that the
    /// context or the environment names; none where nothing does.
    pub fn authority(&self, address: Option<String>) -> Option<AuthorityArgs> {
        let address = address.or_else(|| self.authority.clone())?;
        Some(AuthorityArgs::of_operator(address, self.ca.clone(), self.cert.clone(), self.key.clone()))
    }

    /// Longest duration of a call.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }

    /// The caller's certificates.
    pub fn tls(&self) -> Result<std::sync::Arc<Tls>, CliError> {
        let need = |file: &Option<PathBuf>, flag: &str| {
            file.clone().ok_or_else(|| {
                CliError::Usage(format!("--{flag} is missing: --server needs --ca, --cert and --key, or --context"))
            })
        };
        let files =
            TlsFiles { ca: need(&self.ca, "ca")?, cert: need(&self.cert, "cert")?, key: need(&self.key, "key")? };
        Tls::load_client(&files, Env::system().clock).map_err(CliError::tls)
    }

    /// Was a certificate given?
    pub fn has_identity(&self) -> bool {
        self.ca.is_some() && self.cert.is_some() && self.key.is_some()
    }

    /// The nodes named.
    pub fn servers(&self) -> &[String] {
        &self.server
    }

    /// A client of the nodes named.
    pub fn client(&self) -> Result<Client, CliError> {
        match &self.socket {
            Some(path) => self.client_of(Target::Unix(path.clone())),
            None => self.client_over_tls(COPY_ROLES),
        }
    }

    fn client_over_tls(&self, roles: &'static [Role]) -> Result<Client, CliError> {
        if self.server.is_empty() {
            return Err(CliError::Usage(
                "specify a node: --context with an operator's context (`cinnabar context list`), --server HOST:PORT \
                 with --ca, --cert and --key, or --socket PATH"
                    .to_owned(),
            ));
        }
        self.client_of(Target::Tcp { addresses: self.server.clone(), tls: self.tls()?, roles })
    }

    /// A connection to the first of the nodes named that answers and has one of these roles; never the socket, which
    /// has reads only. A node without a store is used only if no other one answers.
    pub async fn channel(&self, roles: &'static [Role]) -> Result<Channel, CliError> {
        let client = self.client_over_tls(roles)?;
        if client.status().await?.store_id.is_empty() {
            for skipped in 1..self.server.len() {
                let addresses = self.server[skipped..].to_vec();
                let other = self.client_of(Target::Tcp { addresses, tls: self.tls()?, roles })?;
                match other.status().await {
                    Ok(status) if status.store_id.is_empty() => {}
                    Ok(_) => return Ok(other.current_channel()),
                    Err(_) => break,
                }
            }
        }
        Ok(client.current_channel())
    }

    /// A client of one address, whose node must have one of these roles.
    pub fn client_at(&self, address: &str, roles: &'static [Role]) -> Result<Client, CliError> {
        self.client_of(Target::Tcp { addresses: vec![address.to_owned()], tls: self.tls()?, roles })
    }

    fn client_of(&self, target: Target) -> Result<Client, CliError> {
        let config = ClientConfig { target, env: Env::system(), deadline: self.timeout() };
        Client::new(config).map_err(CliError::from)
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        let message = error.to_string();
        match error {
            ClientError::Unreachable { last, .. } => Self::rejection(last.message())
                .unwrap_or_else(|| Self::Unreachable(format!("{message}. `cinnabar status` shows which nodes answer"))),
            ClientError::Revoked => Self::Denied(message),
            ClientError::Certificate(_) => Self::Certificate(message),
            ClientError::Value(_) => Self::Usage(message),
            ClientError::Refused(status) => Self::status(&status),
            _ => Self::Failed(message),
        }
    }
}

impl CliError {
    /// The command's error for a gRPC status.
    pub fn status(status: &tonic::Status) -> Self {
        use tonic::Code;
        if let Some(rejection) = Self::rejection(status.message()) {
            return rejection;
        }
        let message = status.message().to_owned();
        match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => Self::Denied(message),
            Code::NotFound | Code::AlreadyExists | Code::Aborted => Self::Conflict(message),
            Code::InvalidArgument => Self::Usage(message),
            Code::Unavailable | Code::DeadlineExceeded => Self::Unreachable(message),
            _ => Self::Failed(message),
        }
    }
}

/// Runs a command's work on a new runtime.
pub fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| CliError::Failed(format!("cannot start: {error}")))?;
    runtime.block_on(work)
}
