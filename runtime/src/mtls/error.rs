//! Errors of loading and using certificates.

use std::path::PathBuf;

use super::rejection::text;
use super::verify::{AuthorityError, VerifyError};
use crate::id::Identity;

/// Reason why certificates could not be loaded or used. The operator's fault, unless stated otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read or is too large.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A file is not PEM or holds too little or too much.
    #[error("{}: expected {expected}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
    },
    /// The private key has an unsupported type or belongs to another certificate.
    #[error("{}: {source}", path.display())]
    Key {
        /// The key's file.
        path: PathBuf,
        /// The error of rustls.
        source: rustls::Error,
    },
    /// The trust file holds a certificate that is not one of an authority of this cluster. Whoever has its key could
    /// issue any identity.
    #[error("{}, certificate {number}: {source}; remove it if this is the right file: only this cluster's authorities belong in it", path.display())]
    Authority {
        /// The trust file.
        path: PathBuf,
        /// Position of the certificate in the file, from 1.
        number: usize,
        /// The problem.
        source: AuthorityError,
    },
    /// The trust file holds an authority that this process rejects: see [`AuthoritiesCheck`](super::AuthoritiesCheck).
    #[error("{}: {problem}", path.display())]
    NotBelieved {
        /// The trust file.
        path: PathBuf,
        /// The problem that the check reports.
        problem: String,
    },
    /// Our own certificate is of an authority that is not in our own trust file.
    #[error(
        "{} was not issued by an authority in {}: one of the two files is of another cluster, or older",
        cert.display(), ca.display()
    )]
    Issuer {
        /// The certificate.
        cert: PathBuf,
        /// The trust file.
        ca: PathBuf,
    },
    /// Our own certificate has expired or isn't valid yet.
    #[error("{}: {}. If this clock is wrong, set it; if not, {mend}", path.display(), text(source))]
    Untimely {
        /// The file.
        path: PathBuf,
        /// Advice for the case that the clock is right.
        mend: String,
        /// Both times.
        source: VerifyError,
    },
    /// Our own certificate would be refused by every peer.
    #[error("our own certificate {}: {}", path.display(), text(source))]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The error that a peer would report.
        source: VerifyError,
    },
    /// The new certificate has another identity. A process keeps its identity until it restarts.
    #[error("the new certificate is for {actual}, this process is {expected}")]
    IdentityChanged {
        /// Our identity.
        expected: Identity,
        /// The identity in the new certificate.
        actual: Identity,
    },
    /// rustls refused a configuration or a signature. A bug of ours.
    #[error("TLS library: {0}")]
    Library(#[from] rustls::Error),
}
