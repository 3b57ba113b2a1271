//! No command reads a secret into memory that would be written to a core file.

use std::fs;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

const EDGE: &str = r#"
[replica]
cluster = "acme"
listen = "127.0.0.1:7000"
data_dir = "data"
upstreams = ["relay:7000"]
tls = { ca = "ca.pem", cert = "tls.crt", key = "tls.key" }
[signer]
listen = "127.0.0.1:7001"
[local]
socket = "edge.sock"
[machine]
sealing_key = "sealing.key"
[authority]
address = "authority:7100"
"#;

#[test]
fn memory_is_protected_before_a_secret_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    assert!(Command::new("mkfifo").args(["-m", "600", "secret"]).current_dir(at).status().unwrap().success());
    fs::write(at.join("edge.toml"), EDGE).unwrap();
    let enrol = ["--config", "edge.toml", "--token-file", "secret", "--authority", "https://127.0.0.1:1"];
    for args in [[&["edge", "enrol"], &enrol[..]].concat(), vec!["abe", "decrypt", "--key", "secret", "--in", "none"]] {
        let log = fs::File::create(at.join("log")).unwrap();
        let mut child =
            Command::new(cinnabar_harness::process::Binary).args(&args).current_dir(at).stderr(log).spawn().unwrap();
        let (opened, is_opened) = mpsc::channel();
        let pipe = at.join("secret");
        // Opening the pipe blocks until the other end is open.
        thread::spawn(move || opened.send(fs::File::options().write(true).open(pipe)));
        let opened = is_opened.recv_timeout(Duration::from_secs(60));
        let limits = fs::read_to_string(format!("/proc/{}/limits", child.id())).unwrap_or_default();
        let _ = child.kill();
        child.wait().unwrap();
        assert!(opened.is_ok(), "{args:?} reads no secret: {}", fs::read_to_string(at.join("log")).unwrap());
        let line = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
        assert_eq!(line.split_whitespace().skip(4).take(2).collect::<Vec<_>>(), ["0", "0"], "{args:?}");
    }
}
