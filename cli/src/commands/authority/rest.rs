//! Calling the authority: operators over mutual TLS with their certificate, customers over HTTPS with a token.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::env::KeepaliveNet;
use cinnabar_runtime::http::{self, Client, HttpError, Limits, SetupError};
use cinnabar_runtime::mtls::{REVOKED, certificate_rejection, server_rejection};
use cinnabar_runtime::{Env, Role, Tls, TlsFiles};
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::AUTHORIZATION;
use hyper::{Method, Request, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;
use tower::{Service, ServiceExt};

use super::Reply;
use crate::commands::connect::block_on;
use crate::commands::context::{self, Fields};
use crate::commands::error::{CliError, failed};
use crate::commands::files::read_token;
use crate::commands::report::{Format, print_text};

/// Bytes of an answer.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Longest that one call may take.
const CALL_MAX: Duration = Duration::from_secs(60);
/// Time after which a silent host counts as lost during a call.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Rows that one list may gather from its pages.
const ROWS_MAX: usize = 1_000_000;
/// Text in place of a secret in a printed call.
const REDACTED: &str = "REDACTED";

/// Address of the authority and credentials of the caller. Missing options come from one source (`context`).
#[derive(clap::Args, Debug, Clone, Default)]
pub struct AuthorityArgs {
    // No `env` here: it would come before the context, and `context add` would store it.
    /// Operators: the authorities, host:port, separated by commas; needs --ca, --cert and --key. Also
    /// CINNABAR_AUTHORITY.
    #[arg(long, global = true, value_name = "HOST:PORT")]
    authority: Option<String>,
    /// Customers: the authority, such as `https://keys.example`; needs --token-file. Also CINNABAR_URL.
    #[arg(long, global = true, value_name = "URL", conflicts_with = "authority")]
    url: Option<String>,
    /// File with the zone's token.
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Certificates that are trusted: the cluster's CA for operators; for customers, instead of the system's. Also
    /// CINNABAR_CA, but not with --url.
    #[arg(long, global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Own certificate. Also CINNABAR_CERT.
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Own private key. Also CINNABAR_KEY.
    #[arg(id = "own_key", long = "key", global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// The context to use instead of the environment or the current one.
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Only print the call as a curl command, without secrets.
    #[arg(long, global = true)]
    pub(super) curl: bool,
}

/// A call that was answered with a problem.
#[derive(Debug)]
pub struct Rejection {
    /// Status of the answer.
    pub status: u16,
    /// The problem (RFC 9457).
    pub problem: Value,
    /// The policy's text, when the call carried one.
    pub policy: Option<String>,
}

/// Position of a page in its list.
pub enum Next {
    /// Numbered pages, with this many entries in all.
    Total(usize),
    /// The next page starts after this entry; `None` on the last page.
    After(Option<String>),
}

/// Leaves out nulls and empty lists: both mean the same as absence.
fn omit_absent(body: &mut Value) {
    if let Value::Object(fields) = body {
        fields.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty()));
        fields.values_mut().for_each(omit_absent);
    }
}

/// One call.
pub struct Call<'a> {
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path: String,
    /// The body.
    pub body: Option<Value>,
    /// Fields of the body that are secret.
    pub secrets: &'a [&'a str],
}

impl Call<'_> {
    /// A call that only reads.
    pub fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), body: None, secrets: &[] }
    }

    /// A call that deletes.
    pub fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::get(path) }
    }

    /// A `POST` with a body.
    pub fn post(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self::send(Method::POST, path, body)
    }

    /// A call with a body.
    pub fn send(method: Method, path: impl Into<String>, body: &impl Serialize) -> Self {
        let mut body = json!(body);
        omit_absent(&mut body);
        Self { method, path: path.into(), body: Some(body), secrets: &[] }
    }
}

impl AuthorityArgs {
    /// Makes the call; returns the answer, or none when the call was only printed.
    pub fn call<T: DeserializeOwned>(&self, call: &Call<'_>) -> Result<Option<Reply<T>>, CliError> {
        let place = self.clone().filled()?;
        if self.curl {
            print_text(&place.as_curl(call))?;
            return Ok(None);
        }
        place.answer(call).map(Some)
    }

