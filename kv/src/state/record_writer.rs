//! Writes records to the engine and the value files, and cleans those files. One thread does both, so a value is never
//! moved while its record is replaced.
//!
//! Cleaning: if the files waste too much, the one with the smallest live share is read in steps. Each value that its
//! record still refers to is appended again, and the record's head gets the new location.
//! Invariant: every batch contains the live bytes of each file as they are after that batch.

use std::collections::BTreeSet;
use std::sync::Arc;

use cinnabar_runtime::fs;

use super::hash::{Digest, Space};
use super::meta::{META_KEY, Meta};
use super::record::{Body, Head, Record, Records, head_key};
use super::values::{Appender, Item, Location, ValueFiles, item_bytes};
use crate::limits::{BATCH_RECORDS, CLEAN_STEP_BYTES, CLEANING_RESERVE_BYTES, INLINE_BYTES_MAX};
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
    /// Files that cannot be cleaned.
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
        let records = Records { engine, files };
        Ok(Self { records, appender, meta, batch: Batch::new(), cleaning: None, damaged: BTreeSet::new() })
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
            && let (head, Body::InFile(at)) = Head::parse(&head_key, &old)?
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
        let needed = u64::from(appender.usage(at.file)?.live) + CLEANING_RESERVE_BYTES;
        // An error: the state was replaced, and its directory removed.
        fs::free_bytes(self.records.engine.dir()?).is_ok_and(|free| free >= needed).then_some(at)
    }

    /// Cleans up to [`CLEAN_STEP_BYTES`] of one file; returns whether there was anything to do.
    ///
    /// # Errors
    /// As [`Self::commit`]. A damaged file is no error: it stays, and reads report its damaged values.
    pub fn clean(&mut self) -> Result<bool, StoreError> {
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
                tracing::error!(path = %path.display(), "a value file is damaged and cannot be cleaned");
                self.damaged.insert(from.file);
            }
        }
        Ok(true)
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
