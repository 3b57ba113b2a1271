//! The system's own records: key generations, attribute schemas, the head, the history.

use bytes::Bytes;
use cinnabar_abe::{PUBLIC_KEY_BYTES, PublicKey};
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Content, bounded};
use crate::names::{Generation, SchemaVersion};
use crate::schema::Schema;

/// Purpose of a system. Set when the system is created; never changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Real keys.
    Production,
    /// A demonstration: its special features are refused everywhere else.
    Demo,
}

/// State of a generation or of a policy key's version. It only goes forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    /// Made, not used yet.
    Prepared,
    /// Encrypts and decrypts.
    Active,
    /// Decrypts only.
    Retiring,
    /// Gone.
    Destroyed,
}

impl State {
    /// The one that may follow; none after the last.
    pub fn next(self) -> Option<Self> {
        match self {
            Self::Prepared => Some(Self::Active),
            Self::Active => Some(Self::Retiring),
            Self::Retiring => Some(Self::Destroyed),
            Self::Destroyed => None,
        }
    }

    /// Checks that a record with this state may take the place of one with `before`.
    ///
    /// # Errors
    /// Description of the error, with the field's name.
    pub(super) fn check_follows(self, before: Self) -> Result<(), String> {
        if self < before {
            return Err(format!("state: {self:?} does not follow {before:?}"));
        }
        Ok(())
    }

    /// Can keys in this state decrypt?
    pub fn decrypts(self) -> bool {
        matches!(self, Self::Active | Self::Retiring)
    }
}

/// A generation of the system key pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct System {
    /// Its number.
    pub generation: Generation,
    /// Its ABE public key.
    pub public_key: Bytes,
    /// Its state.
    pub state: State,
    /// Purpose of the system.
    pub mode: Mode,
}

impl Content for System {
    stored_as!(ends: false, |this| System(this.generation));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("public key", PUBLIC_KEY_BYTES, PUBLIC_KEY_BYTES, self.public_key.len())
    }
}

impl System {
    /// Checks a change of the record: key and mode never change, and the state only goes forward.
    ///
    /// # Errors
    /// Description of the error, with the field's name.
    pub fn check_follows(&self, before: &Self) -> Result<(), String> {
        if self.public_key != before.public_key {
            return Err("public key: it never changes".to_owned());
        }
        if self.mode != before.mode {
            return Err("mode: it never changes".to_owned());
        }
        self.state.check_follows(before.state)
    }

    /// Reads the public key, points and all.
    ///
    /// # Errors
    /// [`cinnabar_abe::Error::Malformed`].
    pub fn public_key(&self) -> Result<PublicKey, cinnabar_abe::Error> {
        PublicKey::from_bytes(&self.public_key)
    }
}

/// A version of the attribute schema.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaRecord {
    /// Its number.
    pub version: SchemaVersion,
    /// The labels and their possible values.
    pub schema: Schema,
}

impl Content for SchemaRecord {
    stored_as!(ends: false, |this| Schema(this.version));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        self.schema.check().map_err(|error| error.to_string())
    }
}

/// Newest log entry that the authority has verified: signed every 10 s and after each write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Log index.
    pub index: u64,
    /// The chain's head after that entry.
    pub chain_head: [u8; 32],
    /// The state's hash after that entry.
    pub state_hash: [u8; 32],
    /// Time of the signature, in milliseconds since 1970.
    pub time_ms: u64,
}

impl Content for Head {
    stored_as!(ends: false, |_| Head);

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("index", 1, usize::MAX, usize::try_from(self.index).unwrap_or(usize::MAX))
    }
}

/// The store that a restore began: from here on, readers take versions from its state and refuse older records that are
/// not in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Rises with each restore.
    pub number: u64,
    /// Id of the store that it replaced.
    pub replaced: [u8; 16],
    /// Id of the store that is valid now.
    pub store_id: [u8; 16],
    /// Log index of its state when this was signed: records that must not be undone were written back by then.
    pub index: u64,
    /// The chain's head after that entry.
    pub chain_head: [u8; 32],
    /// The state's hash after that entry.
    pub state_hash: [u8; 32],
    /// The generations in which this restore or an earlier one lost wrappings of keys that it kept, ascending.
    pub lost_wrappings: Vec<Generation>,
}

impl Content for History {
    stored_as!(ends: false, |_| History);

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        if self.replaced == self.store_id {
            return Err("store id: it is that of the store that was replaced".to_owned());
        }
        let number = |number| usize::try_from(number).unwrap_or(usize::MAX);
        bounded("number", 1, usize::MAX, number(self.number))?;
        bounded("index", 1, usize::MAX, number(self.index))
    }
}
