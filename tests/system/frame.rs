//! What all programs have in common: the JSON of errors, completions, man pages, and no panic on a closed pipe.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use cinnabar_harness::process::built;
use serde_json::Value;

/// Every program, with a command line that it can parse but not run, and the code and exit code of that error.
const PROGRAMS: &[(&str, &str, &str, i32)] = &[
    ("cinnabar", "voter --config /nowhere", "process", 64),
    ("cinnabar-authority", "serve --config /nowhere", "process", 64),
    ("cinnabar-issuer", "serve --config /nowhere", "process", 64),
    ("cinnabar-terminator", "--config /nowhere", "process", 64),
    (
        "cinnabar-keyserver",
        "--certificate /nowhere --key-file /nowhere --client-ca /nowhere --keys /nowhere",
        "process",
        64,
    ),
    ("cinnabar-sim", "faults --input /nowhere", "failed", 1),
    ("cinnabar-demo", "up --dir /dev/null/nowhere", "failed", 1),
];

fn command(program: &str, line: &str) -> Command {
    let mut command = Command::new(built(program));
    command.args(line.split_whitespace()).stdin(Stdio::null());
    command
}

/// A pipe without a reader.
fn closed_pipe() -> Stdio {
    let (reader, mut writer) = io::pipe().unwrap();
    drop(reader);
    // A child of another test holds a copy of the reader between its fork and its exec.
    while writer.write(b"x").is_ok() {}
    writer.into()
}

/// Runs a command that fails; returns the code and the message of its JSON, and its exit code.
fn error_of(command: &mut Command) -> (String, String, Option<i32>) {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let json: Value = serde_json::from_str(&stderr).unwrap_or_else(|_| panic!("{command:?}: {stderr}"));
    let keys = |value: &Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>().join(" ");
    assert_eq!([keys(&json), keys(&json["error"])], ["error", "code message"], "{command:?}");
    let field = |name: &str| json["error"][name].as_str().unwrap().to_owned();
    (field("code"), field("message"), output.status.code())
}

#[test]
fn errors_have_the_same_form_in_every_program() {
    for &(program, line, expected, exit_code) in PROGRAMS {
        let (code, message, exit) = error_of(&mut command(program, &format!("{line} -o json")));
        assert_eq!((code.as_str(), exit), (expected, Some(exit_code)), "{program}: {message}");
        let text = command(program, line).output().unwrap().stderr;
        assert_eq!(String::from_utf8_lossy(&text), format!("error[{code}]: {message}\n"), "{program}");
        let (code, message, exit) = error_of(&mut command(program, "--output json --no-such-option"));
        assert!(code == "usage" && exit == Some(2) && message.contains("--no-such-option"), "{program}: {message}");
    }
}

#[test]
fn a_closed_pipe_is_an_error_and_never_a_panic_or_a_signal() {
    let exit_code = |program, line| command(program, line).stdout(closed_pipe()).stderr(closed_pipe()).status();
    for &(program, failing, _, code) in PROGRAMS {
        for (line, expected) in [("--help", 0), ("completion bash", 1), ("--no-such-option", 2), (failing, code)] {
            assert_eq!(exit_code(program, line).unwrap().code(), Some(expected), "{program} {line}");
        }
        let (code, message, exit) = error_of(command(program, "completion zsh -o json").stdout(closed_pipe()));
        assert!(code == "failed" && exit == Some(1) && message.starts_with("standard output"), "{program}: {message}");
    }
    for (program, line) in [("cinnabar-authority", "bootstrap --example"), ("cinnabar-sim", "world storage")] {
        assert_eq!(exit_code(program, line).unwrap().code(), Some(1), "{program} {line}");
    }
}

#[test]
fn every_program_has_completions_and_man_pages() {
    let directory = tempfile::tempdir().unwrap();
    for (program, ..) in PROGRAMS {
        let script = command(program, "completion zsh").output().unwrap().stdout;
        assert!(script.starts_with(format!("#compdef {program}\n").as_bytes()), "{program}");
        assert!(command(program, "man-pages").arg(directory.path()).status().unwrap().success(), "{program}");
        assert!(directory.path().join(format!("{program}.1")).exists(), "{program}");
    }
}
