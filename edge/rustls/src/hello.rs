//! A visitor's first message. It is read completely before the connection uses more resources.
//!
//! Flow: [`receive`] reads records until they contain a complete ClientHello; the TLS library then reads the same
//! bytes. Invariant: only the headers of the records and of the message are interpreted, at most [`HELLO_BYTES_MAX`]
//! bytes are kept, and a visitor who has sent nothing uses no buffer. Source: RFC 8446 sections 4 and 5.1.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;

use tokio::io::{AsyncRead, ReadBuf};

use crate::limits::{HELLO_BYTES_MAX, HELLO_READ_BYTES};

/// Content type of a record with handshake messages.
const HANDSHAKE: u8 = 22;
/// The major version in every record since SSL 3.0.
const MAJOR: u8 = 3;
/// Length of a record's header in bytes: type, version, length.
const RECORD_HEADER_BYTES: usize = 5;
/// Largest content of an unencrypted record, in bytes.
const RECORD_BYTES_MAX: usize = 1 << 14;
/// Message type of a ClientHello.
const CLIENT_HELLO: u8 = 1;
/// Length of a message's header in bytes: type, length.
const MESSAGE_HEADER_BYTES: usize = 4;

/// Reason why there is no ClientHello.
#[derive(Debug, thiserror::Error)]
pub enum HelloError {
    /// The visitor disconnected.
    #[error("no complete ClientHello: {0}")]
    Io(#[from] io::Error),
    /// The visitor speaks another protocol, or sends too much.
    #[error("no ClientHello: {0}")]
    Malformed(&'static str),
}

/// The received bytes, and the position up to which their headers were read.
#[derive(Debug, Default)]
struct Received {
    bytes: Vec<u8>,
    /// Position of the first incomplete record.
    record: usize,
    /// Number of bytes of the message in the complete records.
    message: usize,
    /// The part of the message's header that has arrived.
    header: Vec<u8>,
}

impl Received {
    /// Is the message complete?
    fn is_complete(&mut self) -> Result<bool, HelloError> {
        while let Some([kind, major, _, high, low]) = self.bytes.get(self.record..self.record + RECORD_HEADER_BYTES) {
            let length = usize::from(u16::from_be_bytes([*high, *low]));
            if *kind != HANDSHAKE || *major != MAJOR || length == 0 || length > RECORD_BYTES_MAX {
                return Err(HelloError::Malformed("the record is not one of a TLS handshake"));
            }
            let start = self.record + RECORD_HEADER_BYTES;
            let Some(content) = self.bytes.get(start..start + length) else { break };
            let missing = MESSAGE_HEADER_BYTES - self.header.len();
            self.header.extend(content.iter().take(missing));
            self.record = start + length;
            self.message += length;
            if let [kind, length @ ..] = self.header.as_slice()
                && length.len() == MESSAGE_HEADER_BYTES - 1
            {
                if *kind != CLIENT_HELLO {
                    return Err(HelloError::Malformed("the handshake begins with another message"));
                }
                let length = length.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
                if self.message >= MESSAGE_HEADER_BYTES + length {
                    return Ok(true);
                }
            }
        }
        if self.bytes.len() >= HELLO_BYTES_MAX {
            return Err(HelloError::Malformed("it is too long"));
        }
        Ok(false)
    }
}

/// Reads until a ClientHello is complete. Returns all bytes that were read, perhaps more than the ClientHello.
///
/// # Errors
/// [`HelloError`].
pub async fn receive(wire: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, HelloError> {
    let mut received = Received::default();
    while !received.is_complete()? {
        let read = poll_fn(|cx| {
            // The buffer is on the stack and exists only while there are bytes to read, so a silent visitor uses no
            // buffer.
            let mut buffer = [0; HELLO_READ_BYTES];
            let mut buffer = ReadBuf::new(&mut buffer);
            Pin::new(&mut *wire).poll_read(cx, &mut buffer).map_ok(|()| {
                received.bytes.extend_from_slice(buffer.filled());
                buffer.filled().len()
            })
        });
        if read.await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
    }
    Ok(received.bytes)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    /// A ClientHello of this many bytes in records of at most `fragment` bytes.
    fn hello(bytes: usize, fragment: usize) -> Vec<u8> {
        let length = u32::try_from(bytes).unwrap().to_be_bytes();
        let message = [&[CLIENT_HELLO][..], &length[1..], &vec![7; bytes]].concat();
        let record = |part: &[u8]| {
            let length = u16::try_from(part.len()).unwrap().to_be_bytes();
            [&[HANDSHAKE, MAJOR, 1][..], &length, part].concat()
        };
        message.chunks(fragment).flat_map(record).collect()
    }

    #[tokio::test]
    async fn a_hello_is_complete_at_its_last_byte_however_it_is_split() {
        for (bytes, fragment) in [(500, 1000), (500, 3), (500, 1), (0, 4), (10_000, 700)] {
            let sent = hello(bytes, fragment);
            for piece in [1, 7, sent.len() - 1, sent.len()] {
                let (mut visitor, mut wire) = duplex(64);
                let pieces = sent.clone();
                let sending = tokio::spawn(async move {
                    for piece in pieces.chunks(piece) {
                        visitor.write_all(piece).await.unwrap();
                    }
                    visitor
                });
                assert_eq!(receive(&mut wire).await.unwrap(), sent, "{bytes} bytes, records of {fragment}");
                sending.await.unwrap();
            }
            let cut = receive(&mut &sent[..sent.len() - 1]).await;
            assert!(matches!(cut, Err(HelloError::Io(_))), "its last byte is missing: {cut:?}");
        }
    }

    #[tokio::test]
    async fn another_protocol_and_endless_ones_are_refused_at_once() {
        let endless = hello(HELLO_BYTES_MAX, 1000);
        let finished = [HANDSHAKE, MAJOR, 3, 0, 4, 20, 0, 0, 0];
        let empty = [HANDSHAKE, MAJOR, 1, 0, 0];
        let wide = [HANDSHAKE, MAJOR, 1, 0xff, 0xff];
        for bad in [&b"GET / HTTP/1.1\r\n"[..], &[0x80, 0x2e, 1, 0, 2], &finished, &empty, &wide, &endless] {
            let (mut visitor, mut wire) = duplex(2 * HELLO_BYTES_MAX);
            visitor.write_all(bad).await.unwrap();
            let refused = receive(&mut wire).await;
            assert!(matches!(refused, Err(HelloError::Malformed(_))), "{:?}: {refused:?}", &bad[..5]);
        }
    }
}
