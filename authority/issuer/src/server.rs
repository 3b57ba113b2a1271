//! The issuer's process: it has the system secret keys and the CA key, and never a customer's key.
//!
//! Flow: `cinnabar-issuer serve` runs [`run`]; [`Server`] answers the calls of the module `calls` over a Unix
//! socket. Invariant: only listed users are answered. Every call that does more than a query is written to this
//! process's own audit log before it is executed. Opened policy keys, machines' keys and certificates are limited per
//! hour. Callers do not wait for each other: each connection has its own task and a limited time to send its call and
//! to read the answer, and the connections of each user are limited.

mod login;
mod peers;
mod unattended;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::{Fingerprint, OperatorSecretKey};
use cinnabar_authority_api::Generation;
use cinnabar_key_storage::calls::{
    self, ANSWER_BYTES_MAX, Access, Answer, CALL_BYTES_MAX, CaAction, Call, PublicKeyDigest, Secret, identity, receive,
    send,
};
use cinnabar_key_storage::control::{Approval, Control};
use cinnabar_key_storage::directory::of_key_storage;
use cinnabar_key_storage::metrics::system_keys;
use cinnabar_key_storage::start::{cores, finish, open_directory, until_shutdown};
use cinnabar_runtime::accept::next_connection;
use cinnabar_runtime::env::BoxIo;
use cinnabar_runtime::health::{self, Health};
use cinnabar_runtime::local::{self, LocalListener, LocalPeer};
use cinnabar_runtime::pki::CertificateAuthority;
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::{Admin, Admission, Clock, Env, ProcessError, Shutdown, memory, systemd, telemetry};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::unattended::Unattended;
use crate::approvals::Approvals;
use crate::audit::Audit;
use crate::audit::actions::{record_action, resume};
use crate::certifier::{certify, check_lifetimes, renew, renewable};
use crate::config::{IssuerConfig, IssuerLimits};
use crate::control::Context;
use crate::issuing_ca::IssuingCa;
use crate::key_storage::{KeyStorage, Opener, Secret as Sealed};
use crate::keys::LocalKeys;
use crate::limits::{GENERATIONS_SKIPPED_MAX, ISSUER_CONNECTIONS_MAX, ISSUER_CONNECTIONS_PER_USER_MAX};
use crate::metrics;
use crate::oidc::Oidc;
use crate::problem::{Code, Problem};

/// Maximum time for a caller to send its call, and to read its answer.
const CALLER_MAX: Duration = Duration::from_secs(5);
/// Interval at which the gauges are updated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The period in which calls are counted.
const HOUR: Duration = Duration::from_secs(3600);

/// Serves calls until it is asked to stop. `passphrase` opens the CA key.
///
/// # Errors
/// [`ProcessError`] with its exit code.
pub async fn run(
    env: Env,
    conf: IssuerConfig,
    passphrase: SecretBytes,
    version: &'static str,
) -> Result<(), ProcessError> {
    telemetry::init_log(conf.log.format, &conf.log.filter).map_err(config)?;
    check_lifetimes(&conf.lifetimes).map_err(config)?;
    let oidc = conf.oidc.clone().map(|oidc| Oidc::start(oidc, &env)).transpose().map_err(config)?;
    memory::protect().log();
    memory::use_small_pages();
    let asked = Shutdown::from_signals().map_err(failed)?;
    let shutdown = Shutdown::new();
    // Before anything is counted: earlier counts would be lost.
    let prometheus = telemetry::install_metrics(&shutdown).map_err(failed)?;
    metrics::describe();
    let (directory, audit) = open_directory(&conf.data_dir, &env)?;
    let key_storage = Arc::new(KeyStorage::over(directory, env.clock.clone()));
    if key_storage.has(Sealed::Records) {
        let problem = "the key that signs records is here: name the directory `issuer` that `init` made";
        return Err(config(format!("data_dir: {}: {problem}", conf.data_dir.display())));
    }
    let ca = Arc::new(key_storage.ca(Opener::Passphrase(&passphrase)).map_err(failed)?);
    drop(passphrase);
    let control = Control::bind(&conf.data_dir).map_err(failed)?;
    let unattended = Unattended::read(&conf.unattended, &*env.clock)?;
    if let Some(unattended) = &unattended {
        record_unattended(unattended, &key_storage, &audit).await?;
    }
    let nobody = unattended.as_ref().map(|unattended| unattended.public_key().fingerprint());
    let context = Context { key_storage, audit: audit.clone(), approvals: approvals(&conf, nobody)?, env };
    shutdown.spawn(control.serve(context.clone(), shutdown.clone()));
    let users = if conf.users.is_empty() { vec![rustix::process::geteuid().as_raw()] } else { conf.users };
    let listener = bind(&conf.socket, &users)?;
    let mut server = Server::new(context, ca, users, &conf.limits);
    server.ca.lifetimes = conf.lifetimes;
    let server = Arc::new(Server { unattended, oidc, ..server });
    let health = server.health(&asked);
    if let Some(address) = conf.admin_listen {
        let pages = health::router(health.clone(), prometheus);
        let admin = Admin::bind(address, &*server.keys.env.net).map_err(config)?;
        tokio::spawn(admin.serve(pages));
    }
    until_shutdown(&shutdown, async move {
        tokio::select! {
            () = server.clone().serve(listener) => {}
            () = server.watch() => {}
            () = resume(audit) => {}
        }
    });
    systemd::serving(health);
    tracing::info!(version, socket = %conf.socket.display(), "the issuer is serving");
    asked.wait().await;
    let _ = std::fs::remove_file(&conf.socket);
    finish(shutdown).await
}

