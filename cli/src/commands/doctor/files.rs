//! Checks of a process's files: owners and modes, the validity of certificates, and free space.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cinnabar_kv::limits::SNAPSHOT_RESERVE_BYTES;
use cinnabar_runtime::mtls::certificate_validity_s;
use cinnabar_runtime::{file, users};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use zeroize::Zeroizing;

use super::finding::{Finding, Verdict};
use super::service::Service;
use crate::commands::people::date;

const SECRETS: [&str; 5] = ["tls.key", "customers.key", "keyless.key", "machine.sealing_key", "webhook.header_file"];
/// Keys with certificates, each with the way to a new one.
const CERTIFICATES: [(&str, &str); 4] = [
    ("tls.cert", "the process renews it at the authority: read its log, and docs/credentials.md"),
    ("tls.ca", "replace the cluster's CA: `cinnabar rotate ca start`"),
    ("customers.cert", "write a new certificate to this file"),
    ("keyless.cert", "write a new certificate to this file"),
];
const PEM_BYTES_MAX: usize = 1024 * 1024;
/// A certificate gets a warning in the last third of its life, but not earlier than this before its end.
const EXPIRY_WARNING_S: u64 = 30 * 24 * 3600;
/// A disk gets a warning with less free space than this.
const FREE_BYTES_LOW: u64 = 1 << 30;
/// systemd gives each service access to its own files below this directory.
const CREDENTIALS: &str = "/run/credentials";

/// The user of a process.
struct User {
    id: u32,
    name: String,
}

/// Runs all checks of files.
pub fn check(service: &Service, now_s: u64) -> Vec<Finding> {
    let (name, mut findings) = (service.kind.name, Vec::new());
    let data = service.each(&["data_dir"]).pop();
    let user = match (&service.user, &data) {
        (Some(user), _) => match users::number(user) {
            Some(id) => Some(User { id, name: user.clone() }),
            None => {
                let verdict = Verdict::warn(format!("/etc/passwd has no user {user}"), "`systemd-sysusers`");
                findings.push(verdict.of(name, "owner", ""));
                None
            }
        },
        // Without a unit, the owner of the data is taken for the user.
        (None, Some((_, path))) => fs::metadata(path).ok().map(|it| User { id: it.uid(), name: it.uid().to_string() }),
        (None, None) => None,
    };
    let mut add = |check, key: &str, path: &Path, examine: &dyn Fn(&Path, &Metadata) -> Verdict| {
        let verdict =
            fs::metadata(path).map_or_else(|error| Verdict::unreadable(path, &error), |it| examine(path, &it));
        findings.push(verdict.of(name, check, key));
    };
    let user = user.as_ref();
    add("config", "", &service.config, &|path, found| configuration(path, found, user));
    if let Some((key, path)) = &data {
        add("owner", key, Path::new(path), &|path, found| directory(path, found, user));
        add("disk", key, Path::new(path), &|path, _| disk(path));
    }
    for (key, path) in service.each(&SECRETS) {
        add("owner", &key, Path::new(path), &|path, found| secret(path, found, user));
    }
    for (key, fix) in CERTIFICATES {
        for (full_key, path) in service.each(&[key]) {
            add("expiry", &full_key, Path::new(path), &|path, _| expiry(path, key == "tls.ca", fix, now_s));
        }
    }
    findings
}

fn configuration(path: &Path, found: &Metadata, user: Option<&User>) -> Verdict {
    let (shown, mode) = (path.display(), found.mode() & 0o777);
    match user {
        _ if mode & 0o002 != 0 => {
            Verdict::fail(format!("everybody can change {shown}"), format!("`chmod o-w {shown}`"))
        }
        Some(user) if ![0, found.uid()].contains(&user.id) && mode & 0o044 == 0 => {
            Verdict::fail(format!("user {} cannot read {shown}", user.name), format!("`chmod 644 {shown}`"))
        }
        _ => Verdict::ok(shown.to_string()),
    }
}