    /// Makes the call and prints its answer: JSON as it came, or the text that `text` makes of it.
    pub fn show<T: DeserializeOwned>(
        &self,
        call: &Call<'_>,
        format: Format,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        self.call(call)?.map_or(Ok(()), |answer| super::show_as(format, &answer, text))
    }

    /// Makes the call and prints all fields of its response.
    pub fn show_fields<T: DeserializeOwned>(&self, call: &Call<'_>, format: Format) -> Result<(), CliError> {
        self.call::<T>(call)?.map_or(Ok(()), |answer| super::show(format, &answer.json, None))
    }

    /// Requests a list with all its pages, and returns only their rows; none when the call was only printed. Rows that
    /// change meanwhile may be missing or appear twice.
    pub fn list<P: DeserializeOwned, T>(
        &self,
        path: &str,
        rows: &str,
        split: fn(P) -> (Vec<T>, Next),
    ) -> Result<Option<Vec<Reply<T>>>, CliError> {
        let place = self.clone().filled()?;
        if self.curl {
            print_text(&place.as_curl(&Call::get(path)))?;
            return Ok(None);
        }
        let (mut all, mut query) = (Vec::new(), String::new());
        let mark = if path.contains('?') { '&' } else { '?' };
        for page in 2_u64.. {
            let Reply { mut json, body } = place.answer(&Call::get(format!("{path}{query}")))?;
            let Some(Value::Array(raw)) = json.get_mut(rows).map(Value::take) else {
                return Err(CliError::Failed(format!("the authority's answer has no {rows}")));
            };
            let (found, next) = split(body);
            let is_empty = found.is_empty();
            all.extend(raw.into_iter().zip(found).map(|(json, body)| Reply { json, body }));
            query = match next {
                Next::After(Some(next)) if !is_empty => format!("{mark}after={next}"),
                Next::Total(total) if !is_empty && all.len() < total => format!("{mark}page={page}"),
                _ => break,
            };
            if all.len() >= ROWS_MAX {
                return Err(CliError::Failed(format!(
                    "there are more than {ROWS_MAX} {rows}; ask for pages by --curl"
                )));
            }
        }
        Ok(Some(all))
    }

    /// An operator with these files.
    pub fn of_operator(authority: String, ca: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) -> Self {
        Self { authority: Some(authority), ca, cert, key, ..Self::default() }
    }

    /// A caller without credentials, at the customers' address.
    pub fn openly(url: String, ca: Option<PathBuf>) -> Self {
        Self { url: Some(url), ca, ..Self::default() }
    }

    /// Makes the call as it is, without a context.
    pub fn answer<T: DeserializeOwned>(&self, call: &Call<'_>) -> Result<Reply<T>, CliError> {
        block_on(self.ask(call, CALL_MAX))
    }

    /// The same, within this time. If an authority is sealed, or cannot answer a `GET`, the others are tried.
    pub async fn ask<T: DeserializeOwned>(&self, call: &Call<'_>, within: Duration) -> Result<Reply<T>, CliError> {
        let first = self.ask_once(call, within).await;
        let did_nothing = |answer: &Result<Reply<T>, CliError>| match answer {
            Err(CliError::Refused(why)) => why.code() == "sealed" || (why.status == 503 && call.method == Method::GET),
            _ => false,
        };
        if !did_nothing(&first) {
            return first;
        }
        for other in self.each().iter().skip(1) {
            let answer = other.ask_once(call, within).await;
            if !did_nothing(&answer) && !matches!(answer, Err(CliError::Unreachable(_))) {
                return answer;
            }
        }
        first
    }

    /// The same caller at each single authority.
    pub(super) fn each(&self) -> Vec<Self> {
        let Some(all) = &self.authority else { return vec![self.clone()] };
        all.split(',').map(|one| Self { authority: Some(one.trim().to_owned()), ..self.clone() }).collect()
    }

    async fn ask_once<T: DeserializeOwned>(&self, call: &Call<'_>, within: Duration) -> Result<Reply<T>, CliError> {
        let answered = tokio::time::timeout(within, self.send(call)).await;
        let silent = |_| CliError::Unreachable("the authority does not answer".to_owned());
        let (status, bytes) = answered.map_err(silent)??;
        let answer = if bytes.is_empty() { Value::Null } else { serde_json::from_slice(&bytes).map_err(failed)? };
        if (200..300).contains(&status) {
            return Reply::decode(answer);
        }
        let policy = call.body.as_ref().and_then(|body| refused_policy(body, &answer));
        Err(CliError::Refused(Box::new(Rejection { status, problem: answer, policy })))
    }

