//! Tests of the authority's two programs without a store.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use cinnabar_runtime::Env;
use cinnabar_runtime::pki::CertificateAuthority;

const AUTHORITY: &str = env!("CARGO_BIN_EXE_cinnabar-authority");

/// The issuer's program, which belongs to another package.
fn issuer() -> PathBuf {
    let path = Path::new(AUTHORITY).with_file_name("cinnabar-issuer");
    assert!(path.exists(), "{} is missing: `cargo build --workspace --bins` makes it", path.display());
    path
}

/// Runs a command in the program that has it.
fn run(directory: &Path, args: &[&str]) -> Output {
    let of_authority = ["bootstrap", "serve", "status", "audit-verify"].contains(&args[0]);
    Command::new(if of_authority { AUTHORITY.into() } else { issuer() })
        .args(args)
        .current_dir(directory)
        .output()
        .unwrap()
}

fn message(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_system_is_made_once_and_issues_certificates_only_with_the_passphrase() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    for (name, text) in [("passphrase", "a long passphrase\n"), ("other", "another passphrase\n")] {
        fs::write(at.join(name), text).unwrap();
        fs::set_permissions(at.join(name), fs::Permissions::from_mode(0o600)).unwrap();
    }
    let init = ["init", "--cluster", "acme", "--dir", "keys", "--passphrase-file", "passphrase"];
    assert_eq!(run(at, &init).status.code(), Some(0));
    let again = run(at, &init);
    assert!(again.status.code() == Some(1) && message(&again).contains("already exists"), "{}", message(&again));

    let issue = |passphrase, role| {
        let args = ["issue", "--dir", "keys", "--role", role, "--name", "v1", "--out", "certs/v1", "--passphrase-file"];
        run(at, &[&args[..], &[passphrase]].concat())
    };
    let wrong = issue("other", "voter");
    assert!(wrong.status.code() == Some(1) && message(&wrong).contains("does not open"), "{}", message(&wrong));
    assert!(message(&issue("passphrase", "edge")).contains("edge machines enrol"));
    assert_eq!(issue("passphrase", "voter").status.code(), Some(0));
    for name in ["v1.pem", "v1.key", "ca.pem"] {
        assert!(at.join("certs").join(name).exists(), "{name}");
    }
    let verified = run(at, &["audit-verify", "--dir", "keys", "-o", "json"]);
    let report = String::from_utf8_lossy(&verified.stdout).into_owned();
    assert!(verified.status.success() && report.contains("\"cluster\":\"acme\""), "{report}");

    assert_eq!(run(at, &["status", "--dir", "keys"]).status.code(), Some(3), "nobody runs over the directory");
    assert_eq!(run(at, &["unseal"]).status.code(), Some(2));
    assert_eq!(
        run(at, &["serve", "--config", "missing.toml", "--passphrase-file", "passphrase"]).status.code(),
        Some(64)
    );
}

/// Every file below a directory.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

#[test]
fn one_plan_becomes_a_directory_for_each_host_and_the_cas_key_is_in_none() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    fs::write(at.join("passphrase"), "a long passphrase\n").unwrap();
    fs::set_permissions(at.join("passphrase"), fs::Permissions::from_mode(0o600)).unwrap();
    fs::write(at.join("plan.toml"), run(at, &["bootstrap", "--example"]).stdout).unwrap();
    let bootstrap = ["bootstrap", "plan.toml", "--out", "hosts", "--passphrase-file"];
    let wrong = run(at, &[&bootstrap[..], &["nowhere"]].concat());
    assert!(wrong.status.code() == Some(1) && !at.join("hosts").exists(), "{}", message(&wrong));
    let made = run(at, &[&bootstrap[..], &["passphrase"]].concat());
    let steps = String::from_utf8_lossy(&made.stdout).into_owned();
    assert!(made.status.success(), "{}", message(&made));
    assert!(steps.contains("cinnabar-authority apply "), "{steps}");
    let again = run(at, &[&bootstrap[..], &["passphrase"]].concat());
    assert!(again.status.code() == Some(1) && message(&again).contains("already exists"), "{}", message(&again));
    assert_eq!(fs::read_dir(at).unwrap().count(), 3, "plan, passphrase and the new directory");

    let ca = fs::read_to_string(at.join("hosts/operators/alice/ca.pem")).unwrap();
    let mut keys = 0;
    for path in files(&at.join("hosts")) {
        let text = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
        if text.contains("PRIVATE KEY") {
            keys += 1;
            assert!(CertificateAuthority::from_pem(&ca, &text).is_err(), "{}", path.display());
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "{}", path.display());
        }
    }
    assert_eq!(keys, 10, "three voters, two authorities with their HTTPS, two operators and Prometheus");
    let keys = "hosts/core-1/files/var/lib/cinnabar/authority";
    let verified = run(at, &["audit-verify", "--dir", keys, "-o", "json"]);
    assert!(verified.status.success(), "{}", message(&verified));
}

