//! The certificate verifier that rustls calls in a handshake, on both sides.
//!
//! Flow: [`PeerVerifier`] checks the chain, then role and name, then revocations. At the authority's port it also
//! accepts revoked machines, which are only told that they are revoked, and [`Returning`] ones: known machines of a
//! replaced CA, and nodes whose certificate has expired lately, which may only renew it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, PeerMisbehaved, SignatureScheme};

use super::revocations::Revocations;
use super::verify::{Accept, Purpose, Roots, certificate_validity_s, seconds};
use crate::id::{Identity, Role};
use crate::pki::{Lifetimes, RENEWING_ROLES};

/// Does a machine have the key of this certificate, DER? The name is not sufficient: anyone with the replaced
/// authority's key can issue certificates with any name.
pub type IsKnown = dyn Fn(&Identity, &[u8]) -> bool + Send + Sync;

/// Rules of the authority's port for nodes that were offline for long.
#[derive(derive_more::Debug)]
#[debug("Returning({})", self.replaced_ca.load().is_some())]
pub(super) struct Returning {
    /// An authority that was replaced, for as long as machines may reconnect with its certificates.
    pub(super) replaced_ca: ArcSwapOption<(Roots, Arc<IsKnown>)>,
    /// Seconds after its expiry in which a node's certificate is accepted.
    pub(super) grace_s: AtomicU64,
}

impl Default for Returning {
    fn default() -> Self {
        Self { replaced_ca: ArcSwapOption::empty(), grace_s: Lifetimes::default().grace().as_secs().into() }
    }
}

impl Returning {
    /// The edge machine that has this certificate of the replaced authority.
    pub(super) fn identify(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> Option<Identity> {
        let returning = self.replaced_ca.load_full()?;
        let (roots, is_known) = &*returning;
        let found = roots.verify(leaf, &[], Purpose::Client, now).ok()?;
        (found.role == Role::Edge && is_known(&found, leaf.as_ref())).then_some(found)
    }
}

/// Verifier of both sides for rustls: a server checks its client's chain, a client also checks which server it reached.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    pub(super) roots: Roots,
    pub(super) accept: Accept,
    pub(super) revocations: Arc<Revocations>,
    /// Only at the authority's port.
    pub(super) returning: Option<Arc<Returning>>,
}

impl PeerVerifier {
    fn returns(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> bool {
        let found = self.returning.as_ref().and_then(|returning| returning.identify(leaf, now));
        found.is_some_and(|identity| self.revocations.check(&identity, leaf).is_ok())
    }

    /// The node that has this expired certificate, if it may still renew it.
    fn renewable(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>], now: UnixTime) -> Option<Identity> {
        let (_, last_s) = certificate_validity_s(leaf).ok()?;
        let expired_s = now.as_secs().checked_sub(last_s)?;
        if !(1..=self.returning.as_ref()?.grace_s.load(Ordering::Relaxed)).contains(&expired_s) {
            return None;
        }
        let identity = self.roots.unexpired(now).verify(leaf, chain, Purpose::Client, seconds(last_s)).ok()?;
        RENEWING_ROLES.contains(&identity.role).then_some(identity)
    }

    fn peer(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let is_authority_port = self.returning.is_some();
        let verified = self.roots.verify(leaf, intermediates, purpose, now);
        let identity = verified.or_else(|error| self.renewable(leaf, intermediates, now).ok_or(error))?;
        self.accept.check(&identity)?;
        if is_authority_port && self.revocations.is_revoked_machine(&identity) {
            return Ok(());
        }
        Ok(self.revocations.check(&identity, leaf)?)
    }
}

/// The methods that the verifiers of servers and of clients have in common.
macro_rules! verify_handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            // TLS 1.2 is never offered, so rustls never asks; if it did, the answer is no.
            Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(message, cert, dss, self.roots.algorithms())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.roots.algorithms().supported_schemes()
        }
    };
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.peer(end_entity, intermediates, Purpose::Server, now)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_handshake_signatures!();
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.peer(end_entity, intermediates, Purpose::Client, now) {
            Err(error) if !self.returns(end_entity, now) => Err(error),
            _ => Ok(ClientCertVerified::assertion()),
        }
    }

    verify_handshake_signatures!();
}
