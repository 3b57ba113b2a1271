//! The settings of one connection, and the answer to each of its commands.
//!
//! Flow: [`Session::execute`] finds the command, and either writes its answer at once or returns what the connection
//! must wait for: more than one record, a page, an index, or a transaction. [`Session::finish`] follows its answer.
//! Invariant: a failed command has written nothing before its error; all reads of a command or a transaction are at the
//! index of its first read; a key that cannot exist is a missing key.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cinnabar_kv_api::limits::KEY_BYTES_MAX;
use cinnabar_runtime::local::{Busy, LocalPeer, Slot};
use cinnabar_runtime::threads::blocking;

use super::commands::{self, Kind, Spec};
use super::failure::{Failure, Quoted, Unknown};
use super::glob::Glob;
use super::limits::{AT_LEAST_WAIT_MS, PATTERN_BYTES_MAX, READ_SAMPLE_INTERVAL, SCAN_KEYS_DEFAULT, SCAN_KEYS_MAX};
use super::notices::{Change, Inbox, Notice};
use super::parser::{Args, Parser};
use super::reply::{Reply, Version};
use super::subscriptions::Subscriptions;
use super::tracking::{Tracking, invalidate};
use super::transaction::Transaction;
use super::{Endpoint, Keys, Source, Summary};
use crate::limits::PREFETCHED_KEYS;
use crate::state::{Read, Record};

/// Next step after a command.
#[derive(Debug)]
pub enum Flow {
    /// Continue with the next command.
    Next,
    /// End the connection once its answers are sent.
    End,
    /// `MGET`: send the values of its keys, one after the other.
    Values,
    /// `GET`, `GETRANGE`: fetch the value, which this node lacks.
    Miss,
    /// `DBSIZE`: count the keys.
    Count,
    /// `SCAN`: send a page of keys.
    Page(PageOf),
    /// `CINNABAR.GET`: send the first argument's record, once this index is applied.
    AtLeast(u64),
    /// `EXEC`: answer these commands.
    Exec(Transaction),
}

/// Request of a `SCAN`.
#[derive(Debug, Clone)]
pub struct PageOf {
    /// The cursor in the request.
    pub cursor: u64,
    /// The key after which the page begins.
    pub after: Bytes,
    /// Pattern of the keys; none for all keys.
    pub glob: Option<Glob>,
    /// Number of keys to examine.
    pub keys_max: usize,
    /// The request is for a type that no key here has.
    pub none: bool,
}

/// State of one connection.
pub struct Session<S> {
    /// Data that all connections share.
    pub(super) endpoint: Arc<Endpoint<S>>,
    /// The endpoint's source, with the rights of this caller.
    source: S,
    slot: Arc<Slot>,
    /// Present while the connection is subscribed: it is not idle, although its client is silent.
    busy: Option<Busy>,
    /// Unique in the process.
    pub(super) id: u64,
    /// `CLIENT SETNAME`.
    pub(super) name: Vec<u8>,
    /// `CLIENT SETINFO`: the library's name and version.
    pub(super) library: [Vec<u8>; 2],
    /// `CLIENT TRACKING`.
    pub(super) tracking: Option<Tracking>,
    pub(super) subscriptions: Subscriptions,
    /// The commands since `MULTI`.
    pub(super) transaction: Option<Transaction>,
    /// Present while the connection tracks keys or is subscribed.
    inbox: Option<Inbox>,
    /// Index of the first read of the command or transaction that is being answered.
    pinned: Option<u64>,
    /// Has the client sent a command?
    begun: bool,
    reads: u64,
    counted: u64,
}

/// A decimal number without sign.
pub(super) fn number(arg: &[u8]) -> Result<u64, Failure> {
    // `parse` accepts a plus sign, but Redis does not.
    let digits = arg.first().is_some_and(u8::is_ascii_digit);
    let text = std::str::from_utf8(arg).ok().filter(|_| digits);
    text.and_then(|text| text.parse().ok()).ok_or(Failure::Integer)
}

fn can_exist(key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
}

/// The bytes of `GETRANGE`: both ends are included, and negative ones count from the end.
fn range<'a>(value: &'a [u8], args: Args<'_>) -> Result<&'a [u8], Failure> {
    let position = |n: usize| -> Result<i128, Failure> {
        let arg = args.get(n).unwrap_or_default();
        Ok(match arg.strip_prefix(b"-") {
            Some(digits) => value.len() as i128 - i128::from(number(digits)?),
            None => i128::from(number(arg)?),
        })
    };
    let within = |position: i128| position.clamp(0, value.len() as i128) as usize;
    Ok(value.get(within(position(2)?)..within(position(3)? + 1)).unwrap_or_default())
}

