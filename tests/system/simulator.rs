//! Histories that once broke an invariant, each kept by name: `sim/kept/NAME.json` is the shortest list of steps that
//! did.

use std::path::Path;
use std::process::Command;

fn simulate(args: &[&str]) {
    let output = Command::new(env!("CARGO_BIN_EXE_cinnabar-sim")).arg("faults").args(args).output().unwrap();
    let said = [&output.stdout[..], &output.stderr[..]].concat();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&said));
}

#[test]
fn inputs_that_once_failed_now_pass() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("kept");
    let paths: Vec<_> = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty());
    for path in paths {
        simulate(&["--input", path.to_str().unwrap()]);
    }
}

#[test]
fn seeds_that_once_failed_now_pass() {
    for (name, args) in [
        ("a watch restarts after a snapshot", "--seed 107"),
        ("hosts end while their disks are simulated", "--seed 210"),
        ("several losses on one link", "--seed 12529"),
        ("a replacement races with an upload", "--seed 122 --with-authority"),
        ("the repair of a machine's record is refused", "--seed 124 --with-authority"),
    ] {
        println!("{name}");
        simulate(&args.split(' ').collect::<Vec<_>>());
    }
}

#[test]
fn a_seed_repeats_byte_for_byte() {
    simulate(&["--replay", "2", "--iterations", "2"]);
    simulate(&["--replay", "2", "--iterations", "2", "--with-authority"]);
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
