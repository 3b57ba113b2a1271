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
        let certificate_pem = self.ca.renew(&request, &identity, &old, now(), &SystemRng).unwrap();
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