impl<S: Source> Session<S> {
    /// Creates the session of a local user's new connection.
    pub(super) fn new(endpoint: Arc<Endpoint<S>>, peer: LocalPeer, slot: Arc<Slot>, id: u64) -> Self {
        Self {
            source: endpoint.source.for_peer(peer),
            endpoint,
            slot,
            busy: None,
            id,
            name: Vec::new(),
            library: [Vec::new(), Vec::new()],
            tracking: None,
            subscriptions: Subscriptions::default(),
            transaction: None,
            inbox: None,
            pinned: None,
            begun: false,
            reads: 0,
            counted: 0,
        }
    }

    /// Answers a command, or returns what it must wait for.
    pub(super) fn execute(&mut self, args: Args<'_>, reply: &mut Reply) -> Flow {
        let Some(name) = args.get(0) else { return Flow::Next };
        // Any web page can make a browser send a request to a loopback port, with commands in its body.
        if !std::mem::replace(&mut self.begun, true)
            && args.get(args.len() - 1).is_some_and(|last| last == b"HTTP/1.1" || last == b"HTTP/1.0")
        {
            reply.error(&Failure::Usage("this listener speaks the Redis protocol, not HTTP"));
            return Flow::End;
        }
        self.dispatch(name, args, reply).unwrap_or_else(|failure| {
            if matches!(failure, Failure::Absent) {
                return Flow::Miss;
            }
            if let Some(transaction) = &mut self.transaction {
                transaction.abort();
            }
            reply.error(&failure);
            Flow::Next
        })
    }

