//! Health of this machine's edge node: without it no handshake succeeds.

use std::sync::atomic::{AtomicBool, Ordering};

use cinnabar_edge_api::client::{CALL_MAX, EdgeClient};
use cinnabar_edge_api::proto::{StatusRequest, StatusResponse};
use cinnabar_edge_api::terminator::ISOLATED;
use cinnabar_runtime::ProcessError;
use cinnabar_runtime::process::config;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::limits::STATUS_INTERVAL;

/// Health of the edge node with which every handshake fails.
const SERVES_NOTHING: [&str; 3] = ["starting", "refusing", "revoked"];

/// The last status of the edge node, and whether the node answers now.
#[derive(Default)]
pub struct EdgeStatus {
    answers: AtomicBool,
    status: watch::Sender<Option<StatusResponse>>,
}

impl EdgeStatus {
    /// Can handshakes succeed?
    ///
    /// # Errors
    /// The reason why they fail.
    pub fn check(&self) -> Result<String, String> {
        if !self.answers.load(Ordering::Relaxed) {
            return Err("the edge node does not answer".to_owned());
        }
        match &*self.status.borrow() {
            Some(status) if SERVES_NOTHING.contains(&status.health.as_str()) => {
                Err(format!("the edge node is {}: {}", status.health, status.alarms.join("; ")))
            }
            status => match status.iter().flat_map(|status| &status.alarms).find(|alarm| alarm.starts_with(ISOLATED)) {
                Some(alarm) => Err(format!("the edge node is {alarm}")),
                None => Ok("the edge node answers".to_owned()),
            },
        }
    }

    /// The last status; waits for the first one.
    pub async fn status(&self) -> Option<StatusResponse> {
        self.status.subscribe().wait_for(Option::is_some).await.ok()?.clone()
    }
}

/// Requests the status of the edge node every [`STATUS_INTERVAL`]. Returns only if the configuration enables the
/// responder of the demonstration and the system is not a demonstration.
pub async fn watch_edge_node(edge: &EdgeStatus, client: EdgeClient, demo_responder: bool) -> ProcessError {
    loop {
        let mut agent = client.agent();
        let status = match timeout(CALL_MAX, agent.status(StatusRequest {})).await {
            Ok(Ok(status)) => Some(status.into_inner()),
            Ok(Err(_)) | Err(_) => None,
        };
        let answers = status.is_some();
        if edge.answers.swap(answers, Ordering::Relaxed) != answers {
            tracing::info!(answers, "edge node");
        }
        if let Some(status) = status {
            if demo_responder && !status.demo {
                return config("demo_responder: the edge node's system is not in mode demo; set `upstream`");
            }
            edge.status.send_replace(Some(status));
        }
        sleep(STATUS_INTERVAL).await;
    }
}
