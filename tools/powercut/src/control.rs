//! The control that must fail: an append-only log in plain sled, acknowledged after `flush()`, with the same power
//! cuts.
//!
//! [`store`] and [`read`] run in their own processes, so that they can be killed, and so that a database that no longer
//! opens ends only them.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::disk::{Cut, Disk, must};
use crate::{Rng, Step, problem};

/// MiB of the control's disk.
const DISK_MIB: u64 = 2048;
/// Time until everything is synced once, and the maximum time from then to the cut, in milliseconds.
const RUN_MS: (u64, u64) = (150, 600);

/// Losses of the control.
#[derive(Debug, Default, Clone, Copy)]
pub struct Lost {
    /// Number of cuts.
    pub cuts: u64,
    /// Number of acknowledged writes.
    pub acked: u64,
    /// Number of acknowledged writes that were missing or wrong.
    pub lost: u64,
    /// Number of cuts after which the database did not open.
    pub closed: u64,
}

fn open(dir: &Path) -> Step<sled::Db> {
    sled::Config::new().path(dir).flush_every_ms(None).open().map_err(problem)
}

/// Bytes of one entry; a reader can compute them, too.
fn value(index: u64) -> Vec<u8> {
    let mut rng = Rng::new(index);
    let bytes = [100, 1024, 4096][rng.below(3) as usize];
    (0..bytes).map(|_| rng.draw() as u8).collect()
}

/// Appends entries, flushes, and prints the last flushed index.
pub fn store(dir: &Path) -> Step<()> {
    let db = open(dir)?;
    let mut out = std::io::stdout().lock();
    let mut rng = Rng::new(1);
    let mut index = 0u64;
    loop {
        for _ in 0..=rng.below(4) {
            index += 1;
            db.insert(index.to_be_bytes(), value(index)).map_err(problem)?;
        }
        db.flush().map_err(problem)?;
        writeln!(out, "{index}")?;
        out.flush()?;
    }
}

/// Prints the last index up to which every entry is there.
pub fn read(dir: &Path) -> Step<()> {
    let db = open(dir)?;
    let mut index = 0u64;
    while let Some(found) = db.get((index + 1).to_be_bytes()).map_err(problem)? {
        if found != value(index + 1) {
            break;
        }
        index += 1;
    }
    println!("{index}");
    Ok(())
}

fn child(verb: &str, dir: &Path) -> Step<Child> {
    let own = std::env::current_exe()?;
    let mut command = Command::new(own);
    Ok(command.arg(verb).arg(dir).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?)
}

/// Runs the control with this number of cuts.
pub fn run(dir: &Path, cuts: u64, rng: &mut Rng, report: &mut impl FnMut(String)) -> Step<Lost> {
    let mut disk = Disk::new(dir, "control", DISK_MIB)?;
    let mut sum = Lost::default();
    for cut in 1..=cuts {
        disk.mount("defaults")?;
        let place: PathBuf = disk.directory().join(cut.to_string());
        let mut writer = child("store", &place)?;
        let output = writer.stdout.take().ok_or_else(|| problem("no standard output"))?;
        let last = thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            lines.filter_map(|line| line.parse::<u64>().ok()).last().unwrap_or_default()
        });
        // The database itself is synced first: only data that `flush()` left in the kernel is lost then.
        thread::sleep(Duration::from_millis(RUN_MS.0));
        must(Command::new("sync").arg("-f").arg(disk.directory()))?;
        thread::sleep(Duration::from_millis(rng.below(RUN_MS.1)));
        disk.cut(Cut::Shutdown).or_else(|_| disk.cut(Cut::Copy))?;
        let _ = writer.kill();
        let _ = writer.wait();
        let acked = last.join().map_err(|_| problem("the control's reader panicked"))?;
        disk.settle(Cut::Shutdown)?;
        disk.mount("defaults")?;
        let out = child("read", &place)?.wait_with_output()?;
        let found = String::from_utf8_lossy(&out.stdout).trim().parse::<u64>().ok();
        let lost = acked.saturating_sub(found.unwrap_or_default());
        report(format!("control {cut:3}: {acked} acknowledged by plain sled, found {found:?}, lost {lost}"));
        sum.cuts += 1;
        sum.acked += acked;
        sum.lost += lost;
        sum.closed += u64::from(found.is_none());
        // This run's directory would only take space from the next run.
        let _ = fs::remove_dir_all(&place);
        disk.settle(Cut::Shutdown)?;
    }
    Ok(sum)
}
