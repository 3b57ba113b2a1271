//! Input of passphrases, from a file, an open descriptor or the terminal; never from arguments or the environment,
//! which other processes can read. If the input is a [token key](crate::pkcs11), its token unwraps the passphrase.
//!
//! Invariant: a passphrase is one line without its line end. A file that others can read is refused. The terminal does
//! not echo, and its settings are restored afterwards, also after Ctrl-C. Every copy is wiped before the call ends.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use cinnabar_abe::SecretBytes;
use cinnabar_abe::limits::PASSPHRASE_BYTES_MAX;
use cinnabar_abe::seal::check_passphrase;
use cinnabar_runtime::file::{open_private, read_secret};
use cinnabar_runtime::{ProcessError, process};
use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

use crate::pkcs11::{self, TokenError, TokenKey, Uri};

/// Highest accepted descriptor: those that a shell or a supervisor passes on are far below.
pub const DESCRIPTOR_MAX: u32 = 1023;
/// Environment variable with the directory of a service's credentials, set by systemd.
pub const CREDENTIALS: &str = "CREDENTIALS_DIRECTORY";
const TERMINAL: &str = "/dev/tty";

/// Source of a passphrase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A file (or named pipe) that only its owner can read; it must belong to this process's user or to root.
    File(PathBuf),
    /// A descriptor that was open when the process started: 0, or 3 to [`DESCRIPTOR_MAX`].
    Descriptor(u32),
    /// The terminal, with a prompt.
    Prompt,
}

/// Source of a passphrase: a file, a descriptor, or otherwise the terminal. Never the command line.
#[derive(Args)]
pub struct PassphraseArgs {
    /// File with the passphrase or a token key, readable only by its owner.
    #[arg(long, value_name = "FILE", conflicts_with = "passphrase_fd")]
    passphrase_file: Option<PathBuf>,
    /// Open descriptor with the passphrase.
    #[arg(long, value_name = "N")]
    passphrase_fd: Option<u32>,
}

impl PassphraseArgs {
    /// The chosen source.
    pub fn source(&self) -> Source {
        match (&self.passphrase_file, self.passphrase_fd) {
            (Some(path), _) => Source::File(path.clone()),
            (None, Some(number)) => Source::Descriptor(number),
            (None, None) => Source::Prompt,
        }
    }
}

/// Error while a passphrase is read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PassphraseError {
    /// A file or descriptor cannot be read, or others can read the file.
    #[error("passphrase from {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The descriptor is neither 0 nor 3 to [`DESCRIPTOR_MAX`].
    #[error("passphrase from descriptor {0}: expected 0, or 3 to 1023")]
    Descriptor(u32),
    /// The input has more than one line: probably it is the wrong file.
    #[error("passphrase: more than one line")]
    Lines,
    /// There is no terminal, or it fails.
    #[error("passphrase from the terminal: {0}; use a file or a descriptor instead")]
    Terminal(io::Error),
    /// Ctrl-C, or the input ended before the end of the line.
    #[error("passphrase: not given")]
    Cancelled,
    /// The two answers differ.
    #[error("passphrase: the two entries do not match")]
    Differs,
    /// The passphrase is too short or too long.
    #[error(transparent)]
    Length(cinnabar_abe::Error),
    /// The input is a token key, and its token did not unwrap it.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The PIN of a token cannot be read.
    #[error("PIN of the token (`pin-source`): {0}")]
    Pin(Box<Self>),
}

impl From<PassphraseError> for ProcessError {
    fn from(error: PassphraseError) -> Self {
        match error {
            // systemd does not restart after this exit code. Restarts with a wrong PIN would lock the token.
            PassphraseError::Token(TokenError::Pin(_)) => process::config(error),
            _ => process::failed(error),
        }
    }
}

impl Source {
    /// Reads a passphrase that opens a file; `what` is its name in the prompt, such as `record signing key`. Blocks.
    ///
    /// # Errors
    /// [`PassphraseError`].
    pub fn read(&self, what: &str) -> Result<SecretBytes, PassphraseError> {
        unwrapped(&self.read_wrapped(what)?)
    }

    /// As [`Source::read`], but a token key stays wrapped. Only this form may be stored or sent to another host: the
    /// passphrase itself would open the keys without the token.
    ///
    /// # Errors
    /// [`PassphraseError`].
    pub fn read_wrapped(&self, what: &str) -> Result<SecretBytes, PassphraseError> {
        let passphrase = match self {
            Self::File(path) => read_file(path)?,
            Self::Descriptor(number) => read_descriptor(*number)?,
            Self::Prompt => prompt(&terminal()?, &format!("Passphrase for {what}: "))?,
        };
        if is_token_key(&passphrase) { Ok(passphrase) } else { checked(passphrase) }
    }

