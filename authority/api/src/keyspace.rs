//! All keys of the authority's records in the store. Only this module builds and parses them.
//!
//! | key | record |
//! |---|---|
//! | `signers` | [`crate::records::Signers`] |
//! | `ca` | [`crate::records::CaChange`] |
//! | `system/<generation>` | [`crate::records::System`] |
//! | `schema/<version>` | [`crate::records::SchemaRecord`] |
//! | `zone/<zone>` | [`crate::records::Zone`] |
//! | `policy/<policy id>/<version>` | [`crate::records::PolicyRecord`] |
//! | `policy/<policy id>/<version>/<generation>` | [`crate::records::PolicyCiphertext`] |
//! | `cert/<zone>/<certificate id>` | [`crate::records::Cert`] |
//! | `secret/<zone>/<name>` | [`crate::records::Secret`] |
//! | `request/<zone>/<certificate id>` | [`crate::records::CertRequest`] |
//! | `order/<zone>/<certificate id>` | [`crate::records::Order`] |
//! | `challenge/<hostname>` | [`crate::records::Challenge`] |
//! | `undo/<zone>/<certificate id>` | [`crate::records::Undo`] |
//! | `former/<zone>/<slot>` | [`crate::records::Former`] |
//! | `keyserver/<zone>/<certificate id>` | [`crate::records::KeyServer`] |
//! | `sni/<hostname>` | [`crate::records::Sni`] |
//! | `machine/<machine>` | [`crate::records::Machine`] |
//! | `issued/<machine>/<generation>` | [`crate::records::PastIssued`] |
//! | `revoked/<machine>` | [`crate::records::Revoked`] |
//! | `revoked-key/<machine>/<SHA-256>` | [`crate::records::RevokedKey`] |
//! | `enrolled/<machine>` | [`crate::records::Enrolled`] |
//! | `token/<token id>` | [`crate::records::Token`] |
//! | `maker/<token id>` | [`crate::records::Maker`] |
//! | `client/<client id>` | [`crate::records::Client`] |
//! | `keygroup/<zone>/<number>` | [`crate::records::KeyGroup`] |
//! | `minted/<zone>` | [`crate::records::Minted`] |
//! | `accepted/<zone>/<policy id>` | [`crate::records::Accepted`] |
//! | `rotation/<generation>` | [`crate::records::Rotation`] |
//! | `restriction` | [`crate::records::Restriction`] |
//! | `narrowed/<policy id>` | [`crate::records::Narrowed`] |
//! | `head` | [`crate::records::Head`] |
//! | `history` | [`crate::records::History`] |
//!
//! Numbers are ten decimal digits, so that they sort numerically; policy ids 64 hexadecimal ones. Invariant: a key
//! has one spelling; [`RecordKey::to_bytes`] reproduces exactly any key that [`RecordKey::parse`] accepts.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use bytes::Bytes;
use cinnabar_abe::PolicyId;

use crate::names::{
    CertId, Generation, Hostname, MachineId, NameError, PolicyKeyVersion, SchemaVersion, SecretName, ZoneId,
};

/// Digits of a number in a key: all of 32 bits.
const NUMBER_DIGITS: usize = 10;

/// Declares the kinds of records in one table: name with the parts of its key, word, prefix.
macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident $(($($part:ty),+))? = $word:literal, $prefix:literal;)*) => {
        /// The key of a record, parsed.
        #[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum RecordKey {
            $($(#[$doc])* $name $(($($part),+))?,)*
        }

        impl RecordKey {
            /// The kind.
            pub fn kind(&self) -> Kind {
                match self { $(Self::$name { .. } => Kind::$name,)* }
            }
        }

        /// The kind of a record.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[$doc])* $name,)*
        }

        impl Kind {
            /// Every kind, in the order in which a reader needs them: kinds that verify others come first.
            pub const ALL: [Self; [$($word),*].len()] = [$(Self::$name),*];

            /// Name in metrics, logs and the key's prefix.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }

            /// Prefix of all keys of the kind; the whole key where there is only one of the kind. Policies and their
            /// ciphertexts share one.
            pub const fn prefix(self) -> &'static str {
                match self { $(Self::$name => $prefix,)* }
            }
        }
    };
}

