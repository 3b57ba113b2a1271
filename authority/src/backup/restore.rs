//! An authority on an empty host, from a backup.
//!
//! Flow: the backup is unpacked next to its place, and gets a new certificate there. Only then are the directories
//! moved into place, and the processes started.
//! Invariant: no existing file is replaced. The restored audit logs are kept as copies, and new ones begin: the old
//! host may have written more lines, and no log ever has two continuations.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cinnabar_abe::SecretBytes;
use cinnabar_key_storage::control::{Request, ask_blocking};
use cinnabar_key_storage::passphrase::{PassphraseArgs, Source, unwrapped};
use cinnabar_runtime::process::failed;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{Env, NodeName, ProcessError, file};
use clap::Args;
use serde_json::{Value, json};
use toml_edit::{DocumentMut, Item};

use super::{CREDENTIAL, MANIFEST, Manifest, STORE, each_entry, open};
use crate::audit::AUDIT_FILE;
use crate::audit::mirror::Mirror;
use crate::bootstrap::programs::{name_option, output, sibling, within};

/// Longest wait until the authority has read the store.
const START_MAX: Duration = Duration::from_secs(15);
const PROCESSES: [&str; 2] = ["issuer", "serve"];

/// `cinnabar-authority restore`
#[derive(Args)]
pub struct Restore {
    /// The backup.
    #[arg(value_name = "FILE")]
    backup: PathBuf,
    /// Name of this host in the plan; by default that of the authority that was saved.
    #[arg(long)]
    name: Option<NodeName>,
    /// Host name or address for the new certificate; by default that of `advertise` in the saved configuration.
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// New file for the backup of the store, which `cinnabar cluster restore` reads.
    #[arg(long, value_name = "FILE")]
    store_out: Option<PathBuf>,
    /// Only write that file, on any computer: to restore the store of authorities that still run.
    #[arg(long, requires = "store_out")]
    store_only: bool,
    /// New directory for the sealed keys.
    #[arg(long, default_value = "/var/lib/cinnabar/authority")]
    dir: PathBuf,
    /// Directory for the configuration; files that are there stay.
    #[arg(long, value_name = "DIR", default_value = "/etc/cinnabar")]
    config_dir: PathBuf,
    /// File with the passphrase of the CA's key, if that is another one. The units have one for both processes.
    #[arg(long, value_name = "FILE", requires = "no_start")]
    ca_passphrase_file: Option<PathBuf>,
    /// Only write the files and the certificate: store no credential, and start nothing.
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

/// Restores an authority. Returns its state, and the keys that the backup lacks.
///
/// # Errors
/// [`ProcessError`]. Nothing is left behind unless the message says that the files are in place.
pub fn run(command: &Restore) -> Result<Value, ProcessError> {
    let (env, dir) = (Env::system(), &command.dir);
    let at = |path: &Path, error: io::Error| failed(format!("{}: {error}", path.display()));
    let mut taken = PROCESSES.iter().filter(|_| !command.store_only).map(|process| dir.join(process));
    if let Some(path) = taken.find(|path| fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some())) {
        return Err(failed(format!("{}: this host has an authority already; restore on an empty one", path.display())));
    }
    if let Some(path) = command.store_out.as_ref().filter(|path| path.exists()) {
        return Err(failed(format!("--store-out {}: already exists", path.display())));
    }
    let given = command.passphrase.source().read_wrapped("the backup")?;
    let passphrase = unwrapped(&given)?;
    let archive = open(&command.backup, &passphrase).map_err(|error| at(&command.backup, error))?;
    if let Some(path) = command.store_out.as_ref().filter(|_| command.store_only) {
        let manifest = extract_store(archive, path).map_err(|error| at(&command.backup, error))?;
        return Ok(json!({ "store": path.display().to_string(), "backup_time": rfc3339(manifest.time_s) }));
    }
    file::make_directory(dir, 0o711).map_err(|error| at(dir, error))?;
    let work = tempfile::Builder::new().prefix(".restore-").tempdir_in(dir).map_err(|error| at(dir, error))?;
    let (work, has_store) = (work.path(), command.store_out.is_some());
    let manifest = unpack(archive, work, has_store).map_err(|error| at(&command.backup, error))?;
    keep_logs(work, &manifest.name, env.clock.unix_ms()).map_err(|error| at(work, error))?;
    let name = command.name.as_ref().unwrap_or(&manifest.name);
    let of_ca = command.ca_passphrase_file.clone().map(|path| Source::File(path).read("the CA's key")).transpose()?;
    certify(work, name, command.address.clone(), of_ca.as_ref().unwrap_or(&passphrase))?;
    let was_unattended = end_unattended(&work.join("config")).map_err(|error| at(work, error))?;
    place(command, work, &manifest).map_err(failed)?;
    let mut report = json!({
        "authority": name.to_string(),
        "backup_time": rfc3339(manifest.time_s),
        "generations": manifest.generations,
        "state": "not started",
    });
    if !manifest.not_included.is_empty() {
        report["not_included"] = manifest.not_included.join(" ").into();
    }
    if was_unattended {
        report["warning"] = "`unattended.credential` was removed from issuer.toml: this host lacks that key".into();
    }
    if !command.no_start {
        let unfinished = |error| failed(format!("the files are in place, but {error}; `apply` does the rest"));
        start(command, &given).map_err(unfinished)?;
        observe(&dir.join("serve"), &env, &mut report);
    }
    Ok(report)
}

