//! Verifies the ID tokens of people who sign in at an OpenID provider.
//!
//! Flow: a task reads the provider's keys; [`Oidc::verify`] uses the last ones, so no call waits for the provider.
//! [`Oidc::grant`] then checks the claims.
//! Invariant: nothing that `serve` sends is trusted. The keys come from the provider, and a token counts only for the
//! key that its nonce names. A certificate counts as issued when its token was, so a replayed token neither extends it
//! nor escapes a revocation. Source: OpenID Connect Core 1.0, section 3.1.3.7.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::oidc::{NAME_PREFIX, Provider, ProviderError};
use cinnabar_runtime::id::NAME_BYTES_MAX;
use cinnabar_runtime::pki::Validity;
use cinnabar_runtime::{Env, NodeName, Role};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::config::OidcConfig;
use crate::digest::sha256;
use crate::problem::{Code, Problem, echo};

/// Longest validity of a certificate, in hours.
const HOURS_MAX: u32 = 24;
/// Seconds by which the provider's clock may differ from ours.
const SKEW_S: u64 = 60;
/// Oldest token that is accepted, in seconds, whenever it expires.
const TOKEN_AGE_S_MAX: u64 = 600;
/// Shortest pause between two requests for the provider's keys.
const KEYS_PAUSE_MIN: Duration = Duration::from_secs(5);
/// Longest pause between them: a key that the provider has withdrawn is trusted for this long.
const KEYS_PAUSE_MAX: Duration = Duration::from_secs(300);
/// Bytes of the digest that identifies an account in its name.
const DIGEST_BYTES: usize = 10;
/// Accepted signatures. With a symmetric algorithm, whoever can verify a token could forge one.
const ALGORITHMS: [Algorithm; 9] = {
    use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
    [RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA]
};

/// The verifier of one provider's ID tokens.
pub struct Oidc {
    conf: OidcConfig,
    keys: Arc<Keys>,
    _following: Option<AbortOnDropHandle<()>>,
}

/// The provider's keys.
struct Keys {
    /// Result of the last request for them.
    last: Mutex<Result<Vec<Jwk>, String>>,
    /// Notified when a token needs a key that is not there.
    missed: Notify,
}

/// The claims of a token that the provider signed for our client.
pub struct Claims(Value);

/// The certificate that a token entitles to.
#[derive(Debug)]
pub struct Grant {
    /// Its role.
    pub role: Role,
    /// Its name.
    pub name: NodeName,
    /// Its validity.
    pub validity: Validity,
    /// The claim `sub`, for the audit log.
    pub account: String,
    /// The group that gives the role.
    pub group: String,
}

impl Oidc {
    /// Checks the configuration, and starts to follow the provider's keys.
    ///
    /// # Errors
    /// The key that is wrong.
    pub fn start(conf: OidcConfig, env: &Env) -> Result<Self, String> {
        if !conf.provider.starts_with("https://") {
            return Err(format!("oidc.provider: is `{}`; write the provider's issuer URL, https://..", conf.provider));
        }
        if !(1..=HOURS_MAX).contains(&conf.hours) {
            return Err(format!("oidc.hours: is {}; write 1 to {HOURS_MAX}", conf.hours));
        }
        if conf.groups.by_role().iter().all(|(_, groups)| groups.is_empty()) {
            return Err("oidc.groups: nobody could sign in; name a group, such as operator = [\"sre\"]".to_owned());
        }
        let provider = Provider { url: conf.provider.clone(), ca: conf.ca.clone(), net: env.net.clone() };
        let last = Mutex::new(Err("the provider has not answered yet".to_owned()));
        let keys = Arc::new(Keys { last, missed: Notify::new() });
        let following = AbortOnDropHandle::new(tokio::spawn(keys.clone().follow(provider)));
        Ok(Self { conf, keys, _following: Some(following) })
    }

    /// Checks that the claims entitle the key `public_key` (SubjectPublicKeyInfo, DER) to a certificate.
    ///
    /// # Errors
    /// `unauthenticated`; `forbidden` if none of its groups has a role.
    pub fn grant(&self, claims: &Claims, public_key: &[u8], now_ms: u64) -> Result<Grant, Problem> {
        let (claims, now_s) = (&claims.0, now_ms / 1000);
        let is_shared = claims["aud"].as_array().is_some_and(|audiences| audiences.len() > 1);
        if (is_shared || !claims["azp"].is_null()) && claims["azp"] != self.conf.client_id.as_str() {
            return Err(refused("it was issued to another client (`azp`)"));
        }
        let time = |name: &str| claims[name].as_f64().map(|seconds| seconds as u64);
        let (Some(issued_s), Some(expires_s)) = (time("iat"), time("exp")) else {
            return Err(refused("it lacks `iat` or `exp`"));
        };
        let clocks = "Sign in again. If that fails, compare the clocks of the provider and of the issuer's host.";
        if now_s > expires_s.saturating_add(SKEW_S).min(issued_s.saturating_add(TOKEN_AGE_S_MAX)) {
            return Err(refused("it has expired").hint(clocks));
        }
        if issued_s.max(time("nbf").unwrap_or(0)) > now_s + SKEW_S {
            return Err(refused("it is not valid yet").hint(clocks));
        }
        if claims["nonce"] != hex::encode(sha256(public_key)).as_str() {
            return Err(refused("its nonce is not the digest of the key in `csr`"));
        }
        let account = claims["sub"].as_str().filter(|sub| !sub.is_empty()).ok_or_else(|| refused("it lacks `sub`"))?;
        let (role, group) = self.role(&claims[&self.conf.groups_claim])?;
        let name = name(&self.conf.provider, account, claims[&self.conf.name_claim].as_str().unwrap_or(account));
        let validity = Validity::hours(self.conf.hours, issued_s.min(now_s) * 1000);
        Ok(Grant { role, name, validity, account: echo(account), group })
    }

