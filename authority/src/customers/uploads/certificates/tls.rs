//! The TLS settings of an upload.
//!
//! Invariant: a setting or a kind of key is accepted only if every machine can read it. So no machine serves a site
//! with a lower TLS version than its owner chose.

use cinnabar_authority_api::records::{KeyType, TlsOptions};

use crate::customers::uploads::Upload;
use crate::problem::{Code, Problem};

/// The settings after an upload: absent fields keep their values.
pub(super) fn changed(before: TlsOptions, upload: &Upload) -> TlsOptions {
    TlsOptions {
        http2: upload.http2.unwrap_or(before.http2),
        min_tls_version: upload.min_tls_version.unwrap_or(before.min_tls_version),
    }
}

/// Refuses a key or a setting that records of this format cannot represent.
pub(super) fn check_format(format: u8, key_type: KeyType, tls: TlsOptions) -> Result<(), Problem> {
    let (feature, pointer) = if format < key_type.kind().format_least() {
        ("Ed25519 keys", "/certificate")
    } else if format >= tls.format_least() {
        return Ok(());
    } else if tls.http2 {
        ("`http2`", "/http2")
    } else {
        ("`min_tls_version`", "/min_tls_version")
    };
    let detail = format!("A machine runs a version that does not support {feature}.");
    Err(Problem::new(Code::Conflict, detail).at(pointer).hint("An operator must upgrade every machine first."))
}
