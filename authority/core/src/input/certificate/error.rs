//! Errors of an upload, and their messages for the sender.
//!
//! Invariant: no message repeats any part of a private key; parts of a certificate in a message are short and
//! printable. Blocks and lines are counted from 1, as people count.

use cinnabar_keyless::key::parse::{ParseError, RSA_BITS_MIN};
use cinnabar_runtime::timestamp::rfc3339;

use crate::input::hostname::HostnameError;
use crate::limits::{CHAIN_BYTES_MAX, CHAIN_CERTIFICATES_MAX, HOSTNAMES_MAX, PEM_BYTES_MAX};
use crate::problem::{Code, Problem, pointer};

/// A field of the upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("`{}`", self.as_str())]
pub enum Field {
    /// The chain.
    Certificate,
    /// The private key.
    PrivateKey,
}

impl Field {
    /// Its name in the request.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Certificate => "certificate",
            Self::PrivateKey => "private_key",
        }
    }
}

/// Errors in the order of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OrderFault {
    /// A block is in the wrong position.
    #[error("block {block} must be at position {place}")]
    Misplaced {
        /// The block.
        block: usize,
        /// Its correct position.
        place: usize,
    },
    /// No block issued this one, although others follow it.
    #[error("block {} did not issue block {block}, and no other block did", block + 1)]
    NoIssuer {
        /// The block whose issuer is missing.
        block: usize,
    },
    /// A block occurs twice.
    #[error("block {block} duplicates block {first}")]
    Repeated {
        /// The second occurrence.
        block: usize,
        /// The first occurrence.
        first: usize,
    },
    /// A block is in the position of an issuer, but is not permitted to issue certificates.
    #[error("block {block} is not a CA certificate, so it cannot have issued block {}", block - 1)]
    NotAuthority {
        /// The block.
        block: usize,
    },
}