    /// Verifies the signature, the issuer and the audience of an ID token.
    ///
    /// # Errors
    /// `unauthenticated`; `unavailable` while its key is unknown.
    pub fn verify(&self, token: &str) -> Result<Claims, Problem> {
        let header = jsonwebtoken::decode_header(token).ok().filter(|header| ALGORITHMS.contains(&header.alg));
        let header = header.ok_or_else(|| refused("it is not a JWT that is signed with RSA, ECDSA or EdDSA"))?;
        let mut validation = Validation::new(header.alg);
        validation.set_issuer(&[&self.conf.provider]);
        validation.set_audience(&[&self.conf.client_id]);
        validation.set_required_spec_claims(&["iss", "aud"]);
        // The library would read the system's clock.
        validation.validate_exp = false;
        for key in self.keys.named(header.kid.as_deref())? {
            match jsonwebtoken::decode::<Value>(token, &key, &validation).map_err(|error| error.into_kind()) {
                Ok(verified) => return Ok(Claims(verified.claims)),
                Err(ErrorKind::InvalidIssuer) => return Err(refused("its `iss` is not the issuer's `oidc.provider`")),
                Err(ErrorKind::InvalidAudience) => {
                    return Err(refused("its `aud` is not the issuer's `oidc.client_id`"));
                }
                Err(ErrorKind::MissingRequiredClaim(name)) => return Err(refused(&format!("it lacks `{name}`"))),
                Err(_) => {}
            }
        }
        Err(refused("the provider did not sign it, or it is malformed"))
    }

    /// The first role that one of these groups has, and that group. A single group may be a text instead of a list.
    fn role(&self, groups: &Value) -> Result<(Role, String), Problem> {
        let groups = groups.as_array().map_or(std::slice::from_ref(groups), Vec::as_slice);
        for (role, mapped) in self.conf.groups.by_role() {
            if let Some(group) = mapped.iter().find(|group| groups.iter().any(|one| one == group.as_str())) {
                return Ok((role, group.clone()));
            }
        }
        let detail = format!("No group in the ID token's claim `{}` has a role.", self.conf.groups_claim);
        let hint = "The provider must put that claim into ID tokens, with a group from the issuer's `oidc.groups`.";
        Err(Problem::new(Code::Forbidden, detail).hint(hint))
    }
}

impl Keys {
    /// The signing keys with this id, or all of them; at least one.
    fn named(&self, id: Option<&str>) -> Result<Vec<DecodingKey>, Problem> {
        let fits = |key: &&Jwk| {
            let signs = key.common.public_key_use.as_ref().is_none_or(|usage| *usage == PublicKeyUse::Signature);
            signs && (id.is_none() || key.common.key_id.as_deref() == id)
        };
        let detail = match &*self.last.lock() {
            Ok(keys) => {
                let found = Vec::from_iter(keys.iter().filter(fits).filter_map(|key| DecodingKey::from_jwk(key).ok()));
                if !found.is_empty() {
                    return Ok(found);
                }
                "The ID token's key is not among the known keys of the issuer's `oidc.provider`.".to_owned()
            }
            Err(problem) => format!("The issuer lacks the keys of the OpenID provider: {problem}."),
        };
        self.missed.notify_one();
        Err(Problem::new(Code::Unavailable, detail).hint("The issuer requests the keys again within seconds."))
    }

    /// Keeps the keys up to date. After a failure there are none: one of the old ones may have been withdrawn.
    async fn follow(self: Arc<Self>, provider: Provider) {
        loop {
            let fetched = fetch(&provider).await.map_err(|error| error.to_string());
            match &fetched {
                Ok(keys) => tracing::debug!(keys = keys.len(), "the OpenID provider's keys were read"),
                Err(problem) => tracing::warn!(problem, "nobody can sign in: check `oidc.provider` and `oidc.ca`"),
            }
            *self.last.lock() = fetched;
            sleep(KEYS_PAUSE_MIN).await;
            let _ = timeout(KEYS_PAUSE_MAX - KEYS_PAUSE_MIN, self.missed.notified()).await;
        }
    }
}

async fn fetch(provider: &Provider) -> Result<Vec<Jwk>, ProviderError> {
    Ok(provider.fetch::<JwkSet>(&provider.metadata().await?.jwks_uri, None).await?.keys)
}

/// `oidc.LABEL.DIGEST`. The label is for people, and may be the same for two accounts; the digest tells them apart.
fn name(provider: &str, account: &str, label: &str) -> NodeName {
    let digest = sha256(&[sha256(provider.as_bytes()), sha256(account.as_bytes())].concat());
    let digest = hex::encode(&digest[..DIGEST_BYTES]);
    let words = label.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut label = Vec::from_iter(words).join("-").to_ascii_lowercase();
    label.truncate(NAME_BYTES_MAX - NAME_PREFIX.len() - 1 - digest.len());
    let label = if label.is_empty() { "user" } else { label.trim_end_matches('-') };
    format!("{NAME_PREFIX}{label}.{digest}").parse().expect("it has the alphabet and the length of a name")
}

fn refused(why: &str) -> Problem {
    Problem::new(Code::Unauthenticated, format!("The ID token is refused: {why}."))
}
