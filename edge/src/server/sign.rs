//! Requests for signatures, from this machine's services and from peers.
//!
//! Flow: [`SignService`] identifies the caller by the connection. Each request of a stream is a separate task and
//! answers when it is finished. A request of a local service goes to the signer or, if this machine does not hold the
//! key, to the router. A peer's request goes to the signer or is refused. Order of the checks for a peer: its identity,
//! its revocation, its own rate, the state of our copy; `served_by`; the public key and the scheme; the message; the
//! rates of zone and key; the key itself.
//! Invariant: every request passes all checks, also inside a stream. No key is opened for a scheme that does not fit
//! it. A peer's request is forwarded only by an owner for its pod (`relay`), so it makes one hop between data centers.
//! Every signature for a peer is logged. A peer that sends and does not read costs a limited amount of memory: its
//! streams and its unanswered requests are counted for the machine, not for the connection. Requests that wait for
//! another machine are counted separately: a data center that does not answer does not block local keys.

mod clients;
mod relay;
mod stream;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use cinnabar_authority_api::records::{Client, KeyType, TlsVersion};
use cinnabar_authority_api::{CertId, DataCenterId, MachineId, ZoneId};
use cinnabar_edge_api::proto::peer_server::Peer as PeerRpc;
use cinnabar_edge_api::proto::signer_server::Signer as SignerRpc;
use cinnabar_edge_api::proto::{self, ProbeResponse, Signature};
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::trace::Kind;
use cinnabar_edge_api::{Input, Rejection, Scheme, SignRequest, handshake, micros};
use cinnabar_runtime::admission::{Admission, Full, Permit};
use cinnabar_runtime::{Clock, PeerInfo, Role, Shutdown, simulation};
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use self::relay::Sender;
use self::stream::Answered;
use super::answers::{Answers, answers};
use super::connections::PeerPermit;
use super::local::check_user;
use super::rates::Rates;
use crate::limits::{
    ANSWERS_QUEUED_MAX, LOCAL_STREAMS_MAX, LOCAL_STREAMS_PER_USER_MAX, PEER_REQUESTS_OPEN_MAX, PEER_STREAMS_MAX,
    REMOTE_OPEN_MAX, REMOTE_OPEN_PER_ZONE_MAX, REQUESTS_OPEN_MAX, STREAMS_MAX,
};
use crate::record_index::{CertRef, CertView, Holders, MachineView};
use crate::router::Router;
use crate::signer::metrics::{PATHS, SIGNED, SignPath};
use crate::signer::{Lane, SignMetrics, Signer, SigningKey, Work};

/// Access of the service to the records.
pub trait Records: Send + Sync + 'static {
    /// A usable certificate.
    ///
    /// # Errors
    /// `UNKNOWN_CERTIFICATE`.
    fn cert(&self, zone: &ZoneId, id: &CertId) -> Result<CertRef, Rejection>;
    /// The certificate for a handshake in which the client has already received this public key, even if the
    /// certificate was replaced a moment ago.
    ///
    /// # Errors
    /// `UNKNOWN_CERTIFICATE`.
    fn cert_shown(&self, zone: &ZoneId, id: &CertId, spki_sha256: &[u8; 32]) -> Result<CertRef, Rejection>;
    /// A machine that has a record and is not revoked.
    fn machine(&self, id: &MachineId) -> Option<Arc<MachineView>>;
    /// A Keyless client that has a record and has not expired.
    fn client(&self, id: &CertId) -> Option<Arc<Client>>;
    /// Has this machine been revoked?
    fn is_revoked(&self, id: &MachineId) -> bool;
    /// May this machine request signatures, as far as the restriction is concerned?
    fn may_serve(&self, id: &MachineId) -> bool;
    /// Signatures per second that an operator allows for a zone on this node; none if the zone is not throttled.
    fn throttle(&self, zone: &ZoneId) -> Option<u32>;
    /// Holders of a certificate's key.
    fn holders(&self, cert: &CertView) -> Arc<Holders>;
    /// May this node sign for its own services?
    ///
    /// # Errors
    /// `STALE`.
    fn may_sign_local(&self) -> Result<(), Rejection>;
    /// May it sign for peers?
    ///
    /// # Errors
    /// `STALE`.
    fn may_sign_for_others(&self) -> Result<(), Rejection>;
}

