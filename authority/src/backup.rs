//! One encrypted file with everything that the loss of all hosts would take: the store, the sealed keys, the
//! configuration with the inventory, and the audit logs.
//!
//! Flow: [`run`] gets the store from `cinnabar kv backup`, writes an archive, reads it back, and only then gives it its
//! name. [`restore`] unpacks it on an empty host.
//! Invariant: a backup has no unsealed key of the cluster, and neither the authority's TLS key nor its credential: both
//! belong to one host. Layout: `docs/formats.md#backups`.

pub mod restore;

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use cinnabar_abe::SecretBytes;
use cinnabar_abe::seal::{Recipient, SEALED_FILE_BYTES_MAX, SealedFile, seal};
use cinnabar_key_storage::directories;
use cinnabar_key_storage::directory::{KeyDirectory, Opener, Secret};
use cinnabar_key_storage::encrypted::{Reader, Writer};
use cinnabar_key_storage::passphrase::PassphraseArgs;
use cinnabar_runtime::cli::ConfigArgs;
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::random::generator;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{Env, NodeName, ProcessError, Tls, file, users};
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::bootstrap::programs::{output, sibling};
use crate::config::AuthorityConfig;

/// The first bytes of a backup; the last one is the version of the format.
const MAGIC: &[u8] = b"cinnabar backup\x01";
/// Purposes of the sealed key of a backup, and of the stream that it encrypts.
const KEY_PURPOSE: &str = "backup key";
const STREAM_PURPOSE: &str = "cinnabar authority backup v1";
/// Entries of the archive, next to the directories `config`, `issuer` and `serve`.
const MANIFEST: &str = "manifest.json";
const STORE: &str = "store.backup";
/// Empty file in the directory of `serve`; its time is that of the last complete backup.
const STAMP: &str = "last-backup";
/// The encrypted passphrase, next to the configuration; only this host can open it.
const CREDENTIAL: &str = "authority.cred";
/// Link to the newest backup.
const LATEST: &str = "latest.backup";
/// Configurations of other processes, which may be in the same directory.
const FOREIGN: [&str; 6] = ["voter.toml", "replica.toml", "edge.toml", "terminate.toml", "sync.toml", "openssl.cnf"];

