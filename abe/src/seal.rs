//! Sealed files: one secret at rest, closed to passphrases and operators' keys.
//!
//! Flow: [`seal`] draws a file key, encrypts the secret with it and closes the file key to each recipient;
//! [`SealedFile::from_bytes`] reads the structure, [`SealedFile::open_with_passphrase`] and
//! [`SealedFile::open_with_key`] open it. Any one recipient opens the whole.
//!
//! Invariant: a sealed file opens only for the purpose and cluster that it was sealed for, and only whole: the secret's
//! associated data are all bytes before it, so that no stanza can be changed, added, moved or left out. Every failure
//! from the first key on is one error, [`Error::Rejected`]. A file names its recipients but *not* its author: anybody
//! can seal to a public key.
//!
//! Layout: `docs/formats.md#sealed-file`. Source: XChaCha20-Poly1305 (draft-irtf-cfrg-xchacha-03), RFC 9106 (Argon2id),
//! RFC 9180 (HPKE) as in [`crate::envelope`].

mod operator;
mod passphrase;
mod shares;

use std::fmt;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};
use rand_core::CryptoRng;
use zeroize::Zeroizing;

pub use self::operator::{
    FINGERPRINT_BYTES, Fingerprint, OperatorPublicKey, OperatorSecretKey, PUBLIC_TEXT_BYTES, SECRET_TEXT_BYTES,
};
use self::passphrase::SALT_BYTES;
pub use self::passphrase::{PassphraseCost, PassphraseKey, check_passphrase};
pub use self::shares::SHARES_MAX;
use crate::codec::{Reader, Writer};
use crate::envelope::{X25519_BYTES, hpke_open, hpke_seal, length_prefixed};
use crate::error::{Error, check_length};
use crate::limits::{
    ARGON2_WORK_MAX, NAME_BYTES_MAX, SEALED_PURPOSE_BYTES_MAX, SEALED_RECIPIENTS_MAX, SEALED_SECRET_BYTES_MAX,
};
use crate::secret::{SecretBytes, redacted_debug};

const MAGIC: &[u8; 8] = b"CINNASEL";
const FORMAT: u8 = 1;
const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;
/// Bytes of the file key as a stanza carries it.
const CLOSED_KEY_BYTES: usize = KEY_BYTES + TAG_BYTES;
const PASSPHRASE_KIND: u8 = 1;
const OPERATOR_KIND: u8 = 2;
const STANZA_BYTES_MAX: usize = 1 + 4 + 4 + SALT_BYTES + NONCE_BYTES + CLOSED_KEY_BYTES;
/// Largest sealed file in bytes.
pub const SEALED_FILE_BYTES_MAX: usize = MAGIC.len()
    + 1
    + (2 + SEALED_PURPOSE_BYTES_MAX)
    + (2 + NAME_BYTES_MAX)
    + 1
    + SEALED_RECIPIENTS_MAX * (2 + STANZA_BYTES_MAX)
    + NONCE_BYTES
    + (4 + SEALED_SECRET_BYTES_MAX + TAG_BYTES);
const _: () = assert!(SEALED_RECIPIENTS_MAX <= u8::MAX as usize);

const PASSPHRASE_DOMAIN: &[u8] = b"cinnabar sealed file v1 passphrase";
const OPERATOR_INFO_DOMAIN: &[u8] = b"cinnabar sealed file v1 operator info";
const OPERATOR_AAD_DOMAIN: &[u8] = b"cinnabar sealed file v1 operator aad";

/// Recipient of a new sealed file.
#[derive(Debug, Clone, Copy)]
pub enum Recipient<'a> {
    /// Whoever knows the passphrase: [`PASSPHRASE_BYTES_MIN`](crate::limits::PASSPHRASE_BYTES_MIN) to
    /// [`PASSPHRASE_BYTES_MAX`](crate::limits::PASSPHRASE_BYTES_MAX) bytes.
    Passphrase {
        /// The passphrase, as bytes: nothing is normalised.
        passphrase: &'a SecretBytes,
        /// Cost of one guess.
        cost: PassphraseCost,
    },
    /// Whoever knows the passphrase of another file; the cost is the same.
    PassphraseKey(&'a PassphraseKey),
    /// Whoever holds the operator's secret key.
    Operator(OperatorPublicKey),
}

