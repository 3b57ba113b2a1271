//! `cinnabar-issuer`: the only program that opens or creates the system secret keys and the CA's key.
//!
//! Exit codes: 0 success, 1 failure, 2 wrong usage, 3 no authority is running in this directory, 64 error in the
//! configuration.
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)] // they panic on a closed pipe

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::{OperatorPublicKey, OperatorSecretKey};
use cinnabar_authority_api::records::Mode;
use cinnabar_authority_api::{DataCenterId, Generation};
use cinnabar_issuer::config::IssuerConfig;
use cinnabar_issuer::control::change_stopped;
use cinnabar_issuer::key_storage::{CaSource, KeyStorage, Opener};
use cinnabar_issuer::new_system::{self, Openers};
use cinnabar_issuer::operator_keys::{self, Shares};
use cinnabar_issuer::{issue, server};
use cinnabar_key_storage::audit::{AUDIT_FILE, Audit};
use cinnabar_key_storage::control::{self, Answer, Approval, CertificateSpec, IssuedPem, Request, ask_blocking};
use cinnabar_key_storage::directory::{KeyDirectory, UNSEAL_USUAL};
use cinnabar_key_storage::opening::{Credential, EncodedSecret};
use cinnabar_key_storage::passphrase::{PassphraseArgs, PassphraseError, Source, read_pin};
use cinnabar_key_storage::pkcs11::{TokenKey, Uri};
use cinnabar_key_storage::recipients::{self, KeySelection};
use cinnabar_key_storage::start::ProcessArgs;
use cinnabar_key_storage::{creation, directories};
use cinnabar_runtime::config::DurationMs;
use cinnabar_runtime::id::data_center_name;
use cinnabar_runtime::pki::CertificateAuthority;
use cinnabar_runtime::process::failed;
use cinnabar_runtime::{Allocator, ClusterId, Env, Identity, NodeName, ProcessError, Role, cli, file, memory};
use clap::{Args, Parser, Subcommand};
use serde_json::{Value, json};
use zeroize::Zeroizing;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Default validity of an issued certificate, in days.
const CERTIFICATE_DAYS: u32 = 7;

