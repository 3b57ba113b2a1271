//! The native calls for certificates.

use cinnabar_authority_api::http::{
    CertView, CertificateAnswer, CertificatePage, Deleted, Deployed, FormerPage, Paging, PrewrapRequest, Undone,
    UploadRequest, Uploaded,
};
use cinnabar_authority_api::prewrap::Offer;
use cinnabar_authority_api::records::TlsVersion;
use cinnabar_authority_api::{CertId, ZoneId};
use futures::{StreamExt, TryStreamExt};

use super::answers::{Answer, Reply};
use super::{Api, Request};
use crate::customers::expiry;
use crate::customers::uploads::certificates::key_servers::Registration;
use crate::customers::uploads::certificates::prewrapped::PrewrappedKey;
use crate::customers::uploads::{Upload, Uploads};
use crate::input::fields::unknown;
use crate::limits::{EXPIRING_DAYS_MAX, LIST_READS_MAX};
use crate::problem::{Code, Problem};
use crate::records::record_index::CertInfo;
use crate::server::cloudflare_types::word;

/// Seconds of a day.
const DAY_S: u64 = 24 * 3600;

/// Adds today's warnings, if this process serves machines. Costs milliseconds for each policy.
async fn with_warnings(api: &Api, certificates: Vec<CertView>) -> Result<Vec<CertificateAnswer>, Problem> {
    let watch = api.watch.get().cloned();
    let shown = api.uploads.blocking(move |uploads| {
        let shown = certificates.into_iter().map(|certificate| {
            let warnings = watch.as_ref().map(|watch| watch.warnings(&certificate.zone, &certificate.id));
            CertificateAnswer {
                acme: uploads.order_of(&certificate.zone, &certificate.id),
                certificate,
                warnings,
                before: None,
            }
        });
        Ok(shown.collect())
    });
    shown.await
}

/// Reads an upload; absent fields are `None`. Only a replacement may have fields about the previous key.
fn parse(request: &Request, replaces: bool) -> Result<Upload, Problem> {
    let mut sent: UploadRequest = request.json()?;
    if sent.compromised.is_some() && !replaces {
        return Err(unknown("compromised"));
    }
    let versions = [("1.2", TlsVersion::Tls12), ("1.3", TlsVersion::Tls13)];
    Ok(Upload {
        prewrapped_key: sent.prewrapped_key.take().map(PrewrappedKey::parse).transpose()?,
        key_server: Registration::take(&mut sent)?,
        private_key: sent.private_key,
        certificate: sent.certificate,
        policy: sent.policy,
        policy_pointer: "/policy",
        served_by: sent.served_by,
        http2: sent.http2,
        min_tls_version: word(sent.min_tls_version, "min_tls_version", &versions)?,
        acknowledge: sent.acknowledge,
        compromised: sent.compromised.unwrap_or(false),
        ..Upload::default()
    })
}

pub(super) async fn create(request: Request) -> Reply<Uploaded> {
    let zone = request.zone()?;
    let dry_run = request.query.flag("dry_run")?;
    let upload = Upload { dry_run, ..parse(&request, false)? };
    let uploaded = request.api.uploads.create_or_complete(&request.actor(), &zone, upload).await?;
    if dry_run {
        return Answer::ok(&uploaded);
    }
    let location = format!("/v1/zones/{zone}/certificates/{}", uploaded.certificate.id);
    Answer::created(&uploaded, location)
}

pub(super) async fn replace(request: Request) -> Reply<Uploaded> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("certificate")?);
    let dry_run = request.query.flag("dry_run")?;
    let upload = Upload { dry_run, ..parse(&request, true)? };
    Answer::ok(&request.api.uploads.replace_or_complete(&request.actor(), &zone, &id, upload).await?)
}

pub(super) async fn deploy(request: Request) -> Reply<Deployed> {
    let zone = request.zone()?;
    let dry_run = request.query.flag("dry_run")?;
    let upload = Upload { dry_run, ..parse(&request, false)? };
    Answer::ok(&request.api.uploads.deploy(&request.actor(), &zone, upload).await?)
}