/// A recipient as a sealed file names it. All of it is public.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecipientInfo {
    /// A passphrase, and the cost of a guess.
    Passphrase(PassphraseCost),
    /// An operator's key.
    Operator(OperatorPublicKey),
}

impl fmt::Display for RecipientInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passphrase(cost) => {
                write!(f, "passphrase (argon2id, {} KiB, {} passes)", cost.memory_kib(), cost.passes())
            }
            Self::Operator(key) => write!(f, "operator key {}", key.fingerprint()),
        }
    }
}

/// Seals a secret of at most [`SEALED_SECRET_BYTES_MAX`] bytes as `purpose` of `cluster`, to 1 to
/// [`SEALED_RECIPIENTS_MAX`] recipients; returns the file's bytes.
///
/// `purpose` describes the secret, for people and as a bound: 1 to [`SEALED_PURPOSE_BYTES_MAX`] printable ASCII
/// characters. Constant time in the secret's bytes, not in its length, which the file shows.
///
/// # Errors
/// [`Error::Sealing`] for a purpose that does not print, no or too many recipients, an operator key that is there
/// twice, passphrases that together cost more than [`ARGON2_WORK_MAX`]; [`Error::TooShort`] and [`Error::TooLong`] for
/// secret, cluster or passphrase; [`Error::NoMemory`].
pub fn seal(
    rng: &mut impl CryptoRng,
    purpose: &str,
    cluster: &[u8],
    secret: &SecretBytes,
    recipients: &[Recipient<'_>],
) -> Result<Vec<u8>, Error> {
    seal_and_keep(rng, purpose, cluster, secret, recipients).map(|(bytes, _)| bytes)
}

/// As [`seal`]; also returns the file's key, for a caller that will replace its secret.
///
/// # Errors
/// As there.
pub fn seal_and_keep(
    rng: &mut impl CryptoRng,
    purpose: &str,
    cluster: &[u8],
    secret: &SecretBytes,
    recipients: &[Recipient<'_>],
) -> Result<(Vec<u8>, FileKey), Error> {
    let refused = |what| move |problem| Error::Sealing { what, problem };
    check_purpose(purpose.as_bytes()).map_err(refused("purpose"))?;
    check_length("cluster id", cluster.len(), NAME_BYTES_MAX)?;
    check_length("secret", secret.len(), SEALED_SECRET_BYTES_MAX)?;
    let infos: Vec<_> = recipients.iter().map(Recipient::info).collect();
    check_recipients(&infos).map_err(refused("recipients"))?;

    let mut file_key = Zeroizing::new([0; KEY_BYTES]);
    rng.fill_bytes(&mut *file_key);
    let mut out = Writer::default();
    out.bytes(MAGIC);
    out.bytes(&[FORMAT]);
    out.field16(purpose.as_bytes(), "purpose")?;
    out.field16(cluster, "cluster id")?;
    out.bytes(&[u8::try_from(recipients.len()).expect("check_recipients bounds their number")]);
    for recipient in recipients {
        let stanza = Stanza::close(rng, purpose, cluster, recipient, &file_key)?;
        out.field16(&stanza.encode(), "stanza")?;
    }
    let file_key = FileKey { key: file_key, recipients: out.0 };
    let bytes = file_key.seal(rng, secret)?;
    assert!(bytes.len() <= SEALED_FILE_BYTES_MAX, "the parts are bounded");
    Ok((bytes, file_key))
}

impl Recipient<'_> {
    fn info(&self) -> RecipientInfo {
        match *self {
            Self::Passphrase { cost, .. } => RecipientInfo::Passphrase(cost),
            Self::PassphraseKey(key) => RecipientInfo::Passphrase(key.cost),
            Self::Operator(key) => RecipientInfo::Operator(key),
        }
    }
}

// === SealedFile ===

/// A sealed file whose structure was read. None of it is trusted before it opens.
#[derive(Debug, Clone)]
pub struct SealedFile {
    purpose: String,
    cluster: Vec<u8>,
    stanzas: Vec<Stanza>,
    nonce: [u8; NONCE_BYTES],
    /// All bytes before the sealed secret, as they were read.
    header: Vec<u8>,
    sealed: Vec<u8>,
}

impl SealedFile {
    /// Reads a file's structure: no key, no passphrase, no work that the bytes could choose.
    ///
    /// # Errors
    /// [`Error::Malformed`] for another format, for parameters outside their bounds and for left-over bytes;
    /// [`Error::TooLong`] past a bound.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        let mut reader = Reader::new(bytes, "sealed file");
        let at = reader.clone();
        if reader.array()? != MAGIC {
            return Err(at.malformed("not a sealed file"));
        }
        let at = reader.clone();
        if reader.u8()? != FORMAT {
            return Err(at.malformed("the format byte is not 1"));
        }
        let mut field = reader.field16("purpose")?;
        let at = field.clone();
        let purpose = field.rest();
        check_purpose(purpose).map_err(|problem| at.malformed(problem))?;
        let purpose = String::from_utf8(purpose.to_vec()).expect("a purpose is ASCII");
        let cluster = bounded(reader.field16("cluster id")?.rest(), "cluster id", NAME_BYTES_MAX)?;
        let at = reader.clone().named("recipients");
        let count = reader.u8()?;
        let stanzas: Vec<_> =
            (0..count).map(|_| Stanza::read(reader.field16("stanza")?)).collect::<Result<_, Error>>()?;
        let infos: Vec<_> = stanzas.iter().map(Stanza::info).collect();
        check_recipients(&infos).map_err(|problem| at.malformed(problem))?;
        let nonce = *reader.array()?;
        let header = bytes[..reader.at()].to_vec();
        let mut field = reader.field32("sealed secret")?;
        let at = field.clone();
        let sealed = bounded(field.rest(), "sealed secret", SEALED_SECRET_BYTES_MAX + TAG_BYTES)?;
        if sealed.len() < TAG_BYTES {
            return Err(at.malformed("unexpected end of input"));
        }
        reader.finish()?;
        Ok(Self { purpose, cluster, stanzas, nonce, header, sealed })
    }

    /// The purpose that the file states.
    pub fn purpose(&self) -> &str {
        &self.purpose
    }

    /// The cluster that the file claims to belong to.
    pub fn cluster(&self) -> &[u8] {
        &self.cluster
    }

    /// The recipients, who can open the file, in the file's order.
    pub fn recipients(&self) -> impl ExactSizeIterator<Item = RecipientInfo> + '_ {
        self.stanzas.iter().map(Stanza::info)
    }

    /// Opens the file as `purpose` of `cluster` with a passphrase. Each passphrase stanza takes the time and memory
    /// that it names, together at most [`ARGON2_WORK_MAX`] KiB passes.
    ///
    /// # Errors
    /// [`Error::Rejected`] for another passphrase, purpose or cluster, a changed byte, and where there is no passphrase
    /// among the recipients; [`Error::TooShort`], [`Error::TooLong`], [`Error::NoMemory`] before it was tried.
    pub fn open_with_passphrase(
        &self,
        purpose: &str,
        cluster: &[u8],
        passphrase: &SecretBytes,
    ) -> Result<SecretBytes, Error> {
        let key = self.passphrase_key(purpose, cluster, passphrase)?;
        self.unlock_with_passphrase_key(purpose, cluster, &key)?.open(self)
    }

    /// The key that opens the file in place of a passphrase, and seals other files to the same passphrase.
    ///
    /// # Errors
    /// As [`SealedFile::open_with_passphrase`].
    pub fn passphrase_key(
        &self,
        purpose: &str,
        cluster: &[u8],
        passphrase: &SecretBytes,
    ) -> Result<PassphraseKey, Error> {
        check_passphrase(passphrase)?;
        if self.purpose != purpose || self.cluster != cluster {
            return Err(Error::Rejected);
        }
        for stanza in &self.stanzas {
            let Stanza::Passphrase { cost, salt, .. } = stanza else { continue };
            let key = PassphraseKey::derive(*cost, salt, passphrase)?;
            if stanza.open_with_passphrase(purpose, cluster, &key).is_ok() {
                return Ok(key);
            }
        }
        Err(Error::Rejected)
    }

    /// The key of the file, for a caller that has the key that Argon2 made of its passphrase.
    ///
    /// # Errors
    /// [`Error::Rejected`] for the key of another file, another purpose or cluster and for a changed byte.
    pub fn unlock_with_passphrase_key(
        &self,
        purpose: &str,
        cluster: &[u8],
        key: &PassphraseKey,
    ) -> Result<FileKey, Error> {
        self.unlock(purpose, cluster, |stanza| stanza.open_with_passphrase(purpose, cluster, key))
    }

    /// Opens the file as `purpose` of `cluster` with an operator's key.
    ///
    /// # Errors
    /// [`Error::Rejected`] for another key, purpose or cluster and for a changed byte.
    pub fn open_with_key(&self, purpose: &str, cluster: &[u8], key: &OperatorSecretKey) -> Result<SecretBytes, Error> {
        self.unlock_with_key(purpose, cluster, key)?.open(self)
    }

    /// Opens the file as [`SealedFile::open_with_key`], and returns its key, with which its secret can be replaced.
    ///
    /// # Errors
    /// As there.
    pub fn unlock_with_key(&self, purpose: &str, cluster: &[u8], key: &OperatorSecretKey) -> Result<FileKey, Error> {
        let public = key.public_key();
        self.unlock(purpose, cluster, |stanza| stanza.open_with_key(purpose, cluster, key, &public))
    }

    fn unlock(
        &self,
        purpose: &str,
        cluster: &[u8],
        open_stanza: impl Fn(&Stanza) -> Result<Zeroizing<[u8; KEY_BYTES]>, Error>,
    ) -> Result<FileKey, Error> {
        if self.purpose != purpose || self.cluster != cluster {
            return Err(Error::Rejected);
        }
        for stanza in &self.stanzas {
            match open_stanza(stanza) {
                Ok(key) => return Ok(FileKey { key, recipients: self.recipients_part().to_vec() }),
                Err(Error::Rejected) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Error::Rejected)
    }

    /// The header without its nonce: what the file is, and who can open it.
    fn recipients_part(&self) -> &[u8] {
        &self.header[..self.header.len() - NONCE_BYTES]
    }
}

