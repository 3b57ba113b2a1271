//! A watch that outlives its connections.
//!
//! Invariant: entries are returned whole, in order and once. A stream that ends or falls silent is opened again, at the
//! next node, after the last entry that was returned.

use std::time::Duration;

use bytes::Bytes;
use cinnabar_runtime::Backoff;
use tonic::Streaming;

use super::{Client, ClientError, PAUSE_FIRST, PAUSE_MAX};
use crate::Position;
use crate::proto::watch_response::Message;
use crate::proto::{Event, WatchRequest, WatchResponse};

/// A node sends a message each second. After this time without one, the stream counts as broken.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// What a [`Subscription`] reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update {
    /// All changes of one entry under the prefix.
    Changes {
        /// The entry.
        position: Position,
        /// Its changes.
        events: Vec<Event>,
    },
    /// No change up to a position is still to come.
    Progress {
        /// The position.
        position: Position,
        /// Age of the node's copy, in milliseconds; the largest number if the node does not know it.
        behind_ms: u64,
    },
    /// The stream broke, or no node answered, for this reason. The next call connects again; nothing is lost.
    Interrupted(String),
    /// The node cannot continue after the position, for this reason. Scan, and subscribe at [`Position::of_scan`].
    Resync(String),
}

/// The changes under a prefix, from [`Client::subscribe`].
pub struct Subscription {
    client: Client,
    request: WatchRequest,
    stream: Option<Streaming<WatchResponse>>,
    /// The parts so far of an entry that has more.
    events: Vec<Event>,
    backoff: Backoff,
    has_connected: bool,
}

impl Client {
    /// Follows the changes under a prefix after a position, or from the first call of [`Subscription::next`] on.
    pub fn subscribe(&self, prefix: impl Into<Bytes>, after: Option<Position>) -> Subscription {
        let request = match after {
            Some(position) => position.request(prefix.into()),
            None => WatchRequest { prefix: prefix.into(), from_now: true, ..WatchRequest::default() },
        };
        let backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX, self.inner.env.rng.clone());
        Subscription { client: self.clone(), request, stream: None, events: Vec::new(), backoff, has_connected: false }
    }
}

impl Subscription {
    /// Waits for the next update. Safe to cancel.
    ///
    /// # Errors
    /// A node refuses the watch or the certificate; [`ClientError::Unreachable`] only before the first connection.
    pub async fn next(&mut self) -> Result<Update, ClientError> {
        loop {
            let Some(stream) = &mut self.stream else {
                if self.has_connected {
                    tokio::time::sleep(self.backoff.next_delay()).await;
                }
                match self.client.watch(self.request.clone()).await {
                    Ok(stream) => (self.stream, self.events, self.has_connected) = (Some(stream), Vec::new(), true),
                    Err(error @ ClientError::Unreachable { .. }) if self.has_connected => {
                        return Ok(Update::Interrupted(error.to_string()));
                    }
                    Err(error) => return Err(error),
                }
                continue;
            };
            let received = tokio::time::timeout(SILENCE_MAX, stream.message()).await;
            let problem = match received {
                Ok(Ok(Some(response))) => match self.accept(response) {
                    Some(update) => return Ok(update),
                    None => continue,
                },
                Ok(Ok(None)) => "the node ended the watch".to_owned(),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => format!("the node sent nothing for {} s", SILENCE_MAX.as_secs()),
            };
            self.stream = None;
            self.client.leave_current();
            return Ok(Update::Interrupted(problem));
        }
    }

    /// The update that a message completes.
    fn accept(&mut self, response: WatchResponse) -> Option<Update> {
        let position = Position::after(&response);
        if let Some(position) = &position {
            self.request = position.request(self.request.prefix.clone());
            self.backoff.reset();
        }
        Some(match response.message? {
            Message::Changes(changes) => {
                self.events.extend(changes.events);
                let position = position?;
                Update::Changes { position, events: std::mem::take(&mut self.events) }
            }
            Message::Progress(progress) => Update::Progress { position: position?, behind_ms: progress.behind_ms },
            Message::Resync(resync) => {
                self.stream = None;
                Update::Resync(resync.reason)
            }
        })
    }
}
