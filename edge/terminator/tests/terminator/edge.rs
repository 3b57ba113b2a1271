//! Replacement for the edge node: its contract over a Unix socket, with real keys.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::digest;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, RsaEncoding};
use bytes::Bytes;
use cinnabar_edge_api::proto::agent_server::{Agent, AgentServer};
use cinnabar_edge_api::proto::sign_answer::Outcome;
use cinnabar_edge_api::proto::signer_server::{Signer, SignerServer};
use cinnabar_edge_api::proto::tickets_server::{Tickets, TicketsServer};
use cinnabar_edge_api::proto::{self, Certificate, KeyKind, SignAnswer, Signature};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Input, Rejection, Scheme, SignRequest, handshake};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use rcgen::{
    CertificateParams, DnType, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519,
    PKCS_RSA_SHA256, PublicKeyData,
};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream, UnixListenerStream, WatchStream};
use tonic::{Request, Response, Status, Streaming};

/// Kinds of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    P256,
    P384,
    Rsa,
    Ed25519,
}

enum Key {
    Ecdsa(EcdsaKeyPair, Scheme),
    Rsa(Box<signature::RsaKeyPair>),
    Ed25519(Ed25519KeyPair),
}

/// A certificate with its key.
pub struct TestCertificate {
    key: Key,
    pub pkcs8: Vec<u8>,
    pub record: Certificate,
}

/// An authority that clients trust.
pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub der: Vec<u8>,
    pub pem: String,
}

impl Ca {
    pub fn new() -> Self {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "test authority");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let own = params.self_signed(&key).unwrap();
        Self { der: own.der().to_vec(), pem: own.pem(), issuer: Issuer::new(params, key) }
    }

    /// A certificate for these names.
    pub fn issue(&self, id: u8, version: u64, kind: Kind, names: &[&str]) -> TestCertificate {
        let algorithm = match kind {
            Kind::P256 => &PKCS_ECDSA_P256_SHA256,
            Kind::P384 => &PKCS_ECDSA_P384_SHA384,
            Kind::Rsa => &PKCS_RSA_SHA256,
            Kind::Ed25519 => &PKCS_ED25519,
        };
        let pair = KeyPair::generate_for(algorithm).unwrap();
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let leaf = CertificateParams::new(names).unwrap().signed_by(&pair, &self.issuer).unwrap();
        let pkcs8 = pair.serialized_der().to_vec();
        let ecdsa = |signing, scheme| Key::Ecdsa(EcdsaKeyPair::from_pkcs8(signing, &pkcs8).unwrap(), scheme);
        let key = match kind {
            Kind::P256 => ecdsa(&signature::ECDSA_P256_SHA256_ASN1_SIGNING, Scheme::EcdsaSecp256r1Sha256),
            Kind::P384 => ecdsa(&signature::ECDSA_P384_SHA384_ASN1_SIGNING, Scheme::EcdsaSecp384r1Sha384),
            Kind::Rsa => Key::Rsa(Box::new(signature::RsaKeyPair::from_pkcs8(&pkcs8).unwrap())),
            Kind::Ed25519 => Key::Ed25519(Ed25519KeyPair::from_pkcs8(&pkcs8).unwrap()),
        };
        let spki = digest::digest(&digest::SHA256, &pair.subject_public_key_info());
        let record = Certificate {
            zone: "shop".to_owned(),
            id: format!("{id:032x}"),
            version,
            kind: match kind {
                Kind::Rsa => KeyKind::Rsa,
                Kind::Ed25519 => KeyKind::Ed25519,
                _ => KeyKind::Ecdsa,
            }
            .into(),
            chain: vec![Bytes::from(leaf.der().to_vec()), Bytes::from(self.der.clone())],
            spki_sha256: Bytes::copy_from_slice(spki.as_ref()),
            ..Certificate::default()
        };
        TestCertificate { key, pkcs8, record }
    }
}

