//! Session tickets and their keys.
//!
//! Layout: `key name (16) | salt (16) | AES-256-GCM of (end of the session in ms (8) | state) | tag (16)`. Each ticket
//! has its own key: HMAC-SHA-256 of a label, the salt and the site's id, under the ticket key.
//!
//! Invariant: a ticket key is random, is in memory only, makes tickets for one lifetime and reads them for another. A
//! ticket opens only for the certificates and versions for which it was made, and rustls compares the server name. A
//! client that offers another ticket gets a full handshake (RFC 8446 section 4.2.11, RFC 5077 section 3.4). Resumption
//! never moves the end of a session. A TLS 1.2 ticket contains the secret of its whole connection, so its key never
//! leaves this process, and its session ends after two lifetimes. Tickets of TLS 1.3 use the keys of the data center
//! ([`TicketKeys::follow`]), if the site allows this.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::limits::TICKET_KEYS_MAX;
use cinnabar_edge_api::proto::{self, WatchTicketKeysRequest};
use cinnabar_runtime::Env;
use cinnabar_runtime::env::RngError;
use cinnabar_rustls::site::SiteId;
use parking_lot::RwLock;
use rustls::server::ProducesTickets;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use crate::limits::{SESSION_LIFE_MAX, TICKET_KEYS_AGAIN, TICKET_KEYS_SILENCE_MAX};

/// Length of a key's name, and of a ticket's salt, in bytes.
const NAME_BYTES: usize = 16;
/// Separates the keys of single tickets from every other use of a ticket key.
const LABEL: &[u8] = b"cinnabar ticket v1\0";
/// Separates a key's name from every other use of the key.
const NAME_LABEL: &[u8] = b"cinnabar ticket name v1\0";

/// A key of tickets.
pub struct TicketKey {
    /// Public; each ticket begins with it.
    pub name: [u8; NAME_BYTES],
    /// Random.
    pub secret: Zeroizing<[u8; 32]>,
}

impl TicketKey {
    fn new(env: &Env) -> Result<Self, RngError> {
        let mut key = Self { name: [0; NAME_BYTES], secret: Zeroizing::new([0; 32]) };
        env.rng.fill(&mut key.name)?;
        env.rng.fill(&mut *key.secret)?;
        Ok(key)
    }

    /// The key of one ticket. It is used once, so its nonce is constant.
    fn derive(&self, salt: &[u8], site: &SiteId) -> Option<(LessSafeKey, Nonce)> {
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &*self.secret));
        [LABEL, salt, site].iter().for_each(|part| mac.update(part));
        let key = UnboundKey::new(&AES_256_GCM, mac.sign().as_ref()).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }
}

/// A key with its name. The name follows from the key, so that no sibling can give one key the name of another.
fn named(key: &proto::TicketKey) -> Option<TicketKey> {
    let secret: Zeroizing<[u8; 32]> = Zeroizing::new(key.secret[..].try_into().ok()?);
    let name = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &*secret), NAME_LABEL);
    Some(TicketKey { name: *name.as_ref().first_chunk()?, secret })
}

/// Lists of keys; the first of a list makes tickets, and all read them.
struct Keys {
    own: Vec<TicketKey>,
    /// Keys for TLS 1.3 that other processes have too; may be empty.
    shared: Vec<TicketKey>,
}

/// The ticket keys of this process.
pub struct TicketKeys {
    env: Env,
    life: Duration,
    keys: RwLock<Keys>,
}

impl TicketKeys {
    /// Creates the first key; [`TicketKeys::rotate`] replaces it after `life`.
    ///
    /// # Errors
    /// An error if no random bytes are available.
    pub fn new(env: Env, life: Duration) -> Result<Arc<Self>, RngError> {
        let keys = RwLock::new(Keys { own: vec![TicketKey::new(&env)?], shared: Vec::new() });
        Ok(Arc::new(Self { env, life, keys }))
    }

