//! A clock that tests move.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cinnabar_runtime::Clock;
use tokio::time::Instant;

/// A clock that stands still until a test moves it.
pub struct TestClock {
    started: Instant,
    passed_ms: AtomicU64,
}

impl TestClock {
    pub fn new() -> std::sync::Arc<Self> {
        std::sync::Arc::new(Self { started: Instant::now(), passed_ms: AtomicU64::new(0) })
    }

    /// Lets time pass; returns the time.
    pub fn pass(&self, ms: u64) -> Instant {
        self.passed_ms.fetch_add(ms, Ordering::Relaxed);
        self.now()
    }
}

impl Clock for TestClock {
    fn now(&self) -> Instant {
        self.started + Duration::from_millis(self.passed_ms.load(Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        1_800_000_000_000 + self.passed_ms.load(Ordering::Relaxed)
    }
}
