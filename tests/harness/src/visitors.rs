//! Visitors who continuously visit several data centers while the system changes.
//!
//! Each visit is a full handshake: no session is resumed. Failures are stored with their data center, name and time.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::closed_loop::histogram;
use crate::deadline::{Stopwatch, eventually};
use crate::visitor::Visitor;

/// Maximum wait for more visits.
const COME_MAX: Duration = Duration::from_secs(60);

/// Results of the visits so far.
#[derive(Debug, Clone)]
pub struct Seen {
    /// Durations of the successful visits, in nanoseconds.
    pub times: Histogram<u64>,
    /// Messages of the failed visits.
    pub failed: Vec<String>,
}

impl Seen {
    /// Number of successful visits.
    pub fn served(&self) -> u64 {
        self.times.len()
    }

    /// Number of all visits.
    pub fn visits(&self) -> u64 {
        self.served() + self.failed.len() as u64
    }
}

/// Continuous visits. They stop when it is dropped.
pub struct Visitors {
    over: Arc<AtomicBool>,
    seen: Arc<Mutex<Seen>>,
    threads: Vec<JoinHandle<()>>,
}

impl Visitors {
    /// Visits each of these places at this interval, with one of these names after the other.
    pub fn come(visitor: &Visitor, places: &[(&'static str, SocketAddr)], names: Vec<String>, every: Duration) -> Self {
        assert!(!names.is_empty(), "visitors come for a name");
        let seen = Seen { times: histogram(), failed: Vec::new() };
        let (over, seen, names) = (Arc::<AtomicBool>::default(), Arc::new(Mutex::new(seen)), Arc::new(names));
        let visits = places.iter().enumerate().map(|(place, (id, at))| {
            let (visitor, over, seen, names) = (visitor.forgetful(), over.clone(), seen.clone(), names.clone());
            let (id, at, begun) = (*id, *at, Stopwatch::start());
            thread::spawn(move || {
                // Places begin at different names, so that together they soon ask for all of them.
                let first = place * names.len() / 7;
                for n in (0_u32..).take_while(|_| !over.load(Ordering::Relaxed)) {
                    let name = &names[(first + n as usize) % names.len()];
                    let visit = Stopwatch::start();
                    let came = visitor.visit(name, at);
                    let took = u64::try_from(visit.elapsed().as_nanos()).unwrap_or(u64::MAX);
                    let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
                    match came {
                        Ok(_) => seen.times.saturating_record(took),
                        Err(error) => {
                            let after = begun.elapsed().as_secs_f64();
                            seen.failed.push(format!("{name} at {id} after {after:.1} s: {error}"));
                        }
                    }
                    drop(seen);
                    thread::sleep((every * (n + 1)).saturating_sub(begun.elapsed()));
                }
            })
        });
        let threads = visits.collect();
        Self { over, seen, threads }
    }

    /// Results so far.
    pub fn seen(&self) -> Seen {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits for more visits; none may have failed so far.
    ///
    /// # Panics
    /// If a visit has failed, or no more visits come.
    pub fn are_served(&self, when: &str) {
        let before = self.seen().visits();
        let places = self.threads.len() as u64;
        eventually(COME_MAX, "visitors come", || (self.seen().visits() > before + 2 * places).then_some(()));
        let seen = self.seen();
        assert!(
            seen.failed.is_empty(),
            "{when}: {} of {} failed: {:#?}",
            seen.failed.len(),
            seen.visits(),
            seen.failed
        );
    }
}

impl Drop for Visitors {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}