/// Access of the service to the keyring.
pub trait Keys: Send + Sync + 'static {
    /// A certificate's key.
    ///
    /// # Errors
    /// `NOT_PERMITTED` if this machine's attributes do not satisfy the key's policy; any other code means a problem
    /// with the record or the node.
    fn key<'a>(&'a self, cert: &'a CertRef) -> BoxFuture<'a, Result<Arc<SigningKey>, Rejection>>;
    /// A signature by a certificate's key server, until the deadline.
    ///
    /// # Errors
    /// `NOT_PERMITTED` if this machine does not connect to that server; `KEY_SERVER`.
    fn ask_key_server<'a>(
        &'a self,
        cert: &'a CertRef,
        request: &'a SignRequest,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Signature, Rejection>>;
}

/// Parameters of a [`SignService`].
#[allow(missing_docs, reason = "the names are the types'")]
pub struct SignParams {
    pub me: MachineId,
    pub data_center: DataCenterId,
    pub records: Arc<dyn Records>,
    pub keys: Arc<dyn Keys>,
    pub signer: Arc<Signer>,
    pub router: Arc<Router>,
    pub rates: Rates,
    /// Users of this machine who may request signatures, by number.
    pub uids: Vec<u32>,
    pub clock: Arc<dyn Clock>,
    pub metrics: SignMetrics,
    pub shutdown: Shutdown,
}

/// Serves requests for signatures.
#[derive(derive_more::Debug)]
#[debug("SignService {{ me: {:?}, .. }}", self.params.me)]
pub struct SignService {
    itself: Weak<Self>,
    params: SignParams,
    open_local: Arc<Semaphore>,
    open_peers: Admission<MachineId>,
    /// Requests of this machine's services that wait for other machines.
    open_remote: Admission<ZoneId>,
    local_streams: Admission<Caller>,
    peer_streams: Admission<Caller>,
    /// Signatures by [`SignPath`].
    signed: [AtomicU64; PATHS.len()],
}

/// The caller, identified by the connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Caller {
    /// A service of this machine, by its user's number.
    Local(u32),
    /// Another edge node.
    Peer(MachineId),
}

/// Permission for one request, from its arrival until its answer is sent.
enum RequestPermit {
    Local {
        _permit: OwnedSemaphorePermit,
        _of_stream: Option<OwnedSemaphorePermit>,
    },
    /// A local service's request that another machine signs. It does not count against the limit of its stream.
    Remote(Permit<ZoneId>),
    Peer {
        permit: Permit<MachineId>,
        _of_stream: Option<OwnedSemaphorePermit>,
    },
}

impl RequestPermit {
    /// Waits until a newer request replaces this one; forever if none does.
    async fn revoked(&self) {
        match self {
            Self::Local { .. } => std::future::pending().await,
            Self::Remote(permit) => permit.revoked().await,
            Self::Peer { permit, .. } => permit.revoked().await,
        }
    }
}

fn refuse<T>(code: RejectionCode, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::new(code, message))
}

impl SignService {
    /// Creates the service from its parts.
    pub fn new(params: SignParams) -> Arc<Self> {
        Arc::new_cyclic(|itself| Self {
            itself: itself.clone(),
            params,
            open_local: Arc::new(Semaphore::new(REQUESTS_OPEN_MAX)),
            open_peers: Admission::new(REQUESTS_OPEN_MAX, PEER_REQUESTS_OPEN_MAX),
            open_remote: Admission::new(REMOTE_OPEN_MAX, REMOTE_OPEN_PER_ZONE_MAX),
            local_streams: Admission::new(LOCAL_STREAMS_MAX, LOCAL_STREAMS_PER_USER_MAX),
            peer_streams: Admission::new(STREAMS_MAX, PEER_STREAMS_MAX),
            signed: Default::default(),
        })
    }