    /// Reads a new passphrase, to which a file will be sealed: the terminal asks twice.
    ///
    /// # Errors
    /// [`PassphraseError`].
    pub fn read_new(&self, what: &str) -> Result<SecretBytes, PassphraseError> {
        if *self != Self::Prompt {
            return self.read(what);
        }
        read_new_at(&terminal()?, what)
    }
}

fn read_new_at(terminal: &File, what: &str) -> Result<SecretBytes, PassphraseError> {
    // A bad passphrase is refused before the second prompt.
    let first = checked(prompt(terminal, &format!("New passphrase for {what}: "))?)?;
    let second = prompt(terminal, "Enter it again: ")?;
    if first == second { unwrapped(&first) } else { Err(PassphraseError::Differs) }
}

fn checked(passphrase: SecretBytes) -> Result<SecretBytes, PassphraseError> {
    check_passphrase(&passphrase).map_err(PassphraseError::Length)?;
    Ok(passphrase)
}

// === Token ===

fn is_token_key(input: &SecretBytes) -> bool {
    input.expose().starts_with(pkcs11::PREFIX.as_bytes())
}

/// The passphrase in a token key; any other input is itself the passphrase. Blocks.
///
/// # Errors
/// [`PassphraseError`].
pub fn unwrapped(input: &SecretBytes) -> Result<SecretBytes, PassphraseError> {
    if !is_token_key(input) {
        return Ok(SecretBytes::new(input.expose().to_vec()));
    }
    let key = TokenKey::from_text(input.expose())?;
    checked(key.unwrap(&read_pin(key.uri())?)?)
}

/// Reads a token's PIN from the URI's `pin-source`: an absolute path, or the name of a systemd credential. The terminal
/// asks if there is none, and for a credential outside of a service. Blocks.
///
/// # Errors
/// [`PassphraseError::Pin`].
pub fn read_pin(uri: &Uri) -> Result<SecretBytes, PassphraseError> {
    let path = uri.pin_source().and_then(|source| match source.is_absolute() {
        true => Some(source.to_owned()),
        false => std::env::var_os(CREDENTIALS).map(|directory| Path::new(&directory).join(source)),
    });
    let pin = match path {
        Some(path) => read_file(&path),
        None => terminal().and_then(|terminal| prompt(&terminal, "PIN of the token: ")),
    };
    // An empty PIN would use up one of the token's attempts.
    let pin = pin.and_then(|pin| if pin.is_empty() { Err(PassphraseError::Cancelled) } else { Ok(pin) });
    pin.map_err(|error| PassphraseError::Pin(Box::new(error)))
}

// === File and descriptor ===

fn read_file(path: &Path) -> Result<SecretBytes, PassphraseError> {
    let failed = |source| PassphraseError::Read { path: path.to_owned(), source };
    one_line(open_private(path).map_err(failed)?, path)
}

fn read_descriptor(number: u32) -> Result<SecretBytes, PassphraseError> {
    if matches!(number, 1 | 2) || number > DESCRIPTOR_MAX {
        return Err(PassphraseError::Descriptor(number));
    }
    let path = PathBuf::from(format!("/proc/self/fd/{number}"));
    let file = File::open(&path).map_err(|source| PassphraseError::Read { path: path.clone(), source })?;
    one_line(file, &path)
}

fn one_line(file: File, path: &Path) -> Result<SecretBytes, PassphraseError> {
    // Room for a line end and one more byte, to detect a passphrase that is too long.
    let bytes = read_secret(file, PASSPHRASE_BYTES_MAX.max(pkcs11::TEXT_BYTES_MAX) + 3);
    let bytes = bytes.map_err(|source| PassphraseError::Read { path: path.to_owned(), source })?;
    let line = &bytes[..];
    let line = line.strip_suffix(b"\n").map_or(line, |line| line.strip_suffix(b"\r").unwrap_or(line));
    if line.contains(&b'\n') {
        return Err(PassphraseError::Lines);
    }
    Ok(SecretBytes::new(line.to_vec()))
}

// === Terminal ===

fn terminal() -> Result<File, PassphraseError> {
    OpenOptions::new().read(true).write(true).open(TERMINAL).map_err(PassphraseError::Terminal)
}

/// Restores the terminal's settings when it is dropped.
struct Restore<'a> {
    terminal: &'a File,
    before: Termios,
}

impl Drop for Restore<'_> {
    fn drop(&mut self) {
        // An error could not be reported to anybody.
        let _ = tcsetattr(self.terminal, OptionalActions::Flush, &self.before);
    }
}

