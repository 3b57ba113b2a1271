//! Joins the frames that wait in a stream. The last checkpoint covers all entries before it, so a replica that is
//! behind verifies one signature for all of them, and catches up faster than it fell behind.
//!
//! Invariant: a joined frame is within the limits of a frame, so that this node can pass its entries on as one.

use std::pin::Pin;

use bytes::Bytes;
use cinnabar_kv_api::Frame;
use cinnabar_kv_api::limits::{FRAME_BYTES_TARGET, FRAME_ENTRIES_MAX};
use cinnabar_kv_api::proto::TailResponse;
use futures::stream::Peekable;
use futures::{FutureExt, Stream};
use tonic::Status;

use crate::limits::JOINED_FRAMES_MAX;

/// A frame, and those after it that have arrived, up to [`FRAME_BYTES_TARGET`] and [`JOINED_FRAMES_MAX`]. Never waits.
pub fn waiting<S>(first: Bytes, stream: &mut Peekable<S>) -> Vec<Bytes>
where
    S: Stream<Item = Result<TailResponse, Status>> + Unpin,
{
    let (mut bytes, mut frames) = (first.len(), vec![first]);
    while frames.len() < JOINED_FRAMES_MAX {
        let fits = |next: &S::Item| next.as_ref().is_ok_and(|next| bytes + next.frame.len() <= FRAME_BYTES_TARGET);
        let Some(Some(Ok(next))) = Pin::new(&mut *stream).next_if(fits).now_or_never() else { break };
        bytes += next.frame.len();
        // A copy, because a slice keeps its whole message in memory, and an upstream can pad messages.
        frames.push(Bytes::copy_from_slice(&next.frame));
    }
    frames
}

/// One frame with the entries of several; none unless they all decode, and each begins where the one before ends.
pub fn joined(frames: &[Bytes]) -> Option<Frame> {
    let (first, rest) = frames.split_first().filter(|(_, rest)| !rest.is_empty())?;
    let mut joined = Frame::decode(first).ok()?;
    for next in rest {
        let next = Frame::decode(next).ok().filter(|next| next.after_index == joined.last_index())?;
        joined.entries.extend(next.entries);
        joined.checkpoint = next.checkpoint;
    }
    (joined.entries.len() <= FRAME_ENTRIES_MAX).then_some(joined)
}

#[cfg(test)]
mod tests {
    use cinnabar_kv_api::{Entry, SignedCheckpoint};
    use futures::StreamExt;

    use super::*;

    fn frame(after_index: u64, entries: usize, payload_bytes: usize) -> Bytes {
        let part = Bytes::from(after_index.to_string());
        let checkpoint = SignedCheckpoint { body: part.clone(), certificate: part.clone(), scheme: 0, signature: part };
        let entries = vec![Entry { term: 1, payload: vec![1; payload_bytes].into() }; entries];
        Frame { after_index, entries, checkpoint }.encode()
    }

    #[test]
    fn only_consecutive_frames_are_joined_under_the_last_checkpoint() {
        let whole = joined(&[frame(5, 2, 9), frame(7, 0, 9), frame(7, 3, 9)]).unwrap();
        assert_eq!((whole.after_index, whole.last_index(), &whole.checkpoint.body[..]), (5, 10, &b"7"[..]));
        assert_eq!(joined(&[frame(5, 2, 9), frame(8, 1, 9)]), None, "a gap");
        assert_eq!(joined(&[frame(5, 2, 9), frame(7, 1, 9).slice(1..)]), None, "no frame");
        assert_eq!(joined(&[frame(0, 1, 1), frame(1, FRAME_ENTRIES_MAX, 1)]), None, "too many entries");
    }

    #[test]
    fn waiting_frames_are_taken_up_to_the_limit_or_an_error_and_nothing_is_lost() {
        let message = |frame| Ok(TailResponse { frame, ..Default::default() });
        let third = frame(0, 1, FRAME_BYTES_TARGET / 3);
        let messages = [message(third.clone()), message(third.clone()), Err(Status::unavailable("ended"))];
        let mut stream = futures::stream::iter(messages).chain(futures::stream::pending()).peekable();
        assert_eq!(waiting(third.clone(), &mut stream).len(), 2);
        assert_eq!(waiting(Bytes::new(), &mut stream).len(), 2);
        assert!(matches!(stream.next().now_or_never(), Some(Some(Err(_)))));
        assert_eq!(waiting(third, &mut stream).len(), 1);
    }

    #[test]
    fn tiny_frames_in_padded_messages_keep_no_memory_and_do_not_hold_the_thread() {
        let padded = Bytes::from(vec![1; FRAME_BYTES_TARGET]);
        let endless =
            futures::stream::repeat_with(|| Ok(TailResponse { frame: padded.slice(..1), ..Default::default() }));
        let frames = waiting(Bytes::new(), &mut endless.peekable());
        assert_eq!(frames.len(), JOINED_FRAMES_MAX);
        assert!(padded.is_unique(), "a frame keeps its message");
    }
}
