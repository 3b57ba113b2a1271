//! Queue of a stream's answers to the caller.
//!
//! Invariant: the server can end a stream whose caller does not read. The queued answers are dropped at once, although
//! the transport keeps its end of the stream as long as the caller keeps its connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

/// The queue, and the task that waits for its next answer.
struct Queue<T> {
    answers: Option<mpsc::Receiver<T>>,
    waiting: Option<Waker>,
}

/// The end of the queue that the transport reads.
pub struct Answers<T> {
    queue: Arc<Mutex<Queue<T>>>,
    _reading: oneshot::Sender<()>,
}

/// The server's handle to end the stream.
pub struct Cut<T> {
    queue: Arc<Mutex<Queue<T>>>,
    reading: oneshot::Receiver<()>,
}

/// A queue of at most `queue_max` answers: its sender, the end that the transport reads, and the handle that ends it.
pub fn answers<T>(queue_max: usize) -> (mpsc::Sender<T>, Answers<T>, Cut<T>) {
    let (sender, answers) = mpsc::channel(queue_max);
    let queue = Arc::new(Mutex::new(Queue { answers: Some(answers), waiting: None }));
    let (_reading, reading) = oneshot::channel();
    (sender, Answers { queue: queue.clone(), _reading }, Cut { queue, reading })
}

impl<T> Cut<T> {
    /// Waits until the transport has finished with the stream.
    pub async fn read_to_its_end(&mut self) {
        // The transport drops the sender when it has finished.
        let _ = (&mut self.reading).await;
    }

    /// Drops the queued answers and ends the stream. Tasks that still send an answer get an error.
    pub fn cut(self) {
        let (answers, waiting) = {
            let mut queue = self.queue.lock();
            (queue.answers.take(), queue.waiting.take())
        };
        drop(answers);
        if let Some(waiting) = waiting {
            waiting.wake();
        }
    }
}

impl<T> Stream for Answers<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        let mut queue = self.queue.lock();
        let Some(answers) = &mut queue.answers else { return Poll::Ready(None) };
        let next = answers.poll_recv(context);
        if next.is_pending() {
            queue.waiting = Some(context.waker().clone());
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use futures::StreamExt;

    use super::*;

    #[tokio::test]
    async fn a_cut_frees_unread_answers_and_wakes_waiters() {
        let (sender, unread, cut) = answers(2);
        let answer = Arc::new(());
        let kept: Weak<()> = Arc::downgrade(&answer);
        sender.send(answer).await.unwrap();
        cut.cut();
        assert!(kept.upgrade().is_none(), "the queue is freed although its reader lives");
        assert!(sender.is_closed());
        drop(unread);

        let (sender, mut read, cut) = answers::<u8>(2);
        let reading = tokio::spawn(async move { read.next().await });
        tokio::task::yield_now().await;
        cut.cut();
        assert_eq!(reading.await.unwrap(), None);
        drop(sender);
    }

    #[tokio::test]
    async fn answers_come_in_their_order_until_the_last_sender_goes() {
        let (sender, read, _cut) = answers(2);
        sender.send(1).await.unwrap();
        sender.send(2).await.unwrap();
        drop(sender);
        assert_eq!(read.collect::<Vec<_>>().await, [1, 2]);
    }
}