    /// The paths that a context saves.
    pub fn parts(&mut self) -> [(&'static str, &mut Option<PathBuf>); 4] {
        [("ca", &mut self.ca), ("cert", &mut self.cert), ("key", &mut self.key), ("token_file", &mut self.token_file)]
    }

    /// The address for operators and the one for customers.
    pub fn addresses(&mut self) -> [(&'static str, &mut Option<String>); 2] {
        [("authority", &mut self.authority), ("url", &mut self.url)]
    }

    /// Fills in the options that the flags left out.
    pub(super) fn filled(mut self) -> Result<Self, CliError> {
        let mut fields = match (&self.context, &self.authority, &self.url) {
            // Another system's than the current context's.
            (None, Some(_), _) => context::environment(),
            // The environment's CA and certificate are for operators.
            (None, None, Some(_)) => Fields::new(),
            (name, ..) => context::source(name.as_deref(), &["authority", "url"])?,
        };
        if self.authority.is_none() && self.url.is_none() {
            self.authority = fields.remove("authority");
            self.url = fields.remove("url").filter(|_| self.authority.is_none());
        }
        for (field, file) in self.parts() {
            *file = file.take().or_else(|| fields.remove(field).map(PathBuf::from));
        }
        Ok(self)
    }

    async fn send(&self, call: &Call<'_>) -> Result<(u16, Bytes), CliError> {
        let mut request = Request::builder().method(call.method.clone()).uri(&call.path);
        request = request.header("accept", "application/json, application/problem+json");
        if call.body.is_some() {
            request = request.header("content-type", "application/json");
        }
        if let (None, Some(_), Some(path)) = (&self.authority, &self.url, &self.token_file) {
            request = request.header(AUTHORIZATION, format!("Bearer {}", read_token(path)?.trim()));
        }
        let body = call.body.as_ref().map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let answer = self.exchange(request.body(Full::new(body)).map_err(failed)?).await?;
        let status = answer.status().as_u16();
        let bytes = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await.map_err(failed)?.to_bytes();
        Ok((status, bytes))
    }

    /// Sends a request over a new connection, without adding the token. Returns before the answer's body has arrived.
    pub(super) async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<Response<Body>, CliError> {
        match (&self.authority, &self.url) {
            (Some(address), _) => self.send_as_operator(address, request).await,
            (None, Some(url)) => self.send_as_customer(url, request).await,
            (None, None) => Err(CliError::Usage(
                "specify the authority: --authority HOST:PORT for operators, --url https://HOST for customers, \
                 or `cinnabar context add`"
                    .to_owned(),
            )),
        }
    }

    /// The address of the authority and the certificate files of the caller, who is an operator.
    pub fn address_and_files(&self) -> Result<(String, TlsFiles), CliError> {
        if self.curl {
            return Err(CliError::Usage("--curl: this command makes no call over HTTP".to_owned()));
        }
        let place = self.clone().filled()?;
        let nowhere =
            "specify the authority: --authority HOST:PORT with --ca, --cert and --key, or `cinnabar context add`";
        let address = place.authority.clone().ok_or_else(|| CliError::Usage(nowhere.to_owned()))?;
        Ok((address, place.operator_files()?))
    }

    fn operator_files(&self) -> Result<TlsFiles, CliError> {
        let need = |file: &Option<PathBuf>, flag: &str| {
            file.clone().ok_or_else(|| {
                CliError::Usage(format!("--{flag} is missing: --authority needs --ca, --cert and --key"))
            })
        };
        Ok(TlsFiles { ca: need(&self.ca, "ca")?, cert: need(&self.cert, "cert")?, key: need(&self.key, "key")? })
    }

    async fn send_as_operator(&self, address: &str, request: Request<Full<Bytes>>) -> Result<Response<Body>, CliError> {
        let env = Env::system();
        let tls = Tls::load_client(&self.operator_files()?, env.clock.clone()).map_err(CliError::tls)?;
        let mut channel = tls.channel(address, &[Role::Authority], None, Arc::new(KeepaliveNet(SILENCE_MAX)));
        let unreachable = |error: tonic::transport::Error| {
            let cause = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
            match certificate_rejection(&Status::from_error(Box::new(error))) {
                Some(rejection) if rejection == REVOKED => CliError::Denied(rejection),
                Some(rejection) => CliError::Certificate(rejection),
                None => CliError::Unreachable(format!("the authority at {address} does not answer: {cause}")),
            }
        };
        channel.ready().await.map_err(unreachable)?.call(request.map(Body::new)).await.map_err(unreachable)
    }

    async fn send_as_customer(&self, url: &str, request: Request<Full<Bytes>>) -> Result<Response<Body>, CliError> {
        // The callers set the timeout, which covers the operators' transport too.
        let limits = Limits { timeout: Duration::MAX, response_bytes_max: ANSWER_BYTES_MAX };
        let net = Arc::new(KeepaliveNet(SILENCE_MAX));
        let client = Client::https(url, self.ca.as_deref(), &[&rustls::version::TLS13], limits, net);
        let client = client.map_err(|error| match error {
            SetupError::Url(_) => CliError::Usage(format!("--url {url}: write https://HOST or https://HOST:PORT")),
            SetupError::Ca { path, problem } => CliError::file(&path, problem),
            SetupError::NoCa => CliError::Certificate(format!("{error}: name one with --ca")),
        })?;
        let response = client.stream(request.map(http::Body::new)).await.map_err(|error| {
            let (address, ca) = (client.address(), self.ca.as_ref());
            let trusted = ca.map_or("this system's trust store".to_owned(), |ca| ca.display().to_string());
            let rejection =
                if let HttpError::Connect(error) = &error { server_rejection(error, address, &trusted) } else { None };
            let unreachable = || CliError::Unreachable(format!("the authority at {address} does not answer: {error}"));
            rejection.map_or_else(unreachable, CliError::Certificate)
        })?;
        Ok(response.map(Body::new))
    }

    /// The call for a shell; secrets and tokens are named, not shown.
    fn as_curl(&self, call: &Call<'_>) -> String {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', "'\\''"));
        let mut line = format!("curl -X {}", call.method);
        let shown = |path: &Option<PathBuf>, name: &str| {
            path.as_ref().map_or_else(|| format!("${name}"), |path| path.display().to_string())
        };
        let origin = match (&self.authority, &self.url) {
            (Some(address), _) => {
                line += &format!(" --cert {} --key {}", shown(&self.cert, "CERT"), shown(&self.key, "KEY"));
                format!("https://{}", address.split(',').next().unwrap_or(address))
            }
            (None, url) => {
                line += " -H 'Authorization: Bearer REDACTED'";
                url.clone().unwrap_or_else(|| "https://$AUTHORITY".to_owned())
            }
        };
        if let Some(ca) = &self.ca {
            line += &format!(" --cacert {}", ca.display());
        }
        if let Some(mut body) = call.body.clone() {
            for name in call.secrets {
                if let Some(field) = body.get_mut(*name) {
                    *field = REDACTED.into();
                }
            }
            line += &format!(" -H 'Content-Type: application/json' --data {}", quoted(&body.to_string()));
        }
        format!("{line} {}\n", quoted(&format!("{}{}", origin.trim_end_matches('/'), call.path)))
    }
}