/// The limit of a process's core file at the moment when it opens the named pipe `secret`.
fn core_limit_when_reading(at: &Path, binary: &Path, args: &[&str]) -> String {
    let log = fs::File::create(at.join("log")).unwrap();
    let child = Serving(Command::new(binary).args(args).current_dir(at).stderr(log).spawn().unwrap());
    let (opened, is_opened) = mpsc::channel();
    let pipe = at.join("secret");
    // Opening waits for the other end.
    thread::spawn(move || opened.send(fs::File::options().write(true).open(pipe)));
    let _pipe = is_opened
        .recv_timeout(Duration::from_secs(60))
        .unwrap_or_else(|_| panic!("{args:?} reads no secret: {}", fs::read_to_string(at.join("log")).unwrap()));
    let limits = fs::read_to_string(format!("/proc/{}/limits", child.0.id())).unwrap();
    let line = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    line.split_whitespace().skip(4).take(2).collect::<Vec<_>>().join(" ")
}

#[test]
fn memory_is_protected_before_a_secret_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    fs::write(at.join("passphrase"), "a long passphrase\n").unwrap();
    fs::set_permissions(at.join("passphrase"), fs::Permissions::from_mode(0o600)).unwrap();
    let init = ["init", "--cluster", "acme", "--dir", "keys", "--passphrase-file", "passphrase"];
    assert!(run(at, &init).status.success());
    assert!(Command::new("mkfifo").args(["-m", "600", "secret"]).current_dir(at).status().unwrap().success());
    let conf = "cluster = \"acme\"\ndata_dir = \"keys\"\nvoters = [\"127.0.0.1:1\"]\nlisten = \"127.0.0.1:0\"\n\
                inventory = \"none\"\n[issuer]\nsocket = \"issuer.sock\"\n\
                [tls]\nca = \"ca.pem\"\ncert = \"authority.pem\"\nkey = \"authority.key\"\n";
    fs::write(at.join("authority.toml"), conf).unwrap();
    fs::write(at.join("issuer.toml"), "data_dir = \"keys/issuer\"\nsocket = \"issuer.sock\"\n").unwrap();
    let serve = ["serve", "--config", "authority.toml", "--passphrase-file", "secret"];
    assert_eq!(core_limit_when_reading(at, AUTHORITY.as_ref(), &serve), "0 0");
    for args in [
        &["serve", "--config", "issuer.toml", "--passphrase-file", "secret"][..],
        &["unseal", "--dir", "keys", "--passphrase-file", "secret"],
        &["unseal", "--dir", "keys", "--operator-key-file", "secret"],
        &["issue", "--dir", "keys", "--role", "voter", "--name", "v1", "--out", "v1", "--passphrase-file", "secret"],
        &["init", "--cluster", "acme", "--dir", "others", "--passphrase-file", "secret"],
    ] {
        assert_eq!(core_limit_when_reading(at, &issuer(), args), "0 0", "{args:?}");
    }
}

/// A running authority, which is killed at the end of its test.
struct Serving(Child);

