//! `cinnabar sync`: keeps a file for each certificate that the edge node serves, and HAProxy's crt-list.
//!
//! Flow of a pass: [`source`] fetches what has changed, [`catalog`] derives the lines, [`haproxy`] applies them to the
//! running server or [`check`] tests their files, [`directory`] publishes them, and [`hook`] runs the operator's
//! command. Invariant: a step that fails is repeated in the next pass, and only a complete catalog is published.

mod catalog;
mod check;
mod directory;
mod haproxy;
mod hook;
mod source;
mod stub;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cinnabar_runtime::health::{self, Finding};
use cinnabar_runtime::process::config;
use cinnabar_runtime::telemetry::{self, MetricSpec};
use cinnabar_runtime::{Admin, Env, Health, LogFormat, Shutdown, systemd};
use metrics::{counter, gauge};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::catalog::Entries;
use self::check::Check;
use self::directory::{Directory, LIST};
use self::haproxy::{Haproxy, Process, Uploads};
use self::hook::Hook;
use self::source::Source;
use super::connect::block_on;
use super::edge::SOCKET;
use super::error::{CliError, failed};
use super::report::{Format, print};

/// Longest time between two passes. A pass without work only asks HAProxy for its process id.
const TICK: Duration = Duration::from_secs(1);
/// Pause between two looks at the operator's command, with `--once`.
const HOOK_POLL: Duration = Duration::from_millis(20);
/// Number of certificates that one message names.
const NAMED_MAX: usize = 5;

const CERTIFICATES: &str = "cinnabar_sync_certificates";
const CHANGES: &str = "cinnabar_sync_file_changes_total";
const FAILING: &str = "cinnabar_sync_failing";
const PROBLEMS: &str = "cinnabar_sync_certificate_problems";
const METRICS: [MetricSpec; 4] = [
    (CERTIFICATES, &[], "Certificates that serve a name"),
    (CHANGES, &[], "Files written or removed"),
    (FAILING, &[("step", &["fetch", "publish", "haproxy", "check", "exec"])], "1 while a step fails"),
    (PROBLEMS, &[], "Certificates that are not served as the edge node says"),
];

/// `cinnabar sync`
#[derive(clap::Args)]
pub struct Options {
    /// Unix socket of the edge node. The stubs name it too.
    #[arg(long, visible_alias = "edge-socket", value_name = "PATH", default_value = SOCKET)]
    socket: PathBuf,
    /// Directory for the files `ZONE.ID.pem` and `crt-list`.
    #[arg(long, value_name = "DIR")]
    directory: PathBuf,
    /// HAProxy's `stats socket` with `level admin`. Changes then take effect without a reload, and a file is written
    /// only after HAProxy has accepted it.
    #[arg(long, value_name = "SOCKET")]
    haproxy: Option<PathBuf>,
    /// Program that gets the path of each new content, which is written only if the program exits with 0. For servers
    /// that do not start if they refuse one file.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "haproxy")]
    check: Option<PathBuf>,
    /// Shell command that reloads a server. It runs at the start and after changes, at most every 5 s.
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
    /// Make one pass and exit. It fails unless everything has taken effect.
    #[arg(long)]
    once: bool,
    /// Time between two listings of all certificates. They find the changes that only time causes.
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    interval: u32,
    /// Loopback address for `/metrics`, `/livez` and `/readyz`.
    #[arg(long, value_name = "ADDRESS:PORT", conflicts_with = "once")]
    admin_listen: Option<SocketAddr>,
}

/// The state between two passes.
struct Syncer {
    source: Source,
    directory: Directory,
    /// The lines of the last complete catalog, and its problems; none before the first.
    wanted: Option<(Entries, Vec<String>)>,
    is_published: bool,
    /// HAProxy's socket.
    haproxy: Option<PathBuf>,
    /// The process that has all of `wanted`, except for these problems.
    applied: Option<(Process, Vec<String>)>,
    uploads: Uploads,
    check: Option<Check>,
}