// The order of the rows is that of `Kind::ALL`.
kinds! {
    /// The keys that sign records.
    Signers = "signers", "signers";
    /// The newest change of the cluster's CA.
    Ca = "ca", "ca";
    /// A generation of the system key pair.
    System(Generation) = "system", "system/";
    /// A version of the attribute schema.
    Schema(SchemaVersion) = "schema", "schema/";
    /// A zone.
    Zone(ZoneId) = "zone", "zone/";
    /// A version of a policy's key.
    Policy(PolicyId, PolicyKeyVersion) = "policy", "policy/";
    /// The private half of a policy's key under one generation.
    PolicyCiphertext(PolicyId, PolicyKeyVersion, Generation) = "policy_ciphertext", "policy/";
    /// A certificate.
    Cert(ZoneId, CertId) = "cert", "cert/";
    /// Another secret.
    Secret(ZoneId, SecretName) = "secret", "secret/";
    /// A key pair that waits for the certificate of this id.
    Request(ZoneId, CertId) = "request", "request/";
    /// The standing order of a certificate at the ACME CA.
    Order(ZoneId, CertId) = "order", "order/";
    /// The ACME challenge of a hostname.
    Challenge(Hostname) = "challenge", "challenge/";
    /// A certificate as it was before it was replaced.
    Undo(ZoneId, CertId) = "undo", "undo/";
    /// A certificate, request or secret that was deleted or replaced.
    Former(ZoneId, CertId) = "former", "former/";
    /// The customer's server that has the private key of a certificate.
    KeyServer(ZoneId, CertId) = "keyserver", "keyserver/";
    /// The certificates that serve a hostname.
    Sni(Hostname) = "sni", "sni/";
    /// A machine.
    Machine(MachineId) = "machine", "machine/";
    /// The attributes in a machine's key of a past generation.
    PastIssued(MachineId, Generation) = "issued", "issued/";
    /// A revoked machine.
    Revoked(MachineId) = "revoked", "revoked/";
    /// A key that a machine had before it enrolled again.
    RevokedKey(MachineId, [u8; 32]) = "revoked_key", "revoked-key/";
    /// The key that a machine enrolled with last.
    Enrolled(MachineId) = "enrolled", "enrolled/";
    /// A token's digest and scope.
    Token(CertId) = "token", "token/";
    /// The certificate that a token was made with.
    Maker(CertId) = "maker", "maker/";
    /// A client of the Keyless listener.
    Client(CertId) = "client", "client/";
    /// The last change that set limits for one of a group of key pairs.
    KeyGroup(ZoneId, NonZeroU32) = "keygroup", "keygroup/";
    /// The number of new policies that a zone had recently.
    Minted(ZoneId) = "minted", "minted/";
    /// The availability that a zone accepted with its last upload under a policy.
    Accepted(ZoneId, PolicyId) = "accepted", "accepted/";
    /// A change of the system's generation.
    Rotation(Generation) = "rotation", "rotation/";
    /// The additional condition of every policy.
    Restriction = "restriction", "restriction";
    /// The policy that a restriction narrowed to this one.
    Narrowed(PolicyId) = "narrowed", "narrowed/";
    /// The newest log entry that the authority has verified.
    Head = "head", "head";
    /// The store that a restore began.
    History = "history", "history";
}

/// The reason why bytes are not the key of a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// Not text, no known prefix, or parts missing or left over.
    #[error("`{}` is not a record key", .0.escape_debug())]
    Unknown(String),
    /// A name in it is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A number or policy id in it is invalid, or not in its canonical spelling.
    #[error("`{}` holds no {what}", key.escape_debug())]
    Number {
        /// The key.
        key: String,
        /// The expected part.
        what: &'static str,
    },
}

impl RecordKey {
    /// The store's key.
    pub fn to_bytes(&self) -> Bytes {
        self.to_string().into()
    }

