//! The place from which a watch continues, and its text form for command lines and server-sent events.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use crate::proto::watch_response::Message;
use crate::proto::{Origin, ScanResponse, WatchRequest, WatchResponse};
use crate::{Error, StoreId};

/// A log index with the history that it belongs to. The default is the beginning of any store.
///
/// Its text is `INDEX-STORE-VIEW`: a decimal number, then 32 and 16 hexadecimal digits. Without an origin it is
/// `INDEX`, which a node accepts only for 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Position {
    /// The reader has all changes up to this index.
    pub index: u64,
    /// The origin that came with the index.
    pub origin: Origin,
}

impl Position {
    /// The position at which a scan shows the store.
    pub fn of_scan(page: &ScanResponse) -> Self {
        let origin = page.stamp.as_ref().and_then(|stamp| stamp.origin.clone());
        Self { index: page.at_index, origin: origin.unwrap_or_default() }
    }

    /// The position after a message of a watch; none after a `Resync` and inside an entry that has more parts.
    pub fn after(response: &WatchResponse) -> Option<Self> {
        let index = match response.message.as_ref()? {
            Message::Changes(changes) if !changes.more => changes.index,
            Message::Progress(progress) => progress.applied_index,
            Message::Changes(_) | Message::Resync(_) => return None,
        };
        Some(Self { index, origin: response.origin.clone().unwrap_or_default() })
    }

    /// A watch of the changes under a prefix after this position.
    pub fn request(&self, prefix: Bytes) -> WatchRequest {
        WatchRequest { prefix, after_index: self.index, from_now: false, origin: Some(self.origin.clone()) }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.origin.store_id.is_empty() {
            return write!(f, "{}", self.index);
        }
        write!(f, "{}-{}-{:016x}", self.index, hex::encode(&self.origin.store_id), self.origin.view)
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let Some((index, origin)) = text.split_once('-') else {
                return Some(Self { index: text.parse().ok()?, origin: Origin::default() });
            };
            let (store_id, view) = origin.split_once('-')?;
            let view: [u8; 8] = hex::FromHex::from_hex(view).ok()?;
            let store_id = store_id.parse::<StoreId>().ok()?.to_bytes();
            Some(Self { index: index.parse().ok()?, origin: Origin { store_id, view: u64::from_be_bytes(view) } })
        };
        let problem = || "not INDEX-STORE-VIEW, as a watch or a listing prints it".to_owned();
        parse().ok_or_else(|| Error::Malformed { what: "position", problem: problem() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_position_is_read_back_and_a_part_of_it_is_refused() {
        let position = Position { index: 17, origin: Origin { store_id: StoreId([0xab; 16]).to_bytes(), view: 5 } };
        let text = position.to_string();
        assert_eq!(text, "17-abababababababababababababababab-0000000000000005");
        assert_eq!(text.parse(), Ok(position));
        assert_eq!(Position::default().to_string().parse(), Ok(Position::default()));
        assert!((3..text.len()).all(|length| text[..length].parse::<Position>().is_err()));
    }
}
