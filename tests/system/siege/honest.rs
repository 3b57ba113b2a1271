//! Honest users: they visit every data centre, upload certificates, read the local copy, and operate the system.
//!
//! Each user is a thread that does one act after the other. A user without an answer for a long time counts as not
//! served.

use std::fs;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use cinnabar_harness::authority::COMMAND_MAX;
use cinnabar_harness::client::{Store, StoreRequest};
use cinnabar_harness::deadline::{Stopwatch, poll};
use cinnabar_harness::edge::EdgeRig;
use cinnabar_harness::history::Outcome;
use cinnabar_harness::https::{Https, trusting};
use cinnabar_harness::process::run;
use cinnabar_harness::report::hundredths;

/// The site that is visited.
pub const HOST: &str = "shop.example";
/// Policy of its key: only some of the data centres may hold it.
pub const POLICY: &str = "region: EU and (not country: FR)";
/// The zone of the uploads, and its domain.
const ZONE: (&str, &str) = ("honest", "honest.example");
/// Number of visitors at each data centre.
const VISITORS: usize = 2;
/// Time between two visits, and between two reads.
const VISIT_EVERY: Duration = Duration::from_millis(40);
/// Time between two uploads.
const UPLOAD_EVERY: Duration = Duration::from_millis(200);
/// Time between two acts of the operator.
const OPERATE_EVERY: Duration = Duration::from_millis(400);
/// Maximum wait of a customer or a local service for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Kinds of acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A handshake with every check, and a request.
    Visit,
    /// A new certificate.
    Upload,
    /// A read of an edge node's copy of the store.
    Read,
    /// A data centre drained or taken back.
    Operate,
}

/// All kinds of acts.
pub const KINDS: [Kind; 4] = [Kind::Visit, Kind::Upload, Kind::Read, Kind::Operate];

impl Kind {
    /// Name for the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Visit => "handshake",
            Self::Upload => "upload",
            Self::Read => "local read",
            Self::Operate => "operator",
        }
    }
}

/// One act of one user.
struct Act {
    user: usize,
    kind: Kind,
    /// Begin and end of the act, from the start of all users.
    time: Range<Duration>,
    problem: Option<String>,
}

/// Results of the users of one kind in a period.
pub struct UserResults {
    /// Number of successful acts that ended in the period.
    pub served: usize,
    /// Number of failed acts that began in the period.
    pub failed: usize,
    /// Error of the first failed act.
    pub problem: Option<String>,
    /// Durations of the successful acts that began in the period, in ascending order.
    pub times: Vec<Duration>,
}

impl UserResults {
    /// Duration at a quantile, in milliseconds.
    pub fn ms(&self, quantile: f64) -> f64 {
        let place = (self.times.len() as f64 * quantile) as usize;
        let time = self.times.get(place.min(self.times.len().saturating_sub(1)));
        hundredths(time.copied().unwrap_or_default().as_secs_f64() * 1e3)
    }

    /// Duration of the slowest act.
    pub fn longest(&self) -> Duration {
        self.times.last().copied().unwrap_or_default()
    }
}

/// Running honest users. They end when it is dropped.
pub struct Honest {
    clock: Stopwatch,
    acts: Arc<Mutex<Vec<Act>>>,
    over: Arc<AtomicBool>,
    users: Vec<JoinHandle<()>>,
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime starts")
}

/// Requests that upload certificates for new names.
pub fn uploads(rig: &EdgeRig, domain: &str, policies: impl Iterator<Item = String>) -> Vec<Bytes> {
    let request = |(n, policy): (usize, String)| {
        let (certificate, key) = rig.certificate("upload", &[&format!("n{n}.{domain}")], false);
        let read = |path: String| fs::read_to_string(path).unwrap();
        let body = json!({ "certificate": read(certificate), "private_key": read(key), "policy": policy,
            "acknowledge": ["few-holders"] });
        body.to_string().into()
    };
    policies.enumerate().map(request).collect()
}

