//! Runs a test again in its own process: for tests that measure a whole process.

use std::path::{Path, PathBuf};
use std::process::Command;

const ARGUMENT: &str = "CINNABAR_TEST_CHILD";

/// The path from the parent, if this is a child process.
pub fn argument() -> Option<PathBuf> {
    std::env::var_os(ARGUMENT).map(PathBuf::from)
}

/// Runs the test with this full name in a child process, and passes it a path. The test must pass there.
pub fn run(test: &str, argument: &Path) {
    let mut child = Command::new(std::env::current_exe().unwrap());
    let output = child.args(["--exact", "--nocapture", test]).env(ARGUMENT, argument).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
    println!("{text}");
}
