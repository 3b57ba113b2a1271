//! Requests and answers in the format of Cloudflare's custom certificates, so that scripts and SDKs written for those
//! only need another address.
//!
//! Flow: a body becomes a [`CreateRequest`] or an [`EditRequest`], which mean the same as the native calls. A
//! certificate becomes a [`CertificateResult`] in an [`Envelope`], a [`Problem`] an envelope with one error. Invariant:
//! nothing is promised here that the native calls do not keep, and no field is silently dropped.
//!
//! Intended differences from the original:
//! - An unknown field is refused. The SDKs send only what their caller set, and a mistyped `policy` would store a key
//!   everywhere. The newer `deploy` is accepted as `production`; `custom_csr_id` names a key that was created at the
//!   other service, so it is refused.
//! - `bundle_method` is stored and returned unchanged; `type` is checked. Neither has an effect: a chain is served as
//!   it was sent.
//! - `geo_restrictions` is returned only if it was sent; any policy is returned in `policy_restrictions`.
//! - An edit keeps the certificate's id.
//! - `null` means absent, so an edit cannot remove a policy with it. An edit with `null` for the policy, and with
//!   neither key nor certificate, is refused: Terraform sends it, and would record a change that did not happen.

use cinnabar_authority_api::http::{CompatibleUpload, GeoLabel, PAGE_LEN_MAX, Paging, SecretText};
use schemars::JsonSchema;
use serde::Serialize;

use crate::input::fields::{JsonBody, missing};
use crate::limits::PAGE_LEN_DEFAULT;
use crate::problem::{Code, Problem, echo};
use cinnabar_authority_api::Hostname;
use cinnabar_authority_api::canary::STANDARD_POLICIES;
use cinnabar_authority_api::records::BundleMethod;

// === Requests ===

/// JSON pointer of the field with a label as policy.
pub const LABEL_POINTER: &str = "/geo_restrictions/label";

/// A policy's text, and the field that contained it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyText {
    /// The policy.
    pub text: String,
    /// JSON pointer of the field, for errors.
    pub pointer: &'static str,
}

/// The labels of the older field `geo_restrictions`, each with the policy that it stands for.
pub(super) const GEO_LABELS: [(&str, &str); 3] =
    [("us", STANDARD_POLICIES[0]), ("eu", STANDARD_POLICIES[1]), ("highest_security", STANDARD_POLICIES[2])];

/// The body of `POST`.
#[derive(Debug)]
pub struct CreateRequest {
    /// PEM chain.
    pub certificate: String,
    /// PEM key.
    pub private_key: SecretText,
    /// The policy; none means everywhere.
    pub policy: Option<PolicyText>,
    /// Returned unchanged.
    pub bundle_method: BundleMethod,
}

impl CreateRequest {
    /// Reads a body.
    ///
    /// # Errors
    /// `malformed-json`, `missing-field`, `invalid-field`, `unknown-field`, `exclusive-fields`.
    pub fn parse(body: &[u8]) -> Result<Self, Problem> {
        let shared = EditRequest::check(JsonBody::parse(body)?.decode()?)?;
        let certificate = shared.certificate.ok_or_else(|| missing("certificate"))?;
        let private_key = shared.private_key.ok_or_else(|| missing("private_key"))?;
        let bundle_method = shared.bundle_method.unwrap_or_default();
        Ok(Self { certificate, private_key, policy: shared.policy, bundle_method })
    }
}

/// The body of `PATCH`; absent fields stay as they are.
#[derive(Debug)]
pub struct EditRequest {
    /// PEM chain.
    pub certificate: Option<String>,
    /// PEM key.
    pub private_key: Option<SecretText>,
    /// The policy.
    pub policy: Option<PolicyText>,
    /// Returned unchanged.
    pub bundle_method: Option<BundleMethod>,
}

impl EditRequest {
    /// Reads a body.
    ///
    /// # Errors
    /// `malformed-json`, `invalid-field`, `unknown-field`, `exclusive-fields`.
    pub fn parse(body: &[u8]) -> Result<Self, Problem> {
        let body = JsonBody::parse(body)?;
        let removed = ["/policy", "/geo_restrictions"].into_iter().find(|pointer| body.is_null(&pointer[1..]));
        let mut request = Self::check(body.decode()?)?;
        if request.policy.is_none() && request.private_key.is_none() && request.certificate.is_none() {
            request.policy = removed.map(|pointer| PolicyText { text: String::new(), pointer });
        }
        Ok(request)
    }

