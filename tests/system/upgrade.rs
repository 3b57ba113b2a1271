//! Two versions next to each other, under load: a rolling upgrade as `docs/upgrading.md` describes it, and the
//! behaviour of nodes that were not upgraded.
//!
//! The newer version is this program, started again as a voter or a replica. It calls the same function as the binary,
//! but as a build that reads one more format of log entries. The binary does not read this format.

use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cinnabar_kv::config::ReplicaConfig;
use cinnabar_kv::formats::Build;
use cinnabar_kv::process::{self, EmbeddedReplica};
use cinnabar_kv_api::COMMAND_FORMAT;
use cinnabar_runtime::Env;
use cinnabar_runtime::config::{self, ENV_PREFIX};
use serde::de::DeserializeOwned;

use crate::run::{Run, tree};
use cinnabar_harness::cluster::{Cluster, NODE_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::load::Mix;
use cinnabar_harness::process::Program;
use cinnabar_harness::scale::seed;

/// Environment variable with the role that this program starts as: `voter` or `replica`.
const ROLE: &str = "NEWER_ROLE";
/// Environment variable with the path of its configuration file.
const CONFIG: &str = "NEWER_CONFIG";
/// Time limit of a write with its retries.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of answered writes between two restarts.
const WRITES_BETWEEN: u64 = 20;
/// Part of a node's message about entries and files that it cannot read.
const UPGRADE: &str = "upgrade this node";
/// Part of a voter's message when it begins to write the new format.
const WRITTEN: &str = "every voter reads this format of log entries";

/// Changes the next starts of a node to the newer version.
fn upgraded(program: &mut Program) {
    let [_, role, _, file] = &program.command[..] else { panic!("no role with a configuration: {program:?}") };
    let shown = |path: &Path| path.to_str().expect("a plain name").to_owned();
    program.env = vec![(ROLE.to_owned(), shown(role)), (CONFIG.to_owned(), shown(file))];
    let ours = ["--exact", "upgrade::process", "--ignored", "--nocapture"].map(PathBuf::from);
    program.command = [env::current_exe().unwrap()].into_iter().chain(ours).collect();
}

fn load<T: DeserializeOwned>(path: &str) -> T {
    config::load(Some(path.as_ref()), ENV_PREFIX, &[]).unwrap_or_else(|error| panic!("{error}"))
}

/// This is no test: the other tests start it as a process.
#[test]
#[ignore = "entry point of a child process"]
fn process() {
    let Ok(role) = env::var(ROLE) else { return };
    let file = env::var(CONFIG).unwrap();
    let build = Build { version: "newer".to_owned(), newest_format: COMMAND_FORMAT + 1 };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let ended = runtime.block_on(async {
        match role.as_str() {
            "voter" => process::run_voter(Env::system(), load(&file), build, |_| Ok(())).await,
            "replica" => {
                let conf: ReplicaConfig = load(&file);
                EmbeddedReplica::start(Env::system(), &conf, build, None, |_| {}).await?.run().await
            }
            _ => panic!("no role {role}"),
        }
    });
    if let Err(error) = ended {
        eprintln!("{error}");
        std::process::exit(error.code.into());
    }
}

fn applied(cluster: &Cluster, name: &str) -> Option<u64> {
    cluster.status(name).ok()?["applied_index"].as_u64()
}

/// Stops a node with SIGTERM and starts it as another version; returns after it has caught up.
fn replace(run: &mut Run, name: &str, change: impl FnOnce(&mut Program)) {
    assert_eq!(run.cluster.stop(name), Some(0), "{name} ends in order");
    run.load.await_writes(WRITES_BETWEEN);
    run.cluster.change_program(name, change);
    run.cluster.start(name);
    run.cluster.await_answer(name, "/readyz", 200);
    eventually(NODE_MAX, &format!("{name} has caught up"), || {
        (run.cluster.status(name).ok()?["behind_entries"].as_u64()? < 100).then_some(())
    });
    run.load.await_writes(WRITES_BETWEEN);
}

#[test]
fn a_rolling_upgrade_costs_no_write_and_the_new_format_waits_for_the_last_voter() {
    let seed = seed(37);
    let mix = Mix { short_timeouts: false, deadline: TIMEOUT, clients: 8, ..Mix::SMALL };
    let mut run = Run::begin(tree(Cluster::new(3, seed)), mix, &["relay"], seed);
    let leader = run.cluster.await_leader(None);
    let mut voters = run.cluster.names_of(true);
    voters.sort_by_key(|name| *name == leader);
    let [first, second, last] = &voters[..] else { panic!("{voters:?}") };

    // One replica is not upgraded. Voters of both versions accept writes meanwhile, each as the leader.
    for name in ["relay", first, second] {
        replace(&mut run, name, upgraded);
    }
    // A busy machine may have no quorum for a moment.
    eventually(NODE_MAX, "another voter leads", || {
        run.cluster.operate(second, ["cluster", "transfer-leader", first]).ok()
    });
    run.load.await_writes(WRITES_BETWEEN);
    for name in [first, second] {
        assert!(!run.cluster.child(name).output().contains(WRITTEN), "{last} does not read what {name} writes");
    }
    let reached = applied(&run.cluster, first).unwrap();
    eventually(NODE_MAX, "the older ones follow", || {
        [last, "leaf"].iter().all(|name| applied(&run.cluster, name) >= Some(reached)).then_some(())
    });
    let mut older = None;
    replace(&mut run, last, |program| {
        older = Some(program.clone());
        upgraded(program);
    });
    for name in &voters {
        run.cluster.child(name).await_line(WRITTEN, NODE_MAX);
    }

    // The replica that was not upgraded serves its old records, reports the problem, and continues after its upgrade.
    run.cluster.child("leaf").await_line(UPGRADE, NODE_MAX);
    let stands = applied(&run.cluster, "leaf").unwrap();
    run.load.await_writes(WRITES_BETWEEN);
    assert_eq!(applied(&run.cluster, "leaf"), Some(stands));
    replace(&mut run, "leaf", upgraded);

    // A voter cannot return to the old version: it ends before its state could differ from the others'.
    assert_eq!(run.cluster.stop(last), Some(0));
    run.load.await_writes(WRITES_BETWEEN);
    run.cluster.change_program(last, |program| *program = older.expect("it was changed"));
    run.cluster.launch(last);
    run.cluster.child(last).await_line(UPGRADE, NODE_MAX);
    assert!(run.cluster.child(last).wait(NODE_MAX).is_some_and(|ended| !ended.success()));
    run.cluster.kill_9(last);
    run.cluster.change_program(last, upgraded);
    run.cluster.start(last);

    let checked = run.evaluate("a rolling upgrade");
    assert_eq!(checked.failed_writes(), 0, "a write failed");
}
