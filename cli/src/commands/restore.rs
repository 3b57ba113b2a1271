//! `cinnabar cluster restore`: the cluster goes on from a backup, under a new store id.
//!
//! Flow: the first voter takes the backup, the others join it, the authority takes the new store and signs the history
//! that every other node follows. Each step that was done before is skipped, so that the command can be repeated.

use std::time::Duration;

use cinnabar_authority_api::http::MachineView;
use cinnabar_kv_api::proto::AddVoterRequest;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::{COPY_ROLES, VOTER_ROLES};
use cinnabar_runtime::Env;
use serde_json::{Value, json};
use tonic::Code;

use super::authority::{AuthorityArgs, Reply, machines, table_of, take_restored_store};
use super::backup::Signed;
use super::connect::{Connect, block_on};
use super::error::CliError;
use super::report::{Format, print, print_error, print_text};

/// Longest wait for a voter that has just been started, or that elects itself.
const VOTER_WAIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);
/// Pause between two questions for nodes that do not follow yet; machines report every ten seconds.
const FOLLOW_PAUSE: Duration = Duration::from_secs(1);

/// Runs the command. Other nodes have the time `wait` to follow the new store.
pub fn run(
    backup: &Signed,
    addresses: &[String],
    authority: Option<String>,
    wait: Duration,
    connect: &Connect,
    format: Format,
) -> Result<(), CliError> {
    if ![1, 3, 5].contains(&addresses.len()) {
        return Err(CliError::Usage(format!("a cluster has 1, 3 or 5 voters, not {}", addresses.len())));
    }
    let checked = backup.check(Some(connect.tls()?))?;
    let authority = connect.authority(authority);
    let store_id = block_on(begin(backup, addresses, connect))?;
    let mut report = json!({ "store_id": store_id, "replaced": checked["store_id"], "index": checked["index"] });
    let Some(authority) = authority else {
        report["next"] =
            format!("no authority is known: start each replica once with --set follow_store={store_id}").into();
        return print(format, &report, None);
    };
    let taken = take_restored_store(&authority, &store_id).inspect_err(|_| {
        print_error("The voters have the new store, the authority has not accepted it yet: repeat this command.\n");
    })?;
    report["number"] = taken.number.into();
    report["written_back"] = json!(taken.written_back);
    report["lost_count"] = taken.lost_count.into();
    if !wait.is_zero() {
        print_error(&format!(
            "The authority has accepted the new store. Waiting up to {} s for replicas and machines to follow it.\n",
            wait.as_secs()
        ));
    }
    report["not_following"] = await_followers(connect, (&authority, wait), addresses, &store_id)?;
    if format == Format::Json {
        report["lost"] = json!(taken.lost);
        return print(format, &report, None);
    }
    if let Value::Object(written_back) = report["written_back"].take() {
        report.as_object_mut().expect("a report is an object").remove("written_back");
        written_back.into_iter().for_each(|(name, value)| report[format!("written_back_{name}")] = value);
    }
    print(format, &report, None)?;
    if !taken.lost.is_empty() {
        return print_text(&table_of(taken.lost.iter().map(|change| json!(change))));
    }
    Ok(())
}

/// Calls a voter until it answers. It may have been started a moment ago, or have no leader yet.
async fn until_answered<T, F>(mut call: impl FnMut() -> F) -> Result<T, tonic::Status>
where
    F: Future<Output = Result<T, tonic::Status>>,
{
    let clock = Env::system().clock;
    let (until, mut is_said) = (clock.now() + VOTER_WAIT, false);
    loop {
        match call().await {
            Err(status) if may_pass(&status) && clock.now() < until => {
                if !std::mem::replace(&mut is_said, true) {
                    print_error(&format!("Waiting up to {} s for a voter to be ready.\n", VOTER_WAIT.as_secs()));
                }
            }
            answered => return answered,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn may_pass(status: &tonic::Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded)
}

/// Restores the first voter and adds the others; returns the new store's id.
async fn begin(backup: &Signed, addresses: &[String], connect: &Connect) -> Result<String, CliError> {
    let first = connect.client_at(&addresses[0], VOTER_ROLES)?.current_channel();
    let restored = until_answered(|| cinnabar_kv::restore::send(first.clone(), &backup.file, &backup.old_ca)).await;
    let restored = restored.map_err(|status| CliError::status(&status))?;
    for address in &addresses[1..] {
        let added = until_answered(|| {
            let (mut cluster, address) = (ClusterClient::new(first.clone()), address.clone());
            async move { cluster.add_voter(AddVoterRequest { address }).await }
        });
        match added.await {
            Err(status) if status.code() != Code::AlreadyExists => return Err(CliError::status(&status)),
            _ => {}
        }
    }
    Ok(hex::encode(&restored.store_id))
}

/// Waits until the replicas that `--server` names and all machines follow the new store; returns those that do not,
/// each with the reason.
fn await_followers(
    connect: &Connect,
    (authority, wait): (&AuthorityArgs, Duration),
    voters: &[String],
    store_id: &str,
) -> Result<Value, CliError> {
    let clock = Env::system().clock;
    let until = clock.now() + wait;
    loop {
        let mut left = replicas_left(connect, voters, store_id)?;
        left.extend(match machines(authority) {
            Ok(machines) => machines_left(&machines.unwrap_or_default(), store_id),
            Err(error) => vec![format!("the authority does not list its machines: {error}")],
        });
        if left.is_empty() || clock.now() >= until {
            return Ok(left.into());
        }
        std::thread::sleep(FOLLOW_PAUSE);
    }
}

fn replicas_left(connect: &Connect, voters: &[String], store_id: &str) -> Result<Vec<String>, CliError> {
    let replicas = connect.servers().iter().filter(|address| !voters.contains(address));
    block_on(async {
        let mut left = Vec::new();
        for address in replicas {
            match connect.client_at(address, COPY_ROLES)?.status().await {
                Ok(status) if hex::encode(&status.store_id) == store_id && status.health == "ok" => {}
                Ok(status) => {
                    left.push(format!("{address}: store {}, {}", hex::encode(&status.store_id), status.health))
                }
                Err(error) => left.push(format!("{address}: {error}")),
            }
        }
        Ok(left)
    })
}

/// Enrolled machines whose newest report names another store, or that have not reported to this authority process.
/// Revoked ones never follow, and are left out.
fn machines_left(machines: &[Reply<MachineView>], store_id: &str) -> Vec<String> {
    let machines = machines.iter().map(|machine| &machine.body);
    let enrolled = machines.filter(|machine| matches!(machine.state.as_str(), "live" | "unreachable" | "draining"));
    let left = enrolled.filter_map(|MachineView { id, report, .. }| match report {
        Some(report) if report.store_id == store_id => None,
        Some(report) => Some(format!("{id}: store {}", report.store_id)),
        None => Some(format!("{id}: no report yet")),
    });
    left.collect()
}
