//! Records of revoked certificates: `cluster/revoked/ROLE/NAME` holds the moment before which they were issued.
//!
//! Flow: the leader writes a record when an operator asks for it (`Cluster/Revoke`). Nodes of the store read the
//! prefix from their copies; a process without a copy asks for them ([`scan_committed`]). Both fill the
//! [`Revocations`](cinnabar_runtime::Revocations) of their process.
//! Nodes of the store also obey the keys of two kinds of the authority's records ([`read_machine`]). So the entry that
//! revokes an edge machine, or enrols it again, is the one that ends its access.
//! Invariant: a record that cannot be read revokes every certificate of its identity, never none.

use bytes::Bytes;
use cinnabar_runtime::{Identity, Revocation};

use crate::limits::{KEY_BYTES_MAX, REVOCATION_BYTES_MAX};
use crate::proto::{GetRequest, ScanRequest};
use crate::{Client, ClientError, Error, Key, codec};

/// Prefix of the records.
pub const PREFIX: &str = "cluster/revoked/";
/// Common prefix of the keys that [`read_machine`] reads.
pub const MACHINES_PREFIX: &str = "revoked";
/// Format of a record's value: milliseconds since 1970.
const FORMAT: u8 = 1;

/// The key of an identity's record.
///
/// # Panics
/// Never: names are shorter than keys.
pub fn key(identity: &Identity) -> Key {
    let key = format!("{PREFIX}{}/{}", identity.role, identity.name);
    Key::new(key.into_bytes()).expect("a key has room for an identity")
}

/// The value of a record.
pub fn value(issued_before_ms: u64) -> Vec<u8> {
    codec::encode(FORMAT, &issued_before_ms)
}

/// Reads a record.
///
/// # Errors
/// [`Error::Malformed`] when its key names no identity.
pub fn read(key: &[u8], value: &[u8]) -> Result<Revocation, Error> {
    let malformed = |problem: String| Error::Malformed { what: "key of a revocation", problem };
    let named = std::str::from_utf8(key).ok().and_then(|key| key.strip_prefix(PREFIX)?.split_once('/'));
    let (role, name) = named.ok_or_else(|| malformed(format!("{}: expected {PREFIX}ROLE/NAME", key.escape_ascii())))?;
    let role = role.parse().map_err(|error| malformed(format!("{role}: {error}")))?;
    let name = name.parse().map_err(|error| malformed(format!("{name}: {error}")))?;
    let issued_before_ms = codec::decode::<u64, REVOCATION_BYTES_MAX>("revocation", FORMAT, value);
    let issued_before_ms = issued_before_ms.unwrap_or_else(|error| {
        tracing::error!(%role, %name, %error, "all certificates of this identity are refused");
        u64::MAX
    });
    Ok(Revocation { role, name, issued_before_ms })
}

/// Reads the key of a record that revokes an edge machine (`revoked/NAME`) or one of its keys
/// (`revoked-key/NAME/SHA256`); none for any other key. The record's value does not matter.
pub fn read_machine(key: &[u8]) -> Option<(&str, Option<[u8; 32]>)> {
    let key = std::str::from_utf8(key).ok()?;
    if let Some(name) = key.strip_prefix("revoked/") {
        return Some((name, None));
    }
    let (name, digits) = key.strip_prefix("revoked-key/")?.split_once('/')?;
    let mut key_sha256 = [0; 32];
    hex::decode_to_slice(digits, &mut key_sha256).ok()?;
    Some((name, Some(key_sha256)))
}

/// Reads the records of a whole prefix; a key that names no identity is logged and left out.
pub fn read_all<'a>(records: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>) -> Vec<Revocation> {
    let logged = |error| tracing::error!(%error, "ignoring an invalid revocation under {PREFIX}");
    records.into_iter().filter_map(|(key, value)| read(key, value).map_err(logged).ok()).collect()
}

/// All revocations that are committed, once a quorum answers. A voter that was away or removed has only old ones:
/// another one is asked then.
///
/// # Errors
/// [`ClientError`].
pub async fn scan_committed(client: &Client) -> Result<Vec<Revocation>, ClientError> {
    let newest = client.get(GetRequest { linearizable: true, ..Client::get_request(PREFIX) }).await?;
    scan_from(client, newest.stamp.map_or(0, |stamp| stamp.applied_index)).await
}

/// All revocations in the copy of one node.
///
/// # Errors
/// [`ClientError`].
pub async fn scan(client: &Client) -> Result<Vec<Revocation>, ClientError> {
    scan_from(client, 0).await
}

async fn scan_from(client: &Client, at_least: u64) -> Result<Vec<Revocation>, ClientError> {
    let prefix = Bytes::from_static(PREFIX.as_bytes());
    let mut request = ScanRequest { prefix, at_least, ..ScanRequest::default() };
    let mut found = Vec::new();
    loop {
        let page = client.scan(request.clone()).await?;
        found.extend(read_all(page.records.iter().map(|record| (&record.key, &record.value))));
        if page.next_token.is_empty() {
            return Ok(found);
        }
        request.token = page.next_token;
    }
}

const _: () = assert!(PREFIX.len() + cinnabar_runtime::id::IDENTITY_BYTES_MAX < KEY_BYTES_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_a_damaged_one_revokes_everything() {
        let identity: Identity = "spiffe://prod/operator/alice".parse().unwrap();
        let key = key(&identity);
        assert_eq!(key.as_bytes(), b"cluster/revoked/operator/alice");
        assert_eq!(value(0x0102), [1, 2, 1, 0, 0, 0, 0, 0, 0]);
        let of = |value: &[u8]| read(key.as_bytes(), value).unwrap();
        assert_eq!((of(&value(7)).role, of(&value(7)).issued_before_ms), (identity.role, 7));
        for damaged in [&b""[..], &[2, 7, 0, 0, 0, 0, 0, 0, 0], &value(7)[..8], &[value(7), vec![0]].concat()] {
            assert_eq!(of(damaged).issued_before_ms, u64::MAX, "{damaged:?}");
        }
        for key in
            ["cluster/revoked/", "cluster/revoked/alice", "cluster/revoked/king/alice", "cluster/revoked/edge/a/b"]
        {
            assert!(read(key.as_bytes(), &value(7)).is_err(), "{key}");
        }
    }
}
