//! Bodies of the fuzz targets: they read bytes as the store would, and check the invariants of every value that can be
//! read. The fuzz targets and the regression test (`tests/store/fuzzed.rs`) share these functions.
//!
//! Each returns whether its input was valid, so that a test can check the seeds. A fuzzer cannot guess checksums and
//! hashes, so the first byte determines whether they are corrected before the bytes are read.

use std::fs;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv::config::{ReplicaConfig, VoterConfig};
use cinnabar_kv::formats::Formats;
use cinnabar_kv::log::{Log, LogEntry, LogOptions, LogPoint, purged_file};
use cinnabar_kv::metrics::Metrics;
use cinnabar_kv::server::resp::Parser;
use cinnabar_kv::snapshot;
use cinnabar_kv::state::{Item, Outcome, Selection, State, fuzz};
use cinnabar_kv::store::{self, Engine, MemoryEngine};
use cinnabar_kv::table::{Format, Reader, write_line};
use cinnabar_kv::value_cache::{self, PartKey, ValueCache};
use cinnabar_kv_api::{ClientId, Command, Entry, Frame, Key, Op, StoreId, Write};
use cinnabar_runtime::config::{ENV_PREFIX, load_with};

/// Bytes of a log record before its payload, as docs/formats.md has it.
pub const RECORD_HEADER_BYTES: usize = 64;
/// Name of the first file of a log.
pub const FIRST_FILE: &str = "00000000000000000001.log";
const PAYLOAD_BYTES_MAX: usize = 64 * 1024;
/// Bytes of a snapshot file before its header; the last four are the header's length.
const SNAPSHOT_START_BYTES: usize = 13;

/// A record of the log, with checksum and chain head as they should be; gives its point.
pub fn record(out: &mut Vec<u8>, before: &LogPoint, term: u64, synced: u64, payload: &[u8]) -> LogPoint {
    let index = before.index + 1;
    let point = LogPoint { index, term, head: before.head.next(index, term, payload) };
    let mut body = Vec::with_capacity(RECORD_HEADER_BYTES + payload.len());
    body.extend_from_slice(&index.to_le_bytes());
    body.extend_from_slice(&term.to_le_bytes());
    body.extend_from_slice(&synced.to_le_bytes());
    body.extend_from_slice(&point.head.0);
    body.extend_from_slice(payload);
    out.extend_from_slice(&u32::try_from(payload.len()).expect("a payload is bounded").to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    out.extend_from_slice(&body);
    point
}

/// The records in `bytes` with index, chain head and checksum made right, as far as their lengths go.
fn mended(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut last = LogPoint::default();
    let mut rest = bytes;
    while let Some((header, after)) = rest.split_at_checked(RECORD_HEADER_BYTES) {
        let number = |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("eight bytes"));
        let length = u32::from_le_bytes(header[..4].try_into().expect("four bytes")) as usize;
        if length == 0 || length > PAYLOAD_BYTES_MAX || length > after.len() {
            break;
        }
        let (payload, after) = after.split_at(length);
        last = record(&mut out, &last, number(16), number(24), payload);
        rest = after;
    }
    out.extend_from_slice(rest);
    out
}

/// The bytes behind the header of a log's only file: it opens or it does not, and what can be read is one chain.
pub fn log_file(data: &[u8]) -> bool {
    let Some((mode, data)) = data.split_first() else { return false };
    let records = if mode & 1 == 0 { data.to_vec() } else { mended(data) };
    let dir = tempfile::tempdir().expect("a directory");
    let (_, header) = purged_file(&LogPoint::default());
    fs::write(dir.path().join(FIRST_FILE), [header, records].concat()).expect("a file");
    let options = || LogOptions {
        sync_appends: false,
        durable: 0,
        on_fatal: Box::new(|error| panic!("{error}")),
        on_sync: Box::new(|sync| sync()),
    };
    let Ok(log) = Log::open(dir.path(), options()) else { return false };
    let last = log.last();
    let mut before = LogPoint::default();
    while before.index < last.index {
        let part = log.read(before.index + 1, 16, 1 << 20).expect("what was opened can be read");
        assert!(!part.is_empty());
        for entry in part {
            let LogPoint { index, term, head } = entry.point;
            assert_eq!(index, before.index + 1);
            assert_eq!(head, before.head.next(index, term, &entry.payload));
            before = entry.point;
        }
    }
    assert_eq!(before, last);
    drop(log);
    // The part that was cut off when the log was opened stays cut off.
    assert_eq!(Log::open(dir.path(), options()).expect("it was open before").last(), last);
    last.index > 0
}