/// `cinnabar-authority backup`
#[derive(Args)]
pub struct Backup {
    /// Directory for the file CLUSTER-TIME.backup, and for the link latest.backup.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Configuration of the authority; the other files in its directory are saved, too.
    #[arg(long, value_name = "FILE", default_value = "/etc/cinnabar/authority.toml")]
    config: PathBuf,
    /// Number of backups to keep in the directory; older ones are deleted.
    #[arg(long, value_name = "N", default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..))]
    keep: u32,
    /// Leave out the store, to set up another authority. It does not count as a backup.
    #[arg(long)]
    no_store: bool,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

/// The first entry of the archive.
#[derive(Debug, Serialize, Deserialize)]
struct Manifest {
    /// The authority that was saved.
    name: NodeName,
    /// Seconds since 1970.
    time_s: u64,
    /// Generations whose secret keys it has.
    generations: Vec<u32>,
    /// `USER:GROUP` of the directories `issuer` and `serve`, and of each file in `config`.
    owners: BTreeMap<PathBuf, String>,
    /// Paths of credentials, and of files that the configuration names, which it does not have.
    not_included: Vec<String>,
}

/// Time of the last complete backup of the authority with this directory, in seconds since 1970; 0 without any.
pub fn last_s(serve: &Path) -> u64 {
    fs::metadata(serve.join(STAMP)).map_or(0, |stamp| u64::try_from(stamp.mtime()).unwrap_or(0))
}

/// Writes a backup and checks it. Returns its path and content.
///
/// # Errors
/// [`ProcessError`]; no incomplete backup is left, and no old one is deleted.
pub fn run(command: &Backup) -> Result<Value, ProcessError> {
    let (env, out) = (Env::system(), &command.out);
    let conf: AuthorityConfig = ConfigArgs { config: command.config.clone(), set: Vec::new() }.load()?;
    let passphrase = command.passphrase.source().read(&format!("the authority of {}", conf.cluster))?;
    let (key, header) = new_key(&conf, &passphrase, &env)?;
    let at_out = |error: io::Error| failed(format!("{}: {error}", out.display()));
    file::make_directory(out, 0o700).map_err(at_out)?;
    let work = tempfile::Builder::new().prefix(".backup-").tempdir_in(out).map_err(at_out)?;
    // The store first: the keys of that moment may be newer than its records, but not older.
    let store = (!command.no_store).then(|| save_store(&conf, &work.path().join(STORE))).transpose()?;
    let (manifest, mut files) = survey(&conf, &command.config, &env)?;
    files.extend(store.as_ref().map(|_| (STORE.into(), work.path().join(STORE))));
    let draft = work.path().join(LATEST);
    let written = write(&draft, &header, &key, &manifest, &files, &env).map_err(at_out)?;
    let read = open(&draft, &passphrase).and_then(|archive| each_entry(archive, |_, _| Ok(())));
    if read.map_err(|error| failed(format!("the new backup cannot be read: {error}")))? != written {
        return Err(failed("the new backup lacks files that were written"));
    }
    let name = format!("{}-{}.backup", conf.cluster, rfc3339(manifest.time_s).replace(['-', ':'], ""));
    place(&draft, out, &name).map_err(at_out)?;
    if store.is_some() {
        file::write_synced(&conf.data_dir.join(STAMP), b"", file::PUBLIC, true).map_err(failed)?;
        prune(out, conf.cluster.as_str(), command.keep as usize).map_err(at_out)?;
    }
    let mut report = json!({
        "backup": out.join(&name).display().to_string(),
        "bytes": fs::metadata(out.join(&name)).map_err(at_out)?.len(),
        "store_index": store.map_or(Value::Null, |store| store["index"].clone()),
        "generations": manifest.generations,
    });
    if !manifest.not_included.is_empty() {
        report["not_included"] = manifest.not_included.join(" ").into();
    }
    let issuer = KeyDirectory::open(&directories::issuer(file::directory(&conf.data_dir))).map_err(failed)?;
    if issuer.unlock_file(Secret::Ca, Opener::Passphrase(&passphrase)).is_err() {
        report["warning"] = "the CA's key has another passphrase: `restore` will need --ca-passphrase-file".into();
    }
    Ok(report)
}

/// A key for one backup, and the file's header, in which it is sealed to the passphrase of the record-signing key.
fn new_key(
    conf: &AuthorityConfig,
    passphrase: &SecretBytes,
    env: &Env,
) -> Result<(SecretBytes, Vec<u8>), ProcessError> {
    let keys = KeyDirectory::open(&conf.data_dir).map_err(config)?;
    let (_, _, passphrase) = keys.unlock_file(Secret::Records, Opener::Passphrase(passphrase)).map_err(failed)?;
    let recipients: Vec<_> = passphrase.iter().map(Recipient::PassphraseKey).collect();
    let mut key = vec![0; 32];
    env.rng.fill(&mut key).map_err(failed)?;
    let (key, mut random) = (SecretBytes::new(key), generator(&*env.rng).map_err(failed)?);
    let sealed = seal(&mut random, KEY_PURPOSE, conf.cluster.as_str().as_bytes(), &key, &recipients).map_err(failed)?;
    let length = u32::try_from(sealed.len()).map_err(failed)?;
    Ok((key, [MAGIC, &length.to_le_bytes(), &sealed].concat()))
}

fn save_store(conf: &AuthorityConfig, path: &Path) -> Result<Value, ProcessError> {
    let mut command = Command::new(sibling("cinnabar")?);
    command.args(["kv", "backup", "-o", "json", "--server", &conf.voters.join(",")]).arg("--out").arg(path);
    command.arg("--ca").arg(&conf.tls.ca).arg("--cert").arg(&conf.tls.cert).arg("--key").arg(&conf.tls.key);
    let printed = output(&mut command, &[]).map_err(|error| failed(format!("the store was not saved: {error}")))?;
    serde_json::from_slice(&printed).map_err(failed)
}

/// Pairs of a name in the archive and a path.
type Files = Vec<(PathBuf, PathBuf)>;

/// The files to save.
fn survey(conf: &AuthorityConfig, path: &Path, env: &Env) -> Result<(Manifest, Files), ProcessError> {
    let (issuer, serve) = (directories::issuer(file::directory(&conf.data_dir)), &conf.data_dir);
    let keys = KeyDirectory::open(&issuer).map_err(|error| {
        config(format!("{error}; run this as root, and keep the directories `issuer` and `serve` next to each other"))
    })?;
    let (mut files, mut owners, mut not_included) = (Files::new(), BTreeMap::new(), outside(conf, path));
    for (name, directory) in [("issuer", &issuer), ("serve", serve)] {
        let wrong = |error: io::Error| failed(format!("{}: {error}", directory.display()));
        list(Path::new(name), directory, true, &mut files).map_err(wrong)?;
        owners.insert(name.into(), owner(directory).map_err(wrong)?);
    }
    list(Path::new("config"), file::directory(path), false, &mut files).map_err(failed)?;
    let tls_key = fs::metadata(&conf.tls.key).map(|key| (key.dev(), key.ino())).map_err(failed)?;
    files.retain(|(name, path)| {
        let is_key = fs::metadata(path).is_ok_and(|found| (found.dev(), found.ino()) == tls_key);
        let is_foreign = FOREIGN.iter().chain([&STAMP, &CREDENTIAL]).any(|foreign| name.ends_with(foreign));
        let is_credential = name.extension().is_some_and(|ending| ending == "cred");
        not_included.extend((is_credential && !is_foreign).then(|| path.display().to_string()));
        !is_key && !is_foreign && !is_credential
    });
    for (name, path) in files.iter().filter(|(name, _)| name.starts_with("config")) {
        owners.insert(name.clone(), owner(path).map_err(failed)?);
    }
    let tls = Tls::load_checked(&conf.tls, &conf.cluster, env.clock.clone(), None).map_err(config)?;
    let generations = keys.generations().map_err(failed)?.into_iter().map(|one| one.get()).collect();
    let (name, time_s) = (tls.identity().name.clone(), env.clock.unix_ms() / 1000);
    Ok((Manifest { name, time_s, generations, owners, not_included }, files))
}

/// `USER:GROUP` of a file; by their names, since another host has other numbers.
fn owner(path: &Path) -> io::Result<String> {
    let found = fs::metadata(path)?;
    let names = users::names(found.uid(), found.gid());
    Ok(format!("{}:{}", names.users[0], names.groups[0]))
}

/// Adds the regular files of a directory. Links are left out: a process must not make root read other files.
fn list(name: &Path, directory: &Path, is_deep: bool, files: &mut Files) -> io::Result<()> {
    let mut entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries.iter().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".")) {
        let (kind, name) = (entry.file_type()?, name.join(entry.file_name()));
        if kind.is_file() {
            files.push((name, entry.path()));
        } else if kind.is_dir() && is_deep {
            list(&name, &entry.path(), true, files)?;
        }
    }
    Ok(())
}

