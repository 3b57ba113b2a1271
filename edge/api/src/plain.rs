//! Frames of the plain protocol, for callers that cannot run gRPC. It shares the Unix socket with gRPC.
//!
//! Flow: the client sends [`PREFACE`]. Then both sides send frames: a length of 4 bytes, big endian, and that many
//! bytes of a [`PlainRequest`] or a [`PlainResponse`](crate::proto::PlainResponse). docs/formats.md has the rules.
//! Invariant: a length is checked before its bytes are awaited, and a decoded message keeps no buffer alive.

use bytes::{Buf, BytesMut};
use prost::Message;

use crate::limits::PLAIN_REQUEST_BYTES_MAX;
use crate::proto::PlainRequest;
use crate::rejection::{Rejection, RejectionCode};

/// The client's first bytes; the last is the version. The preface of HTTP/2 begins with another byte.
pub const PREFACE: [u8; 4] = *b"CNB\x01";

/// Appends a message as one frame.
pub fn put(message: &impl Message, output: &mut Vec<u8>) {
    let length = u32::try_from(message.encoded_len()).expect("our messages are far below 4 GiB");
    output.extend_from_slice(&length.to_be_bytes());
    message.encode(output).expect("a vector grows");
}

/// Removes the first frame from `input` and decodes it; none if it is not complete yet.
///
/// # Errors
/// `MALFORMED` if the frame is longer than `bytes_max`, or is no such message.
pub fn take<M: Message + Default>(input: &mut BytesMut, bytes_max: usize) -> Result<Option<M>, Rejection> {
    let Some((length, rest)) = input.split_first_chunk::<4>() else { return Ok(None) };
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > bytes_max {
        return Err(malformed(format!("frame: {length} bytes, at most {bytes_max}")));
    }
    let Some(frame) = rest.get(..length) else { return Ok(None) };
    let message = M::decode(frame).map_err(|error| malformed(format!("frame: {error}")))?;
    input.advance(4 + length);
    Ok(Some(message))
}

/// The bytes that a client has sent, and that are not decoded yet.
#[derive(Debug, Default)]
pub struct Requests {
    /// New bytes are appended here.
    pub input: BytesMut,
    has_preface: bool,
}

impl Requests {
    /// Has the preface been read?
    pub fn has_preface(&self) -> bool {
        self.has_preface
    }

    /// The next request; none if more bytes are needed.
    ///
    /// # Errors
    /// `MALFORMED`, after which the connection is of no use: another preface, a bad frame, or the id 0.
    pub fn take(&mut self) -> Result<Option<PlainRequest>, Rejection> {
        if !self.has_preface {
            let Some(preface) = self.input.first_chunk::<4>() else { return Ok(None) };
            if *preface != PREFACE {
                let (sent, known) = (preface.escape_ascii(), PREFACE.escape_ascii());
                return Err(malformed(format!("preface: `{sent}`, but this edge node knows only `{known}`")));
            }
            self.input.advance(PREFACE.len());
            self.has_preface = true;
        }
        match take::<PlainRequest>(&mut self.input, PLAIN_REQUEST_BYTES_MAX)? {
            Some(request) if request.id == 0 => Err(malformed("id: 0 is reserved; count from 1".to_owned())),
            request => Ok(request),
        }
    }
}

fn malformed(message: String) -> Rejection {
    Rejection::new(RejectionCode::Malformed, message)
}
