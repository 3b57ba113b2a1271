//! Access to sorted tables for the fuzz target `sstable`. Its input is `index length u16 | index | blocks | buckets`.

use std::path::Path;
use std::sync::Arc;

use cinnabar_kv_api::codec;

use super::record::{Entry, Location, Storage, Value};
use super::sstable::{Builder, Cursor, HashedKey, Index, Table, TableFile};
use super::sstable_file;
use crate::limits::TABLE_BYTES;
use crate::store::StoreError;

const FORMAT: u8 = 1;
/// Keys that are looked up. Each lookup may read all blocks.
const KEYS_MAX: usize = 256;

/// A valid input with several blocks and buckets, and with every kind of entry that a file has.
pub fn sample_table() -> Vec<u8> {
    let long = |place| Value::Long { length: 600, hash: &[7; 32], place };
    let in_file = Storage::File(Location { file: 1, offset: 900 });
    let values = [Some(Value::Inline(&[b'v'; 40])), None, Some(long(in_file)), Some(long(Storage::Absent))];
    let mut builder = Builder::default();
    for (mod_index, value) in (100..140).zip(values.into_iter().cycle()) {
        builder.push(format!("key/{mod_index}").as_bytes(), value.map(|value| Entry { mod_index, value }));
    }
    let table = builder.finish().expect("it has entries");
    let index = codec::encode(FORMAT, &table.index);
    [&(index.len() as u16).to_le_bytes()[..], &index, &table.bytes].concat()
}

/// Stores an input as a table's file in `dir` and reads it; returns whether lookups and scans agree on its entries.
/// With `mend`, its checksums are corrected first.
///
/// # Errors
/// I/O errors; [`StoreError::Damaged`].
pub fn read_table(dir: &Path, input: &[u8], mend: bool) -> Result<bool, StoreError> {
    let parts = input.split_first_chunk().and_then(|(n, rest)| rest.split_at_checked(u16::from_le_bytes(*n).into()));
    let Some((index, bytes)) = parts else { return Ok(false) };
    let Ok(index) = codec::decode::<Index, TABLE_BYTES>("index", FORMAT, index) else { return Ok(false) };
    let (mut bytes, damage) = (bytes.to_vec(), Arc::default());
    if mend {
        index.mend(&mut bytes);
    }
    let unsaved = TableFile { number: 1, bytes: 0, checksum: 0 };
    let table = Table::in_file(bytes.into(), index, unsaved, Arc::default());
    let file = sstable_file::save(dir, 1, &table, &damage)?.file().expect("it was saved");
    let run = [sstable_file::open(dir, file, &damage)?];
    let Some(mut cursor) = Cursor::seek(&run, b"")? else { return Ok(false) };
    let mut agree = true;
    for _ in 0..KEYS_MAX {
        agree &= run[0].get(HashedKey::new(&cursor.key))? == Some(cursor.entry);
        agree &= run[0].get(HashedKey::new(&[&cursor.key[..], &b"\0"[..]].concat()))?.is_none();
        agree &= Cursor::seek(&run, &cursor.key)?.is_some_and(|found| found.key == cursor.key);
        if !cursor.advance()? {
            break;
        }
    }
    Ok(agree)
}
