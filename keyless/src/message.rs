//! The bytes of a message: a header of 8 bytes, then items of tag, length and data. Numbers are big endian.
//!
//! Invariant: the header alone delimits a message, so a malformed body never loses the position in the stream.

use std::io;

use bytes::{Buf, BufMut, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::ski::Ski;

/// Length of a header, in bytes.
pub const HEADER_BYTES: usize = 8;
/// A shorter message is padded to this length, in bytes, so that its length does not show the kind of key.
pub const PADDED_BYTES: usize = 1024;
const ITEM_HEADER_BYTES: usize = 3;
const MAJOR: u8 = 1;

mod tag {
    pub const KEY_DIGEST: u8 = 0x01;
    pub const SERVER_NAME: u8 = 0x02;
    pub const CLIENT_IP: u8 = 0x03;
    pub const SKI: u8 = 0x04;
    pub const SERVER_IP: u8 = 0x05;
    pub const CERTIFICATE_ID: u8 = 0x06;
    pub const OPCODE: u8 = 0x11;
    pub const PAYLOAD: u8 = 0x12;
    pub const REGION: u8 = 0x17;
    pub const PADDING: u8 = 0x20;
}

/// The payload of an error reply. The protocol has no code for overload, policy or deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe them")]
#[repr(u8)]
pub enum ErrorCode {
    #[error("the signature failed, or the request does not fit the key")]
    Crypto = 0x01,
    #[error("key not found")]
    KeyNotFound = 0x02,
    #[error("read error")]
    Read = 0x03,
    #[error("unsupported version of the protocol")]
    Version = 0x04,
    #[error("the opcode is unknown or not permitted")]
    BadOpcode = 0x05,
    #[error("the request has the opcode of a reply")]
    UnexpectedOpcode = 0x06,
    #[error("malformed message")]
    Format = 0x07,
    #[error("internal error of the key server")]
    Internal = 0x08,
    #[error("certificate not found")]
    CertificateNotFound = 0x09,
    #[error("the sealing key has expired")]
    Expired = 0x0a,
    #[error("the server that holds the key is unreachable")]
    Remote = 0x0b,
}

impl ErrorCode {
    /// Every code.
    pub const ALL: [Self; 11] = [
        Self::Crypto,
        Self::KeyNotFound,
        Self::Read,
        Self::Version,
        Self::BadOpcode,
        Self::UnexpectedOpcode,
        Self::Format,
        Self::Internal,
        Self::CertificateNotFound,
        Self::Expired,
        Self::Remote,
    ];

    /// The code with this number; none if it is not assigned.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|code| *code as u8 == byte)
    }
}

/// The start of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The major version. The minor one is ignored.
    pub major: u8,
    /// Length of the body, in bytes.
    pub length: u16,
    /// The client chooses it, and the reply repeats it.
    pub id: u32,
}

impl Header {
    /// Parses a header. Any 8 bytes are one.
    pub fn parse([major, _minor, high, low, id @ ..]: [u8; HEADER_BYTES]) -> Self {
        Self { major, length: u16::from_be_bytes([high, low]), id: u32::from_be_bytes(id) }
    }

    /// Reads a header. Not safe to cancel.
    ///
    /// # Errors
    /// Those of the stream; `UnexpectedEof` at its end.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut bytes = [0; HEADER_BYTES];
        stream.read_exact(&mut bytes).await?;
        Ok(Self::parse(bytes))
    }

    /// Reads the body that follows this header. Not safe to cancel.
    ///
    /// # Errors
    /// Those of the stream.
    pub async fn read_body(&self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
        let mut body = vec![0; self.length.into()];
        stream.read_exact(&mut body).await?;
        Ok(body.into())
    }
}

/// The items of a request that name its key. Text that is not UTF-8 gets replacement characters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selector {
    /// The key's identifier.
    pub ski: Option<Ski>,
    /// The server name that the visitor sent.
    pub server_name: Option<String>,
    /// The id of a certificate; each server defines its form.
    pub certificate_id: Option<String>,
}

impl From<Ski> for Selector {
    fn from(ski: Ski) -> Self {
        Self { ski: Some(ski), ..Self::default() }
    }
}

/// A request or a reply. Items that this system does not use are checked and dropped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The id of the header.
    pub id: u32,
    /// The operation, or the kind of reply.
    pub opcode: u8,
    /// Empty if the item is absent.
    pub payload: Bytes,
    /// The key of a request.
    pub selector: Selector,
    /// The compliance region that the request must stay in; 0 for none.
    pub region: u8,
}

