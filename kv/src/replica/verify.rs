//! Verification of frames. A replica accepts a frame if a voter of its cluster signed the checkpoint, for its store,
//! not older than the newest one seen, over a chain that continues from its own chain head.

use std::sync::Arc;

use cinnabar_kv_api::limits::CHECKPOINT_AHEAD_MS_MAX;
use cinnabar_kv_api::{Checkpoint, Frame, History, SignedCheckpoint, StoreId};
use cinnabar_runtime::{Clock, Tls, VerifyError, simulation};
use parking_lot::Mutex;

use crate::log::{LogEntry, LogPoint};

/// Reason why a frame or snapshot is refused. Nothing of it is applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The data does not follow its format.
    #[error(transparent)]
    Malformed(#[from] cinnabar_kv_api::Error),
    /// Its checkpoint is not signed by a voter of this cluster.
    #[error("the checkpoint's signature: {0}")]
    Signature(String),
    /// The voter that signed it is revoked.
    #[error("the checkpoint's signature: {}", VerifyError::Revoked)]
    Revoked,
    /// The checkpoint is of another cluster or store.
    #[error("it is of {what}, this node follows {ours}")]
    Foreign {
        /// The cluster or store of the checkpoint.
        what: String,
        /// The cluster or store of this node.
        ours: String,
    },
    /// The entries do not lead from this node's chain head to the checkpoint's.
    #[error("the chain after entry {after} does not reach the signed head at entry {index}")]
    Chain {
        /// This node's last entry.
        after: u64,
        /// Log index of the checkpoint.
        index: u64,
    },
    /// The checkpoint is older than the newest one seen.
    #[error("entry {index} of {unix_ms} ms is older than entry {seen}, which was seen before")]
    Old {
        /// Log index of the checkpoint.
        index: u64,
        /// Time of the checkpoint.
        unix_ms: u64,
        /// Log index of the newest checkpoint seen.
        seen: u64,
    },
    /// Two voters signed different checkpoints for one entry.
    #[error("two signed checkpoints differ at entry {0}")]
    Fork(u64),
    /// The checkpoint's time is ahead of this node's clock.
    #[error("the checkpoint is {0} ms ahead of this node's clock")]
    Ahead(u64),
}

impl Rejection {
    /// The value of the metric's label.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Signature(_) | Self::Revoked | Self::Ahead(_) => "signature",
            Self::Foreign { .. } => "foreign",
            Self::Chain { .. } | Self::Fork(_) => "chain",
            Self::Old { .. } => "old",
        }
    }

    /// Does an operator have to look? Not for a revoked signer: an upstream may learn of the revocation later than this
    /// node.
    pub fn is_alarm(&self) -> bool {
        !matches!(self, Self::Revoked)
    }
}

/// Checks signatures and remembers the newest checkpoint.
pub struct Verifier {
    tls: Arc<Tls>,
    clock: Arc<dyn Clock>,
    newest: Mutex<Option<Checkpoint>>,
    follow: Mutex<Option<StoreId>>,
}

impl Verifier {
    /// Creates a verifier that has seen `newest` before and follows `follow`, or else the first store that it sees.
    pub fn new(tls: Arc<Tls>, clock: Arc<dyn Clock>, newest: Option<Checkpoint>, follow: Option<StoreId>) -> Self {
        Self { tls, clock, newest: Mutex::new(newest), follow: Mutex::new(follow) }
    }

    /// The store that is followed.
    pub fn store_id(&self) -> Option<StoreId> {
        *self.follow.lock()
    }

    /// The newest checkpoint that was verified.
    pub fn newest(&self) -> Option<Checkpoint> {
        self.newest.lock().clone()
    }

    /// Follows the store of a history from now on, and refuses its checkpoints from before the history was signed.
    pub fn follow(&self, history: &History) {
        let History { cluster, store_id, index, chain_head, state_hash, .. } = history.clone();
        let (term, committed, unix_ms, partitions) = (0, 0, 0, Vec::new());
        let oldest =
            Checkpoint { cluster, store_id, term, index, committed, chain_head, state_hash, unix_ms, partitions };
        let mut follow = self.follow.lock();
        *follow = Some(store_id);
        *self.newest.lock() = Some(oldest);
    }

    /// Checks signature, cluster, store and age of a checkpoint.
    ///
    /// # Errors
    /// [`Rejection`].
    pub fn checkpoint(&self, signed: &SignedCheckpoint) -> Result<Checkpoint, Rejection> {
        self.checkpoint_at(signed, signed.decode_body()?, self.clock.unix_ms())
    }

