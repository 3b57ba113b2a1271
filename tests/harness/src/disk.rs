//! Small disks that can be filled. Mounting needs root.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::process::{installed, run};

/// Time limit of a mount.
const MOUNT_MAX: Duration = Duration::from_secs(10);

/// A file system in memory. After a drop it disappears as soon as no process uses it.
pub struct Disk(PathBuf);

impl Disk {
    /// Mounts a file system at a directory, which is created.
    ///
    /// # Errors
    /// The reason why nothing can be mounted here.
    pub fn mount(at: &Path, size: &str) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("not root".to_owned());
        }
        installed("mount").ok_or("mount is not installed")?;
        fs::create_dir(at).unwrap();
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", &format!("size={size},mode=0700"), "cinnabar-test"]).arg(at);
        run(&mut command, MOUNT_MAX).map(|_| Self(at.to_owned())).map_err(|failed| failed.stderr)
    }

    /// Changes its size.
    pub fn resize(&self, size: &str) {
        let mut command = Command::new("mount");
        run(command.args(["-o", &format!("remount,size={size}")]).arg(&self.0), MOUNT_MAX).unwrap();
    }

    /// Sets its size to the used bytes plus `free`.
    pub fn leave(&self, free: u64) {
        let found = rustix::fs::statvfs(&self.0).unwrap();
        let used = (found.f_blocks - found.f_bfree) * found.f_frsize;
        self.resize(&(used + free).to_string());
    }

    /// Fills the remaining space with one file.
    pub fn fill(&self) -> PathBuf {
        let path = self.0.join("filler");
        let mut file = File::create(&path).unwrap();
        while file.write_all(&[0; 4096]).is_ok() {}
        path
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The processes may still run; the files left are in a directory that is removed with the test.
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.0), MOUNT_MAX);
    }
}
