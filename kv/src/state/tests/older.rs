//! A state of an older format is migrated when it is opened, or refused and left unchanged.

use super::*;
use crate::files::with_checksum;
use crate::local::{Local, LocalOptions};

const FIRST: &str = "state-00000000000000000000";

/// Converts a stored description to format 2: another format byte and checksum, and no empty table of value files.
fn old_meta(stored: &[u8]) -> Vec<u8> {
    with_checksum(&[&[2], &stored[1..stored.len() - 12]].concat())
}

/// Writes a state in the layout of format 2 (docs/formats.md); returns its records and its point.
fn old_folder(dir: &Path) -> (BTreeMap<Bytes, Record>, Arc<Point>, Tape) {
    let source = memory();
    let (state, mut writer, mut tape) = named(&source);
    let long: Vec<u8> = (0..65_000u32).map(|n| (n % 251) as u8).collect();
    let ops = [0, 12, 300, 4096, 4097, 12_288, 65_000].map(|length| put(format!("k{length}"), long[..length].to_vec()));
    let bound = Command::SessionWrite { session: client(9), write: write_of(1, ops.into()) };
    writer.apply_range(&[tape.entry(command(&bound))]).unwrap();
    state.make_durable().unwrap();
    let mut batch = Batch::new();
    for (key, stored) in source.range(b"", b"", usize::MAX).unwrap() {
        if key == META_KEY {
            batch.push((key.to_vec(), Some(old_meta(&stored))));
        } else if stored.len() <= 44 + 4096 {
            batch.push((key.to_vec(), Some(stored.to_vec())));
        } else {
            batch.push((key.to_vec(), Some(stored[..44].to_vec())));
            for (n, piece) in (0u16..).zip(stored[44..].chunks(6144)) {
                let length = u16::try_from(key.len() - 1).unwrap().to_be_bytes();
                batch.push(([b"p", &key[..1], &length, &key[1..], &n.to_be_bytes()].concat(), Some(piece.to_vec())));
            }
        }
    }
    let old = sled(&dir.join(FIRST));
    old.commit(batch).unwrap();
    old.make_durable().unwrap();
    std::fs::write(dir.join("CURRENT"), FIRST).unwrap();
    (contents(&state), state.point(), tape)
}

fn opened(dir: &Path) -> Result<Arc<Local>, StoreError> {
    Local::open(LocalOptions { dir: Some(dir.to_owned()), ..LocalOptions::default() })
}

fn names(dir: &Path) -> Vec<std::ffi::OsString> {
    cinnabar_runtime::fs::list(dir).unwrap()
}

#[test]
fn an_older_state_is_migrated_with_the_same_records_and_hash() {
    let dir = tempfile::tempdir().unwrap();
    let (records, point, mut tape) = old_folder(dir.path());
    // The remains of an interrupted migration.
    let new = "state-00000000000000000002";
    sled(&dir.path().join(new)).commit(vec![(b"kother".to_vec(), Some(vec![1]))]).unwrap();
    for _ in 0..2 {
        let local = opened(dir.path()).unwrap();
        assert_eq!((local.point(), contents(&local.state())), (point.clone(), records.clone()));
        assert_eq!(names(dir.path()), ["CURRENT", new]);
    }
    let retry = Command::SessionWrite { session: client(9), write: write_of(1, vec![put("a", "1")]) };
    let outcomes = opened(dir.path()).unwrap().apply(&[tape.entry(command(&retry))]).unwrap();
    assert_eq!(outcomes, [Outcome::Written { index: 2 }], "the session was migrated, too");
}

#[test]
fn a_migration_without_room_is_refused_only_after_an_interrupted_copy_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    old_folder(dir.path());
    let old = sled(&dir.path().join(FIRST));
    let huge = Meta { record_bytes: u64::MAX, ..Meta::load_older(&*old).unwrap().unwrap() };
    old.commit(vec![(META_KEY.to_vec(), Some(old_meta(&huge.encode())))]).unwrap();
    old.make_durable().unwrap();
    drop(old);
    std::fs::create_dir(dir.path().join("state-00000000000000000002")).unwrap();
    let error = opened(dir.path()).unwrap_err().to_string();
    assert!(error.contains("cannot migrate the state") && error.contains("no room"), "{error}");
    assert_eq!(names(dir.path()), ["CURRENT", FIRST]);
}

#[test]
fn an_incomplete_or_wrong_older_state_is_refused_and_stays() {
    let piece = [b"pk\0\x06k65000", &[0, 3][..]].concat();
    for lost in [Some(b"kk300".to_vec()), Some(piece), None] {
        let dir = tempfile::tempdir().unwrap();
        old_folder(dir.path());
        match &lost {
            Some(key) => {
                let old = sled(&dir.path().join(FIRST));
                old.commit(vec![(key.clone(), None)]).unwrap();
                old.make_durable().unwrap();
            }
            None => std::fs::write(dir.path().join("WRONG"), FIRST).unwrap(),
        }
        let before = names(dir.path());
        assert!(opened(dir.path()).is_err_and(|error| error.is_damage()), "{lost:?}");
        assert_eq!(names(dir.path()), before);
    }
}