    /// Number of signatures on this path since the start.
    pub fn signed(&self, path: SignPath) -> u64 {
        self.signed[path as usize].load(Ordering::Relaxed)
    }

    /// Users of this machine who may request signatures.
    pub fn uids(&self) -> &[u32] {
        &self.params.uids
    }

    /// Makes one signature for a caller who was checked, outside of a stream.
    ///
    /// # Errors
    /// The rejection for the caller.
    pub(super) async fn sign_one(&self, caller: Caller, message: proto::SignRequest) -> Result<Signature, Rejection> {
        let arrived = self.params.clock.now();
        let mut permit = self.permit(&caller, None, message.scheme)?;
        self.sign_for(&caller, message, arrived, &mut permit).await
    }

    /// The caller at the other end of a request's connection.
    ///
    /// # Errors
    /// `NOT_PERMITTED` if the caller is neither an edge node nor a permitted user.
    pub fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Rejection> {
        if let Some(peer) = request.extensions().get::<PeerInfo>() {
            return match &peer.identity {
                Some(identity) if identity.role == Role::Edge => match identity.name.as_str().parse() {
                    Ok(machine) => Ok(Caller::Peer(machine)),
                    Err(_) => refuse(RejectionCode::NotPermitted, "its certificate names no machine"),
                },
                _ => refuse(RejectionCode::NotPermitted, "only edge nodes may ask for signatures"),
            };
        }
        check_user(request, &self.params.uids).map(Caller::Local)
    }

    /// A permit for another request, if this caller may have one more open. Rejections are counted here. `_of_stream`
    /// is the request's permit in its stream.
    fn permit(
        &self,
        caller: &Caller,
        _of_stream: Option<OwnedSemaphorePermit>,
        scheme: u32,
    ) -> Result<RequestPermit, Rejection> {
        let (place, permit) = match caller {
            Caller::Local(_) => {
                let permit = self.open_local.clone().try_acquire_owned().ok();
                (SignPath::Local, permit.map(|_permit| RequestPermit::Local { _permit, _of_stream }))
            }
            Caller::Peer(peer) => {
                let permit = self.admit_peer(peer).ok();
                (SignPath::Peer, permit.map(|permit| RequestPermit::Peer { permit, _of_stream }))
            }
        };
        permit.ok_or_else(|| {
            self.params.metrics.answered(place, Scheme::from_code(scheme), Some(RejectionCode::Overloaded), 0.0);
            Rejection::new(RejectionCode::Overloaded, "too many requests are open")
        })
    }

    /// A permit for a peer's request, within the peer's share. If all permits are in use, the oldest request loses its
    /// own: most likely its peer does not read answers.
    fn admit_peer(&self, peer: &MachineId) -> Result<Permit<MachineId>, Full> {
        match self.open_peers.try_admit(peer.clone()) {
            Err(Full::Total) => {
                self.open_peers.revoke_oldest();
                self.open_peers.try_admit(peer.clone())
            }
            admitted => admitted,
        }
    }