impl Message {
    /// A message without a selector.
    pub fn new(id: u32, opcode: u8, payload: Bytes) -> Self {
        Self { id, opcode, payload, ..Self::default() }
    }

    /// Parses the body that followed `header`. Unknown tags and up to 2 bytes at the end are ignored.
    ///
    /// # Errors
    /// [`ErrorCode::Version`] or [`ErrorCode::Format`].
    pub fn decode(header: Header, mut body: Bytes) -> Result<Self, ErrorCode> {
        if header.major != MAJOR {
            return Err(ErrorCode::Version);
        }
        let mut message = Self { id: header.id, ..Self::default() };
        let mut seen = [false; 256];
        while body.len() >= ITEM_HEADER_BYTES {
            let (tag, length) = (body.get_u8(), usize::from(body.get_u16()));
            if length > body.len() {
                return Err(ErrorCode::Format);
            }
            if message.take(tag, body.split_to(length))? && std::mem::replace(&mut seen[usize::from(tag)], true) {
                return Err(ErrorCode::Format);
            }
        }
        if seen[usize::from(tag::OPCODE)] { Ok(message) } else { Err(ErrorCode::Format) }
    }

    /// Stores an item. Returns false if it counts as absent.
    fn take(&mut self, tag: u8, data: Bytes) -> Result<bool, ErrorCode> {
        let text = || (!data.is_empty()).then(|| String::from_utf8_lossy(&data).into_owned());
        match (tag, &data[..]) {
            (tag::OPCODE, [opcode]) => self.opcode = *opcode,
            (tag::REGION, [region]) => self.region = *region,
            (tag::CLIENT_IP | tag::SERVER_IP, address) if matches!(address.len(), 4 | 16) => {}
            (tag::OPCODE | tag::REGION | tag::CLIENT_IP | tag::SERVER_IP, _) => return Err(ErrorCode::Format),
            (tag::SKI, ski) => match ski.try_into() {
                Ok(ski) => self.selector.ski = (ski != [0; 20]).then_some(Ski(ski)),
                Err(_) => return Ok(false),
            },
            (tag::KEY_DIGEST, digest) => return Ok(digest.len() == 32),
            (tag::SERVER_NAME, _) => self.selector.server_name = text(),
            (tag::CERTIFICATE_ID, _) => self.selector.certificate_id = text(),
            (tag::PAYLOAD, _) => self.payload = data.clone(),
            // Function name, extra payload, trace span and request context.
            (0x13..=0x16 | tag::PADDING, _) => {}
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Header and body, padded to [`PADDED_BYTES`].
    ///
    /// # Errors
    /// [`ErrorCode::Format`] if the body would be longer than 65,535 bytes.
    pub fn encode(&self) -> Result<Vec<u8>, ErrorCode> {
        let Selector { ski, server_name, certificate_id } = &self.selector;
        let items: [(u8, &[u8]); 6] = [
            (tag::OPCODE, &[self.opcode]),
            (tag::PAYLOAD, &self.payload),
            (tag::SKI, ski.as_ref().map_or(&[][..], |ski| &ski.0[..])),
            (tag::SERVER_NAME, server_name.as_deref().unwrap_or_default().as_bytes()),
            (tag::CERTIFICATE_ID, certificate_id.as_deref().unwrap_or_default().as_bytes()),
            (tag::REGION, if self.region == 0 { &[] } else { std::slice::from_ref(&self.region) }),
        ];
        let mut out = Vec::with_capacity(PADDED_BYTES);
        out.put_slice(&[MAJOR, 0, 0, 0]);
        out.put_u32(self.id);
        for (tag, data) in items.into_iter().filter(|(_, data)| !data.is_empty()) {
            put_item(&mut out, tag, data)?;
        }
        if out.len() < PADDED_BYTES {
            let zeros = PADDED_BYTES.saturating_sub(out.len() + ITEM_HEADER_BYTES);
            put_item(&mut out, tag::PADDING, &[0; PADDED_BYTES][..zeros])?;
        }
        let length = u16::try_from(out.len() - HEADER_BYTES).map_err(|_| ErrorCode::Format)?;
        out[2..4].copy_from_slice(&length.to_be_bytes());
        Ok(out)
    }
}

fn put_item(out: &mut Vec<u8>, tag: u8, data: &[u8]) -> Result<(), ErrorCode> {
    out.put_u8(tag);
    out.put_u16(data.len().try_into().map_err(|_| ErrorCode::Format)?);
    out.put_slice(data);
    Ok(())
}
