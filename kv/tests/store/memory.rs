//! Memory and disk space of the store. Each test measures in its own process, because free memory that an allocator
//! keeps stays for the whole process.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use cinnabar_kv::local::{Local, LocalOptions};
use cinnabar_kv::log::{LogEntry, LogPoint};
use cinnabar_kv::snapshot::Dump;
use cinnabar_kv::state::{Outcome, State, StateWriter};
use cinnabar_kv::store::{self, MemoryEngine};
use cinnabar_kv_api::{ClientId, Command as Entry, Key, Op, StoreId, Write};
use cinnabar_runtime::Allocator;

use crate::child;

/// The same allocator as in the processes that run the store.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

const MIB: u64 = 1024 * 1024;
/// Memory that an install may use in addition to the process's memory before it: with 230 MiB of records of 1 KiB, and
/// with 1 GiB if `STATE_MIB=1024`.
const INSTALL_MEMORY_BYTES_MAX: u64 = 64 * MIB;

/// A line of this process's status, in bytes: `VmRSS` now, `VmHWM` at its highest.
fn memory(name: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
}

/// Resets the highest value to the present one, and returns it.
fn begin() -> u64 {
    fs::write("/proc/self/clear_refs", "5").unwrap();
    memory("VmHWM")
}

/// Bytes that look random but are the same in every run.
fn scrambled(n: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&n.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

const VALUE_BYTES: usize = 1024;

/// Number of records in the installed state: STATE_MIB MiB of values, default 224.
fn records() -> u64 {
    let mib = std::env::var("STATE_MIB").map_or(224, |mib| mib.parse::<u64>().expect("STATE_MIB is a number of MiB"));
    mib * MIB / VALUE_BYTES as u64
}

fn apply(writer: &mut StateWriter, command: &Entry) {
    let (last, payload) = (writer.state().point().applied, command.to_payload());
    let point = LogPoint { index: last.index + 1, term: 1, head: last.head.next(last.index + 1, 1, &payload) };
    let outcomes = writer.apply_range(&[LogEntry { point, payload }]).unwrap().outcomes;
    assert!(matches!(outcomes[0], Outcome::Done { .. } | Outcome::Written { .. }), "{outcomes:?}");
}

fn genesis() -> Entry {
    Entry::Genesis { cluster: "acme".parse().unwrap(), store_id: StoreId([7; 16]) }
}

/// Writes the records with these numbers.
fn fill(writer: &mut StateWriter, records: Range<u64>, value: impl Fn(u64) -> Vec<u8>) {
    let put =
        |n: &u64| Op::Put { key: Key::new(format!("operator/{n:024}").into_bytes()).unwrap(), value: value(*n).into() };
    for keys in records.collect::<Vec<_>>().chunks(512) {
        let (sequence, ops) = (writer.state().applied_index(), keys.iter().map(put).collect());
        let write = Write { client: ClientId([1; 16]), sequence, answered_below: sequence, conditions: vec![], ops };
        apply(writer, &Entry::Write(write));
    }
}

/// Writes a snapshot file, about 5 % larger than its values.
fn snapshot_file(path: &Path) {
    let (state, mut writer) = State::open(Arc::new(MemoryEngine::default()), 0).unwrap();
    apply(&mut writer, &genesis());
    fill(&mut writer, 0..records(), |n| scrambled(n, VALUE_BYTES));
    Dump::new(state.snapshot()).write(path, None).unwrap();
}

#[test]
fn installing_a_snapshot_takes_little_memory() {
    let dir = tempfile::tempdir().unwrap();
    let Some(file) = child::argument() else {
        // The first child writes the file, the second installs it.
        for _ in 0..2 {
            child::run("memory::installing_a_snapshot_takes_little_memory", &dir.path().join("state.snap"));
        }
        return;
    };
    if !file.exists() {
        return snapshot_file(&file);
    }
    let local = Local::open(LocalOptions { dir: Some(dir.path().to_owned()), ..LocalOptions::default() }).unwrap();
    let idle = begin();
    let header = local.install(&file).unwrap();
    let more = memory("VmHWM") - idle;
    let bytes = fs::metadata(&file).unwrap().len();
    println!("{} MiB installed: {} MiB above {} MiB", bytes / MIB, more / MIB, idle / MIB);
    let records = records();
    assert_eq!((local.point().records, header.records), (records, records));
    let read = local.get(format!("operator/{:024}", records / 2).as_bytes()).unwrap().record.unwrap();
    assert_eq!(read.value, scrambled(records / 2, VALUE_BYTES));
    assert!(more <= INSTALL_MEMORY_BYTES_MAX, "{} MiB above {} MiB", more / MIB, idle / MIB);
}

/// Records that are overwritten, and bytes of their values, which are in tables: 12 MiB, written 13 times.
const ITEMS: u64 = 24 * 1024;
const ITEM_BYTES: usize = 512;
const OVERWRITES: u64 = 12;
/// Both are less than what is written.
const OVERWRITE_MEMORY_BYTES_MAX: u64 = 140 * MIB;
const OVERWRITE_DISK_BYTES_MAX: u64 = 80 * MIB;

#[test]
fn overwritten_values_stay_neither_in_memory_nor_on_disk() {
    let Some(dir) = child::argument() else {
        let dir = tempfile::tempdir().unwrap();
        return child::run("memory::overwritten_values_stay_neither_in_memory_nor_on_disk", dir.path());
    };
    let (state, mut writer) = State::open(store::open(&dir.join("state")).unwrap(), 0).unwrap();
    apply(&mut writer, &genesis());
    let idle = begin();
    for round in 0..=OVERWRITES {
        fill(&mut writer, 0..ITEMS, |n| scrambled(round * ITEMS + n, ITEM_BYTES));
        state.make_durable().unwrap();
    }
    state.retire();
    let (more, disk) = (memory("VmHWM") - idle, state.engine().disk_bytes());
    println!("{} MiB above {} MiB, {} MiB on disk", more / MIB, idle / MIB, disk / MIB);
    assert!(more <= OVERWRITE_MEMORY_BYTES_MAX && disk <= OVERWRITE_DISK_BYTES_MAX, "{more} {disk}");
}