fn memory() -> (Arc<State>, cinnabar_kv::state::StateWriter) {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    State::open(engine, 0).expect("an empty state opens")
}

/// Payloads of log entries, each after its length: applied as one range and one by one, two states come out alike.
pub fn log_entry(mut data: &[u8]) -> bool {
    let mut entries = Vec::new();
    let mut last = LogPoint::default();
    while let Some((length, rest)) = data.split_at_checked(2) {
        let length = usize::from(u16::from_le_bytes([length[0], length[1]])).min(rest.len());
        let (payload, rest) = rest.split_at(length);
        let index = last.index + 1;
        last = LogPoint { index, term: 1, head: last.head.next(index, 1, payload) };
        entries.push(LogEntry { point: last, payload: Bytes::copy_from_slice(payload) });
        if let Some((&Entry::COMMAND, body)) = payload.split_first()
            && let Ok(command) = Command::decode(body)
        {
            assert_eq!(command.encode(), body, "one command, one encoding");
        }
        data = rest;
    }
    // A node ends at the first entry that only a newer version reads, and does not apply it.
    let formats = Formats::default();
    entries.truncate(entries.iter().take_while(|entry| formats.check(entry).is_ok()).count());
    let ((_, mut whole), (_, mut single)) = (memory(), memory());
    let together = whole.apply_range(&entries).expect("a state in memory does not fail").outcomes;
    let apart: Vec<_> = entries
        .iter()
        .flat_map(|entry| single.apply_range(std::slice::from_ref(entry)).expect("as above").outcomes)
        .collect();
    assert_eq!(together, apart);
    assert_eq!(*whole.state().point(), *single.state().point());
    together.iter().any(|outcome| matches!(outcome, Outcome::Written { .. }))
}

/// The value that [`value_file`] stores under the key `k`.
pub const VALUE: [u8; 600] = [b'v'; 600];

/// The bytes of a state's only value file: cleaning can walk through them, and a read gives the written value or an
/// error.
pub fn value_file(data: &[u8]) -> bool {
    let mut rest = data;
    while let Some(item) = Item::parse(rest) {
        rest = &rest[item.bytes() as usize..];
    }
    let dir = tempfile::tempdir().expect("a directory");
    let engine = store::open(dir.path()).expect("an empty engine");
    let open = || State::open(engine.clone(), 0);
    let (state, mut writer) = open().expect("an empty state opens");
    let ops = vec![Op::Put { key: Key::new(&b"k"[..]).expect("a key"), value: VALUE.to_vec().into() }];
    let commands = [
        Command::Genesis { cluster: "demo".parse().expect("a name"), store_id: StoreId::default() },
        Command::Write(Write { client: ClientId([7; 16]), sequence: 1, answered_below: 1, conditions: vec![], ops }),
    ];
    for (index, command) in (1..).zip(commands) {
        let entry = LogEntry { point: LogPoint { index, ..LogPoint::default() }, payload: command.to_payload() };
        writer.apply_range(&[entry]).expect("a write");
    }
    state.make_durable().expect("a sync");
    drop((state, writer));
    fs::write(dir.path().join("0000000001.values"), data).expect("a file");
    match open().and_then(|(state, _)| state.get(b"k")) {
        Ok(read) => assert_eq!(read.record.expect("it was written").value, VALUE[..]),
        Err(error) => {
            assert!(error.is_damage(), "{error}");
            return false;
        }
    }
    true
}

/// A sorted table with any index, blocks and buckets: reads end, and give an entry or report damage.
pub fn sstable(data: &[u8]) -> bool {
    let Some((mode, data)) = data.split_first() else { return false };
    let dir = tempfile::tempdir().expect("a directory");
    let read = fuzz::read_table(dir.path(), data, mode & 1 == 1);
    read.inspect_err(|error| assert!(error.is_damage(), "{error}")).unwrap_or(false)
}

/// A frame as a replica receives it.
pub fn frame(data: &[u8]) -> bool {
    let Ok(frame) = Frame::decode(data) else { return false };
    assert_eq!(frame.encode(), data, "one frame, one encoding");
    let _ = frame.checkpoint.decode_body();
    let _ = frame.last_index();
    true
}

