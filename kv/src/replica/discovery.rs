//! A replica's search for relays: it reads their records in its own copy, and measures those that are due.
//!
//! Invariant: only the registered identity may answer at a relay's address, and a survey takes bounded time.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::proto::StatusRequest;
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Identity, Shutdown};
use futures::future::join_all;
use tonic::Status;

use super::upstream::{Expected, PROBE_WAIT, can_feed, has_tier};
use super::{Reader, Replica};
use crate::relays::choice::Measurement;
use crate::relays::{self, Relay};

/// Pause between two checks for new records and for a survey that is due.
const TURN: Duration = Duration::from_millis(500);
/// Bytes of a relay's status.
const STATUS_BYTES_MAX: usize = 512 * 1024;

impl Replica {
    /// Looks for relays until shutdown.
    pub(super) async fn discover(self: Arc<Self>, shutdown: Shutdown) {
        let mut seen = None;
        while shutdown.run_or_stop(self.survey(&mut seen)).await.is_some() {}
    }

    /// Takes one turn. `seen` has the log index and this node's data center at the last reading of the records.
    async fn survey(&self, seen: &mut Option<(u64, String)>) {
        tokio::time::sleep(TURN).await;
        let now = self.env.clock.now();
        let is_resting = {
            let relays = self.relays.lock();
            relays.follows() && !relays.is_due(now)
        };
        if is_resting {
            return;
        }
        let current = (self.local.applied_index(), relays::data_center(&self.local.view().viewer.machine));
        if seen.as_ref() != Some(&current)
            && let Some(registered) = self.registered().await
        {
            self.relays.lock().list(registered, &current.1);
            *seen = Some(current);
        }
        let due = self.relays.lock().survey(now);
        let probes: Vec<_> = due.iter().map(|(node, address)| self.measure(node, address)).collect();
        let results = join_all(probes).await;
        // All at once: the first answer is not always the best.
        let mut relays = self.relays.lock();
        for ((node, _), result) in due.iter().zip(&results) {
            relays.measured(node, result.as_ref().copied().map_err(Status::message), now);
        }
    }

    /// The relays in this node's copy; none while it cannot be read.
    async fn registered(&self) -> Option<Vec<(Identity, Relay)>> {
        let reader = Reader::new(self.local.clone(), self.env.clock.clone());
        let cluster = self.tls.identity().cluster.clone();
        let read = blocking(move || {
            let mut found = Vec::new();
            let scanned = reader.scan(relays::PREFIX.as_bytes(), |key, record| {
                found.extend(Relay::decode(&cluster, key, &record.value));
                true
            });
            scanned.is_ok().then_some(found)
        });
        read.await.ok().flatten()
    }

    async fn measure(&self, node: &Identity, address: &str) -> Result<Measurement, Status> {
        let channel = self.channel(address, Some(Expected::of(node)));
        let mut client = KvClient::new(channel).max_decoding_message_size(STATUS_BYTES_MAX);
        let late = || Status::deadline_exceeded(format!("no answer within {} ms", PROBE_WAIT.as_millis()));
        // The first request opens the connection.
        tokio::time::timeout(PROBE_WAIT, client.status(StatusRequest {})).await.map_err(|_| late())??;
        let started = self.env.clock.now();
        let answer = tokio::time::timeout(PROBE_WAIT, client.status(StatusRequest {})).await.map_err(|_| late())??;
        let (took, status) = (self.env.clock.now().duration_since(started), answer.into_inner());
        if !has_tier(&status, self.discovery.below_tier(true)) {
            return Err(Status::unavailable(format!("its record is out of date: its tier is {}", status.relay_tier)));
        }
        if !can_feed(&status) {
            return Err(Status::unavailable(format!("{} ms behind, health {}", status.behind_ms, status.health)));
        }
        let round_trip_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        Ok(Measurement { round_trip_us, behind_ms: status.behind_ms, is_full: status.is_full })
    }

    /// Is there a relay for which this node should leave its upstream? A configured one may be that relay.
    pub(super) fn has_better_relay(&self) -> bool {
        let better = self.relays.lock().better(self.env.clock.now()).map(|node| node.name.to_string());
        better.is_some() && (self.follows_relay() || better != self.upstreams.current_name())
    }

    /// Was the upstream that is followed or tried found in the registry? Then no operator has chosen it.
    pub(super) fn follows_relay(&self) -> bool {
        self.relays.lock().follows()
    }
}