/// Prints a prompt and reads one line without echo. Signal keys are read as bytes, so that Ctrl-C cannot leave the
/// terminal without echo.
fn prompt(terminal: &File, question: &str) -> Result<SecretBytes, PassphraseError> {
    let failed = |errno: rustix::io::Errno| PassphraseError::Terminal(errno.into());
    let before = tcgetattr(terminal).map_err(failed)?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO | LocalModes::ECHONL | LocalModes::ICANON | LocalModes::ISIG);
    silent.special_codes[SpecialCodeIndex::VMIN] = 1;
    silent.special_codes[SpecialCodeIndex::VTIME] = 0;
    let restore = Restore { terminal, before };
    // Discards earlier input, because it was typed with echo.
    tcsetattr(terminal, OptionalActions::Flush, &silent).map_err(failed)?;
    let mut terminal = restore.terminal;
    terminal.write_all(question.as_bytes()).map_err(PassphraseError::Terminal)?;
    let line = read_keys(terminal, &restore.before);
    terminal.write_all(b"\n").map_err(PassphraseError::Terminal)?;
    line
}

fn read_keys(mut terminal: &File, before: &Termios) -> Result<SecretBytes, PassphraseError> {
    let code = |index| before.special_codes[index];
    let mut line = Zeroizing::new(Vec::with_capacity(PASSPHRASE_BYTES_MAX + 1));
    let mut key = Zeroizing::new([0]);
    loop {
        match terminal.read(&mut *key) {
            Ok(0) => return Err(PassphraseError::Cancelled),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(PassphraseError::Terminal(error)),
        }
        match key[0] {
            b'\n' | b'\r' => return Ok(SecretBytes::new(std::mem::take(&mut *line))),
            key if key == code(SpecialCodeIndex::VINTR) || key == code(SpecialCodeIndex::VQUIT) => {
                return Err(PassphraseError::Cancelled);
            }
            key if key == code(SpecialCodeIndex::VEOF) => return Err(PassphraseError::Cancelled),
            key if key == code(SpecialCodeIndex::VERASE) => erase_character(&mut line),
            key if key == code(SpecialCodeIndex::VKILL) => line.clear(),
            // One byte more than the bound is kept, to detect a passphrase that is too long.
            key if line.len() <= PASSPHRASE_BYTES_MAX => line.push(key),
            _ => {}
        }
    }
}