    /// Checks the fields of both requests.
    fn check(sent: CompatibleUpload) -> Result<Self, Problem> {
        let CompatibleUpload { certificate, private_key, .. } = sent;
        let policy = policy(sent.policy, sent.policy_restrictions, sent.geo_restrictions)?;
        let methods = [
            ("ubiquitous", BundleMethod::Ubiquitous),
            ("optimal", BundleMethod::Optimal),
            ("force", BundleMethod::Force),
        ];
        let bundle_method = word(sent.bundle_method, "bundle_method", &methods)?;
        word(sent.kind, "type", &[("sni_custom", ()), ("legacy_custom", ())])?;
        word(sent.deploy, "deploy", &[("production", ())])?;
        if sent.custom_csr_id.is_some() {
            let detail = "`custom_csr_id` names a key that this service does not have.";
            return Err(Problem::new(Code::InvalidField, detail).at("/custom_csr_id").hint("send `private_key`"));
        }
        Ok(Self { certificate, private_key, policy, bundle_method })
    }
}

/// Reads a field whose value is one of `words`.
pub(super) fn word<T: Copy>(text: Option<String>, name: &str, words: &[(&str, T)]) -> Result<Option<T>, Problem> {
    let Some(text) = text else { return Ok(None) };
    if let Some((_, meaning)) = words.iter().find(|(word, _)| *word == text) {
        return Ok(Some(*meaning));
    }
    Err(unknown_word(&format!("/{name}"), name, &text, words.iter().map(|(word, _)| *word)))
}

fn unknown_word<'a>(pointer: &str, name: &str, text: &str, words: impl Iterator<Item = &'a str>) -> Problem {
    let words: Vec<&str> = words.collect();
    let detail = match text {
        "" => format!("`{name}` is empty."),
        _ => format!("`{name}` cannot be `{}`.", echo(text)),
    };
    Problem::new(Code::InvalidField, detail)
        .at(pointer.to_owned())
        .hint(format!("leave it out or send one of: {}", words.join(", ")))
}

/// Takes the policy from the three fields that can contain one.
fn policy(new: Option<String>, old: Option<String>, geo: Option<GeoLabel>) -> Result<Option<PolicyText>, Problem> {
    let new = new.map(|text| PolicyText { text, pointer: "/policy" });
    let old = old.map(|text| PolicyText { text, pointer: "/policy_restrictions" });
    if let (Some(new), Some(old)) = (&new, &old)
        && new.text != old.text
    {
        let detail = "`policy` and `policy_restrictions` are two names of one field, and they differ.";
        return Err(Problem::new(Code::ExclusiveFields, detail).at(old.pointer).hint("send only `policy`"));
    }
    let policy = new.or(old);
    let Some(GeoLabel { label }) = geo else { return Ok(policy) };
    let Some((_, text)) = GEO_LABELS.into_iter().find(|(known, _)| *known == label) else {
        return Err(unknown_word(LABEL_POINTER, "label", &label, GEO_LABELS.into_iter().map(|(known, _)| known)));
    };
    if let Some(policy) = policy {
        let detail = format!("`{}` and `geo_restrictions` exclude each other.", &policy.pointer[1..]);
        let hint = format!("send only `policy`; the label `{label}` is the policy `{text}`");
        return Err(Problem::new(Code::ExclusiveFields, detail).at("/geo_restrictions").hint(hint));
    }
    Ok(Some(PolicyText { text: text.to_owned(), pointer: LABEL_POINTER }))
}

/// Reads the two parameters of the query.
///
/// # Errors
/// `invalid-field`.
pub fn paging(page: Option<&str>, per_page: Option<&str>) -> Result<Paging, Problem> {
    let number = |name: &str, text: Option<&str>, default: u32, max: u32| match text.map(str::parse::<u32>) {
        None => Ok(default),
        Some(Ok(number)) if (1..=max).contains(&number) => Ok(number),
        Some(_) => {
            let detail = format!("The parameter `{name}` must be a number from 1 to {max}.");
            Err(Problem::new(Code::InvalidField, detail))
        }
    };
    Ok(Paging {
        page: number("page", page, 1, u32::MAX)?,
        per_page: number("per_page", per_page, PAGE_LEN_DEFAULT, PAGE_LEN_MAX)?,
    })
}

