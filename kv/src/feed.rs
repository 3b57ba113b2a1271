//! The stream of frames from a node to its downstreams: each frame is encoded once, and all downstreams at the tip get
//! the same bytes.
//!
//! A frame is sent as soon as there are entries, but not before a minimum gap since the last one. The gap grows with
//! the number of downstreams: a single relay adds no wait, and a thousand leaves share each encoding and each
//! signature. A downstream that is behind the ring gets the log from disk; one that is behind the log must take a
//! snapshot. Nothing is buffered for a slow downstream: its stream is ended.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::{FRAME_BYTES_TARGET, FRAME_ENTRIES_MAX};
use cinnabar_kv_api::{ChainHead, Entry, Frame, SignedCheckpoint, StoreId};
use cinnabar_runtime::admission::Full;
use cinnabar_runtime::{Caller, Clock, MemberLimits, Members, Permit, Shutdown, simulation};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::limits::{
    DOWNSTREAMS_AT_ONCE, DOWNSTREAMS_PER_GAP_MS, FEED_BYTES_MAX, FRAME_GAP_MS_MAX, FRAME_GAP_MS_MIN,
    SIMULATED_RING_BYTES, TICK_MS,
};
use crate::log::{Log, LogError};
use crate::metrics::{Metrics, count_limited};
use crate::milestones::{Milestone, Milestones};

/// Reason why a downstream gets no frames from this node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// The log is purged at the requested index: take a snapshot.
    #[error("the log begins at entry {first}: take a snapshot")]
    Purged {
        /// First entry that is still in the log.
        first: u64,
    },
    /// The downstream's chain head differs from ours at that index.
    #[error("the chain heads differ at entry {index}: one of the two logs is not this cluster's")]
    Forked {
        /// The index.
        index: u64,
    },
    /// The downstream is ahead of this node.
    #[error("this node has entry {ours}, you ask for what follows {yours}")]
    Ahead {
        /// Last entry of this node.
        ours: u64,
        /// Index that the downstream asked for.
        yours: u64,
    },
    /// The downstream follows another store.
    #[error("this node follows store {ours}")]
    OtherStore {
        /// The store of this node.
        ours: StoreId,
    },
    /// This node has nothing to send yet.
    #[error("this node follows no store yet")]
    NoStore,
    /// Too many downstreams.
    #[error("downstreams of this node: {0}; ask another upstream")]
    TooMany(#[from] Full),
    /// The log failed.
    #[error(transparent)]
    Log(LogError),
}

impl From<LogError> for FeedError {
    fn from(error: LogError) -> Self {
        match error {
            LogError::Purged { first, .. } => Self::Purged { first },
            error => Self::Log(error),
        }
    }
}

/// Source of a feed's checkpoints: a voter signs them, a replica passes on the ones that it verified.
pub trait Checkpoints: Send + Sync + 'static {
    /// The newest checkpoint, at the applied index, and that index. None while there is nothing to send.
    fn tip(&self) -> Option<(u64, SignedCheckpoint)>;
    /// The checkpoint at a milestone.
    fn at(&self, milestone: &Milestone) -> Option<SignedCheckpoint>;
    /// The store whose entries are sent.
    fn store_id(&self) -> Option<StoreId>;
}

#[derive(Debug, Clone)]
struct Shipped {
    after: u64,
    last: u64,
    bytes: Bytes,
}

#[derive(Debug, Default)]
struct Ring {
    frames: VecDeque<Shipped>,
    bytes: usize,
    /// Newest heartbeat.
    heartbeat: Option<Shipped>,
    /// End of the last frame, and its checkpoint if one was made.
    published: (u64, Option<SignedCheckpoint>),
}

/// Sends the frames of one node to its downstreams.
pub struct Feed {
    log: Log,
    milestones: Arc<Milestones>,
    checkpoints: Box<dyn Checkpoints>,
    ring: Mutex<Ring>,
    ring_bytes_max: usize,
    /// Counts frames and heartbeats, to wake the downstreams at the tip.
    shipped: watch::Sender<u64>,
    /// Counts heartbeats.
    beats: AtomicU64,
    downstreams: Members,
    metrics: Metrics,
}

/// A downstream's permit; released on drop.
pub struct Downstream {
    feed: Arc<Feed>,
    store_id: StoreId,
    next_after: u64,
    beat: u64,
    shipped: watch::Receiver<u64>,
    _permit: Permit<Caller>,
}

impl Drop for Downstream {
    fn drop(&mut self) {
        self.feed.metrics.downstreams.decrement(1.0);
    }
}

impl Feed {
    /// Frees the frames that end before an index; a downstream that needs them reads the log.
    pub fn evict_before(&self, before: u64) {
        let mut ring = self.ring.lock();
        let old = ring.frames.partition_point(|frame| frame.last < before);
        ring.bytes -= ring.frames.drain(..old).map(|frame| frame.bytes.len()).sum::<usize>();
    }

