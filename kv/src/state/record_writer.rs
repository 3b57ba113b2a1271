//! Writes records to the engine and the value files, and cleans those files. One thread does both, so a value is never
//! moved while its record is replaced.
//!
//! Cleaning: if the files waste too much, the one with the smallest live share is read in steps. Each value that its
//! record still refers to is appended again, and the record's head gets the new location. If damage keeps
//! that from reaching all live values, they are found through the heads in the engine instead.
//! Invariant: every batch contains the live bytes of each file as they are after that batch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_runtime::fs;

use super::hash::{Digest, Space, digest};
use super::meta::{META_KEY, Meta};
use super::record::{Body, Head, Record, Records, head_key};
use super::values::{Appender, Item, Location, ValueFiles, item_bytes};
use crate::limits::{BATCH_RECORDS, CHECKED_KEYS, CLEAN_STEP_BYTES, CLEANING_RESERVE_BYTES, INLINE_BYTES_MAX};
use crate::store::{Batch, Engine, StoreError};

/// A live value that was appended again, and whose head is not changed yet.
struct Moved {
    head_key: Vec<u8>,
    head: Head,
    bytes: u32,
    to: Location,
}

/// The only writer of an engine and its value files.
#[derive(Debug)]
pub struct RecordWriter {
    records: Records,
    pub(super) appender: Option<Appender>,
    /// The description in the engine.
    meta: Meta,
    batch: Batch,
    /// The next item of the file that is being cleaned.
    cleaning: Option<Location>,
    /// The damaged file whose values are being moved, and the next key of the engine to examine for it.
    salvaging: Option<(u32, Vec<u8>)>,
    /// Damaged files. Each is removed when its last damaged record is repaired or replaced.
    damaged: BTreeSet<u32>,
}

impl RecordWriter {
    /// Opens the records of an engine whose contents are on disk.
    ///
    /// # Errors
    /// Those of [`Meta::load`] and [`ValueFiles::open`].
    pub fn open(engine: Arc<dyn Engine>) -> Result<Self, StoreError> {
        let meta = Meta::load(&*engine)?;
        let files = engine.dir().map(|dir| ValueFiles::open(dir, &meta.files).map(Arc::new)).transpose()?;
        let appender = files.clone().map(|files| Appender::new(files, meta.files.clone()));
        let records = Records { engine, files, damage: Arc::default() };
        Ok(Self {
            records,
            appender,
            meta,
            batch: Batch::new(),
            cleaning: None,
            salvaging: None,
            damaged: BTreeSet::new(),
        })
    }

    /// The records, for readers.
    pub fn records(&self) -> &Records {
        &self.records
    }

    /// The description in the engine.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Adds to the next batch the change that replaces a value of `old_length` bytes (0: none) under `key` by `new`. A
    /// batch may change a key only once.
    ///
    /// # Errors
    /// Errors of the engine or the files.
    pub fn write(
        &mut self,
        space: Space,
        key: &[u8],
        new: Option<(&Record, Digest)>,
        old_length: usize,
    ) -> Result<(), StoreError> {
        let head_key = head_key(space, key);
        if old_length > INLINE_BYTES_MAX
            && let Some(appender) = &mut self.appender
            && let Some(old) = self.records.engine.get(&head_key)?
            // Without a usable head, the old value counts as live from now on: that only wastes space.
            && let Ok((head, Some(at))) = self.records.head_in(space, key, &old)
        {
            appender.release(at, item_bytes(key, head.length))?;
        }
        let Some((record, digest)) = new else {
            self.batch.push((head_key, None));
            return Ok(());
        };
        let item = Item { space, key, value: &record.value };
        let body = match &mut self.appender {
            Some(appender) if item.value.len() > INLINE_BYTES_MAX => {
                let at = appender.append(item)?;
                appender.refer(at, item.bytes());
                Body::InFile(at)
            }
            _ => Body::Inline(item.value),
        };
        let stored = Head::of(record, digest).encode(&head_key, body);
        self.batch.push((head_key, Some(stored)));
        Ok(())
    }

    /// Commits the changes together with the description of the state after them.
    ///
    /// # Errors
    /// Errors of the engine or the files; nothing may be written after one.
    pub fn commit(&mut self, meta: Meta) -> Result<(), StoreError> {
        self.meta = meta;
        self.commit_keeping(u32::MAX)
    }

    /// Stores those of these copies whose digest the engine has for their key, and clears their reports.
    ///
    /// # Errors
    /// As [`Self::commit`].
    pub fn repair(&mut self, copies: &BTreeMap<Bytes, Record>) -> Result<(), StoreError> {
        let mut repaired = Vec::new();
        for (key, copy) in copies {
            let of_copy = digest(Space::Record, key, copy.mod_index, &copy.value);
            if self.records.has_digest(key, &of_copy) {
                self.write(Space::Record, key, Some((copy, of_copy)), copy.value.len())?;
                repaired.push(key);
            }
        }
        if !repaired.is_empty() {
            self.commit_keeping(u32::MAX)?;
        }
        repaired.into_iter().for_each(|key| self.records.damage.note_repaired(key));
        Ok(())
    }

    /// Commits the changes without a description, for an engine that is not used before the next [`Self::commit`].
    ///
    /// # Errors
    /// Errors of the engine.
    pub fn commit_part(&mut self) -> Result<(), StoreError> {
        self.records.engine.commit(std::mem::take(&mut self.batch))
    }