    /// Creates a key for each lifetime, and wipes the key before the previous one, for ever.
    pub async fn rotate(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.life).await;
            // Without random bytes there is no key, and there are no tickets.
            let next = TicketKey::new(&self.env);
            let own = &mut self.keys.write().own;
            own.truncate(usize::from(next.is_ok()));
            own.splice(0..0, next);
        }
    }

    /// Follows the edge node's keys, for ever.
    ///
    /// Invariant: these keys are used only while the node confirms them. Without the node, this process would not learn
    /// of their replacement after a revocation, so it drops them and uses its own.
    pub async fn follow(self: Arc<Self>, edge: EdgeClient) {
        loop {
            let mut client = edge.tickets();
            if let Ok(Ok(stream)) = timeout(TICKET_KEYS_SILENCE_MAX, client.watch(WatchTicketKeysRequest {})).await {
                let mut stream = stream.into_inner();
                while let Ok(Ok(Some(message))) = timeout(TICKET_KEYS_SILENCE_MAX, stream.message()).await {
                    self.share(message.keys.iter().take(TICKET_KEYS_MAX).filter_map(named).collect());
                }
            }
            self.share(Vec::new());
            sleep(TICKET_KEYS_AGAIN).await;
        }
    }

    /// Replaces the keys of TLS 1.3 tickets. Without any, this process uses its own.
    pub fn share(&self, keys: Vec<TicketKey>) {
        self.keys.write().shared = keys;
    }

    /// The tickets of one connection to a site. Without `shares`, they use only this process's own keys.
    pub fn for_connection(self: &Arc<Self>, site: SiteId, shares: bool) -> Arc<Tickets> {
        Arc::new(Tickets {
            keys: self.clone(),
            site,
            shares,
            is_tls13: AtomicBool::new(false),
            end_ms: u64::MAX.into(),
        })
    }
}

/// Makes and reads the tickets of one connection.
#[derive(derive_more::Debug)]
#[debug("Tickets {{ .. }}")]
pub struct Tickets {
    keys: Arc<TicketKeys>,
    site: SiteId,
    shares: bool,
    is_tls13: AtomicBool,
    /// End of the session that the client offered, in milliseconds since 1970.
    end_ms: AtomicU64,
}