/// Reasons why an upload is refused. Always the sender's fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateError {
    /// A text exceeds the size limit.
    #[error("{field} has {actual} bytes, and at most {PEM_BYTES_MAX} are read")]
    TooLarge {
        /// The field with the text.
        field: Field,
        /// Its size in bytes.
        actual: usize,
    },
    /// A text is not PEM.
    #[error("{field}, line {line}: {problem}")]
    Pem {
        /// The field with the text.
        field: Field,
        /// Its line, from 1.
        line: usize,
        /// The problem in that line.
        problem: &'static str,
        /// The solution, if it is known.
        hint: Option<&'static str>,
    },
    /// A text contains no block of the expected kind.
    #[error("{field} holds no {expected}")]
    NoBlock {
        /// The field with the text.
        field: Field,
        /// The expected kind.
        expected: &'static str,
        /// The solution, if it is known.
        hint: Option<&'static str>,
    },
    /// A text contains a block of the wrong kind.
    #[error("{field}, line {line}: a block `{label}`, where only {expected} belongs")]
    ForeignBlock {
        /// The field with the text.
        field: Field,
        /// Its line, from 1.
        line: usize,
        /// The block's label, shortened.
        label: String,
        /// The expected kind.
        expected: &'static str,
        /// The solution, if it is known.
        hint: Option<&'static str>,
    },
    /// The chain has too many certificates, or they are too large.
    #[error("a chain has at most {CHAIN_CERTIFICATES_MAX} certificates and {CHAIN_BYTES_MAX} bytes of DER")]
    ChainTooLong,
    /// A block is not a valid certificate.
    #[error("block {block} of `certificate` is not an X.509 certificate: {problem}")]
    Malformed {
        /// The block, from 1.
        block: usize,
        /// The problem.
        problem: &'static str,
    },
    /// The leaf is a CA certificate.
    #[error("the first certificate is a CA certificate, and there is no server certificate")]
    LeafIsAuthority,
    /// The certificates are in the wrong order.
    #[error("`certificate` is not in order: {0}")]
    Order(OrderFault),
    /// A certificate was not signed by the key of the next one, although the names match.
    #[error("block {block} of `certificate` is not signed by the key of block {}", block + 1)]
    Signature {
        /// The block, from 1.
        block: usize,
    },
    /// Clients refuse the signature algorithm of a certificate.
    #[error("block {block} of `certificate` is signed with {algorithm}, which clients refuse")]
    SignatureAlgorithm {
        /// The block, from 1.
        block: usize,
        /// Name or number of the algorithm.
        algorithm: String,
    },
    /// A certificate has expired.
    #[error("block {block} of `certificate` expired at {}", rfc3339(*not_after_s))]
    Expired {
        /// The block, from 1.
        block: usize,
        /// Last second of its validity, since 1970.
        not_after_s: u64,
    },
    /// A certificate is not valid yet.
    #[error("block {block} of `certificate` is valid from {}", rfc3339(*not_before_s))]
    NotYetValid {
        /// The block, from 1.
        block: usize,
        /// First second of its validity, since 1970.
        not_before_s: u64,
    },
    /// The leaf is restricted to another purpose.
    #[error("the first certificate is not for a TLS server: {0}")]
    Purpose(&'static str),
    /// The leaf has no DNS name.
    #[error("the first certificate has no DNS name among its subject alternative names")]
    NoHostnames,
    /// The leaf has too many names.
    #[error("the first certificate is for {actual} hostnames, and at most {HOSTNAMES_MAX} are allowed")]
    TooManyHostnames {
        /// Number of its names.
        actual: usize,
    },
    /// A name of the leaf is not a hostname.
    #[error("the first certificate is for `{name}`: {source}")]
    Hostname {
        /// The name, shortened.
        name: String,
        /// The problem.
        source: HostnameError,
    },
    /// The private key is encrypted with a passphrase.
    #[error("the private key is encrypted with a passphrase")]
    KeyEncrypted,
    /// The private key cannot be read.
    #[error("the private key cannot be read: {0}")]
    KeyMalformed(&'static str),
    /// The edge does not support this type of key.
    #[error("{field} is for a key that is not supported: {kind}")]
    UnsupportedKey {
        /// The field with the key.
        field: Field,
        /// The type of the key.
        kind: String,
    },
    /// An RSA key that is too short to be secure.
    #[error("{field}: an RSA key of {bits} bits, and at least {RSA_BITS_MIN} are needed")]
    KeyTooSmall {
        /// The field with the key.
        field: Field,
        /// Length of its modulus in bits.
        bits: usize,
    },
    /// The private key belongs to another certificate.
    #[error("the private key does not belong to the first certificate")]
    KeyMismatch,
}

impl CertificateError {
    /// The error code for the sender's program.
    #[must_use]
    pub fn code(&self) -> Code {
        use Field::{Certificate, PrivateKey};
        match self {
            Self::TooLarge { .. } => Code::RequestTooLarge,
            Self::Pem { field: Certificate, .. }
            | Self::NoBlock { field: Certificate, .. }
            | Self::ForeignBlock { field: Certificate, .. }
            | Self::Malformed { .. } => Code::CertificateMalformed,
            Self::Pem { field: PrivateKey, .. }
            | Self::NoBlock { field: PrivateKey, .. }
            | Self::ForeignBlock { field: PrivateKey, .. }
            | Self::KeyMalformed(_) => Code::KeyMalformed,
            Self::ChainTooLong => Code::ChainTooLong,
            Self::LeafIsAuthority => Code::CertificateIsCa,
            Self::Order(_) => Code::ChainOrder,
            Self::Signature { .. } => Code::ChainSignature,
            Self::SignatureAlgorithm { .. } => Code::UnsupportedSignature,
            Self::Expired { .. } => Code::CertificateExpired,
            Self::NotYetValid { .. } => Code::CertificateNotYetValid,
            Self::Purpose(_) => Code::CertificatePurpose,
            Self::NoHostnames => Code::NoHostnames,
            Self::TooManyHostnames { .. } => Code::TooManyHostnames,
            Self::Hostname { .. } => Code::HostnameMalformed,
            Self::KeyEncrypted => Code::KeyEncrypted,
            Self::UnsupportedKey { .. } => Code::UnsupportedKey,
            Self::KeyTooSmall { .. } => Code::KeyTooSmall,
            Self::KeyMismatch => Code::KeyMismatch,
        }
    }

    /// The field with the error.
    #[must_use]
    pub fn field(&self) -> Field {
        match self {
            Self::TooLarge { field, .. }
            | Self::Pem { field, .. }
            | Self::NoBlock { field, .. }
            | Self::ForeignBlock { field, .. }
            | Self::UnsupportedKey { field, .. }
            | Self::KeyTooSmall { field, .. } => *field,
            Self::KeyEncrypted | Self::KeyMalformed(_) | Self::KeyMismatch => Field::PrivateKey,
            _ => Field::Certificate,
        }
    }

    /// The solution, if it is known.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::Pem { hint, .. } | Self::NoBlock { hint, .. } | Self::ForeignBlock { hint, .. } => return *hint,
            Self::LeafIsAuthority => {
                "put the server's own certificate first, then those that issued it; one that you make with \
                 `openssl req -x509` also needs `-addext basicConstraints=critical,CA:FALSE`"
            }
            Self::Order(OrderFault::Misplaced { .. }) => {
                "the server's certificate comes first, and each is followed by the one that issued it"
            }
            Self::Order(OrderFault::NoIssuer { .. }) => "add the missing certificate, or leave out what follows",
            Self::Order(OrderFault::Repeated { .. }) => "leave the second one out",
            Self::Order(OrderFault::NotAuthority { .. }) | Self::Signature { .. } => {
                "use the chain that the certificate's issuer provides"
            }
            Self::SignatureAlgorithm { .. } => "have it issued again with SHA-256",
            Self::Expired { block: 1, .. } => "renew the certificate",
            Self::Expired { .. } => "use the issuer's current chain, or leave an expired root out",
            Self::NoHostnames => "have it issued with its names as subject alternative names; a common name is ignored",
            Self::KeyEncrypted => "remove the passphrase: openssl pkey -in encrypted.pem -out key.pem",
            Self::KeyMismatch => "send the key that the request for this certificate was made with",
            Self::UnsupportedKey { .. } => "use ECDSA on P-256 or P-384, Ed25519, or RSA of 2048 to 8192 bits",
            Self::KeyTooSmall { .. } => "use RSA of 2048 bits or more, or ECDSA on P-256",
            _ => return None,
        })
    }

    /// The answer to the sender.
    #[must_use]
    pub fn problem(&self) -> Problem {
        let problem = Problem::new(self.code(), self.to_string()).at(pointer(self.field().as_str()));
        match self.hint() {
            Some(hint) => problem.hint(hint),
            None => problem,
        }
    }

    /// The error for a field whose key the parser refused.
    pub(super) fn of_key(field: Field, error: ParseError) -> Self {
        match error {
            ParseError::Malformed(problem) => Self::KeyMalformed(problem),
            ParseError::Unsupported(kind) => Self::UnsupportedKey { field, kind },
            ParseError::TooSmall(bits) => Self::KeyTooSmall { field, bits },
        }
    }
}