    fn dispatch(&mut self, name: &[u8], args: Args<'_>, reply: &mut Reply) -> Result<Flow, Failure> {
        let Some(spec) = commands::find(name) else { return Err(self.refuse(name, args)) };
        if !spec.takes(args.len()) || spec.kind == Kind::Ping && args.len() > 2 {
            return Err(Failure::Arity(spec.name));
        }
        if matches!(spec.kind, Kind::Quit | Kind::Reset) {
            return self.answer(spec, args, reply);
        }
        // In RESP2, a client cannot tell a message from an answer.
        if reply.version == Version::Resp2 && !self.subscriptions.is_empty() && !spec.is_pubsub() {
            if spec.kind != Kind::Ping {
                return Err(Failure::Usage("only (P)SUBSCRIBE, (P)UNSUBSCRIBE, PING, QUIT and RESET are allowed now"));
            }
            reply.array(2);
            reply.bulk(b"pong");
            reply.bulk(args.get(1).unwrap_or_default());
            return Ok(Flow::Next);
        }
        // Tracking that began after a transaction's first read would miss the changes since then.
        let tracks =
            || spec.kind == Kind::Client && args.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"tracking"));
        match &mut self.transaction {
            Some(_) if spec.kind == Kind::Multi || spec.is_pubsub() || tracks() => {
                Err(Failure::Usage("this command is not allowed inside a transaction"))
            }
            Some(transaction) if !matches!(spec.kind, Kind::Exec | Kind::Discard) => {
                transaction.queue(args)?;
                reply.simple("QUEUED");
                Ok(Flow::Next)
            }
            _ => self.answer(spec, args, reply),
        }
    }

    fn answer(&mut self, spec: &Spec, args: Args<'_>, reply: &mut Reply) -> Result<Flow, Failure> {
        let first = args.get(1).unwrap_or_default();
        match spec.kind {
            Kind::Get => reply.bulk_or_nil(self.read(first)?.record.as_ref().map(|record| &record.value[..])),
            Kind::Mget => return self.check_keys(args).map(|()| Flow::Values),
            Kind::Exists => self.exists(args, reply)?,
            Kind::Strlen => reply.integer(self.summary(first)?.length.unwrap_or(0) as u64),
            Kind::Getrange => {
                let value = self.read(first)?.record.map(|record| record.value).unwrap_or_default();
                reply.bulk(range(&value, args)?);
            }
            Kind::Type => reply.simple(self.summary(first)?.length.map_or("none", |_| "string")),
            Kind::Ttl => self.time_to_live(first, 1000, reply)?,
            Kind::Pttl => self.time_to_live(first, 1, reply)?,
            Kind::Dbsize => return Ok(Flow::Count),
            Kind::Scan => return self.scan(args).map(Flow::Page),
            Kind::CinnabarGet => return self.at_least(args),
            Kind::Multi => {
                self.transaction = Some(Transaction::default());
                reply.simple("OK");
            }
            Kind::Exec => {
                return self.transaction.take().ok_or(Failure::Usage("EXEC without MULTI"))?.checked().map(Flow::Exec);
            }
            Kind::Discard => {
                self.transaction.take().ok_or(Failure::Usage("DISCARD without MULTI"))?;
                reply.simple("OK");
            }
            Kind::Subscribe | Kind::Psubscribe => self.subscribe(args, spec.kind == Kind::Psubscribe, reply)?,
            Kind::Unsubscribe => self.subscriptions.remove(args, false, reply),
            Kind::Punsubscribe => self.subscriptions.remove(args, true, reply),
            Kind::ReadMode => reply.simple("OK"),
            Kind::Role => self.source.info().role(reply),
            Kind::Config => self.config(args, reply)?,
            Kind::Ping if args.len() == 1 => reply.simple("PONG"),
            Kind::Ping | Kind::Echo => reply.bulk(first),
            Kind::Select => match number(first)? {
                0 => reply.simple("OK"),
                _ => return Err(Failure::Database),
            },
            Kind::Hello => self.hello(args, reply)?,
            Kind::Auth => self.auth(args, reply)?,
            Kind::Client => self.client(args, reply)?,
            Kind::Command => self.command(args, reply)?,
            Kind::Info => self.info(&self.source.info(), args, reply),
            Kind::Reset => self.reset(reply),
            Kind::Quit => {
                reply.simple("OK");
                return Ok(Flow::End);
            }
        }
        Ok(Flow::Next)
    }

    /// Prepares the reads of the next commands of a pipeline; returns the bytes of these commands.
    pub(super) fn prefetch(&self, input: &[u8]) -> usize {
        let input = &input[..input.len().min(PREFETCHED_KEYS * KEY_BYTES_MAX)];
        let (mut parser, mut at, mut keys) = (Parser::default(), 0, Vec::with_capacity(PREFETCHED_KEYS));
        while keys.len() < PREFETCHED_KEYS
            && let Ok(Some(used)) = parser.next(&input[at..])
        {
            keys.extend(parser.arg(&input[at..], 1).filter(|key| can_exist(key)));
            at += used;
        }
        self.source.prefetch(&keys);
        at
    }

    /// Ends a command or a transaction, after its answer.
    pub(super) fn finish(&mut self, reply: &mut Reply) {
        self.pinned = None;
        if self.subscriptions.is_empty() == self.busy.is_some() {
            self.busy = (!self.subscriptions.is_empty()).then(|| self.slot.busy());
        }
        if self.tracking.is_none() && self.subscriptions.is_empty() {
            self.inbox = None;
        } else if self.inbox.is_none() {
            self.inbox = Some(self.endpoint.notices.listen(|| self.endpoint.source.watch()));
        }
        if let Some(tracking) = &mut self.tracking
            && self.transaction.is_none()
            && tracking.finish()
        {
            self.endpoint.metrics.resp_gap("full");
            tracking.flush(reply);
        }
    }

    /// Waits for news; forever if the connection neither tracks keys nor is subscribed. May be dropped at any time.
    pub(super) async fn next_notice(&mut self) -> Notice {
        match &mut self.inbox {
            Some(inbox) => inbox.next().await,
            None => std::future::pending().await,
        }
    }

    /// Writes the invalidation and the notifications of a change.
    pub(super) fn changed(&mut self, change: &Change, reply: &mut Reply) {
        let may_read = || self.source.may_read(&change.key);
        if self.tracking.as_mut().is_some_and(|tracking| tracking.changed(&change.key, may_read)) {
            invalidate(Some(&change.key[..]), reply);
        }
        if !self.subscriptions.is_empty() && may_read() {
            self.subscriptions.publish(change, reply);
        }
    }

    /// Invalidates all keys, because changes were missed.
    ///
    /// # Errors
    /// For a subscriber: the end of its connection is the only sign of a gap that it understands.
    pub(super) fn missed(&mut self, reason: &'static str, reply: &mut Reply) -> io::Result<()> {
        self.endpoint.metrics.resp_gap(reason);
        if !self.subscriptions.is_empty() {
            return Err(io::Error::other(format!("the subscriber missed changes: {reason}")));
        }
        if let Some(tracking) = &mut self.tracking {
            tracking.flush(reply);
        }
        Ok(())
    }

    fn refuse(&self, name: &[u8], args: Args<'_>) -> Failure {
        if commands::writes(name) {
            return Failure::ReadOnly;
        }
        match commands::advice(name) {
            Some((name, advice)) => Failure::Advice(name, advice),
            None => Failure::Unknown(Unknown::new(args)),
        }
    }

    fn check_access(&self, key: &[u8]) -> Result<(), Failure> {
        if can_exist(key) && !self.source.may_read(key) {
            // Without a state, nobody is known as a reader.
            self.source.applied()?;
            return Err(Failure::Denied(Quoted::new(key)));
        }
        Ok(())
    }

    /// Checks all keys of a command before a part of its answer is written.
    fn check_keys(&self, args: Args<'_>) -> Result<(), Failure> {
        for key in args.rest(1) {
            self.check_access(key)?;
            self.source.check_kept(key)?;
        }
        Ok(())
    }

    /// Subscribes, unless a channel or pattern is inside a namespace of which this node would report nothing.
    fn subscribe(&mut self, args: Args<'_>, patterns: bool, reply: &mut Reply) -> Result<(), Failure> {
        for key in args.rest(1).filter_map(|name| name.strip_prefix(b"__keyspace@0__:")) {
            self.source.check_kept(key)?;
        }
        self.subscriptions.add(args, patterns, reply)
    }

    /// Reads a key; counts and tracks it, and measures one read of [`READ_SAMPLE_INTERVAL`].
    pub(super) fn read(&mut self, key: &[u8]) -> Result<Read, Failure> {
        let source = &self.source;
        if !can_exist(key) {
            return Ok(Read { record: None, applied_index: self.pinned.map_or_else(|| source.applied(), Ok)? });
        }
        let begun = self.reads.is_multiple_of(READ_SAMPLE_INTERVAL).then(|| source.clock().now());
        self.check_access(key)?;
        let (read, _) = source.get(key, self.pinned)?;
        if let Some(begun) = begun {
            let took = source.clock().now().saturating_duration_since(begun);
            self.endpoint.metrics.read_seconds_resp.record(took.as_secs_f64());
        }
        self.note_read(key, read.applied_index);
        Ok(read)
    }

    fn note_read(&mut self, key: &[u8], index: u64) {
        self.reads += 1;
        self.pinned = self.pinned.or(Some(index));
        if let Some(tracking) = &mut self.tracking {
            tracking.read(key, self.endpoint.tracked_keys_max);
        }
    }

    /// As [`Session::read`], without the value.
    fn summary(&mut self, key: &[u8]) -> Result<Summary, Failure> {
        if !can_exist(key) {
            return Ok((self.read(key)?, 0).into());
        }
        self.check_access(key)?;
        let summary = self.source.summary(key, self.pinned)?;
        self.note_read(key, summary.index);
        Ok(summary)
    }

    /// Reads a key whose value [`Session::read`] has found absent.
    pub(super) async fn fetch(&mut self, key: &[u8]) -> Result<Read, Failure> {
        let read = self.source.fetch(key, self.pinned).await?;
        // The version may be newer than the first check.
        self.check_access(key)?;
        self.note_read(key, read.applied_index);
        Ok(read)
    }

    /// Answers `GET` or `GETRANGE` after [`Flow::Miss`].
    pub(super) async fn miss(&mut self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        let value = self.fetch(args.get(1).unwrap_or_default()).await?.record.map(|record| record.value);
        match args.len() {
            2 => reply.bulk_or_nil(value.as_deref()),
            _ => reply.bulk(range(&value.unwrap_or_default(), args)?),
        }
        Ok(())
    }

    /// `TTL` and `PTTL`. A record that is due has 0 until the log deletes it.
    fn time_to_live(&mut self, key: &[u8], unit_ms: u64, reply: &mut Reply) -> Result<(), Failure> {
        match self.summary(key)? {
            Summary { length: None, .. } => reply.negative(2),
            Summary { expires_ms: 0, .. } => reply.negative(1),
            Summary { expires_ms: at_ms, .. } => {
                // Clients refuse an integer that does not fit into 64 bits with a sign.
                let left_ms = at_ms.saturating_sub(self.source.clock().unix_ms()).min(i64::MAX.unsigned_abs());
                reply.integer(left_ms.div_ceil(unit_ms));
            }
        }
        Ok(())
    }

    /// Notes the use of the connection, and adds its reads to the metric: once for all commands that arrived together.
    pub(super) fn count_reads(&mut self) {
        self.slot.touch();
        if self.reads != self.counted {
            self.endpoint.metrics.reads_resp.increment(self.reads - self.counted);
            self.counted = self.reads;
        }
    }

    /// Answers `DBSIZE`, on a thread that may wait for the disk.
    pub(super) async fn count(&self, reply: &mut Reply) -> Result<(), Failure> {
        let source = self.source.clone();
        let count = blocking(move || source.count()).await.map_err(|_| super::SourceError::Ended)??;
        reply.integer(count);
        Ok(())
    }

    fn exists(&mut self, args: Args<'_>, reply: &mut Reply) -> Result<(), Failure> {
        let mut found = 0;
        for key in args.rest(1) {
            found += u64::from(self.summary(key)?.length.is_some());
        }
        reply.integer(found);
        Ok(())
    }

    fn at_least(&self, args: Args<'_>) -> Result<Flow, Failure> {
        self.check_access(args.get(1).unwrap_or_default())?;
        match (args.len(), args.get(2), args.get(3)) {
            (2, ..) => Ok(Flow::AtLeast(0)),
            (4, Some(word), Some(index)) if word.eq_ignore_ascii_case(b"atleast") => number(index).map(Flow::AtLeast),
            _ => Err(Failure::Syntax),
        }
    }

    /// Answers `CINNABAR.GET`: value or nil, index of the entry that wrote it or 0, and index of the read.
    pub(super) async fn record(&mut self, key: &[u8], needed: u64, reply: &mut Reply) -> Result<(), Failure> {
        match self.pinned {
            Some(applied) if applied < needed => return Err(Failure::Behind { applied, needed }),
            Some(_) => {}
            None => self.source.wait(needed, Duration::from_millis(AT_LEAST_WAIT_MS)).await?,
        }
        let Read { record, applied_index } = match self.read(key) {
            Err(Failure::Absent) => self.fetch(key).await?,
            read => read?,
        };
        reply.array(3);
        reply.bulk_or_nil(record.as_ref().map(|record| &record.value[..]));
        reply.integer(record.as_ref().map_or(0, |Record { mod_index, .. }| *mod_index));
        reply.integer(applied_index);
        Ok(())
    }

    fn scan(&self, args: Args<'_>) -> Result<PageOf, Failure> {
        let cursor = number(args.get(1).unwrap_or_default()).map_err(|_| Failure::Cursor)?;
        let mut page = PageOf { cursor, after: Bytes::new(), glob: None, keys_max: SCAN_KEYS_DEFAULT, none: false };
        let mut options = args.rest(2);
        while let Some(option) = options.next() {
            let value = options.next().ok_or(Failure::Syntax)?;
            if option.eq_ignore_ascii_case(b"match") {
                if value.len() > PATTERN_BYTES_MAX {
                    return Err(Failure::Limit("a pattern", PATTERN_BYTES_MAX, "bytes"));
                }
                page.glob = (value != b"*").then(|| Glob::new(value));
            } else if option.eq_ignore_ascii_case(b"count") {
                let count = usize::try_from(number(value)?).unwrap_or(usize::MAX);
                page.keys_max = Some(count.min(SCAN_KEYS_MAX)).filter(|count| *count > 0).ok_or(Failure::Syntax)?;
            } else if option.eq_ignore_ascii_case(b"type") {
                page.none = !value.eq_ignore_ascii_case(b"string");
            } else {
                return Err(Failure::Syntax);
            }
        }
        let now = self.endpoint.source.clock().now();
        page.after = self.endpoint.cursors.lock().find(cursor, now).ok_or(Failure::Cursor)?;
        Ok(page)
    }

    /// Answers `SCAN`. Reads the page on a thread that may wait for the disk.
    pub(super) async fn page(&mut self, page: PageOf, reply: &mut Reply) -> Result<(), Failure> {
        if self.pinned.is_none() {
            self.pinned = Some(self.source.applied()?);
        }
        let cursor = page.cursor;
        let keys = if page.none { Keys::default() } else { self.keys(page).await? };
        let now = self.endpoint.source.clock().now();
        let next = {
            let mut cursors = self.endpoint.cursors.lock();
            match keys.next {
                Some(after) => cursors.give(cursor, after, now),
                None => {
                    cursors.end(cursor);
                    0
                }
            }
        };
        reply.array(2);
        reply.bulk(next.to_string().as_bytes());
        reply.array(keys.keys.len());
        keys.keys.iter().for_each(|key| reply.bulk(key));
        Ok(())
    }

    async fn keys(&self, page: PageOf) -> Result<Keys, Failure> {
        let (source, at) = (self.source.clone(), self.pinned);
        let read = move || {
            let prefix = page.glob.as_ref().map(Glob::prefix).unwrap_or_default();
            let mut keys = source.page(prefix, &page.after, page.keys_max, at)?;
            if let Some(glob) = &page.glob {
                keys.keys.retain(|key| glob.matches(key));
            }
            Ok::<_, super::SourceError>(keys)
        };
        let read = blocking(read).await;
        // The runtime is ending, or the page hit a bug of ours, which must be seen.
        Ok(read.map_err(|_| super::SourceError::Ended)??)
    }
}
