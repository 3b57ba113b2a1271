//! Limits of a service's data: its size in the store, and the rate of its writes.
//!
//! Flow: a voter counts each service's writes for one second. The first write of the next second measures the service's
//! records in this voter's copy again. So the limits need no record, and no agreement between voters.
//! Invariant: a service exceeds its size only by the writes that the voters accept before they have measured them. A
//! service without room can still delete. It causes at most one measurement a second on each voter.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::limits::{
    SERVICE_BYTES_MAX, SERVICE_BYTES_PER_SECOND, SERVICE_RECORD_OVERHEAD_BYTES, SERVICE_WRITE_OVERHEAD_BYTES,
};
use cinnabar_kv_api::{Op, Write};
use cinnabar_runtime::threads::blocking;
use cinnabar_runtime::{Clock, Identity, NodeName};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::access::service_prefix;
use crate::local::Local;
use crate::replica::Reader;

const SECOND: Duration = Duration::from_secs(1);

/// Usage of each service that has written through this voter. Only the CA can add a service.
#[derive(Default)]
pub struct Quotas(Mutex<HashMap<NodeName, Arc<Mutex<Usage>>>>);

#[derive(Default)]
struct Usage {
    /// Start of the current second.
    since: Option<Instant>,
    /// Bytes of the writes that were accepted since then.
    written: usize,
    /// Bytes of the records at the last measurement.
    stored: usize,
}

impl Quotas {
    /// Counts a service's write, if it is within the limits.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED`, as for a full disk: the write may be a retry of one that was applied, so the rejection is
    /// not final. `UNAVAILABLE` if the records cannot be measured.
    pub async fn admit(
        &self,
        service: &Identity,
        write: &Write,
        local: &Arc<Local>,
        clock: &Arc<dyn Clock>,
    ) -> Result<(), Status> {
        let usage = self.0.lock().entry(service.name.clone()).or_default().clone();
        if usage.lock().begins_second(clock.now()) {
            let (reader, prefix) = (Reader::new(local.clone(), clock.clone()), service_prefix(service));
            let usage = usage.clone();
            // The task stores the result, so that a caller cannot avoid it by disconnecting.
            let measured = blocking(move || measure(&reader, &prefix).map(|stored| usage.lock().stored = stored));
            measured.await.map_err(|error| Status::internal(error.to_string()))??;
        }
        let taken = usage.lock().take(write);
        taken.map_err(|problem| Status::resource_exhausted(format!("service {} {problem}", service.name)))
    }
}

impl Usage {
    /// Starts the next second if the current one has passed.
    fn begins_second(&mut self, now: Instant) -> bool {
        let has_passed = self.since.is_none_or(|since| now.saturating_duration_since(since) >= SECOND);
        if has_passed {
            (self.since, self.written) = (Some(now), 0);
        }
        has_passed
    }

    fn take(&mut self, write: &Write) -> Result<(), String> {
        if self.stored >= SERVICE_BYTES_MAX && write.ops.iter().any(|op| matches!(op, Op::Put { .. })) {
            return Err(format!("has reached its limit of {SERVICE_BYTES_MAX} bytes in the store: delete records"));
        }
        if self.written >= SERVICE_BYTES_PER_SECOND {
            return Err(format!("writes more than {SERVICE_BYTES_PER_SECOND} bytes a second: write less often"));
        }
        let ops = write.ops.iter().map(|op| op.bytes() + SERVICE_RECORD_OVERHEAD_BYTES);
        let conditions = write.conditions.iter().map(|condition| condition.key.as_bytes().len());
        self.written += SERVICE_WRITE_OVERHEAD_BYTES + ops.chain(conditions).sum::<usize>();
        Ok(())
    }
}

/// Bytes of the records under a prefix; the count ends at the limit. Blocks.
fn measure(reader: &Reader, prefix: &[u8]) -> Result<usize, Status> {
    let mut stored = 0;
    let scanned = reader.scan(prefix, |key, record| {
        stored += key.len() + record.value.len() + SERVICE_RECORD_OVERHEAD_BYTES;
        stored < SERVICE_BYTES_MAX
    });
    scanned.map(|_| stored).map_err(|error| Status::unavailable(error.to_string()))
}

#[cfg(test)]
mod tests {
    use cinnabar_kv_api::{ClientId, Key};

    use super::*;

    #[tokio::test]
    async fn small_and_large_writes_have_a_rate() {
        for (bytes, expected) in [(0, 63), (60_000, 14)] {
            let ops = vec![Op::Put { key: Key::new("service/a/k").unwrap(), value: vec![0; bytes].into() }];
            let write = Write { client: ClientId([1; 16]), sequence: 1, answered_below: 0, conditions: vec![], ops };
            let (mut usage, start) = (Usage::default(), Instant::now());
            for second in [start, start + SECOND] {
                assert!(usage.begins_second(second) && !usage.begins_second(second + SECOND / 2));
                assert_eq!((0..1000).filter(|_| usage.take(&write).is_ok()).count(), expected);
            }
        }
    }
}
