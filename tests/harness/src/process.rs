//! One child process: starts, queries, pauses, stops and kills it, and never leaves it behind.
//!
//! Invariant: a child ends with its guard, which uses only the child's own process id. Its output goes to a file of the
//! test; if the test panics, the end of the file is printed.

use std::cell::Cell;
use std::env;
use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::deadline::{Deadline, poll};

/// The binary under test.
pub const BINARY: Binary = Binary;
/// Environment variable: a directory with binaries to use instead of those that cargo built.
const BINARIES: &str = "HARNESS_BINARIES";
/// Number of log lines that are printed when a test panics.
const TAIL_LINES: usize = 40;
/// Maximum time for the kernel to stop or to reap a process.
const KERNEL_MAX: Duration = Duration::from_secs(10);

/// Reports that a test, or a part of it, is skipped: one line for each test, with the first reason. Call it on the
/// test's own thread, which has its name. The line is visible although the test passes: only the output of macros is
/// captured.
pub fn skipped(why: impl fmt::Display) {
    thread_local!(static REPORTED: Cell<bool> = const { Cell::new(false) });
    if !REPORTED.replace(true) {
        let why = why.to_string().trim().replace('\n', " ");
        let line = format!("SKIPPED {}: {why}\n", thread::current().name().unwrap_or("a test"));
        let _ = io::stderr().write_all(line.as_bytes());
    }
}

/// The top directory of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/harness")
}

/// A program of this workspace, for [`Command::new`].
#[derive(Debug, Clone, Copy)]
pub struct Binary;

impl AsRef<OsStr> for Binary {
    fn as_ref(&self) -> &OsStr {
        static FOUND: LazyLock<PathBuf> = LazyLock::new(|| built("cinnabar"));
        FOUND.as_os_str()
    }
}

/// A binary of this workspace. Cargo puts them above the directory `deps`, where tests and benchmarks lie.
///
/// # Panics
/// If it was not built.
pub fn built(name: &str) -> PathBuf {
    let directory = env::var_os(BINARIES).map(PathBuf::from).unwrap_or_else(|| {
        let own = env::current_exe().expect("a running program has a path");
        let directory = own.parent().expect("it lies in a directory");
        if directory.ends_with("deps") { directory.with_file_name("") } else { directory.to_owned() }
    });
    let path = directory.join(name);
    assert!(
        path.exists(),
        "{} is missing: `cargo build --workspace --bins` makes it, or set {BINARIES}",
        path.display()
    );
    path
}

/// Are programs started in their own process groups?
static APART: AtomicBool = AtomicBool::new(false);

/// From now on a signal to this program's process group does not reach the programs that it starts: they can outlive
/// it.
pub fn start_apart() {
    APART.store(true, Ordering::Relaxed);
}

/// A program that can be started several times.
#[derive(Debug, Clone)]
pub struct Program {
    /// Name for messages and for the log file.
    pub name: String,
    /// Program and arguments.
    pub command: Vec<PathBuf>,
    /// Environment variables in addition to the test's own.
    pub env: Vec<(String, String)>,
    /// Log file for standard output and standard error; a second start appends.
    pub log: PathBuf,
}

impl Program {
    /// The binary under test with these arguments; its log is in `directory`.
    pub fn cinnabar<A: AsRef<OsStr>>(name: &str, args: impl IntoIterator<Item = A>, directory: &Path) -> Self {
        Self::built("cinnabar", name, args, directory)
    }

    /// A program of this workspace with these arguments; its log is in `dir`.
    pub fn built<A: AsRef<OsStr>>(program: &str, name: &str, args: impl IntoIterator<Item = A>, dir: &Path) -> Self {
        Self { name: name.to_owned(), ..Self::other(&built(program), args, dir.join(format!("{name}.log"))) }
    }

    /// Another program.
    pub fn other<A: AsRef<OsStr>>(program: &Path, args: impl IntoIterator<Item = A>, log: PathBuf) -> Self {
        let name = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let args = args.into_iter().map(|arg| PathBuf::from(arg.as_ref()));
        Self { name, command: [program.to_owned()].into_iter().chain(args).collect(), env: Vec::new(), log }
    }

    /// Starts it.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(&self) -> Child {
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let offset = log.metadata().unwrap().len();
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).envs(self.env.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        if APART.load(Ordering::Relaxed) {
            command.process_group(0);
        }
        let child = command.spawn().unwrap_or_else(|error| panic!("{} does not start: {error}", self.name));
        Child { name: self.name.clone(), log: self.log.clone(), offset, child, ended: None }
    }
}