/// Files that the configuration names, and that a backup does not have.
fn outside(conf: &AuthorityConfig, path: &Path) -> Vec<String> {
    let mut named = vec![Some(&conf.inventory), conf.schema.as_ref()];
    named.extend(conf.customers.iter().flat_map(|https| [Some(&https.cert), Some(&https.key)]));
    named.extend(conf.webhook.iter().flat_map(|webhook| [webhook.header_file.as_ref(), webhook.ca.as_ref()]));
    named.extend(conf.acme.iter().map(|acme| acme.ca.as_ref()));
    let is_saved = |named: &Path| {
        let is_near = file::directory(named) == file::directory(path) || named.starts_with(&conf.data_dir);
        is_near && !named.is_symlink()
    };
    named.into_iter().flatten().filter(|named| !is_saved(named)).map(|named| named.display().to_string()).collect()
}

/// Writes the archive; returns the number of its entries.
fn write(
    path: &Path,
    header: &[u8],
    key: &SecretBytes,
    manifest: &Manifest,
    files: &Files,
    env: &Env,
) -> io::Result<usize> {
    let mut out = BufWriter::new(OpenOptions::new().write(true).create_new(true).mode(file::PRIVATE).open(path)?);
    out.write_all(header)?;
    let mut archive = tar::Builder::new(Writer::new(out, STREAM_PURPOSE, key.expose(), &*env.rng)?);
    let mut entries = 0;
    let mut append = |name: &Path, mode: u32, length: u64, content: &mut dyn Read| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(mode);
        header.set_size(length);
        entries += 1;
        // An audit log grows meanwhile.
        archive.append_data(&mut header, name, content.take(length))
    };
    let text = serde_json::to_vec(manifest)?;
    append(Path::new(MANIFEST), file::PRIVATE, text.len() as u64, &mut &text[..])?;
    for (name, path) in files {
        let at_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let flags = rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK;
        let mut content = match OpenOptions::new().read(true).custom_flags(flags.bits().cast_signed()).open(path) {
            // A rotation has destroyed it meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened.map_err(at_path)?,
        };
        let found = content.metadata()?;
        append(name, found.mode() & 0o666, found.len(), &mut content).map_err(at_path)?;
    }
    archive.into_inner()?.finish()?.into_inner()?.sync_all().map(|()| entries)
}

