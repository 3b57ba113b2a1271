//! The certificates that may serve a name, and its `sni/` record.
//!
//! Flow: an upload or a deletion updates the records of its names in its own log entry, with [`put`] and [`end`].
//! [`run`] checks every name when the authority starts, and rewrites those with a wrong list.
//! [`crate::machines::heal`] restores missing records.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::records::{Cert, Sni, SniCert};
use cinnabar_authority_api::{CertId, Hostname, RecordKey};

use crate::records::publisher::{Plan, PublishError, Publisher};
use crate::records::record_index::RecordIndex;
use crate::records::record_index::names::{Candidate, listed};

/// Names whose records are written in one log entry.
const NAMES_AT_ONCE: usize = 100;
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_secs(10);

/// The upload time of a new chain: later than that of every other certificate for its names, even if the clock went
/// back.
pub fn uploaded_ms(record_index: &RecordIndex, hostnames: &[Hostname], now_ms: u64) -> u64 {
    let latest = hostnames.iter().filter_map(|hostname| record_index.names().of(hostname).first());
    latest.map(|latest| latest.uploaded_ms.saturating_add(1)).fold(now_ms, u64::max)
}

/// Plans the records of a certificate's names, and of the names that it had before.
pub fn put(record_index: &RecordIndex, plan: &mut Plan, cert: &Cert, before: &[Hostname]) {
    let fresh = Candidate::from(cert);
    for hostname in cert.hostnames.iter().chain(before).collect::<BTreeSet<_>>() {
        let fresh = cert.hostnames.contains(hostname).then_some(&fresh);
        name(record_index, plan, &cert.id, fresh, hostname);
    }
}

/// Plans the records of the names of a certificate that is deleted.
pub fn end(record_index: &RecordIndex, plan: &mut Plan, id: &CertId, hostnames: &[Hostname]) {
    hostnames.iter().for_each(|hostname| name(record_index, plan, id, None, hostname));
}

/// Plans the record of a name as if its latest certificate were uploaded again.
pub fn again(record_index: &RecordIndex, plan: &mut Plan, hostname: &Hostname) {
    if let Some(latest) = record_index.names().of(hostname).first() {
        plan.rest_on(RecordKey::Cert(latest.zone.clone(), latest.id.clone()));
        name(record_index, plan, &latest.id, Some(latest), hostname);
    }
}

fn name(record_index: &RecordIndex, plan: &mut Plan, id: &CertId, fresh: Option<&Candidate>, hostname: &Hostname) {
    let others = record_index.names().of(hostname).iter().map(Arc::as_ref).filter(|other| other.id != *id);
    let mut candidates: Vec<&Candidate> = others.chain(fresh).collect();
    candidates.sort_by_key(|candidate| candidate.order());
    let certs = listed(candidates.into_iter());
    let before = record_index.sni(hostname).map(|sni| sni.certs).unwrap_or_default();
    // A changed certificate rewrites even an equal list, so that a concurrent change of this name is planned again.
    let stored = record_index.names().of(hostname).iter().find(|stored| stored.id == *id);
    if certs == before && (certs.is_empty() || stored.map(Arc::as_ref) == fresh) {
        return;
    }
    if certs.is_empty() {
        plan.end::<Sni>(RecordKey::Sni(hostname.clone()));
        return;
    }
    // Another process may have deleted a certificate that is only now listed. And one that leaves the list may be newer
    // than this process knows: the name's record can be read before it.
    let differs = |cert: &&SniCert| cert.id != *id && certs.contains(cert) != before.contains(cert);
    for cert in certs.iter().chain(&before).filter(differs) {
        plan.rest_on(RecordKey::Cert(cert.zone.clone(), cert.id.clone()));
    }
    plan.put(Sni { hostname: hostname.clone(), certs });
}

/// Rewrites every record with a wrong list, and returns when all are correct.
pub async fn run(publisher: &Publisher) {
    let behind: Vec<Hostname> = {
        let record_index = publisher.record_index().read();
        let is_behind = |hostname: &&Hostname| {
            let candidates = record_index.names().of(hostname).iter().map(Arc::as_ref);
            record_index.sni(hostname).is_some_and(|sni| sni.certs != listed(candidates))
        };
        record_index.names().all().filter(is_behind).cloned().collect()
    };
    for names in behind.chunks(NAMES_AT_ONCE) {
        while let Err(error) = write(publisher, names).await {
            tracing::warn!(%error, "cannot update hostnames from their certificates; retrying");
            tokio::time::sleep(PAUSE).await;
        }
    }
    if !behind.is_empty() {
        tracing::info!(names = behind.len(), "hostnames list every certificate that may serve them");
    }
}

async fn write(publisher: &Publisher, names: &[Hostname]) -> Result<(), PublishError> {
    let written = publisher.transact(|record_index| {
        let mut plan = Plan::new();
        for hostname in names {
            again(record_index, &mut plan, hostname);
        }
        Ok::<_, PublishError>((plan, ()))
    });
    written.await.map(drop)
}
