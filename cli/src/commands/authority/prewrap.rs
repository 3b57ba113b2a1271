//! `--prewrap`: encrypts a private key on this machine, so that the authority receives it only wrapped.
//!
//! Flow: the authority offers the policy's public key; the key is wrapped to it, and signs the result; the upload has
//! both in place of the key. If the policy's key or the certificate changes in between, all of this is repeated.
//! Invariant: no request contains the key in clear, and a key of another certificate is not sent at all.

use base64ct::{Base64, Encoding};
use cinnabar_authority_api::http::{PrewrapRequest, PrewrappedKeyUpload, SecretText, UploadRequest};
use cinnabar_authority_api::prewrap::Offer;
use cinnabar_keyless::SigningKey;
use cinnabar_runtime::env::SystemRng;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::Reply;
use super::rest::{AuthorityArgs, Call};
use crate::commands::error::{CliError, failed};

/// Most offers that one upload requests.
const OFFERS_MAX: u32 = 3;

/// Options for prewrapping a key.
#[derive(clap::Args)]
pub struct Prewrap {
    /// Encrypt the key on this machine; the authority does not receive it in clear.
    #[arg(long, conflicts_with = "addresses")]
    prewrap: bool,
    /// Prewrap only to this public key of the policy, which an earlier --prewrap printed.
    #[arg(long, value_name = "HEX", requires = "prewrap")]
    policy_key: Option<String>,
}

/// The destination of an upload.
pub struct Target<'a> {
    /// The zone.
    pub zone: &'a str,
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path: String,
    /// The fields of the offer's request that find the certificate to replace.
    pub offer: PrewrapRequest,
}

impl Target<'_> {
    fn call(&self, body: &UploadRequest) -> Call<'static> {
        Call { secrets: &["private_key", "client_key"], ..Call::send(self.method.clone(), &self.path, body) }
    }
}

impl Prewrap {
    /// Sends an upload, with its key prewrapped if the options say so. `index` returns the log entry of a response. If
    /// the key was stored, the response's JSON names the policy's key in `prewrapped_to`.
    pub fn send<T: DeserializeOwned>(
        &self,
        at: &AuthorityArgs,
        target: &Target<'_>,
        body: &mut UploadRequest,
        index: fn(&T) -> u64,
    ) -> Result<Option<Reply<T>>, CliError> {
        if !self.prewrap {
            return at.call(&target.call(body));
        }
        if at.curl {
            return Err(CliError::Usage("--curl: --prewrap makes two calls, and computes between them".to_owned()));
        }
        let pem = body.private_key.take().ok_or_else(|| CliError::Usage("--prewrap needs --key-file".to_owned()))?;
        let sent = self.send_prewrapped(at, target, body, &pem);
        // The caller may repeat the upload.
        body.private_key = Some(pem);
        Ok(sent?.map(|(Reply { json, body }, key)| Reply { json: with_policy_key(json, index(&body), key), body }))
    }

    /// Sends a body that has no `private_key`; also returns the policy's key.
    fn send_prewrapped<T: DeserializeOwned>(
        &self,
        at: &AuthorityArgs,
        target: &Target<'_>,
        body: &mut UploadRequest,
        pem: &SecretText,
    ) -> Result<Option<(Reply<T>, String)>, CliError> {
        let (zone, query) = (target.zone, target.path.find('?').map_or("", |at| &target.path[at..]));
        let key = Key::read(pem.expose(), query.contains("dry_run=true"))?;
        if body.certificate.as_ref().is_some_and(|chain| chain.contains("PRIVATE KEY")) {
            let message = "--certificate: the file contains a private key, which would be sent in clear; remove it";
            return Err(CliError::Usage(message.to_owned()));
        }
        let (certificate, policy, id) = (body.certificate.clone(), body.policy.clone(), target.offer.id.clone());
        let (deploy, acknowledge) = (target.offer.deploy, body.acknowledge.clone());
        let question = PrewrapRequest { certificate, policy, id, deploy, acknowledge };
        let question = Call::post(format!("/v1/zones/{zone}/certificates:prewrap{query}"), &question);
        let mut offers = 0;
        loop {
            let Some(Reply { body: offer, .. }) = at.call::<Offer>(&question)? else { return Ok(None) };
            offers += 1;
            body.prewrapped_key = Some(key.prewrap(&offer, zone, self.policy_key.as_deref())?);
            match at.call(&target.call(body)) {
                Err(CliError::Refused(rejection))
                    if rejection.problem["pointer"] == "/prewrapped_key" && offers < OFFERS_MAX => {}
                other => return Ok(other?.map(|answer| (answer, offer.policy_key))),
            }
        }
    }
}

/// Adds `prewrapped_to` if the upload wrote a log entry. A dry run or an unchanged deployment stores no key, and the
/// offer of a dry run may name a policy key that will never exist.
fn with_policy_key(mut answer: Value, index: u64, policy_key: String) -> Value {
    if index > 0 {
        answer["prewrapped_to"] = policy_key.into();
    }
    answer
}

/// The line about the policy key of a prewrapped upload; empty for other uploads.
pub fn prewrapped_to(answer: &Value) -> String {
    answer["prewrapped_to"].as_str().map(|key| format!("Wrapped  here, to policy key {key}\n")).unwrap_or_default()
}

/// A private key that is ready to be prewrapped.
struct Key {
    pkcs8: Zeroizing<Vec<u8>>,
    /// SHA-256 of its SubjectPublicKeyInfo, hexadecimal.
    fingerprint: String,
    signer: SigningKey,
}

