//! Certificates that were revoked before they expired.
//!
//! Flow: the task that follows the store passes its records to [`Revocations::replace`] and
//! [`Revocations::revoke_machine`]. [`Tls`](crate::Tls) has the one handle of the process and asks it at every
//! handshake, as server and as client, and for every signature. A connection holds an [`OpenCertificate`] while it is
//! open: it fails when the certificate that opened it is revoked.
//! Invariant: no connection outlives the revocation of its peer's certificate, whichever of the two came first. A
//! process never forgets a revoked machine or key, even if a restored store lacks it.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::verify::{VerifyError, issued_ms, key_sha256};
use crate::id::{Identity, NodeName, Role};

/// The certificates of one identity that were issued before a moment are revoked. Later ones are good.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revocation {
    /// The identity's role.
    pub role: Role,
    /// The identity's name.
    pub name: NodeName,
    /// The moment, in milliseconds since 1970.
    pub issued_before_ms: u64,
}

impl Revocation {
    /// Does it revoke this certificate, DER, of that identity? One that cannot be read is revoked.
    #[must_use]
    pub fn covers(&self, identity: &Identity, certificate: &[u8]) -> bool {
        let before = || issued_ms(certificate).map_or(true, |issued_ms| issued_ms < self.issued_before_ms);
        (self.role, &self.name) == (identity.role, &identity.name) && before()
    }
}

/// All revocations that this process knows, and the certificates of its open connections.
#[derive(Default)]
pub struct Revocations(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    /// The moment of each [`Revocation`].
    issued_before_ms: HashMap<(Role, NodeName), u64>,
    /// SHA-256 of the revoked keys of each edge machine; `None` stands for all its keys.
    machines: HashMap<String, BTreeSet<Option<[u8; 32]>>>,
    next: u64,
    open: HashMap<u64, Open>,
}

struct Open {
    subject: (Role, NodeName),
    certificate: Arc<[u8]>,
    issued_ms: u64,
    key_sha256: [u8; 32],
    revoked: CancellationToken,
}

/// The certificate of an open connection. Drop it when the connection ends.
#[derive(derive_more::Debug)]
#[debug("OpenCertificate({})", self.number)]
pub struct OpenCertificate {
    revocations: Arc<Revocations>,
    number: u64,
    revoked: CancellationToken,
}

impl Revocations {
    /// Replaces all revocations, and ends the connections whose certificates are now revoked. False if nothing changed.
    pub fn replace(&self, revocations: impl IntoIterator<Item = Revocation>) -> bool {
        let all = revocations.into_iter().map(|one| ((one.role, one.name), one.issued_before_ms)).collect();
        let mut known = self.0.lock();
        if known.issued_before_ms == all {
            return false;
        }
        known.issued_before_ms = all;
        known.open.values().for_each(|open| known.end_if_revoked(open));
        true
    }

    /// Revokes the certificates of an edge machine for one key, given as the SHA-256 of its SubjectPublicKeyInfo, or
    /// without one for all keys, and ends their connections. This is final.
    pub fn revoke_machine(&self, name: &str, key_sha256: Option<[u8; 32]>) {
        let mut known = self.0.lock();
        if known.machines.entry(name.to_owned()).or_default().insert(key_sha256) {
            let its = known.open.values().filter(|open| open.subject.1.as_str() == name);
            its.for_each(|open| known.end_if_revoked(open));
        }
    }

    /// Number of single keys of an edge machine that are revoked. It grows each time that the machine enrols again.
    #[must_use]
    pub fn revoked_keys(&self, name: &str) -> usize {
        self.0.lock().machines.get(name).map_or(0, |keys| keys.iter().flatten().count())
    }

    /// Is this an edge machine that is revoked with all its keys?
    pub(super) fn is_revoked_machine(&self, identity: &Identity) -> bool {
        self.0.lock().keys_of(identity.role, &identity.name).is_some_and(|keys| keys.contains(&None))
    }