pub(super) async fn offer(request: Request) -> Reply<Offer> {
    let (zone, uploads) = (request.zone()?, request.api.uploads.clone());
    let dry_run = request.query.flag("dry_run")?;
    let PrewrapRequest { certificate, policy, id, deploy: is_deployment, acknowledge } = request.json()?;
    let upload = Upload { certificate, policy, acknowledge, dry_run, ..Upload::default() };
    let replaces = match id {
        Some(_) if is_deployment => {
            return Err(Problem::new(Code::ExclusiveFields, "`id` and `deploy` exclude each other.").at("/deploy"));
        }
        Some(id) => Some(id.parse().map_err(|_| crate::problem::not_found("certificate"))?),
        None if is_deployment => uploads.renewed_by(&zone, &upload).await?,
        None => None,
    };
    Answer::ok(&uploads.offer(&request.actor(), &zone, replaces, upload).await?)
}

pub(super) async fn undo(request: Request) -> Reply<Undone> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("certificate")?);
    let words = request.query.get("acknowledge").into_iter().flat_map(|words| words.split(','));
    let acknowledge: Vec<String> = words.map(str::to_owned).collect();
    Answer::ok(&request.api.uploads.undo(&request.actor(), &zone, &id, &acknowledge).await?)
}

pub(super) async fn get(request: Request) -> Reply<CertificateAnswer> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("certificate")?);
    let mut view = request.api.uploads.get(&zone, &id).await?;
    view.active_on = request.api.machines.as_ref().and_then(|machines| machines.active_on(&zone, &id));
    let mut answers = with_warnings(&request.api, vec![view]).await?;
    answers[0].before = request.api.uploads.earlier_access(&zone, &id);
    Answer::ok(&answers[0])
}

pub(super) async fn former(request: Request) -> Reply<FormerPage> {
    let (zone, paging) = (request.zone()?, request.query.paging()?);
    Answer::ok(&request.api.uploads.blocking(move |uploads| uploads.former_certificates(&zone, paging)).await?)
}

pub(super) async fn delete(request: Request) -> Reply<Deleted> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("certificate")?);
    Answer::ok(&request.api.uploads.delete(&request.actor(), &zone, &id).await?)
}

pub(super) async fn list(request: Request) -> Reply<CertificatePage> {
    let zone = request.zone()?;
    answer(request, Some(&zone)).await
}

/// Lists the certificates of all zones.
pub(super) async fn list_all(request: Request) -> Reply<CertificatePage> {
    answer(request, None).await
}

async fn answer(request: Request, zone: Option<&ZoneId>) -> Reply<CertificatePage> {
    let paging = request.query.paging()?;
    let days = request.query.number("expiring_days", 0, EXPIRING_DAYS_MAX)?;
    let expiring_s = days.map(|days| request.api.env.clock.unix_ms() / 1000 + days * DAY_S);
    let (certificates, total) = page(&request.api.uploads, zone, expiring_s, paging).await?;
    let certificates = with_warnings(&request.api, certificates).await?;
    Answer::ok(&CertificatePage { certificates, paging, total })
}

/// One page of the certificates of one zone or, without a zone, of all, in the order of their ids, and the total
/// number. With `expiring_s`: only those that expire by then and are needed.
pub(super) async fn page(
    uploads: &Uploads,
    zone: Option<&ZoneId>,
    expiring_s: Option<u64>,
    paging: Paging,
) -> Result<(Vec<CertView>, usize), Problem> {
    let (mut keys, mut total, wanted) = (Vec::new(), 0, paging.range(usize::MAX));
    {
        let record_index = uploads.publisher.record_index().read();
        if zone.is_some_and(|zone| !record_index.zones().contains_key(zone)) {
            return Err(crate::problem::not_found("zone"));
        }
        let mut count = |zone: &ZoneId, id: &CertId, info: &CertInfo| {
            if expiring_s.is_none_or(|at_s| expiry::ends_by(&record_index, info, at_s)) {
                keys.extend(wanted.contains(&total).then(|| (zone.clone(), id.clone())));
                total += 1;
            }
        };
        match zone {
            Some(zone) => record_index.certs_of(zone).for_each(|(id, info)| count(zone, id, info)),
            None => record_index.certs().iter().for_each(|((zone, id), info)| count(zone, id, info)),
        }
    }
    let read = |(zone, id): (ZoneId, CertId)| async move {
        match uploads.get(&zone, &id).await {
            Ok(view) => Ok(Some(view)),
            // Deleted after the list was read.
            Err(problem) if problem.code() == Code::NotFound => Ok(None),
            Err(problem) => Err(problem),
        }
    };
    let views = futures::stream::iter(keys).map(read).buffered(LIST_READS_MAX);
    let views: Vec<Option<CertView>> = views.try_collect().await?;
    Ok((views.into_iter().flatten().collect(), total))
}