/// Writes the entries into an empty directory.
fn unpack(archive: super::Archive, work: &Path, has_store: bool) -> io::Result<Manifest> {
    each_entry(archive, |name, entry| {
        if !entry.header().entry_type().is_file() || !name.components().all(|part| matches!(part, Component::Normal(_)))
        {
            return Err(io::Error::other(format!("it has an entry that no backup has: {}", name.display())));
        }
        if name == Path::new(STORE) && !has_store {
            return Ok(());
        }
        let (path, mode) = (work.join(name), entry.header().mode()? & 0o644);
        file::make_directory(file::directory(&path), 0o700)?;
        let mut out = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        io::copy(entry, &mut out).and_then(|_| out.set_permissions(Permissions::from_mode(mode)))?;
        out.sync_all()
    })?;
    if has_store && !work.join(STORE).exists() {
        return Err(io::Error::other("it was made with --no-store: leave out --store-out"));
    }
    Ok(serde_json::from_reader(File::open(work.join(MANIFEST))?)?)
}

/// Writes the backup of the store to a new file, once the whole archive has proved authentic.
fn extract_store(archive: super::Archive, path: &Path) -> io::Result<Manifest> {
    let work = tempfile::Builder::new().prefix(".restore-").tempdir_in(file::directory(path))?;
    let manifest = unpack(archive, work.path(), true)?;
    fs::rename(work.path().join(STORE), path).map(|()| manifest)
}

/// Moves both audit logs to the copies of other authorities' logs.
fn keep_logs(work: &Path, name: &NodeName, now_ms: u64) -> io::Result<()> {
    for process in PROCESSES {
        let kept = Mirror::new(&work.join("serve"), name, process).aside(now_ms);
        for entry in fs::read_dir(work.join(process))? {
            let name = entry?.file_name();
            if name.as_encoded_bytes().starts_with(AUDIT_FILE.as_bytes()) {
                file::make_directory(&kept, 0o700)?;
                fs::rename(work.join(process).join(&name), kept.join(&name))?;
            }
        }
    }
    Ok(())
}

/// Issues the authority's certificate, with a new key.
fn certify(
    work: &Path,
    name: &NodeName,
    address: Option<String>,
    passphrase: &SecretBytes,
) -> Result<(), ProcessError> {
    let advertised = || {
        let conf: toml::Table = fs::read_to_string(work.join("config/authority.toml")).ok()?.parse().ok()?;
        let (host, _) = conf.get("advertise")?.as_str()?.rsplit_once(':')?;
        Some(host.trim_matches(['[', ']']).to_owned())
    };
    let mut issue = Command::new(sibling("cinnabar-issuer")?);
    issue.args(["issue", "--role", "authority", "--name", name.as_str(), "--force", "--passphrase-fd", "0"]);
    issue.arg("--dir").arg(work).arg("--out").arg(work.join("serve/tls/authority"));
    if let Some(address) = address.or_else(advertised) {
        issue.args([name_option(&address), &address]);
    }
    let issued = output(&mut issue, &[passphrase.expose()]);
    let hint = "if the CA's key has another passphrase, add --ca-passphrase-file and --no-start";
    issued.map(drop).map_err(|error| failed(format!("no certificate was issued: {error}; {hint}")))
}