/// The approvals of operators; at a start there are none.
fn approvals(conf: &IssuerConfig, nobody: Option<Fingerprint>) -> Result<Arc<Approvals>, ProcessError> {
    if conf.approvals == 0 && !conf.unseal_hours.is_always() {
        let problem = "unseal_hours: set `approvals`, too: that many operators must approve unsealing at other times";
        return Err(config(problem));
    }
    let approvals = Approvals::new(conf.approvals).but_for(nobody).unsealing_in(conf.unseal_hours.clone());
    Ok(Arc::new(approvals.over(&conf.data_dir).map_err(failed)?))
}

/// Records in the audit log, at the start, that machines get keys without an operator.
async fn record_unattended(
    unattended: &Unattended,
    key_storage: &KeyStorage,
    audit: &Arc<Audit>,
) -> Result<(), ProcessError> {
    let key = format!("operator key {}", unattended.public_key().fingerprint());
    if unattended.generations(key_storage).is_empty() {
        let hint = "`cinnabar-issuer recipients` seals the system secret keys to it";
        tracing::error!(key, hint, "unattended.credential opens no system secret key");
    }
    let recorded =
        record_action(audit, "issuer", "issue machine keys unattended", &"system secret keys", &[("with", &key)]).await;
    recorded.map_err(|problem| failed(problem.detail()))
}

/// Binds the socket, and replaces one that a dead process left.
fn bind(path: &Path, users: &[u32]) -> Result<LocalListener, ProcessError> {
    // Other users must be able to connect, too. The kernel reports who they are, and only the listed ones are answered.
    let is_ours = users.iter().all(|user| *user == rustix::process::geteuid().as_raw());
    let mode = if is_ours { 0o600 } else { 0o666 };
    local::bind(path, Some(mode)).map_err(|error| config(format!("socket: {}: {error}", path.display())))
}

/// Executes and answers calls.
pub struct Server {
    keys: LocalKeys,
    ca: IssuingCa,
    audit: Arc<Audit>,
    approvals: Arc<Approvals>,
    users: Vec<u32>,
    connections: Admission<u32>,
    machine_keys: Hourly,
    policy_keys: Hourly,
    /// Machines' certificates.
    certificates: Hourly,
    /// Certificates of all others. They have a separate limit, so that they are renewed however many machines join.
    renewals: Hourly,
    /// Certificates of people who sign in.
    logins: Hourly,
    oidc: Option<Oidc>,
    unattended: Option<Unattended>,
}

impl Server {
    /// Answers these users within these limits.
    pub fn new(context: Context, ca: Arc<CertificateAuthority>, users: Vec<u32>, limits: &IssuerLimits) -> Self {
        let Context { key_storage, audit, approvals, env } = context;
        let keys = LocalKeys { key_storage, env, cores: cores() };
        let hourly = |key, most| Hourly::new(key, most, &*keys.env.clock);
        Self {
            machine_keys: hourly("limits.machine_keys", limits.machine_keys),
            policy_keys: hourly("limits.policy_keys", limits.policy_keys),
            certificates: hourly("limits.certificates", limits.certificates),
            renewals: hourly("limits.certificates", limits.certificates),
            connections: Admission::new(ISSUER_CONNECTIONS_MAX, ISSUER_CONNECTIONS_PER_USER_MAX),
            logins: hourly("limits.certificates", limits.certificates),
            oidc: None,
            unattended: None,
            ca: IssuingCa::of(ca, keys.key_storage.clone(), keys.env.clone()),
            keys,
            audit,
            approvals,
            users,
        }
    }

