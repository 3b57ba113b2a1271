//! The two directories of an authority: one for its issuer, one for `serve`.
//!
//! `DIR/issuer` has the system secret keys and the CA's key, `DIR/serve` has the key that signs records and everything
//! else, so that each directory belongs to its own user. Both have the public files.

use std::path::{Path, PathBuf};

use crate::directory::files::{ISSUER, PUBLIC_JSON, SERVE};

/// The issuer's directory in DIR; DIR itself if it has no such directory.
pub fn issuer(dir: &Path) -> PathBuf {
    part(dir, ISSUER)
}

/// The directory of `serve` in DIR; DIR itself if it has no such directory.
pub fn serve(dir: &Path) -> PathBuf {
    part(dir, SERVE)
}

fn part(dir: &Path, name: &str) -> PathBuf {
    let directory = dir.join(name);
    if directory.join(PUBLIC_JSON).exists() { directory } else { dir.to_owned() }
}