    /// As [`Verifier::checkpoint`], but the certificate must have been valid when the checkpoint was signed, not now:
    /// for a backup, which outlives the certificates of its time. A thief of an expired key could forge such a
    /// checkpoint, so a replica never uses this; an operator who restores a file has chosen it.
    ///
    /// # Errors
    /// [`Rejection`].
    pub fn old_checkpoint(&self, signed: &SignedCheckpoint) -> Result<Checkpoint, Rejection> {
        let checkpoint = signed.decode_body()?;
        let at = checkpoint.unix_ms.min(self.clock.unix_ms());
        self.checkpoint_at(signed, checkpoint, at)
    }

    fn checkpoint_at(
        &self,
        signed: &SignedCheckpoint,
        checkpoint: Checkpoint,
        now: u64,
    ) -> Result<Checkpoint, Rejection> {
        signed.check_signature(&self.tls, now).map_err(|error| match error {
            VerifyError::Revoked => Rejection::Revoked,
            error => Rejection::Signature(error.to_string()),
        })?;
        let ours = &self.tls.identity().cluster;
        if checkpoint.cluster != *ours {
            return Err(Rejection::Foreign { what: checkpoint.cluster.to_string(), ours: ours.to_string() });
        }
        let follow = self.follow.lock().filter(|follow| *follow != checkpoint.store_id);
        if let Some(follow) = follow {
            return Err(Rejection::Foreign { what: checkpoint.store_id.to_string(), ours: follow.to_string() });
        }
        if checkpoint.unix_ms > now + CHECKPOINT_AHEAD_MS_MAX {
            return Err(Rejection::Ahead(checkpoint.unix_ms - now));
        }
        Ok(checkpoint)
    }

    /// Refuses a checkpoint below the newest one, or a different one for the same entry.
    ///
    /// # Errors
    /// [`Rejection::Old`], [`Rejection::Fork`].
    pub fn not_older(&self, checkpoint: &Checkpoint) -> Result<(), Rejection> {
        let newest = self.newest.lock();
        let Some(seen) = newest.as_ref().filter(|seen| seen.store_id == checkpoint.store_id) else { return Ok(()) };
        if checkpoint.index < seen.index {
            return Err(Rejection::Old { index: checkpoint.index, unix_ms: checkpoint.unix_ms, seen: seen.index });
        }
        if checkpoint.index == seen.index
            && (checkpoint.chain_head, checkpoint.state_hash) != (seen.chain_head, seen.state_hash)
        {
            return Err(Rejection::Fork(checkpoint.index));
        }
        Ok(())
    }

    /// Checks a frame against this node's last point; returns its checkpoint and its entries with their points.
    ///
    /// # Errors
    /// [`Rejection`]; nothing of the frame may then be applied.
    pub fn frame(&self, frame: &Frame, from: &LogPoint) -> Result<(Checkpoint, Vec<LogEntry>), Rejection> {
        let checkpoint = self.checkpoint(&frame.checkpoint)?;
        let chain = || Rejection::Chain { after: from.index, index: checkpoint.index };
        if frame.after_index != from.index || frame.last_index() != checkpoint.index {
            return Err(chain());
        }
        let mut last = *from;
        let mut entries = Vec::with_capacity(frame.entries.len());
        for entry in &frame.entries {
            let index = last.index + 1;
            let head = last.head.next(index, entry.term, &entry.payload);
            last = LogPoint { index, term: entry.term, head };
            entries.push(LogEntry { point: last, payload: entry.payload.clone() });
        }
        let is_chained = last.head == checkpoint.chain_head && last.term == checkpoint.term;
        if !is_chained && !simulation::is_planted("chain-not-checked") {
            return Err(chain());
        }
        // A node that catches up gets checkpoints below the newest that it has seen. They are old, not wrong, if the
        // chain up to them continues from its own head. A heartbeat must not be older.
        match self.not_older(&checkpoint) {
            Err(Rejection::Old { .. }) if !frame.entries.is_empty() => {}
            result => result?,
        }
        Ok((checkpoint, entries))
    }

    /// Stores an applied checkpoint; returns whether it is the newest.
    pub fn accept(&self, checkpoint: &Checkpoint) -> bool {
        let mut follow = self.follow.lock();
        if follow.is_none() {
            *follow = Some(checkpoint.store_id);
        }
        let mut newest = self.newest.lock();
        let newer = newest.as_ref().is_none_or(|seen| {
            seen.store_id != checkpoint.store_id || (checkpoint.index, checkpoint.unix_ms) > (seen.index, seen.unix_ms)
        });
        if newer {
            *newest = Some(checkpoint.clone());
        }
        newer
    }
}
