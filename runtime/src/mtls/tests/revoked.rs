//! Revoked certificates: they open no connection, and their open connections end.

use super::*;
use crate::Revocation;

const HOUR_MS: u64 = 3_600_000;

impl Pki {
    /// A process whose certificate was issued yesterday.
    fn old(&self, identity: &str) -> Arc<Tls> {
        load(&self.files(identity, Validity::days(9, now() - DAY_MS)), 0).unwrap()
    }
}

/// All certificates of the identity that are more than an hour old.
fn revoke(at: &Tls, role: Role, name: &str) {
    at.revocations().replace([Revocation { role, name: name.parse().unwrap(), issued_before_ms: now() - HOUR_MS }]);
}

/// Waits for the end of a connection on which nothing is said.
async fn ends(stream: &mut ClientIo) {
    assert!(matches!(timeout(TIMEOUT, stream.read(&mut [0])).await.unwrap(), Ok(0) | Err(_)));
}

#[tokio::test]
async fn a_server_ends_a_revoked_clients_connection_and_takes_its_next_certificate() {
    let pki = Pki::new();
    let tls = pki.tls("spiffe://prod/voter/v1");
    let server = Server::start(&tls, AcceptorLimits::default());
    let (alice, bob) = (pki.old("spiffe://prod/operator/alice"), pki.old("spiffe://prod/operator/bob"));
    let mut open = server.connect(&alice, VOTERS, None).await.unwrap();
    let mut other = server.connect(&bob, VOTERS, None).await.unwrap();
    server.until_counted("accepted", 2).await;
    revoke(&tls, Role::Operator, "alice");
    ends(&mut open).await;
    assert!(echoes(&mut other).await, "bob stays");

    let mut again = server.connect_silently(&alice, VOTERS, None).await.unwrap();
    let error = timeout(TIMEOUT, again.read(&mut [0])).await.unwrap().unwrap_err();
    assert!(error.to_string().contains(REVOKED), "{error}");
    server.until_counted("revoked", 1).await;
    let renewed = pki.tls("spiffe://prod/operator/alice");
    assert!(echoes(&mut server.connect(&renewed, VOTERS, None).await.unwrap()).await);
}

#[tokio::test]
async fn a_client_leaves_a_revoked_server_and_does_not_come_back() {
    let pki = Pki::new();
    let server = Server::start(&pki.old("spiffe://prod/voter/v1"), AcceptorLimits::default());
    let client = pki.tls("spiffe://prod/replica/r1");
    let mut open = server.connect(&client, VOTERS, None).await.unwrap();
    server.until_counted("accepted", 1).await;
    revoke(&client, Role::Voter, "v1");
    ends(&mut open).await;
    let refused = server.connect(&client, VOTERS, None).await.err().expect("it must not connect");
    assert_eq!(handshake_result(&refused), "revoked");
}

#[tokio::test]
async fn a_revoked_signer_is_not_believed_although_it_was_before() {
    let pki = Pki::new();
    let (signer, reader) = (pki.old("spiffe://prod/voter/v1"), pki.tls("spiffe://prod/replica/r1"));
    let signed = signer.sign(b"state").unwrap();
    let verify = || {
        reader.verify_signed(&signed.certificate, signed.scheme, b"state", &signed.signature, VOTERS, now()).map(drop)
    };
    assert_eq!(verify(), Ok(()));
    revoke(&reader, Role::Voter, "v1");
    assert_eq!(verify(), Err(VerifyError::Revoked));
}