impl Tickets {
    /// Notes that the connection uses TLS 1.3, whose tickets are made after the client's last message.
    pub fn set_tls13(&self) {
        self.is_tls13.store(true, Ordering::Relaxed);
    }
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from((2 * self.keys.life).as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, state: &[u8]) -> Option<Vec<u8>> {
        let (env, is_tls13) = (&self.keys.env, self.is_tls13.load(Ordering::Relaxed));
        let life = (2 * self.keys.life).max(if is_tls13 { SESSION_LIFE_MAX } else { Duration::ZERO });
        let end_ms = env.clock.unix_ms().saturating_add(u64::try_from(life.as_millis()).ok()?);
        let end_ms = end_ms.min(self.end_ms.load(Ordering::Relaxed));
        let mut salt = [0; NAME_BYTES];
        aws_lc_rs::rand::fill(&mut salt).ok()?;
        let keys = self.keys.keys.read();
        let key = keys.shared.first().filter(|_| is_tls13 && self.shares).or(keys.own.first())?;
        let (aead, nonce) = key.derive(&salt, &self.site)?;
        let mut ticket = [&key.name[..], &salt, &end_ms.to_be_bytes(), state].concat();
        let tag = aead.seal_in_place_separate_tag(nonce, Aad::empty(), &mut ticket[2 * NAME_BYTES..]).ok()?;
        ticket.extend(tag.as_ref());
        Some(ticket)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (name, rest) = ticket.split_first_chunk::<NAME_BYTES>()?;
        let (salt, ciphertext) = rest.split_first_chunk::<NAME_BYTES>()?;
        let keys = self.keys.keys.read();
        let key = keys.own.iter().chain(keys.shared.iter().filter(|_| self.shares)).find(|key| key.name == *name)?;
        let (aead, nonce) = key.derive(salt, &self.site)?;
        let mut ciphertext = Zeroizing::new(ciphertext.to_vec());
        let (end_ms, state) = aead.open_in_place(nonce, Aad::empty(), &mut ciphertext).ok()?.split_first_chunk()?;
        let end_ms = Some(u64::from_be_bytes(*end_ms)).filter(|end_ms| self.keys.env.clock.unix_ms() < *end_ms)?;
        self.end_ms.fetch_min(end_ms, Ordering::Relaxed);
        Some(state.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIFE: Duration = Duration::from_secs(100);

    #[tokio::test(start_paused = true)]
    async fn a_key_encrypts_tickets_for_one_lifetime_and_decrypts_for_one_more() {
        let keys = TicketKeys::new(Env::system(), LIFE).unwrap();
        tokio::spawn(keys.clone().rotate());
        let tickets = keys.for_connection([1; 32], true);
        let first = tickets.encrypt(b"state").unwrap();
        tokio::time::sleep(LIFE * 3 / 2).await;
        let second = tickets.encrypt(b"state").unwrap();
        assert_ne!(first[..NAME_BYTES], second[..NAME_BYTES]);
        assert_eq!(tickets.decrypt(&first).unwrap(), b"state");
        tokio::time::sleep(LIFE).await;
        assert!(tickets.decrypt(&first).is_none() && tickets.decrypt(&second).is_some());
    }

    #[test]
    fn a_changed_ticket_and_that_of_another_site_do_not_open() {
        let keys = TicketKeys::new(Env::system(), LIFE).unwrap();
        let tickets = keys.for_connection([1; 32], true);
        let ticket = tickets.encrypt(b"state").unwrap();
        assert!(keys.for_connection([2; 32], true).decrypt(&ticket).is_none());
        for at in 0..ticket.len() {
            let mut changed = ticket.clone();
            changed[at] ^= 1;
            assert!(tickets.decrypt(&changed).is_none() && tickets.decrypt(&ticket[..at]).is_none(), "byte {at}");
        }
    }

    #[test]
    fn resumption_does_not_move_the_end_of_a_session() {
        let keys = TicketKeys::new(Env::system(), LIFE).unwrap();
        let connection = || keys.for_connection([1; 32], true);
        let (first, second, third) = (connection(), connection(), connection());
        let end_ms = keys.env.clock.unix_ms() + 50_000;
        first.end_ms.store(end_ms, Ordering::Relaxed);
        second.decrypt(&first.encrypt(b"state").unwrap()).unwrap();
        third.decrypt(&second.encrypt(b"state").unwrap()).unwrap();
        assert_eq!(third.end_ms.load(Ordering::Relaxed), end_ms);
        first.end_ms.store(1, Ordering::Relaxed);
        assert!(connection().decrypt(&first.encrypt(b"state").unwrap()).is_none(), "its session has ended");
    }

    #[test]
    fn only_tickets_of_tls_1_3_use_shared_keys() {
        let [one, other] = [(); 2].map(|()| TicketKeys::new(Env::system(), LIFE).unwrap());
        for keys in [&one, &other] {
            keys.share(vec![TicketKey { name: [3; NAME_BYTES], secret: Zeroizing::new([4; 32]) }]);
        }
        let (here, there) = (one.for_connection([1; 32], true), other.for_connection([1; 32], true));
        assert!(there.decrypt(&here.encrypt(b"state").unwrap()).is_none());
        here.set_tls13();
        assert!(there.decrypt(&here.encrypt(b"state").unwrap()).is_some());
        let local = other.for_connection([1; 32], false);
        local.set_tls13();
        assert!(local.decrypt(&here.encrypt(b"state").unwrap()).is_none(), "a sibling's ticket for a local site");
        assert!(here.decrypt(&local.encrypt(b"state").unwrap()).is_none(), "a local site's ticket at a sibling");
    }
}
