//! Reports to systemd: this process serves, and then regularly that it is alive.
//!
//! Flow: a process calls [`serving`] once its ports are open. Its unit has `Type=notify` and `WatchdogSec`; without
//! them nothing is sent. Readiness for callers is separate, see `/readyz`: a voter without a cluster serves, and waits.
//! Invariant: a process whose liveness checks fail, or whose runtime is stuck, reports nothing, so that systemd
//! restarts it.

use sd_notify::NotifyState;
use tokio::time::sleep;

use crate::health::Health;
use crate::simulation;

/// Reports within the time of the watchdog: a busy machine may delay some of them.
const REPORTS_PER_PERIOD: u32 = 4;

/// Reports that this process serves, and that it lives for as long as its liveness checks pass. Call it once, inside a
/// tokio runtime.
pub fn serving(health: Health) {
    if simulation::is_on() {
        return;
    }
    report(NotifyState::Ready);
    let Some(period) = sd_notify::watchdog_enabled() else { return };
    // Not tracked: it goes on while the process finishes its work after a signal.
    tokio::spawn(async move {
        loop {
            if health.live().is_ok() {
                report(NotifyState::Watchdog);
            }
            sleep(period / REPORTS_PER_PERIOD).await;
        }
    });
}

fn report(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::*;
    use crate::shutdown::Shutdown;

    /// The process that systemd would have started.
    #[tokio::test(start_paused = true)]
    #[ignore = "entry point of a child process"]
    async fn child_that_serves() {
        if std::env::var_os("DAEMON_TEST_CHILD").is_none() {
            return;
        }
        let (health, lives) = (Health::new(Shutdown::new()), Arc::new(AtomicBool::new(true)));
        let check = lives.clone();
        health.check_live("test", move || {
            if check.load(Ordering::Relaxed) { Ok(String::new()) } else { Err("broken".to_owned()) }
        });
        serving(health);
        sleep(Duration::from_millis(200)).await;
        lives.store(false, Ordering::Relaxed);
        report(NotifyState::Status("broken"));
        sleep(Duration::from_millis(200)).await;
        report(NotifyState::Stopping);
    }

    #[test]
    fn a_process_reports_that_it_serves_and_lives_until_a_check_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        // Only a few reports: they are read after the process has ended, and the socket keeps ten.
        let ended = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "systemd::tests::child_that_serves", "--ignored"])
            .envs([("DAEMON_TEST_CHILD", "1"), ("WATCHDOG_USEC", "200000")])
            .env("NOTIFY_SOCKET", &path)
            .env_remove("WATCHDOG_PID")
            .status();
        assert!(ended.unwrap().success());
        socket.set_nonblocking(true).unwrap();
        let mut received = Vec::new();
        let mut buffer = [0; 256];
        while let Ok(length) = socket.recv(&mut buffer) {
            received.push(String::from_utf8_lossy(&buffer[..length]).trim().to_owned());
        }
        assert_eq!(received[..2], ["READY=1", "WATCHDOG=1"], "{received:?}");
        let broken = received.iter().position(|line| line == "STATUS=broken").unwrap();
        assert_eq!(received[broken + 1..], ["STOPPING=1"], "{received:?}");
    }
}
