//! The process's own memory: kept out of core dumps, from debuggers and from swap.
//!
//! Flow: every process and command that opens a secret calls [`protect`] first. Invariant: a protection that fails is
//! reported, never ignored: [`MemoryReport`] has a line for each. Memory is locked only if no limit on locked memory
//! applies: under a limit that is sufficient today, a later allocation would end the process.

use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{DumpableBehavior, Resource, Rlimit, getrlimit, set_dumpable_behavior, setrlimit};
use rustix::thread::{CapabilitySet, capabilities, disable_transparent_huge_pages};

use crate::simulation;

/// Result of each protection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("no core file: {no_core_file}; not dumpable: {not_dumpable}; locked in memory: {locked}")]
pub struct MemoryReport {
    /// RLIMIT_CORE is 0: the kernel writes no core file.
    pub no_core_file: Outcome,
    /// Not dumpable: no core goes to a handler either, and processes of the same user cannot attach.
    pub not_dumpable: Outcome,
    /// All pages, present and future, stay out of swap once they are touched.
    pub locked: Outcome,
}

/// Result of one protection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum Outcome {
    /// It holds.
    #[display("yes")]
    Done,
    /// The kernel refused.
    #[display("NO ({_0})")]
    Refused(Errno),
    /// The limit on locked memory, in bytes, would end the process later, so nothing was locked.
    #[display(
        "NO (the limit on locked memory is {_0} bytes; give CAP_IPC_LOCK or LimitMEMLOCK=infinity, or encrypt the swap)"
    )]
    Limited(u64),
}

impl MemoryReport {
    /// Is every protection active?
    pub fn is_complete(&self) -> bool {
        [self.no_core_file, self.not_dumpable, self.locked].iter().all(|outcome| *outcome == Outcome::Done)
    }

    /// Logs the report: as a warning unless every protection is active.
    pub fn log(&self) {
        if self.is_complete() {
            tracing::info!(protected = %self, "memory");
        } else {
            tracing::warn!(protected = %self, "memory is only partly protected");
        }
    }
}

impl From<Result<(), Errno>> for Outcome {
    fn from(result: Result<(), Errno>) -> Self {
        result.map_or_else(Self::Refused, |()| Self::Done)
    }
}

/// Protects this process's memory as far as the system allows. Once is enough, before the first secret; children do not
/// inherit the lock.
pub fn protect() -> MemoryReport {
    if simulation::is_on() {
        // The simulator's memory contains no real secrets.
        return MemoryReport { no_core_file: Outcome::Done, not_dumpable: Outcome::Done, locked: Outcome::Done };
    }
    MemoryReport {
        no_core_file: setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).into(),
        not_dumpable: set_dumpable_behavior(DumpableBehavior::NotDumpable).into(),
        locked: lock(),
    }
}

/// Makes the kernel give this process only small pages from now on. A huge page stays in memory as a whole while a few
/// of its bytes are in use, and a process with many threads and connections uses a few bytes of many pages. For
/// processes whose memory use matters more than a few percent of their speed.
pub fn use_small_pages() {
    if simulation::is_on() {
        return;
    }
    if let Err(error) = disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable huge pages");
    }
}

fn lock() -> Outcome {
    let limit = getrlimit(Resource::Memlock);
    // An administrator sets the hard limit, so the process may use all of it.
    let raised = limit.maximum.is_none()
        && (limit.current.is_none() || setrlimit(Resource::Memlock, Rlimit { current: None, ..limit }).is_ok());
    let capable = capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK));
    if !raised && !capable {
        return Outcome::Limited(limit.current.unwrap_or(0));
    }
    // ONFAULT: address space that an allocator or a thread's stack only reserves must not become memory.
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT).into()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rustix::thread::set_capabilities;

    use super::*;

    const CHILD: &str = "CINNABAR_TEST_MEMORY_CHILD";

    /// Is this the child? Runs the test again in a separate process, since its effects hold for the whole process.
    fn is_child(test: &str) -> bool {
        if std::env::var_os(CHILD).is_some() {
            return true;
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", "--nocapture", test]).env(CHILD, "1").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.contains("1 passed"), "{text}");
        false
    }

    fn line(file: &str, name: &str) -> String {
        let text = std::fs::read_to_string(file).unwrap();
        text.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("no {name} in {text}")).to_owned()
    }

    #[test]
    fn a_protected_process_leaves_no_core_and_the_report_is_true() {
        if !is_child("memory::tests::a_protected_process_leaves_no_core_and_the_report_is_true") {
            return;
        }
        let core = getrlimit(Resource::Core);
        setrlimit(Resource::Core, Rlimit { current: core.maximum, ..core }).unwrap();
        let report = protect();
        let limit = line("/proc/self/limits", "Max core file size");
        assert_eq!(limit.split_whitespace().skip(4).take(2).collect::<Vec<_>>(), ["0", "0"]);
        assert_eq!((report.no_core_file, report.not_dumpable), (Outcome::Done, Outcome::Done));
        assert_eq!(rustix::process::dumpable_behavior().unwrap(), DumpableBehavior::NotDumpable);
        let locked = line("/proc/self/status", "VmLck:");
        assert_eq!(report.locked == Outcome::Done, !locked.contains(" 0 kB"), "{report}: {locked}");
        assert_eq!(report.is_complete(), !report.to_string().contains("NO"));
        // Memory that is asked for later is still given.
        let later = vec![1_u8; 256 << 20];
        assert_eq!(later.iter().step_by(4096).map(|byte| u32::from(*byte)).sum::<u32>(), 1 << 16);
    }

    #[test]
    fn under_a_limit_nothing_is_locked_and_the_report_shows_it() {
        if !is_child("memory::tests::under_a_limit_nothing_is_locked_and_the_report_shows_it") {
            return;
        }
        let mut sets = capabilities(None).unwrap();
        for set in [&mut sets.effective, &mut sets.permitted] {
            set.remove(CapabilitySet::IPC_LOCK | CapabilitySet::SYS_RESOURCE);
        }
        setrlimit(Resource::Memlock, Rlimit { current: Some(64 << 10), maximum: Some(1 << 20) }).unwrap();
        set_capabilities(None, sets).unwrap();
        let report = protect();
        assert_eq!(report.locked, Outcome::Limited(64 << 10));
        assert!(!report.is_complete() && report.to_string().contains("65536 bytes"), "{report}");
        assert!(line("/proc/self/status", "VmLck:").contains(" 0 kB"));
    }
}
