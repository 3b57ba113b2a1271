//! Calls between the authority's two processes, and their frames.
//!
//! One call and one answer per connection, each a frame: `u32` length, [`VERSION`], the value as `codec` encodes it.
//! Invariant: a frame is written into a buffer that is large enough from the start and is wiped afterwards, so that no
//! copy of a secret stays in memory. Layout: `docs/formats.md#issuer-calls`.

use std::{fmt, io};

use cinnabar_abe::SecretBytes;
use cinnabar_authority_api::client::MESSAGE_BYTES_MAX;
use cinnabar_authority_api::limits::RECORD_BYTES_MAX;
use cinnabar_authority_api::records::PolicyRef;
use cinnabar_authority_api::{Generation, MachineId};
use cinnabar_kv_api::StoreId;
use cinnabar_runtime::pki::Lifetimes;
use cinnabar_runtime::{ClusterId, Identity, Role, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use zeroize::Zeroizing;

use crate::audit::mirror::{Lines, Position};
use crate::problem::{Code, Problem, internal};

/// Version of the calls. A process refuses calls of another version.
pub const VERSION: u8 = 2;
/// Largest call in bytes: a policy's ciphertext, or a signing request and a certificate, with a reserve.
pub const CALL_BYTES_MAX: usize = RECORD_BYTES_MAX + 16 * 1024;
/// Largest answer in bytes: a key of 256 attributes, with a reserve.
pub const ANSWER_BYTES_MAX: usize = MESSAGE_BYTES_MAX;

/// SHA-256 of a generation's public key, as the records have it.
pub type PublicKeyDigest = [u8; 32];
/// Labels with their values, in ascending order of the labels.
pub type Pairs = Vec<(String, String)>;

/// Request of `serve` to the issuer. Before every call except [`Call::State`] is carried out, the issuer's audit log
/// has a line about it.
#[derive(Debug, Serialize, Deserialize)]
pub enum Call {
    /// Return the state of the system secret keys.
    State,
    /// Make the key pair of the next generation, sealed as that of `last` is.
    MakeGeneration {
        /// The newest generation that is in use.
        last: Generation,
        /// Its public key.
        public_key: PublicKeyDigest,
        /// The highest number that was ever used.
        after: Generation,
    },
    /// Issue a machine's attribute key.
    MachineKey {
        /// The machine, for the audit log.
        machine: MachineId,
        /// The generation.
        generation: Generation,
        /// Its public key.
        public_key: PublicKeyDigest,
        /// Attributes of the key.
        attributes: Pairs,
    },
    /// Open the private half of a policy's key.
    PolicyKey {
        /// The generation of the ciphertext.
        generation: Generation,
        /// The policy, and the version of its key.
        policy: PolicyRef,
        /// The public half, which must belong to the opened private half.
        public_key: [u8; 32],
        /// The ciphertext.
        ciphertext: Vec<u8>,
        /// Reason, for the audit log.
        why: String,
    },
    /// Destroy a generation's secret key.
    DestroyGeneration {
        /// The generation; never the last one.
        generation: Generation,
    },
    /// Issue a machine's certificate.
    CertifyMachine {
        /// The machine.
        machine: MachineId,
        /// Its signing request.
        request: Vec<u8>,
        /// The certificate that it renews, DER; empty at an enrolment.
        previous: Vec<u8>,
    },
    /// Issue the certificate that follows another one, for the same identity, names and key.
    RenewCertificate {
        /// The old certificate, DER.
        certificate: Vec<u8>,
        /// A signing request of its key.
        request: Vec<u8>,
    },
    /// May the authority continue with a store that was restored from a backup?
    TakeStore {
        /// The store.
        store: StoreId,
    },
    /// Make the CA that can replace the cluster's CA, with its key sealed to the same recipients.
    MakeCa {
        /// Destroy a CA that was made earlier and never issued.
        fresh: bool,
    },
    /// Act on the CA that was made.
    UseCa {
        /// Its certificate, PEM.
        certificate_pem: String,
        /// The action.
        action: CaAction,
    },
    /// Return the public key of a generation, for a restored store that lacks it. The audit log has no line.
    PublicKey {
        /// The generation.
        generation: Generation,
    },
    /// Encrypt a key for the other issuers of the cluster.
    Export(Exported),
    /// Store a key that another issuer has exported.
    Import {
        /// The encrypted key.
        wrapped: Vec<u8>,
        /// Refuse a CA: the records name the next CA that is here.
        keep_next_ca: bool,
        /// The generations that the records name. Such a key replaces another one with its number.
        named: Vec<(Generation, PublicKeyDigest)>,
    },
    /// Return the next lines of the audit log, for a copy. The audit log has no line.
    ReadAudit(Position),
    /// Issue a short-lived certificate to a person who has signed in at the OpenID provider.
    Login {
        /// The ID token; the issuer verifies it.
        id_token: String,
        /// A signing request of the key that the token's nonce names.
        request: Vec<u8>,
    },
}

/// A key that issuers send to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum Exported {
    /// The sealed secret key of a generation.
    #[display("generation {_0}")]
    Generation(Generation),
    /// The CA that was made to replace the present one.
    #[display("new CA")]
    NextCa,
}