    /// Makes the signature for a caller, or returns the rejection. `arrived` is the time at which the request arrived.
    async fn sign_for(
        &self,
        caller: &Caller,
        mut message: proto::SignRequest,
        arrived: Instant,
        permit: &mut RequestPermit,
    ) -> Result<Signature, Rejection> {
        let scheme = Scheme::from_code(message.scheme);
        let mut place = if matches!(caller, Caller::Local(_)) { SignPath::Local } else { SignPath::Peer };
        let source = if let Caller::Peer(peer) = caller { peer.as_str() } else { "" };
        let span = self.params.metrics.tracer.child("sign", Kind::Server, &mut message.traceparent, source);
        if place == SignPath::Peer && relay::is_to_relay(&message) {
            place = SignPath::Relay;
        }
        let answer = match caller {
            Caller::Local(_) => self.sign_local(message, arrived, &mut place, permit).await,
            Caller::Peer(peer) => self.sign_peer(peer, message, arrived).await,
        };
        span.end(answer.as_ref().map(|_| SIGNED).map_err(Rejection::word));
        let took = self.params.clock.now().saturating_duration_since(arrived);
        self.params.metrics.answered(
            place,
            scheme,
            answer.as_ref().err().map(|rejection| rejection.code),
            took.as_secs_f64(),
        );
        let mut signature = answer?;
        signature.elapsed_us = micros(took);
        self.signed[place as usize].fetch_add(1, Ordering::Relaxed);
        Ok(signature)
    }

    async fn sign_local(
        &self,
        message: proto::SignRequest,
        arrived: Instant,
        place: &mut SignPath,
        permit: &mut RequestPermit,
    ) -> Result<Signature, Rejection> {
        let request = SignRequest::try_from(message)?;
        let (zone, id) = named(&request)?;
        self.params.records.may_sign_local()?;
        self.check_serves(&self.params.me)?;
        let cert = self.params.records.cert_shown(&zone, &id, &request.spki_sha256)?;
        check_shape(&cert, &request)?;
        self.check_input(&cert, &request, None)?;
        self.check_throttle(&zone)?;
        if cert.key_server.is_some() {
            *place = SignPath::Remote;
            return Box::pin(self.ask_key_server_or_peers(&cert, &request, arrived, permit)).await;
        }
        match self.params.keys.key(&cert).await {
            Ok(key) => self.sign_here(&zone, key, request, arrived, Lane::Local).await,
            Err(rejection) if rejection.code == RejectionCode::NotPermitted => {
                *place = SignPath::Remote;
                let holders = self.params.records.holders(&cert);
                let deadline = arrived + request.budget;
                // From here on, its permit in the stream is free for local keys.
                *permit = RequestPermit::Remote(self.open_remote.admit(zone));
                tokio::select! {
                    biased;
                    answer = self.params.router.sign(&request, &holders, deadline) => answer,
                    () = permit.revoked() => refuse(RejectionCode::Overloaded, "too many requests wait for other machines"),
                }
            }
            Err(rejection) => Err(rejection),
        }
    }

    async fn sign_peer(
        &self,
        peer: &MachineId,
        message: proto::SignRequest,
        arrived: Instant,
    ) -> Result<Signature, Rejection> {
        // Values from a peer are logged only after they were checked.
        let certificate = message.certificate.parse::<CertId>().map_or("malformed".to_owned(), |id| id.to_string());
        let (scheme, trace) = (message.scheme, message.traceparent.get(3..35).unwrap_or_default().to_owned());
        let (requester, relay_to) = relay::logged(&message);
        let client = message.client.parse::<CertId>().ok().map(tracing::field::display);
        let answer = self.sign_checked(peer, message, arrived).await;
        // A refused peer can repeat its request at any rate: its log lines must not crowd out others.
        if answer.is_err() && !self.params.rates.may_log_rejection(peer) {
            return answer;
        }
        let result = answer.as_ref().map_or_else(|rejection| rejection.word(), |_| SIGNED);
        let scheme = Scheme::from_code(scheme).map_or("none", Scheme::as_str);
        let trace = trace.escape_default();
        tracing::info!(%peer, requester, relay_to, client, %certificate, scheme, result, trace_id = %trace, "a peer asked for a signature");
        answer
    }