    /// Accepts callers until it is dropped.
    pub async fn serve(self: Arc<Self>, listener: LocalListener) {
        loop {
            let (stream, LocalPeer { user, .. }) = next_connection("issuer", || listener.accept()).await;
            if !self.users.contains(&user) {
                tracing::warn!(user, "call from an unauthorised user");
                metrics::denied().increment(1);
                continue;
            }
            let Ok(permit) = self.connections.try_admit(user) else {
                metrics::denied().increment(1);
                continue;
            };
            let server = self.clone();
            tokio::spawn(async move {
                let _permit = permit;
                if let Err(error) = server.answer(stream, user).await {
                    tracing::debug!(%error, user, "a call was not answered");
                }
            });
        }
    }

    async fn answer(&self, mut stream: BoxIo, user: u32) -> std::io::Result<()> {
        let call = timeout(CALLER_MAX, receive::<Call, CALL_BYTES_MAX>(&mut stream)).await??;
        let name = call.name();
        let done = self.act(&format!("user {user}"), call).await;
        metrics::call(name, done.is_ok()).increment(1);
        let answer = done.unwrap_or_else(|problem| Answer::Refused(calls::Rejection::from(&problem)));
        timeout(CALLER_MAX, send::<ANSWER_BYTES_MAX>(&mut stream, &answer)).await?
    }

    /// Executes one call.
    ///
    /// # Errors
    /// The reason for a rejection.
    pub async fn act(&self, actor: &str, call: Call) -> Result<Answer, Problem> {
        let now = self.keys.env.clock.now();
        if !matches!(call, Call::State | Call::ReadAudit(_)) {
            self.approvals.check_keys(&self.keys.key_storage, now)?;
        }
        match call {
            Call::State => Ok(Answer::State(self.state())),
            Call::MakeGeneration { last, public_key, after } => {
                self.check(last, &public_key)?;
                // No generation number is used twice, so a caller must not be able to use them up.
                if after.get().saturating_sub(last.get()) > GENERATIONS_SKIPPED_MAX {
                    let detail = format!("Generation {after} is too far after generation {last}.");
                    return Err(Problem::new(Code::Conflict, detail));
                }
                record_action(&self.audit, actor, "make system key pair", &format!("after generation {last}"), &[])
                    .await?;
                let (generation, public) = self.keys.new_generation(last, after).await?;
                Ok(Answer::Generation { generation, public_key: public.to_bytes() })
            }
            Call::MachineKey { machine, generation, public_key, attributes } => {
                let by = self.machine_keys_by(generation, &public_key)?;
                self.machine_keys.count(&*self.keys.env.clock)?;
                let number = generation.to_string();
                let pairs = attributes.iter().map(|(label, value)| format!("{label}:{value}"));
                let pairs = pairs.collect::<Vec<_>>().join(" ");
                let opened_by = if by.is_some() { "credential" } else { "operator" };
                let details = [("generation", number.as_str()), ("attributes", &pairs), ("opened_by", opened_by)];
                record_action(&self.audit, actor, "issue machine key", &machine, &details).await?;
                Ok(Answer::Key(Secret(self.keys.machine_key_by(by, generation, attributes).await?)))
            }
            Call::PolicyKey { generation, policy, public_key, ciphertext, why } => {
                self.check_open(generation)?;
                self.policy_keys.count(&*self.keys.env.clock)?;
                let subject = format!("policy {} version {}", policy.id.0, policy.version.0);
                let number = generation.to_string();
                let details = [("generation", number.as_str()), ("why", &why)];
                record_action(&self.audit, actor, "open policy key", &subject, &details).await?;
                let opened = self.keys.policy_key(generation, policy, public_key, ciphertext).await?;
                Ok(Answer::Key(Secret(opened.to_bytes())))
            }
            Call::DestroyGeneration { generation } => self.destroy(actor, generation).await,
            Call::CertifyMachine { machine, request, previous } => {
                self.certificates.count(&*self.keys.env.clock)?;
                let subject = identity(self.ca.ca().cluster(), &machine)?;
                record_action(&self.audit, actor, "issue certificate", &subject, &[]).await?;
                let issued = certify(&self.ca, &machine, &request, &previous)?;
                let (certificate_pem, not_after_s) = (issued.certificate_pem, issued.not_after_s);
                Ok(Answer::Certificate { certificate_pem, not_after_s })
            }
            Call::RenewCertificate { certificate, request } => {
                let subject = renewable(&self.ca, &certificate)?;
                self.renewals.count(&*self.keys.env.clock)?;
                record_action(&self.audit, actor, "renew certificate", &subject, &[]).await?;
                let certificate_pem = renew(&self.ca, &subject, &certificate, &request)?;
                Ok(Answer::Certificate { certificate_pem, not_after_s: 0 })
            }
            Call::TakeStore { store } => {
                self.approvals.check(&self.keys.key_storage, Approval::RestoredStore(store), now)?;
                record_action(&self.audit, actor, "take restored store", &store, &[]).await?;
                Ok(Answer::Done)
            }
            Call::PublicKey { generation } => self.public_key(generation),
            Call::Export(which) => self.export(actor, which).await,
            Call::Import { wrapped, keep_next_ca, named } => self.import(actor, &wrapped, keep_next_ca, &named).await,
            Call::ReadAudit(after) => self.audit_lines(after).await,
            Call::Login { id_token, request } => self.login(actor, &id_token, &request).await,
            Call::MakeCa { fresh } => self.make_ca(actor, fresh).await,
            Call::UseCa { certificate_pem, action } => self.use_ca(actor, &certificate_pem, action).await,
        }
    }