// === FileKey ===

/// The key of a sealed file: seals another secret to the same recipients, without a passphrase. As secret as the file's
/// content, and no more: it opens nothing that was sealed with another file key.
pub struct FileKey {
    key: Zeroizing<[u8; KEY_BYTES]>,
    recipients: Vec<u8>,
}

impl FileKey {
    /// Opens the file, or another one that [`FileKey::seal`] made.
    ///
    /// # Errors
    /// [`Error::Rejected`] for any other file.
    pub fn open(&self, file: &SealedFile) -> Result<SecretBytes, Error> {
        if file.recipients_part() != self.recipients {
            return Err(Error::Rejected);
        }
        decrypt(&self.key, &file.nonce, &file.sealed, &file.header)
    }

    /// Seals another secret of the same purpose; returns the new file's bytes.
    ///
    /// # Errors
    /// [`Error::TooLong`] for a secret past [`SEALED_SECRET_BYTES_MAX`].
    pub fn seal(&self, rng: &mut impl CryptoRng, secret: &SecretBytes) -> Result<Vec<u8>, Error> {
        check_length("secret", secret.len(), SEALED_SECRET_BYTES_MAX)?;
        let mut nonce = [0; NONCE_BYTES];
        rng.fill_bytes(&mut nonce);
        let mut out = Writer::default();
        out.bytes(&self.recipients);
        out.bytes(&nonce);
        let sealed = encrypt(&self.key, &nonce, secret.expose(), &out.0);
        out.field32(&sealed, "sealed secret")?;
        Ok(out.0)
    }
}

