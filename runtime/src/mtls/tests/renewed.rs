//! A certificate that its process has renewed at an authority.

use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use super::*;
use crate::env::Env;
use crate::proto::renewal_server::{Renewal, RenewalServer};
use crate::proto::{RenewCertificateRequest, RenewCertificateResponse, TrustRequest, TrustResponse};
use crate::shutdown::Shutdown;

/// An authority that renews the certificate with which a connection began, and passes it on.
struct Authority {
    ca: CertificateAuthority,
    seen: mpsc::UnboundedSender<Vec<u8>>,
}

#[tonic::async_trait]
impl Renewal for Authority {
    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<Response<RenewCertificateResponse>, Status> {
        let peer = request.extensions().get::<PeerInfo>().cloned().unwrap();
        let (identity, old) = (peer.identity.unwrap(), peer.certificate.unwrap());
        self.seen.send(old.to_vec()).unwrap();
        let request = CertificateRequest::from_bytes(&request.get_ref().certificate_request).unwrap();
        let certificate_pem = self.ca.renew(&request, &identity, &old, 7, now(), &SystemRng).unwrap();
        Ok(Response::new(RenewCertificateResponse { certificate_pem }))
    }

    async fn trust(&self, _: Request<TrustRequest>) -> Result<Response<TrustResponse>, Status> {
        Err(Status::unimplemented("nobody asks"))
    }
}

#[tokio::test]
async fn each_renewal_shows_the_certificate_of_the_one_before() {
    let pki = Pki::new();
    let (tls, server) = (pki.tls("spiffe://prod/voter/v1"), pki.tls("spiffe://prod/authority/a1"));
    let Pki { authority: ca, directory: _directory } = pki;
    let listener = crate::env::Net::listen(&SystemNet, "127.0.0.1:0".parse().unwrap()).unwrap();
    let incoming = Acceptor::for_authority(listener, server, AcceptorLimits::default());
    let address = incoming.local_addr().unwrap().to_string();
    let (seen, mut shown) = mpsc::unbounded_channel();
    let router = tonic::transport::Server::builder().add_service(RenewalServer::new(Authority { ca, seen }));
    tokio::spawn(router.serve_with_incoming(incoming));
    let shutdown = Shutdown::new();
    let renewing = tokio::spawn(tls.clone().keep_renewed(vec![address], Env::system(), shutdown.clone()));
    let mut last = tls.certificate();
    for _ in 0..2 {
        assert_eq!(timeout(TIMEOUT, shown.recv()).await.unwrap().unwrap(), last);
        let replaced = async {
            while tls.certificate() == last {
                sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(TIMEOUT, replaced).await.unwrap();
        last = tls.certificate();
        tls.renew_soon();
    }
    shutdown.trigger();
    renewing.await.unwrap();
}

#[tokio::test]
async fn only_the_authority_accepts_an_expired_certificate_and_only_from_a_node_that_may_renew_it() {
    let (pki, foreign) = (Pki::new(), Pki::new());
    let expired = |days: u64| Validity::days(7, now() - (7 + days) * DAY_MS);
    for role in ["authority", "voter"] {
        let tls = pki.tls(&format!("spiffe://prod/{role}/server"));
        let name = "stolen".parse().unwrap();
        tls.revocations().replace([Revocation { role: Role::Voter, name, issued_before_ms: now() }]);
        let server = Server::start(&tls, AcceptorLimits::default());
        for (pki, who, validity, may_renew) in [
            (&pki, "voter/a", expired(1), true),
            (&pki, "replica/a", expired(29), true),
            (&pki, "edge/a", expired(1), true),
            (&pki, "voter/a", expired(31), false),
            (&pki, "voter/a", Validity::days(7, now() + DAY_MS), false),
            (&pki, "voter/stolen", expired(1), false),
            (&pki, "operator/a", expired(1), false),
            (&pki, "authority/a", expired(1), false),
            (&pki, "provisioner/a", expired(1), false),
            (&foreign, "voter/a", expired(1), false),
        ] {
            let issued = pki.issue(&format!("spiffe://prod/{who}"), validity);
            let mut stream = server.dial(attacker(&tls, Some(certified(&issued)))).await.unwrap();
            assert_eq!(echoes(&mut stream).await, may_renew && role == "authority", "{who} at the {role}");
        }
    }
}

#[tokio::test]
async fn the_authority_accepts_an_expired_certificate_for_the_time_that_is_set() {
    let pki = Pki::new();
    let tls = pki.tls("spiffe://prod/authority/a1");
    let server = Server::start(&tls, AcceptorLimits::default());
    for (grace_days, expired_days, may_renew) in [(90, 89, true), (90, 91, false), (0, 1, false)] {
        tls.set_grace(Duration::from_millis(grace_days * DAY_MS));
        let issued = pki.issue("spiffe://prod/voter/a", Validity::days(7, now() - (7 + expired_days) * DAY_MS));
        let mut stream = server.dial(attacker(&tls, Some(certified(&issued)))).await.unwrap();
        assert_eq!(echoes(&mut stream).await, may_renew, "{expired_days} of {grace_days} days");
    }
}

#[test]
fn a_renewed_certificate_is_due_after_a_seventh_of_its_lifetime() {
    for days in [1, 7, 70] {
        let pki = Pki::new();
        let tls = pki.tls("spiffe://prod/voter/v1");
        assert!(tls.is_due(), "one day is left, and the lifetime is not known yet");
        let request = CertificateRequest::from_bytes(&tls.renewal_request().unwrap()).unwrap();
        let renewed = pki.authority.renew(&request, tls.identity(), &tls.certificate(), days, now(), &SystemRng);
        tls.install(&renewed.unwrap()).unwrap();
        assert!(!tls.is_due(), "{days} days");
        let due_hours = (tls.current.load().due_s() - now() / 1000 + 1800) / 3600;
        assert_eq!(due_hours, u64::from(days) * 24 / 7, "{days} days");
    }
}

#[tokio::test]
async fn an_expired_certificate_takes_no_slot_of_the_valid_one() {
    let pki = Pki::new();
    let (tls, mut limits) = (pki.tls("spiffe://prod/authority/a1"), AcceptorLimits::default());
    limits.connections.per_caller_max = 1;
    let server = Server::start(&tls, limits);
    let mut open = Vec::new();
    for issued_ms in [now() - 8 * DAY_MS, now()] {
        let issued = pki.issue("spiffe://prod/voter/v1", Validity::days(7, issued_ms));
        let mut stream = server.dial(attacker(&tls, Some(certified(&issued)))).await.unwrap();
        assert!(echoes(&mut stream).await);
        open.push(stream);
    }
}
