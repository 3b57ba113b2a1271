//! Tells the binary which commit it was built from, for `--version` and benchmark reports.

use std::process::Command;

fn main() {
    let git = |args: &[&str]| {
        let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short=12", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    let dirty = git(&["status", "--porcelain", "--untracked-files=no"]).is_some_and(|changes| !changes.is_empty());
    println!("cargo:rustc-env=CINNABAR_COMMIT={commit}{}", if dirty { "-dirty" } else { "" });
    for directory in ["src", "../abe/src", "../kv", "../runtime", "../Cargo.toml", "../Cargo.lock"] {
        println!("cargo:rerun-if-changed={directory}");
    }
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", file]) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
}