    /// Creates a feed of this log.
    pub fn new(
        log: Log,
        milestones: Arc<Milestones>,
        checkpoints: impl Checkpoints,
        downstreams: MemberLimits,
        metrics: Metrics,
    ) -> Arc<Self> {
        metrics.downstreams_max.set(downstreams.others_max as f64);
        Arc::new(Self {
            log,
            milestones,
            checkpoints: Box::new(checkpoints),
            ring: Mutex::default(),
            ring_bytes_max: if simulation::is_on() { SIMULATED_RING_BYTES } else { FEED_BYTES_MAX },
            shipped: watch::Sender::new(0),
            beats: AtomicU64::new(0),
            downstreams: Members::new(downstreams),
            metrics,
        })
    }

    /// Number of downstreams now.
    pub fn downstreams(&self) -> usize {
        self.downstreams.len()
    }

    /// Bytes of the frames in the ring.
    pub fn ring_bytes(&self) -> usize {
        self.ring.lock().bytes
    }

    fn gap(&self) -> Duration {
        let lengthened = (self.downstreams() as u64).saturating_sub(DOWNSTREAMS_AT_ONCE) / DOWNSTREAMS_PER_GAP_MS;
        Duration::from_millis(lengthened.clamp(FRAME_GAP_MS_MIN, FRAME_GAP_MS_MAX))
    }

    /// Sends what is applied, until shutdown: a frame or, if there was none for a while, a heartbeat. While frames are
    /// sent, heartbeats are not needed: a frame says the same, and each heartbeat costs every downstream a signature
    /// check.
    pub async fn run(self: Arc<Self>, mut applied: watch::Receiver<u64>, clock: Arc<dyn Clock>, shutdown: Shutdown) {
        let mut beat = tokio::time::interval(Duration::from_millis(TICK_MS));
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.ring.lock().published.0 = *applied.borrow();
        let mut sent_at = clock.now() - Duration::from_millis(FRAME_GAP_MS_MAX);
        loop {
            tokio::select! {
                biased;
                () = shutdown.wait() => return,
                _ = beat.tick() => {
                    if self.downstreams() > 0 {
                        self.heartbeat();
                    }
                }
                changed = applied.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    if self.downstreams() == 0 {
                        *self.ring.lock() = Ring { published: (*applied.borrow(), None), ..Ring::default() };
                        continue;
                    }
                    let ready = sent_at + self.gap();
                    if ready > clock.now() {
                        tokio::time::sleep_until(ready).await;
                    }
                    sent_at = clock.now();
                    if self.publish() {
                        beat.reset();
                    }
                }
            }
        }
    }

    /// Drops the frames and the checkpoint that are ready to be sent: their signer may be revoked, and downstreams
    /// would refuse them. Downstreams get the same entries from the log.
    pub fn forget(&self) {
        let mut ring = self.ring.lock();
        *ring = Ring { published: (ring.published.0, None), ..Ring::default() };
    }

    /// Restarts after an index, for a copy that has another state now. Downstreams of another store get an error.
    pub fn restart(&self, index: u64) {
        *self.ring.lock() = Ring { published: (index, None), ..Ring::default() };
        self.shipped.send_modify(|count| *count += 1);
    }

    /// Sends what was applied since the last frame; returns whether there was anything.
    fn publish(&self) -> bool {
        let after = self.ring.lock().published.0;
        let Some((tip, checkpoint)) = self.checkpoints.tip().filter(|(tip, _)| *tip > after) else { return false };
        let framed = self.frame_to(after, tip, checkpoint.clone());
        {
            let mut ring = self.ring.lock();
            ring.published = (tip, Some(checkpoint));
            match framed {
                Ok(Some(shipped)) => {
                    ring.bytes += shipped.bytes.len();
                    ring.frames.push_back(shipped);
                    while ring.bytes > self.ring_bytes_max && ring.frames.len() > 1 {
                        let gone = ring.frames.pop_front().map_or(0, |frame| frame.bytes.len());
                        ring.bytes -= gone;
                    }
                }
                // Too much for one frame, or purged by a snapshot: downstreams read the log, or get an error.
                Ok(None) | Err(_) => {
                    ring.frames.clear();
                    ring.bytes = 0;
                }
            }
        }
        self.shipped.send_modify(|count| *count += 1);
        true
    }

    /// End of the last frame and its checkpoint, which is made now if no downstream needed it before.
    fn published(&self) -> Option<(u64, SignedCheckpoint)> {
        let mut ring = self.ring.lock();
        if let (index, Some(checkpoint)) = &ring.published {
            return Some((*index, checkpoint.clone()));
        }
        let (tip, checkpoint) = self.checkpoints.tip()?;
        ring.published = (tip, Some(checkpoint.clone()));
        Some((tip, checkpoint))
    }

    fn heartbeat(&self) {
        let Some((tip, checkpoint)) = self.checkpoints.tip() else { return };
        let frame = Frame { after_index: tip, entries: Vec::new(), checkpoint };
        self.ring.lock().heartbeat = Some(Shipped { after: tip, last: tip, bytes: frame.encode() });
        self.beats.fetch_add(1, Ordering::AcqRel);
        self.shipped.send_modify(|count| *count += 1);
    }

    /// One frame with all entries after `after` up to `last`; none if they are too much for one frame.
    fn frame_to(&self, after: u64, last: u64, checkpoint: SignedCheckpoint) -> Result<Option<Shipped>, FeedError> {
        let count = usize::try_from(last - after).unwrap_or(usize::MAX);
        if count > FRAME_ENTRIES_MAX {
            return Ok(None);
        }
        let found = self.log.read(after + 1, count, FRAME_BYTES_TARGET)?;
        if found.len() < count {
            return Ok(None);
        }
        let entries: Vec<Entry> =
            found.into_iter().map(|entry| Entry { term: entry.point.term, payload: entry.payload }).collect();
        self.metrics.frames.increment(1);
        let frame = Frame { after_index: after, entries, checkpoint };
        Ok(Some(Shipped { after, last, bytes: frame.encode() }))
    }

    /// Adds a caller as a downstream that has everything up to `after`.
    ///
    /// # Errors
    /// [`FeedError`].
    pub fn subscribe(
        self: &Arc<Self>,
        caller: Caller,
        store_id: Option<StoreId>,
        after: u64,
        head: Option<ChainHead>,
    ) -> Result<Downstream, FeedError> {
        let ours = self.checkpoints.store_id().ok_or(FeedError::NoStore)?;
        if store_id.is_some_and(|theirs| theirs != ours) {
            return Err(FeedError::OtherStore { ours });
        }
        let (tip, _) = self.checkpoints.tip().ok_or(FeedError::NoStore)?;
        if after > tip {
            return Err(FeedError::Ahead { ours: tip, yours: after });
        }
        let first = self.log.purged().index + 1;
        if after + 1 < first {
            return Err(FeedError::Purged { first });
        }
        let point = self.log.point_at(after)?;
        if after > 0 && head != Some(point.head) {
            return Err(FeedError::Forked { index: after });
        }
        let permit = self.downstreams.try_admit(caller).inspect_err(|_| count_limited("downstreams"))?;
        self.metrics.downstreams.increment(1.0);
        let (beat, shipped) = (self.beats.load(Ordering::Acquire), self.shipped.subscribe());
        Ok(Downstream { feed: self.clone(), store_id: ours, next_after: after, beat, shipped, _permit: permit })
    }
}