impl Drop for Serving {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the issuer over a directory of keys.
fn issuing(at: &Path) -> Serving {
    issuing_with(at, "")
}

/// As [`issuing`], with additional lines of configuration.
fn issuing_with(at: &Path, more: &str) -> Serving {
    let conf = format!("data_dir = \"keys/issuer\"\nsocket = \"issuer.sock\"\n{more}");
    fs::write(at.join("issuer.toml"), conf).unwrap();
    let log = fs::File::create(at.join("log")).unwrap();
    let child = Command::new(issuer())
        .args(["serve", "--config", "issuer.toml", "--passphrase-file", "passphrase"])
        .current_dir(at)
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap();
    let issuing = Serving(child);
    for _ in 0..600 {
        if run(at, &["status", "--dir", "keys"]).status.success() {
            return issuing;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    panic!("{}", fs::read_to_string(at.join("log")).unwrap());
}

#[test]
fn an_operators_key_opens_the_system_keys_and_no_other_key_does() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    fs::write(at.join("passphrase"), "a long passphrase\n").unwrap();
    fs::set_permissions(at.join("passphrase"), fs::Permissions::from_mode(0o600)).unwrap();
    for name in ["carol", "mallory"] {
        assert!(run(at, &["operator-key", "--out", name]).status.success());
        assert_eq!(fs::metadata(at.join(name).with_extension("key")).unwrap().permissions().mode() & 0o777, 0o600);
    }
    let again = run(at, &["operator-key", "--out", "carol"]);
    assert!(!again.status.success(), "a key is not overwritten");
    let public = fs::read_to_string(at.join("carol.pub")).unwrap();
    let init = ["init", "--cluster", "acme", "--dir", "keys", "--passphrase-file", "passphrase", "--operator-key"];
    let made = run(at, &[&init[..], &[public.trim()]].concat());
    assert!(made.status.success(), "{}", message(&made));
    // A loopback address of this process only, so that no other test takes the port before the issuer does.
    let admin = TcpListener::bind((std::net::Ipv4Addr::from(0x7f80_0000 | std::process::id()), 0));
    let admin = admin.unwrap().local_addr().unwrap();
    let _issuing = issuing_with(at, &format!("admin_listen = \"{admin}\"\n"));

    let unseal = |file| {
        let args = ["unseal", "--dir", "keys", "--for", "1m", "-o", "json", "--operator-key-file", file];
        let output = run(at, &args);
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned(), message(&output))
    };
    let (code, _, message) = unseal("mallory.key");
    assert!(code == Some(1) && message.contains("does not open"), "{message}");
    let (code, _, message) = unseal("carol.pub");
    assert!(code == Some(1) && message.contains("others can read it"), "{message}");
    let (code, _, message) = unseal("passphrase");
    assert!(code == Some(1) && message.contains("operator secret key"), "{message}");
    assert!(!message.contains("a long passphrase"), "what was given is not repeated");
    let status = run(at, &["status", "--dir", "keys", "-o", "json"]);
    assert!(String::from_utf8_lossy(&status.stdout).contains("\"system_keys\":\"sealed\""));
    let (code, report, message) = unseal("carol.key");
    assert!(code == Some(0) && report.contains("\"system_keys\":\"unsealed\""), "{report}{message}");
    let page = |path: &str| {
        let (mut page, mut socket) =
            (String::new(), TcpStream::connect_timeout(&admin, Duration::from_secs(5)).unwrap());
        write!(socket, "GET {path} HTTP/1.0\r\nHost: {admin}\r\n\r\n").unwrap();
        socket.read_to_string(&mut page).unwrap();
        page
    };
    assert!(page("/readyz").contains(" 200 OK"), "{}", page("/readyz?verbose"));
    assert!(page("/metrics").contains("\ncinnabar_authority_issuer_denied_total 0\n"), "{}", page("/metrics"));

    let audit = fs::read_to_string(at.join("keys/issuer/audit.log")).unwrap();
    assert!(audit.contains("operator key "), "{audit}");
    let secret = fs::read_to_string(at.join("carol.key")).unwrap();
    for file in ["keys/issuer/audit.log", "log"] {
        assert!(!fs::read_to_string(at.join(file)).unwrap().contains(secret.trim()), "{file}");
    }
}

#[test]
fn an_operator_unseals_outside_the_usual_hours_once_another_one_has_approved_it() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    fs::write(at.join("passphrase"), "a long passphrase\n").unwrap();
    fs::set_permissions(at.join("passphrase"), fs::Permissions::from_mode(0o600)).unwrap();
    assert!(run(at, &["operator-key", "--out", "carol"]).status.success());
    let public = fs::read_to_string(at.join("carol.pub")).unwrap();
    let init = ["init", "--cluster", "acme", "--dir", "keys", "--passphrase-file", "passphrase", "--operator-key"];
    assert!(run(at, &[&init[..], &[public.trim()]].concat()).status.success());
    // 1970 began on a Thursday: a day that is neither today nor tomorrow.
    let today = Env::system().clock.unix_ms() / (24 * 3600 * 1000) + 3;
    let day = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"][usize::try_from((today + 3) % 7).unwrap()];
    let _issuing = issuing_with(at, &format!("approvals = 1\nunseal_hours = \"{day} 08:00-18:00\"\n"));
    let unseal = || run(at, &["unseal", "--dir", "keys", "--generation", "1", "--passphrase-file", "passphrase"]);
    let refused = message(&unseal());
    assert!(refused.contains("approve --dir DIR --unseal --operator-key-file FILE"), "{refused}");
    let approve = ["approve", "--dir", "keys", "--operator-key-file", "carol.key"];
    assert_eq!(run(at, &approve).status.code(), Some(2), "it says what");
    let approved = run(at, &[&approve[..], &["--unseal"]].concat());
    assert!(approved.status.success(), "{}", message(&approved));
    let unsealed = unseal();
    assert!(unsealed.status.success(), "{}", message(&unsealed));
    assert!(!unseal().status.success(), "an approval is for one time");
}