// === Answers ===

/// The outer object of every answer.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Envelope<T> {
    /// Did the request succeed?
    pub success: bool,
    /// The errors.
    pub errors: Vec<Message>,
    /// Other messages, such as warnings.
    pub messages: Vec<Message>,
    /// The result; `null` after an error.
    pub result: Option<T>,
    /// The position in the list, for lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_info: Option<ResultInfo>,
}

/// An error or a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Message {
    /// The number; `docs/errors.md` lists those of errors.
    pub code: u32,
    /// The text.
    pub message: String,
}

/// The position of an answer in its list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ResultInfo {
    /// From 1.
    pub page: u32,
    /// Entries on a full page.
    pub per_page: u32,
    /// Entries on this page.
    pub count: usize,
    /// Entries of the list.
    pub total_count: usize,
    /// Pages of the list.
    pub total_pages: usize,
}

impl<T> Envelope<T> {
    /// A successful answer.
    #[must_use]
    pub fn done(result: T) -> Self {
        Self { success: true, errors: Vec::new(), messages: Vec::new(), result: Some(result), result_info: None }
    }
}

impl<T> Envelope<Vec<T>> {
    /// One page of a list.
    #[must_use]
    pub fn page(entries: Vec<T>, paging: Paging, total_count: usize) -> Self {
        let Paging { page, per_page } = paging;
        let total_pages = total_count.div_ceil(per_page as usize);
        let info = ResultInfo { page, per_page, count: entries.len(), total_count, total_pages };
        Self { result_info: Some(info), ..Self::done(entries) }
    }
}

impl Envelope<()> {
    /// A rejection; the answer has the problem's status.
    #[must_use]
    pub fn refused(problem: &Problem) -> Self {
        let mut message = format!("[{}] {}", problem.code_str(), problem.detail());
        for (name, value) in [("field", problem.pointer()), ("hint", problem.advice())] {
            if let Some(value) = value {
                message.push_str(&format!(" ({name}: {value})"));
            }
        }
        let error = Message { code: problem.code().number(), message };
        Self { success: false, errors: vec![error], messages: Vec::new(), result: None, result_info: None }
    }
}

/// The state of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// In use.
    Active,
    /// Expired.
    Expired,
    /// Deleted.
    Deleted,
    /// Stored, but not on every machine yet.
    Pending,
}

/// One certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CertificateResult {
    /// Its id.
    pub id: String,
    /// The zone it belongs to.
    pub zone_id: String,
    /// The hostnames that it is valid for.
    pub hosts: Vec<Hostname>,
    /// The CA that issued it.
    pub issuer: String,
    /// The algorithm of its signature.
    pub signature: String,
    /// Its state.
    pub status: Status,
    /// The value from the request.
    pub bundle_method: BundleMethod,
    /// Always 0: which of two certificates is served depends on the client's algorithms.
    pub priority: u32,
    /// Time of the upload, RFC 3339.
    pub uploaded_on: String,
    /// Time of the last change, RFC 3339.
    pub modified_on: String,
    /// Time of expiry, RFC 3339.
    pub expires_on: String,
    /// The label, if the policy is that of a label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub geo_restrictions: Option<GeoRestrictions>,
    /// The customer's policy; absent for everywhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy_restrictions: Option<String>,
}

/// The older form of a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
pub struct GeoRestrictions {
    /// One of `us`, `eu`, `highest_security`.
    pub label: &'static str,
}

impl GeoRestrictions {
    /// The label whose policy has exactly this text.
    #[must_use]
    pub fn of_policy(text: &str) -> Option<Self> {
        GEO_LABELS.into_iter().find(|(_, policy)| *policy == text).map(|(label, _)| Self { label })
    }
}

/// The result of `DELETE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DeleteResult {
    /// The id of the deleted certificate.
    pub id: String,
}

#[cfg(test)]
mod tests;
