//! Configuration of the door for Keyless clients.

use std::net::SocketAddr;
use std::path::PathBuf;

use cinnabar_runtime::config::Invalid;
use serde::{Deserialize, Serialize};

/// `[keyless]`. The door is closed unless `listen` or `socket` is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KeylessConfig {
    /// Address on which clients are served, over mutual TLS.
    pub listen: Option<SocketAddr>,
    /// Unix socket on which clients are served, also over mutual TLS.
    pub socket: Option<PathBuf>,
    /// The certificate that clients see, then the intermediate ones; PEM.
    pub cert: Option<PathBuf>,
    /// Its private key; PEM.
    pub key: Option<PathBuf>,
}

impl KeylessConfig {
    /// The files of certificate and key; none if the door is closed.
    ///
    /// # Errors
    /// [`Invalid`] if the door is open and one of them is missing.
    pub fn files(&self) -> Result<Option<(PathBuf, PathBuf)>, Invalid> {
        if self.listen.is_none() && self.socket.is_none() {
            return Ok(None);
        }
        let missing = |field| Invalid::new(field, "is missing: keyless.listen and keyless.socket need this PEM file");
        let cert = self.cert.clone().ok_or_else(|| missing("keyless.cert"))?;
        Ok(Some((cert, self.key.clone().ok_or_else(|| missing("keyless.key"))?)))
    }
}