/// Act on a CA that was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaAction {
    /// Check that it can issue here. Nothing is changed, and the audit log has no line.
    Check,
    /// Start to issue with it. The key of the previous CA is destroyed.
    Use {
        /// Are certificates of the previous CA renewed?
        keep_last: bool,
    },
    /// Destroy its key: it never issued.
    Drop,
}

impl Call {
    /// The names of all calls.
    pub const NAMES: [&str; 15] = [
        "State",
        "MakeGeneration",
        "MachineKey",
        "PolicyKey",
        "DestroyGeneration",
        "CertifyMachine",
        "RenewCertificate",
        "TakeStore",
        "MakeCa",
        "UseCa",
        "PublicKey",
        "Export",
        "Import",
        "ReadAudit",
        "Login",
    ];

    /// Its name.
    pub fn name(&self) -> &'static str {
        Self::NAMES[match self {
            Self::State => 0,
            Self::MakeGeneration { .. } => 1,
            Self::MachineKey { .. } => 2,
            Self::PolicyKey { .. } => 3,
            Self::DestroyGeneration { .. } => 4,
            Self::CertifyMachine { .. } => 5,
            Self::RenewCertificate { .. } => 6,
            Self::TakeStore { .. } => 7,
            Self::MakeCa { .. } => 8,
            Self::UseCa { .. } => 9,
            Self::PublicKey { .. } => 10,
            Self::Export(_) => 11,
            Self::Import { .. } => 12,
            Self::ReadAudit(_) => 13,
            Self::Login { .. } => 14,
        }]
    }
}

/// Answer of the issuer.
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    /// State of the system secret keys.
    State(State),
    /// A generation that was made or requested.
    Generation {
        /// Its number.
        generation: Generation,
        /// Its public key.
        public_key: Vec<u8>,
    },
    /// A machine's attribute key, or the private half of a policy's key.
    Key(Secret),
    /// A certificate was issued.
    Certificate {
        /// The certificate, PEM.
        certificate_pem: String,
        /// End of its validity, in seconds since 1970.
        not_after_s: u64,
    },
    /// The call was carried out.
    Done,
    /// The call was refused.
    Refused(Rejection),
    /// A CA that can replace the present one.
    Ca(NextCa),
    /// A key that only the cluster's issuers can decrypt.
    Wrapped(Vec<u8>),
    /// Lines of the audit log.
    Lines(Lines),
    /// A person has signed in.
    SignedIn(SignedIn),
}

/// The certificate from a sign-in.
#[derive(Debug, Serialize, Deserialize)]
pub struct SignedIn {
    /// Its identity.
    pub identity: Identity,
    /// The certificate, PEM.
    pub certificate_pem: String,
    /// End of its validity, in seconds since 1970.
    pub not_after_s: u64,
}