/// A running process.
#[derive(Debug)]
pub struct Child {
    name: String,
    log: PathBuf,
    /// Start of this run's output in the log.
    offset: u64,
    child: std::process::Child,
    ended: Option<ExitStatus>,
}

impl Child {
    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Its exit status; `None` while it runs.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().expect("our own child can be waited for");
        }
        self.ended
    }

    /// Waits until it ends by itself; `None` if it still runs at the time limit.
    pub fn wait(&mut self, bound: Duration) -> Option<ExitStatus> {
        poll(bound, || self.ended())
    }

    /// Kills it with SIGKILL and waits for its end, also if it is paused.
    pub fn kill_9(&mut self) {
        self.signal(Signal::KILL);
        assert!(self.wait(KERNEL_MAX).is_some(), "{} survived SIGKILL", self.name);
    }

    /// Sends SIGTERM and waits for its end.
    ///
    /// Returns its exit code; `None` if a signal ended it.
    ///
    /// # Panics
    /// If it still runs at the time limit.
    pub fn terminate(&mut self, bound: Duration) -> Option<i32> {
        self.signal(Signal::TERM);
        let ended = self.wait(bound);
        ended.unwrap_or_else(|| panic!("{} does not end within {bound:?} of SIGTERM", self.name)).code()
    }

    /// Pauses it until [`Child::resume`]; its sockets stay open.
    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
        assert!(poll(KERNEL_MAX, || (self.state()? == 'T').then_some(())).is_some(), "{} runs on", self.name);
    }

    /// Resumes it after a pause.
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
    }

    /// Sends a signal; does nothing after its end, because another process may have the same id by then.
    pub fn signal(&mut self, signal: Signal) {
        if self.ended().is_none() {
            let id = i32::try_from(self.id()).ok().and_then(Pid::from_raw).expect("a process id is a positive number");
            kill_process(id, signal).expect("our own child can be signalled");
        }
    }

    /// The kernel's letter for its state: R, S, D, T, Z.
    fn state(&self) -> Option<char> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.id())).ok()?;
        // The name before the state may contain any character, so the last parenthesis counts.
        stat.rsplit_once(") ")?.1.chars().next()
    }

    /// Output of this run so far.
    pub fn output(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        let from = usize::try_from(self.offset).expect("a log fits into memory").min(bytes.len());
        String::from_utf8_lossy(&bytes[from..]).into_owned()
    }

    /// Waits until it writes a line that contains this text, and returns the line.
    ///
    /// # Panics
    /// If it ends or the time limit is reached before.
    pub fn await_line(&mut self, text: &str, bound: Duration) -> String {
        self.await_that(&format!("a line with {text:?}"), bound, |child| {
            child.output().lines().find(|line| line.contains(text)).map(ToOwned::to_owned)
        })
    }

    /// Waits until `ask` returns an answer.
    ///
    /// # Panics
    /// If it ends or the time limit is reached before.
    pub fn await_that<T>(&mut self, what: &str, bound: Duration, mut ask: impl FnMut(&Self) -> Option<T>) -> T {
        let deadline = Deadline::after(bound);
        loop {
            let ended = self.ended();
            if let Some(answer) = poll(deadline.left().min(Duration::from_millis(200)), || ask(self)) {
                return answer;
            }
            assert!(ended.is_none(), "{} exited with {ended:?} before {what}\n{}", self.name, self.tail());
            assert!(!deadline.passed(), "{}: {what}: not within {bound:?}\n{}", self.name, self.tail());
        }
    }

    /// The last lines of its log.
    pub fn tail(&self) -> String {
        let text = self.output();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|ended| ended.is_none()) {
            // Both fail only for a child that has already ended.
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        if thread::panicking() {
            eprintln!("=== the end of {}'s log ===\n{}", self.name, self.tail());
        }
    }
}

/// The error of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failed {
    /// Its exit code; `None` if a signal ended it, as at the time limit.
    pub code: Option<i32>,
    /// Its output on standard error.
    pub stderr: String,
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "exit code {:?}: {}", self.code, self.stderr.trim_end())
    }
}

impl std::error::Error for Failed {}

/// Path of a program, if it is installed.
pub fn installed(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path).map(|directory| directory.join(program)).find(|path| path.is_file())
}

