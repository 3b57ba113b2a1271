//! The commands for namespaces and their tables, against the voter of `cinnabar dev`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use cinnabar_harness::ports::{Directory, free_address};
use cinnabar_harness::process::{BINARY, Child, Program, run};
use rustix::process::Signal;
use serde_json::{Value, json};

const COMMAND_MAX: Duration = Duration::from_secs(60);

/// A running `cinnabar dev`, and a directory for files.
struct Dev {
    child: Child,
    /// The variables that it printed, and the home of the commands.
    env: Vec<(String, String)>,
    directory: Directory,
}

impl Dev {
    fn start(directory: Directory, port: &str) -> Self {
        let store = directory.join("store").display().to_string();
        let arguments = ["dev", "--dir", store.as_str(), "--port", port];
        let mut child = Program::cinnabar("dev", arguments, directory.path()).start();
        child.await_line("redis-cli", COMMAND_MAX);
        let output = child.output();
        let exports = output.lines().filter_map(|line| line.strip_prefix("export ")).flat_map(str::split_whitespace);
        let pairs = exports.map(|word| word.split_once('=').unwrap());
        let mut env: Vec<_> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        env.push(("CINNABAR_HOME".to_owned(), directory.join("home").display().to_string()));
        Self { child, env, directory }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(BINARY);
        command.current_dir(self.directory.path()).envs(self.env.clone()).args(line.split_whitespace());
        command
    }

    fn text(&self, line: &str) -> String {
        run(&mut self.command(line), COMMAND_MAX).unwrap_or_else(|failed| panic!("{line}: {failed}"))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} -o json"))).unwrap()
    }

    fn fails(&self, line: &str, code: &str, exit_code: i32, words: &str) {
        let failed = run(&mut self.command(line), COMMAND_MAX).expect_err(line);
        let is_named = failed.stderr.contains(&format!("error[{code}]")) && failed.stderr.contains(words);
        assert!(is_named && failed.code == Some(exit_code), "{line}: {failed}");
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.directory.join(name), content).unwrap();
    }
}

fn counts(publication: &Value) -> [u64; 3] {
    ["added", "changed", "deleted"].map(|field| publication[field].as_u64().unwrap())
}

#[test]
fn tables_are_published_imported_and_rolled_back() {
    let port = free_address().port().to_string();
    let mut dev = Dev::start(Directory::new(), &port);
    dev.fails(&format!("dev --port {port}"), "process", 64, "choose another port");
    dev.fails("dev --dir . --port 0", "usage", 2, "contains other files");
    a_bad_table_changes_nothing(&dev);
    a_publish_is_compared_and_undone(&dev);
    an_export_restores_every_byte(&dev);
    an_import_resumes_only_with_the_same_records(&dev);
    settings_change_and_rejections_have_codes(&dev);
    dev.child.signal(Signal::INT);
    assert!(dev.child.wait(COMMAND_MAX).unwrap().success());
    let dev = Dev::start(dev.directory, "0");
    assert_eq!(dev.text("kv get service/demo/a"), "1\n");
}

fn a_bad_table_changes_nothing(dev: &Dev) {
    let good: String = (0..1500).map(|n| format!("{n},x\n")).collect();
    dev.write("bad.csv", format!("{good}no value\n"));
    dev.write("twice.csv", format!("{good}7,y\n"));
    dev.write("empty", "");
    dev.fails("kv import demo bad.csv", "file", 1, "line 1501");
    dev.fails("kv publish demo bad.csv", "file", 1, "line 1501");
    dev.fails("kv publish demo twice.csv", "file", 1, "line 1501: the key `7`");
    dev.fails("kv publish demo -", "file", 1, "--allow-empty");
    dev.write("good.csv", good);
    dev.fails("kv publish demo good.csv --rollout empty", "file", 1, "the file is empty");
    assert_eq!(counts(&dev.json("kv publish demo good.csv --dry-run")), [1500, 0, 0]);
    assert_eq!(dev.text("kv export demo"), "");
    dev.fails("kv export dmeo", "no-namespace", 5, "dmeo");
}

