//! Copies a state of the formats 1 and 2, which have no value files, into a new engine. The old one is only read.
//!
//! Old layout: a value of up to 4 KiB follows its head. A longer one is stored in pieces of 6 KiB, under
//! `'p' | space | key length u16 | key | piece u16`, numbers big-endian.

use std::sync::Arc;

use super::hash::{Space, Sum};
use super::import::{ImportError, Importer};
use super::meta::Meta;
use super::record::{Head, Record, damaged};
use crate::snapshot::Header;
use crate::store::{Engine, StoreError, each_with_prefix};

/// Pieces of the longest value.
const PIECES_MAX: usize = 11;

/// Copies the state that `meta` describes; returns once the copy has the same state hash and is on disk.
///
/// # Errors
/// Errors of both engines; [`StoreError::Damaged`] if the old records do not match their description.
pub fn migrate(old: &dyn Engine, meta: Meta, new: Arc<dyn Engine>) -> Result<(), StoreError> {
    let mut importer = Importer::into(new)?;
    for space in [Space::Session as u8, Space::Record as u8] {
        each_with_prefix(old, &[space], |head_key, stored| {
            let ((head, inline), key) = (Head::split(&stored)?, head_key.slice(1..));
            let mut value = inline.to_vec();
            if value.len() < head.length {
                let length = u16::try_from(key.len()).map_err(|_| damaged("its key is too long"))?;
                let prefix = [&[b'p', space][..], &length.to_be_bytes(), &key].concat();
                old.range(&prefix, &prefix, PIECES_MAX)?.iter().for_each(|(_, piece)| value.extend_from_slice(piece));
            }
            let record = Record { mod_index: head.mod_index, value: value.into() };
            importer.add(space, key, record).map_err(|error| match error {
                ImportError::Malformed(problem) => damaged(problem),
                ImportError::Store(error) => error,
            })
        })?;
    }
    let Meta { applied, sum, records, record_bytes, sessions, store, membership, .. } = meta;
    let header = Header {
        store,
        index: applied.index,
        term: applied.term,
        chain_head: applied.head,
        state_hash: Sum::from_bytes(&sum).unwrap_or_default().hash(records + sessions),
        records,
        record_bytes,
        sessions,
        membership,
        checkpoint: None,
    };
    importer.check(&header).map_err(|problem| StoreError::Damaged { what: "state", problem })?;
    importer.finish(&header)
}