/// Runs `sync`.
pub fn run(options: Options, format: Format) -> Result<(), CliError> {
    let socket = std::path::absolute(&options.socket).map_err(|error| CliError::file(&options.socket, error))?;
    let (haproxy, check) = (options.haproxy.clone(), options.check.clone().map(Check::new));
    let directory = Directory::open(&options.directory, haproxy.is_some() || check.is_some())?;
    block_on(async {
        let (source, uploads) = (Source::new(socket), Uploads::default());
        let syncer =
            Syncer { source, directory, wanted: None, is_published: false, haproxy, applied: None, uploads, check };
        let hook = options.exec.clone().map(Hook::new);
        if options.once { syncer.once(hook, format).await } else { serve(syncer, hook, &options, format).await }
    })
}

async fn serve(syncer: Syncer, hook: Option<Hook>, options: &Options, format: Format) -> Result<(), CliError> {
    let log = if format == Format::Json { LogFormat::Json } else { LogFormat::Text };
    telemetry::init_log(log, telemetry::LOG_FILTER_DEFAULT).map_err(failed)?;
    let shutdown = Shutdown::from_signals().map_err(failed)?;
    let prometheus = telemetry::install_metrics(&shutdown).map_err(failed)?;
    METRICS.iter().for_each(telemetry::register);
    let health = Health::new(shutdown.clone());
    let (ready, readiness) = watch::channel(Err("starting".to_owned()));
    health.watch_ready("sync", readiness);
    if let Some(address) = options.admin_listen {
        let admin = Admin::bind(address, &*Env::system().net).map_err(config)?;
        tokio::spawn(admin.serve(health::router(health.clone(), prometheus)));
    }
    // The crt-list exists, so HAProxy can start, also while the edge node is away.
    systemd::serving(health);
    shutdown.run_or_stop(syncer.follow(hook, Duration::from_secs(options.interval.into()), ready)).await;
    Ok(())
}

impl Syncer {
    async fn once(mut self, hook: Option<Hook>, format: Format) -> Result<(), CliError> {
        self.fetch().await?;
        self.check().await?;
        // The second time finds a reload that has read the files before they were written.
        for _ in 0..2 {
            let applied = self.apply().await;
            self.publish(Duration::ZERO)?;
            applied?;
        }
        if let Some(mut hook) = hook {
            loop {
                match hook.poll(self.directory.changes) {
                    Some(ended) => break ended?,
                    None => sleep(HOOK_POLL).await,
                }
            }
        }
        summary(&self.problems())?;
        let report = json!({
            "certificates": self.source.catalog.certificates.len(), "names": self.source.catalog.names.len(),
            "files_changed": self.directory.changes, "crt_list": self.directory.path(LIST).display().to_string(),
        });
        print(format, &report, None)
    }

    async fn follow(mut self, mut hook: Option<Hook>, interval: Duration, ready: watch::Sender<Finding>) {
        // HAProxy does not start if a file disappears while it works through the crt-list.
        let delay = if self.haproxy.is_some() { interval } else { Duration::ZERO };
        let (mut failures, mut listed) = (Failures::default(), Instant::now());
        loop {
            if listed.elapsed() >= interval {
                self.source.expire();
                self.check.iter_mut().for_each(Check::forget);
                listed = Instant::now();
            }
            let changes = self.directory.changes;
            failures.note("fetch", self.fetch().await);
            failures.note("haproxy", self.apply().await);
            failures.note("check", self.check().await);
            failures.note("publish", self.publish(delay));
            if let Some(hook) = hook.as_mut().filter(|_| self.is_published)
                && let Some(ended) = hook.poll(self.directory.changes)
            {
                failures.note("exec", ended);
            }
            // One customer's certificate does not make the machine unready.
            let _ = ready.send(failures.steps.values().next().cloned().map_or(Ok(String::new()), Err));
            failures.note_problems(self.problems());
            if self.directory.changes > changes {
                tracing::info!(files = self.directory.changes - changes, "files changed");
            }
            counter!(CHANGES).absolute(self.directory.changes);
            self.source.wait(Instant::now() + TICK).await;
        }
    }

