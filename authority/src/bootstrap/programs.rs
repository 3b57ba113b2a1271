//! Other programs that the operators' commands run: ours, `ssh`, and those of systemd.

use std::io::Write as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use cinnabar_runtime::process::failed;
use cinnabar_runtime::{Env, ProcessError};
use zeroize::Zeroizing;

/// Pause between two attempts of [`within`].
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Path of one of our programs, which are installed next to each other.
///
/// # Errors
/// It is not there.
pub fn sibling(name: &str) -> Result<PathBuf, ProcessError> {
    let path = std::env::current_exe().map_err(failed)?.with_file_name(name);
    if path.exists() { Ok(path) } else { Err(failed(format!("{}: not found; install it there", path.display()))) }
}

/// Runs a program with these parts as its input, and returns its output. It must read its input before it prints much.
///
/// # Errors
/// The program's name, and what it printed on standard error.
pub fn output(command: &mut Command, input: &[&[u8]]) -> Result<Zeroizing<Vec<u8>>, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| format!("{name}: {error}"))?;
    let mut pipe = child.stdin.take().expect("it is a pipe");
    // A program that ends early reports its own reason.
    let _ = input.iter().try_for_each(|part| pipe.write_all(part));
    drop(pipe);
    let ended = child.wait_with_output().map_err(|error| format!("{name}: {error}"))?;
    match String::from_utf8_lossy(&ended.stderr).trim() {
        _ if ended.status.success() => Ok(Zeroizing::new(ended.stdout)),
        "" => Err(format!("{name}: {}", ended.status)),
        printed => Err(printed.to_owned()),
    }
}

/// The first result of `attempt`; none if there is none within this time.
pub fn within<T>(most: Duration, env: &Env, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().ok()?;
    let end = env.clock.now() + most;
    loop {
        match attempt() {
            None if env.clock.now() < end => runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await }),
            result => return result,
        }
    }
}

/// The option of `cinnabar-issuer issue` for a host name or an address.
pub fn name_option(address: &str) -> &'static str {
    if address.parse::<IpAddr>().is_ok() { "--ip" } else { "--dns" }
}
