//! Webhook: sends a notice to an operator's receiver when policies in use lose or regain holders.
//!
//! Flow: [`Watch`](super::Watch) keeps the newest [`Notice`]; [`Webhook::run`] sends it when it changes, over verified
//! TLS. Invariant: nothing waits for the receiver, and nothing is queued for it. The number and duration of attempts,
//! the length of a message and the time between two messages are limited. A message never contains the name of a zone
//! or of a customer's host.

#[cfg(test)]
mod tests;

use std::path::Path;

use bytes::Bytes;
use cinnabar_authority_api::http::Alarms;
use cinnabar_runtime::http::{Client, Limits, SetupError};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{Backoff, ClusterId, Env, file};
use hyper::Request;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use serde::Serialize;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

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
    /// Data centers that hold it.
    pub holders: usize,
    /// Data centers that should hold it.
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
                let holding = count(*holders, "data center", "data centers");
                format!("Policy `{canonical}` is available in {holding}; minimum is {least}.")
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
    client: Client,
    env: Env,
}

impl Webhook {
    /// Checks the configuration and reads the files that it names.
    ///
    /// # Errors
    /// The fault, with the key of the configuration.
    pub fn load(conf: WebhookConfig, cluster: ClusterId, env: Env) -> Result<Self, String> {
        let limits = Limits { timeout: WEBHOOK_ATTEMPT_MAX, response_bytes_max: WEBHOOK_ANSWER_BYTES_MAX };
        let client = Client::https(&conf.url, conf.ca.as_deref(), rustls::DEFAULT_VERSIONS, limits, env.net.clone());
        let client = client.map_err(|error| match error {
            SetupError::Url(_) => format!("webhook.url: {error}"),
            _ => format!("webhook.ca: {error}"),
        })?;
        if !(1..=WEBHOOK_ATTEMPTS_MAX).contains(&conf.attempts) {
            return Err(format!("webhook.attempts: {} is outside 1 to {WEBHOOK_ATTEMPTS_MAX}", conf.attempts));
        }
        if conf.interval.as_duration() < WEBHOOK_INTERVAL_MIN {
            return Err(format!("webhook.interval: {} is below {WEBHOOK_INTERVAL_MIN:?}", conf.interval));
        }
        conf.header_file.as_deref().map(secret_header).transpose()?;
        Ok(Self { cluster, conf, client, env })
    }

    /// Sends each change until the watch ends. A message that failed in all attempts is not sent later; the next change
    /// is.
    pub async fn run(&self, mut notices: watch::Receiver<Notice>) {
        let mut notified = Notice::default();
        while notices.wait_for(|notice| *notice != notified).await.is_ok() {
            let mut pause = Backoff::new(WEBHOOK_PAUSE_FIRST, WEBHOOK_PAUSE_MAX, self.env.rng.clone());
            for attempt in 1..=self.conf.attempts {
                // The newest notice: an older state is of no use to the receiver.
                let notice = notices.borrow_and_update().clone();
                if notice == notified {
                    break;
                }
                let sent = self.send(&notice).await;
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
                notified = notice;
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
        let mut request = Request::post(&self.conf.url).header(CONTENT_TYPE, "application/json");
        if let Some((name, value)) = secret {
            request = request.header(name, value);
        }
        let body = notice.body(&self.cluster, self.env.clock.unix_ms());
        let request = request.body(body.into()).map_err(|error| failed(&error))?;
        self.client.deliver(request).await.map_err(|error| failed(&error))
    }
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
