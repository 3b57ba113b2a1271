//! Data of a newer version: this version stops, and leaves the data unchanged.

use cinnabar_kv_api::COMMAND_FORMAT;

use super::super::meta::MANIFEST_KEY;
use super::*;
use crate::files::{with_checksum, without_checksum};
use crate::local::{Local, LocalOptions};
use crate::snapshot::{self, SnapshotError};

fn is_newer<T>(result: Result<T, StoreError>) -> bool {
    result.is_err_and(|error| matches!(error, StoreError::Newer { .. }) && !error.is_damage())
}

#[test]
fn an_unreadable_entry_is_not_applied_nor_is_the_rest_of_its_range() {
    let newer = [
        Command::AllocateNode.to_payload_in(COMMAND_FORMAT + 1),
        Bytes::from_static(&[Entry::COMMAND, 0xff, 1, 2, 3]),
        Bytes::from_static(&[Entry::MEMBERSHIP + 1]),
    ];
    for payload in newer {
        let (state, mut writer, mut tape) = named(&memory());
        let point = state.point();
        let known = tape.entry(write(1, vec![put("a", "1")]));
        let unknown = tape.clone().entry(payload.clone());
        assert!(is_newer(writer.apply_range(&[known.clone(), unknown])), "{payload:?}");
        assert_eq!(state.point(), point, "a state that no other node has");
        assert_eq!(writer.apply_range(&[known]).unwrap().outcomes, [Outcome::Written { index: 2 }]);
    }
}

#[test]
fn a_state_of_a_newer_format_is_not_damaged_and_stays_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let opened = || Local::open(LocalOptions { dir: Some(dir.path().to_owned()), ..LocalOptions::default() });
    let local = opened().unwrap();
    local.apply(&Tape::default().entries(&[genesis(), write(1, vec![put("a", "1")])])).unwrap();
    local.make_durable().unwrap();
    let point = local.point();
    drop(local);
    let engine = || sled(&dir.path().join(format!("state-{:020}", 0)));
    let set_format = |format: u8| {
        let engine = engine();
        let stored = engine.get(MANIFEST_KEY).unwrap().unwrap();
        let mut body = without_checksum(&stored).unwrap().to_vec();
        body[0] = format;
        engine.commit(vec![(MANIFEST_KEY.to_vec(), Some(with_checksum(&body)))]).unwrap();
        engine.make_durable().unwrap();
    };
    set_format(2);
    assert!(opened().is_err_and(|error| matches!(error, StoreError::Older { .. }) && !error.is_damage()));
    set_format(4);
    let before = engine().range(b"", b"", 100).unwrap();
    let other = dir.path().join("state-7");
    std::fs::create_dir(&other).unwrap();
    assert!(is_newer(opened()));
    assert!(other.exists(), "it is the newer version's");
    assert_eq!(engine().range(b"", b"", 100).unwrap(), before);
    set_format(3);
    // A newer layout of the directory has another kind of name in this file.
    let current = dir.path().join("CURRENT");
    let name = std::fs::read(&current).unwrap();
    std::fs::write(&current, "tree-7").unwrap();
    assert!(is_newer(opened()));
    assert_eq!(std::fs::read(&current).unwrap(), b"tree-7");
    std::fs::write(&current, name).unwrap();
    assert_eq!(opened().unwrap().point(), point);
    assert!(!other.exists());
}

#[test]
fn a_snapshot_of_a_newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (local, path) = (Local::open(LocalOptions::default()).unwrap(), dir.path().join("snapshot"));
    local.apply(&Tape::default().entries(&[genesis(), write(1, vec![put("a", "1")])])).unwrap();
    local.open_dump(|_| ()).0.write(&path, None).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    assert_eq!(std::mem::replace(&mut bytes[8], 4), 3);
    std::fs::write(&path, bytes).unwrap();
    let refused = snapshot::read_header(&path).unwrap_err();
    assert!(matches!(refused, SnapshotError::Store(StoreError::Newer { .. })), "{refused}");
}

#[test]
fn a_manifest_with_the_right_format_and_another_layout_is_damage() {
    let engine = memory();
    let encoded = Manifest::default().batch(&hash::Sums::default()).unwrap().pop().unwrap().1.unwrap();
    let body = without_checksum(&encoded).unwrap();
    engine.commit(vec![(MANIFEST_KEY.to_vec(), Some(with_checksum(&body[..body.len() - 1])))]).unwrap();
    assert!(Manifest::load(&*engine).unwrap_err().is_damage());
}
