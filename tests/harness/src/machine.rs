//! Data from the kernel: the processor's model, processor time per process, use of memory and disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::Fallible;
use crate::process::{BINARY, run};

/// Maximum time for the binary to print its version.
const VERSION_MAX: Duration = Duration::from_secs(10);
/// The kernel reports processor time in hundredths of a second, on every machine.
const TICKS_PER_SECOND: f64 = 100.0;

/// Model of the processor.
pub fn cpu_model() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    model.map_or("unknown", |(_, name)| name.trim()).to_owned()
}

/// Number of processors.
pub fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The commit from which the measured binary was built, as the binary reports it; with `-dirty` if files differed from
/// it.
pub fn commit() -> Fallible<String> {
    let version = run(Command::new(BINARY).arg("--version"), VERSION_MAX)?;
    let commit = version.rsplit_once('(').and_then(|(_, rest)| rest.split_once(')'));
    Ok(commit.ok_or("the binary does not say its commit")?.0.to_owned())
}

/// Nanoseconds of a clock that all processes of this machine share.
pub fn now_ns() -> u64 {
    nanoseconds(ClockId::Monotonic)
}

/// Nanoseconds of processor time that this thread has used.
pub fn thread_ns() -> u64 {
    nanoseconds(ClockId::ThreadCPUTime)
}

fn nanoseconds(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
}

/// Memory of a process, in MiB; 0 after its end.
pub fn rss_mib(pid: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|rest| rest.trim().trim_end_matches(" kB").parse::<f64>().ok()).unwrap_or(0.0);
    (kib / 1024.0).round()
}

/// Size of a directory on its disk, in MiB.
pub fn disk_mib(directory: &Path) -> f64 {
    let (mut bytes, mut directories) = (0, vec![directory.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => directories.push(entry.path()),
                Ok(found) => bytes += found.blocks() * 512,
                Err(_) => {}
            }
        }
    }
    (bytes as f64 / f64::from(1 << 20) * 10.0).round() / 10.0
}

/// Seconds of processor time that a process has used, including the kernel's time for it; 0 after its end.
pub fn process_seconds(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The name may contain any character; only numbers follow its closing bracket. utime and stime are fields 14 and
    // 15.
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    let ticks = |field: usize| fields.get(field - 3).and_then(|text| text.parse::<f64>().ok()).unwrap_or(0.0);
    (ticks(14) + ticks(15)) / TICKS_PER_SECOND
}

/// Seconds of processor time that the whole machine has used.
pub fn machine_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields: Vec<f64> =
        stat.lines().next().unwrap_or_default().split_whitespace().skip(1).filter_map(|n| n.parse().ok()).collect();
    // user, nice, system, idle, iowait, irq, softirq: all but the two idle ones.
    fields.iter().take(7).enumerate().filter(|(n, _)| *n != 3 && *n != 4).map(|(_, ticks)| ticks).sum::<f64>()
        / TICKS_PER_SECOND
}

/// Measures the processor time of servers, of this process and of all other processes.
pub struct Usage {
    pids: Vec<u32>,
    servers: Vec<f64>,
    own: f64,
    machine: f64,
}

/// Processor time between two moments, in seconds.
#[derive(Debug, Clone)]
pub struct Used {
    /// Each server, in the order in which they were given.
    pub servers: Vec<f64>,
    /// This process: the clients.
    pub own: f64,
    /// Everything else on the machine.
    pub others: f64,
}

impl Usage {
    /// Starts the measurement.
    pub fn begin(pids: &[u32]) -> Self {
        let servers = pids.iter().map(|pid| process_seconds(*pid)).collect();
        Self { pids: pids.to_vec(), servers, own: process_seconds(std::process::id()), machine: machine_seconds() }
    }

    /// Ends the measurement.
    pub fn end(&self) -> Used {
        let now = Self::begin(&self.pids);
        let servers: Vec<f64> = now.servers.iter().zip(&self.servers).map(|(now, then)| now - then).collect();
        let own = now.own - self.own;
        let others = now.machine - self.machine - own - servers.iter().sum::<f64>();
        Used { servers, own, others: others.max(0.0) }
    }
}

/// Time between two readings of the watched processes' memory.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Measures the total memory of several processes.
pub struct Watched {
    before: f64,
    over: Arc<AtomicBool>,
    thread: JoinHandle<f64>,
}

impl Watched {
    /// Starts the measurement.
    pub fn begin(pids: Vec<u32>) -> Self {
        let mib = move || pids.iter().map(|pid| rss_mib(*pid)).sum::<f64>();
        let (before, over) = (mib(), Arc::new(AtomicBool::new(false)));
        let ended = over.clone();
        let thread = thread::spawn(move || {
            let mut most = mib();
            while !ended.load(Ordering::Relaxed) {
                thread::sleep(WATCH_INTERVAL);
                most = most.max(mib());
            }
            most
        });
        Self { before, over, thread }
    }

    /// Ends the measurement: MiB at the beginning, and the maximum since.
    pub fn end(self) -> (f64, f64) {
        self.over.store(true, Ordering::Relaxed);
        (self.before, self.thread.join().expect("reading /proc does not panic"))
    }
}
