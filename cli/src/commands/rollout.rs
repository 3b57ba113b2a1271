//! `cinnabar rollout`: the progress of a staged rollout, and steps by hand (docs/rollouts.md).

use std::time::Duration;

use cinnabar_kv_api::Client;
use cinnabar_kv_api::proto::steer_request::Step;
use cinnabar_kv_api::proto::{RolloutStage, RolloutStatus, SteerRequest};
use cinnabar_runtime::config::DurationMs;
use clap::Subcommand;
use serde_json::{Value, json};

use super::connect::{Connect, block_on};
use super::error::CliError;
use super::people;
use super::report::{Format, LiveOutput, print, print_error, print_text};

/// Pause between two requests of a watch.
const WATCH_PAUSE: Duration = Duration::from_millis(500);

/// `cinnabar rollout ...`
#[derive(Subcommand)]
pub enum Command {
    /// Show the stages of the open or the last rollout, and the health of their nodes.
    Status {
        /// The namespace.
        namespace: String,
        /// Follow it to its end: exit code 0 if it was committed, 1 if it was undone.
        #[arg(long)]
        watch: bool,
    },
    /// Keep the stage from advancing; a failed check still undoes the rollout.
    Pause {
        /// The namespace.
        namespace: String,
    },
    /// End a pause; the bake time begins again.
    Resume {
        /// The namespace.
        namespace: String,
    },
    /// Begin the next stage now, whatever the health; after the last stage, commit.
    Promote {
        /// The namespace.
        namespace: String,
        /// Skip all stages that are left, and commit.
        #[arg(long)]
        full: bool,
    },
    /// Undo the rollout, or end a publish that is still loading.
    Abort {
        /// The namespace.
        namespace: String,
        /// A reason for the history.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Stop waiting for a node that no longer exists. A running node registers again.
    Forget {
        /// The node, as the status names it.
        #[arg(value_name = "ROLE/NAME")]
        node: String,
    },
}

/// Runs a command.
pub fn run(command: Command, connect: &Connect, format: Format) -> Result<(), CliError> {
    block_on(async {
        let client = connect.client()?;
        let (namespace, step, reason) = match command {
            Command::Forget { node } => {
                let index = client.forget_node(&node).await?;
                return print(format, &json!({ "forgotten": node, "index": index }), None);
            }
            Command::Status { namespace, watch } => {
                let status = client.rollout_status(&namespace, 0).await?;
                return match watch {
                    true => follow(&client, &namespace, status.id, format).await,
                    false => print_text(&shown(&namespace, &status, format)),
                };
            }
            Command::Pause { namespace } => (namespace, Step::Pause, None),
            Command::Resume { namespace } => (namespace, Step::Resume, None),
            Command::Promote { namespace, full } => (namespace, if full { Step::Commit } else { Step::Promote }, None),
            Command::Abort { namespace, reason } => (namespace, Step::Abort, reason),
        };
        let RolloutStatus { id, index, .. } = client.rollout_status(&namespace, 0).await?;
        // Only a promotion does harm when it is retried, or when the stage has just changed.
        let expected_index = if step == Step::Promote { index } else { 0 };
        let (step, reason) = (step.into(), reason.unwrap_or_default());
        client.steer_rollout(SteerRequest { namespace: namespace.clone(), id, step, expected_index, reason }).await?;
        print_text(&shown(&namespace, &client.rollout_status(&namespace, id).await?, format))
    })
}

/// Shows a publish until it ends, also across restarts of the voters. Succeeds only if it was committed.
pub async fn follow(client: &Client, namespace: &str, id: u64, format: Format) -> Result<(), CliError> {
    let (mut output, mut last) = (LiveOutput::new(format), None);
    loop {
        match client.rollout_status(namespace, id).await.map_err(CliError::from) {
            Ok(status) => {
                // The passing of time alone is news only on a terminal.
                let news = Some(RolloutStatus { left_ms: 0, ..status.clone() });
                if output.is_terminal() || news != last {
                    output.show(&shown(namespace, &status, format))?;
                }
                last = news;
                match status.state.as_str() {
                    "committed" => return Ok(()),
                    "aborted" => {
                        let reason = people::plain(&status.reason);
                        return Err(CliError::Failed(format!("publish {id} of {namespace} was undone: {reason}")));
                    }
                    _ => {}
                }
            }
            Err(error) if error.may_pass() => {
                if format == Format::Text {
                    print_error(&format!("waiting for the leader: {error}\n"));
                }
                output = LiveOutput::new(format);
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

fn shown(namespace: &str, status: &RolloutStatus, format: Format) -> String {
    if format == Format::Json {
        return format!("{}\n", report(namespace, status));
    }
    let detail = match (status.state.as_str(), status.left_ms.div_ceil(1000)) {
        ("aborted", _) => format!(": {}", people::plain(&status.reason)),
        ("rolling-out", 0) => ": the bake time is over, waiting for healthy reports".to_owned(),
        ("rolling-out", left_s) => {
            format!(": {} of bake time left", people::duration(left_s.saturating_mul(1_000_000)))
        }
        _ => String::new(),
    };
    let mut text = format!("Publish {} of {namespace} is {}{detail}\n", status.id, status.state);
    if !status.stages.is_empty() {
        let head = ["STAGE", "STATE", "BAKE", "NODES", "HEALTHY", "UNHEALTHY", "SILENT"].map(str::to_owned);
        let row = |stage: &RolloutStage| {
            let counts = [stage.nodes, stage.healthy, stage.unhealthy, stage.silent].map(|count| count.to_string());
            [&[people::plain(&stage.name), stage.state.clone(), DurationMs(stage.bake_ms).to_string()][..], &counts[..]]
                .concat()
        };
        // The leader keeps no counts of a rollout that has ended.
        let columns = if matches!(status.state.as_str(), "committed" | "aborted") { 3 } else { head.len() };
        let rows = [head.to_vec()].into_iter().chain(status.stages.iter().map(row));
        text += &people::table(&rows.map(|row| row[..columns].to_vec()).collect::<Vec<_>>());
    }
    text.extend(status.stages.iter().flat_map(|stage| &stage.problems).map(|line| people::plain(line) + "\n"));
    text
}

fn report(namespace: &str, status: &RolloutStatus) -> Value {
    let stage = |stage: &RolloutStage| {
        json!({
            "name": stage.name, "state": stage.state, "bake_ms": stage.bake_ms, "nodes": stage.nodes,
            "healthy": stage.healthy, "unhealthy": stage.unhealthy, "silent": stage.silent, "problems": stage.problems,
        })
    };
    json!({
        "namespace": namespace, "id": status.id, "state": status.state, "index": status.index, "reason": status.reason,
        "left_ms": status.left_ms, "stages": status.stages.iter().map(stage).collect::<Vec<_>>(),
    })
}