impl Downstream {
    /// The next frame for this downstream; waits if it is at the tip.
    ///
    /// # Errors
    /// [`FeedError::Purged`] if the log was purged faster than the downstream read it; errors of the log.
    pub async fn next(&mut self) -> Result<Bytes, FeedError> {
        loop {
            self.shipped.borrow_and_update();
            if let Some(bytes) = self.ready()? {
                return Ok(bytes);
            }
            if self.shipped.changed().await.is_err() {
                return Err(FeedError::NoStore);
            }
        }
    }

    fn ready(&mut self) -> Result<Option<Bytes>, FeedError> {
        let feed = &self.feed;
        if let Some(ours) = feed.checkpoints.store_id().filter(|ours| *ours != self.store_id) {
            return Err(FeedError::OtherStore { ours });
        }
        {
            let ring = feed.ring.lock();
            let start = ring.frames.partition_point(|frame| frame.after < self.next_after);
            if let Some(frame) = ring.frames.get(start).filter(|frame| frame.after == self.next_after) {
                self.next_after = frame.last;
                return Ok(Some(frame.bytes.clone()));
            }
            let beat = feed.beats.load(Ordering::Acquire);
            if beat != self.beat
                && let Some(heartbeat) = ring.heartbeat.as_ref().filter(|beat| beat.after == self.next_after)
            {
                self.beat = beat;
                return Ok(Some(heartbeat.bytes.clone()));
            }
        }
        let Some((published, checkpoint)) = feed.published() else { return Ok(None) };
        if published <= self.next_after {
            return Ok(None);
        }
        // Behind the ring: read from the log, up to the end of the last frame if it is near, otherwise up to a
        // milestone.
        if let Some(shipped) = feed.frame_to(self.next_after, published, checkpoint)? {
            self.next_after = shipped.last;
            return Ok(Some(shipped.bytes));
        }
        let far = (FRAME_BYTES_TARGET / 2) as u64;
        for reach in [far, 0] {
            let Some(milestone) = feed.milestones.within(self.next_after, reach) else { break };
            let Some(checkpoint) = feed.checkpoints.at(&milestone) else { break };
            if let Some(shipped) = feed.frame_to(self.next_after, milestone.index, checkpoint)? {
                self.next_after = shipped.last;
                return Ok(Some(shipped.bytes));
            }
        }
        // There is no milestone to end a frame at: only a snapshot helps.
        Err(FeedError::Purged { first: published + 1 })
    }
}