impl Rejection {
    /// The problem's code.
    pub fn code(&self) -> &str {
        // The Cloudflare-compatible API is not called from here: problems always have a code.
        self.problem.get("code").and_then(Value::as_str).unwrap_or("refused")
    }

    /// The problem, in one or two sentences.
    pub fn message(&self) -> String {
        let text = |name: &str| self.problem.get(name).and_then(Value::as_str);
        let what = text("detail").or_else(|| text("title"));
        what.map_or_else(|| format!("the authority answered with status {}", self.status), str::to_owned)
    }

    /// Policy 6, credentials 4, absence or conflict 5, an authority that cannot 3, everything else 1.
    pub fn exit_code(&self) -> u8 {
        let policy = self.problem.get("span").is_some()
            || matches!(self.code(), "few-holders" | "no-data-center" | "wider-limits");
        match self.status {
            401 | 403 => 4,
            404 | 409 => 5,
            422 if policy => 6,
            503 => 3,
            _ => 1,
        }
    }

    /// The message with a caret in the policy, where there is one, and the hint.
    pub fn text(&self) -> String {
        let hint = match self.code() {
            "few-holders" => "widen the policy, or add --acknowledge few-holders",
            "rotation-required" => "store a new key after the rotation, or add --acknowledge revoked-machine",
            "wider-limits" => "set the same limit, use a new key pair, or add --acknowledge wider-limits",
            "certificate-stored" => "`cinnabar cert replace` with that id changes it",
            "key-required" if self.problem["pointer"] == "/private_key" => {
                "add --key-file with the certificate's key, or get a new key with `cinnabar cert request --replaces`"
            }
            "last-holders" if self.problem["pointer"] == "/policy" => "restrict less, or add --acknowledge few-holders",
            "last-holders" => "widen the policy first, or add --force",
            _ => self.problem.get("hint").and_then(Value::as_str).unwrap_or_default(),
        };
        let head = format!("error[{}]: {}", self.code(), self.message());
        let at = |name: &str| self.problem.get("span")?.get(name)?.as_u64().and_then(|at| usize::try_from(at).ok());
        if let (Some(policy), Some(start), Some(end)) = (&self.policy, at("start"), at("end")) {
            let span = cinnabar_abe::Span { start: start.min(policy.len()), end: end.min(policy.len()) };
            return format!("{head}\n{}\n", cinnabar_abe::caret(policy, span, hint));
        }
        let pointer = self.problem.get("pointer").and_then(Value::as_str);
        let place = pointer.and_then(option).map(|option| format!("  option: --{option}\n")).unwrap_or_default();
        let hint = if hint.is_empty() { String::new() } else { format!("  hint: {hint}\n") };
        format!("{head}\n{place}{hint}")
    }
}

