//! Changes of the served records, for the connections that track keys or are subscribed.
//!
//! Flow: one task reads one watch, and sends batches of keys to all these connections; each selects its own. The task
//! runs only while there is such a connection. Invariant: a connection receives every change after it began to listen,
//! or a [`Notice::Gap`]. Nothing waits for a slow connection.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::broadcast::{self, Receiver, Sender};
use tokio::task::JoinHandle;

use super::limits::{BATCH_KEYS_MAX, BATCHES_MAX};

/// A key that was written or deleted.
#[derive(Debug, Clone)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// Was the record deleted, or did it expire?
    pub deleted: bool,
}

/// News about the served records.
#[derive(Debug, Clone)]
pub enum Notice {
    /// These keys changed.
    Changes(Arc<[Change]>),
    /// Any key may have changed; with the reason, as the label of a metric.
    Gap(&'static str),
}

/// The task that reads the watch.
struct Relay {
    sender: Sender<Notice>,
    task: JoinHandle<()>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The notices of an endpoint.
#[derive(Default)]
pub struct Notices(Mutex<Weak<Relay>>);

/// The notices of one connection.
pub struct Inbox {
    receiver: Receiver<Notice>,
    _relay: Arc<Relay>,
}

impl Notices {
    /// Begins to listen. `watch` is called if no other connection listens; it must report all changes after its call.
    pub fn listen(&self, watch: impl FnOnce() -> BoxStream<'static, Notice>) -> Inbox {
        let mut running = self.0.lock();
        if let Some(relay) = running.upgrade() {
            return Inbox { receiver: relay.sender.subscribe(), _relay: relay };
        }
        let (sender, receiver) = broadcast::channel(BATCHES_MAX);
        let task = tokio::spawn(pass_on(watch(), sender.clone()));
        let relay = Arc::new(Relay { sender, task });
        *running = Arc::downgrade(&relay);
        Inbox { receiver, _relay: relay }
    }
}

async fn pass_on(mut watch: BoxStream<'static, Notice>, sender: Sender<Notice>) {
    // Sending fails only after the last connection has ended, which ends this task.
    while let Some(notice) = watch.next().await {
        let Notice::Changes(changes) = &notice else {
            let _ = sender.send(notice);
            tokio::task::yield_now().await;
            continue;
        };
        for batch in changes.chunks(BATCH_KEYS_MAX) {
            let _ = sender.send(Notice::Changes(batch.into()));
            tokio::task::yield_now().await;
        }
    }
}

impl Inbox {
    /// The next notice. May be dropped at any time.
    pub async fn next(&mut self) -> Notice {
        match self.receiver.recv().await {
            Ok(notice) => notice,
            Err(RecvError::Lagged(_) | RecvError::Closed) => {
                // The gap covers the batches that still wait, too.
                self.receiver = self.receiver.resubscribe();
                Notice::Gap("slow")
            }
        }
    }
}