/// A snapshot file as it was fetched: checked, then imported; both or neither.
pub fn snapshot_file(data: &[u8]) -> bool {
    let Some((mode, data)) = data.split_first() else { return false };
    let mut bytes = data.to_vec();
    if mode & 1 == 1
        && let Some(([.., a, b, c, d], rest)) = bytes.split_first_chunk_mut::<SNAPSHOT_START_BYTES>()
        && let Some(header) = rest.get_mut(..u32::from_le_bytes([*a, *b, *c, *d]) as usize)
        && let Some((header, checksum)) = header.split_last_chunk_mut::<4>()
    {
        *checksum = crc32c::crc32c(header).to_le_bytes();
    }
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("fetched.snap");
    fs::write(&path, bytes).expect("a file");
    let mut records = 0;
    let checked = snapshot::verify(&path, |_, _| {
        records += 1;
        Ok(())
    });
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let imported = snapshot::import(&path, engine, &Selection::default(), |_| {}).map(|(_, records)| records);
    assert_eq!(checked.is_ok(), imported.is_ok(), "{checked:?}, {imported:?}");
    let Ok(header) = checked else { return false };
    assert_eq!(records, header.records);
    let (state, _) = State::start(imported.expect("as above"), 0).expect("what was imported opens");
    assert_eq!((state.point().applied, state.point().state_hash), (header.point(), header.state_hash));
    true
}

/// Input from a client of the Redis protocol: the parser finds the same commands in whatever pieces it arrives.
pub fn resp(data: &[u8]) -> bool {
    let found = |steps: &mut dyn Iterator<Item = usize>| {
        let (mut parser, mut commands, mut begin) = (Parser::default(), Vec::new(), 0);
        for end in steps {
            loop {
                let input = &data[begin..end];
                match parser.next(input) {
                    Ok(None) => break,
                    Ok(Some(length)) => {
                        assert!((1..=input.len()).contains(&length));
                        let args = parser.args(input);
                        commands.push(args.rest(0).map(<[u8]>::to_vec).collect::<Vec<_>>());
                        begin += length;
                    }
                    Err(error) => return (commands, Some(error.to_string())),
                }
            }
        }
        (commands, None)
    };
    let (commands, error) = found(&mut std::iter::once(data.len()));
    let piece_by_piece = found(&mut (1..=data.len()));
    let sound = !commands.is_empty() && error.is_none();
    assert_eq!((commands, error), piece_by_piece);
    sound
}

/// A table file, in both formats: its records are the same after an export.
pub fn table(data: &[u8]) -> bool {
    let mut sound = false;
    for format in [Format::JsonLines, Format::Csv] {
        let Ok(records) = Reader::new(data, format).collect::<Result<Vec<_>, _>>() else { continue };
        let mut export = Vec::new();
        for (key, value) in &records {
            write_line(&mut export, key, value, 1, 1).expect("in memory");
        }
        sound |= !records.is_empty();
        assert_eq!(Reader::new(&export[..], Format::JsonLines).collect::<Result<Vec<_>, _>>(), Ok(records));
    }
    sound
}

/// A configuration file: loaded, or refused with an error that names the file.
pub fn config(data: &[u8]) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("node.toml");
    fs::write(&path, data).expect("a file");
    let voter = load_with::<VoterConfig>(Some(&path), ENV_PREFIX, [], &[]).map(|_| ());
    let replica = load_with::<ReplicaConfig>(Some(&path), ENV_PREFIX, [], &[]).map(|_| ());
    let sound = voter.is_ok() || replica.is_ok();
    for error in [voter.err(), replica.err()].into_iter().flatten() {
        assert!(error.to_string().contains("node.toml"), "the file is named: {error}");
    }
    sound
}

/// The file of a value cache, after a byte that requests correct checksums in all blocks: it is loaded, and accepts a
/// value, within its budget.
pub fn value_cache(data: &[u8]) -> bool {
    const BUDGET_BYTES: u64 = 16 * 1024;
    let Some((corrects, file)) = data.split_first() else { return false };
    let mut file = file.to_vec();
    for block in file.chunks_exact_mut(256).filter(|_| corrects & 1 == 1) {
        let checksum = crc32c::crc32c(&block[..43]);
        block[43..47].copy_from_slice(&checksum.to_le_bytes());
    }
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join(value_cache::FILE);
    fs::write(&path, file).expect("a file");
    let cache = ValueCache::open(dir.path(), BUDGET_BYTES, Metrics::new()).expect("any file opens");
    let (used, value) = (cache.load(), [b'v'; 1000]);
    let (key, hash) = (PartKey { namespace: b"n", written: 1, key: b"k", part: 0 }, *blake3::hash(&value).as_bytes());
    (0..100).for_each(|_| cache.note_miss(&hash));
    assert!(cache.offer(&key, &hash, &value));
    assert_eq!(cinnabar_kv::state::ValueSource::get(&cache, &hash).as_deref(), Some(&value[..]));
    assert!(used.max(fs::metadata(path).expect("a file").len()) <= BUDGET_BYTES);
    used > 0
}