#[test]
fn each_process_has_its_own_directory_and_the_issuer_refuses_the_other_one() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    for (name, text) in [("passphrase", "a long passphrase\n"), ("issuers", "another passphrase\n")] {
        fs::write(at.join(name), text).unwrap();
        fs::set_permissions(at.join(name), fs::Permissions::from_mode(0o600)).unwrap();
    }
    let init = ["init", "--cluster", "acme", "--dir", "keys", "--passphrase-file", "passphrase"];
    let made = run(at, &[&init[..], &["--ca-passphrase-file", "issuers"]].concat());
    assert!(made.status.success(), "{}", message(&made));
    fs::write(at.join("issuer.toml"), "data_dir = \"keys/serve\"\nsocket = \"issuer.sock\"\n").unwrap();
    let start = |passphrase| {
        let args = ["serve", "--config", "issuer.toml", "--passphrase-file", passphrase];
        Command::new(issuer()).args(args).current_dir(at).output().unwrap()
    };
    let refused = start("issuers");
    assert!(refused.status.code() == Some(64) && message(&refused).contains("signs records"), "{}", message(&refused));

    let names = |part: &str| {
        let names = fs::read_dir(at.join("keys").join(part)).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        names
    };
    assert_eq!(names(""), ["issuer", "serve"]);
    let issuers = ["approvals", "ca.pem", "ca.sealed", "home", "public.json", "system.1.public", "system.1.sealed"];
    assert_eq!(names("issuer"), issuers);
    let serves = ["audit.log", "ca.pem", "public.json", "records.sealed", "system.1.public"];
    assert_eq!(names("serve"), serves);
    for part in ["issuer", "serve"] {
        assert_eq!(fs::metadata(at.join("keys").join(part)).unwrap().permissions().mode() & 0o777, 0o700);
    }
    fs::write(at.join("issuer.toml"), "data_dir = \"keys/issuer\"\nsocket = \"issuer.sock\"\n").unwrap();
    let refused = start("passphrase");
    assert!(message(&refused).contains("does not open"), "the other process's passphrase: {}", message(&refused));
}