    /// Checks for probes.
    fn health(self: &Arc<Self>, asked: &Shutdown) -> Health {
        let health = Health::new(asked.clone());
        let server = self.clone();
        health.check_ready("system_keys", move || {
            let now = server.keys.env.clock.now();
            // Sealed keys are not a fault: operators open them only for a limited time.
            let restored = server.approvals.check_keys(&server.keys.key_storage, now);
            restored
                .map(|()| server.keys.key_storage.state().to_string())
                .map_err(|problem| problem.detail().to_owned())
        });
        let audit = self.audit.clone();
        health.check_ready("audit_log", move || match audit.failing() {
            Some(problem) => Err(format!("{problem}: nothing is done until the disk of data_dir has room")),
            None => Ok(String::new()),
        });
        health
    }

    /// Updates the gauges until it is dropped.
    async fn watch(&self) {
        loop {
            let state = self.state();
            system_keys(state.remaining_ms > 0, state.unattended_alarm);
            sleep(POLL_INTERVAL).await;
        }
    }

    fn public_key(&self, generation: Generation) -> Result<Answer, Problem> {
        let public = self.keys.key_storage.unsigned_system_public(generation);
        let public = public.map_err(|error| of_key_storage(&error))?;
        Ok(Answer::Generation { generation, public_key: public.to_bytes() })
    }

    fn state(&self) -> calls::State {
        let (mut state, now) = (self.keys.key_storage.state(), self.keys.env.clock.now());
        let is_kept = |generation: &Generation| {
            self.approvals.check(&self.keys.key_storage, Approval::Destroy(*generation), now).is_err()
        };
        state.lifetimes = self.ca.lifetimes;
        state.kept = state.here.iter().copied().filter(is_kept).collect();
        let is_ours = self.approvals.check_keys(&self.keys.key_storage, now).is_ok();
        if let Some(unattended) = self.unattended.as_ref().filter(|_| is_ours) {
            state.unattended = unattended.generations(&self.keys.key_storage);
            state.unattended_alarm = unattended.is_above(&*self.keys.env.clock);
        }
        state
    }

    async fn make_ca(&self, actor: &str, fresh: bool) -> Result<Answer, Problem> {
        self.approvals.check(&self.keys.key_storage, Approval::Ca, self.keys.env.clock.now())?;
        record_action(&self.audit, actor, "make CA", &"cluster CA", &[]).await?;
        self.ca.make_next(fresh).await.map(Answer::Ca)
    }