    async fn sign_checked(
        &self,
        peer: &MachineId,
        mut message: proto::SignRequest,
        arrived: Instant,
    ) -> Result<Signature, Rejection> {
        let machine = self.admitted(peer)?;
        self.params.rates.take_peer(peer)?;
        self.check_serves(peer)?;
        self.params.records.may_sign_for_others()?;
        let sender = self.sender(&machine, &mut message)?;
        let request = SignRequest::try_from(message)?;
        let (zone, id) = named(&request)?;
        let cert = self.params.records.cert_shown(&zone, &id, &request.spki_sha256)?;
        if !Self::may_ask(&machine, &cert) {
            return refuse(RejectionCode::NotPermitted, format!("`served_by` leaves {peer} out"));
        }
        self.check_other(&sender, &cert)?;
        check_shape(&cert, &request)?;
        self.check_input(&cert, &request, Some(&machine.machine.data_center))?;
        if let Sender::Member(to) = &sender {
            let holders = self.params.records.holders(&cert);
            return self.params.router.relay(peer, to, &request, &holders, arrived + request.budget).await;
        }
        self.check_throttle(&zone)?;
        self.params.rates.take_key(peer, &zone, &id)?;
        if cert.key_server.is_some() {
            return self.ask_key_server(&cert, &request, arrived).await;
        }
        // If the keyring refuses, this is the answer: the request is not forwarded again.
        let key = match self.params.keys.key(&cert).await {
            Err(_) if simulation::is_planted("second-hop") => {
                let holders = self.params.records.holders(&cert);
                return self.params.router.sign(&request, &holders, arrived + request.budget).await;
            }
            found => found?,
        };
        self.sign_here(&zone, key, request, arrived, Lane::Forwarded).await
    }

    /// Signs for a probe, on this machine or on another one. A probe passes the same checks, queues and router as the
    /// request of a local service. It is not counted as one, so a failing canary raises no alert about visitors.
    ///
    /// # Errors
    /// The rejection that a terminator would get.
    pub async fn sign_canary(&self, request: SignRequest) -> Result<Signature, Rejection> {
        let (arrived, us) = (self.params.clock.now(), Caller::Local(rustix::process::getuid().as_raw()));
        let mut permit = self.permit(&us, None, request.scheme.code().into())?;
        self.sign_local(request.into(), arrived, &mut SignPath::Local, &mut permit).await
    }

    /// Refuses everything but the message of a TLS handshake. The holder of a key checks this itself: it does not trust
    /// the machine that forwards a request. The exception is a request for a Keyless client: `listener` is the data
    /// center of the edge node that asks, and none for a local service.
    fn check_input(
        &self,
        cert: &CertView,
        request: &SignRequest,
        listener: Option<&DataCenterId>,
    ) -> Result<(), Rejection> {
        if let Some(client) = &request.client {
            return self.check_client(client, cert, listener);
        }
        let problem = match &request.input {
            Input::Digest(_) => "digest: only unhashed TLS handshakes are signed".to_owned(),
            Input::Message(message) => match handshake::check(request.scheme, message) {
                Ok(_) => return Ok(()),
                Err(problem) => format!("message: only TLS handshakes are signed; this is refused: {problem}"),
            },
        };
        refuse(RejectionCode::BadScheme, problem)
    }

    /// Refuses a request above an operator's limit for its zone.
    fn check_throttle(&self, zone: &ZoneId) -> Result<(), Rejection> {
        match self.params.records.throttle(zone) {
            Some(per_second) => self.params.rates.take_throttled(zone, per_second),
            None => Ok(()),
        }
    }

    /// The record of a peer that may make requests.
    fn admitted(&self, peer: &MachineId) -> Result<Arc<MachineView>, Rejection> {
        if self.params.records.is_revoked(peer) {
            return refuse(RejectionCode::NotPermitted, format!("{peer} is revoked"));
        }
        let unknown = || Rejection::new(RejectionCode::NotPermitted, format!("there is no machine {peer}"));
        self.params.records.machine(peer).ok_or_else(unknown)
    }

    /// Refuses a machine that a restriction with `no_serving` excludes.
    fn check_serves(&self, machine: &MachineId) -> Result<(), Rejection> {
        if self.params.records.may_serve(machine) {
            return Ok(());
        }
        refuse(RejectionCode::NotPermitted, format!("a restriction forbids {machine} to request signatures"))
    }

