//! `cinnabar:ZONE/CERTIFICATE_ID` and `cinnabar:HOSTNAME`, with their parameters. Source: docs/formats.md.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

use crate::error::{Reason, Result};

pub const SCHEME: &str = "cinnabar:";

/// The algorithm of a key, with its number in the protocol's `KeyKind`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Ecdsa = 1,
    Rsa = 2,
    Ed25519 = 3,
}

/// A parsed URI.
#[derive(Debug, PartialEq, Eq)]
pub struct Uri {
    /// A zone if there is a `certificate`, else a host name.
    pub name: String,
    pub certificate: Option<String>,
    pub kind: Option<Kind>,
    pub socket: Option<PathBuf>,
}

impl Uri {
    pub fn parse(text: &str) -> Result<Self> {
        let invalid = |problem: &str| Reason::Key.because(format!("{text}: {problem}"));
        let rest = text.strip_prefix(SCHEME).ok_or_else(|| invalid("it must begin with `cinnabar:`"))?;
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (name, certificate) = path.split_once('/').map_or((path, None), |(zone, id)| (zone, Some(id.to_owned())));
        let name = percent_decode_str(name).decode_utf8().map_err(|_| invalid("the name is not UTF-8"))?.into_owned();
        if name.is_empty() || certificate.as_deref() == Some("") {
            return Err(invalid("write `cinnabar:HOSTNAME` or, in a stub, `cinnabar:ZONE/CERTIFICATE_ID`"));
        }
        let mut uri = Self { name, certificate, kind: None, socket: None };
        for parameter in query.split_terminator('&') {
            match parameter.split_once('=') {
                Some(("kind", "ecdsa")) if uri.kind.is_none() => uri.kind = Some(Kind::Ecdsa),
                Some(("kind", "rsa")) if uri.kind.is_none() => uri.kind = Some(Kind::Rsa),
                Some(("kind", "ed25519")) if uri.kind.is_none() => uri.kind = Some(Kind::Ed25519),
                Some(("socket", path)) if uri.socket.is_none() && !path.is_empty() => {
                    uri.socket = Some(OsString::from_vec(percent_decode_str(path).collect()).into());
                }
                _ => return Err(invalid("the parameters are `kind=ecdsa|rsa|ed25519` and `socket=PATH`, each once")),
            }
        }
        Ok(uri)
    }
}