redacted_debug!(FileKey);

// === Stanza ===

/// The file key, closed to one recipient.
#[derive(Debug, Clone)]
enum Stanza {
    Passphrase {
        cost: PassphraseCost,
        salt: [u8; SALT_BYTES],
        nonce: [u8; NONCE_BYTES],
        file_key: [u8; CLOSED_KEY_BYTES],
    },
    Operator {
        key: OperatorPublicKey,
        encapsulated: [u8; X25519_BYTES],
        file_key: [u8; CLOSED_KEY_BYTES],
    },
}

impl Stanza {
    fn close(
        rng: &mut impl CryptoRng,
        purpose: &str,
        cluster: &[u8],
        recipient: &Recipient<'_>,
        file_key: &[u8; KEY_BYTES],
    ) -> Result<Self, Error> {
        let whole = |closed: Vec<u8>| closed.try_into().expect("32 bytes and a tag");
        match *recipient {
            Recipient::Passphrase { passphrase, cost } => {
                let mut salt = [0; SALT_BYTES];
                rng.fill_bytes(&mut salt);
                let key = PassphraseKey::derive(cost, &salt, passphrase)?;
                Self::close(rng, purpose, cluster, &Recipient::PassphraseKey(&key), file_key)
            }
            Recipient::PassphraseKey(PassphraseKey { cost, salt, key }) => {
                let mut nonce = [0; NONCE_BYTES];
                rng.fill_bytes(&mut nonce);
                let aad = binding(PASSPHRASE_DOMAIN, purpose, cluster, &passphrase_parts(*cost, salt));
                let file_key = whole(encrypt(key, &nonce, file_key, &aad));
                Ok(Self::Passphrase { cost: *cost, salt: *salt, nonce, file_key })
            }
            Recipient::Operator(key) => {
                let info = binding(OPERATOR_INFO_DOMAIN, purpose, cluster, key.as_bytes());
                let aad = binding(OPERATOR_AAD_DOMAIN, purpose, cluster, key.as_bytes());
                let (encapsulated, closed) = hpke_seal(rng, key.as_bytes(), &info, &aad, file_key)?;
                Ok(Self::Operator { key, encapsulated, file_key: whole(closed) })
            }
        }
    }

