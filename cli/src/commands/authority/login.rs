//! `cinnabar login`: signs in at an OpenID provider, and saves a short-lived certificate as a context.
//!
//! Flow: the authorization code flow with PKCE (RFC 7636) and a loopback redirect ([`redirect`]). The nonce is the
//! digest of a new key; the authority exchanges the ID token for that key's certificate.
//! Invariant: the provider and the client id come from the person, never from the authority. An authority that could
//! name them could name itself, pass the browser on to the real provider with its own nonce, and receive the code.

mod redirect;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use base64ct::{Base64UrlUnpadded, Encoding};
use cinnabar_authority_api::http::{LoggedIn, LoginRequest, SecretText};
use cinnabar_authority_api::oidc::Provider;
use cinnabar_runtime::pki::{CertificateRequest, NewKey};
use cinnabar_runtime::{Env, NodeName, file};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::rest::{AuthorityArgs, Call};
use super::{ENROL_PAUSE, while_busy};
use crate::commands::connect::block_on;
use crate::commands::context::{self, Fields};
use crate::commands::error::{CliError, failed};
use crate::commands::report::{Format, print, print_error};

/// Scopes that are requested if the provider lists them.
const SCOPES: [&str; 3] = ["email", "profile", "groups"];

/// Options of `cinnabar login`.
#[derive(clap::Args)]
#[group(skip)]
pub struct Login {
    /// The authority, such as `https://keys.example`. Without it, the options of the context's last sign-in apply.
    #[arg(long, value_name = "URL", requires = "provider")]
    url: Option<String>,
    /// Certificates that verify the authority, instead of the system's.
    #[arg(long, value_name = "FILE", requires = "url")]
    ca: Option<PathBuf>,
    /// The OpenID provider's issuer URL, such as `https://id.example`.
    #[arg(long, value_name = "URL", requires = "url")]
    provider: Option<String>,
    /// Certificates that verify the provider, instead of the system's.
    #[arg(long, value_name = "FILE", requires = "url")]
    provider_ca: Option<PathBuf>,
    /// The client id at the provider.
    #[arg(long, value_name = "ID", default_value = "cinnabar", requires = "url")]
    client_id: String,
    /// Port on 127.0.0.1 to which the browser returns; 0 for any.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// The context that is saved, and becomes the current one.
    #[arg(long, value_name = "NAME", default_value = "login")]
    context: NodeName,
}

/// The response of the token endpoint.
#[derive(Deserialize)]
struct Tokens {
    id_token: SecretText,
}

/// Runs the command.
pub fn run(login: &Login, format: Format) -> Result<(), CliError> {
    let mut fields = options(login)?;
    let field = |name: &str| fields.get(name).cloned();
    let [url, provider, client_id] = ["login_url", "provider", "client_id"].map(|name| field(name).unwrap_or_default());
    let host = url.parse::<hyper::Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
    let host = host.and_then(|uri| uri.host().map(str::to_owned));
    let host = host.ok_or_else(|| CliError::Usage(format!("--url {url}: write https://HOST or https://HOST:PORT")))?;
    let provider = Provider { url: provider, ca: field("provider_ca").map(PathBuf::from), net: Env::system().net };
    let key = NewKey::generate().map_err(failed)?;
    let public_key = CertificateRequest::from_bytes(&key.request_der).map_err(failed)?.public_key_der();
    let id_token = block_on(sign_in(&provider, &client_id, &public_key, login.port, format))?;

    let at = AuthorityArgs::openly(url, field("login_ca").map(PathBuf::from));
    let call = Call::post("/v1/login", &LoginRequest { id_token, csr: key.request_pem });
    // The issuer needs some seconds to learn a new key of the provider.
    let answer: LoggedIn = while_busy(|| at.answer(&call), |_, _| std::thread::sleep(ENROL_PAUSE))?.body;

    let directory = context::directory()?.join("logins").join(login.context.as_str());
    std::fs::create_dir_all(&directory).map_err(|error| CliError::file(&directory, error))?;
    for (name, text) in [("ca", &answer.ca), ("key", &*key.key_pem), ("cert", &answer.certificate)] {
        let path = directory.join(format!("{name}.pem"));
        file::write_synced(&path, text.as_bytes(), file::PRIVATE, true)
            .map_err(|error| CliError::file(&path, error))?;
        fields.insert(name.to_owned(), absolute(&path)?);
    }
    let whole = |address: &String| if address.starts_with(':') { format!("{host}{address}") } else { address.clone() };
    fields.insert("authority".to_owned(), Vec::from_iter(answer.authorities.iter().map(whole)).join(","));
    fields.insert("server".to_owned(), answer.voters.join(","));
    context::switch_to(login.context.as_str(), fields)?;
    let report = json!({ "identity": answer.identity, "expires_on": answer.expires_on, "context": login.context });
    print(format, &report, None)
}