type Archive = tar::Archive<Reader<BufReader<File>>>;

/// Opens a backup with its passphrase.
fn open(path: &Path, passphrase: &SecretBytes) -> io::Result<Archive> {
    let (mut input, mut magic, mut length) = (BufReader::new(File::open(path)?), [0; MAGIC.len()], [0; 4]);
    let other = || io::Error::other("it was not made by this version's `cinnabar-authority backup`");
    input.read_exact(&mut magic).and_then(|()| input.read_exact(&mut length)).map_err(|_| other())?;
    if magic != MAGIC {
        return Err(other());
    }
    let mut sealed = vec![0; SEALED_FILE_BYTES_MAX.min(u32::from_le_bytes(length) as usize)];
    input.read_exact(&mut sealed)?;
    let sealed = SealedFile::from_bytes(&sealed).map_err(|_| io::Error::other("it is damaged"))?;
    let key = sealed.open_with_passphrase(KEY_PURPOSE, sealed.cluster(), passphrase);
    let key = key.map_err(|_| io::Error::other("it does not open: use the passphrase that the authority had then"))?;
    Reader::new(input, STREAM_PURPOSE, key.expose()).map(tar::Archive::new)
}

/// Passes on each entry with its name, and returns their number if the whole file is authentic.
fn each_entry(
    mut archive: Archive,
    mut take: impl FnMut(&Path, &mut tar::Entry<'_, Reader<BufReader<File>>>) -> io::Result<()>,
) -> io::Result<usize> {
    let mut count = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        take(&name, &mut entry)?;
        count += 1;
    }
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(|_| count)
}

/// Gives a complete backup its name, and points the link to it.
fn place(draft: &Path, out: &Path, name: &str) -> io::Result<()> {
    fs::rename(draft, out.join(name))?;
    std::os::unix::fs::symlink(name, draft)?;
    fs::rename(draft, out.join(LATEST))?;
    File::open(out)?.sync_all()
}

/// Deletes all backups of a cluster but the newest ones, and never the one that was just written.
fn prune(out: &Path, cluster: &str, keep: usize) -> io::Result<()> {
    let latest = fs::read_link(out.join(LATEST))?;
    let is_ours = |name: &String| {
        let time = name.strip_prefix(cluster).and_then(|rest| rest.strip_prefix('-')?.strip_suffix("Z.backup"));
        time.is_some_and(|time| time.len() == 15 && time.bytes().all(|byte| byte.is_ascii_digit() || byte == b'T'))
    };
    let names = fs::read_dir(out)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| is_ours(name) && Path::new(name) != latest).collect();
    names.sort_unstable();
    names.iter().rev().skip(keep - 1).try_for_each(|name| fs::remove_file(out.join(name)))
}
