//! Access to the gRPC calls: one table of calls and roles. Calls that are not in it are refused.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use cinnabar_runtime::grpc::{AccessLayer, Rule, rule};
use cinnabar_runtime::{PeerInfo, Role};
use tonic::Status;
use tonic::codegen::http::{Request, Response};
use tower::layer::util::Stack;
use tower::{Layer, Service};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::digest::sha256;
use crate::machines::MachineCaller;
use crate::metrics;

const MACHINES: &[Role] = &[Role::Edge];
const PEERS: &[Role] = &[Role::Authority];
/// Roles that renew their certificates here. Machines have a separate call, which also checks the inventory.
pub const RENEWERS: &[Role] = &[Role::Voter, Role::Replica, Role::Authority, Role::Operator, Role::Service];

/// Roles that report the CAs that they trust. Processes of the authority read the records themselves.
pub const REPORTERS: &[Role] = &[Role::Voter, Role::Replica, Role::Edge, Role::Operator, Role::Service];

/// The table.
pub const ACCESS: &[Rule] = &[
    rule("/cinnabar.authority.v1.Machine/Renew", MACHINES, false),
    rule("/cinnabar.authority.v1.Machine/Keys", MACHINES, false),
    rule("/cinnabar.authority.v1.Machine/Report", MACHINES, false),
    rule("/cinnabar.authority.v1.Renewal/RenewCertificate", RENEWERS, false),
    rule("/cinnabar.authority.v1.Renewal/Trust", REPORTERS, false),
    rule("/cinnabar.authority.v1.Peer/Holdings", PEERS, false),
    rule("/cinnabar.authority.v1.Peer/Offer", PEERS, false),
    rule("/cinnabar.authority.v1.Peer/ReadAudit", PEERS, false),
];

/// A call's name: the end of its path.
fn call(rule: &Rule) -> &'static str {
    rule.path.rsplit('/').next().unwrap_or(rule.path)
}

/// Starts the count of every call at zero.
pub fn describe() {
    for call in ACCESS.iter().map(call) {
        metrics::machine_call(call, true).increment(0);
        metrics::machine_call(call, false).increment(0);
    }
    metrics::machine_call("none", false).increment(0);
}

/// The layers of [`guard`].
pub type Guard = Stack<CountLayer, AccessLayer<fn(&'static str, String) -> Status>>;

/// Checks each call against the table before the service gets it, and counts rejections and answers.
pub fn guard() -> Guard {
    Stack::new(CountLayer, AccessLayer::new(ACCESS, refuse))
}

fn refuse(_: &'static str, problem: String) -> Status {
    metrics::machine_call("none", false).increment(1);
    Status::permission_denied(problem)
}

/// Counts the calls of a service by name and result.
#[derive(Debug, Clone, Copy)]
pub struct CountLayer;

impl<S> Layer<S> for CountLayer {
    type Service = Count<S>;

    fn layer(&self, inner: S) -> Count<S> {
        Count { inner }
    }
}

/// The service inside a [`CountLayer`].
#[derive(Debug, Clone)]
pub struct Count<S> {
    inner: S,
}

impl<S, B, A> Service<Request<B>> for Count<S>
where
    S: Service<Request<B>, Response = Response<A>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let path = request.uri().path();
        let call = ACCESS.iter().find(|rule| rule.path == path).map_or("none", call);
        let answering = self.inner.call(request);
        Box::pin(async move {
            let answered = answering.await;
            // A rejection's status is in the headers of its response.
            let refused = answered.as_ref().map_or(Some(tonic::Code::Unknown), |answer| {
                Status::from_header_map(answer.headers()).map(|status| status.code())
            });
            metrics::machine_call(call, refused.is_none_or(|code| code == tonic::Code::Ok)).increment(1);
            answered
        })
    }
}

/// The calling machine, from its certificate.
///
/// # Errors
/// `permission_denied` for any caller that is not a machine, even if the service was built without the table.
pub fn machine<T>(request: &tonic::Request<T>) -> Result<MachineCaller, Status> {
    let denied = || Status::permission_denied("only a machine with its certificate may call this");
    let peer = request.extensions().get::<PeerInfo>().ok_or_else(denied)?;
    let identity = peer.require(MACHINES).map_err(|_| denied())?;
    let id = identity.name.as_str().parse().map_err(|_| denied())?;
    let der = peer.certificate.as_ref().ok_or_else(denied)?;
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| denied())?;
    Ok(MachineCaller {
        id,
        certificate: der.clone(),
        key_sha256: sha256(certificate.public_key().raw),
        not_after_s: certificate.validity().not_after.timestamp(),
        address: peer.peer_addr.map(|address| address.ip().to_canonical()),
    })
}

#[cfg(test)]
mod tests {
    use cinnabar_runtime::grpc::allowed;

    use super::*;

    #[test]
    fn only_machines_may_call_and_only_machine_methods() {
        for method in ["Renew", "Keys", "Report"] {
            let path = format!("/cinnabar.authority.v1.Machine/{method}");
            for role in Role::ALL {
                assert_eq!(allowed(ACCESS, &path, Some(role)), role == Role::Edge, "{role:?} {path}");
            }
            assert!(!allowed(ACCESS, &path, None));
        }
        for role in Role::ALL {
            let none = [Role::Edge, Role::Scraper, Role::Provisioner];
            let path = "/cinnabar.authority.v1.Renewal/RenewCertificate";
            assert_eq!(allowed(ACCESS, path, Some(role)), !none.contains(&role), "{role:?}");
            let path = "/cinnabar.authority.v1.Renewal/Trust";
            assert_eq!(allowed(ACCESS, path, Some(role)), REPORTERS.contains(&role), "{role:?}");
            for method in ["Holdings", "Offer", "ReadAudit"] {
                let path = format!("/cinnabar.authority.v1.Peer/{method}");
                assert_eq!(allowed(ACCESS, &path, Some(role)), role == Role::Authority, "{role:?} {path}");
            }
        }
        assert_eq!(ACCESS.len(), 8);
        for path in ["", "/", "/cinnabar.authority.v1.Machine/Enrol", "/cinnabar.kv.v1.Kv/Write"] {
            assert!(!allowed(ACCESS, path, Some(Role::Edge)), "{path}");
        }
    }

    #[test]
    fn a_caller_is_identified_only_by_its_certificate() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let with = |identity: Option<&str>| {
            let mut request = tonic::Request::new(());
            let identity = identity.map(|text| text.parse().unwrap());
            let certificate = Some(certificate.der().to_vec().into());
            // A socket that accepts IPv4 and IPv6 reports IPv4 addresses in this form.
            let peer_addr = Some("[::ffff:192.0.2.7]:40000".parse().unwrap());
            request.extensions_mut().insert(PeerInfo { identity, certificate, peer_addr });
            machine(&request)
        };
        let caller = with(Some("spiffe://prod/edge/fra-1")).unwrap();
        assert_eq!((caller.id.as_str(), caller.address), ("fra-1", Some([192, 0, 2, 7].into())));
        assert_eq!(caller.key_sha256, sha256(&rcgen::PublicKeyData::subject_public_key_info(&key)));
        for untrusted in [None, Some("spiffe://prod/operator/fra-1"), Some("spiffe://prod/authority/fra-1")] {
            assert_eq!(with(untrusted).unwrap_err().code(), tonic::Code::PermissionDenied);
        }
        assert!(machine(&tonic::Request::new(())).is_err());
    }
}