    /// Checks that the certificate, DER, is not revoked as far as this process knows. `identity` is the one that it
    /// names.
    ///
    /// # Errors
    /// [`VerifyError::Revoked`].
    pub fn check(&self, identity: &Identity, certificate: &[u8]) -> Result<(), VerifyError> {
        let subject = (identity.role, identity.name.clone());
        // Most identities have no record: their certificates need not be read again.
        if !self.0.lock().has(&subject) {
            return Ok(());
        }
        let (issued_ms, key_sha256) = (issued_ms(certificate)?, key_sha256(certificate)?);
        if self.0.lock().refuses(&subject, issued_ms, key_sha256) { Err(VerifyError::Revoked) } else { Ok(()) }
    }

    /// Is a certificate of this identity that was issued at this time revoked? For tokens, which outlive the
    /// certificate that made them.
    #[must_use]
    pub fn is_revoked(&self, role: Role, name: &NodeName, issued_ms: u64) -> bool {
        self.0.lock().is_revoked(&(role, name.clone()), issued_ms)
    }

    /// The moment before which certificates of this identity are revoked; none if no certificate is.
    #[must_use]
    pub fn issued_before_ms(&self, role: Role, name: &NodeName) -> Option<u64> {
        self.0.lock().issued_before_ms.get(&(role, name.clone())).copied()
    }

    /// As [`Revocations::check`], for a connection that is open from now on.
    ///
    /// # Errors
    /// [`VerifyError::Revoked`].
    pub fn open(self: &Arc<Self>, identity: &Identity, certificate: &[u8]) -> Result<OpenCertificate, VerifyError> {
        let (subject, issued_ms) = ((identity.role, identity.name.clone()), issued_ms(certificate)?);
        let key_sha256 = key_sha256(certificate)?;
        let mut known = self.0.lock();
        if known.refuses(&subject, issued_ms, key_sha256) {
            return Err(VerifyError::Revoked);
        }
        let (number, revoked) = (known.next, CancellationToken::new());
        known.next += 1;
        let open = Open { subject, certificate: certificate.into(), issued_ms, key_sha256, revoked: revoked.clone() };
        known.open.insert(number, open);
        Ok(OpenCertificate { revocations: Arc::clone(self), number, revoked })
    }

    /// For a connection that no revocation ends: it only tells a machine that it is revoked.
    pub(super) fn open_revoked(self: &Arc<Self>) -> OpenCertificate {
        let mut known = self.0.lock();
        let number = known.next;
        known.next += 1;
        OpenCertificate { revocations: Arc::clone(self), number, revoked: CancellationToken::new() }
    }

    /// Ends the connections whose certificate, DER, is refused now.
    pub fn end(&self, is_refused: impl Fn(&[u8]) -> bool) {
        // Evaluated without the lock: that takes a while.
        let open: Vec<(Arc<[u8]>, CancellationToken)> =
            self.0.lock().open.values().map(|open| (open.certificate.clone(), open.revoked.clone())).collect();
        for (certificate, revoked) in open {
            if !revoked.is_cancelled() && is_refused(&certificate) {
                tracing::warn!("certificate not trusted any more: connection closed");
                revoked.cancel();
            }
        }
    }
}

impl Registry {
    fn is_revoked(&self, subject: &(Role, NodeName), issued_ms: u64) -> bool {
        self.issued_before_ms.get(subject).is_some_and(|before_ms| issued_ms < *before_ms)
    }

    fn keys_of(&self, role: Role, name: &NodeName) -> Option<&BTreeSet<Option<[u8; 32]>>> {
        self.machines.get(name.as_str()).filter(|_| role == Role::Edge)
    }

    /// Is any certificate of this identity revoked?
    fn has(&self, subject: &(Role, NodeName)) -> bool {
        self.issued_before_ms.contains_key(subject) || self.keys_of(subject.0, &subject.1).is_some()
    }

    fn refuses(&self, subject: &(Role, NodeName), issued_ms: u64, key_sha256: [u8; 32]) -> bool {
        let keys = self.keys_of(subject.0, &subject.1);
        self.is_revoked(subject, issued_ms)
            || keys.is_some_and(|keys| keys.contains(&None) || keys.contains(&Some(key_sha256)))
    }

    fn end_if_revoked(&self, open: &Open) {
        if self.refuses(&open.subject, open.issued_ms, open.key_sha256) && !open.revoked.is_cancelled() {
            let (role, name) = &open.subject;
            tracing::warn!(%role, %name, "certificate revoked: connection closed");
            open.revoked.cancel();
        }
    }
}

