//! Keys of session tickets. Each name with its certificates has its own keys, so that a ticket never resumes with
//! another name, or with a replaced or deleted certificate. The names under one wildcard share the keys, as they share
//! its certificates.
//!
//! Invariant: a key is random, is in memory only, makes tickets for one lifetime and reads them for another. The
//! configuration that contains it belongs to one name and one set of certificate versions. Another configuration cannot
//! read its tickets, and a client that offers one gets a full handshake (RFC 8446 section 4.2.11, RFC 5077 section
//! 3.4).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cinnabar_daemon::Env;
use cinnabar_daemon::env::RngError;
use s2n_tls::config::Builder;
use tokio::time::Instant;
use zeroize::Zeroizing;

/// Length of a key's name in bytes; the ticket contains it unencrypted.
const NAME_BYTES: usize = 16;
/// Length of a key in bytes.
const KEY_BYTES: usize = 32;
/// Additional time for which a key may make tickets after its lifetime: a handshake with this configuration may still
/// be in progress.
const OVERLAP: Duration = Duration::from_secs(60);

struct TicketKey {
    name: [u8; NAME_BYTES],
    key: Zeroizing<[u8; KEY_BYTES]>,
    made: SystemTime,
}

impl TicketKey {
    fn new(env: &Env) -> Result<Self, RngError> {
        let (mut name, mut key) = ([0; NAME_BYTES], Zeroizing::new([0; KEY_BYTES]));
        env.rng.fill(&mut name)?;
        env.rng.fill(&mut *key)?;
        Ok(Self { name, key, made: UNIX_EPOCH + Duration::from_millis(env.clock.unix_ms()) })
    }
}

/// The keys of one configuration.
pub struct TicketKeys {
    current: TicketKey,
    previous: Option<TicketKey>,
    since: Instant,
}

impl TicketKeys {
    /// Creates the first key.
    ///
    /// # Errors
    /// An error if no random bytes are available.
    pub fn new(env: &Env) -> Result<Self, RngError> {
        Ok(Self { current: TicketKey::new(env)?, previous: None, since: env.clock.now() })
    }

    /// Has the lifetime of the current key passed?
    pub fn is_old(&self, now: Instant, life: Duration) -> bool {
        now.saturating_duration_since(self.since) >= life
    }

    /// Adds a new current key. The previous one still reads tickets, and older ones are dropped.
    ///
    /// # Errors
    /// An error if no random bytes are available.
    pub fn rotated(&self, env: &Env, life: Duration) -> Result<Self, RngError> {
        let mut next = Self::new(env)?;
        // A key that was not replaced in time is dropped: its tickets are too old.
        if !self.is_old(next.since, life * 2) {
            let previous = &self.current;
            let key = TicketKey { name: previous.name, key: previous.key.clone(), made: previous.made };
            next.previous = Some(key);
        }
        Ok(next)
    }

    /// Adds the keys to a configuration.
    ///
    /// # Errors
    /// An error of the library.
    pub fn install(&self, config: &mut Builder, life: Duration) -> Result<(), s2n_tls::error::Error> {
        config.set_ticket_key_encrypt_decrypt_lifetime(life + OVERLAP)?;
        config.set_ticket_key_decrypt_lifetime(life)?;
        for key in self.previous.iter().chain([&self.current]) {
            config.add_session_ticket_key(&key.name, &*key.key, key.made)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_key_encrypts_tickets_for_one_lifetime_and_decrypts_for_one_more() {
        let (env, life) = (Env::system(), Duration::from_secs(100));
        let first = TicketKeys::new(&env).unwrap();
        assert!(!first.is_old(env.clock.now(), life));
        tokio::time::advance(life).await;
        assert!(first.is_old(env.clock.now(), life));
        let second = first.rotated(&env, life).unwrap();
        assert_ne!(second.current.name, first.current.name);
        assert_ne!(*second.current.key, *first.current.key);
        assert_eq!(second.previous.as_ref().unwrap().name, first.current.name);
        tokio::time::advance(life * 2).await;
        let third = second.rotated(&env, life).unwrap();
        assert!(third.previous.is_none(), "nobody came for two lives");
    }
}
