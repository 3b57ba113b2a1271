//! Key servers: customers' own servers, which keep the private key of a certificate and sign with it.
//!
//! Invariant: while a certificate has this record, its wrapped key is not the key of its chain. It is the key of
//! [`KeyServer::client_chain`], with which edge nodes log in at the key server.

use std::net::{IpAddr, Ipv6Addr};

use bytes::Bytes;
use cinnabar_runtime::id::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Content, bounded};
use crate::limits::{ADDRESS_BYTES_MAX, CHAIN_BYTES_MAX, CHAIN_CERTIFICATES_MAX, KEY_SERVER_ADDRESSES_MAX};
use crate::names::{CertId, Hostname, ZoneId};

/// The key server of one certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("KeyServer({}, {:?})", self.key(), self.addresses)]
pub struct KeyServer {
    /// The certificate's zone.
    pub zone: ZoneId,
    /// The certificate's id.
    pub id: CertId,
    /// `host:port` of each server that has the key.
    pub addresses: Vec<String>,
    /// The certificates that verify these servers, DER.
    pub ca: Vec<Bytes>,
    /// The certificate that edge nodes present to them, DER, the leaf first.
    pub client_chain: Vec<Bytes>,
}

impl KeyServer {
    /// Host and port of an address: `name:port`, `192.0.2.1:port` or `[2001:db8::1]:port`. None for any other text.
    pub fn split(address: &str) -> Option<(&str, u16)> {
        let (host, port) = address.rsplit_once(':').filter(|_| address.len() <= ADDRESS_BYTES_MAX)?;
        let port = port.parse::<u16>().ok().filter(|number| *number > 0 && number.to_string() == port)?;
        if let Some(inside) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            return inside.parse::<Ipv6Addr>().ok().map(|_| (inside, port));
        }
        let is_name = host.parse::<Hostname>().is_ok() && !host.starts_with('*');
        (is_name || matches!(host.parse(), Ok(IpAddr::V4(_)))).then_some((host, port))
    }
}

impl Content for KeyServer {
    stored_as!(ends: true, |this| KeyServer(this.zone.clone(), this.id.clone()));

    fn check(&self, _: &ClusterId) -> Result<(), String> {
        bounded("addresses", 1, KEY_SERVER_ADDRESSES_MAX, self.addresses.len())?;
        if self.addresses.iter().any(|address| Self::split(address).is_none()) {
            return Err("addresses: one is not host:port".to_owned());
        }
        for (field, certificates) in [("ca", &self.ca), ("client chain", &self.client_chain)] {
            bounded(field, 1, CHAIN_CERTIFICATES_MAX, certificates.len())?;
            bounded(field, 1, CHAIN_BYTES_MAX, certificates.iter().map(Bytes::len).sum())?;
        }
        Ok(())
    }
}
