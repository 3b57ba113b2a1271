//! Parses requests: an array of bulk strings, or one line of words.
//!
//! The parser stores its position, so a command that arrives byte by byte costs as much as one that arrives at once. It
//! returns positions in the caller's buffer, so nothing is copied and, once warm, nothing is allocated.
//! Invariant: no length from a client allocates memory before it was compared with a limit.
//!
//! Reasons against the crate redis-protocol 6: it decodes any frame, but a request is only one kind. Some input crashes
//! its decoder. It starts from the first byte at every call, has no limits on lengths and counts, and does not read
//! inline commands.
//!
//! Source: <https://redis.io/docs/latest/develop/reference/protocol-spec>, "Sending commands to a Redis server".

use super::limits::{ARG_BYTES_MAX, ARGS_MAX, COMMAND_BYTES_MAX, DIGITS_MAX, INLINE_BYTES_MAX};

/// Bytes that no honest client sends. The connection must end, because the start of the next command is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolError {
    /// The number of arguments is not a number, or over [`ARGS_MAX`].
    #[error("invalid multibulk length: at most {ARGS_MAX} arguments")]
    Count,
    /// The length of an argument is not a number, or over [`ARG_BYTES_MAX`].
    #[error("invalid bulk length: at most {ARG_BYTES_MAX} bytes")]
    Length,
    /// An argument is not a bulk string.
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NotBulk(u8),
    /// An argument is longer than its announced length.
    #[error("expected CRLF after an argument")]
    NoEnd,
    /// All arguments together are over [`COMMAND_BYTES_MAX`].
    #[error("too big command: at most {COMMAND_BYTES_MAX} bytes")]
    LongCommand,
    /// An inline command is over [`INLINE_BYTES_MAX`].
    #[error("too big inline request: at most {INLINE_BYTES_MAX} bytes")]
    LongInline,
    /// An inline command has quotes. Read as plain bytes, they would lead to another key than the intended one.
    #[error("quotes are not read in inline commands; send an array")]
    Quotes,
}

/// Position of an argument, from the command's first byte on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    from: u32,
    to: u32,
}

fn span(from: usize, to: usize) -> Span {
    let small = |at| u32::try_from(at).expect("a command is bounded by COMMAND_BYTES_MAX");
    Span { from: small(from), to: small(to) }
}

/// The arguments of one command, its name first.
#[derive(Debug, Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// Number of arguments; at most [`ARGS_MAX`].
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Is this an empty line or an empty array?
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The command as it was sent.
    pub fn raw(&self) -> &'a [u8] {
        self.bytes
    }

    /// One argument; at most [`ARG_BYTES_MAX`] bytes, of any value.
    pub fn get(&self, n: usize) -> Option<&'a [u8]> {
        let span = self.spans.get(n)?;
        Some(&self.bytes[span.from as usize..span.to as usize])
    }

    /// The arguments from the `n`th on.
    pub fn rest(self, n: usize) -> impl ExactSizeIterator<Item = &'a [u8]> {
        let spans = self.spans.get(n..).unwrap_or_default();
        spans.iter().map(move |span| &self.bytes[span.from as usize..span.to as usize])
    }
}

/// Finds commands in a buffer, one after the other.
#[derive(Debug, Default)]
pub struct Parser {
    spans: Vec<Span>,
    /// Next byte to read, from the command's first byte on.
    at: usize,
    /// Number of missing arguments; none before the array's header was read.
    missing: Option<usize>,
    /// Length of the argument whose header was read.
    length: Option<usize>,
    whole: bool,
}

impl Parser {
    /// Searches for a command at the start of `input`, and returns its length; none while bytes are missing.
    ///
    /// After `None`, the next call needs the same bytes and more; after `Some(n)`, it needs the bytes after the first
    /// `n`.
    ///
    /// # Errors
    /// [`ProtocolError`]; the parser must then not be used again.
    pub fn next(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        if self.whole {
            self.spans.clear();
            (self.at, self.missing, self.length, self.whole) = (0, None, None, false);
        }
        let end = match input.first() {
            None => return Ok(None),
            Some(b'*') => self.array(input)?,
            Some(_) => self.line(input)?,
        };
        self.whole = end.is_some();
        self.at = end.unwrap_or(self.at);
        Ok(end)
    }