/// Removes the issuer's unattended key from its configuration, unless this host will have it: the issuer would not
/// start. Returns whether it did.
fn end_unattended(config: &Path) -> io::Result<bool> {
    let path = config.join("issuer.toml");
    let Some(mut conf) = fs::read_to_string(&path).ok().and_then(|text| text.parse::<DocumentMut>().ok()) else {
        return Ok(false);
    };
    let Some(unattended) = conf.get_mut("unattended").and_then(Item::as_table_like_mut) else { return Ok(false) };
    let key = Path::new(unattended.get("credential").and_then(Item::as_str).unwrap_or_default());
    let is_there =
        key.is_absolute() && (key.exists() || key.file_name().is_some_and(|name| config.join(name).exists()));
    if is_there || key.as_os_str().is_empty() {
        return Ok(false);
    }
    unattended.remove("credential");
    fs::write(&path, conf.to_string()).map(|()| true)
}

/// Gives the files their owners, if this is root, and moves them into place.
fn place(command: &Restore, work: &Path, manifest: &Manifest) -> Result<(), String> {
    let at = |path: &Path, error: io::Error| format!("{}: {error}", path.display());
    let give = |name: &Path, path: &Path| match manifest.owners.get(name) {
        Some(owner) if rustix::process::geteuid().is_root() => {
            let given = output(Command::new("chown").args(["-R", "--", owner]).arg(path), &[]);
            given.map(drop).map_err(|error| format!("{error}; the packages create the users"))
        }
        _ => Ok(()),
    };
    PROCESSES.iter().try_for_each(|process| give(Path::new(process), &work.join(process)))?;
    if let Some(path) = &command.store_out {
        fs::copy(work.join(STORE), path).and_then(|_| File::open(path)?.sync_all()).map_err(|error| at(path, error))?;
    }
    for entry in fs::read_dir(work.join("config")).map_err(|error| at(work, error))? {
        let entry = entry.map_err(|error| at(work, error))?;
        let path = command.config_dir.join(entry.file_name());
        if !path.exists() {
            let mode = entry.metadata().map_err(|error| at(work, error))?.permissions().mode() & 0o777;
            let written = fs::read(entry.path()).and_then(|bytes| file::write_new(&path, &bytes, mode));
            written.map_err(|error| at(&path, error))?;
            give(&Path::new("config").join(entry.file_name()), &path)?;
        }
    }
    for process in PROCESSES {
        let (from, to) = (work.join(process), command.dir.join(process));
        let moved = fs::set_permissions(&from, Permissions::from_mode(0o700)).and_then(|()| fs::rename(&from, &to));
        moved.map_err(|error| at(&to, error))?;
    }
    let synced = File::open(&command.dir).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
    synced.map_err(|error| at(&command.dir, error))
}

/// Stores the passphrase for this host, and starts the units.
fn start(command: &Restore, passphrase: &SecretBytes) -> Result<(), String> {
    let credential = command.config_dir.join(CREDENTIAL);
    let mut encrypt = Command::new("systemd-creds");
    output(encrypt.args(["encrypt", "--name=passphrase", "-"]).arg(credential), &[passphrase.expose(), b"\n"])?;
    let units = ["cinnabar-issuer", "cinnabar-authority", "cinnabar-backup.timer"];
    output(Command::new("systemctl").args(["enable", "--now"]).args(units), &[]).map(drop)
}

/// Adds the state of the running authority to the report.
fn observe(serve: &Path, env: &Env, report: &mut Value) {
    let serving = || ask_blocking(serve, &Request::Status).ok().filter(|status| status.role != "starting");
    let Some(status) = within(START_MAX, env, serving) else {
        let hint = "`cinnabar-authority status` then shows any key that this backup cannot open";
        report["state"] = format!("started; it waits for the store. {hint}").into();
        return;
    };
    report["state"] = "serving".into();
    if !status.cannot_open.is_empty() {
        let hint = "This backup is from before a rotation. Start another authority, or restore a newer backup.";
        report["cannot_open"] = format!("{}\n{hint}", status.cannot_open).into();
    }
}
