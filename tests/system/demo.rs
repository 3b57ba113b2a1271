//! The demonstration's command. What it shows is checked by `make demo CHECK=1`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{built, run};

#[test]
fn a_directory_of_somebody_else_is_not_touched() {
    let directory = Directory::new();
    fs::write(directory.join("mine"), "precious").unwrap();
    for verb in ["up", "down"] {
        let mut demo = Command::new(built("cinnabar-demo"));
        let refused = run(demo.args([verb, "--dir"]).arg(directory.path()), Duration::from_secs(20)).unwrap_err();
        assert_eq!(refused.code, Some(1), "{refused}");
        assert!(refused.stderr.contains(&directory.path().display().to_string()), "{refused}");
    }
    assert_eq!(fs::read_to_string(directory.join("mine")).unwrap(), "precious");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}
