//! The Cloudflare-compatible API under `/client/v4`, for scripts and SDKs that were written for Cloudflare's.
//!
//! `{zone}` is the zone's own id. Invariant: each call does the same as a native call, with the same checks; only the
//! format differs. One exception is for Terraform: a stored certificate can be created again under another policy,
//! if the request names that policy.

use cinnabar_authority_api::CertId;
use cinnabar_authority_api::compile::EVERYWHERE;
use cinnabar_authority_api::http::{CertView, PreviousAccess, Uploaded};
use cinnabar_authority_api::records::BundleMethod;
use cinnabar_runtime::timestamp::rfc3339;
use schemars::JsonSchema;
use serde::Serialize;

use super::Request;
use super::answers::{Answer, Reply};
use super::callers::Caller;
use super::certificates::page;
use crate::customers::tokens::expires_on;
use crate::customers::uploads::{Upload, Uploads};
use crate::problem::{Code, not_found};
use crate::server::cloudflare_types::{
    CertificateResult, CreateRequest, DeleteResult, EditRequest, Envelope, GeoRestrictions, LABEL_POINTER, Message,
    PolicyText, Status,
};

/// Numbers of messages: a warning about the policy, the previous holders of the key, and a certificate stored twice.
const WARNING: u32 = 80_100;
const BEFORE: u32 = 80_101;
const TWICE: u32 = 80_102;

/// Advice for a change without the key. Terraform sends only the fields that have changed.
const KEY_HINT: &str = "Send `private_key` with this change. With Terraform, run `terraform apply -replace=ADDRESS`, \
                        and set `create_before_destroy` so that the site stays available.";

/// Advice for a certificate that is stored already. These calls have no PUT.
const STORED_HINT: &str = "To change it, send a PATCH to that id. To store a second copy under another policy, send \
                           `policy`; an empty policy means everywhere. To change only the chain with Terraform, apply \
                           once without `create_before_destroy`. The site then has no certificate for a moment.";

fn shown(view: CertView, now_s: u64) -> CertificateResult {
    let in_time = (view.not_before..=view.not_after).contains(&now_s);
    CertificateResult {
        id: view.id.to_string(),
        zone_id: view.zone.to_string(),
        hosts: view.hostnames,
        issuer: view.issuer,
        signature: view.signature,
        status: if in_time { Status::Active } else { Status::Expired },
        bundle_method: view.sent.bundle_method,
        priority: 0,
        uploaded_on: rfc3339(view.created_ms / 1_000),
        modified_on: rfc3339(view.modified_ms / 1_000),
        expires_on: rfc3339(view.not_after),
        geo_restrictions: view.sent.policy_by_label.then(|| GeoRestrictions::of_policy(&view.policy)).flatten(),
        policy_restrictions: (view.policy != EVERYWHERE).then_some(view.policy),
    }
}

fn before(before: &PreviousAccess) -> Message {
    let names = before.could_open.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Message { code: BEFORE, message: format!("{} ({names}) {}", before.note, before.readable_until.message) }
}

/// Names the zone's other records of the same certificate: their policies still apply to its key.
async fn stored_twice(uploads: &Uploads, new: &CertView) -> Vec<Message> {
    let others: Vec<CertId> = {
        let record_index = uploads.publisher.record_index().read();
        let leaf = |id: &CertId| record_index.certs().get(&(new.zone.clone(), id.clone())).map(|info| info.leaf_sha256);
        let named = new.hostnames.iter().take(1).flat_map(|name| record_index.names().of(name));
        let is_twin = |id: &CertId| *id != new.id && leaf(id) == leaf(&new.id);
        named.map(|found| found.id.clone()).filter(is_twin).collect()
    };
    let mut messages = Vec::new();
    for id in others {
        let Ok(CertView { policy, .. }) = uploads.get(&new.zone, &id).await else { continue };
        let message = format!("It is also stored as {id}, under `{policy}`. That policy applies until you delete it.");
        messages.push(Message { code: TWICE, message });
    }
    messages
}

