//! The certificate and the input that a Keyless request means.
//!
//! Invariant: only certificates of the client's zones are found. If a request has an SKI, only that key is used: its
//! certificate id and server name then choose among the certificates with that key.

use cinnabar_authority_api::records::Client;
use cinnabar_authority_api::{CertId, Hostname};
use cinnabar_edge_api::limits::INPUT_BYTES_MAX;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_edge_api::{Input, Rejection, Scheme};
use cinnabar_keyless::{KeyKind, Operation, Request, Selector, Ski};

use crate::record_index::{CertRef, CertView, RecordIndex};
use crate::server::sign::fits;

/// The certificate of a request: by its id, else by its server name, else by its SKI.
pub(super) async fn find(record_index: &RecordIndex, client: &Client, request: &Request) -> Result<CertRef, Rejection> {
    let Selector { ski, server_name, certificate_id } = &request.selector;
    let is_meant = |view: &CertRef| {
        // A certificate on a key server may claim any public key, and must not hide the real one.
        client.zones.contains(&view.cert.zone)
            && view.key_server.is_none()
            && ski.is_none_or(|ski| Ski::of_certificate(&view.cert.chain[0]) == Some(ski))
    };
    if let Some(id) = certificate_id.as_deref().and_then(|id| id.parse::<CertId>().ok())
        && let Some(found) = client.zones.iter().filter_map(|zone| record_index.cert(zone, &id).ok()).find(is_meant)
    {
        return Ok(found);
    }
    if let Some(name) = server_name.as_deref().and_then(|name| name.to_ascii_lowercase().parse::<Hostname>().ok()) {
        // A name has one certificate for each kind of key; the one that fits comes first.
        let serving =
            record_index.serving(&name).unwrap_or_default().into_iter().map(|(_, view)| view).filter(is_meant);
        if let Some(found) = serving.min_by_key(|view| input(view, &request.operation).is_err()) {
            return Ok(found);
        }
    }
    if let Some(ski) = ski {
        for zone in &client.zones {
            let ids = record_index.certs_with_key(zone, *ski).await?;
            if let Some(found) = ids.iter().filter_map(|id| record_index.cert(zone, id).ok()).find(is_meant) {
                return Ok(found);
            }
        }
    }
    let ski = ski.map_or_else(|| "none".to_owned(), |ski| ski.to_string());
    Err(Rejection::new(RejectionCode::UnknownCertificate, format!("its zones do not have the key; SKI: {ski}")))
}

/// The scheme and the input of an operation with this certificate's key.
pub(super) fn input(view: &CertView, operation: &Operation) -> Result<(Scheme, Input), Rejection> {
    let key_type = view.cert.key_type;
    let refused = |problem: String| Rejection::new(RejectionCode::BadScheme, problem);
    if operation.payload().len() > INPUT_BYTES_MAX {
        return Err(refused(format!("payload: at most {INPUT_BYTES_MAX} bytes")));
    }
    let kinds = [KeyKind::Rsa, KeyKind::P256, KeyKind::P384, KeyKind::Ed25519];
    let mut possible = kinds.into_iter().filter_map(|kind| operation.for_key(kind).ok());
    let found = possible.find(|(scheme, _)| fits(key_type, *scheme));
    found.ok_or_else(|| refused(format!("opcode: {:#04x} is not for {key_type}", operation.opcode())))
}
