//! Scans of namespaces. They need no open scan: the history keeps the table that they began with.

use bytes::Bytes;
use cinnabar_kv_api::limits::SERVICE_PREFIX;

use super::{Access, At, View, ViewError};
use crate::state::Record;
use crate::state::namespace::{AFTER_SERVICES, Namespace, Version};
use crate::state::scan::{self, ScanError};

/// Keys that are read from one snapshot.
const CHUNK_KEYS: usize = 128;
/// Keys that are examined for one page, deleted ones included.
const EXAMINED_MAX: usize = 16 * 1024;

/// One page of a scan.
#[derive(Debug, Clone)]
pub struct PageRequest {
    /// Prefix of the full keys.
    pub prefix: Bytes,
    /// [`Page::next`] of the page before; empty for the first.
    pub after: Bytes,
    /// The same for all pages, so not [`At::Tip`] if they belong together.
    pub at: At,
    /// Values are not read, and empty in the result.
    pub keys_only: bool,
    /// Most records; at least 1.
    pub records_max: usize,
    /// Bytes of keys and values after which the page ends.
    pub bytes_max: usize,
}

/// Records of one page.
#[derive(Debug, Default)]
pub struct Page {
    /// Full keys and their records, in order. May be empty although more follow.
    pub records: Vec<(Bytes, Record)>,
    /// The key after which the next page begins; none at the end.
    pub next: Option<Bytes>,
}

/// Full keys and their versions, without deletions; and the last key examined, unless there are no more.
pub type Chunk = (Vec<(Bytes, Version)>, Option<Bytes>);

impl PageRequest {
    /// Can this reader get records from outside of namespaces?
    pub fn includes_core(&self, access: &Access) -> bool {
        access.reads_core() && !self.prefix.starts_with(SERVICE_PREFIX)
    }
}

impl View {
    /// Reads a page of the records that a reader may see. If [`PageRequest::includes_core`], `core` is called for the
    /// same page of the records outside of namespaces.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn page(
        &self,
        access: &Access,
        request: &PageRequest,
        core: impl FnOnce() -> Result<scan::Page, ScanError>,
    ) -> Result<Page, ViewError> {
        if !request.includes_core(access) {
            return self.namespaces_page(access, request);
        }
        let scan::Page { mut records, done, .. } = core()?;
        let next = records.last().filter(|_| !done).map(|(key, _)| key.clone());
        let spans = *access == Access::All && SERVICE_PREFIX.starts_with(&request.prefix);
        let before = records.partition_point(|(key, _)| **key < *SERVICE_PREFIX);
        if !spans || *request.after >= *AFTER_SERVICES || !done && before == records.len() {
            return Ok(Page { records, next });
        }
        let services = self.namespaces_page(access, request)?;
        if services.records.is_empty() && services.next.is_none() {
            return Ok(Page { records, next });
        }
        if before > 0 {
            records.truncate(before);
            return Ok(Page { next: records.last().map(|(key, _)| key.clone()), records });
        }
        let next = services.next.or_else(|| services.records.last().map(|(key, _)| key.clone()));
        Ok(Page { records: services.records, next })
    }

    fn namespaces_page(&self, access: &Access, request: &PageRequest) -> Result<Page, ViewError> {
        self.check_kept(&request.prefix)?;
        let namespaces = self.namespaces();
        if let At::Served(index) | At::Committed(index) = request.at
            && namespaces.may_have_lost(&request.prefix, index)
        {
            return Err(ViewError::Gone { oldest: namespaces.last_removed });
        }
        let (mut page, mut bytes, mut examined) = (Page::default(), 0, 0);
        let is_left = |space: &Namespace| request.after < space.prefix || request.after.starts_with(&space.prefix);
        for space in
            namespaces.under(&request.prefix).filter(|space| access.reads(space) && self.keeps(space) && is_left(space))
        {
            let prefix = if request.prefix.len() > space.prefix.len() { &request.prefix } else { &space.prefix };
            let mut after = Some(request.after.clone());
            while let Some(position) = &after {
                let (versions, last) = self.chunk(prefix, position, request.at)?;
                for (key, version) in versions {
                    if page.records.len() >= request.records_max || bytes >= request.bytes_max {
                        page.next = page.records.last().map(|(key, _)| key.clone());
                        return Ok(page);
                    }
                    let relative = &key[space.prefix.len()..];
                    let value = if request.keys_only { None } else { self.value(space, relative, &version)? };
                    let record = Record { mod_index: version.written, value: value.unwrap_or_default() };
                    bytes += key.len() + record.value.len();
                    page.records.push((key, record));
                }
                examined += CHUNK_KEYS;
                if examined >= EXAMINED_MAX && last.is_some() {
                    return Ok(Page { next: last, ..page });
                }
                after = last;
            }
        }
        Ok(page)
    }

    /// Reads the next few keys after `after`, under a prefix that is inside one namespace.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn chunk(&self, prefix: &[u8], after: &[u8], at: At) -> Result<Chunk, ViewError> {
        let from = [after, &[0]].concat().max(prefix.to_vec());
        let tip = self.state.tip();
        let Some(reading) = self.reading(&tip, prefix, at)?.1 else { return Ok(Chunk::default()) };
        let stored = tip.records_from(prefix, &from, CHUNK_KEYS)?;
        let last = stored.last().filter(|_| stored.len() == CHUNK_KEYS).map(|(key, _)| key.clone());
        let mut versions = Vec::with_capacity(stored.len());
        for (key, newest) in stored {
            let version = reading.resolve(&key[reading.space.prefix.len()..], Some(Version::decode(&newest)?))?;
            versions.extend(version.filter(|version| version.value.is_some()).map(|version| (key, version)));
        }
        Ok((versions, last))
    }
}
