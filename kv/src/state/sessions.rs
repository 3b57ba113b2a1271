//! Stored results of clients' writes, so that a retry is never a second write.
//!
//! Limits: `SESSIONS_MAX` clients, of which the one that wrote longest ago is removed first; `SESSION_ANSWERS_MAX`
//! answers per client, of which the oldest are removed first. Every choice depends only on the log, so that all nodes
//! choose the same. A retry after its answer was removed is refused, never applied again; a client whose session was
//! removed starts again. Clients keep their writes within these limits (`kv/api/src/client.rs`); otherwise a write that
//! was never applied could be refused as well.
//!
//! A session is stored under the client id bound to the identity in the client's certificate ([`session_of`]): someone
//! who learns another's client id cannot use up its sequences.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use cinnabar_kv_api::limits::{SESSION_ANSWERS_MAX, SESSIONS_MAX};
use cinnabar_kv_api::{ClientId, Error, codec};
use cinnabar_runtime::Identity;
use serde::{Deserialize, Serialize};

use super::Outcome;
use super::hash::SESSION_PREFIX;
use super::record::Record;

const FORMAT: u8 = 1;
const KEY_DOMAIN: &str = "cinnabar 2026 kv session key v1";
const SESSION_BYTES_MAX: usize = 64 + SESSION_ANSWERS_MAX * 64;

/// The stored results of one client.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Session {
    /// Log index of its newest write.
    pub last_index: u64,
    /// Sequences below this are answered, and their answers are no longer stored.
    pub answered_below: u64,
    /// Answers by sequence.
    pub answers: BTreeMap<u64, Outcome>,
}

/// Binds a client id to the identity in its certificate.
pub fn session_of(identity: &Identity, client: &ClientId) -> ClientId {
    let mut hasher = blake3::Hasher::new_derive_key(KEY_DOMAIN);
    hasher.update(&client.0).update(identity.to_string().as_bytes());
    let mut key = ClientId([0; 16]);
    hasher.finalize_xof().fill(&mut key.0);
    key
}

impl Session {
    /// Stores an answer.
    pub fn answer(&mut self, index: u64, sequence: u64, answered_below: u64, outcome: Outcome) {
        self.last_index = index;
        self.answered_below = self.answered_below.max(answered_below.min(sequence));
        self.answers.insert(sequence, outcome);
        while self.answers.len() > SESSION_ANSWERS_MAX
            && let Some((oldest, _)) = self.answers.pop_first()
        {
            self.answered_below = self.answered_below.max(oldest + 1);
        }
        self.answers = self.answers.split_off(&self.answered_below);
    }

    /// Encodes: `format (1) | bincode`.
    pub fn encode(&self) -> Bytes {
        codec::encode(FORMAT, self).into()
    }

    fn record(&self) -> Record {
        Record { mod_index: self.last_index, value: self.encode() }
    }

    /// Decodes the bytes of [`Session::encode`].
    ///
    /// # Errors
    /// [`Error`] if the bytes do not follow the format.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        codec::decode::<Self, SESSION_BYTES_MAX>("session", FORMAT, bytes)
    }
}

/// All sessions, by client and by age.
#[derive(Debug, Clone, Default)]
pub struct Sessions {
    by_client: HashMap<ClientId, Session>,
    by_age: BTreeSet<(u64, ClientId)>,
    /// The sessions that changed since the last commit, as they were then.
    changed: BTreeMap<ClientId, Option<Session>>,
}

impl Sessions {
    /// A client's session.
    pub fn get(&self, client: &ClientId) -> Option<&Session> {
        self.by_client.get(client)
    }

    /// Number of clients.
    pub fn len(&self) -> usize {
        self.by_client.len()
    }

    /// Adds a session that was read from the store.
    pub fn load(&mut self, client: ClientId, session: Session) {
        self.by_age.insert((session.last_index, client));
        self.by_client.insert(client, session);
    }

    /// Stores an answer, and removes the session of the client that wrote longest ago if there are too many.
    pub fn answer(&mut self, client: ClientId, index: u64, sequence: u64, answered_below: u64, outcome: Outcome) {
        self.changed.entry(client).or_insert_with(|| self.by_client.get(&client).cloned());
        let session = self.by_client.entry(client).or_default();
        self.by_age.remove(&(session.last_index, client));
        session.answer(index, sequence, answered_below, outcome);
        self.by_age.insert((index, client));
        if self.by_client.len() > SESSIONS_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.changed.entry(oldest).or_insert(self.by_client.remove(&oldest));
        }
    }

    /// The stored key of every session that changed since the last commit, and its record unless it was removed.
    pub fn changed(&self) -> impl Iterator<Item = (Bytes, Option<Record>)> {
        let stored = |client: &ClientId| {
            ([SESSION_PREFIX, &client.0].concat().into(), self.by_client.get(client).map(Session::record))
        };
        self.changed.keys().map(stored)
    }

    /// Keeps the changes.
    pub fn commit(&mut self) {
        self.changed.clear();
    }

    /// Undoes the changes since the last commit.
    pub fn rewind(&mut self) {
        for (client, before) in std::mem::take(&mut self.changed) {
            if let Some(session) = self.by_client.remove(&client) {
                self.by_age.remove(&(session.last_index, client));
            }
            if let Some(session) = before {
                self.load(client, session);
            }
        }
    }
}