/// System secret keys that the issuer has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// Time for which they stay open, in milliseconds; 0 while they are sealed.
    pub remaining_ms: u64,
    /// Open generations, each with its public key.
    pub open: Vec<(Generation, PublicKeyDigest)>,
    /// All generations in the issuer's directory.
    pub here: Vec<Generation>,
    /// Generations that are destroyed only after more operators have approved it.
    pub kept: Vec<Generation>,
    /// Generations for which machines get keys even while they are sealed, each with its public key.
    pub unattended: Vec<(Generation, PublicKeyDigest)>,
    /// Were more such keys issued within the hour than the operator expects?
    pub unattended_alarm: bool,
    /// Lifetimes of certificates, from the issuer's configuration.
    pub lifetimes: Lifetimes,
}

impl State {
    /// Access to the secret key of a generation that has this public key.
    pub fn access(&self, generation: Generation, public_key: &PublicKeyDigest) -> Access {
        match self.open.iter().find(|(open, _)| *open == generation) {
            Some((_, found)) if found == public_key => Access::Open,
            // The open key is not the one in the records.
            Some(_) => Access::Missing,
            None if self.here.contains(&generation) => Access::Sealed,
            None => Access::Missing,
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.remaining_ms {
            0 => f.write_str("sealed"),
            left => write!(f, "unsealed for another {} s", left / 1000),
        }
    }
}

/// Access to a generation's secret key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The key is unsealed.
    Open,
    /// The key is here, but sealed.
    Sealed,
    /// The key's file is missing, or contains another key: another process of the authority made the generation.
    Missing,
}

/// A CA that can replace the present one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextCa {
    /// Its certificate, PEM.
    pub certificate_pem: String,
    /// Its link to the present one, PEM.
    pub link_pem: String,
}

/// Reason for a rejection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rejection {
    code: String,
    detail: String,
    hint: Option<String>,
}

impl From<&Problem> for Rejection {
    fn from(problem: &Problem) -> Self {
        let (code, detail) = (problem.code().as_str().to_owned(), problem.detail().to_owned());
        Self { code, detail, hint: problem.advice().map(str::to_owned) }
    }
}

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Self {
        let code = Code::ALL.iter().copied().find(|code| code.as_str() == rejection.code).unwrap_or(Code::Internal);
        let problem = Self::new(code, rejection.detail);
        match rejection.hint {
            Some(hint) => problem.hint(hint),
            None => problem,
        }
    }
}

/// A secret in a message. Wiped when it is dropped.
#[derive(Debug)]
pub struct Secret(pub SecretBytes);

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.expose().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // The length comes first, so the buffer is allocated once.
        Vec::<u8>::deserialize(deserializer).map(|bytes| Self(SecretBytes::new(bytes)))
    }
}

/// The identity of an edge machine.
///
/// # Errors
/// `internal` for a machine whose id is not a valid name.
pub fn identity(cluster: &ClusterId, machine: &MachineId) -> Result<Identity, Problem> {
    let name = machine.as_str().parse().map_err(|error| internal("a machine's name", &error))?;
    Ok(Identity { cluster: cluster.clone(), role: Role::Edge, name })
}

/// Sends a value as one frame.
///
/// # Errors
/// Errors of the operating system; `InvalidData` for a value of more than `MOST` bytes.
pub async fn send<const MOST: usize>(stream: &mut (impl AsyncWrite + Unpin), value: &impl Serialize) -> io::Result<()> {
    const LENGTH: usize = size_of::<u32>();
    let mut frame = Zeroizing::new(Vec::with_capacity(LENGTH + MOST));
    frame.extend_from_slice(&[0; LENGTH]);
    frame.push(VERSION);
    codec::encode_into(&mut frame, value);
    let length = u32::try_from(frame.len() - LENGTH).ok().filter(|length| *length as usize <= MOST);
    let length = length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the message is too long"))?;
    frame[..LENGTH].copy_from_slice(&length.to_le_bytes());
    stream.write_all(&frame).await
}

/// Reads one frame.
///
/// # Errors
/// Errors of the operating system; `InvalidData` for a frame of more than `MOST` bytes, of another version, or with
/// bytes left over.
pub async fn receive<T: DeserializeOwned, const MOST: usize>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let length = stream.read_u32_le().await? as usize;
    if length > MOST {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message of {length} bytes")));
    }
    let mut frame = Zeroizing::new(vec![0; length]);
    stream.read_exact(&mut frame).await?;
    codec::decode::<T, MOST>("call", VERSION, &frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
