//! Server-sent events: they tell a session's page when to read again, and carry no data.
//!
//! Invariant: a stream ends with its session, and takes no turn from other requests. It has no queue: the next event is
//! made when the client has taken the last one. Neither the events of a customer nor their times depend on other zones.
//! Source: HTML Living Standard, section 9.2.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use cinnabar_runtime::{Permit, Shutdown};
use futures::{FutureExt, stream};

use crate::limits::{EVENT_INTERVAL, MEASUREMENT_INTERVALS};
use crate::problem::not_found;
use crate::server::answers::{Answer, Reply};
use crate::server::callers::{Caller, Client};
use crate::server::sessions::Session;
use crate::server::{Api, Request};

const RECORDS: &str = "event: records\ndata: {}\n\n";
const MEASUREMENTS: &str = "event: measurements\ndata: {}\n\n";
const END: &str = "event: end\ndata: {}\n\n";

/// One stream.
struct Events {
    api: Arc<Api>,
    session: Arc<Session>,
    permits: [Permit<Client>; 2],
    /// The version of the records at the last event; none before the first.
    version: Option<(u64, u64)>,
    /// Intervals since the last event for measurements.
    intervals: u32,
}

/// `GET /v1/events`
pub async fn stream(request: Request) -> Reply<String> {
    let session = request.session.ok_or_else(|| not_found("session").hint("`POST /v1/session` begins one."))?;
    let permits = request.api.sessions.admit_stream(&session);
    let events = Events { api: request.api, session, permits, version: None, intervals: 0 };
    let events = stream::unfold(Some(events), |events| async move {
        let mut events = events?;
        let event = events.next().await;
        Some((Ok::<_, Infallible>(event), (event != END).then_some(events)))
    });
    Ok(Answer::stream("text/event-stream", Body::from_stream(events)))
}

impl Events {
    async fn next(&mut self) -> &'static str {
        loop {
            if self.version.is_some() {
                tokio::time::sleep(EVENT_INTERVAL).await;
                self.intervals += 1;
            }
            let Some(version) = self.current_version() else { return END };
            // First, so that constant changes do not keep it back.
            if self.intervals >= MEASUREMENT_INTERVALS {
                self.intervals = 0;
                return MEASUREMENTS;
            }
            if self.version.replace(version) != Some(version) {
                return RECORDS;
            }
        }
    }

    /// Numbers that change with the records that the caller may see; none if the stream must end.
    fn current_version(&self) -> Option<(u64, u64)> {
        let is_replaced = self.permits.iter().any(|permit| permit.revoked().now_or_never().is_some());
        if is_replaced || self.api.shutdown.get().is_some_and(Shutdown::is_triggered) {
            return None;
        }
        let (caller, publisher) = (self.api.caller_in(&self.session)?, &self.api.uploads.publisher);
        publisher.guard().check().ok()?;
        Some(match caller {
            Caller::Zone(token) => (publisher.record_index().read().uses().changes_of(&token.zone), 0),
            _ => {
                let lines = self.api.uploads.audit.head().seq;
                (publisher.record_index().read().index(), lines)
            }
        })
    }
}
