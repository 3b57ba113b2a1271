//! The TLS settings of an upload.

use cinnabar_authority_api::records::TlsOptions;

use crate::customers::uploads::Upload;

/// The settings after an upload: absent fields keep their values.
pub(super) fn changed(before: TlsOptions, upload: &Upload) -> TlsOptions {
    TlsOptions {
        http2: upload.http2.unwrap_or(before.http2),
        min_tls_version: upload.min_tls_version.unwrap_or(before.min_tls_version),
    }
}