/// Removes the last character: in UTF-8 its first byte and its continuation bytes.
fn erase_character(line: &mut Vec<u8>) {
    while line.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {}
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::PermissionsExt;

    use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};

    use super::*;

    fn file(bytes: &[u8], mode: u32) -> (tempfile::TempDir, Source) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("passphrase");
        fs::write(&path, bytes).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        (directory, Source::File(path))
    }

    #[test]
    fn a_passphrase_file_is_read_without_its_line_ending() {
        for bytes in ["correct horse", "correct horse\n", "correct horse\r\n"] {
            let (_directory, source) = file(bytes.as_bytes(), 0o600);
            assert_eq!(source.read("test").unwrap().expose(), b"correct horse");
            assert_eq!(source.read_new("test").unwrap().expose(), b"correct horse");
        }
        let (_directory, source) = file(b" inner and outer blanks \n", 0o400);
        assert_eq!(source.read("test").unwrap().expose(), b" inner and outer blanks ");
    }

    #[test]
    fn invalid_passphrases_are_refused() {
        let refused = |bytes: &[u8]| {
            let (_directory, source) = file(bytes, 0o600);
            source.read("test").unwrap_err()
        };
        assert!(matches!(refused(b"correct horse\nbattery staple\n"), PassphraseError::Lines));
        assert!(matches!(refused(b"correct horse\n\n"), PassphraseError::Lines));
        for bytes in [&b""[..], b"\n", b"too short\n", &[b'x'; PASSPHRASE_BYTES_MAX + 1], &[b'x'; 9000]] {
            assert!(matches!(refused(bytes), PassphraseError::Length(_)), "{} bytes", bytes.len());
        }
        let (_directory, source) = file(&[&[b'x'; PASSPHRASE_BYTES_MAX][..], b"\r\n"].concat(), 0o600);
        assert_eq!(source.read("test").unwrap().len(), PASSPHRASE_BYTES_MAX);
        let missing = Source::File("/nowhere/passphrase".into()).read("test").unwrap_err();
        assert!(matches!(missing, PassphraseError::Read { .. }));
    }

    #[test]
    fn a_token_key_that_is_to_be_stored_stays_wrapped() {
        let text = format!("cinnabar-token-key-1 rsa-oaep-sha1 pkcs11:token=a?module-path=/p.so {}", "A".repeat(1368));
        let (_directory, source) = file(text.as_bytes(), 0o600);
        assert_eq!(source.read_wrapped("test").unwrap().expose(), text.as_bytes());
    }

    #[test]
    fn a_damaged_token_key_is_not_taken_for_a_passphrase() {
        let (_directory, source) = file(b"cinnabar-token-key-1 rsa-oaep-sha256 pkcs11:tok\n", 0o600);
        assert!(matches!(source.read_new("test"), Err(PassphraseError::Token(TokenError::Malformed))));
    }

    #[test]
    fn a_file_that_others_can_read_is_refused() {
        for mode in [0o604, 0o660, 0o644, 0o610] {
            let (_directory, source) = file(b"correct horse\n", mode);
            let error = source.read("test").unwrap_err().to_string();
            assert!(error.contains(&format!("mode {mode:04o}")) && error.contains("others can read it"), "{error}");
        }
    }

    #[test]
    fn a_passphrase_is_read_from_a_descriptor() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        let number = u32::try_from(reader.as_raw_fd()).unwrap();
        writer.write_all(b"correct horse\n").unwrap();
        drop(writer);
        assert_eq!(Source::Descriptor(number).read("test").unwrap().expose(), b"correct horse");
        for number in [1, 2, DESCRIPTOR_MAX + 1, u32::MAX] {
            assert!(matches!(Source::Descriptor(number).read("test"), Err(PassphraseError::Descriptor(_))));
        }
        assert!(matches!(Source::Descriptor(DESCRIPTOR_MAX).read("test"), Err(PassphraseError::Read { .. })));
    }

    /// Types each answer after its prompt has appeared; returns the result of `ask` and all output of the terminal.
    fn at_a_terminal<T: Send>(answers: &[(&str, &[u8])], ask: impl FnOnce(&File) -> T + Send) -> (T, String) {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        let slave = File::from(ioctl_tiocgptpeer(&master, OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
        let mut master = File::from(master);
        let before = tcgetattr(&slave).unwrap();
        assert!(before.local_modes.contains(LocalModes::ECHO));
        let mut shown = Vec::new();
        let result = std::thread::scope(|scope| {
            let asking = scope.spawn(|| ask(&slave));
            for (question, answer) in answers {
                while !String::from_utf8_lossy(&shown).contains(question) {
                    let mut bytes = [0; 256];
                    let length = master.read(&mut bytes).unwrap();
                    shown.extend_from_slice(&bytes[..length]);
                }
                master.write_all(answer).unwrap();
            }
            asking.join().unwrap()
        });
        assert_eq!(tcgetattr(&slave).unwrap().local_modes, before.local_modes, "the terminal is as it was");
        drop(slave);
        // Reading from the master fails once the other end is closed.
        let mut bytes = [0; 256];
        while let Ok(length @ 1..) = master.read(&mut bytes) {
            shown.extend_from_slice(&bytes[..length]);
        }
        (result, String::from_utf8(shown).unwrap())
    }

    #[test]
    fn the_terminal_asks_and_does_not_echo() {
        let (line, shown) = at_a_terminal(&[("for test:", b"correct hoss\x7f\x7frse \xc3\xa9\x7f\n")], |terminal| {
            prompt(terminal, "Passphrase for test: ")
        });
        assert_eq!(line.unwrap().expose(), b"correct horse ");
        assert_eq!(shown, "Passphrase for test: \r\n");
    }

    #[test]
    fn a_new_passphrase_is_typed_twice_alike() {
        let ask = |terminal: &File| read_new_at(terminal, "test");
        let (line, shown) = at_a_terminal(&[("for test:", b"correct horse\n"), ("again:", b"correct horse\n")], ask);
        assert_eq!(line.unwrap().expose(), b"correct horse");
        assert!(!shown.contains("horse"), "{shown}");
        let (line, _) = at_a_terminal(&[("for test:", b"correct horse\n"), ("again:", b"correct house\n")], ask);
        assert!(matches!(line, Err(PassphraseError::Differs)));
        let (line, _) = at_a_terminal(&[("for test:", b"short\n")], ask);
        assert!(matches!(line, Err(PassphraseError::Length(_))));
    }

    #[test]
    fn control_c_and_the_end_of_input_leave_the_terminal_as_it_was() {
        for answer in [&b"correct\x03"[..], b"correct\x04", b"\x1c"] {
            let (line, shown) = at_a_terminal(&[("test: ", answer)], |terminal| prompt(terminal, "test: "));
            assert!(matches!(line, Err(PassphraseError::Cancelled)));
            assert_eq!(shown, "test: \r\n");
        }
        let (line, _) =
            at_a_terminal(&[("test: ", b"wrong\x15correct horse\r")], |terminal| prompt(terminal, "test: "));
        assert_eq!(line.unwrap().expose(), b"correct horse");
    }

    #[test]
    fn prompting_without_a_terminal_is_an_error() {
        let nowhere = OpenOptions::new().read(true).write(true).open("/dev/null").unwrap();
        assert!(matches!(prompt(&nowhere, "test: "), Err(PassphraseError::Terminal(_))));
    }
}
