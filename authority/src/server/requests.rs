//! The calls for key pairs that the authority makes.

use cinnabar_authority_api::http::{KeyPairRequest, RequestDeleted, RequestPage, RequestView, Requested};
use cinnabar_authority_api::limits::CERT_HOSTNAMES_MAX;
use cinnabar_authority_api::{CertId, Hostname, RecordKey};

use super::Request;
use super::answers::{Answer, Reply};
use crate::customers::uploads::certificates::requests::NewRequest;
use crate::input::hostname::from_user;
use crate::limits::REQUEST_NAMES_BYTES_MAX;
use crate::problem::{Code, Problem, echo, not_found};

fn hostnames(texts: &[String]) -> Result<Vec<Hostname>, Problem> {
    let mut names: Vec<Hostname> = Vec::new();
    for (n, text) in texts.iter().enumerate().take(CERT_HOSTNAMES_MAX) {
        let name = from_user(text).map_err(|error| {
            Problem::new(Code::HostnameMalformed, format!("`{}`: {error}.", echo(text))).at(format!("/hostnames/{n}"))
        })?;
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let bytes: usize = names.iter().map(|name| name.as_str().len()).sum();
    if texts.len() > CERT_HOSTNAMES_MAX || bytes > REQUEST_NAMES_BYTES_MAX {
        let detail =
            format!("A request has at most {CERT_HOSTNAMES_MAX} names of {REQUEST_NAMES_BYTES_MAX} bytes in all.");
        return Err(Problem::new(Code::TooManyHostnames, detail).at("/hostnames").hint("Make several requests."));
    }
    Ok(names)
}

pub(super) async fn create(request: Request) -> Reply<Requested> {
    let zone = request.zone()?;
    let KeyPairRequest { hostnames: names, policy, served_by, acknowledge, acme, replaces } = request.json()?;
    let hostnames = hostnames(&names)?;
    let replaces = replaces.map(|id| id.parse().map_err(|_| not_found("certificate").at("/replaces"))).transpose()?;
    let new = NewRequest { hostnames, policy, served_by, acknowledge, acme, replaces };
    let made = request.api.uploads.request(&request.actor(), &zone, new, request.api.acme.get().is_some()).await?;
    Answer::created(&made, format!("/v1/zones/{zone}/requests/{}", made.request.id))
}

pub(super) async fn list(request: Request) -> Reply<RequestPage> {
    let (zone, paging) = (request.zone()?, request.query.paging()?);
    let ids = Vec::from_iter(request.api.uploads.request_ids(&zone)?);
    let mut requests = Vec::new();
    for id in &ids[paging.range(ids.len())] {
        match request.api.uploads.get_request(&zone, id).await {
            // Deleted after the list was read, or expired.
            Err(problem) if problem.code() == Code::NotFound => {}
            found => requests.push(found?),
        }
    }
    Answer::ok(&RequestPage { requests, acme_available: request.api.acme.get().is_some(), paging, total: ids.len() })
}

pub(super) async fn get(request: Request) -> Reply<RequestView> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("request")?);
    Answer::ok(&request.api.uploads.get_request(&zone, &id).await?)
}

pub(super) async fn delete(request: Request) -> Reply<RequestDeleted> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("request")?);
    let before = request.api.uploads.before(&RecordKey::Request(zone.clone(), id.clone()));
    let index = request.api.uploads.cancel(&request.actor(), &zone, &id).await?;
    Answer::ok(&RequestDeleted { id, deleted: true, index, before })
}