fn a_publish_is_compared_and_undone(dev: &Dev) {
    dev.write("one.csv", "key,value\na,1\nb/1,2\nb/2,3\n");
    dev.write("two.csv", "a,bad\nb/1,2\nc,4\n");
    let service = "--cert store/service-demo.pem --key store/service-demo.key";
    assert_eq!(counts(&dev.json(&format!("kv publish demo one.csv {service}"))), [3, 0, 0]);
    let second = dev.json(&format!("kv publish demo two.csv {service}"));
    assert_eq!(counts(&second), [1, 1, 1]);
    let before = &second["undo_index"];
    assert_eq!(dev.text(&format!("kv get service/demo/a --at {before}")), "1\n");
    assert_eq!(dev.text(&format!("kv list service/demo/b --at {before}")), "service/demo/b/1\nservice/demo/b/2\n");
    let diff = dev.text(&format!("kv diff demo --from {before}"));
    assert!(diff.ends_with("- a  1\n+ a  bad\n- b/2  3\n+ c  4\n"), "{diff}");
    let history = dev.json("kv history service/demo/a --limit 1");
    assert_eq!((&history["items"][0]["value"], &history["more"]), (&json!("bad"), &json!(true)));
    assert!(dev.text("kv history demo").contains("service/demo"));
    assert_eq!(counts(&dev.json(&format!("kv rollback demo --to {before}"))), [1, 1, 1]);
    assert_eq!(counts(&dev.json("kv del --prefix service/demo/b/")), [0, 0, 2]);
    assert_eq!(dev.text("kv list service/demo/ --values --socket store/kv.sock"), "service/demo/a  1\n");
    dev.text("kv put operator/x/1 1");
    dev.text("kv put operator/y 1");
    assert_eq!(dev.json("kv del --prefix operator/x/")["deleted"], 1);
    assert_eq!(dev.text("kv list operator/"), "operator/y\n");
    dev.fails("kv del --prefix service/", "usage", 2, "service/NAMESPACE/");
}

fn an_export_restores_every_byte(dev: &Dev) {
    dev.write("binary", r#"{"key_hex":"ff000a","value_hex":"c3280d00"}"#);
    dev.write("large", vec![0xfe_u8; 1 << 20]);
    dev.text("kv import demo binary");
    dev.text("kv put service/demo/large --file large --ttl 1h");
    assert!(dev.json("kv get service/demo/large")["expires_ms"].is_u64());
    dev.write("export", dev.text("kv export demo"));
    dev.text("namespace create copy");
    let export = fs::File::open(dev.directory.join("export")).unwrap();
    assert!(dev.command("kv import copy -").stdin(export).output().unwrap().status.success());
    assert_eq!(dev.json("kv publish copy export")["state"], "unchanged");
    let copied = dev.text("kv export service/copy/");
    assert!(copied.lines().count() == 3 && copied.contains(r#""key_hex":"ff000a","value_hex":"c3280d00""#));
}

fn an_import_resumes_only_with_the_same_records(dev: &Dev) {
    // The rate makes batches of one record, and leaves time for the signal.
    dev.text("namespace create slow --records-per-second 1");
    let path = dev.directory.join("good.csv").display().to_string();
    let mut import = Program::cinnabar("import", ["kv", "import", "slow", path.as_str()], dev.directory.path());
    import.env.clone_from(&dev.env);
    let mut import = import.start();
    import.await_that("a checkpoint", COMMAND_MAX, |_| {
        fs::read_dir(dev.directory.join("home/imports")).ok()?.next().map(drop)
    });
    import.signal(Signal::INT);
    assert_eq!(import.wait(COMMAND_MAX).unwrap().code(), Some(1));
    assert!(import.output().contains("continue with --resume"), "{}", import.output());
    dev.text("namespace set slow --records-per-second 100000");
    dev.fails("kv import slow twice.csv --resume", "conflict", 5, "has changed");
    let resumed = dev.json("kv import slow good.csv --resume");
    assert!(resumed["skipped"].as_u64() > Some(0), "{resumed}");
    assert_eq!(dev.json("kv publish slow good.csv")["state"], "unchanged");
    assert_eq!(dev.text("kv export slow").lines().count(), 1500);
}

fn settings_change_and_rejections_have_codes(dev: &Dev) {
    dev.write("schema", r#"{"type": "integer"}"#);
    let created = dev.json("namespace create n --quota-records 1 --quota-bytes 2MiB --read-user 7,8 --schema schema");
    assert_eq!((&created["quota_bytes"], &created["read_users"]), (&json!(2 << 20), &json!(["7", "8"])));
    dev.fails("namespace create n", "namespace-exists", 5, "namespace set");
    dev.fails("kv put service/n/a text", "guard-failed", 6, "");
    let changed = dev.json("namespace set n --clear read-users,schema --history 1h");
    assert_eq!((&changed["read_users"], &changed["schema"]), (&json!([]), &Value::Null));
    assert_eq!((&changed["writers"], &changed["history_ms"]), (&json!(["n"]), &json!(3_600_000)));
    dev.text("kv put service/n/a text");
    dev.fails("kv put service/n/b text", "quota-exceeded", 4, "quota_records");
    assert!(dev.text("namespace list").contains("2.00 MiB"));
    dev.fails("namespace rm n", "usage", 2, "has 1 record");
    dev.text("namespace rm n --yes");
    dev.fails("namespace show n", "no-namespace", 5, "");
}
