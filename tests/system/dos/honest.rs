//! Honest users: they visit every data center, upload certificates, read the local copy, and operate the system.
//!
//! Each user is a thread that does one action after the other. A user without an answer for a long time counts as not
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
use cinnabar_harness::deadline::{Stopwatch, eventually, poll};
use cinnabar_harness::edge::EdgeFixture;
use cinnabar_harness::history::Outcome;
use cinnabar_harness::https::{Https, trusting};
use cinnabar_harness::process::run;
use cinnabar_harness::report::hundredths;

/// The site that is visited.
pub const HOST: &str = "shop.example";
/// A site with an RSA key, in the same zone.
const RSA_HOST: &str = "rsa.shop.example";
/// Policy of their keys: only some of the data centers may hold them.
pub const POLICY: &str = "region: EU and (not country: FR)";
/// The zone of the uploads, and its domain.
const ZONE: (&str, &str) = ("honest", "honest.example");
/// The namespace that local services read, and its record.
const TABLE: (&str, &str) = ("honest", "service/honest/page");
/// Number of visitors at each data center.
const VISITORS: usize = 2;
/// Time between two visits, and between two reads.
const VISIT_INTERVAL: Duration = Duration::from_millis(40);
/// Time between two visits of the site with an RSA key.
const RSA_INTERVAL: Duration = Duration::from_millis(120);
/// Time between two uploads.
const UPLOAD_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two actions of the operator.
const OPERATE_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum wait of a customer or a local service for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(30);

/// Kinds of actions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A handshake with every check, and a request.
    Visit,
    /// The same with an RSA key.
    RsaVisit,
    /// A new certificate.
    Upload,
    /// Two reads of an edge node's copy of the store, one of them in a namespace.
    Read,
    /// A data center drained or taken back.
    Operate,
}

/// All kinds of actions.
pub const KINDS: [Kind; 5] = [Kind::Visit, Kind::RsaVisit, Kind::Upload, Kind::Read, Kind::Operate];

impl Kind {
    /// Name for the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Visit => "handshake",
            Self::RsaVisit => "RSA handshake",
            Self::Upload => "upload",
            Self::Read => "local read",
            Self::Operate => "operator",
        }
    }
}

/// One action of one user.
struct Action {
    user: usize,
    kind: Kind,
    /// Begin and end of the action, from the start of all users.
    time: Range<Duration>,
    problem: Option<String>,
}

/// Results of the users of one kind in a period.
pub struct UserResults {
    /// Number of successful actions that ended in the period.
    pub served: usize,
    /// Number of failed actions that began in the period.
    pub failed: usize,
    /// Error of the first failed action.
    pub problem: Option<String>,
    /// Durations of the successful actions that began in the period, in ascending order.
    pub times: Vec<Duration>,
}

impl UserResults {
    /// Duration at a quantile, in milliseconds.
    pub fn ms(&self, quantile: f64) -> f64 {
        let place = (self.times.len() as f64 * quantile) as usize;
        let time = self.times.get(place.min(self.times.len().saturating_sub(1)));
        hundredths(time.copied().unwrap_or_default().as_secs_f64() * 1e3)
    }

    /// Duration of the slowest action.
    pub fn longest(&self) -> Duration {
        self.times.last().copied().unwrap_or_default()
    }
}

/// Running honest users. They end when it is dropped.
pub struct Honest {
    clock: Stopwatch,
    actions: Arc<Mutex<Vec<Action>>>,
    over: Arc<AtomicBool>,
    users: Vec<JoinHandle<()>>,
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime starts")
}

/// Requests that upload certificates for new names.
pub fn uploads(fixture: &EdgeFixture, domain: &str, policies: impl Iterator<Item = String>) -> Vec<Bytes> {
    let request = |(n, policy): (usize, String)| {
        let (certificate, key) = fixture.certificate("upload", &[&format!("n{n}.{domain}")], false);
        let read = |path: String| fs::read_to_string(path).unwrap();
        let body = json!({ "certificate": read(certificate), "private_key": read(key), "policy": policy,
            "acknowledge": ["few-holders"] });
        body.to_string().into()
    };
    policies.enumerate().map(request).collect()
}

