//! The two folders of an authority: one for its issuer, one for `serve`.
//!
//! `DIR/issuer` has the system secret keys and the CA's key, `DIR/serve` has the key that signs records and everything
//! else, so that each folder belongs to its own user. Both have the public files.

use std::path::{Path, PathBuf};

use crate::directory::files::{ISSUER, PUBLIC_JSON, SERVE};

/// The issuer's folder in DIR; DIR itself if it has no such folder.
pub fn issuer(dir: &Path) -> PathBuf {
    part(dir, ISSUER)
}

/// The folder of `serve` in DIR; DIR itself if it has no such folder.
pub fn serve(dir: &Path) -> PathBuf {
    part(dir, SERVE)
}

fn part(dir: &Path, name: &str) -> PathBuf {
    let folder = dir.join(name);
    if folder.join(PUBLIC_JSON).exists() { folder } else { dir.to_owned() }
}