/// The authority's issuer: keeps the system secret keys and the CA's key, and issues machines' keys and certificates.
#[derive(Parser)]
#[command(version, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// The means to open sealed keys: an operator's key, shares of one, or a passphrase.
#[derive(Args)]
struct OpeningArgs {
    /// File with an operator's secret key, instead of a passphrase; only its owner may have access to the file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["passphrase_file", "passphrase_fd"])]
    operator_key_file: Option<PathBuf>,
    /// File with a share of an operator's secret key; repeat the option until there are enough shares.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["operator_key_file", "passphrase_file", "passphrase_fd"])]
    share_file: Vec<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

impl OpeningArgs {
    fn read(self, what: &str) -> Result<Credential, ProcessError> {
        if let Some(key) = operator_key_of(self.operator_key_file, &self.share_file)? {
            return Ok(key);
        }
        let passphrase = self.passphrase.source().read(what).map_err(failed)?;
        encoded(&passphrase).map(Credential::Passphrase)
    }
}

/// The operator's own key: complete, or in shares.
#[derive(Args)]
#[group(required = true, multiple = false)]
struct OperatorKeyArgs {
    /// File with your operator's secret key; only its owner may have access to the file.
    #[arg(long, value_name = "FILE")]
    operator_key_file: Option<PathBuf>,
    /// File with a share of a key whose holders approve together; repeat the option until there are enough shares.
    #[arg(long, value_name = "FILE")]
    share_file: Vec<PathBuf>,
}

/// The action to approve: exactly one of these.
#[derive(Args)]
#[group(required = true, multiple = false)]
struct ApprovalArgs {
    /// Destroy the system secret key of this generation, after the generation itself was destroyed.
    #[arg(long, value_name = "GENERATION")]
    destroy: Option<NonZeroU32>,
    /// Accept the store with this id, which was restored from a backup; or `keys`: the authority's own restored keys.
    #[arg(long, value_name = "STORE_ID|keys")]
    restore: Option<String>,
    /// Unseal outside the usual hours: once, within one hour.
    #[arg(long)]
    unseal: bool,
    /// Seal the system secret keys to other recipients: once, within one hour.
    #[arg(long)]
    recipients: bool,
    /// Replace the cluster's CA: once, within one hour.
    #[arg(long)]
    ca: bool,
}

impl ApprovalArgs {
    fn approval(&self) -> Result<Approval, ProcessError> {
        match (self.destroy, self.restore.as_deref()) {
            (Some(generation), _) => Ok(Approval::Destroy(Generation(generation))),
            (_, Some("keys")) => Ok(Approval::RestoredKeys),
            (_, Some(store)) => store.parse().map(Approval::RestoredStore).map_err(|_| ProcessError {
                message: format!("--restore {store}: write `keys`, or the id that `cinnabar cluster restore` printed"),
                code: 2,
            }),
            _ if self.recipients => Ok(Approval::Recipients),
            _ if self.ca => Ok(Approval::Ca),
            _ => Ok(Approval::Unseal),
        }
    }
}

#[derive(Args)]
struct RecipientsArgs {
    /// Directory with the sealed keys.
    #[arg(long)]
    dir: PathBuf,
    /// Keys to seal to other recipients; without this option, the command only shows who can open each key.
    #[arg(long, value_enum)]
    key: Option<KeySelection>,
    /// Public key of an operator who can open them from now on; may be repeated.
    #[arg(long, value_name = "KEY", requires = "key")]
    to_operator_key: Vec<OperatorPublicKey>,
    /// File with a passphrase that opens them from now on.
    #[arg(long, value_name = "FILE", requires = "key")]
    to_passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    with: OpeningArgs,
}

#[derive(Args)]
struct InitArgs {
    /// Name of the cluster: 1 to 63 of a-z, 0-9 and '-'. It is part of every key and record and cannot be changed.
    #[arg(long)]
    cluster: ClusterId,
    /// Directory that will contain the directories `issuer` and `serve` with the sealed keys; new or empty.
    #[arg(long)]
    dir: PathBuf,
    /// Mark the system as a demonstration; this cannot be changed.
    #[arg(long)]
    demo: bool,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// File with a separate passphrase for the CA key, which the issuer's process reads; by default the first
    /// passphrase.
    #[arg(long, value_name = "FILE")]
    ca_passphrase_file: Option<PathBuf>,
    /// File with a separate passphrase for the system secret keys; by default that of the CA key.
    #[arg(long, value_name = "FILE")]
    system_passphrase_file: Option<PathBuf>,
    /// Public key of an operator who can open all sealed keys, too; may be repeated.
    #[arg(long, value_name = "KEY")]
    operator_key: Vec<OperatorPublicKey>,
    /// Directory with ca.pem and ca.key, if the cluster has a CA already; remove ca.key afterwards.
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
}

#[derive(Args)]
struct IssueArgs {
    /// Directory with the sealed keys.
    #[arg(long)]
    dir: PathBuf,
    /// Role of the subject: voter, replica, authority, operator, service, scraper or provisioner. Edge machines enrol
    /// instead.
    #[arg(long)]
    role: Role,
    /// The subject's name in the cluster.
    #[arg(long)]
    name: NodeName,
    /// A host name for the certificate; may be repeated.
    #[arg(long)]
    dns: Vec<String>,
    /// An address for the certificate; may be repeated.
    #[arg(long)]
    ip: Vec<IpAddr>,
    /// A data center whose new machines a provisioner may enrol; may be repeated.
    #[arg(long, value_name = "NAME", required_if_eq("role", "provisioner"))]
    data_center: Vec<DataCenterId>,
    /// Validity in days.
    #[arg(long, default_value_t = CERTIFICATE_DAYS)]
    days: u32,
    /// Path of the files, without the extension.
    #[arg(long)]
    out: PathBuf,
    /// Overwrite existing files.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Create a system: its CA, record-signing key and system key pair, sealed separately, in one directory for each
    /// process.
    Init(InitArgs),
    /// Issue a certificate of the cluster: OUT.pem, OUT.key, and ca.pem in the same directory.
    Issue(IssueArgs),
    /// Run the issuer: it has the system secret keys and the CA key, and uses them for `cinnabar-authority serve`.
    Serve(ProcessArgs),
    /// Load the system secret keys into the running issuer's memory for a limited time, to issue machines' keys.
    Unseal {
        /// Directory with the sealed keys.
        #[arg(long)]
        dir: PathBuf,
        /// Duration, such as 15m; at most 8h.
        #[arg(long = "for", value_name = "TIME")]
        time: Option<DurationMs>,
        /// Open only the key of this generation; the others do not change.
        #[arg(long, value_name = "N")]
        generation: Option<NonZeroU32>,
        #[command(flatten)]
        with: OpeningArgs,
    },
    /// Approve an action that needs several operators, according to the issuer's configuration.
    Approve {
        /// Directory with the sealed keys.
        #[arg(long)]
        dir: PathBuf,
        #[command(flatten)]
        what: ApprovalArgs,
        #[command(flatten)]
        key: OperatorKeyArgs,
    },
    /// Show who can open the sealed keys, or seal one of them to other recipients, without a rotation.
    Recipients(RecipientsArgs),
    /// Create an operator's key pair: OUT.key, to be kept away from the authority, and OUT.pub with the value for `init
    /// --operator-key`.
    OperatorKey {
        /// Path of the files, without the extension.
        #[arg(long)]
        out: PathBuf,
        /// Split the secret key: 3/5 creates OUT.1.share to OUT.5.share, and any 3 of them together replace the key.
        #[arg(long, value_name = "K/N")]
        shares: Option<Shares>,
        /// Overwrite existing files.
        #[arg(long)]
        force: bool,
    },
    /// Create a token key: a file that replaces a passphrase file, and works only with a PKCS #11 token or a TPM.
    TokenKey {
        /// An RSA key of the token: pkcs11:token=LABEL;object=LABEL?module-path=LIBRARY, and &pin-source=FILE unless
        /// the terminal is to ask for the PIN.
        #[arg(long)]
        uri: String,
        /// File with the passphrase to wrap; by default a new, random one that is never shown.
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// The new file. An existing one is never overwritten: keys may be sealed to it.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// Remove the system secret keys from the running issuer's memory now.
    Reseal {
        /// Directory with the sealed keys.
        #[arg(long)]
        dir: PathBuf,
    },
    /// Create a system from a request on standard input; for `cinnabar-authority bootstrap`.
    #[command(hide = true)]
    Create,
}

fn main() -> ExitCode {
    cli::main(|Cli { command }, format| cli::print_report(&run(command)?, format))
}

fn run(command: Command) -> Result<Value, ProcessError> {
    // Before the first secret is read. `serve` calls it again, to log the result.
    let _ = memory::protect();
    match command {
        Command::Init(args) => init(args),
        Command::Issue(args) => issue(args),
        Command::Serve(args) => serve(&args),
        Command::Unseal { dir, time, generation, with } => {
            let seconds = time.map_or(UNSEAL_USUAL, |time| time.as_duration()).as_secs();
            let with = with.read("the system secret keys")?;
            ask_issuer(&dir, &Request::Unseal { with, seconds, generation: generation.map(Generation) })
        }
        Command::Approve { dir, what, key } => {
            let with = operator_key_of(key.operator_key_file, &key.share_file)?;
            let with = with.ok_or_else(|| failed("name a file with your operator's key"))?;
            ask_issuer(&dir, &Request::Approve { with, what: what.approval()? })
        }
        Command::Recipients(args) => recipients_of(args),
        Command::OperatorKey { out, shares, force } => operator_key(&out, shares, force),
        Command::TokenKey { uri, passphrase_file, out } => token_key(&uri, passphrase_file, &out),
        Command::Reseal { dir } => ask_issuer(&dir, &Request::Reseal),
        Command::Create => create(),
    }
}

fn init(args: InitArgs) -> Result<Value, ProcessError> {
    let (cluster, dir, operators) = (&args.cluster, &args.dir, &args.operator_key);
    let mode = if args.demo { Mode::Demo } else { Mode::Production };
    let env = Env::system();
    let first = args.passphrase.source().read_new("the new system").map_err(failed)?;
    let other = |path: Option<PathBuf>, what| path.map(|path| Source::File(path).read(what)).transpose();
    let second = other(args.ca_passphrase_file, "the CA's key").map_err(failed)?;
    let third = other(args.system_passphrase_file, "the system secret keys").map_err(failed)?;
    let existing = args.ca.map(|ca| CertificateAuthority::load(&ca.join("ca.pem"), &ca.join("ca.key"))).transpose();
    let existing = existing.map_err(failed)?;
    let ca = second.as_ref().unwrap_or(&first);
    let openers = Openers { records: &first, ca, system: third.as_ref().unwrap_or(ca), operators };
    let existing = existing.as_ref().map(CaSource::Existing);
    let fresh = new_system::make(dir, cluster, mode, existing, &openers, &env).map_err(failed)?;
    Ok(json!({
        "cluster": cluster.to_string(),
        "mode": format!("{mode:?}").to_lowercase(),
        "directory": dir.display().to_string(),
        "record_key": hex::encode(fresh.records.verifying_key().to_bytes()),
        "generation": 1,
    }))
}

/// Requests the certificate from the authority that is running in the directory, or opens the sealed key itself if none
/// is.
fn issue(args: IssueArgs) -> Result<Value, ProcessError> {
    let IssueArgs { dir, role, name, mut dns, ip, data_center, days, out, force, passphrase } = args;
    dns.extend(data_center.iter().map(|name| data_center_name(name.as_str())));
    let (dir, wanted) = (&directories::issuer(&dir), &CertificateSpec { role, name, dns, ip, days });
    let env = Env::system();
    let key_storage = KeyStorage::open(dir, env.clock.clone()).map_err(failed)?;
    let secret = passphrase.source().read(&format!("the authority of {}", key_storage.cluster())).map_err(failed)?;
    let identity = Identity { cluster: key_storage.cluster().clone(), role: wanted.role, name: wanted.name.clone() };
    let request = Request::Issue { passphrase: encoded(&secret)?, wanted: wanted.clone() };
    let IssuedPem { certificate, key, ca } = match ask_blocking(dir, &request) {
        Ok(Answer { issued: Some(issued), .. }) => issued,
        Ok(answer) => return Err(failed(answer.error)),
        Err(_) => {
            let log = Audit::open(&dir.join(AUDIT_FILE), key_storage.cluster(), env.clock.clone()).map_err(failed)?;
            issue::issue(&key_storage, &log, Opener::Passphrase(&secret), "local user", wanted, &env).map_err(failed)?
        }
    };
    let with = |ending: &str| file::with_ending(&out, ending);
    let directory = file::directory(&out);
    let wrong = |path: &Path, error: std::io::Error| failed(format!("{}: {error}", path.display()));
    std::fs::create_dir_all(directory).map_err(|error| wrong(directory, error))?;
    let write = |path: PathBuf, text: &str, mode, force| {
        file::write_synced(&path, text.as_bytes(), mode, force).map_err(|error| wrong(&path, error))
    };
    write(with(".key"), key.expose(), file::PRIVATE, force)?;
    write(with(".pem"), &certificate, file::PUBLIC, force)?;
    if !directory.join("ca.pem").exists() {
        write(directory.join("ca.pem"), &ca, file::PUBLIC, false)?;
    }
    Ok(json!({
        "identity": identity.to_string(),
        "certificate": with(".pem").display().to_string(),
        "key": with(".key").display().to_string(),
    }))
}

/// An operator's key from a file, or combined from shares in files; `None` without any file.
fn operator_key_of(file: Option<PathBuf>, shares: &[PathBuf]) -> Result<Option<Credential>, ProcessError> {
    if let Some(file) = file {
        let key = Source::File(file).read("an operator's key").map_err(failed)?;
        return encoded(&key).map(Credential::OperatorKey).map(Some);
    }
    if shares.is_empty() {
        return Ok(None);
    }
    let shares = shares.iter().map(|file| Source::File(file.clone()).read("a share"));
    let shares = shares.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    let key = OperatorSecretKey::from_shares(&shares).map_err(|error| match error {
        cinnabar_abe::Error::Malformed { problem, .. } => failed(format!("--share-file: {problem}")),
        other => failed(other),
    })?;
    encoded(&key.to_text()).map(Credential::OperatorKey).map(Some)
}

/// Shows who can open the sealed keys; before that, seals them to new recipients if there are any.
fn recipients_of(args: RecipientsArgs) -> Result<Value, ProcessError> {
    let dir = args.dir;
    if let Some(which) = args.key {
        let directory =
            if which == KeySelection::Records { directories::serve(&dir) } else { directories::issuer(&dir) };
        let with = args.with.read("what they are sealed to now")?;
        let new = args.to_passphrase_file.map(|path| Source::File(path).read("what they are sealed to next"));
        let passphrase = new.transpose().map_err(failed)?.as_ref().map(encoded).transpose()?;
        let operators = args.to_operator_key.iter().map(ToString::to_string).collect();
        change_recipients(&directory, with, recipients::NewRecipients { which, operators, passphrase })?;
    }
    list_recipients(&dir)
}

fn list_recipients(dir: &Path) -> Result<Value, ProcessError> {
    let mut report = serde_json::Map::new();
    for directory in [directories::issuer(dir), directories::serve(dir)] {
        let key_storage = KeyDirectory::open(&directory).map_err(failed)?;
        let list = recipients::list(&key_storage).map_err(failed)?;
        report.extend(list.into_iter().map(|(secret, who)| (secret.to_string(), who.into())));
    }
    Ok(Value::Object(report))
}

/// Sends the change to the process that is running in the directory, or changes the sealed files itself if none is.
fn change_recipients(
    directory: &Path,
    with: Credential,
    wanted: recipients::NewRecipients,
) -> Result<(), ProcessError> {
    let request = Request::Recipients { with, wanted };
    match ask_blocking(directory, &request) {
        Ok(answer) if answer.error.is_empty() => return Ok(()),
        Ok(answer) => return Err(failed(answer.error)),
        Err(_) => {}
    }
    let Request::Recipients { with, wanted } = request else { unreachable!("it was made above") };
    change_stopped(directory, &with, &wanted, &Env::system()).map_err(failed)
}

/// Creates an operator's key pair in two files, or with its secret half in shares.
fn operator_key(out: &Path, shares: Option<Shares>, force: bool) -> Result<Value, ProcessError> {
    let (public, secrets) = operator_keys::make(out, shares, force, &*Env::system().rng).map_err(failed)?;
    Ok(json!({
        "public_key": public.to_string(),
        "fingerprint": public.fingerprint().to_string(),
        "key": secrets.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" "),
    }))
}

/// Wraps a passphrase to a key of a token. The URI is parsed here, because clap's error would repeat a PIN in it.
fn token_key(uri: &str, passphrase_file: Option<PathBuf>, out: &Path) -> Result<Value, ProcessError> {
    let uri = uri.parse::<Uri>().map_err(|error| ProcessError { message: format!("--uri: {error}"), code: 2 })?;
    let passphrase = match passphrase_file {
        Some(path) => Source::File(path).read("the token key")?,
        None => {
            let mut random = Zeroizing::new([0; 32]);
            Env::system().rng.fill(&mut *random).map_err(failed)?;
            let mut digits = vec![0; 2 * random.len()];
            hex::encode_to_slice(&random[..], &mut digits).expect("two digits for each byte");
            SecretBytes::new(digits)
        }
    };
    let key = TokenKey::create(&uri, &read_pin(&uri)?, &passphrase).map_err(PassphraseError::Token)?;
    let written = file::write_new(out, format!("{key}\n").as_bytes(), file::PRIVATE);
    written.map_err(|error| failed(format!("{}: {error}", out.display())))?;
    Ok(json!({ "token_key": out.display().to_string() }))
}

fn encoded(secret: &SecretBytes) -> Result<EncodedSecret, ProcessError> {
    EncodedSecret::of(secret).map_err(failed)
}

fn create() -> Result<Value, ProcessError> {
    // The buffers of the standard streams would keep copies of the secrets.
    let input = io::stdin().as_fd().try_clone_to_owned().map_err(failed)?;
    let output = io::stdout().as_fd().try_clone_to_owned().map_err(failed)?;
    let creation = creation::read(File::from(input)).map_err(failed)?;
    let issued = new_system::create(&creation, &Env::system()).map_err(failed)?;
    serde_json::to_writer(File::from(output), &issued).map(|()| Value::Null).map_err(failed)
}

fn serve(args: &ProcessArgs) -> Result<Value, ProcessError> {
    let conf: IssuerConfig = args.config.load()?;
    let secret = args.passphrase.source().read("the CA's key")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(server::run(Env::system(), conf, secret, env!("CARGO_PKG_VERSION")))?;
    Ok(Value::Null)
}

/// Sends a request to the issuer. When this returns, `serve` knows the new state.
fn ask_issuer(dir: &Path, request: &Request) -> Result<Value, ProcessError> {
    let answer = control::report(&directories::issuer(dir), request)?;
    // `serve` reads the issuer's state when it gets a request. If it is not running, there is nothing to update.
    let _ = ask_blocking(&directories::serve(dir), &Request::Status);
    Ok(answer)
}