impl Key {
    /// A dry run prewraps zeros: the machines of a policy that was only previewed could open its bytes.
    fn read(pem: &str, dry_run: bool) -> Result<Self, CliError> {
        let signer = SigningKey::from_pem(pem.as_bytes());
        let signer = signer.map_err(|error| CliError::Usage(format!("--key-file: {error}")))?;
        let mut pkcs8 = signer.to_pkcs8().map_err(failed)?;
        if dry_run {
            pkcs8.fill(0);
        }
        let fingerprint = hex::encode(Sha256::digest(signer.public_key_der().map_err(failed)?));
        Ok(Self { pkcs8, fingerprint, signer })
    }

    /// The field `prewrapped_key` for an offer.
    fn prewrap(&self, offer: &Offer, zone: &str, pinned: Option<&str>) -> Result<PrewrappedKeyUpload, CliError> {
        let refused = |problem: String| Err(CliError::Failed(format!("{problem}; the key was not sent")));
        if offer.key_fingerprint != self.fingerprint {
            return refused("--key-file: the private key does not belong to the certificate".to_owned());
        }
        if offer.zone.as_str() != zone {
            return refused(format!("the authority's offer is for zone {}", offer.zone));
        }
        if pinned.is_some_and(|pinned| !pinned.eq_ignore_ascii_case(&offer.policy_key)) {
            return refused(
                "--policy-key: the authority offers another key; ask an operator why it changed".to_owned(),
            );
        }
        let wrapped = offer.wrap(&SystemRng, &self.pkcs8).map_err(failed)?;
        let proof = self.signer.prove(&offer.message(&wrapped)).map_err(failed)?;
        let (wrapped, proof) = (Base64::encode_string(wrapped.as_bytes()), Base64::encode_string(&proof));
        Ok(PrewrappedKeyUpload { ticket: offer.ticket.clone(), policy_key: offer.policy_key.clone(), wrapped, proof })
    }
}

#[cfg(test)]
mod tests {
    use cinnabar_abe::envelope::WrappedSecret;
    use cinnabar_edge_api::{Scheme, handshake};
    use serde_json::json;

    use super::*;

    fn key_and_offer() -> (Key, Offer) {
        let key =
            Key::read(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem(), false)
                .unwrap();
        let offer = json!({
            "cluster": "acme", "zone": "shop", "id": "0".repeat(32), "key_fingerprint": key.fingerprint,
            "policy_id": "1".repeat(64), "policy_key_version": 1, "policy_key": "2".repeat(64), "ticket": "t",
        });
        (key, serde_json::from_value(offer).unwrap())
    }

    #[test]
    fn a_key_is_not_prewrapped_for_a_false_offer() {
        let (key, offer) = key_and_offer();
        key.prewrap(&offer, "shop", Some(&offer.policy_key)).unwrap();
        assert!(key.prewrap(&offer, "shop", Some(&"3".repeat(64))).is_err(), "another key than the pinned one");
        assert!(key.prewrap(&offer, "other", None).is_err());
        for false_offer in [
            Offer { key_fingerprint: "4".repeat(64), ..offer.clone() },
            // Everybody could open a key that is wrapped to a point of low order.
            Offer { policy_key: "0".repeat(64), ..offer.clone() },
            Offer { policy_key: "22".to_owned(), ..offer.clone() },
        ] {
            assert!(key.prewrap(&false_offer, "shop", None).is_err(), "{false_offer:?}");
        }
    }

    #[test]
    fn a_key_in_the_file_of_the_certificate_is_not_sent() {
        let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
        let (certificate, private_key) = (Some(pem.clone()), Some(SecretText::new(pem)));
        let mut body = UploadRequest { certificate, private_key, ..UploadRequest::default() };
        let at = AuthorityArgs::openly("https://127.0.0.1:1".to_owned(), None);
        let sent = Prewrap { prewrap: true, policy_key: None }.send(&at, &target(), &mut body, |_: &()| 0);
        assert!(matches!(sent, Err(CliError::Usage(message)) if message.starts_with("--certificate")));
    }

    fn target() -> Target<'static> {
        Target { zone: "shop", method: Method::POST, path: "/".to_owned(), offer: PrewrapRequest::default() }
    }

    #[test]
    fn every_key_of_an_upload_is_marked_for_redaction() {
        let key = || Some(SecretText::new("key".to_owned()));
        let call = target().call(&UploadRequest { private_key: key(), client_key: key(), ..UploadRequest::default() });
        assert_eq!(Vec::from_iter(call.body.as_ref().unwrap().as_object().unwrap().keys()), call.secrets);
    }

    #[test]
    fn a_dry_run_prewraps_no_key() {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let prewrapped = |dry_run| Key::read(&pair.serialize_pem(), dry_run).unwrap().pkcs8.to_vec();
        assert_eq!(prewrapped(false), pair.serialized_der());
        assert_eq!(prewrapped(true), vec![0; pair.serialized_der().len()]);
    }

    #[test]
    fn only_a_stored_key_is_reported_as_prewrapped() {
        let line = |index| prewrapped_to(&with_policy_key(json!({}), index, "22".to_owned()));
        assert_eq!(line(7), "Wrapped  here, to policy key 22\n");
        assert_eq!(line(0), "");
    }

    #[test]
    fn a_proof_is_no_handshake() {
        let (_, offer) = key_and_offer();
        let message = offer.message(&WrappedSecret::from_bytes(&[1; 49]).unwrap());
        // The offer does not reach these bytes, and they decide.
        assert!(message.starts_with(&[&[b' '; 64][..], b"cinnabar sealed key v1\0"].concat()));
        for length in 0..=message.len() {
            assert!(handshake::check(Scheme::EcdsaSecp256r1Sha256, &message[..length]).is_err());
        }
    }
}