    /// Do the machine's attributes in its newest generation satisfy the certificate's `served_by`?
    fn may_ask(machine: &MachineView, cert: &CertView) -> bool {
        let Some(policy) = &cert.served_by else { return true };
        machine.newest().is_some_and(|attributes| policy.is_satisfied_by(attributes))
    }

    /// Asks the key server for a local service. If this machine does not dial it, or gets no signature, the router asks
    /// machines that do: they may have another way to it.
    ///
    /// Invariant: a request that waits for a key server holds no permit that local keys need. A peer gets its answer
    /// before its own time limit, so it never takes a silent key server for a silent machine.
    async fn ask_key_server_or_peers(
        &self,
        cert: &CertRef,
        request: &SignRequest,
        arrived: Instant,
        permit: &mut RequestPermit,
    ) -> Result<Signature, Rejection> {
        *permit = RequestPermit::Remote(self.open_remote.admit(cert.cert.zone.clone()));
        let asking = async {
            let own = match self.ask_key_server(cert, request, arrived).await {
                Err(rejection) if rejection.code == RejectionCode::NotPermitted => None,
                Err(rejection) if rejection.code == RejectionCode::KeyServer => Some(rejection.message),
                answer => return answer,
            };
            let holders = self.params.records.holders(cert);
            self.params.router.sign_unhedged(request, &holders, arrived + request.budget).await.map_err(|rejection| {
                let reported = rejection.tried.iter().find(|attempt| attempt.code() == RejectionCode::KeyServer);
                match own.or_else(|| reported.map(|attempt| attempt.message.clone())) {
                    Some(message) => Rejection { code: RejectionCode::KeyServer, message, ..rejection },
                    None => rejection,
                }
            })
        };
        tokio::select! {
            biased;
            answer = asking => answer,
            () = permit.revoked() => refuse(RejectionCode::Overloaded, "too many requests wait for other machines"),
        }
    }

    /// Asks the key server over this machine's own connections.
    async fn ask_key_server(
        &self,
        cert: &CertRef,
        request: &SignRequest,
        arrived: Instant,
    ) -> Result<Signature, Rejection> {
        // The last third is for the way back to a peer, or for other machines' attempts.
        let deadline = arrived + request.budget * 2 / 3;
        Ok(self.attributed(self.params.keys.ask_key_server(cert, request, deadline).await?))
    }

    async fn sign_here(
        &self,
        zone: &ZoneId,
        key: Arc<SigningKey>,
        request: SignRequest,
        arrived: Instant,
        lane: Lane,
    ) -> Result<Signature, Rejection> {
        let SignRequest { scheme, input, budget, .. } = request;
        let work = Work { zone: zone.clone(), key, scheme, input, deadline: arrived + budget, lane };
        let signature =
            self.params.signer.sign(work).await.inspect_err(|rejection| self.params.rates.warn(zone, rejection))?;
        Ok(self.attributed(Signature { signature: signature.into(), ..Signature::default() }))
    }

    /// Names this machine as the one that signed.
    fn attributed(&self, signature: Signature) -> Signature {
        Signature { machine: self.params.me.to_string(), data_center: self.params.data_center.to_string(), ..signature }
    }
}

fn named(request: &SignRequest) -> Result<(ZoneId, CertId), Rejection> {
    let malformed =
        |error: cinnabar_authority_api::NameError| Rejection::new(RejectionCode::Malformed, error.to_string());
    Ok((request.zone.parse().map_err(malformed)?, request.certificate.parse().map_err(malformed)?))
}

