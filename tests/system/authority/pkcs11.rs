//! The authority's keys sealed to a PKCS #11 token: SoftHSM, and a TPM that tpm2-pkcs11 reaches in swtpm.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use cinnabar_runtime::file;

use super::fixture::{COMMAND_MAX, Fixture, READY_MAX};
use super::machines::Machine;
use cinnabar_harness::cluster::Cluster;
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::Directory;
use cinnabar_harness::process::{Child, Failed, Program, built, installed, run, skipped};

const PIN: &str = "2407-8861";

/// A library, and the variables that lead it to a device.
struct Token {
    module: PathBuf,
    env: Vec<(String, String)>,
    device: Option<Child>,
    directory: Directory,
}

/// Path of a library, if it and these programs are installed.
fn library(name: &str, programs: &[&str]) -> Option<PathBuf> {
    let path = PathBuf::from(format!("/usr/lib/{}-linux-gnu/{name}", std::env::consts::ARCH));
    (path.exists() && programs.iter().all(|program| installed(program).is_some())).then_some(path)
}

fn write(path: &Path, text: &str) {
    file::write_synced(path, text.as_bytes(), file::PRIVATE, true).unwrap();
}

impl Token {
    /// SoftHSM without a token.
    fn softhsm(module: &Path) -> Self {
        let directory = Directory::new();
        let conf = directory.join("softhsm.conf");
        write(&conf, &format!("directories.tokendir = {}\n", directory.path().display()));
        let env = vec![("SOFTHSM2_CONF".to_owned(), conf.display().to_string())];
        Self { module: module.to_owned(), env, device: None, directory }
    }

    /// A new TPM. `store` has the library's files: keys that are encrypted to a TPM.
    fn tpm(module: &Path, store: &Path) -> Self {
        let directory = Directory::new();
        let at = directory.path().display();
        let args = format!(
            "socket --tpm2 --tpmstate dir={at} --server type=unixio,path={at}/tpm --ctrl type=unixio,path={at}/tpm.ctrl \
             --flags not-need-init,startup-clear"
        );
        let device = Program::other(Path::new("swtpm"), args.split(' '), directory.join("swtpm.log")).start();
        eventually(READY_MAX, "swtpm listens", || UnixStream::connect(directory.join("tpm.ctrl")).ok());
        let env =
            [("TPM2_PKCS11_TCTI", format!("swtpm:path={at}/tpm")), ("TPM2_PKCS11_STORE", store.display().to_string())];
        let env = env.map(|(name, value)| (name.to_owned(), value)).to_vec();
        Self { module: module.to_owned(), env, device: Some(device), directory }
    }

    /// Initialises the token, which generates its key. Labels and PIN are the same for all.
    fn with_key(self) -> Self {
        for args in [
            "--slot-index 0 --init-token --label custody --so-pin 00000000".to_owned(),
            format!("--token-label custody --login --login-type so --so-pin 00000000 --init-pin --new-pin {PIN}"),
            format!("--token-label custody --login --pin {PIN} --keypairgen --key-type rsa:2048 --label seal"),
        ] {
            let mut tool = Command::new("pkcs11-tool");
            run(tool.envs(self.env.clone()).arg("--module").arg(&self.module).args(args.split(' ')), COMMAND_MAX)
                .unwrap();
        }
        self
    }

    /// Runs `cinnabar-issuer` in a directory, which also has the credential with the PIN.
    fn issuer(&self, directory: &Directory, args: &str) -> Result<String, Failed> {
        let mut command = Command::new(built("cinnabar-issuer"));
        command.envs(self.env.clone()).env("CREDENTIALS_DIRECTORY", directory.path()).current_dir(directory.path());
        run(command.args(args.split(' ')), COMMAND_MAX)
    }

    /// Writes the PIN and a token key into a directory.
    fn token_key(&self, directory: &Directory, out: &str) -> Result<String, Failed> {
        write(&directory.join("pin"), &format!("{PIN}\n"));
        let uri = format!("pkcs11:token=custody;object=seal?module-path={}&pin-source=pin", self.module.display());
        self.issuer(directory, &format!("token-key --uri {uri} --out {out}"))
    }

    /// Starts a process of the authority with the token key.
    fn serve(&self, fixture: &Fixture, name: &str) -> Child {
        let at = |name: &str| fixture.directory.join(name).display().to_string();
        let args = ["serve", "--config", &at(&format!("{name}.toml")), "--passphrase-file", &at("token.key")];
        let mut program = Program::built(&format!("cinnabar-{name}"), name, args, self.directory.path());
        program.env = [self.env.clone(), vec![("CREDENTIALS_DIRECTORY".to_owned(), at(""))]].concat();
        program.start()
    }
}

