//! The part of the plain protocol that the provider uses. Source: edge/api/proto/edge.proto and docs/formats.md.
//!
//! Invariant: reading does not recurse. A protobuf library skips unknown groups by recursion, and a hundred nested ones
//! overflow the stack of a job.

use self::Value::{Bytes, Number};
use crate::limits::FIELDS_MAX;

/// The first bytes of a connection; the last is the version.
pub const GREETING: &[u8] = b"CNB\x01";
/// Values of `RejectionCode`.
pub const OVERLOADED: u64 = 6;
pub const STALE: u64 = 7;

/// The call of a `PlainRequest`.
pub enum Request {
    Sign { zone: String, certificate: String, spki_sha256: [u8; 32], scheme: u16, message: Vec<u8> },
    Certificates { hostname: String },
}

/// The outcome of a `PlainResponse`.
#[derive(Debug, PartialEq, Eq)]
pub enum Response {
    Rejection { code: u64, message: String },
    Signature(Vec<u8>),
    Certificates(Vec<Certificate>),
}

/// A certificate that serves a name.
#[derive(Debug, PartialEq, Eq)]
pub struct Certificate {
    pub zone: String,
    pub id: String,
    pub kind: u64,
    pub chain: Vec<Vec<u8>>,
}

/// The value of a protobuf field.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl Request {
    /// The request after its length.
    pub fn frame(&self, id: u64, budget_ms: u64) -> Vec<u8> {
        let (number, call) = match self {
            Self::Sign { zone, certificate, spki_sha256, scheme, message } => {
                let fields = [
                    (2, Bytes(zone.as_bytes())),
                    (3, Bytes(certificate.as_bytes())),
                    (4, Bytes(spki_sha256)),
                    (5, Number((*scheme).into())),
                    (7, Bytes(message)),
                    (8, Number(budget_ms)),
                ];
                (2, encode(&fields))
            }
            Self::Certificates { hostname } => (3, encode(&[(1, Bytes(hostname.as_bytes()))])),
        };
        let body = encode(&[(1, Number(id)), (number, Bytes(&call))]);
        [&(body.len() as u32).to_be_bytes(), &body[..]].concat()
    }
}

impl Response {
    /// The id and the outcome. `None` if these bytes are no response that the provider knows.
    pub fn parse(body: &[u8]) -> Option<(u64, Self)> {
        let outer = Fields::parse(body)?;
        let response = if let Some(rejection) = outer.all(2).last() {
            let rejection = Fields::parse(rejection)?;
            Self::Rejection { code: rejection.number(1), message: rejection.text(2) }
        } else if let Some(signature) = outer.all(3).last() {
            Self::Signature(Fields::parse(signature)?.all(1).last()?.into())
        } else {
            let certificates = Fields::parse(outer.all(4).last()?)?;
            Self::Certificates(certificates.all(1).map(Certificate::parse).collect::<Option<_>>()?)
        };
        Some((outer.number(1), response))
    }
}

impl Certificate {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let fields = Fields::parse(bytes)?;
        let chain = fields.all(5).map(Vec::from).collect();
        Some(Self { zone: fields.text(1), id: fields.text(2), kind: fields.number(4), chain })
    }
}

/// The fields of one message, with their numbers.
struct Fields<'a>(Vec<(u64, Value<'a>)>);

impl<'a> Fields<'a> {
    fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let mut fields = Vec::new();
        while !rest.is_empty() && fields.len() < FIELDS_MAX {
            let key = take_varint(&mut rest)?;
            match key & 7 {
                0 => fields.push((key >> 3, Number(take_varint(&mut rest)?))),
                1 => rest = rest.get(8..)?,
                2 => {
                    let length = take_varint(&mut rest)?.try_into().ok()?;
                    fields.push((key >> 3, Bytes(rest.split_off(..length)?)));
                }
                5 => rest = rest.get(4..)?,
                _ => return None,
            }
        }
        rest.is_empty().then_some(Self(fields))
    }

    fn all(&self, number: u64) -> impl Iterator<Item = &'a [u8]> {
        self.0.iter().filter_map(move |field| match *field {
            (found, Bytes(bytes)) if found == number => Some(bytes),
            _ => None,
        })
    }

    fn text(&self, number: u64) -> String {
        String::from_utf8_lossy(self.all(number).last().unwrap_or_default()).into_owned()
    }

    fn number(&self, number: u64) -> u64 {
        self.0.iter().fold(0, |last, field| match *field {
            (found, Number(value)) if found == number => value,
            _ => last,
        })
    }
}

/// A protobuf message with these fields.
pub fn encode(fields: &[(u64, Value)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, value) in fields {
        let (wire_type, first, rest) = match *value {
            Number(value) => (0, value, &[][..]),
            Bytes(bytes) => (2, bytes.len() as u64, bytes),
        };
        for mut varint in [number << 3 | wire_type, first] {
            while varint >= 0x80 {
                out.push(varint as u8 | 0x80);
                varint >>= 7;
            }
            out.push(varint as u8);
        }
        out.extend_from_slice(rest);
    }
    out
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let last = rest.iter().take(10).position(|byte| *byte < 0x80)?;
    Some(rest.split_off(..=last)?.iter().rfold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
