//! Sessions of the console, and the links that begin one. They exist only in the memory of this process.
//!
//! Flow: [`Api::open`] stores a credential under the digest of a new secret. Every request with that secret checks the
//! credential again ([`Api::session`]). A link is such an entry too, which [`Api::redeem`] removes.
//! Invariant: a session never outlives its credential, and has no other rights. Entries are limited in total and per
//! client; a new one replaces the client's oldest, and customers never replace those of operators.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::HeaderMap;
use cinnabar_authority_api::http::SecretText;
use cinnabar_runtime::{Admission, PeerInfo, Permit};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::callers::{Caller, Client};
use super::{Api, browser};
use crate::customers::tokens::{PresentedToken, TokenMaker};
use crate::customers::zones::TokenOwner;
use crate::digest::sha256;
use crate::limits::{
    CUSTOMER_SESSION_LIFE, EVENT_STREAMS_MAX, EVENT_STREAMS_PER_CLIENT_MAX, EVENT_STREAMS_PER_SESSION_MAX, LINK_LIFE,
    OPERATOR_SESSION_LIFE, SESSIONS_MAX, SESSIONS_PER_CLIENT_MAX, SESSIONS_PER_SWEEP,
};
use crate::problem::{Problem, internal};

/// The credential that began a session.
#[derive(Clone)]
pub enum Credential {
    /// A zone's or an operator's token.
    Token(PresentedToken),
    /// An operator's certificate, and its DER.
    Certificate(TokenMaker, Arc<[u8]>),
}

impl Credential {
    /// A token's text; none if it does not have a token's form.
    pub fn token(text: &str) -> Option<Self> {
        PresentedToken::parse(text).ok().map(Self::Token)
    }

    /// The certificate of an operator's connection; none for other connections.
    pub fn certificate(peer: &PeerInfo) -> Option<Self> {
        Some(Self::Certificate(TokenMaker::of(peer)?, peer.certificate.clone()?))
    }
}

/// The use of a secret. A secret is valid for one of them only.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It is a session's cookie.
    Cookie,
    /// It begins one session.
    Link,
}

/// A session or a link.
pub struct Session {
    /// Its lifetime.
    pub life: Duration,
    /// Its end, in milliseconds since 1970.
    pub expires_ms: u64,
    /// The same on the monotonic clock: the wall clock may be set back.
    deadline: Instant,
    digest: [u8; 32],
    purpose: Purpose,
    credential: Credential,
    client: Client,
    permit: Permit<Client>,
    streams: Admission<Client>,
}

impl Session {
    /// Its public name, for logs.
    pub fn id(&self) -> String {
        hex::encode(&self.digest[..4])
    }

    fn is_over(&self, now: Instant, now_ms: u64) -> bool {
        now >= self.deadline || now_ms >= self.expires_ms || self.permit.revoked().now_or_never().is_some()
    }
}

/// All sessions and links.
#[derive(Default)]
pub struct Sessions {
    open: Mutex<HashMap<[u8; 32], Arc<Session>>>,
    /// Sessions and links that have begun.
    begun: AtomicUsize,
    operators: Room,
    customers: Room,
}

/// Room for one kind of caller.
struct Room {
    sessions: Admission<Client>,
    streams: Admission<Client>,
}

impl Default for Room {
    fn default() -> Self {
        Self {
            sessions: Admission::new(SESSIONS_MAX, SESSIONS_PER_CLIENT_MAX),
            streams: Admission::new(EVENT_STREAMS_MAX, EVENT_STREAMS_PER_CLIENT_MAX),
        }
    }
}

impl Sessions {
    fn room(&self, client: &Client) -> &Room {
        if let Client::Operator(_) = client { &self.operators } else { &self.customers }
    }

    fn find(&self, secret: &[u8], purpose: Purpose) -> Option<Arc<Session>> {
        self.open.lock().get(&sha256(secret)).filter(|session| session.purpose == purpose).cloned()
    }

    /// Ends a session; false if it had ended before.
    fn end(&self, session: &Session) -> bool {
        self.open.lock().remove(&session.digest).is_some()
    }

    /// Ends the session of a request's cookie, if there is one.
    pub fn sign_out(&self, headers: &HeaderMap) {
        if let Some(session) = browser::cookie(headers).and_then(|secret| self.find(secret, Purpose::Cookie)) {
            self.end(&session);
        }
    }