    /// Needs no separate approval: every new CA in this directory was created with one.
    async fn use_ca(&self, actor: &str, certificate_pem: &str, action: CaAction) -> Result<Answer, Problem> {
        if self.ca.is_settled(certificate_pem, action) {
            return Ok(Answer::Done);
        }
        match action {
            CaAction::Check => {}
            CaAction::Use { keep_last } => {
                let details = [("certificates of the last one are renewed", if keep_last { "yes" } else { "no" })];
                record_action(&self.audit, actor, "replace CA", &"cluster CA", &details).await?;
            }
            CaAction::Drop => record_action(&self.audit, actor, "drop new CA", &"cluster CA", &[]).await?,
        }
        self.ca.with_next(certificate_pem, action).await?;
        if action != CaAction::Check {
            self.approvals.use_up(Approval::Ca);
        }
        Ok(Answer::Done)
    }

    async fn destroy(&self, actor: &str, generation: Generation) -> Result<Answer, Problem> {
        let here = self.keys.key_storage.generations().map_err(|error| of_key_storage(&error))?;
        if !here.contains(&generation) {
            return Ok(Answer::Done);
        }
        if here.len() == 1 {
            let detail = format!("Generation {generation} is the only one: its secret key stays.");
            return Err(Problem::new(Code::Conflict, detail));
        }
        self.approvals.check(&self.keys.key_storage, Approval::Destroy(generation), self.keys.env.clock.now())?;
        let subject = format!("generation {generation}");
        record_action(&self.audit, actor, "destroy system secret key", &subject, &[]).await?;
        self.keys.destroy_generation(generation).await?;
        Ok(Answer::Done)
    }

    /// Is the secret key of this generation open, and does it belong to the public key in the records?
    fn check(&self, generation: Generation, public_key: &PublicKeyDigest) -> Result<(), Problem> {
        self.check_open(generation)?;
        match self.keys.key_storage.state().access(generation, public_key) {
            Access::Open => Ok(()),
            Access::Sealed | Access::Missing => {
                let detail = format!("The secret key of generation {generation} belongs to another public key.");
                Err(Problem::new(Code::Sealed, detail)
                    .hint("Empty this authority's host, and run `cinnabar-authority apply`."))
            }
        }
    }

    /// The key that makes a machine's attribute key: the credential, if no operator has opened the system secret key
    /// and the hour's limit allows it; `None` for the opened system secret key.
    fn machine_keys_by(
        &self,
        generation: Generation,
        public_key: &PublicKeyDigest,
    ) -> Result<Option<Arc<OperatorSecretKey>>, Problem> {
        let sealed = match self.check(generation, public_key) {
            Ok(()) => return Ok(None),
            Err(sealed) => sealed,
        };
        let can = |one: &&Unattended| one.generations(&self.keys.key_storage).contains(&(generation, *public_key));
        let unattended = self.unattended.as_ref().filter(can).ok_or(sealed)?;
        unattended.count(&*self.keys.env.clock)?;
        Ok(Some(unattended.key()))
    }

    fn check_open(&self, generation: Generation) -> Result<(), Problem> {
        self.keys.key_storage.with_system_key(generation, |_| ()).map_err(|error| of_key_storage(&error))
    }
}

/// Counts calls of one kind, up to a limit per hour.
struct Hourly {
    /// The limit's key in the configuration.
    key: &'static str,
    most: u32,
    /// Start of the current hour, and the number of calls since then.
    counted: Mutex<(Instant, u32)>,
}

impl Hourly {
    fn new(key: &'static str, most: u32, clock: &dyn Clock) -> Self {
        Self { key, most, counted: Mutex::new((clock.now(), 0)) }
    }

    /// Number of calls in the current hour.
    fn so_far(&self, clock: &dyn Clock) -> u32 {
        let (began, count) = *self.counted.lock();
        if clock.now().duration_since(began) >= HOUR { 0 } else { count }
    }

    /// Counts one more call, and returns the number in the current hour.
    fn count(&self, clock: &dyn Clock) -> Result<u32, Problem> {
        let (now, mut counted) = (clock.now(), self.counted.lock());
        if now.duration_since(counted.0) >= HOUR {
            *counted = (now, 0);
        }
        if counted.1 >= self.most {
            tracing::error!(key = self.key, most = self.most, "hourly limit reached: nothing is issued");
            let detail = format!("The issuer did this {} times within the hour.", self.most);
            let hint = format!("If that is right, raise `{}` in the issuer's configuration.", self.key);
            return Err(Problem::new(Code::RateLimited, detail).hint(hint));
        }
        counted.1 += 1;
        Ok(counted.1)
    }
}

#[cfg(test)]
mod tests;