/// Moves a system from a passphrase to the token, and runs it. Each of `others` is a thief's device, with the error
/// that it gets: the thief has all files, and the PIN.
fn only_the_token_opens_the_keys(token: &Token, others: &[(Token, &str)], seed: u64) {
    let fixture = Fixture::prepared(Cluster::running(1, seed));
    let directory = &fixture.directory;
    token.token_key(directory, "token.key").unwrap();
    for key in ["ca", "records", "system"] {
        let change = "--passphrase-file passphrase --to-passphrase-file token.key";
        token.issuer(directory, &format!("recipients --dir data --key {key} {change}")).unwrap();
    }
    // One after the other: swtpm has no resource manager, unlike the kernel's /dev/tpmrm0.
    let mut issuer = token.serve(&fixture, "issuer");
    issuer.await_that("it answers", READY_MAX, |_| UnixStream::connect(directory.join("issuer.sock")).ok());
    let mut authority = token.serve(&fixture, "authority");
    authority.await_that("it serves", READY_MAX, |_| fixture.operate(&["dc", "list"]).ok());

    let unseal = |token: &Token, file: &str| {
        token
            .issuer(directory, &format!("unseal --dir data --passphrase-file {file}"))
            .map_err(|error| error.to_string())
    };
    for (other, error) in others {
        let refused = unseal(other, "token.key").unwrap_err();
        assert!(refused.contains(error) && refused.contains("exit code Some(1)"), "{refused}");
    }
    // Neither the old passphrase, nor the file's own text, nor another secret of the same token is the passphrase.
    let text = fs::read_to_string(directory.join("token.key")).unwrap();
    write(&directory.join("wrapped"), text.rsplit(' ').next().unwrap());
    token.token_key(directory, "second.key").unwrap();
    for file in ["passphrase", "wrapped", "second.key"] {
        let refused = unseal(token, file).unwrap_err();
        assert!(refused.contains("does not open"), "{file}: {refused}");
    }
    assert_eq!(fixture.command(&["status"]).unwrap()["system_keys"], "sealed");
    assert!(token.token_key(directory, "token.key").unwrap_err().stderr.contains("exists"));
    assert!(!text.contains(PIN));

    unseal(token, "token.key").unwrap();
    Machine::enrol(&fixture, "fra-1").key(&fixture);

    // systemd must not try a wrong PIN again.
    write(&directory.join("pin"), "1111-1111\n");
    for name in ["issuer", "authority"] {
        let mut process = token.serve(&fixture, name);
        assert_eq!(process.wait(READY_MAX).unwrap().code(), Some(64), "{}", process.tail());
        assert!(process.output().contains("the token refused the PIN"), "{}", process.tail());
    }
}

fn softhsm() -> Option<PathBuf> {
    let found = library("softhsm/libsofthsm2.so", &["pkcs11-tool"]);
    if found.is_none() {
        skipped("SoftHSM or pkcs11-tool is missing: run make setup");
    }
    found
}

#[test]
fn keys_that_are_sealed_to_softhsm_open_only_with_that_token() {
    let Some(module) = softhsm() else { return };
    let others = [(Token::softhsm(&module), "0 tokens match"), (Token::softhsm(&module).with_key(), "does not unwrap")];
    only_the_token_opens_the_keys(&Token::softhsm(&module).with_key(), &others, 351);
}

#[test]
fn keys_that_are_sealed_to_a_tpm_open_only_with_that_tpm() {
    let Some(module) = library("pkcs11/libtpm2_pkcs11.so", &["pkcs11-tool", "swtpm"]) else {
        return skipped("tpm2-pkcs11, swtpm or pkcs11-tool is missing: run make setup");
    };
    let [store, own] = [(); 2].map(|()| Directory::new());
    let token = Token::tpm(&module, store.path()).with_key();
    let mut absent = Token::tpm(&module, store.path());
    absent.device.take().unwrap().kill_9();
    let others = [
        (absent, "PKCS #11"),
        (Token::tpm(&module, store.path()), "PKCS #11"),
        (Token::tpm(&module, own.path()).with_key(), "does not unwrap"),
    ];
    only_the_token_opens_the_keys(&token, &others, 352);
}

#[test]
fn two_tokens_can_wrap_one_passphrase() {
    let Some(module) = softhsm() else { return };
    let (directory, tokens) = (Directory::new(), [(); 2].map(|()| Token::softhsm(&module).with_key()));
    write(&directory.join("long"), &"x".repeat(300));
    let refused = tokens[0].token_key(&directory, "one.key --passphrase-file long").unwrap_err();
    assert!(refused.stderr.contains("is longer than") && !directory.join("one.key").exists(), "{refused}");
    write(&directory.join("safe"), "the passphrase in the safe\n");
    tokens[0].token_key(&directory, "one.key --passphrase-file safe").unwrap();
    tokens[1].token_key(&directory, "two.key --passphrase-file safe").unwrap();
    tokens[0].issuer(&directory, "init --cluster test --dir data --passphrase-file one.key").unwrap();
    for file in ["two.key", "safe"] {
        let issue =
            format!("issue --dir data --role operator --name carol --out carol --force --passphrase-file {file}");
        tokens[1].issuer(&directory, &issue).unwrap();
    }
}

#[test]
fn an_operators_key_replaces_a_lost_token() {
    let Some(module) = softhsm() else { return };
    let (directory, lost, new) = (Directory::new(), Token::softhsm(&module), Token::softhsm(&module));
    let (lost, new) = (lost.with_key(), new.with_key());
    lost.token_key(&directory, "lost.key").unwrap();
    lost.issuer(&directory, "operator-key --out safe").unwrap();
    let safe = fs::read_to_string(directory.join("safe.pub")).unwrap();
    let init = format!("init --cluster test --dir data --passphrase-file lost.key --operator-key {}", safe.trim());
    lost.issuer(&directory, &init).unwrap();
    drop(lost);
    let issue = "issue --dir data --role operator --name carol --out carol --passphrase-file";
    new.token_key(&directory, "new.key").unwrap();
    assert!(new.issuer(&directory, &format!("{issue} lost.key")).unwrap_err().stderr.contains("does not unwrap"));
    let change = "recipients --dir data --key ca --operator-key-file safe.key --to-passphrase-file new.key";
    new.issuer(&directory, change).unwrap();
    new.issuer(&directory, &format!("{issue} new.key")).unwrap();
}