impl Honest {
    /// Starts users of a running system, with enough uploads for this time.
    pub fn begin(rig: &EdgeRig, length: Duration) -> Self {
        rig.upload("visited", &[HOST], false, POLICY);
        rig.await_served(HOST);
        let mut all = Self { clock: Stopwatch::start(), acts: Arc::default(), over: Arc::default(), users: Vec::new() };
        for edge in &rig.edges {
            for _ in 0..VISITORS {
                let (visitor, at) = (rig.visitor().forgetful(), edge.visitors);
                all.employ(Kind::Visit, VISIT_EVERY, move || visitor.visit(HOST, at).map(drop));
            }
            let (runtime, socket) = (runtime(), edge.dir.join("kv.sock"));
            let store = runtime.block_on(async { Store::over_socket(&socket, ANSWER_MAX) });
            all.employ(Kind::Read, VISIT_EVERY, move || {
                match runtime.block_on(store.ask("cert/", &StoreRequest::GetLocal { copy: 0 })) {
                    Outcome::Read { .. } => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
        }
        let token = rig.rig.zone(ZONE.0, ZONE.1, &["--keys-max", "100000", "--changes-per-minute", "100000"]);
        // A longer siege repeats the uploads, for the same names.
        let count = (length.as_secs_f64() / UPLOAD_EVERY.as_secs_f64()) as usize;
        let mut bodies = uploads(rig, ZONE.1, std::iter::repeat_n(POLICY.to_owned(), count)).into_iter().cycle();
        let (runtime, trust, at) = (runtime(), trusting(&rig.rig.folder.join("web.pem")).unwrap(), rig.rig.customers);
        let path = format!("/v1/zones/{}/certificates", ZONE.0);
        all.employ(Kind::Upload, UPLOAD_EVERY, move || {
            let (customer, body) = (Https::new(at, trust.clone()), bodies.next().expect("there is one"));
            let answer = runtime.block_on(async { timeout(ANSWER_MAX, customer.post(&path, &token, body)).await });
            match answer.map_err(|_| format!("no answer within {ANSWER_MAX:?}"))? {
                // This certificate was uploaded before.
                Err(refused) if refused.contains("certificate-stored") => Ok(()),
                answer => answer.map(drop),
            }
        });
        let mut acts = ["drain", "undrain"].map(|act| rig.rig.operation(&["dc", act, "nrt"]));
        all.employ(Kind::Operate, OPERATE_EVERY, move || {
            acts.reverse();
            run(&mut acts[1], COMMAND_MAX).map(drop).map_err(|failed| failed.to_string())
        });
        all
    }

    fn employ(&mut self, kind: Kind, pause: Duration, mut act: impl FnMut() -> Result<(), String> + Send + 'static) {
        let (clock, acts, over, user) = (self.clock, self.acts.clone(), self.over.clone(), self.users.len());
        self.users.push(thread::spawn(move || {
            while !over.load(Ordering::Relaxed) {
                let begun = clock.elapsed();
                let problem = act().err();
                let done = Act { user, kind, time: begun..clock.elapsed(), problem };
                acts.lock().unwrap_or_else(PoisonError::into_inner).push(done);
                thread::sleep(pause);
            }
        }));
    }

    /// Time since the start of the users.
    pub fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Lets the users work for a while; returns the time afterwards.
    pub fn wait(&self, length: Duration) -> Duration {
        thread::sleep(length);
        self.now()
    }

    /// Results of the users of a kind in a period; all acts of the period must have ended.
    pub fn met(&self, kind: Kind, within: &Range<Duration>) -> UserResults {
        let acts = self.acts.lock().unwrap_or_else(PoisonError::into_inner);
        let of_kind = || acts.iter().filter(|act| act.kind == kind);
        let begun = || of_kind().filter(|act| within.contains(&act.time.start));
        let mut times: Vec<Duration> =
            begun().filter(|act| act.problem.is_none()).map(|act| act.time.end - act.time.start).collect();
        times.sort_unstable();
        UserResults {
            served: of_kind().filter(|act| act.problem.is_none() && within.contains(&act.time.end)).count(),
            failed: begun().filter(|act| act.problem.is_some()).count(),
            problem: begun().find_map(|act| act.problem.clone()),
            times,
        }
    }

    /// Was every user served by an act that began and ended in a period?
    pub fn is_everybody_served(&self, within: &Range<Duration>) -> bool {
        let acts = self.acts.lock().unwrap_or_else(PoisonError::into_inner);
        let served = |act: &Act| act.problem.is_none() && within.start <= act.time.start && act.time.end <= within.end;
        (0..self.users.len()).all(|user| acts.iter().any(|act| act.user == user && served(act)))
    }

    /// Waits until every user has had a successful act after `from` that took no longer than `longest` allows; returns
    /// the time from `from` to the last user's act.
    pub fn await_normal(
        &self,
        from: Duration,
        bound: Duration,
        longest: impl Fn(Kind) -> Duration,
    ) -> Option<Duration> {
        let limits = KINDS.map(|kind| (kind, longest(kind)));
        let served = |user: usize| {
            let acts = self.acts.lock().unwrap_or_else(PoisonError::into_inner);
            let quick = |act: &&Act| {
                let limit = limits.iter().find(|(kind, _)| *kind == act.kind).map_or(bound, |(_, limit)| *limit);
                act.problem.is_none() && act.time.end - act.time.start <= limit
            };
            let after = |act: &&Act| act.user == user && act.time.start >= from;
            acts.iter().filter(after).find(quick).map(|act| act.time.end - from)
        };
        poll(bound, || (0..self.users.len()).map(served).collect::<Option<Vec<_>>>()?.into_iter().max())
    }
}

impl Drop for Honest {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        // The users end before the system, so that its end causes them no errors.
        self.users.drain(..).for_each(|user| drop(user.join()));
    }
}