fn directory(path: &Path, found: &Metadata, user: Option<&User>) -> Verdict {
    let (shown, mode) = (path.display(), found.mode() & 0o777);
    if mode & 0o077 != 0 {
        return Verdict::fail(format!("{shown} has mode {mode:04o}"), format!("`chmod 700 {shown}`"));
    }
    let Some(user) = user else { return Verdict::ok(format!("{shown} has mode {mode:04o}")) };
    let mut pending: Vec<(PathBuf, Metadata)> = vec![(path.to_owned(), found.clone())];
    while let Some((path, found)) = pending.pop() {
        if found.uid() != user.id {
            return foreign(&path, &found, user, format!("`chown -R {} {shown}`", user.name));
        }
        match found.is_dir().then(|| fs::read_dir(&path)) {
            // The process deletes files while it runs, and the top of a file system has root's lost+found.
            Some(Ok(entries)) => pending.extend(
                entries
                    .flatten()
                    // Root writes the time of the last backup, and the authority only reads it.
                    .filter(|entry| entry.file_name() != "lost+found" && entry.file_name() != "last-backup")
                    .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?))),
            ),
            Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
                return Verdict::unreadable(&path, &error);
            }
            _ => {}
        }
    }
    Verdict::ok(format!("{shown} is private to user {}", user.name))
}

fn secret(path: &Path, found: &Metadata, user: Option<&User>) -> Verdict {
    let (shown, mode) = (path.display(), found.mode() & 0o777);
    let is_credential = path.starts_with(CREDENTIALS);
    match user {
        _ if mode & if is_credential { 0o037 } else { 0o077 } != 0 => Verdict::fail(
            format!("{shown} has mode {mode:04o}: others have access"),
            format!("`chmod 600 {shown}`; replace the key if others may have read it"),
        ),
        Some(user) if found.uid() != user.id && !is_credential => {
            foreign(path, found, user, format!("`chown {} {shown}`", user.name))
        }
        _ => Verdict::ok(format!("{shown} is private")),
    }
}

fn foreign(path: &Path, found: &Metadata, user: &User, fix: String) -> Verdict {
    Verdict::fail(format!("{} belongs to user {}, not to {}", path.display(), found.uid(), user.name), fix)
}

/// A chain begins with its own certificate. Of several CAs, the one that lasts longest counts.
fn expiry(path: &Path, is_ca: bool, fix: &str, now_s: u64) -> Verdict {
    // The file may also contain the private key.
    let pem = match file::read_bounded(path, PEM_BYTES_MAX) {
        Ok(pem) => Zeroizing::new(pem),
        Err(error) => return Verdict::unreadable(path, &error),
    };
    let mut all = CertificateDer::pem_slice_iter(&pem).map_while(|der| certificate_validity_s(&der.ok()?).ok());
    match if is_ca { all.max_by_key(|(_, last_s)| *last_s) } else { all.next() } {
        None => Verdict::fail(format!("{} contains no certificate", path.display()), "restore it, or correct the path"),
        Some((first_s, _)) if now_s < first_s => Verdict::fail(
            format!("not valid before {}", date(first_s)),
            "this host's clock is behind, or the issuer's is ahead: compare `date -u` on both",
        ),
        Some((_, last_s)) if now_s > last_s => {
            Verdict::fail(format!("expired {}", date(last_s)), format!("if this host's clock is right, {fix}"))
        }
        Some((first_s, last_s)) if last_s - now_s < EXPIRY_WARNING_S.min((last_s - first_s) / 3) => {
            Verdict::warn(format!("expires {}", date(last_s)), fix)
        }
        Some((_, last_s)) => Verdict::ok(format!("valid until {}", date(last_s))),
    }
}

fn disk(path: &Path) -> Verdict {
    let found = match rustix::fs::statvfs(path) {
        Ok(found) => found,
        Err(error) => return Verdict::unreadable(path, &error.into()),
    };
    let free = found.f_bavail.saturating_mul(found.f_frsize);
    let finding = format!("{} MiB free", free >> 20);
    let fix = format!("enlarge the disk, or delete other files on it, but none in {}", path.display());
    match free {
        _ if found.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) => {
            Verdict::fail("the file system is read-only", "read `dmesg`, repair the disk, and mount it writable")
        }
        _ if found.f_files > 0 && found.f_favail == 0 => Verdict::fail("no free inode", fix),
        ..SNAPSHOT_RESERVE_BYTES => Verdict::fail(finding, fix),
        SNAPSHOT_RESERVE_BYTES..FREE_BYTES_LOW => Verdict::warn(finding, fix),
        _ => Verdict::ok(finding),
    }
}
