//! Gauges of values that no event updates: read every few seconds.

use std::sync::Arc;
use std::time::Duration;

use ::metrics::gauge;
use cinnabar_runtime::threads::blocking;
use time::OffsetDateTime;
use tokio::time::Instant;

use crate::app::App;
use crate::rotation::due::due_ms;
use crate::rotation::wrapping::pending;
use crate::{backup, metrics};

/// Interval between two updates.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Updates the gauges until it is dropped.
pub async fn run(app: Arc<App>) {
    let mut newest = None;
    loop {
        let seen = app.clone();
        newest = blocking(move || look(&seen, newest)).await.unwrap_or_default();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The log index of the newest head, and the time at which this process first saw it.
type NewestHead = Option<(u64, Instant)>;

#[allow(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
fn look(app: &App, newest: NewestHead) -> NewestHead {
    let now_ms = app.env.clock.unix_ms();
    gauge!(metrics::SYSTEM_KEYS_MISSING).set(app.issuer.missing().len() as f64);
    gauge!(metrics::BACKUP).set(backup::last_s(&app.conf.data_dir) as f64);
    let is_above = app.issuer.keys.state().is_ok_and(|state| state.unattended_alarm);
    metrics::system_keys(app.issuer.check_open().is_ok(), is_above);
    let seconds = i64::try_from(now_ms / 1_000).unwrap_or(0);
    let today = OffsetDateTime::from_unix_timestamp(seconds).map(OffsetDateTime::date);
    if let Ok(today) = today {
        let inventory = app.inventory.load();
        let lapsed = inventory.lapsed(today);
        for (center, what) in &lapsed {
            tracing::warn!(data_center = %center, what, "a review is overdue");
        }
        gauge!(metrics::LAPSED).set(lapsed.len() as f64);
    }
    let record_index = app.publisher.record_index().read();
    let now = app.env.clock.now();
    let newest = record_index.head().map(|head| match newest {
        Some((index, since)) if index == head.index => (index, since),
        _ => (head.index, now),
    });
    if let (Some(head), Some((_, since))) = (record_index.head(), newest) {
        gauge!(metrics::HEAD_INDEX).set(head.index as f64);
        // A clock that was ahead may have signed a time in the future. The age of such a head must grow, too.
        let age = Duration::from_millis(now_ms.saturating_sub(head.time_ms)).max(now.duration_since(since));
        gauge!(metrics::HEAD_AGE).set(age.as_secs_f64());
    }
    gauge!(metrics::DRAINING).set((record_index.trusted().count() - record_index.live().count()) as f64);
    gauge!(metrics::TO_WRAP).set(pending(&record_index).customer_keys as f64);
    gauge!(metrics::ROTATION_DUE).set((due_ms(&record_index).unwrap_or(0) / 1_000) as f64);
    newest
}
