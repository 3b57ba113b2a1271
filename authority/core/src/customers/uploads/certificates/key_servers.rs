//! Certificates whose private key stays on the customer's key server.
//!
//! Flow: in place of `private_key`, the customer sends the server's addresses and CA, and a client certificate with its
//! key. That key is wrapped where the private key would be, so policies and rotations treat both alike. The rest is a
//! `keyserver/` record, written in the log entry of the certificate.
//! Invariant: edge nodes log in with a key that the registrant supplied, never with one that all customers share. So
//! a zone that names another customer's key server gets no more from it than it could get alone.

use bytes::Bytes;
use cinnabar_authority_api::http::{SecretText, UploadRequest};
use cinnabar_authority_api::limits::KEY_SERVER_ADDRESSES_MAX;
use cinnabar_authority_api::records::KeyServer;
use cinnabar_authority_api::{CertId, RecordKey, ZoneId};

use crate::customers::uploads::{Upload, Uploads};
use crate::input::certificate::{self, CertificateError, Checked, Field};
use crate::input::fields::missing;
use crate::problem::{Code, Problem, echo};
use crate::records::publisher::Plan;
use crate::records::record_index::RecordIndex;

/// The fields of an upload that name a key server.
#[derive(Debug)]
pub struct Registration {
    addresses: Vec<String>,
    ca: String,
    client_certificate: String,
    client_key: SecretText,
}

impl Registration {
    /// Takes all four fields, or none.
    ///
    /// # Errors
    /// `missing-field`.
    pub fn take(upload: &mut UploadRequest) -> Result<Option<Self>, Problem> {
        let (key, addresses) = (upload.client_key.take(), std::mem::take(&mut upload.key_servers));
        let (ca, client) = (upload.key_server_ca.take(), upload.client_certificate.take());
        if key.is_none() && addresses.is_empty() && ca.is_none() && client.is_none() {
            return Ok(None);
        }
        let missing = |name: &str| {
            missing(name).hint("`key_servers`, `key_server_ca`, `client_certificate` and `client_key` go together.")
        };
        Ok(Some(Self {
            addresses: Some(addresses).filter(|found| !found.is_empty()).ok_or_else(|| missing("key_servers"))?,
            ca: ca.ok_or_else(|| missing("key_server_ca"))?,
            client_certificate: client.ok_or_else(|| missing("client_certificate"))?,
            client_key: key.ok_or_else(|| missing("client_key"))?,
        }))
    }

    fn check_addresses(&self) -> Result<(), Problem> {
        if self.addresses.len() > KEY_SERVER_ADDRESSES_MAX {
            let detail = format!("`key_servers` may have {KEY_SERVER_ADDRESSES_MAX} addresses.");
            return Err(Problem::new(Code::InvalidField, detail).at("/key_servers"));
        }
        for (n, address) in self.addresses.iter().enumerate() {
            if KeyServer::split(address).is_none() || self.addresses[..n].contains(address) {
                let detail = format!("`{}` is not host:port, or is listed twice.", echo(address));
                return Err(Problem::new(Code::InvalidField, detail)
                    .at(format!("/key_servers/{n}"))
                    .hint("Write it in lower case, such as keys.shop.example:2407 or [2001:db8::1]:2407."));
            }
        }
        Ok(())
    }
}

/// Checks the key server of an upload, if it names one. Its client key becomes the secret of `checked`.
pub(super) fn check(
    upload: &Upload,
    zone: &ZoneId,
    id: &CertId,
    checked: &mut Checked,
    now_s: u64,
) -> Result<Option<KeyServer>, Problem> {
    let Some(sent) = &upload.key_server else { return Ok(None) };
    if checked.private_key_pkcs8.is_some() {
        let detail = "`private_key` and `key_servers` exclude each other.";
        return Err(Problem::new(Code::InvalidField, detail).at("/private_key").hint("Leave one of them out."));
    }
    sent.check_addresses()?;
    let ca = certificate::check_anchors(&sent.ca).map_err(|error| in_field(&error, "key_server_ca"))?;
    let client = certificate::check_client(&sent.client_certificate, sent.client_key.expose(), now_s);
    let client = client.map_err(|error| match error.field() {
        Field::Certificate => in_field(&error, "client_certificate"),
        Field::PrivateKey => in_field(&error, "client_key"),
    })?;
    if client.spki_sha256 == checked.spki_sha256 {
        let detail = "`client_key` is the private key of `certificate`, which must stay on the key server.";
        return Err(Problem::new(Code::InvalidField, detail).at("/client_key").hint("Create another key pair."));
    }
    checked.private_key_pkcs8 = Some(client.key_pkcs8);
    let shared = |chain: Vec<Vec<u8>>| chain.into_iter().map(Bytes::from).collect();
    let (zone, id, addresses) = (zone.clone(), id.clone(), sent.addresses.clone());
    Ok(Some(KeyServer { zone, id, addresses, ca: shared(ca), client_chain: shared(client.chain) }))
}

/// The problem of a certificate or a key that came in another field than the usual one.
fn in_field(error: &CertificateError, field: &str) -> Problem {
    let detail = error.to_string().replace(&error.field().to_string(), &format!("`{field}`"));
    Problem::new(error.code(), detail).at(format!("/{field}"))
}

/// Is the private key of this certificate on a key server?
pub(super) fn is_registered(record_index: &RecordIndex, zone: &ZoneId, id: &CertId) -> bool {
    record_index.standing(&RecordKey::KeyServer(zone.clone(), id.clone())).live
}

/// Plans the deletion of a certificate's key server, if it has one.
pub(super) fn end(record_index: &RecordIndex, plan: &mut Plan, zone: &ZoneId, id: &CertId) {
    if is_registered(record_index, zone, id) {
        plan.end::<KeyServer>(RecordKey::KeyServer(zone.clone(), id.clone()));
    }
}

impl Uploads {
    /// The addresses of a certificate's key server; none if its key is stored.
    pub(super) async fn key_servers(&self, zone: &ZoneId, id: &CertId) -> Result<Option<Vec<String>>, Problem> {
        if !is_registered(&self.publisher.record_index().read(), zone, id) {
            return Ok(None);
        }
        let found = self.publisher.read::<KeyServer>(&RecordKey::KeyServer(zone.clone(), id.clone())).await?;
        Ok(found.and_then(|found| found.into_content()).map(|record| record.addresses))
    }

    /// Refuses a deployment that would store a key which its owner keeps on a key server: hooks send it unasked.
    pub(super) fn check_stays_home(&self, zone: &ZoneId, id: &CertId, upload: &Upload) -> Result<(), Problem> {
        let has_key = upload.private_key.is_some() || upload.prewrapped_key.is_some();
        if !has_key || !is_registered(&self.publisher.record_index().read(), zone, id) {
            return Ok(());
        }
        let detail = format!("The key of certificate {id} is on a key server; `private_key` was not stored.");
        Err(Problem::new(Code::InvalidField, detail)
            .at("/private_key")
            .hint("Send `key_servers` in its place. To store the key, replace the certificate under its id."))
    }
}