    fn commit_keeping(&mut self, keep: u32) -> Result<(), StoreError> {
        let mut commit = |files| {
            self.meta.files = files;
            self.batch.push((META_KEY.to_vec(), Some(self.meta.encode())));
            self.records.engine.commit(std::mem::take(&mut self.batch))
        };
        match &mut self.appender {
            Some(appender) => appender.commit(keep, commit),
            None => commit(Default::default()),
        }
    }

    /// The place at which cleaning continues or begins; none if it is not needed, or if the disk has no room for it.
    fn to_clean(&self) -> Option<Location> {
        let appender = self.appender.as_ref()?;
        let begin =
            || Some(Location { file: appender.most_wasteful(|file| !self.damaged.contains(&file))?, offset: 0 });
        let at = self.cleaning.filter(|at| appender.usage(at.file).is_some()).or_else(begin)?;
        self.has_room_for(at.file).then_some(at)
    }

    /// Has the disk room for the live values of this file?
    fn has_room_for(&self, file: u32) -> bool {
        let usage = self.appender.as_ref().and_then(|appender| appender.usage(file)).unwrap_or_default();
        let needed = u64::from(usage.live) + CLEANING_RESERVE_BYTES;
        // An error: the state was replaced, and its directory removed.
        self.records.engine.dir().is_some_and(|dir| fs::free_bytes(dir).is_ok_and(|free| free >= needed))
    }

    /// Cleans up to [`CLEAN_STEP_BYTES`] of one file; returns whether there was anything to do.
    ///
    /// # Errors
    /// As [`Self::commit`]. A damaged file is no error: its intact values are moved, and the others reported.
    pub fn clean(&mut self) -> Result<bool, StoreError> {
        if let Some((file, from)) = self.salvaging.clone() {
            return if self.has_room_for(file) { self.salvage(file, &from).map(|()| true) } else { Ok(false) };
        }
        let Some(from) = self.to_clean() else { return Ok(false) };
        let (moved, next) = self.copy_live(from)?;
        for part in moved.chunks(BATCH_RECORDS) {
            let appender = self.appender.as_mut().expect("there are files");
            for Moved { head_key, head, bytes, to } in part {
                appender.release(from, *bytes)?;
                appender.refer(*to, *bytes);
                self.batch.push((head_key.clone(), Some(head.encode(head_key, Body::InFile(*to)))));
            }
            // The values of the later parts are not live yet.
            self.commit_keeping(part[0].to.file)?;
        }
        let appender = self.appender.as_ref().expect("there are files");
        self.cleaning = None;
        match appender.usage(from.file) {
            // Frees the file's space before the next file needs some.
            None => {
                self.records.make_durable()?;
                tracing::debug!(file = from.file, "value file cleaned");
            }
            Some(usage) if usage.live == 0 => self.commit_keeping(u32::MAX)?,
            Some(usage) if next != from && next.offset < usage.bytes => self.cleaning = Some(next),
            Some(_) => {
                let path = appender.files().path(from.file);
                tracing::error!(path = %path.display(), "a value file is damaged: moving its intact values");
                self.salvaging = Some((from.file, Vec::new()));
                self.damaged.insert(from.file);
            }
        }
        Ok(true)
    }

    /// Moves the values of some records, from the engine's key `from` on, out of a damaged file.
    fn salvage(&mut self, file: u32, from: &[u8]) -> Result<(), StoreError> {
        // The scrub reports a page of the engine that cannot be read.
        let page = self.records.engine.range(b"", from, CHECKED_KEYS).unwrap_or_default();
        self.salvaging = page.last().map(|(last, _)| (file, [&last[..], &[0][..]].concat()));
        for (stored_key, stored) in &page {
            if let Some((first, key)) = stored_key.split_first()
                && let Some(space) = [Space::Record, Space::Session].into_iter().find(|space| *space as u8 == *first)
                && let Ok((_, Some(at))) = self.records.head_in(space, key, stored)
                && at.file == file
                && let Ok(Some((head, record))) = self.records.complete(space, key, Some(stored.clone()))
            {
                self.write(space, key, Some((&record, head.digest)), head.length)?;
            }
        }
        if self.batch.is_empty() { Ok(()) } else { self.commit_keeping(u32::MAX) }
    }

    /// Appends the live values of one step again; returns them, and the location after the last complete item.
    fn copy_live(&mut self, mut at: Location) -> Result<(Vec<Moved>, Location), StoreError> {
        let appender = self.appender.as_mut().expect("there are files");
        let left = appender.usage(at.file).unwrap_or_default().bytes - at.offset;
        // An unreadable sector is damage, too. As an error, it would end every process that opens this state.
        let step = appender.files().read(at, left.min(CLEAN_STEP_BYTES)).ok().flatten().unwrap_or_default();
        let (mut rest, mut moved) = (&step[..], Vec::new());
        while let Some(item) = Item::parse(rest) {
            let (head_key, bytes) = (head_key(item.space, item.key), item.bytes());
            if let Some(stored) = self.records.engine.get(&head_key)?
                && let Ok((head, body)) = Head::parse(&head_key, &stored)
                && body == Body::InFile(at)
                && head.matches(item)
            {
                moved.push(Moved { head_key, head, bytes, to: appender.append(item)? });
            }
            rest = &rest[bytes as usize..];
            at.offset += bytes;
        }
        Ok((moved, at))
    }
}
