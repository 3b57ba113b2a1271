//! Memory and disk space of the store. Each test measures in its own process, because objects that the engine has not
//! freed yet, and free memory that an allocator keeps, stay for the whole process.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use cinnabar_kv::local::{Local, LocalOptions};
use cinnabar_kv::log::{LogEntry, LogPoint};
use cinnabar_kv::store::{Engine, SledEngine};
use cinnabar_kv_api::{ClientId, Command as Entry, Key, Op, StoreId, Write};
use cinnabar_runtime::Allocator;

use crate::child;

/// The same allocator as in the processes that run the store.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

const MIB: u64 = 1024 * 1024;
/// Memory that an install may use in addition to the process's memory before it: with 230 MiB of records of 1 KiB, and
/// with 1 GiB if `STATE_MIB=1024`. The index of the engine's pages grows with the number of records, and is included.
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

/// Writes a snapshot file, about 3 % larger than its values.
fn snapshot_file(path: &Path) {
    let options = LocalOptions { cache_bytes: 0, ..LocalOptions::default() };
    let local = Local::open(options).unwrap();
    let mut last = LogPoint::default();
    let mut apply = |command: Entry| {
        let (payload, index) = (command.to_payload(), last.index + 1);
        last = LogPoint { index, term: 1, head: last.head.next(index, 1, &payload) };
        local.apply(&[LogEntry { point: last, payload }]).unwrap();
    };
    apply(Entry::Genesis { cluster: "acme".parse().unwrap(), store_id: StoreId([7; 16]) });
    let keys: Vec<u64> = (0..records()).collect();
    for (n, keys) in (1..).zip(keys.chunks(512)) {
        let put = |n: &u64| Op::Put {
            key: Key::new(format!("operator/{n:024}").into_bytes()).unwrap(),
            value: scrambled(*n, VALUE_BYTES).into(),
        };
        apply(Entry::Write(Write {
            client: ClientId([1; 16]),
            sequence: n,
            answered_below: n,
            conditions: Vec::new(),
            ops: keys.iter().map(put).collect(),
        }));
    }
    local.open_dump(|_| ()).0.write(path, None).unwrap();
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

/// Items of one batch and batches that write each key once: 24 MiB.
const ITEMS: u64 = 3072;
const BATCHES: u64 = 26;
const ITEM_BYTES: usize = 300;
const OVERWRITES: u64 = 6;
/// Memory that the engine may take while it writes them all again; with nothing freed it took 967 and 261 MiB.
const OVERWRITE_MEMORY_BYTES_MAX: u64 = 160 * MIB;
const OVERWRITE_DISK_BYTES_MAX: u64 = 140 * MIB;

#[test]
fn overwritten_values_stay_neither_in_memory_nor_on_disk() {
    let Some(dir) = child::argument() else {
        let dir = tempfile::tempdir().unwrap();
        return child::run("memory::overwritten_values_stay_neither_in_memory_nor_on_disk", dir.path());
    };
    let engine: Arc<dyn Engine> = Arc::new(SledEngine::open(&dir.join("engine"), 16 * MIB).unwrap());
    let idle = begin();
    for round in 0..=OVERWRITES {
        for batch in 0..BATCHES {
            let item = |n: u64| {
                let key = (batch * ITEMS + n).to_be_bytes().to_vec();
                (key, Some(scrambled(round * ITEMS * BATCHES + batch * ITEMS + n, ITEM_BYTES)))
            };
            engine.commit((0..ITEMS).map(item).collect()).unwrap();
            if batch % 8 == 7 {
                engine.make_durable().unwrap();
            }
        }
    }
    let (more, disk) = (memory("VmHWM") - idle, engine.disk_bytes());
    println!("{} MiB above {} MiB, {} MiB on disk", more / MIB, idle / MIB, disk / MIB);
    assert!(more <= OVERWRITE_MEMORY_BYTES_MAX && disk <= OVERWRITE_DISK_BYTES_MAX, "{more} {disk}");
}
