//! Deployment: a renewed certificate replaces the one for the same names, as the hooks of ACME clients need it.
//!
//! Flow: the zone's certificates for the names of the new one decide whether it is already stored, replaces another, or
//! is the first for its names.
//! Invariant: a renewal keeps the policy. If it is not clear which certificate is renewed, nothing is stored without an
//! explicit policy: a missing policy would mean everywhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cinnabar_authority_api::http::{Deployed, Outcome};
use cinnabar_authority_api::{CertId, Hostname, ZoneId};

use crate::customers::uploads::{FEW_HOLDERS, Upload, Uploads};
use crate::digest::sha256;
use crate::input::certificate::{self, Checked};
use crate::problem::{Code, Problem};
use crate::records::record_index::{CertInfo, RecordIndex};

/// The zone's certificates for the names of a new one.
enum ExistingCert {
    /// The certificate itself.
    Same(CertId),
    /// The certificate that it renews.
    Renewed(CertId),
    /// Others, none of which it renews.
    Others(CertId),
    /// None.
    Nothing,
}

impl Uploads {
    /// Replaces the certificate that this one renews, or stores it as a new one. Sending it again changes nothing.
    ///
    /// # Errors
    /// As [`Uploads::create`] and [`Uploads::replace`]; `missing-field` if a policy is needed.
    pub async fn deploy(self: &Arc<Self>, actor: &str, zone: &ZoneId, mut upload: Upload) -> Result<Deployed, Problem> {
        let (fresh, found) = self.existing(zone, &upload).await?;
        if !matches!(found, ExistingCert::Same(_)) {
            // The key of a key server must not be stored for other names either.
            let key_id = certificate::key_id(&fresh.chain[0]);
            let same_key: Vec<CertId> =
                self.publisher.record_index().read().key_pairs().of(zone, key_id).flatten().cloned().collect();
            same_key.iter().try_for_each(|id| self.check_stays_home(zone, id, &upload))?;
        }
        let is_changed = upload.policy.is_some() || upload.served_by.is_some() || upload.key_server.is_some();
        let is_changed = is_changed || upload.http2.is_some() || upload.min_tls_version.is_some();
        match found {
            ExistingCert::Same(id) if !is_changed => {
                let certificate = self.get(zone, &id).await?;
                Ok(Deployed { outcome: Outcome::Unchanged, certificate, warnings: Vec::new(), index: 0, before: None })
            }
            ExistingCert::Same(id) | ExistingCert::Renewed(id) => {
                self.check_stays_home(zone, &id, &upload)?;
                if upload.policy.is_none() {
                    // The owner already knows that few data centers hold the key. If the renewal failed because of it,
                    // the certificate would expire.
                    upload.acknowledge.push(FEW_HOLDERS.to_owned());
                }
                Ok(Deployed::new(Outcome::Replaced, self.replace(actor, zone, &id, upload).await?))
            }
            ExistingCert::Others(id) if upload.policy.is_none() => Err(needs_policy(&id)),
            ExistingCert::Others(_) | ExistingCert::Nothing => {
                Ok(Deployed::new(Outcome::Stored, self.create(actor, zone, upload).await?))
            }
        }
    }

    /// The certificate that a deployment would replace; none if it would store a new one.
    ///
    /// # Errors
    /// The codes of certificates; `missing-field` if a policy is needed.
    pub async fn renewed_by(self: &Arc<Self>, zone: &ZoneId, upload: &Upload) -> Result<Option<CertId>, Problem> {
        match self.existing(zone, upload).await?.1 {
            ExistingCert::Same(id) | ExistingCert::Renewed(id) => Ok(Some(id)),
            ExistingCert::Others(id) if upload.policy.is_none() => Err(needs_policy(&id)),
            ExistingCert::Others(_) | ExistingCert::Nothing => Ok(None),
        }
    }

    async fn existing(self: &Arc<Self>, zone: &ZoneId, upload: &Upload) -> Result<(Checked, ExistingCert), Problem> {
        self.zone(zone)?;
        let missing = || Problem::new(Code::MissingField, "`certificate` is missing.").at("/certificate");
        let (chain, now_s) = (upload.certificate.clone().ok_or_else(missing)?, self.env.clock.unix_ms() / 1_000);
        let fresh = self.blocking(move |_| certificate::check(&chain, None, now_s).map_err(|error| error.problem()));
        let fresh = fresh.await?;
        let found = find(&self.publisher.record_index().read(), zone, &fresh);
        Ok((fresh, found))
    }
}

fn needs_policy(other: &CertId) -> Problem {
    let detail = format!("Certificate {other} has some of these names, and this one does not renew it.");
    Problem::new(Code::MissingField, detail)
        .at("/policy")
        .hint("Specify a policy for this one, or replace the other one under its id.")
}

/// A certificate renews another one with the same kind of key if it has all of its names. Of several, it renews the one
/// with the most names, then the latest upload.
fn find(record_index: &RecordIndex, zone: &ZoneId, fresh: &Checked) -> ExistingCert {
    if let Some(id) = record_index.cert_with_leaf(zone, &sha256(&fresh.chain[0])) {
        return ExistingCert::Same(id.clone());
    }
    let names: BTreeSet<&Hostname> = fresh.hostnames.iter().collect();
    let candidates = names.iter().flat_map(|name| record_index.names().of(name)).filter(|found| found.zone == *zone);
    let certs =
        candidates.filter_map(|found| Some((&found.id, record_index.certs().get(&(zone.clone(), found.id.clone()))?)));
    let certs: BTreeMap<&CertId, &CertInfo> = certs.collect();
    let is_renewed = |info: &CertInfo| {
        info.key_type.kind() == fresh.key_type.kind() && info.hostnames.iter().all(|name| names.contains(name))
    };
    let renewed = certs.iter().filter(|(_, info)| is_renewed(info));
    match renewed.max_by_key(|(_, info)| (info.hostnames.len(), info.candidate.uploaded_ms)) {
        Some((id, _)) => ExistingCert::Renewed((*id).clone()),
        None => certs.keys().next().map_or(ExistingCert::Nothing, |id| ExistingCert::Others((*id).clone())),
    }
}
