//! Session tickets that are bound to a site.
//!
//! Invariant: a ticket opens only for the certificates and versions for which it was made.

use std::sync::Arc;

use rustls::server::ProducesTickets;

use crate::site::SiteId;

/// Encrypts the site's id together with each session.
#[derive(Debug)]
pub struct SiteTickets(pub Arc<dyn ProducesTickets>, pub SiteId);

impl ProducesTickets for SiteTickets {
    fn enabled(&self) -> bool {
        self.0.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.0.lifetime()
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.0.encrypt(&[&self.1[..], session].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.0.decrypt(ticket)?.strip_prefix(&self.1[..]).map(<[u8]>::to_vec)
    }
}