    /// The arguments of the command that was found; `input` must be the same bytes.
    pub fn args<'a>(&'a self, input: &'a [u8]) -> Args<'a> {
        assert!(self.whole, "a command was found");
        Args { bytes: &input[..self.at], spans: &self.spans }
    }

    /// As [`Args::get`] for the command that was found, but independent of the parser.
    pub fn arg<'a>(&self, input: &'a [u8], n: usize) -> Option<&'a [u8]> {
        self.spans.get(n).map(|span| &input[span.from as usize..span.to as usize])
    }

    fn array(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let mut missing = match self.missing {
            Some(missing) => missing,
            None => {
                let Some((count, next)) = number(input, 1, ProtocolError::Count)? else { return Ok(None) };
                if count > ARGS_MAX {
                    return Err(ProtocolError::Count);
                }
                self.at = next;
                count
            }
        };
        while missing > 0 {
            self.missing = Some(missing);
            if !self.bulk(input)? {
                return Ok(None);
            }
            missing -= 1;
        }
        Ok(Some(self.at))
    }

    /// Reads one argument; returns false while bytes of it are missing.
    fn bulk(&mut self, input: &[u8]) -> Result<bool, ProtocolError> {
        let length = match self.length {
            Some(length) => length,
            None => {
                match input.get(self.at) {
                    None => return Ok(false),
                    Some(b'$') => {}
                    Some(byte) => return Err(ProtocolError::NotBulk(*byte)),
                }
                let Some((length, next)) = number(input, self.at + 1, ProtocolError::Length)? else { return Ok(false) };
                if length > ARG_BYTES_MAX {
                    return Err(ProtocolError::Length);
                }
                if next + length + 2 > COMMAND_BYTES_MAX {
                    return Err(ProtocolError::LongCommand);
                }
                (self.length, self.at) = (Some(length), next);
                length
            }
        };
        let end = self.at + length;
        let Some(tail) = input.get(end..end + 2) else { return Ok(false) };
        if tail != b"\r\n" {
            return Err(ProtocolError::NoEnd);
        }
        self.spans.push(span(self.at, end));
        (self.length, self.at) = (None, end + 2);
        Ok(true)
    }

    fn line(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let found = input[self.at..].iter().position(|byte| *byte == b'\n');
        let end = found.map_or(input.len(), |n| self.at + n);
        if end > INLINE_BYTES_MAX {
            return Err(ProtocolError::LongInline);
        }
        self.at = end;
        if found.is_none() {
            return Ok(None);
        }
        let mut from = 0;
        for (at, byte) in input[..=end].iter().enumerate() {
            match byte {
                b'"' | b'\'' => return Err(ProtocolError::Quotes),
                b' ' | b'\t' | b'\r' | b'\n' => {
                    if from < at {
                        self.spans.push(span(from, at));
                    }
                    from = at + 1;
                }
                _ => {}
            }
            if self.spans.len() > ARGS_MAX {
                return Err(ProtocolError::Count);
            }
        }
        Ok(Some(end + 1))
    }
}

/// A decimal number, and the position after its CRLF; none while bytes are missing.
fn number(input: &[u8], from: usize, wrong: ProtocolError) -> Result<Option<(usize, usize)>, ProtocolError> {
    let mut value = 0;
    for (n, byte) in input[from..].iter().enumerate() {
        match byte {
            b'0'..=b'9' if n < DIGITS_MAX => value = value * 10 + usize::from(byte - b'0'),
            b'\r' if n > 0 => {
                return match input.get(from + n + 1) {
                    None => Ok(None),
                    Some(b'\n') => Ok(Some((value, from + n + 2))),
                    Some(_) => Err(wrong),
                };
            }
            _ => return Err(wrong),
        }
    }
    Ok(None)
}