#[test]
fn sealed_keys_get_other_recipients_and_shares_of_a_key_open_them_together() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    fs::write(at.join("passphrase"), "a long passphrase\n").unwrap();
    fs::set_permissions(at.join("passphrase"), fs::Permissions::from_mode(0o600)).unwrap();
    assert!(
        run(at, &["init", "--cluster", "acme", "--dir", "keys", "--passphrase-file", "passphrase"]).status.success()
    );
    assert!(run(at, &["operator-key", "--out", "board", "--shares", "2/3"]).status.success());
    assert!(at.join("board.3.share").exists() && !at.join("board.key").exists());
    let board = fs::read_to_string(at.join("board.pub")).unwrap();
    let change = |key: &str| {
        let args = ["recipients", "--dir", "keys", "--key", key, "--to-operator-key", board.trim()];
        run(at, &[&args[..], &["--passphrase-file", "passphrase"]].concat())
    };
    let changed = change("records");
    assert!(changed.status.success(), "{}", message(&changed));
    // Through the process that uses the directory.
    let _issuing = issuing(at);
    let changed = change("system");
    let shown = String::from_utf8_lossy(&changed.stdout).into_owned();
    assert!(changed.status.success() && shown.contains("operator key "), "{shown}{}", message(&changed));
    let again = change("system");
    assert!(message(&again).contains("does not open"), "the passphrase opens them no more: {}", message(&again));

    let unseal = |shares: &[&str]| {
        let files = shares.iter().flat_map(|file| ["--share-file", file]);
        run(at, &["unseal", "--dir", "keys"].into_iter().chain(files).collect::<Vec<_>>())
    };
    let one = unseal(&["board.2.share"]);
    assert!(message(&one).contains("more shares are needed"), "{}", message(&one));
    let two = unseal(&["board.3.share", "board.1.share"]);
    assert!(two.status.success(), "{}", message(&two));
    let log = fs::read_to_string(at.join("keys/issuer/audit.log")).unwrap();
    assert!(log.contains("seal to others") && log.contains("unseal"), "{log}");
}

#[test]
fn nobody_seals_the_system_keys_to_himself_while_the_issuer_is_stopped() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    fs::write(at.join("passphrase"), "a long passphrase\n").unwrap();
    fs::set_permissions(at.join("passphrase"), fs::Permissions::from_mode(0o600)).unwrap();
    assert!(run(at, &["operator-key", "--out", "carol"]).status.success());
    assert!(run(at, &["operator-key", "--out", "board", "--shares", "2/2"]).status.success());
    let [carol, board] =
        ["carol", "board"].map(|name| fs::read_to_string(at.join(name).with_extension("pub")).unwrap());
    let init = ["init", "--cluster", "acme", "--dir", "keys", "--passphrase-file", "passphrase"];
    let operators = ["--operator-key", carol.trim(), "--operator-key", board.trim()];
    assert!(run(at, &[&init[..], &operators].concat()).status.success());
    let carols = ["--to-operator-key", carol.trim(), "--operator-key-file", "carol.key"];
    let change = |key| run(at, &[&["recipients", "--dir", "keys", "--key", key][..], &carols].concat());

    let issuing = issuing_with(at, "approvals = 2\n");
    assert!(message(&change("system")).contains("needs 2 more approvals"), "{}", message(&change("system")));
    drop(issuing);
    let refused = change("system");
    let text = message(&refused);
    assert!(!refused.status.success() && text.contains("approvals") && text.contains("Start the issuer"), "{text}");
    assert!(change("records").status.success(), "the rule is for the system secret keys");
    // As a backup may have it.
    fs::remove_file(at.join("keys/issuer/approvals")).unwrap();
    assert!(message(&change("system")).contains("start the issuer once"), "{}", message(&change("system")));

    let _issuing = issuing_with(at, "approvals = 2\n");
    let approve = |with: &[&str]| run(at, &[&["approve", "--dir", "keys", "--recipients"][..], with].concat());
    assert_eq!(approve(&[]).status.code(), Some(2), "by whom");
    for with in
        [&["--operator-key-file", "carol.key"][..], &["--share-file", "board.1.share", "--share-file", "board.2.share"]]
    {
        let approved = approve(with);
        assert!(approved.status.success(), "{}", message(&approved));
    }
    let changed = change("system");
    assert!(changed.status.success(), "{}", message(&changed));
}
