//! Webhook: sends a notice to an operator's receiver when policies in use lose or regain holders.
//!
//! Flow: [`Watch`](super::Watch) keeps the newest [`Notice`]; [`Webhook::run`] sends it when it changes, over verified
//! TLS. Invariant: nothing waits for the receiver, and nothing is queued for it. The number and duration of attempts,
//! the length of a message and the time between two messages are limited. A message never contains the name of a zone
//! or of a customer's host.

#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{Backoff, ClusterId, Env, file};
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde::Serialize;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::Alarms;
use crate::config::WebhookConfig;
use crate::limits::{
    WEBHOOK_ANSWER_BYTES_MAX, WEBHOOK_ATTEMPT_MAX, WEBHOOK_ATTEMPTS_MAX, WEBHOOK_BYTES_MAX, WEBHOOK_FILE_BYTES_MAX,
    WEBHOOK_INTERVAL_MIN, WEBHOOK_PAUSE_FIRST, WEBHOOK_PAUSE_MAX,
};
use crate::metrics;
use crate::words::count;

/// A policy that lost holders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NoticedPolicy {
    /// Its id, hexadecimal.
    pub policy: String,
    /// Its canonical text.
    pub canonical: String,
    /// Data centres that hold it.
    pub holders: usize,
    /// Data centres that should hold it.
    pub least: usize,
}

/// A message to the receiver. The default value reports that there is no problem.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notice {
    policies: Vec<NoticedPolicy>,
    machines: Vec<String>,
}

impl Notice {
    /// The notice of these alarms, each policy once.
    pub fn of(alarms: &Alarms) -> Self {
        let mut policies: Vec<NoticedPolicy> = Vec::new();
        for weak in &alarms.policies {
            match policies.iter_mut().find(|known| known.policy == weak.policy) {
                Some(known) => known.least = known.least.max(weak.least),
                None => policies.push(NoticedPolicy {
                    policy: weak.policy.clone(),
                    canonical: weak.canonical.clone(),
                    holders: weak.holders,
                    least: weak.least,
                }),
            }
        }
        Self { policies, machines: alarms.about_machines() }
    }

    /// The message, with as many policies as fit.
    fn body(&self, cluster: &ClusterId, time_ms: u64) -> Bytes {
        let mut named = self.policies.len();
        loop {
            let policies = &self.policies[..named];
            let line = |policy: &NoticedPolicy| {
                let NoticedPolicy { canonical, holders, least, .. } = policy;
                let holding = count(*holders, "data centre holds", "data centres hold");
                format!("{holding} `{canonical}`; a zone wants {least}.")
            };
            let mut lines: Vec<String> = policies.iter().map(line).collect();
            if named < self.policies.len() {
                lines.push(format!("{} more policies lost holders.", self.policies.len() - named));
            }
            lines.extend(self.machines.iter().cloned());
            if lines.is_empty() {
                lines.push("Every policy in use has its holders.".to_owned());
            }
            let (text, time) = (lines.join("\n"), rfc3339(time_ms / 1_000));
            let message = json!({ "cluster": cluster, "time": time, "text": text, "policies": policies });
            let bytes = message.to_string();
            if bytes.len() <= WEBHOOK_BYTES_MAX || named == 0 {
                return bytes.into();
            }
            named /= 2;
        }
    }
}

/// The operator's receiver, with the settings to reach it.
pub struct Webhook {
    cluster: ClusterId,
    conf: WebhookConfig,
    uri: Uri,
    address: String,
    name: ServerName<'static>,
    tls: TlsConnector,
    env: Env,
}

