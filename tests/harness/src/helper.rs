//! A [`Helper`] is a second process of this program. It reads one JSON object per line and answers in the same way.

use std::io::{BufRead, BufReader, Write};
use std::process::{self, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::Fallible;

/// A second process of this program, started with `--helper`.
#[derive(Clone)]
pub struct Helper {
    pid: u32,
    pipes: Arc<Mutex<Pipes>>,
}

struct Pipes {
    child: process::Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Helper {
    /// Starts the process. It inherits standard error.
    pub fn start() -> Fallible<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.arg("--helper").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (stdin, stdout) = child.stdin.take().zip(child.stdout.take()).ok_or("pipes were asked for")?;
        let pid = child.id();
        Ok(Self { pid, pipes: Arc::new(Mutex::new(Pipes { child, stdin, stdout: BufReader::new(stdout) })) })
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.pid
    }

    /// Sends a request; returns the answer.
    pub async fn ask(&self, question: Value) -> Fallible<Value> {
        let pipes = self.pipes.clone();
        let answer = tokio::task::spawn_blocking(move || -> Fallible<Value> {
            let mut pipes = pipes.lock().map_err(|_| "an earlier question failed")?;
            writeln!(pipes.stdin, "{question}")?;
            let mut line = String::new();
            pipes.stdout.read_line(&mut line)?;
            Ok(serde_json::from_str(&line)?)
        });
        let answer = answer.await??;
        match &answer["error"] {
            Value::Null => Ok(answer),
            error => Err(error.to_string().into()),
        }
    }
}

impl Drop for Pipes {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