    /// Permits for a session's new stream of events, which must end when one of them is revoked.
    pub fn admit_stream(&self, session: &Session) -> [Permit<Client>; 2] {
        [&session.streams, &self.room(&session.client).streams].map(|room| room.admit(session.client.clone()))
    }
}

impl Api {
    /// The caller that a credential identifies now; none if it is unknown, revoked or expired.
    pub(super) fn owner(&self, credential: &Credential) -> Option<Caller> {
        match credential {
            Credential::Token(token) => Some(match self.zones.owner(token)? {
                TokenOwner::Zone(token) => Caller::Zone(token),
                TokenOwner::Operator(name) => Caller::Program(name),
            }),
            Credential::Certificate(certificate, der) => {
                let TokenMaker { role, name, issued_ms, expires_ms } = certificate;
                let is_revoked =
                    self.zones.publisher.record_index().read().revocations().is_revoked(*role, name, *issued_ms);
                // This also finds a certificate whose CA has ended.
                let is_refused = self.app.get().is_some_and(|app| app.tls.is_revoked(der));
                let is_valid = !is_revoked && !is_refused && self.env.clock.unix_ms() <= *expires_ms;
                is_valid.then(|| Caller::Operator(certificate.clone()))
            }
        }
    }

    /// Begins a session or a link for the owner of a credential, and returns its secret.
    pub(super) fn open(
        &self,
        credential: Credential,
        owner: &Caller,
        purpose: Purpose,
    ) -> Result<(SecretText, Arc<Session>), Problem> {
        let mut random = Zeroizing::new([0; 32]);
        self.env.rng.fill(&mut *random).map_err(|error| internal("no randomness", &error))?;
        let secret = SecretText::new(hex::encode(random.as_slice()));
        let life = match (purpose, owner) {
            (Purpose::Link, _) => LINK_LIFE,
            (Purpose::Cookie, Caller::Zone(_)) => CUSTOMER_SESSION_LIFE,
            (Purpose::Cookie, _) => OPERATOR_SESSION_LIFE,
        };
        let (now, now_ms, client) = (self.env.clock.now(), self.env.clock.unix_ms(), owner.client(None));
        let mut open = self.sessions.open.lock();
        // Every request waits for this lock, so the whole table is read only now and then.
        let is_due = self.sessions.begun.fetch_add(1, Ordering::Relaxed).is_multiple_of(SESSIONS_PER_SWEEP);
        if is_due || open.len() <= SESSIONS_PER_SWEEP {
            open.retain(|_, session| !session.is_over(now, now_ms));
        }
        let session = Arc::new(Session {
            life,
            expires_ms: now_ms + life.as_secs() * 1_000,
            deadline: now + life,
            digest: sha256(secret.expose().as_bytes()),
            purpose,
            credential,
            permit: self.sessions.room(&client).sessions.admit(client.clone()),
            client,
            streams: Admission::new(EVENT_STREAMS_PER_SESSION_MAX, EVENT_STREAMS_PER_SESSION_MAX),
        });
        open.insert(session.digest, session.clone());
        Ok((secret, session))
    }

    /// The caller of a session; none once it has ended. It stays ended, even if a revocation is withdrawn later.
    pub(super) fn caller_in(&self, session: &Session) -> Option<Caller> {
        let is_open = self.sessions.open.lock().contains_key(&session.digest);
        let is_over = !is_open || session.is_over(self.env.clock.now(), self.env.clock.unix_ms());
        let caller = if is_over { None } else { self.owner(&session.credential) };
        if caller.is_none() {
            self.sessions.end(session);
        }
        caller
    }

    /// The session of a request's cookie, and its caller.
    pub(super) fn session(&self, headers: &HeaderMap) -> Option<(Caller, Arc<Session>)> {
        let session = self.sessions.find(browser::cookie(headers)?, Purpose::Cookie)?;
        Some((self.caller_in(&session)?, session))
    }

    /// Uses up a link, and returns the credential that made it.
    pub(super) fn redeem(&self, secret: &str) -> Option<Credential> {
        let link = self.sessions.find(secret.as_bytes(), Purpose::Link)?;
        self.caller_in(&link)?;
        self.sessions.end(&link).then(|| link.credential.clone())
    }
}