    /// Reads a store's key.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn parse(bytes: &[u8]) -> Result<Self, KeyError> {
        let unknown = || KeyError::Unknown(String::from_utf8_lossy(bytes).chars().take(64).collect());
        let text = std::str::from_utf8(bytes).map_err(|_| unknown())?;
        let parts: Vec<&str> = text.splitn(5, '/').collect();
        let number = |part: &str, what| number(part).ok_or_else(|| KeyError::Number { key: text.to_owned(), what });
        let policy = |part: &str| policy_id(part).ok_or(KeyError::Number { key: text.to_owned(), what: "policy id" });
        Ok(match parts.as_slice() {
            ["signers"] => Self::Signers,
            ["ca"] => Self::Ca,
            ["system", generation] => Self::System(Generation(number(generation, "generation")?)),
            ["schema", version] => Self::Schema(SchemaVersion(number(version, "version")?)),
            ["zone", zone] => Self::Zone(zone.parse()?),
            ["policy", id, version] => Self::Policy(policy(id)?, PolicyKeyVersion(number(version, "version")?)),
            ["policy", id, version, generation] => Self::PolicyCiphertext(
                policy(id)?,
                PolicyKeyVersion(number(version, "version")?),
                Generation(number(generation, "generation")?),
            ),
            ["cert", zone, id] => Self::Cert(zone.parse()?, id.parse()?),
            ["secret", zone, name] => Self::Secret(zone.parse()?, name.parse()?),
            ["request", zone, id] => Self::Request(zone.parse()?, id.parse()?),
            ["order", zone, id] => Self::Order(zone.parse()?, id.parse()?),
            ["challenge", hostname] => Self::Challenge(hostname.parse()?),
            ["undo", zone, id] => Self::Undo(zone.parse()?, id.parse()?),
            ["former", zone, slot] => Self::Former(zone.parse()?, slot.parse()?),
            ["keyserver", zone, id] => Self::KeyServer(zone.parse()?, id.parse()?),
            ["sni", hostname] => Self::Sni(hostname.parse()?),
            ["machine", id] => Self::Machine(id.parse()?),
            ["issued", id, generation] => Self::PastIssued(id.parse()?, Generation(number(generation, "generation")?)),
            ["revoked", id] => Self::Revoked(id.parse()?),
            ["revoked-key", id, key] => Self::RevokedKey(id.parse()?, digest(key).ok_or_else(unknown)?),
            ["enrolled", id] => Self::Enrolled(id.parse()?),
            ["token", id] => Self::Token(id.parse()?),
            ["maker", id] => Self::Maker(id.parse()?),
            ["client", id] => Self::Client(id.parse()?),
            ["keygroup", zone, group] => Self::KeyGroup(zone.parse()?, number(group, "group")?),
            ["minted", zone] => Self::Minted(zone.parse()?),
            ["accepted", zone, id] => Self::Accepted(zone.parse()?, policy(id)?),
            ["rotation", generation] => Self::Rotation(Generation(number(generation, "generation")?)),
            ["restriction"] => Self::Restriction,
            ["narrowed", id] => Self::Narrowed(policy(id)?),
            ["head"] => Self::Head,
            ["history"] => Self::History,
            _ => return Err(unknown()),
        })
    }
}

fn number(part: &str) -> Option<NonZeroU32> {
    let digits = part.len() == NUMBER_DIGITS && part.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| NonZeroU32::from_str(part).ok()).flatten()
}

fn policy_id(part: &str) -> Option<PolicyId> {
    digest(part).map(PolicyId::from_bytes)
}

