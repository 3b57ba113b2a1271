//! Identification of callers: by the certificate of the connection (operators, provisioners), by a token (programs of
//! operators and zones), or anonymous.
//!
//! Invariant: invalid credentials are a failure and never make a caller anonymous. Credentials in the request take
//! precedence over those of the connection. If a request has a token in two places, `Authorization` counts.

use std::net::{IpAddr, Ipv4Addr};

use axum::http::{HeaderMap, header};
use cinnabar_authority_api::ZoneId;
use cinnabar_runtime::{NodeName, PeerInfo, Source};

use crate::audit::zone_actor;
use crate::customers::tokens::{Provisioner, TokenMaker};
use crate::customers::zones::{TokenOwner, ZoneCaller, Zones};

/// Kinds of callers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A caller without credentials.
    Anonymous,
    /// A caller with a zone's token.
    Zone,
    /// A caller with an operator's token.
    Program,
    /// A caller with an operator's certificate.
    Operator,
    /// A caller with a provisioner's certificate.
    Provisioner,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 5] = [Self::Anonymous, Self::Zone, Self::Program, Self::Operator, Self::Provisioner];
}

/// A caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// A caller without credentials.
    Anonymous,
    /// A program with a zone's token.
    Zone(ZoneCaller),
    /// A program with an operator's token: the operator's name, and the token's id and name.
    Program(String),
    /// An operator.
    Operator(TokenMaker),
    /// A system that sets up machines.
    Provisioner(Provisioner),
}

/// The unit that limits per client are counted for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Client {
    /// An operator or an operator's program, by name.
    Operator(String),
    /// A zone, with all its tokens.
    Zone(ZoneId),
    /// A provisioner.
    Provisioner(NodeName),
    /// Any other caller, by address.
    Source(Source),
}

/// Credentials that are not valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failure;

impl Caller {
    /// The caller's kind.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Anonymous => Kind::Anonymous,
            Self::Zone(_) => Kind::Zone,
            Self::Program(_) => Kind::Program,
            Self::Operator(_) => Kind::Operator,
            Self::Provisioner(_) => Kind::Provisioner,
        }
    }

    /// The client that the caller's limits are counted for; `source` is its address, if known.
    pub fn client(&self, source: Option<IpAddr>) -> Client {
        match self {
            Self::Program(name) => Client::Operator(name.clone()),
            Self::Operator(certificate) => Client::Operator(certificate.name.to_string()),
            Self::Provisioner(provisioner) => Client::Provisioner(provisioner.certificate.name.clone()),
            Self::Zone(token) => Client::Zone(token.zone.clone()),
            Self::Anonymous => Client::Source(Source::from(source.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)))),
        }
    }

    /// The caller's name in the audit log.
    pub fn actor(&self) -> String {
        match self {
            Self::Anonymous => "nobody".to_owned(),
            Self::Zone(token) => zone_actor(&token.zone, &format!("token {}", token.token)),
            Self::Program(name) => format!("operator {name}"),
            Self::Operator(certificate) => certificate.actor(),
            Self::Provisioner(provisioner) => provisioner.certificate.actor(),
        }
    }
}

/// Identifies the caller.
///
/// # Errors
/// [`Failure`] for credentials that are not valid.
pub fn identify(headers: &HeaderMap, peer: Option<&PeerInfo>, zones: &Zones) -> Result<Caller, Failure> {
    if let Some(token) = token(headers)? {
        return match zones.authenticate(token).ok_or(Failure)? {
            TokenOwner::Zone(token) => Ok(Caller::Zone(token)),
            TokenOwner::Operator(name) => Ok(Caller::Program(name)),
        };
    }
    let operator = peer.and_then(TokenMaker::of).map(Caller::Operator);
    let provisioner = || peer.and_then(Provisioner::of).map(Caller::Provisioner);
    let caller = operator.or_else(provisioner).unwrap_or(Caller::Anonymous);
    let expires_ms = match &caller {
        Caller::Operator(certificate) => certificate.expires_ms,
        Caller::Provisioner(provisioner) => provisioner.certificate.expires_ms,
        _ => u64::MAX,
    };
    // The certificate was valid at the handshake, but a connection may stay open after the certificate expires.
    if expires_ms < zones.env.clock.unix_ms() { Err(Failure) } else { Ok(caller) }
}

/// The token of a request, from `Authorization: Bearer`, or from `X-Auth-Key` together with `X-Auth-Email`.
pub(super) fn token(headers: &HeaderMap) -> Result<Option<&str>, Failure> {
    if let Some(value) = one(headers, header::AUTHORIZATION.as_str())? {
        let (scheme, token) = value.split_once(' ').ok_or(Failure)?;
        return if scheme.eq_ignore_ascii_case("bearer") { Ok(Some(token.trim())) } else { Err(Failure) };
    }
    let (email, key) = (one(headers, "x-auth-email")?, one(headers, "x-auth-key")?);
    match (email, key) {
        (None, None) => Ok(None),
        (Some(_), Some(key)) => Ok(Some(key)),
        _ => Err(Failure),
    }
}

/// The text of a header that may occur once at most.
fn one<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, Failure> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().map(|value| value.to_str().map_err(|_| Failure)).transpose()?;
    if values.next().is_some() { Err(Failure) } else { Ok(value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&'static str, &'static str)]) -> Result<Option<String>, Failure> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().unwrap());
        }
        token(&headers).map(|token| token.map(str::to_owned))
    }

    #[test]
    fn a_token_is_read_from_one_of_two_headers() {
        assert_eq!(read(&[]), Ok(None));
        for pairs in [
            &[("authorization", "Bearer t")][..],
            &[("authorization", "bearer  t ")],
            &[("x-auth-email", "a@b.example"), ("x-auth-key", "t")],
            &[("authorization", "Bearer t"), ("x-auth-email", "a@b.example"), ("x-auth-key", "u")],
        ] {
            assert_eq!(read(pairs), Ok(Some("t".to_owned())), "{pairs:?}");
        }
    }

    #[test]
    fn partial_or_duplicate_credentials_are_refused() {
        for pairs in [
            &[("authorization", "t")][..],
            &[("authorization", "Basic dDp0")],
            &[("authorization", "Bearer t"), ("authorization", "Bearer t")],
            &[("x-auth-key", "t")],
            &[("x-auth-email", "a@b.example")],
            &[("x-auth-email", "a@b.example"), ("x-auth-key", "t"), ("x-auth-key", "u")],
        ] {
            assert_eq!(read(pairs), Err(Failure), "{pairs:?}");
        }
    }
}