    async fn fetch(&mut self) -> Result<(), CliError> {
        if self.source.is_due() {
            self.source.fetch(&mut self.directory).await?;
            let (entries, mut problems) = self.source.catalog.entries();
            problems.extend(self.source.unusable.values().cloned());
            gauge!(CERTIFICATES).set(entries.len() as f64);
            (self.wanted, self.is_published, self.applied) = (Some((entries, problems)), false, None);
        }
        Ok(())
    }

    /// Writes the crt-list, and removes the files that it has not named for `delay`.
    fn publish(&mut self, delay: Duration) -> Result<(), CliError> {
        let Some((entries, _)) = &self.wanted else { return Ok(()) };
        if !self.is_published {
            self.directory.publish(entries)?;
            self.is_published = true;
        }
        self.directory.sweep(delay)
    }

    /// Updates HAProxy after a change, and after its reload or restart.
    async fn apply(&mut self) -> Result<(), CliError> {
        let (Some(socket), Some((entries, _))) = (&self.haproxy, &self.wanted) else { return Ok(()) };
        let applied = self.applied.take();
        let mut haproxy = Haproxy::connect(socket).await?;
        let problems = match applied {
            Some((process, problems)) if haproxy.process.continues(process) => problems,
            _ => {
                self.is_published = false;
                haproxy.apply(&mut self.directory, entries, &mut self.uploads).await?
            }
        };
        self.applied = Some((haproxy.process, problems));
        Ok(())
    }

    /// Writes the contents that the operator's program accepts.
    async fn check(&mut self) -> Result<(), CliError> {
        let (Some(check), Some((entries, _))) = (&mut self.check, &self.wanted) else { return Ok(()) };
        let changes = self.directory.changes;
        let checked = check.apply(&mut self.directory, entries).await;
        self.is_published &= self.directory.changes == changes;
        checked
    }

    fn problems(&self) -> Vec<String> {
        let of_haproxy = self.applied.iter().flat_map(|(_, problems)| problems);
        let of_server = of_haproxy.chain(self.check.iter().flat_map(Check::problems));
        self.wanted.iter().flat_map(|(_, problems)| problems).chain(of_server).cloned().collect()
    }
}

/// The current failures. Each is logged once, when it appears.
#[derive(Default)]
struct Failures {
    steps: BTreeMap<&'static str, String>,
    problems: Vec<String>,
}

impl Failures {
    fn note(&mut self, step: &'static str, result: Result<(), CliError>) {
        gauge!(FAILING, "step" => step).set(f64::from(u8::from(result.is_err())));
        match result.map_err(|error| error.to_string()) {
            Ok(()) if self.steps.remove(step).is_some() => tracing::info!(step, "recovered"),
            Err(error) if self.steps.get(step) != Some(&error) => {
                tracing::warn!(step, %error, "failed; retrying");
                self.steps.insert(step, error);
            }
            _ => {}
        }
    }

    fn note_problems(&mut self, problems: Vec<String>) {
        gauge!(PROBLEMS).set(problems.len() as f64);
        if problems != self.problems
            && let Err(error) = summary(&problems)
        {
            tracing::error!("{error}");
        }
        self.problems = problems;
    }
}

/// One error for the problems of single certificates.
fn summary(problems: &[String]) -> Result<(), CliError> {
    if problems.is_empty() {
        return Ok(());
    }
    let (count, first) = (problems.len(), problems[..problems.len().min(NAMED_MAX)].join("; "));
    Err(CliError::Failed(format!("certificates that are not served as the edge node says: {count}; {first}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_has_its_row() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md")).unwrap();
        assert_eq!(page.matches("\n| `cinnabar_sync_").count(), METRICS.len());
        assert!(METRICS.iter().all(|(name, ..)| page.contains(&format!("\n| `{name}` |"))));
    }
}
