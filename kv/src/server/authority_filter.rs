//! Repairs the `:authority` of gRPC calls on the Unix socket.
//!
//! Clients on gRPC's C core (Python, C++, Ruby, PHP) send the percent-encoded path of the socket, which the `h2` crate
//! refuses (`findings/grpcio-unix-authority.sh`). They send it as a literal without Huffman coding (RFC 7541 section
//! 6.2), so it can be overwritten in place, without decoding the header block. No server here reads the authority.
//!
//! Invariant: no length changes, so the HPACK tables of both sides stay in step. Only bytes of header blocks change:
//! never a message, and nothing of HTTP/1.1.

/// First bytes of every HTTP/2 connection (RFC 9113 section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// Types of the frames with header blocks: HEADERS and CONTINUATION.
const HEADER_FRAMES: [u8; 2] = [1, 9];
/// The name with its length. The length is a line feed, which no header's text may contain.
const NAME: &[u8] = b"\x0a:authority";
/// A length that continues in the next byte.
const LONG: u8 = 127;

/// Position in the bytes that a client sends.
#[derive(Debug)]
pub struct AuthorityFilter {
    framing: Framing,
    field: Field,
}

#[derive(Debug, Clone, Copy)]
enum Framing {
    Preface { seen: usize },
    Header { seen: usize, bytes: [u8; FRAME_HEADER_BYTES] },
    Payload { left: usize, has_fields: bool },
    Http1,
}

#[derive(Debug, Clone, Copy)]
enum Field {
    Name { seen: usize },
    Length,
    LongLength,
    Value { left: usize },
}

const NEXT_FRAME: Framing = Framing::Header { seen: 0, bytes: [0; FRAME_HEADER_BYTES] };

impl AuthorityFilter {
    /// The filter of a new connection.
    pub fn new() -> Self {
        Self { framing: Framing::Preface { seen: 0 }, field: Field::Name { seen: 0 } }
    }

    /// Filters the next bytes of the connection.
    pub fn apply(&mut self, input: &mut [u8]) {
        let mut at = 0;
        while let Some(&byte) = input.get(at) {
            let mut used = 1;
            self.framing = match self.framing {
                Framing::Http1 => return,
                Framing::Preface { seen } if byte != PREFACE[seen] => Framing::Http1,
                Framing::Preface { seen } if seen + 1 < PREFACE.len() => Framing::Preface { seen: seen + 1 },
                Framing::Preface { .. } => NEXT_FRAME,
                Framing::Header { seen, mut bytes } if seen + 1 < FRAME_HEADER_BYTES => {
                    bytes[seen] = byte;
                    Framing::Header { seen: seen + 1, bytes }
                }
                Framing::Header { bytes, .. } => Framing::Payload {
                    left: u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]) as usize,
                    has_fields: HEADER_FRAMES.contains(&bytes[3]),
                },
                Framing::Payload { left, has_fields } => {
                    used = left.min(input.len() - at);
                    if has_fields {
                        self.field = input[at..at + used].iter_mut().fold(self.field, Field::next);
                    }
                    if used == left { NEXT_FRAME } else { Framing::Payload { left: left - used, has_fields } }
                }
            };
            at += used;
        }
    }
}

impl Field {
    fn next(self, byte: &mut u8) -> Self {
        match self {
            Self::Name { seen } if *byte == NAME[seen] && seen + 1 == NAME.len() => Self::Length,
            Self::Name { seen } if *byte == NAME[seen] => Self::Name { seen: seen + 1 },
            Self::Length if *byte == LONG => Self::LongLength,
            Self::Length if *byte < LONG => Self::Value { left: usize::from(*byte) },
            Self::LongLength if *byte <= LONG => Self::Value { left: usize::from(LONG) + usize::from(*byte) },
            Self::Value { left } if left > 0 => {
                if !byte.is_ascii_alphanumeric() {
                    *byte = b'-';
                }
                Self::Value { left: left - 1 }
            }
            _ => Self::Name { seen: usize::from(*byte == NAME[0]) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, 0, 0, 0, 0, 1][..], payload].concat()
    }

    fn connection(start: &[u8], short: &[u8], long: u8) -> Vec<u8> {
        let field = |value: &[u8]| [&b"\x40"[..], NAME, value, b"\x40\x01a\x03%2F"].concat();
        let long = field(&[&[LONG, 3][..], &[long; 130]].concat());
        let (message, huffman) = (frame(0, &field(b"\x03%2F")), frame(1, &field(b"\x83%2F")));
        let fields = [frame(1, &field(short)), message, huffman, frame(1, &long[..5]), frame(9, &long[5..])];
        [start.to_vec(), frame(4, b""), fields.concat()].concat()
    }

    #[test]
    fn only_a_literal_authority_changes_however_the_bytes_arrive() {
        for piece in [1, 2, 7, 1000] {
            let filtered = |mut bytes: Vec<u8>| {
                let mut filter = AuthorityFilter::new();
                bytes.chunks_mut(piece).for_each(|chunk| filter.apply(chunk));
                bytes
            };
            assert_eq!(filtered(connection(PREFACE, b"\x05a%2Fb", b'%')), connection(PREFACE, b"\x05a-2Fb", b'-'));
            let http1 = connection(b"PUT /v1 HTTP/1.1\r\nA:\r\n\r\n", b"\x05a%2Fb", b'%');
            assert_eq!(filtered(http1.clone()), http1);
        }
    }
}
