//! The examples for Python and nginx, as `tests/services/redirects.py` runs them.

use std::process::Command;
use std::time::Duration;

use cinnabar_harness::process::{BINARY, root, run, skipped};

const SCRIPT_MAX: Duration = Duration::from_secs(240);

#[test]
fn nginx_gives_no_wrong_answer_while_python_replaces_its_table() {
    let python = root().join("var/tools/python/bin/python");
    if !python.exists() || !root().join("var/tools/nginx/usr/sbin/nginx").exists() {
        skipped("grpcio or nginx with Lua is not here; make setup gets them");
        return;
    }
    let mut command = Command::new(python);
    command.arg("-B").arg(root().join("tests/services/redirects.py")).arg(BINARY).arg("5000");
    let figures = run(&mut command, SCRIPT_MAX).unwrap_or_else(|failed| panic!("{failed}"));
    assert!(figures.contains("wrong answers: 0\n"), "{figures}");
    if !figures.contains("user of nginx: nobody\n") {
        skipped("only root can run nginx as another user");
    }
}