impl OpenCertificate {
    /// Was it revoked since the connection was opened?
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.revoked.is_cancelled()
    }

    /// Waits until it is revoked; for ever if it never is.
    pub fn revoked(&self) -> WaitForCancellationFutureOwned {
        self.revoked.clone().cancelled_owned()
    }
}

impl Drop for OpenCertificate {
    fn drop(&mut self) {
        self.revocations.0.lock().open.remove(&self.number);
    }
}

impl fmt::Debug for Revocations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = self.0.lock();
        write!(f, "Revocations({}, {} connections)", known.issued_before_ms.len(), known.open.len())
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::env::SystemRng;
    use crate::pki::{CertificateAuthority, Validity};

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 24 * 3600 * 1000;

    fn identity(text: &str) -> Identity {
        format!("spiffe://prod/{text}").parse().unwrap()
    }

    /// A certificate of the identity, issued at a time.
    fn issued(identity: &Identity, at_ms: u64) -> Vec<u8> {
        let validity = |days| Validity::days(days, at_ms);
        let authority = CertificateAuthority::create(&identity.cluster, validity(10), &SystemRng).unwrap();
        let issued = authority.issue(identity, &[], validity(9), &SystemRng).unwrap();
        CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap().to_vec()
    }

    fn revocation(identity: &Identity, issued_before_ms: u64) -> Revocation {
        Revocation { role: identity.role, name: identity.name.clone(), issued_before_ms }
    }

    #[test]
    fn certificates_issued_before_the_moment_are_revoked_and_a_renewed_one_is_not() {
        let revocations = Revocations::default();
        let (alice, bob, voter) = (identity("operator/alice"), identity("operator/bob"), identity("voter/alice"));
        revocations.replace([revocation(&alice, NOW)]);
        assert_eq!(revocations.check(&alice, &issued(&alice, NOW - 1000)), Err(VerifyError::Revoked));
        // Issued right after, it is valid from five minutes earlier on.
        assert_eq!(revocations.check(&alice, &issued(&alice, NOW)), Ok(()));
        for other in [bob, voter] {
            assert_eq!(revocations.check(&other, &issued(&other, NOW - DAY)), Ok(()), "{other}");
        }
        revocations.replace([]);
        assert_eq!(revocations.check(&alice, &issued(&alice, NOW - DAY)), Ok(()));
    }

    #[test]
    fn a_machine_is_revoked_by_key_whatever_the_clocks_say_and_for_good() {
        let revocations = Arc::new(Revocations::default());
        let (machine, voter) = (identity("edge/fra-1"), identity("voter/fra-1"));
        let (old, new) = (issued(&machine, NOW + DAY), issued(&machine, NOW));
        let [with_old, with_new] = [&old, &new].map(|certificate| revocations.open(&machine, certificate).unwrap());
        revocations.revoke_machine("fra-1", Some(key_sha256(&old).unwrap()));
        assert!(with_old.is_revoked() && !with_new.is_revoked());
        assert_eq!(revocations.check(&machine, &old), Err(VerifyError::Revoked));
        assert_eq!(revocations.check(&machine, &new), Ok(()));
        revocations.revoke_machine("fra-1", None);
        revocations.replace([]);
        assert!(with_new.is_revoked());
        assert_eq!(revocations.open(&machine, &new).unwrap_err(), VerifyError::Revoked);
        assert_eq!(revocations.check(&voter, &issued(&voter, NOW)), Ok(()));
    }

    #[test]
    fn an_open_connection_ends_when_its_certificate_is_revoked_and_others_stay() {
        let revocations = Arc::new(Revocations::default());
        let (alice, bob) = (identity("operator/alice"), identity("operator/bob"));
        let old = revocations.open(&alice, &issued(&alice, NOW - DAY)).unwrap();
        let new = revocations.open(&alice, &issued(&alice, NOW)).unwrap();
        let other = revocations.open(&bob, &issued(&bob, NOW - DAY)).unwrap();
        revocations.replace([revocation(&alice, NOW)]);
        assert!(old.is_revoked() && !new.is_revoked() && !other.is_revoked());
        assert_eq!(revocations.open(&alice, &issued(&alice, NOW - DAY)).unwrap_err(), VerifyError::Revoked);
        drop((old, new, other));
        assert!(revocations.0.lock().open.is_empty());
    }
}