    fn info(&self) -> RecipientInfo {
        match *self {
            Self::Passphrase { cost, .. } => RecipientInfo::Passphrase(cost),
            Self::Operator { key, .. } => RecipientInfo::Operator(key),
        }
    }

    fn open_with_passphrase(
        &self,
        purpose: &str,
        cluster: &[u8],
        passphrase: &PassphraseKey,
    ) -> Result<Zeroizing<[u8; KEY_BYTES]>, Error> {
        let Self::Passphrase { cost, salt, nonce, file_key } = self else { return Err(Error::Rejected) };
        if (cost, salt) != (&passphrase.cost, &passphrase.salt) {
            return Err(Error::Rejected);
        }
        let aad = binding(PASSPHRASE_DOMAIN, purpose, cluster, &passphrase_parts(*cost, salt));
        as_file_key(&decrypt(&passphrase.key, nonce, file_key, &aad)?)
    }

    fn open_with_key(
        &self,
        purpose: &str,
        cluster: &[u8],
        key: &OperatorSecretKey,
        public: &OperatorPublicKey,
    ) -> Result<Zeroizing<[u8; KEY_BYTES]>, Error> {
        let Self::Operator { key: own, encapsulated, file_key } = self else { return Err(Error::Rejected) };
        if own != public {
            return Err(Error::Rejected);
        }
        let info = binding(OPERATOR_INFO_DOMAIN, purpose, cluster, public.as_bytes());
        let aad = binding(OPERATOR_AAD_DOMAIN, purpose, cluster, public.as_bytes());
        as_file_key(&hpke_open(key.expose(), encapsulated, &info, &aad, file_key)?)
    }

    fn encode(&self) -> Vec<u8> {
        match self {
            Self::Passphrase { cost, salt, nonce, file_key } => {
                [&[PASSPHRASE_KIND][..], &passphrase_parts(*cost, salt), nonce, file_key].concat()
            }
            Self::Operator { key, encapsulated, file_key } => {
                [&[OPERATOR_KIND][..], key.as_bytes(), encapsulated, file_key].concat()
            }
        }
    }