fn uploaded(uploaded: Uploaded, more: Vec<Message>, now_s: u64) -> Reply<Envelope<CertificateResult>> {
    let warnings = uploaded.placement.warnings.iter();
    let remark = |text: &str| Message { code: WARNING, message: text.to_owned() };
    let messages = warnings.map(|warning| remark(&format!("[{}] {}", warning.code, warning.message)));
    let messages = messages.chain(uploaded.before.iter().map(before)).chain(more).collect();
    let result = shown(uploaded.certificate, now_s);
    Answer::ok(&Envelope { messages, ..Envelope::done(result) })
}

fn upload(policy: Option<PolicyText>, bundle_method: Option<BundleMethod>) -> Upload {
    let policy_pointer = policy.as_ref().map_or("/policy", |policy| policy.pointer);
    let policy_by_label = policy_pointer == LABEL_POINTER;
    let policy = policy.map(|policy| policy.text);
    Upload { policy, policy_pointer, policy_by_label, bundle_method, ..Upload::default() }
}

fn now_s(request: &Request) -> u64 {
    request.api.env.clock.unix_ms() / 1_000
}

pub(super) async fn create(request: Request) -> Reply<Envelope<CertificateResult>> {
    let (zone, now_s) = (request.zone()?, now_s(&request));
    let CreateRequest { certificate, private_key, policy, bundle_method } = CreateRequest::parse(&request.body)?;
    let asked = Upload {
        certificate: Some(certificate),
        private_key: Some(private_key),
        // A script that has forgotten the policy must not put a stored key on all machines.
        may_repeat: policy.is_some(),
        ..upload(policy, Some(bundle_method))
    };
    let created = request.api.uploads.create(&request.actor(), &zone, asked).await;
    let created = created.map_err(|problem| match problem.code() {
        Code::CertificateStored => problem.hint(STORED_HINT),
        _ => problem,
    })?;
    let twice = stored_twice(&request.api.uploads, &created.certificate).await;
    uploaded(created, twice, now_s)
}

pub(super) async fn edit(request: Request) -> Reply<Envelope<CertificateResult>> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("certificate")?);
    let now_s = now_s(&request);
    let EditRequest { certificate, private_key, policy, bundle_method } = EditRequest::parse(&request.body)?;
    let asked = Upload { certificate, private_key, ..upload(policy, bundle_method) };
    let replaced = request.api.uploads.replace(&request.actor(), &zone, &id, asked).await;
    let advised = replaced.map_err(|problem| match problem.code() {
        Code::KeyRequired => problem.hint(KEY_HINT),
        _ => problem,
    });
    uploaded(advised?, Vec::new(), now_s)
}

pub(super) async fn get(request: Request) -> Reply<Envelope<CertificateResult>> {
    let (zone, id, now_s) = (request.zone()?, request.name::<CertId>("certificate")?, now_s(&request));
    let view = request.api.uploads.get(&zone, &id).await?;
    Answer::ok(&Envelope::done(shown(view, now_s)))
}

pub(super) async fn list(request: Request) -> Reply<Envelope<Vec<CertificateResult>>> {
    let (zone, now_s) = (request.zone()?, now_s(&request));
    let paging = request.query.paging()?;
    let (views, total) = page(&request.api.uploads, Some(&zone), None, paging).await?;
    let results = views.into_iter().map(|view| shown(view, now_s)).collect();
    Answer::ok(&Envelope::page(results, paging, total))
}

pub(super) async fn delete(request: Request) -> Reply<Envelope<DeleteResult>> {
    let (zone, id) = (request.zone()?, request.name::<CertId>("certificate")?);
    let deleted = request.api.uploads.delete(&request.actor(), &zone, &id).await?;
    let result = DeleteResult { id: deleted.id };
    Answer::ok(&Envelope { messages: vec![before(&deleted.before)], ..Envelope::done(result) })
}

/// A valid token.
#[derive(Serialize, JsonSchema)]
pub(super) struct TokenStatus {
    id: CertId,
    #[schemars(extend("enum" = ["active"]))]
    status: &'static str,
    /// RFC 3339; null for never.
    expires_on: Option<String>,
}

/// Checks the token; scripts usually call this first.
pub(super) async fn verify_token(request: Request) -> Reply<Envelope<TokenStatus>> {
    let Caller::Zone(token) = &request.caller else { return Err(not_found("token")) };
    let expires_on = expires_on(token.expires_ms);
    let result = TokenStatus { id: token.token.clone(), status: "active", expires_on };
    Answer::ok(&Envelope::done(result))
}
