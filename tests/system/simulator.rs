//! The fault simulator's program: its histories repeat, and those that once broke an invariant (`sim/kept/NAME.json`)
//! now pass.

use std::process::Command;

use cinnabar_harness::process::{built, root};

fn simulate(args: &[&str]) {
    let output = Command::new(built("cinnabar-sim")).arg("faults").args(args).output().unwrap();
    let said = [&output.stdout[..], &output.stderr[..]].concat();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&said));
}

#[test]
fn histories_that_once_failed_now_pass() {
    let paths = std::fs::read_dir(root().join("sim/kept")).unwrap().map(|entry| entry.unwrap().path());
    // The directory `planted` is for `--every-defect`.
    let paths: Vec<_> = paths.filter(|path| path.is_file()).collect();
    assert!(!paths.is_empty());
    for path in paths {
        simulate(&["--input", path.to_str().unwrap()]);
    }
}

#[test]
fn a_seed_repeats_byte_for_byte() {
    // The largest seed, and 0 after it.
    simulate(&["--replay", &u64::MAX.to_string(), "--iterations", "2"]);
}

#[test]
fn a_seed_repeats_byte_for_byte_with_an_authority() {
    simulate(&["--replay", "2", "--iterations", "1", "--with-authority"]);
}

#[test]
fn logs_do_not_change_a_history() {
    let traces = [&[][..], &["--log", "info"]].map(|log| {
        let trace = tempfile::NamedTempFile::new().unwrap();
        simulate(&[&["--seed", "3", "--trace", trace.path().to_str().unwrap()], log].concat());
        std::fs::read_to_string(trace).unwrap()
    });
    assert!(!traces[0].is_empty() && traces[0] == traces[1]);
}
