//! Signatures from the edge node. The handshake waits for them without blocking a thread.
//!
//! Flow: s2n passes a digest and the signature algorithm; the chosen certificate has its zone, id and public key
//! attached; [`EdgeClient::sign_through_restarts`] requests the signature within the remaining time of the handshake.
//! Invariant: nothing is ever decrypted. A client that requests RSA key exchange finds no cipher suite; if there were
//! one, the operation would be refused here.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_daemon::Env;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::proto::Signature;
use cinnabar_edge_api::{Input, Refusal, Scheme, SignRequest};
use parking_lot::Mutex;
use s2n_tls::callbacks::{ConnectionFuture, OperationType, PrivateKeyCallback, PrivateKeyOperation};
use s2n_tls::connection::Connection;
use s2n_tls::enums::{HashAlgorithm, SignatureAlgorithm};
use s2n_tls::error::Error;

use crate::handshake::{Refused, SignedBy, Watch};
use crate::limits::DIGEST_BYTES_MAX;
use crate::metrics::Metrics;

/// Data about a certificate for the edge node; it is attached to the chain that the library chooses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chosen {
    /// The certificate's zone.
    pub zone: String,
    /// Its id.
    pub id: String,
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// Is its key on P-384? Other ECDSA keys are on P-256.
    pub p384: bool,
}

/// Requests signatures from the edge node.
pub struct RemoteKey {
    edge: EdgeClient,
    env: Env,
    metrics: Metrics,
}

impl RemoteKey {
    /// A key that only the edge node has.
    pub const fn new(edge: EdgeClient, env: Env, metrics: Metrics) -> Self {
        Self { edge, env, metrics }
    }

    fn request(
        &self,
        connection: &Connection,
        operation: &PrivateKeyOperation,
        watch: &Watch,
    ) -> Result<SignRequest, Refused> {
        let internal = |error: Error| Refused::Internal(error.to_string());
        let (signature, hash) = match operation.kind().map_err(internal)? {
            OperationType::Sign(signature, hash) => (*signature, *hash),
            _ => {
                self.metrics.decrypt_refused.increment(1);
                return Err(Refused::Signature("decryption is not supported".to_owned()));
            }
        };
        let bytes = operation.input_size().map_err(internal)?;
        if bytes > DIGEST_BYTES_MAX {
            return Err(Refused::Internal(format!("a digest of {bytes} bytes")));
        }
        let mut digest = vec![0; bytes];
        operation.input(&mut digest).map_err(internal)?;
        let none = || Refused::Internal("the library signs for a certificate that is not ours".to_owned());
        let chosen = connection.selected_cert().ok_or_else(none)?;
        let chosen = chosen.application_context::<Chosen>().ok_or_else(none)?;
        let (scheme, digest) = scheme(signature, hash, chosen.p384, digest)
            .ok_or_else(|| Refused::Signature(format!("{signature:?} with {hash:?} is unsupported")))?;
        let budget = watch.deadline.saturating_duration_since(self.env.clock.now());
        Ok(SignRequest {
            id: 0,
            zone: chosen.zone.clone(),
            certificate: chosen.id.clone(),
            spki_sha256: chosen.spki_sha256,
            scheme,
            input: Input::Digest(Bytes::from(digest)),
            budget,
            traceparent: String::new(),
        })
    }
}

impl PrivateKeyCallback for RemoteKey {
    fn handle_operation(
        &self,
        connection: &mut Connection,
        operation: PrivateKeyOperation,
    ) -> Result<Option<Pin<Box<dyn ConnectionFuture>>>, Error> {
        let watch = Watch::of(connection)?;
        let request = self.request(connection, &operation, &watch).map_err(|refused| watch.refuse(refused))?;
        let (edge, env, metrics) = (self.edge.clone(), self.env.clone(), self.metrics.clone());
        let answer = async move {
            let asked = env.clock.now();
            let answer = edge.sign_through_restarts(request).await;
            let waited = env.clock.now().saturating_duration_since(asked);
            metrics.sign_wait_seconds.record(waited);
            answer.map(|signature| (signature, waited))
        };
        Ok(Some(Box::pin(Signing { answer: Mutex::new(Box::pin(answer)), operation: Some(operation), watch })))
    }
}

type Answer = Result<(Signature, Duration), Refusal>;

/// A requested signature. The lock is never locked: it only makes the future `Sync`, which the library requires.
struct Signing {
    answer: Mutex<Pin<Box<dyn Future<Output = Answer> + Send>>>,
    operation: Option<PrivateKeyOperation>,
    watch: Arc<Watch>,
}

impl ConnectionFuture for Signing {
    fn poll(mut self: Pin<&mut Self>, connection: &mut Connection, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let Poll::Ready(answer) = self.answer.get_mut().as_mut().poll(cx) else { return Poll::Pending };
        let (signature, waited) = match answer {
            Ok(answer) => answer,
            Err(refusal) => return Poll::Ready(Err(self.watch.refuse(Refused::Signature(refusal.to_string())))),
        };
        let Some(operation) = self.operation.take() else {
            return Poll::Ready(Err(self.watch.refuse(Refused::Internal("signed twice".to_owned()))));
        };
        let Signature { machine, data_center, remote, signature, .. } = signature;
        let _ = self.watch.signed.set(SignedBy { machine, data_center, remote, waited });
        Poll::Ready(operation.set_output(connection, &signature))
    }
}

/// The scheme of RFC 8446 section 4.2.3, and the digest with the length that the scheme requires.
///
/// In RFC 8446 each curve has one hash; in TLS 1.2 any hash can be used with any curve. ECDSA uses as many bits of a
/// digest as the order of the curve has, as one number (FIPS 186-5 section 6.4.1). So a digest that is cut to that
/// length, or has zeros in front, gives the signature that the client verifies.
fn scheme(
    signature: SignatureAlgorithm,
    hash: HashAlgorithm,
    p384: bool,
    mut digest: Vec<u8>,
) -> Option<(Scheme, Vec<u8>)> {
    let scheme = match (signature, hash) {
        (SignatureAlgorithm::RSA_PKCS1, HashAlgorithm::SHA256) => Scheme::RsaPkcs1Sha256,
        (SignatureAlgorithm::RSA_PKCS1, HashAlgorithm::SHA384) => Scheme::RsaPkcs1Sha384,
        (SignatureAlgorithm::RSA_PKCS1, HashAlgorithm::SHA512) => Scheme::RsaPkcs1Sha512,
        (SignatureAlgorithm::RSA_PSS_RSAE, HashAlgorithm::SHA256) => Scheme::RsaPssRsaeSha256,
        (SignatureAlgorithm::RSA_PSS_RSAE, HashAlgorithm::SHA384) => Scheme::RsaPssRsaeSha384,
        (SignatureAlgorithm::RSA_PSS_RSAE, HashAlgorithm::SHA512) => Scheme::RsaPssRsaeSha512,
        (SignatureAlgorithm::ECDSA, HashAlgorithm::SHA256 | HashAlgorithm::SHA384 | HashAlgorithm::SHA512) => {
            let (scheme, bytes) =
                if p384 { (Scheme::EcdsaSecp384r1Sha384, 48) } else { (Scheme::EcdsaSecp256r1Sha256, 32) };
            digest.truncate(bytes);
            digest.splice(0..0, std::iter::repeat_n(0, bytes - digest.len()));
            scheme
        }
        _ => return None,
    };
    Some((scheme, digest))
}
