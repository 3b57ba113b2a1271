//! Makes operators' keys in files, which people keep outside the authority.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use cinnabar_abe::seal::{OperatorPublicKey, OperatorSecretKey};
use cinnabar_runtime::Rng;
use cinnabar_runtime::file::{PRIVATE, PUBLIC, with_ending, write_synced};
use cinnabar_runtime::random::generator;

/// Number of shares that are needed for a key, and number of all its shares: `3/5`.
#[derive(Debug, Clone, Copy)]
pub struct Shares {
    needed: u8,
    count: u8,
}

impl FromStr for Shares {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let numbers =
            text.split_once('/').and_then(|(needed, count)| Some((needed.parse().ok()?, count.parse().ok()?)));
        let (needed, count) = numbers.ok_or("write how many are needed and how many there are, such as 3/5")?;
        Ok(Self { needed, count })
    }
}

/// Makes a key pair: `OUT.pub`, and `OUT.key` or `OUT.1.share` and so on. Returns the public half, and the paths of the
/// files with the secret one. `force` replaces files.
///
/// # Errors
/// Message for the operator.
pub fn make(
    out: &Path,
    shares: Option<Shares>,
    force: bool,
    rng: &dyn Rng,
) -> Result<(OperatorPublicKey, Vec<PathBuf>), String> {
    let random = &mut generator(rng).map_err(|error| error.to_string())?;
    let key = OperatorSecretKey::generate(random);
    let public = key.public_key();
    let write = |path: &Path, bytes: &[u8], mode| {
        write_synced(path, bytes, mode, force).map_err(|error| format!("{}: {error}", path.display()))
    };
    let secrets = match shares {
        None => vec![(with_ending(out, ".key"), key.to_text())],
        Some(Shares { needed, count }) => {
            let texts = key.to_shares(needed, count, random).map_err(|error| error.to_string())?;
            texts.into_iter().zip(1..).map(|(text, n)| (with_ending(out, &format!(".{n}.share")), text)).collect()
        }
    };
    for (path, text) in &secrets {
        // One line with its line end, in memory that is wiped.
        let mut line = zeroize::Zeroizing::new(Vec::with_capacity(text.len() + 1));
        line.extend_from_slice(text.expose());
        line.push(b'\n');
        write(path, &line, PRIVATE)?;
    }
    write(&with_ending(out, ".pub"), format!("{public}\n").as_bytes(), PUBLIC)?;
    Ok((public, secrets.into_iter().map(|(path, _)| path).collect()))
}