impl Webhook {
    /// Checks the configuration and reads the files that it names.
    ///
    /// # Errors
    /// The fault, with the key of the configuration.
    pub fn load(conf: WebhookConfig, cluster: ClusterId, env: Env) -> Result<Self, String> {
        let wrong = || format!("webhook.url: `{}` is not https://HOST/PATH", conf.url);
        let uri: Uri = conf.url.parse().map_err(|_| wrong())?;
        let host = uri.host().filter(|_| uri.scheme_str() == Some("https")).ok_or_else(wrong)?.to_owned();
        let address = format!("{host}:{}", uri.port_u16().unwrap_or(443));
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| wrong())?;
        if !(1..=WEBHOOK_ATTEMPTS_MAX).contains(&conf.attempts) {
            return Err(format!("webhook.attempts: {} is outside 1 to {WEBHOOK_ATTEMPTS_MAX}", conf.attempts));
        }
        if conf.interval.as_duration() < WEBHOOK_INTERVAL_MIN {
            return Err(format!("webhook.interval: {} is below {WEBHOOK_INTERVAL_MIN:?}", conf.interval));
        }
        let tls = TlsConnector::from(Arc::new(client_config("webhook", conf.ca.as_deref())?));
        conf.header_file.as_deref().map(secret_header).transpose()?;
        Ok(Self { cluster, conf, uri, address, name, tls, env })
    }

    /// Sends each change until the watch ends. A message that failed in all attempts is not sent later; the next change
    /// is.
    pub async fn run(self, mut notices: watch::Receiver<Notice>) {
        let mut told = Notice::default();
        while notices.wait_for(|notice| *notice != told).await.is_ok() {
            let mut pause = Backoff::new(WEBHOOK_PAUSE_FIRST, WEBHOOK_PAUSE_MAX, self.env.rng.clone());
            for attempt in 1..=self.conf.attempts {
                // The newest notice: an older state is of no use to the receiver.
                let notice = notices.borrow_and_update().clone();
                if notice == told {
                    break;
                }
                let sent = timeout(WEBHOOK_ATTEMPT_MAX, self.send(&notice)).await;
                let sent = sent.unwrap_or_else(|_| Err("no answer in time".to_owned()));
                metrics::webhook(sent.is_ok()).increment(1);
                match sent {
                    Err(problem) if attempt < self.conf.attempts => {
                        tracing::warn!(problem, attempt, "webhook delivery failed; retrying");
                        sleep(pause.next_delay()).await;
                        continue;
                    }
                    Err(problem) => tracing::error!(problem, "webhook delivery failed; notice dropped"),
                    Ok(()) => {}
                }
                told = notice;
                break;
            }
            sleep(self.conf.interval.as_duration()).await;
        }
    }

    async fn send(&self, notice: &Notice) -> Result<(), String> {
        let failed = |error: &dyn std::fmt::Display| error.to_string();
        let path = self.conf.header_file.clone();
        // Read for each message: the secret may be replaced while this process runs.
        let secret = blocking(move || path.as_deref().map(secret_header).transpose());
        let secret = secret.await.map_err(|error| failed(&error))??;
        let target = self.uri.path_and_query().map_or("/", |target| target.as_str());
        let host = self.uri.authority().map_or(self.address.as_str(), |authority| authority.as_str());
        let mut request =
            Request::post(target).header(HOST, host).header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some((name, value)) = secret {
            request = request.header(name, value);
        }
        let body = notice.body(&self.cluster, self.env.clock.unix_ms());
        let request = request.body(Full::new(body)).map_err(|error| failed(&error))?;
        let tcp = self.env.net.dial(&self.address).await.map_err(|error| failed(&error))?;
        let stream = self.tls.connect(self.name.clone(), tcp).await.map_err(|error| failed(&error))?;
        let mut http = hyper::client::conn::http1::Builder::new();
        http.max_buf_size(WEBHOOK_ANSWER_BYTES_MAX);
        let (mut sender, connection) = http.handshake(TokioIo::new(stream)).await.map_err(|error| failed(&error))?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        // Only the status of the answer matters.
        let status = sender.send_request(request).await.map_err(|error| failed(&error))?.status();
        if status.is_success() { Ok(()) } else { Err(format!("it answered with status {status}")) }
    }
}

/// TLS settings: the receiver's certificate is verified with the CAs in a file, or else with those of the operating
/// system. `table` is the table of the configuration that errors name.
pub(crate) fn client_config(table: &str, ca: Option<&Path>) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    match ca {
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        Some(path) => {
            let wrong = |error: &dyn std::fmt::Display| format!("{table}.ca: {}: {error}", path.display());
            let pem = file::read_bounded(path, WEBHOOK_FILE_BYTES_MAX).map_err(|error| wrong(&error))?;
            for certificate in CertificateDer::pem_slice_iter(&pem) {
                let certificate = certificate.map_err(|error| wrong(&error))?;
                roots.add(certificate).map_err(|error| wrong(&error))?;
            }
        }
    }
    if roots.is_empty() {
        return Err(format!("{table}.ca: there is no certificate to verify the receiver with"));
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| format!("{table}: {error}"))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Reads the line `NAME: VALUE` from a file that only its owner can read.
fn secret_header(path: &Path) -> Result<(HeaderName, HeaderValue), String> {
    let wrong = |problem: &dyn std::fmt::Display| format!("webhook.header_file: {}: {problem}", path.display());
    let bytes = file::read_private(path, WEBHOOK_FILE_BYTES_MAX).map_err(|error| wrong(&error))?;
    let line = std::str::from_utf8(&bytes).ok().map(str::trim);
    let parsed = line.and_then(|line| line.split_once(':')).and_then(|(name, value)| {
        let mut value = HeaderValue::from_str(value.trim()).ok()?;
        value.set_sensitive(true);
        Some((name.trim().parse().ok()?, value))
    });
    parsed.ok_or_else(|| wrong(&"not one line `NAME: VALUE`"))
}
