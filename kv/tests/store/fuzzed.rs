//! Findings of the fuzzers, and their seeds: each input is read as the fuzzers read it.

use std::fs;

use crate::seeds;

#[test]
fn every_seed_is_sound_and_every_regression_input_holds() {
    for (target, body, seed) in seeds::all() {
        assert!(body(&seed), "the seed of {target}");
        let directory = format!("{}/fuzz/regressions/{target}", env!("CARGO_MANIFEST_DIR"));
        // A target without findings has no directory.
        for entry in fs::read_dir(&directory).into_iter().flatten() {
            let path = entry.unwrap().path();
            println!("{}", path.display());
            body(&fs::read(path).unwrap());
        }
    }
}

#[test]
fn a_damaged_file_is_seen_unless_its_checksums_are_made_right() {
    for (target, body, mut seed) in seeds::all() {
        if !["log_file", "sstable", "snapshot_file"].contains(&target) {
            continue;
        }
        // A byte of a value: only a checksum detects the change.
        let at = seed.windows(8).rposition(|bytes| bytes == b"vvvvvvvv").unwrap();
        seed[at] = b'w';
        assert!(!body(&seed), "{target}");
        // The first byte requests repaired checksums: only a snapshot's state hash still detects the change.
        seed[0] = 1;
        assert_eq!(body(&seed), target != "snapshot_file", "{target}");
    }
}