fn digest(part: &str) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    hex::decode_to_slice(part, &mut bytes).ok()?;
    let is_lower = !part.bytes().any(|byte| byte.is_ascii_uppercase());
    is_lower.then_some(bytes)
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const WIDTH: usize = NUMBER_DIGITS;
        f.write_str(self.kind().prefix())?;
        match self {
            Self::System(generation) | Self::Rotation(generation) => write!(f, "{:0WIDTH$}", generation.get()),
            Self::Schema(version) => write!(f, "{:0WIDTH$}", version.get()),
            Self::Zone(zone) | Self::Minted(zone) => write!(f, "{zone}"),
            Self::Policy(id, version) => write!(f, "{id}/{:0WIDTH$}", version.get()),
            Self::PolicyCiphertext(id, version, generation) => {
                write!(f, "{id}/{:0WIDTH$}/{:0WIDTH$}", version.get(), generation.get())
            }
            Self::Cert(zone, id) | Self::Request(zone, id) | Self::Undo(zone, id) => write!(f, "{zone}/{id}"),
            Self::KeyServer(zone, id) | Self::Order(zone, id) | Self::Former(zone, id) => write!(f, "{zone}/{id}"),
            Self::Secret(zone, name) => write!(f, "{zone}/{name}"),
            Self::KeyGroup(zone, number) => write!(f, "{zone}/{:0WIDTH$}", number.get()),
            Self::Accepted(zone, id) => write!(f, "{zone}/{id}"),
            Self::Sni(hostname) | Self::Challenge(hostname) => write!(f, "{hostname}"),
            Self::PastIssued(id, generation) => write!(f, "{id}/{:0WIDTH$}", generation.get()),
            Self::Machine(id) | Self::Revoked(id) | Self::Enrolled(id) => write!(f, "{id}"),
            Self::RevokedKey(id, key) => write!(f, "{id}/{}", hex::encode(key)),
            Self::Token(id) | Self::Maker(id) | Self::Client(id) => write!(f, "{id}"),
            Self::Narrowed(id) => write!(f, "{id}"),
            Self::Signers | Self::Ca | Self::Restriction | Self::Head | Self::History => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn every_kind() -> Vec<RecordKey> {
        let id = PolicyId::from_bytes([0xab; 32]);
        let (version, generation) = (PolicyKeyVersion::FIRST, Generation(NonZeroU32::MAX));
        vec![
            RecordKey::Signers,
            RecordKey::Ca,
            RecordKey::System(Generation::FIRST),
            RecordKey::Schema(SchemaVersion::FIRST),
            RecordKey::Zone("acme".parse().unwrap()),
            RecordKey::Policy(id, version),
            RecordKey::PolicyCiphertext(id, version, generation),
            RecordKey::Cert("acme".parse().unwrap(), "00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::Secret("acme".parse().unwrap(), "ticket-key".parse().unwrap()),
            RecordKey::Request("acme".parse().unwrap(), "00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::Order("acme".parse().unwrap(), "00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::Challenge("shop.example".parse().unwrap()),
            RecordKey::Undo("acme".parse().unwrap(), "00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::Former("acme".parse().unwrap(), "00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::KeyServer("acme".parse().unwrap(), "00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::Sni("*.shop.example".parse().unwrap()),
            RecordKey::Machine("fra-1".parse().unwrap()),
            RecordKey::PastIssued("fra-1".parse().unwrap(), generation),
            RecordKey::Revoked("fra-1".parse().unwrap()),
            RecordKey::RevokedKey("fra-1".parse().unwrap(), [0xab; 32]),
            RecordKey::Enrolled("fra-1".parse().unwrap()),
            RecordKey::Token("00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::Maker("00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::Client("00112233445566778899aabbccddeeff".parse().unwrap()),
            RecordKey::KeyGroup("acme".parse().unwrap(), NonZeroU32::MIN),
            RecordKey::Minted("acme".parse().unwrap()),
            RecordKey::Accepted("acme".parse().unwrap(), id),
            RecordKey::Rotation(Generation::FIRST),
            RecordKey::Restriction,
            RecordKey::Narrowed(id),
            RecordKey::Head,
            RecordKey::History,
        ]
    }

    #[test]
    fn every_key_round_trips_and_kinds_never_collide() {
        let keys = every_kind();
        assert_eq!(keys.iter().map(RecordKey::kind).collect::<Vec<_>>(), Kind::ALL);
        for key in &keys {
            assert_eq!(RecordKey::parse(&key.to_bytes()).unwrap(), *key);
            assert!(key.to_string().starts_with(key.kind().prefix()));
        }
        assert_eq!(keys.iter().map(ToString::to_string).collect::<BTreeSet<_>>().len(), keys.len());
        assert_eq!(keys[2].to_string(), "system/0000000001");
    }

    #[test]
    fn anything_but_the_one_spelling_is_refused() {
        let policy = "ab".repeat(32);
        for bad in [
            "",
            "/",
            "system",
            "system/",
            "system/1",
            "system/0000000000",
            "system/4294967296",
            "system/+000000001",
            "system/0000000001/",
            "system/0000000001/x",
            "schema/1",
            "zone/",
            "zone/A",
            "zone/a/b",
            "cert/acme",
            "cert/acme/00112233445566778899aabbccddeefF",
            "secret/acme/",
            "request/acme",
            "issued/fra-1",
            "issued/fra-1/1",
            "sni/Shop.example",
            "machine/",
            "head/",
            "heads",
            "history/",
            "rotation/1",
            "restriction/",
            "signers/",
            "ca/",
            "narrowed/ab",
            "undo/acme",
            "accepted/acme",
            "accepted/acme/ab",
            "operator/x",
            "System/0000000001",
            &format!("policy/{policy}"),
            &format!("policy/{policy}/1"),
            &format!("policy/{}/0000000001", policy.to_uppercase()),
            &format!("policy/{policy}/0000000001/0000000001/x"),
        ] {
            assert!(RecordKey::parse(bad.as_bytes()).is_err(), "{bad} was taken");
        }
        assert!(RecordKey::parse(b"machine/\xff").is_err());
    }

    #[test]
    fn every_key_fits_into_the_store() {
        let longest = format!("sni/*.{}", "a.".repeat(125) + "b");
        assert!(RecordKey::parse(longest.as_bytes()).is_ok() && longest.len() < crate::limits::KEY_BYTES_MAX);
    }
}
