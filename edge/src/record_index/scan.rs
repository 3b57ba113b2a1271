//! Reads every record of the copy at one index, on several threads; or a page of its host names.
//!
//! Flow: a pass over the keys divides them into ranges; then threads read the values of one range after the other.
//! Most of the time goes into reading the certificates' values and comparing them with their digests.

use bytes::Bytes;
use cinnabar_authority_api::{Hostname, Kind, RecordKey};
use cinnabar_kv::state::scan::{ScanError, ScanId};
use cinnabar_kv::state::{Record, State};
use cinnabar_kv_api::limits::SCAN_BYTES_MAX;
use cinnabar_runtime::Clock;
use cinnabar_runtime::threads::map_in_parallel;

use crate::limits::{READ_AT_ONCE, READERS_MAX};

/// The log index of a scan, and its results for each range of keys, in key order.
type Scanned<T> = (u64, Vec<Vec<T>>);

/// Calls `map` once for each record outside of namespaces.
pub(super) fn filter_map<T: Send>(
    copy: &State,
    clock: &dyn Clock,
    map: impl Fn(&Bytes, &Record) -> Option<T> + Sync,
) -> Result<Scanned<T>, ScanError> {
    let scan = Scan { copy, clock, id: copy.open_scan(clock.unix_ms())? };
    let (index, ranges) = scan.ranges()?;
    let read = map_in_parallel(&ranges, READERS_MAX, |range| scan.read(range, &map));
    Ok((index, read.into_iter().collect::<Result<_, _>>()?))
}

/// The first `count` host names after `after` that have a key in the copy, in order. No value is read.
pub(super) fn names(copy: &State, clock: &dyn Clock, after: &str, count: usize) -> Result<Vec<Hostname>, ScanError> {
    let scan = Scan { copy, clock, id: copy.open_scan(clock.unix_ms())? };
    let prefix = Kind::Sni.prefix();
    let (mut names, mut after) = (Vec::new(), Bytes::from(format!("{prefix}{after}")));
    loop {
        let page =
            copy.scan_keys(scan.id, clock.unix_ms(), prefix.as_bytes(), &after, count - names.len(), usize::MAX)?;
        for (key, _) in page.records {
            if let Ok(RecordKey::Sni(name)) = RecordKey::parse(&key) {
                names.push(name);
            }
            after = key;
        }
        if page.done || names.len() == count {
            return Ok(names);
        }
    }
}

/// A number of records that follow a key.
struct Range {
    after: Bytes,
    len: usize,
}

/// An open scan; dropping it closes it.
struct Scan<'a> {
    copy: &'a State,
    clock: &'a dyn Clock,
    id: ScanId,
}

impl Scan<'_> {
    fn ranges(&self) -> Result<(u64, Vec<Range>), ScanError> {
        let (mut ranges, mut after) = (Vec::new(), Bytes::new());
        loop {
            let page = self.copy.scan_keys(self.id, self.clock.unix_ms(), b"", &after, READ_AT_ONCE, usize::MAX)?;
            ranges.push(Range { after, len: page.records.len() });
            match page.records.last() {
                Some((last, _)) if !page.done => after = last.clone(),
                _ => return Ok((page.at_index, ranges)),
            }
        }
    }

    fn read<T>(&self, range: &Range, map: impl Fn(&Bytes, &Record) -> Option<T>) -> Result<Vec<T>, ScanError> {
        let (mut found, mut after, mut left) = (Vec::with_capacity(range.len), range.after.clone(), range.len);
        while left > 0 {
            let page = self.copy.scan_page(self.id, self.clock.unix_ms(), b"", &after, left, SCAN_BYTES_MAX)?;
            found.extend(page.records.iter().filter_map(|(key, record)| map(key, record)));
            after = page.records.last().ok_or(ScanError::Lost)?.0.clone();
            left -= page.records.len();
        }
        Ok(found)
    }
}

impl Drop for Scan<'_> {
    fn drop(&mut self) {
        self.copy.close_scan(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Store;

    #[test]
    fn every_record_is_read_once_and_in_order_across_ranges_and_pages() {
        let mut store = Store::new();
        let keys: Vec<Bytes> = (0..2 * READ_AT_ONCE + 1).map(|n| format!("operator/{n:05}").into()).collect();
        for (n, key) in keys.iter().enumerate() {
            // The first range needs two pages.
            store.put_raw(key, vec![1_u8; if n < 40 { SCAN_BYTES_MAX / 32 } else { 1 }]);
        }
        let ours = |key: &Bytes, _: &Record| key.starts_with(b"operator/").then(|| key.clone());
        let (index, found) = filter_map(&store.local.state(), &*store.clock, ours).unwrap();
        assert_eq!((index, found.concat()), (store.index(), keys));
    }
}