    fn read(mut reader: Reader<'_>) -> Result<Self, Error> {
        let at = reader.clone();
        let stanza = match reader.u8()? {
            PASSPHRASE_KIND => {
                let at = reader.clone();
                let cost = PassphraseCost::new(reader.u32()?, reader.u32()?).map_err(|p| at.malformed(p))?;
                Self::Passphrase { cost, salt: *reader.array()?, nonce: *reader.array()?, file_key: *reader.array()? }
            }
            OPERATOR_KIND => {
                let at = reader.clone();
                let key = OperatorPublicKey::from_bytes(*reader.array()?)
                    .map_err(|_| at.malformed("invalid operator key"))?;
                Self::Operator { key, encapsulated: *reader.array()?, file_key: *reader.array()? }
            }
            _ => return Err(at.malformed("unknown recipient type")),
        };
        reader.finish()?;
        Ok(stanza)
    }
}

// === Parts ===

/// Cost and salt in a passphrase's stanza; the closed file key is bound to the same bytes.
fn passphrase_parts(cost: PassphraseCost, salt: &[u8; SALT_BYTES]) -> Vec<u8> {
    [&cost.memory_kib().to_le_bytes()[..], &cost.passes().to_le_bytes(), salt].concat()
}

fn binding(domain: &[u8], purpose: &str, cluster: &[u8], recipient: &[u8]) -> Vec<u8> {
    length_prefixed(&[domain, &[FORMAT], purpose.as_bytes(), cluster, recipient])
}

fn check_purpose(purpose: &[u8]) -> Result<(), &'static str> {
    if purpose.is_empty() || purpose.len() > SEALED_PURPOSE_BYTES_MAX {
        return Err("a purpose has 1 to 64 characters");
    }
    if !purpose.iter().all(|byte| matches!(byte, b' '..=b'~')) {
        return Err("a purpose is printable ASCII");
    }
    Ok(())
}

fn check_recipients(recipients: &[RecipientInfo]) -> Result<(), &'static str> {
    if recipients.is_empty() || recipients.len() > SEALED_RECIPIENTS_MAX {
        return Err("there must be 1 to 16");
    }
    let mut work = 0_u64;
    for (n, recipient) in recipients.iter().enumerate() {
        match recipient {
            RecipientInfo::Passphrase(cost) => work = work.saturating_add(cost.work()),
            RecipientInfo::Operator(_) if recipients[..n].contains(recipient) => {
                return Err("duplicate key");
            }
            RecipientInfo::Operator(_) => {}
        }
    }
    if work > ARGON2_WORK_MAX {
        return Err("the passphrases cost too much together");
    }
    Ok(())
}

fn bounded(bytes: &[u8], what: &'static str, max: usize) -> Result<Vec<u8>, Error> {
    check_length(what, bytes.len(), max)?;
    Ok(bytes.to_vec())
}

fn encrypt(key: &[u8; KEY_BYTES], nonce: &[u8; NONCE_BYTES], plaintext: &[u8], aad: &[u8]) -> Vec<u8> {
    XChaCha20Poly1305::new(key.into())
        .encrypt(&XNonce::from(*nonce), Payload { msg: plaintext, aad })
        .expect("plaintexts are bounded far below the cipher's 256 GiB")
}

fn decrypt(key: &[u8; KEY_BYTES], nonce: &[u8; NONCE_BYTES], sealed: &[u8], aad: &[u8]) -> Result<SecretBytes, Error> {
    XChaCha20Poly1305::new(key.into())
        .decrypt(&XNonce::from(*nonce), Payload { msg: sealed, aad })
        .map(SecretBytes::new)
        .map_err(|_| Error::Rejected)
}

fn as_file_key(bytes: &SecretBytes) -> Result<Zeroizing<[u8; KEY_BYTES]>, Error> {
    let bytes: &[u8; KEY_BYTES] = bytes.expose().try_into().map_err(|_| Error::Rejected)?;
    Ok(Zeroizing::new(*bytes))
}
