//! The two folders of an authority: one for its issuer, one for `serve`.
//!
//! `DIR/issuer` has the system secret keys and the CA's key, `DIR/serve` has the key that signs records and everything
//! else, so that each folder belongs to its own user. Both have the public files.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};

use cinnabar_runtime::file::{PUBLIC, read_bounded, write_synced};

use super::files::{FOLDER_MODE, PUBLIC_JSON};
use super::{CustodyError, Secret};

/// Name of the file in the issuer's folder with the number of operators who must approve.
pub const RULE_FILE: &str = "approvals";
/// Name of the file in the issuer's folder that contains the folder's location.
pub const HOME_FILE: &str = "home";
/// Largest public file in bytes.
const PUBLIC_BYTES_MAX: usize = 64 * 1024;

/// The issuer's folder in DIR; DIR itself if it is not split.
pub fn issuer(dir: &Path) -> PathBuf {
    part(dir, "issuer")
}

/// The folder of `serve` in DIR; DIR itself if it is not split.
pub fn serve(dir: &Path) -> PathBuf {
    part(dir, "serve")
}

fn part(dir: &Path, name: &str) -> PathBuf {
    let folder = dir.join(name);
    if folder.join(PUBLIC_JSON).exists() { folder } else { dir.to_owned() }
}

/// Splits a folder in two. After an interruption, the next call finishes the work. No authority may run over the
/// folder.
///
/// # Errors
/// [`CustodyError::File`], also `NotFound` when there is nothing to split.
pub fn split(dir: &Path) -> Result<(), CustodyError> {
    let wrong = |path: &Path| {
        let path = path.to_owned();
        move |source| CustodyError::File { path, source }
    };
    let public = dir.join(PUBLIC_JSON);
    fs::metadata(&public).map_err(wrong(&public))?;
    let folders = [dir.join("issuer"), dir.join("serve")];
    for folder in &folders {
        match DirBuilder::new().mode(FOLDER_MODE).create(folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(wrong(folder)(error)),
            _ => {}
        }
    }
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(wrong(dir))?;
    let mut copied = Vec::new();
    for entry in entries {
        let path = entry.path();
        let kind = entry.file_type().map_err(wrong(&path))?;
        if kind.is_dir() {
            continue;
        }
        if kind.is_socket() {
            fs::remove_file(&path).map_err(wrong(&path))?;
        } else if is_public(&path) {
            let bytes = read_bounded(&path, PUBLIC_BYTES_MAX).map_err(wrong(&path))?;
            for folder in &folders {
                write_synced(&folder.join(entry.file_name()), &bytes, PUBLIC, true).map_err(wrong(folder))?;
            }
            copied.push(path);
        } else {
            let to = if is_the_issuers(&path) { &folders[0] } else { &folders[1] };
            fs::rename(&path, to.join(entry.file_name())).map_err(wrong(&path))?;
        }
    }
    for folder in &folders {
        File::open(folder).and_then(|folder| folder.sync_all()).map_err(wrong(folder))?;
    }
    // `public.json` is deleted last, because it marks a folder that is not split yet.
    copied.sort_by_key(|path| *path == public);
    copied.iter().try_for_each(|path| fs::remove_file(path).map_err(wrong(path)))?;
    // Two users need to pass through this folder, and each owns only one of the folders in it.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o711);
    fs::set_permissions(dir, mode).and_then(|()| File::open(dir)?.sync_all()).map_err(wrong(dir))
}

fn is_public(path: &Path) -> bool {
    path.ends_with(PUBLIC_JSON) || ["pem", "public"].iter().any(|ending| path.extension() == Some(OsStr::new(ending)))
}

fn is_the_issuers(path: &Path) -> bool {
    let records = super::files::name(Secret::Records);
    let is_known = [HOME_FILE, RULE_FILE].iter().any(|name| path.ends_with(name));
    is_known || path.extension() == Some(OsStr::new("sealed")) && !path.ends_with(records)
}