impl Key {
    fn sign(&self, request: &SignRequest) -> Result<Vec<u8>, Rejection> {
        let bad = || Rejection::new(RejectionCode::BadScheme, format!("{} does not fit the key", request.scheme));
        let Input::Message(message) = &request.input else { return Err(bad()) };
        handshake::check(request.scheme, message).map_err(|_| bad())?;
        match self {
            Self::Ecdsa(key, scheme) if *scheme == request.scheme => {
                Ok(key.sign(&SystemRandom::new(), message).unwrap().as_ref().to_vec())
            }
            Self::Ed25519(key) => Ok(key.sign(message).as_ref().to_vec()),
            Self::Ecdsa(..) => Err(bad()),
            Self::Rsa(key) => {
                let encoding: &dyn RsaEncoding = match request.scheme {
                    Scheme::RsaPkcs1Sha256 => &signature::RSA_PKCS1_SHA256,
                    Scheme::RsaPssRsaeSha256 => &signature::RSA_PSS_SHA256,
                    Scheme::RsaPssRsaeSha384 => &signature::RSA_PSS_SHA384,
                    Scheme::RsaPssRsaeSha512 => &signature::RSA_PSS_SHA512,
                    _ => return Err(bad()),
                };
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(encoding, &SystemRandom::new(), message, &mut signature).unwrap();
                Ok(signature)
            }
        }
    }
}

/// The state that a test changes while the server runs.
#[derive(Default)]
pub struct State {
    names: Mutex<HashMap<String, Vec<Arc<TestCertificate>>>>,
    watchers: Mutex<Vec<mpsc::UnboundedSender<proto::CertificatesChanged>>>,
    /// Digests of ACME challenges by name.
    pub challenges: Mutex<HashMap<String, Bytes>>,
    pub signed: AtomicU64,
    /// Each byte stands for a ticket key that repeats it.
    pub ticket_keys: watch::Sender<Vec<u8>>,
    pub in_flight: AtomicUsize,
    pub delay_ms: AtomicU64,
    pub demo: AtomicBool,
    pub refuse: AtomicBool,
    pub schemes: Mutex<Vec<Scheme>>,
}

impl State {
    pub fn serve(&self, name: &str, held: &[&Arc<TestCertificate>]) {
        self.serve_without_notice(name, held);
        self.notify(name);
    }

    pub fn notify(&self, name: &str) {
        let notice = proto::CertificatesChanged { name: name.to_owned() };
        self.watchers.lock().unwrap().retain(|watcher| watcher.send(notice.clone()).is_ok());
    }

    pub fn serve_without_notice(&self, name: &str, held: &[&Arc<TestCertificate>]) {
        self.names.lock().unwrap().insert(name.to_owned(), held.iter().map(|held| Arc::clone(held)).collect());
    }

    pub fn signed(&self) -> u64 {
        self.signed.load(Ordering::SeqCst)
    }

    async fn sign(&self, request: proto::SignRequest) -> Result<Signature, Rejection> {
        let request = SignRequest::try_from(request)?;
        if self.refuse.load(Ordering::SeqCst) {
            return Err(Rejection::new(RejectionCode::NoHolder, "nobody has it"));
        }
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(self.delay_ms.load(Ordering::SeqCst))).await;
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        let held = {
            let names = self.names.lock().unwrap();
            let found = names.values().flatten().find(|held| {
                held.record.id == request.certificate && held.record.spki_sha256.as_ref() == request.spki_sha256
            });
            found.cloned().ok_or_else(|| Rejection::new(RejectionCode::UnknownCertificate, "no such key"))?
        };
        let signature = held.key.sign(&request)?;
        self.signed.fetch_add(1, Ordering::SeqCst);
        self.schemes.lock().unwrap().push(request.scheme);
        Ok(Signature {
            signature: signature.into(),
            machine: "de-1-a".to_owned(),
            data_center: "de-1".to_owned(),
            remote: true,
            elapsed_us: 1,
            ..Signature::default()
        })
    }
}

struct Served(Arc<State>);

#[tonic::async_trait]
impl Signer for Served {
    type SignStreamStream = ReceiverStream<Result<SignAnswer, Status>>;

    async fn sign(&self, request: Request<proto::SignRequest>) -> Result<Response<Signature>, Status> {
        Ok(Response::new(self.0.sign(request.into_inner()).await?))
    }

    async fn sign_stream(
        &self,
        request: Request<Streaming<proto::SignRequest>>,
    ) -> Result<Response<Self::SignStreamStream>, Status> {
        let mut requests = request.into_inner();
        let (answers, outgoing) = mpsc::channel(1024);
        let state = self.0.clone();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let (state, answers, id) = (state.clone(), answers.clone(), request.id);
                tokio::spawn(async move {
                    let outcome = match state.sign(request).await {
                        Ok(signature) => Outcome::Signature(signature),
                        Err(rejection) => Outcome::Rejection(rejection.into()),
                    };
                    let _ = answers.send(Ok(SignAnswer { id, outcome: Some(outcome) })).await;
                });
            }
        });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

