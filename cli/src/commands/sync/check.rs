//! The operator's program that decides whether a server can load a file.
//!
//! Invariant: a content is written only after the program has accepted it. A refused content is checked again only
//! after [`Check::forget`], so one customer's chains do not delay every later change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{fs, io};

use tokio::time::{Instant, sleep};

use super::catalog::Entries;
use super::directory::Directory;
use crate::commands::error::CliError;

/// Longest run for one file. Then the program is killed, which counts as a refusal.
const RUN_MAX: Duration = Duration::from_secs(10);
/// Pause between two looks at the program.
const POLL: Duration = Duration::from_millis(2);

/// A program, and the contents that it has refused.
pub struct Check {
    program: PathBuf,
    /// The digest and the message for each file.
    refused: BTreeMap<String, (String, String)>,
}

impl Check {
    /// The program gets the path of a file as its argument.
    pub fn new(program: PathBuf) -> Self {
        Self { program, refused: BTreeMap::new() }
    }

    /// Writes the waiting contents of these entries that the program accepts.
    pub async fn apply(&mut self, directory: &mut Directory, entries: &Entries) -> Result<(), CliError> {
        self.refused.retain(|name, (digest, _)| entries.contains_key(name) && directory.digest(name) == *digest);
        for name in entries.keys() {
            if !directory.is_waiting(name) || self.refused.contains_key(name) {
                continue;
            }
            let (file, content) = (directory.path(&format!(".{name}.check.tmp")), directory.content(name)?);
            let ended = self.run(&file, &content).await;
            let _ = fs::remove_file(&file);
            match ended.map_err(|error| CliError::Failed(format!("--check {}: {error}", self.program.display())))? {
                status if status.success() => directory.accept(name)?,
                status => {
                    let message = format!("{name}: --check refuses it ({status})");
                    self.refused.insert(name.clone(), (directory.digest(name), message));
                }
            }
        }
        Ok(())
    }

    /// Makes the next pass check the refused contents again: the reason may have been temporary.
    pub fn forget(&mut self) {
        self.refused.clear();
    }

    /// A message for each refused content.
    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.refused.values().map(|(_, message)| message)
    }

    async fn run(&self, file: &Path, content: &str) -> io::Result<ExitStatus> {
        fs::write(file, content)?;
        // Standard output is for the report.
        let mut child = Command::new(&self.program).arg(file).stdin(Stdio::null()).stdout(io::stderr()).spawn()?;
        let deadline = Instant::now() + RUN_MAX;
        while Instant::now() < deadline {
            match child.try_wait()? {
                Some(status) => return Ok(status),
                None => sleep(POLL).await,
            }
        }
        child.kill().and_then(|()| child.wait())
    }
}