/// Runs a command to its end and returns its standard output.
///
/// # Errors
/// If it fails, or if it does not end within the time limit and is killed.
pub fn run(command: &mut Command, bound: Duration) -> Result<String, Failed> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    // Read while the command runs: a full pipe would block it.
    let (out, err) = (drain(child.stdout.take().unwrap()), drain(child.stderr.take().unwrap()));
    let ended = poll(bound, || child.try_wait().unwrap());
    if ended.is_none() {
        let _ = child.kill();
        let _ = child.wait();
    }
    let (out, stderr) = (out.join().unwrap(), err.join().unwrap());
    match ended {
        Some(status) if status.success() => Ok(out),
        Some(status) => Err(Failed { code: status.code(), stderr }),
        None => Err(Failed { code: None, stderr: format!("not within {bound:?}\n{stderr}") }),
    }
}

/// Reads a pipe to its end on a separate thread.
fn drain(mut pipe: impl Read + Send + 'static) -> JoinHandle<String> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.read_to_end(&mut bytes).expect("a pipe can be read");
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::super::ports::Directory;
    use super::*;

    const SOON: Duration = Duration::from_secs(20);

    /// A shell script instead of the binary: these tests are about the guard.
    fn script(directory: &Directory, text: &str) -> Program {
        let command = ["sh", "-c", text].map(PathBuf::from).to_vec();
        Program { name: "script".to_owned(), command, env: Vec::new(), log: directory.join("script.log") }
    }

    fn exists(id: u32) -> bool {
        Path::new(&format!("/proc/{id}")).exists()
    }

    #[test]
    fn a_child_does_not_outlive_its_guard() {
        let directory = Directory::new();
        let child = script(&directory, "echo here; exec sleep 600").start();
        let id = child.id();
        assert!(exists(id));
        drop(child);
        assert!(!exists(id));
    }

    #[test]
    fn a_termination_gives_the_exit_code_and_a_kill_does_not() {
        let directory = Directory::new();
        let program = script(&directory, "trap 'echo bye; exit 7' TERM; echo up; while :; do sleep 0.05; done");
        let mut child = program.start();
        child.await_line("up", SOON);
        assert_eq!(child.terminate(SOON), Some(7));
        assert!(child.output().contains("bye"));
        let mut again = program.start();
        again.await_line("up", SOON);
        assert!(!again.output().contains("bye"), "the log of the life before is not this one's");
        again.kill_9();
        assert_eq!(again.ended().unwrap().signal(), Some(9));
        // Another process may have this id now, so no signal is sent.
        again.signal(Signal::KILL);
    }

    #[test]
    fn a_paused_child_does_nothing_until_it_is_resumed() {
        let directory = Directory::new();
        let mut child = script(&directory, "while :; do echo beat; sleep 0.01; done").start();
        child.await_line("beat", SOON);
        child.pause();
        let paused = child.output().len();
        thread::sleep(Duration::from_millis(100));
        assert_eq!(child.output().len(), paused);
        child.resume();
        assert!(poll(SOON, || (child.output().len() > paused).then_some(())).is_some());
        child.pause();
        child.kill_9();
    }

    /// The message of a panic on a separate thread, so that this test's directory is not kept for it.
    fn last_words(panics: impl FnOnce() + Send + 'static) -> String {
        *thread::spawn(panics).join().unwrap_err().downcast().unwrap()
    }

    #[test]
    fn waiting_for_a_child_that_ended_fails_with_its_last_output() {
        let directory = Directory::new();
        let mut child = script(&directory, "echo last words").start();
        let stderr = last_words(move || drop(child.await_line("never", SOON)));
        assert!(stderr.contains("before a line with \"never\"\nlast words"), "{stderr}");
    }

    #[test]
    fn waiting_for_an_answer_times_out() {
        let directory = Directory::new();
        let mut child = script(&directory, "exec sleep 600").start();
        let stderr = last_words(move || child.await_that("an answer", Duration::from_millis(50), |_| None));
        assert!(stderr.contains("script: an answer: not within 50ms"), "{stderr}");
    }

    #[test]
    fn the_binary_under_test_runs_and_fails_with_its_code() {
        let version = run(Command::new(BINARY).arg("--version"), SOON).unwrap();
        assert!(version.starts_with("cinnabar "), "{version}");
        let failed = run(Command::new(BINARY).arg("--no-such-option"), SOON).unwrap_err();
        assert!(failed.code == Some(2) && failed.stderr.contains("no-such-option"), "{failed:?}");
        let endless = run(Command::new("sleep").arg("600"), Duration::from_millis(50)).unwrap_err();
        assert!(endless.code.is_none() && endless.stderr.contains("not within"), "{endless:?}");
    }
}