/// The options of this sign-in as fields of its context: all from the command line, or all from the last sign-in.
fn options(login: &Login) -> Result<Fields, CliError> {
    let (name, saved) = (&login.context, context::saved(login.context.as_str())?);
    if saved.as_ref().is_some_and(|saved| !saved.contains_key("provider")) {
        return Err(CliError::Conflict(format!("the context `{name}` has other credentials: name another --context")));
    }
    let (Some(url), Some(provider)) = (&login.url, &login.provider) else {
        let first = || CliError::Usage(format!("the first sign-in of the context `{name}` needs --url and --provider"));
        return saved.ok_or_else(first);
    };
    let texts = [("login_url", url), ("provider", provider), ("client_id", &login.client_id)];
    let mut fields = Fields::from(texts.map(|(name, text)| (name.to_owned(), text.clone())));
    for (name, path) in [("login_ca", &login.ca), ("provider_ca", &login.provider_ca)] {
        if let Some(path) = path {
            fields.insert(name.to_owned(), absolute(path)?);
        }
    }
    Ok(fields)
}

fn absolute(path: &Path) -> Result<String, CliError> {
    std::fs::canonicalize(path).map(|path| path.display().to_string()).map_err(|error| CliError::file(path, error))
}

/// Prints the address for the browser, and returns the ID token for this key once the person has signed in.
async fn sign_in(
    provider: &Provider,
    client_id: &str,
    public_key: &[u8],
    port: u16,
    format: Format,
) -> Result<SecretText, CliError> {
    let metadata = provider.metadata().await.map_err(|error| failed(format!("--provider: {error}")))?;
    let listener = provider.net.listen(SocketAddr::from(([127, 0, 0, 1], port)));
    let listener = listener.map_err(|error| failed(format!("--port {port}: {error}")))?;
    let back = format!("http://{}{}", listener.local_addr().map_err(failed)?, redirect::PATH);
    let (state, verifier) = (secret()?, secret()?);
    let scopes = SCOPES.into_iter().filter(|scope| metadata.scopes_supported.iter().any(|listed| listed == scope));
    let query = form(&[
        ("response_type", "code"),
        ("client_id", client_id),
        ("redirect_uri", &back),
        ("scope", &Vec::from_iter(["openid"].into_iter().chain(scopes)).join(" ")),
        ("state", &state),
        ("nonce", &hex::encode(Sha256::digest(public_key))),
        ("code_challenge", &Base64UrlUnpadded::encode_string(&Sha256::digest(&verifier))),
        ("code_challenge_method", "S256"),
    ]);
    let endpoint = &metadata.authorization_endpoint;
    let url = format!("{endpoint}{}{query}", if endpoint.contains('?') { '&' } else { '?' });
    print_error(&match format {
        Format::Text => format!("Open this address in a browser on this machine, and sign in:\n\n{url}\n\n"),
        Format::Json => format!("{}\n", json!({ "open": url })),
    });
    let code = redirect::code(&*listener, &state, &provider.url).await?;
    let body = form(&[
        ("grant_type", "authorization_code"),
        ("code", &code),
        ("redirect_uri", &back),
        ("client_id", client_id),
        ("code_verifier", &verifier),
    ]);
    Ok(provider.fetch::<Tokens>(&metadata.token_endpoint, Some(body)).await.map_err(failed)?.id_token)
}

/// 256 random bits, as text.
fn secret() -> Result<String, CliError> {
    let mut bytes = [0; 32];
    Env::system().rng.fill(&mut bytes).map_err(failed)?;
    Ok(hex::encode(bytes))
}

/// A URL-encoded form or query.
fn form(pairs: &[(&str, &str)]) -> String {
    let pair = |(name, value): &(&str, &str)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
    Vec::from_iter(pairs.iter().map(pair)).join("&")
}