#[tonic::async_trait]
impl Agent for Served {
    async fn certificates(
        &self,
        request: Request<proto::CertificatesRequest>,
    ) -> Result<Response<proto::CertificatesResponse>, Status> {
        let names = self.0.names.lock().unwrap();
        let proto::CertificatesRequest { hostname, acme_challenge } = request.into_inner();
        if acme_challenge {
            let acme_digest = self.0.challenges.lock().unwrap().get(&hostname).cloned().unwrap_or_default();
            return Ok(Response::new(proto::CertificatesResponse { certificates: Vec::new(), acme_digest }));
        }
        if hostname.parse::<std::net::IpAddr>().is_ok() {
            return Err(Status::invalid_argument("hostname: an address"));
        }
        let wildcard = format!("*.{}", hostname.split_once('.').map_or("", |(_, rest)| rest));
        let found = [hostname, wildcard].into_iter().find_map(|name| Some((names.get(&name)?, name)));
        let (held, serves) = found.map(|(held, name)| (held.as_slice(), name)).unwrap_or_default();
        let certificates = held.iter().map(|held| Certificate { serves: serves.clone(), ..held.record.clone() });
        Ok(Response::new(proto::CertificatesResponse { certificates: certificates.collect(), ..Default::default() }))
    }

    async fn list_certificates(
        &self,
        _: Request<proto::ListCertificatesRequest>,
    ) -> Result<Response<proto::ListCertificatesResponse>, Status> {
        Err(Status::unimplemented("the terminator lists nothing"))
    }

    type WatchCertificatesStream = BoxStream<'static, Result<proto::CertificatesChanged, Status>>;

    async fn watch_certificates(
        &self,
        _: Request<proto::WatchCertificatesRequest>,
    ) -> Result<Response<Self::WatchCertificatesStream>, Status> {
        let (watcher, notices) = mpsc::unbounded_channel();
        self.0.watchers.lock().unwrap().push(watcher);
        let notices = stream::iter([Default::default()]).chain(UnboundedReceiverStream::new(notices));
        Ok(Response::new(notices.map(Ok).boxed()))
    }

    async fn secret(&self, _: Request<proto::SecretRequest>) -> Result<Response<proto::SecretResponse>, Status> {
        Err(Status::unimplemented("secret"))
    }

    async fn explain(&self, _: Request<proto::ExplainRequest>) -> Result<Response<proto::ExplainResponse>, Status> {
        Err(Status::unimplemented("explain"))
    }

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        Ok(Response::new(proto::StatusResponse {
            machine: "us-1-a".to_owned(),
            data_center: "us-1".to_owned(),
            demo: self.0.demo.load(Ordering::SeqCst),
            ..Default::default()
        }))
    }

    async fn set_distance(
        &self,
        _: Request<proto::SetDistanceRequest>,
    ) -> Result<Response<proto::SetDistanceResponse>, Status> {
        Err(Status::unimplemented("distance"))
    }
}

#[tonic::async_trait]
impl Tickets for Served {
    async fn fetch(&self, _: Request<proto::FetchTicketKeysRequest>) -> Result<Response<proto::TicketKeys>, Status> {
        Err(Status::unimplemented("fetch"))
    }

    type WatchStream = BoxStream<'static, Result<proto::TicketKeys, Status>>;

    async fn watch(&self, _: Request<proto::WatchTicketKeysRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let key = |byte| proto::TicketKey { secret: vec![byte; 32].into(), ..Default::default() };
        let message = move |bytes: Vec<u8>| proto::TicketKeys { keys: bytes.into_iter().map(key).collect() };
        Ok(Response::new(WatchStream::new(self.0.ticket_keys.subscribe()).map(message).map(Ok).boxed()))
    }
}

/// A server with its own threads: dropping it ends it as a crash would.
pub struct Server(Option<tokio::runtime::Runtime>);

impl Server {
    /// Starts a server for this state on a socket.
    pub fn start(socket: &Path, state: &Arc<State>) -> Self {
        let _ = std::fs::remove_file(socket);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = {
            let _inside = runtime.enter();
            UnixListener::bind(socket).unwrap()
        };
        let server = tonic::transport::Server::builder()
            .add_service(SignerServer::new(Served(state.clone())))
            .add_service(AgentServer::new(Served(state.clone())))
            .add_service(TicketsServer::new(Served(state.clone())))
            .serve_with_incoming(UnixListenerStream::new(listener));
        runtime.spawn(server);
        Self(Some(runtime))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}
