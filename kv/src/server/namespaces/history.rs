//! Pages of a namespace's history and of the difference between two of its states. All functions block.

use cinnabar_kv_api::limits::{KEY_BYTES_MAX, SCAN_BYTES_MAX, SCAN_RECORDS_MAX};
use cinnabar_kv_api::{codec, proto};
use tonic::Status;

use crate::namespaces::{DiffPosition, Difference, View, ViewError};
use crate::state::namespace::{Cause, Change, End, Namespace, Publish};

const ITEMS_DEFAULT: u32 = 100;
/// Changes that are read at once.
const CHANGES_AT_ONCE: usize = 32;
const TOKEN_FORMAT: u8 = 1;
const TOKEN_BYTES_MAX: usize = 32;

/// The items of a page, the newest first.
struct Items {
    page: proto::HistoryOfResponse,
    limit: usize,
    bytes: usize,
}

impl Items {
    /// Adds an item if the page has room for it.
    fn push(&mut self, item: proto::HistoryItem) -> bool {
        self.page.more = self.page.items.len() >= self.limit || self.bytes >= SCAN_BYTES_MAX;
        if !self.page.more {
            self.bytes += item.value.len() + item.reason.len();
            self.page.items.push(item);
        }
        !self.page.more
    }
}

pub fn history(
    view: &View,
    space: &Namespace,
    applied: u64,
    request: &proto::HistoryOfRequest,
) -> Result<proto::HistoryOfResponse, Status> {
    if request.key.len() > KEY_BYTES_MAX {
        return Err(Status::invalid_argument(format!("key: {} bytes, at most {KEY_BYTES_MAX}", request.key.len())));
    }
    let limit = if request.limit == 0 { ITEMS_DEFAULT } else { request.limit.min(SCAN_RECORDS_MAX) };
    let history_from = space.status.history_from.max(space.status.created);
    let page = proto::HistoryOfResponse { history_from, ..Default::default() };
    let mut items = Items { page, limit: limit as usize, bytes: 0 };
    let newest = request.before_index.checked_sub(1).unwrap_or(u64::MAX).min(space.status.changed).min(applied);
    if request.key.is_empty() {
        changes(view, space, newest, &mut items)?;
    } else if newest >= history_from {
        versions(view, space, &request.key, newest, &mut items)?;
    }
    Ok(items.page)
}

fn versions(view: &View, space: &Namespace, key: &[u8], newest: u64, items: &mut Items) -> Result<(), ViewError> {
    let mut next = view.committed(space, key, newest)?;
    while let Some(version) = next {
        let value = view.value(space, key, &version)?;
        let mut item = proto::HistoryItem {
            index: version.written,
            kind: if value.is_some() { "put" } else { "delete" }.to_owned(),
            value: value.unwrap_or_default(),
            expires_ms: version.expires_ms,
            ..Default::default()
        };
        if let Some(publish) = view.publish(space, version.publish)? {
            (item.index, item.unix_ms, item.author) =
                (publish.changed.index, publish.changed.unix_ms, author(&publish));
        } else if let Some(change) = view.change(space, version.written)? {
            (item.unix_ms, item.author) = (change.unix_ms, change.author);
        }
        let is_oldest = item.index <= items.page.history_from || version.previous == 0;
        next = if items.push(item) && !is_oldest { view.written(space, key, version.previous)? } else { None };
    }
    Ok(())
}

fn changes(view: &View, space: &Namespace, mut newest: u64, items: &mut Items) -> Result<(), ViewError> {
    loop {
        let found = newest_changes(view, space, newest)?;
        if found.is_empty() {
            return Ok(());
        }
        for (index, change) in found.into_iter().rev() {
            if index > newest {
                continue;
            }
            // A publish is one item, and no other change lies between its parts.
            let (first, item) = match change.cause {
                Cause::Load(id) | Cause::Switch(id) => {
                    (id, view.publish(space, id)?.and_then(ended).filter(|item| item.index == index))
                }
                Cause::Write | Cause::Expiry => {
                    let kind = if change.cause == Cause::Write { "write" } else { "expiry" }.to_owned();
                    let Change { unix_ms, author, count: keys, .. } = change;
                    (index, Some(proto::HistoryItem { index, unix_ms, author, kind, keys, ..Default::default() }))
                }
            };
            newest = first - 1;
            if item.is_some_and(|item| !items.push(item)) {
                return Ok(());
            }
        }
    }
}

/// The last few changes up to an index, the oldest first. Keys can only be read forwards, so it searches a range of
/// indexes that has some changes, but not too many.
fn newest_changes(view: &View, space: &Namespace, mut newest: u64) -> Result<Vec<(u64, Change)>, ViewError> {
    let (oldest, mut span) = (space.status.history_from.max(space.status.created), CHANGES_AT_ONCE as u64);
    while newest > oldest {
        let after = newest.saturating_sub(span).max(oldest);
        let mut found = view.changes(space, after, CHANGES_AT_ONCE + 1)?;
        found.retain(|(index, _)| *index <= newest);
        match found.len() {
            0 => (newest, span) = (after, span.saturating_mul(2)),
            1..=CHANGES_AT_ONCE => return Ok(found),
            _ => span = (newest - after) / 2,
        }
    }
    Ok(Vec::new())
}

fn author(publish: &Publish) -> String {
    format!("{}/{}", publish.author.role, publish.author.name)
}

fn ended(publish: Publish) -> Option<proto::HistoryItem> {
    let author = author(&publish);
    let (kind, reason) = match publish.end? {
        End::Aborted(reason) => ("aborted", reason),
        End::Committed => (if publish.rollback_to == 0 { "publish" } else { "rollback" }, String::new()),
    };
    Some(proto::HistoryItem {
        index: publish.changed.index,
        unix_ms: publish.changed.unix_ms,
        author,
        kind: kind.to_owned(),
        keys: publish.counts.added + publish.counts.changed + publish.counts.deleted,
        reason,
        ..Default::default()
    })
}

pub fn diff(
    view: &View,
    space: &Namespace,
    applied: u64,
    request: &proto::DiffRequest,
) -> Result<proto::DiffResponse, Status> {
    let to_index = if request.to_index == 0 { applied } else { request.to_index };
    if request.from_index > to_index {
        return Err(Status::invalid_argument(format!("from_index: {} is after {to_index}", request.from_index)));
    }
    let decode = || codec::decode::<DiffPosition, TOKEN_BYTES_MAX>("token", TOKEN_FORMAT, &request.token);
    let position = (!request.token.is_empty()).then(decode).transpose();
    let position = position.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let page = view.diff(space, (request.from_index, to_index), position)?;
    let differs = |Difference { before, after }: Difference| {
        let is_other = before.value != after.value;
        is_other.then_some(proto::Difference { key: before.key, before: before.value, after: after.value })
    };
    let next_token = page.next.map(|next| codec::encode(TOKEN_FORMAT, &next)).unwrap_or_default().into();
    Ok(proto::DiffResponse {
        differences: page.differences.into_iter().filter_map(differs).collect(),
        to_index,
        next_token,
    })
}