/// Checks that the request names the certificate's public key, a TLS version of its site, and a scheme for this kind of
/// key.
fn check_shape(cert: &CertView, request: &SignRequest) -> Result<(), Rejection> {
    if cert.cert.spki_sha256 != request.spki_sha256 {
        return refuse(RejectionCode::UnknownCertificate, "the certificate has another public key now");
    }
    let is_tls12 = || match &request.input {
        Input::Message(message) => handshake::check(request.scheme, message) == Ok(handshake::Version::Tls12),
        Input::Digest(_) => false,
    };
    // The requester chooses most bytes of this message, so a site without TLS 1.2 does not take the risk.
    if cert.cert.tls.min_tls_version == TlsVersion::Tls13 && is_tls12() {
        return refuse(RejectionCode::BadScheme, "message: the site does not allow TLS 1.2");
    }
    if fits(cert.cert.key_type, request.scheme) {
        return Ok(());
    }
    // In TLS 1.2, an ECDSA scheme names only the hash: RFC 5246 section 7.4.1.4.1.
    if request.scheme.is_ecdsa() && matches!(cert.cert.key_type, KeyType::P256 | KeyType::P384) && is_tls12() {
        return Ok(());
    }
    let problem = format!("scheme: {} is not for {}", request.scheme, cert.cert.key_type);
    refuse(RejectionCode::BadScheme, problem)
}

/// Does a scheme fit a kind of key in every TLS version? RFC 8446 section 4.2.3: each curve has one hash.
pub const fn fits(key: KeyType, scheme: Scheme) -> bool {
    use Scheme::{
        EcdsaSecp256r1Sha256, EcdsaSecp384r1Sha384, Ed25519, RsaPkcs1Sha256, RsaPkcs1Sha384, RsaPkcs1Sha512,
        RsaPssRsaeSha256, RsaPssRsaeSha384, RsaPssRsaeSha512,
    };
    match scheme {
        RsaPkcs1Sha256 | RsaPkcs1Sha384 | RsaPkcs1Sha512 | RsaPssRsaeSha256 | RsaPssRsaeSha384 | RsaPssRsaeSha512 => {
            matches!(key, KeyType::Rsa(_))
        }
        EcdsaSecp256r1Sha256 => matches!(key, KeyType::P256),
        EcdsaSecp384r1Sha384 => matches!(key, KeyType::P384),
        Scheme::EcdsaSecp521r1Sha512 => false,
        Ed25519 => matches!(key, KeyType::Ed25519),
    }
}

#[tonic::async_trait]
impl SignerRpc for SignService {
    async fn sign(&self, request: Request<proto::SignRequest>) -> Result<Response<Signature>, Status> {
        let caller = self.caller(&request)?;
        if let Some(connection) = request.extensions().get::<PeerPermit>() {
            connection.renew();
        }
        Ok(Response::new(self.sign_one(caller, request.into_inner()).await?))
    }

    type SignStreamStream = Answers<Answered>;

    async fn sign_stream(
        &self,
        request: Request<Streaming<proto::SignRequest>>,
    ) -> Result<Response<Self::SignStreamStream>, Status> {
        let caller = self.caller(&request)?;
        let stream = match &caller {
            Caller::Local(_) => self.local_streams.admit(caller.clone()),
            Caller::Peer(peer) => {
                self.admitted(peer)?;
                self.peer_streams.admit(caller.clone())
            }
        };
        let connection = request.extensions().get::<PeerPermit>().cloned();
        let (sender, answers, cut) = answers(ANSWERS_QUEUED_MAX);
        let Some(service) = self.itself.upgrade() else {
            return Err(Rejection::new(RejectionCode::Internal, "the node is stopping").into());
        };
        self.params.shutdown.spawn(service.serve(caller, request.into_inner(), connection, stream, sender, cut));
        Ok(Response::new(answers))
    }
}

#[tonic::async_trait]
impl PeerRpc for SignService {
    async fn probe(&self, request: Request<proto::ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        let Caller::Peer(peer) = self.caller(&request)? else {
            return Err(Rejection::new(RejectionCode::NotPermitted, "only edge nodes probe").into());
        };
        self.admitted(&peer)?;
        let signs = self.params.records.may_sign_for_others().is_ok();
        Ok(Response::new(ProbeResponse { signs, routes: self.params.router.routes(&peer) }))
    }
}
