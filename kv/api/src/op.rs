//! Content of one log entry: conditions and operations of a client, or a command of the cluster itself.

use bytes::Bytes;
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Deserializer, Serialize};

use crate::Entry;
use crate::error::{Error, bounded};
use crate::limits::{
    BATCH_BYTES_MAX, BATCH_CONDITIONS_MAX, BATCH_OPS_MAX, COMMAND_BYTES_MAX, KEY_BYTES_MAX, RECORD_BYTES_MAX,
    SERVICE_PREFIX, VALUE_BYTES_MAX,
};
use crate::namespace::NamespaceCommand;
use crate::{StoreId, codec};

/// Id of a voter or learner: the index of the log entry that allocated it (1 to 5 for the first voters). Never reused.
pub type NodeId = u64;

/// Approximate bytes of an encoded write without its operations, to reserve memory.
const COMMAND_OVERHEAD_BYTES: usize = 64;
/// Bytes of an encoded operation without its key and value.
const OP_OVERHEAD_BYTES: usize = 20;
/// Newest format of a command that this version reads: the first byte of an encoded [`Command`].
///
/// A format fixes everything that an entry may contain, its bounds included. Anything that the previous version would
/// read differently, or refuse, needs the next number; a version raises it by one at most (docs/adr/0009).
pub const COMMAND_FORMAT: u8 = 2;
/// Oldest format of a command that this version reads. In format 1, services had no namespaces.
pub const COMMAND_FORMAT_OLDEST: u8 = 2;

/// A key: 1 to [`KEY_BYTES_MAX`] bytes, any bytes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
pub struct Key(Bytes);

impl Key {
    /// Takes the bytes of a key.
    ///
    /// # Errors
    /// [`Error::OutOfBounds`] when it is empty or too long.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Error> {
        let bytes = bytes.into();
        bounded("key bytes", 1, KEY_BYTES_MAX, bytes.len())?;
        Ok(Self(bytes))
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The bytes, shared.
    pub fn to_bytes(&self) -> Bytes {
        self.0.clone()
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(Bytes::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// Id of a client process: 16 random bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientId(pub [u8; 16]);

/// One operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Sets the value of a key.
    Put {
        /// The key.
        key: Key,
        /// The value; at most [`VALUE_BYTES_MAX`] in a namespace, else with its key at most [`RECORD_BYTES_MAX`].
        value: Bytes,
    },
    /// Removes a key; no error when it is absent.
    Delete {
        /// The key.
        key: Key,
    },
}

impl Op {
    /// The key that it changes.
    pub fn key(&self) -> &Key {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }

    /// Bytes of its key and value.
    pub fn bytes(&self) -> usize {
        let value = if let Self::Put { value, .. } = self { value.len() } else { 0 };
        self.key().as_bytes().len() + value
    }
}

/// Holds when the key's record was last written by entry `mod_index`; 0 means that the key must be absent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The key.
    pub key: Key,
    /// The log index.
    pub mod_index: u64,
}

/// A client's write: all of its operations when all of its conditions hold, else none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The client that writes.
    pub client: ClientId,
    /// From 1; a repeated sequence means a retry of the same write.
    pub sequence: u64,
    /// Every sequence of this client below this one was answered.
    pub answered_below: u64,
    /// The conditions.
    pub conditions: Vec<Condition>,
    /// The operations, in order.
    pub ops: Vec<Op>,
}

impl Write {
    /// Checks every bound.
    ///
    /// # Errors
    /// [`Error::OutOfBounds`] naming the field.
    pub fn check(&self) -> Result<(), Error> {
        bounded("sequence", 1, usize::MAX, usize::try_from(self.sequence).unwrap_or(usize::MAX))?;
        bounded("operations of a write", 1, BATCH_OPS_MAX, self.ops.len())?;
        bounded("conditions of a write", 0, BATCH_CONDITIONS_MAX, self.conditions.len())?;
        let mut total = 0;
        for op in &self.ops {
            let record = op.bytes();
            match op.key().as_bytes() {
                key if key.starts_with(SERVICE_PREFIX) => {
                    bounded("value bytes", 0, VALUE_BYTES_MAX, record - key.len())
                }
                _ => bounded("key and value bytes", 1, RECORD_BYTES_MAX, record),
            }?;
            total += record;
        }
        if self.ops.len() == 1 { Ok(()) } else { bounded("bytes of a write", 1, BATCH_BYTES_MAX, total) }
    }

    /// Is one of its keys under `service/`? The log then carries it as a [`NamespaceCommand`].
    pub fn is_of_namespace(&self) -> bool {
        let mut keys = self.ops.iter().map(Op::key).chain(self.conditions.iter().map(|condition| &condition.key));
        keys.any(|key| key.as_bytes().starts_with(SERVICE_PREFIX))
    }
}

/// The body of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A client's write. The voter has replaced its client id with the key of the session, which binds that id to the
    /// identity in the client's certificate.
    Write(Write),
    /// The first command of a store: names the cluster and this history of it.
    Genesis {
        /// The cluster.
        cluster: ClusterId,
        /// The history.
        store_id: StoreId,
    },
    /// Allocates a node id: the index of this very entry.
    AllocateNode,
    /// A change of one namespace.
    Namespace(Box<NamespaceCommand>),
}

impl Command {
    /// The client's write, if it is one.
    pub fn write(&self) -> Option<&Write> {
        match self {
            Self::Write(write) => Some(write),
            Self::Genesis { .. } | Self::AllocateNode | Self::Namespace(_) => None,
        }
    }

    /// Encodes: `format (1) | bincode`.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(COMMAND_FORMAT, self)
    }

    /// The payload of a log entry that carries it: its kind, then as [`Command::encode`]. Payloads for a cluster's log
    /// are made by [`Command::to_payload_in`].
    pub fn to_payload(&self) -> Bytes {
        self.to_payload_in(COMMAND_FORMAT)
    }

    /// As [`Command::to_payload`], for a cluster that writes this format. One after [`COMMAND_FORMAT`] is that of a
    /// test's newer build, in which everything is written alike.
    pub fn to_payload_in(&self, format: u8) -> Bytes {
        let values = self.write().map_or(0, |write| write.ops.iter().map(|op| op.bytes() + OP_OVERHEAD_BYTES).sum());
        let mut out = Vec::with_capacity(COMMAND_OVERHEAD_BYTES + values);
        out.extend_from_slice(&[Entry::COMMAND, format]);
        codec::encode_into(&mut out, self);
        out.into()
    }

    /// Decodes and checks every bound.
    ///
    /// # Errors
    /// [`Error`] for any bytes that [`Command::encode`] does not make from a command within bounds.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        Self::decode_up_to(COMMAND_FORMAT, bytes)
    }

    /// As [`Command::decode`], for a build that reads formats up to `newest`.
    ///
    /// # Errors
    /// As [`Command::decode`].
    pub fn decode_up_to(newest: u8, bytes: &[u8]) -> Result<Self, Error> {
        let format =
            bytes.first().copied().filter(|format| (COMMAND_FORMAT_OLDEST..=newest).contains(format)).unwrap_or(newest);
        let command = codec::decode::<Self, COMMAND_BYTES_MAX>("command", format, bytes)?;
        match &command {
            Self::Write(write) => write.check()?,
            Self::Namespace(command) => command.check()?,
            Self::Genesis { .. } | Self::AllocateNode => {}
        }
        Ok(command)
    }
}