impl Honest {
    /// Starts users of a running system, with enough uploads for this time.
    pub fn begin(fixture: &EdgeFixture, length: Duration) -> Self {
        fixture.upload("visited", &[HOST], false, POLICY);
        fixture.upload("visited-rsa", &[RSA_HOST], true, POLICY);
        fixture.await_served(HOST);
        fixture.await_served(RSA_HOST);
        let (cluster, voter) = (&fixture.core.cluster, fixture.core.cluster.await_leader(None));
        cluster.operate(&voter, ["namespace", "create", TABLE.0]).unwrap();
        cluster.operate(&voter, ["kv", "put", TABLE.1, "1"]).unwrap();
        let mut all =
            Self { clock: Stopwatch::start(), actions: Arc::default(), over: Arc::default(), users: Vec::new() };
        for edge in &fixture.edges {
            for _ in 0..VISITORS {
                let (visitor, at) = (fixture.visitor().forgetful(), edge.visitors);
                all.employ(Kind::Visit, VISIT_INTERVAL, move || visitor.visit(HOST, at).map(drop));
            }
            let (visitor, at) = (fixture.visitor().forgetful(), edge.visitors);
            all.employ(Kind::RsaVisit, RSA_INTERVAL, move || visitor.visit(RSA_HOST, at).map(drop));
            let (runtime, socket) = (runtime(), edge.dir.join("kv.sock"));
            let store = runtime.block_on(async { Store::over_socket(&socket, ANSWER_MAX) });
            let read = move || {
                let get = |key: &str| runtime.block_on(store.ask(key, &StoreRequest::GetLocal { copy: 0 }));
                match (get("cert/"), get(TABLE.1)) {
                    (Outcome::Read { .. }, Outcome::Read { record: Some(_), .. }) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            };
            eventually(ANSWER_MAX, "the namespace at an edge node", || read().ok());
            all.employ(Kind::Read, VISIT_INTERVAL, read);
        }
        let token = fixture.core.zone(ZONE.0, ZONE.1, &["--keys-max", "100000", "--changes-per-minute", "100000"]);
        // A longer DoS test repeats the uploads, for the same names.
        let count = (length.as_secs_f64() / UPLOAD_INTERVAL.as_secs_f64()) as usize;
        let mut bodies = uploads(fixture, ZONE.1, std::iter::repeat_n(POLICY.to_owned(), count)).into_iter().cycle();
        let (runtime, trust, at) =
            (runtime(), trusting(&fixture.core.directory.join("web.pem")).unwrap(), fixture.core.customers);
        let path = format!("/v1/zones/{}/certificates", ZONE.0);
        all.employ(Kind::Upload, UPLOAD_INTERVAL, move || {
            let (customer, body) = (Https::new(at, trust.clone()), bodies.next().expect("there is one"));
            let answer = runtime.block_on(async { timeout(ANSWER_MAX, customer.post(&path, &token, body)).await });
            match answer.map_err(|_| format!("no answer within {ANSWER_MAX:?}"))? {
                // This certificate was uploaded before.
                Err(refused) if refused.contains("certificate-stored") => Ok(()),
                answer => answer.map(drop),
            }
        });
        let mut actions = ["drain", "undrain"].map(|action| fixture.core.operation(&["dc", action, "nrt"]));
        all.employ(Kind::Operate, OPERATE_INTERVAL, move || {
            actions.reverse();
            run(&mut actions[1], COMMAND_MAX).map(drop).map_err(|failed| failed.to_string())
        });
        all
    }

    fn employ(&mut self, kind: Kind, pause: Duration, mut action: impl FnMut() -> Result<(), String> + Send + 'static) {
        let (clock, actions, over, user) = (self.clock, self.actions.clone(), self.over.clone(), self.users.len());
        self.users.push(thread::spawn(move || {
            while !over.load(Ordering::Relaxed) {
                let begun = clock.elapsed();
                let problem = action().err();
                let done = Action { user, kind, time: begun..clock.elapsed(), problem };
                actions.lock().unwrap_or_else(PoisonError::into_inner).push(done);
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

    /// Results of the users of a kind in a period; all actions of the period must have ended.
    pub fn met(&self, kind: Kind, within: &Range<Duration>) -> UserResults {
        let actions = self.actions.lock().unwrap_or_else(PoisonError::into_inner);
        let of_kind = || actions.iter().filter(|action| action.kind == kind);
        let begun = || of_kind().filter(|action| within.contains(&action.time.start));
        let mut times: Vec<Duration> = begun()
            .filter(|action| action.problem.is_none())
            .map(|action| action.time.end - action.time.start)
            .collect();
        times.sort_unstable();
        UserResults {
            served: of_kind().filter(|action| action.problem.is_none() && within.contains(&action.time.end)).count(),
            failed: begun().filter(|action| action.problem.is_some()).count(),
            problem: begun().find_map(|action| action.problem.clone()),
            times,
        }
    }

    /// Was every user served by an action that began and ended in a period?
    pub fn is_everybody_served(&self, within: &Range<Duration>) -> bool {
        let actions = self.actions.lock().unwrap_or_else(PoisonError::into_inner);
        let served = |action: &Action| {
            action.problem.is_none() && within.start <= action.time.start && action.time.end <= within.end
        };
        (0..self.users.len()).all(|user| actions.iter().any(|action| action.user == user && served(action)))
    }

    /// Waits until every user has had a successful action after `from` that took no longer than `longest` allows;
    /// returns the time from `from` to the last user's action.
    pub fn await_normal(
        &self,
        from: Duration,
        bound: Duration,
        longest: impl Fn(Kind) -> Duration,
    ) -> Option<Duration> {
        let limits = KINDS.map(|kind| (kind, longest(kind)));
        let served = |user: usize| {
            let actions = self.actions.lock().unwrap_or_else(PoisonError::into_inner);
            let quick = |action: &&Action| {
                let limit = limits.iter().find(|(kind, _)| *kind == action.kind).map_or(bound, |(_, limit)| *limit);
                action.problem.is_none() && action.time.end - action.time.start <= limit
            };
            let after = |action: &&Action| action.user == user && action.time.start >= from;
            actions.iter().filter(after).find(quick).map(|action| action.time.end - from)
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