/// The option that a field of the request comes from, by its JSON pointer; none for arguments without a name.
fn option(pointer: &str) -> Option<String> {
    match pointer.trim_start_matches('/').split('/').find(|part| *part != "limits")? {
        "private_key" | "prewrapped_key" => Some("key-file".to_owned()),
        "secret" => Some("file".to_owned()),
        "domains" => Some("domain".to_owned()),
        "hostnames" => Some("hosts".to_owned()),
        "expires_in_s" => Some("days".to_owned()),
        "id" | "machine" | "machines" | "data_center" | "schema" | "token" | "" => None,
        field => Some(field.replace('_', "-")),
    }
}

/// The text that the span of a problem refers to.
fn refused_policy(body: &Value, problem: &Value) -> Option<String> {
    let field = if problem["pointer"] == "/served_by" { "served_by" } else { "policy" };
    body.get(field)?.as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caret_is_in_the_text_that_was_refused() {
        let body = json!({ "policy": "country: DE", "served_by": "colour: red" });
        for field in ["policy", "served_by"] {
            let problem = json!({ "pointer": format!("/{field}") });
            assert_eq!(refused_policy(&body, &problem).as_deref(), body[field].as_str());
        }
    }

    #[test]
    fn a_rejection_names_options_instead_of_json() {
        let text = |problem| Rejection { status: 422, problem, policy: None }.text();
        let few = json!({ "code": "few-holders", "detail": "Two.", "pointer": "/policy",
            "hint": "Widen the policy, or send \"acknowledge\": [\"few-holders\"]." });
        let expected = "error[few-holders]: Two.\n  option: --policy\n  hint: widen the policy, or add --acknowledge few-holders\n";
        assert_eq!(text(few), expected);
        let stored = json!({ "code": "certificate-stored", "detail": "It is stored as c1.", "hint": "PUT to that id changes it." });
        assert!(text(stored).contains("cinnabar cert replace"));
        let limit = json!({ "code": "invalid-field", "detail": "Too many.", "pointer": "/limits/keys_max" });
        assert_eq!(text(limit), "error[invalid-field]: Too many.\n  option: --keys-max\n");
        let machine = json!({ "code": "machine-unknown", "detail": "No.", "pointer": "/machines/0" });
        assert_eq!(text(machine), "error[machine-unknown]: No.\n");
    }
}
