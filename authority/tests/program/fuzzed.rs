//! Tests with the inputs that fuzzing has found and those from which it starts: each is read as the fuzzers read it.

use std::fs;

use crate::seeds;

#[test]
fn every_seed_is_sound_and_every_regression_input_holds() {
    for (target, body, inputs) in seeds::all() {
        assert!(!inputs.is_empty(), "{target} has a seed");
        for (n, input) in inputs.iter().enumerate() {
            assert!(body(input), "seed {n} of {target}");
        }
        let directory = format!("{}/fuzz/regressions/{target}", env!("CARGO_MANIFEST_DIR"));
        // A target without findings has no directory.
        let entries = match fs::read_dir(&directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => panic!("{directory}: {error}"),
        };
        for entry in entries {
            let path = entry.unwrap().path();
            println!("{}", path.display());
            body(&fs::read(path).unwrap());
        }
    }
}
