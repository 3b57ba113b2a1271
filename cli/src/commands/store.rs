//! The processes of the store, and operators' commands for them: `voter`, `replica`, `cluster`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cinnabar_authority_api::trust::{CaFollower, TRUST_FILE};
use cinnabar_kv::config::{ReplicaConfig, VoterConfig};
use cinnabar_kv::node::Node;
use cinnabar_kv::process::{self, EmbeddedReplica};
use cinnabar_kv_api::proto;
use cinnabar_kv_api::proto::cluster_client::ClusterClient;
use cinnabar_kv_api::proto::kv_client::KvClient;
use cinnabar_kv_api::{VOTER_ROLES, revocations};
pub use cinnabar_runtime::cli::ConfigArgs as Process;
use cinnabar_runtime::cli::seconds;
use cinnabar_runtime::timestamp::rfc3339;
use cinnabar_runtime::{Env, ProcessError, Revocation, Role, Shutdown, Tls};
use clap::Subcommand;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::VERSION;
use super::authority::show;
use super::backup::Signed;
use super::connect::{Connect, block_on};
use super::error::CliError;
use super::report::{Format, print, print_text};
use super::restore;
use super::status;

/// `cinnabar cluster ...`
#[derive(Subcommand)]
pub enum Cluster {
    /// Create a cluster from unassigned voters.
    Init {
        /// Addresses of all first voters, 1, 3 or 5. The first of them is asked unless --server names another.
        #[arg(required = true, value_name = "HOST:PORT")]
        addresses: Vec<String>,
    },
    /// Restore a cluster from a backup: fill the first of these empty voters, add the others, and let the authority
    /// lead every other node to the new store. Safe to repeat.
    Restore {
        /// The backup, made by `kv backup`.
        #[arg(value_name = "FILE")]
        backup: PathBuf,
        /// Addresses of all voters, 1, 3 or 5: started with an empty data_dir.
        #[arg(required = true, value_name = "HOST:PORT")]
        addresses: Vec<String>,
        /// The authority. Left out, that of the context, or CINNABAR_AUTHORITY.
        #[arg(long, value_name = "HOST:PORT")]
        authority: Option<String>,
        /// CAs that were replaced since the backup was made, PEM: its signature counts under them, too.
        #[arg(long, value_name = "FILE")]
        old_ca: Option<PathBuf>,
        /// Longest wait for replicas and machines to follow the new store: seconds, or a duration such as 1m30s.
        #[arg(long, default_value_t = 30, value_parser = seconds(0..=3600))]
        wait: u64,
    },
    /// Add an unassigned voter: learner first, voter once it has caught up.
    AddVoter {
        /// Its address.
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Remove a voter.
    RemoveVoter {
        /// Its name.
        name: String,
    },
    /// Replace a voter by an unassigned one, in one change.
    Replace {
        /// Name of the voter that leaves.
        name: String,
        /// Address of the new voter.
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Transfer leadership to another voter.
    TransferLeader {
        /// Its name; left out, the most advanced one.
        name: Option<String>,
    },
    /// Revoke the present certificates of an identity. Those that are issued after this command are valid.
    Revoke {
        /// The identity: voter/v1, operator/alice, edge/ams-1.
        #[arg(value_name = "ROLE/NAME")]
        identity: String,
        /// Revoke only those issued before this time, in seconds since 1970, as `date -d '1 hour ago' +%s` prints it.
        #[arg(long, value_name = "SECONDS", conflicts_with = "forget")]
        issued_before: Option<u64>,
        /// Revoke even if this locks out the caller or costs the quorum.
        #[arg(long)]
        force: bool,
        /// Remove the revocation instead. Its certificates are valid again, and can be renewed.
        #[arg(long)]
        forget: bool,
    },
    /// List revocations.
    Revocations,
    /// Show every member.
    Status,
}

impl Cluster {
    /// Do its arguments name the voters to ask?
    pub fn names_voters(&self) -> bool {
        matches!(self, Self::Init { .. })
    }
}

/// Runs a voter until the process is stopped.
pub fn voter(process: &Process) -> Result<(), CliError> {
    let conf: VoterConfig = process.load()?;
    let (authorities, data_dir) = (conf.renew_from.clone(), conf.data_dir.clone());
    let begin = |node: &Arc<Node>| follow_ca(&node.tls, authorities, &data_dir, &node.shutdown);
    block_on(async { process::run_voter(Env::system(), conf, VERSION, begin).await.map_err(CliError::from) })
}

/// Runs a replica until the process is stopped.
pub fn replica(process: &Process) -> Result<(), CliError> {
    let conf: ReplicaConfig = process.load()?;
    let run = async {
        let replica = EmbeddedReplica::start(Env::system(), &conf, VERSION, None, |_| {}).await?;
        follow_ca(replica.tls(), conf.renew_from, &conf.data_dir, replica.shutdown())?;
        replica.run().await
    };
    block_on(async { run.await.map_err(CliError::from) })
}

/// Trusts another CA of the cluster once the authority, which renews our certificate, announces it.
fn follow_ca(
    tls: &Arc<Tls>,
    authorities: Vec<String>,
    data_dir: &Path,
    shutdown: &Shutdown,
) -> Result<(), ProcessError> {
    if !authorities.is_empty() {
        let follower =
            CaFollower::new(tls.clone(), data_dir.join(TRUST_FILE)).map_err(cinnabar_runtime::process::config)?;
        shutdown.spawn(follower.run(move || authorities.clone(), Env::system(), shutdown.clone()));
    }
    Ok(())
}

/// Runs a cluster command.
pub fn cluster(command: Cluster, connect: &Connect, format: Format) -> Result<(), CliError> {
    if let Cluster::Restore { backup, addresses, authority, old_ca, wait } = command {
        let signed = Signed::new(backup, old_ca.as_deref())?;
        return restore::run(&signed, &addresses, authority, Duration::from_secs(wait), connect, format);
    }
    block_on(async {
        let channel = match &command {
            Cluster::Status => return status::members(connect, format).await,
            Cluster::Revocations => return list_revocations(connect, format).await,
            Cluster::Init { addresses } if connect.servers().is_empty() => {
                connect.client_at(&addresses[0], VOTER_ROLES)?.current_channel()
            }
            _ => connect.channel(VOTER_ROLES).await?,
        };
        let mut cluster = ClusterClient::new(channel.clone());
        let status = |status: tonic::Status| CliError::status(&status);
        let remove = |name: String| proto::RemoveVoterRequest { node_id: 0, name };
        let report = match command {
            Cluster::Init { addresses } => {
                let made = cluster.init(proto::InitRequest { addresses }).await.map_err(status)?.into_inner();
                json!({ "store_id": hex::encode(&made.store_id), "node_ids": made.node_ids })
            }
            Cluster::AddVoter { address } => {
                membership(cluster.add_voter(proto::AddVoterRequest { address }).await.map_err(status)?.into_inner())
            }
            Cluster::RemoveVoter { name } => {
                membership(cluster.remove_voter(remove(name)).await.map_err(status)?.into_inner())
            }
            Cluster::Replace { name, address } => {
                let add = Some(proto::AddVoterRequest { address });
                let request = proto::ReplaceVoterRequest { remove: Some(remove(name)), add };
                membership(cluster.replace_voter(request).await.map_err(status)?.into_inner())
            }
            Cluster::TransferLeader { name } => {
                let request = proto::TransferLeaderRequest { node_id: 0, name: name.unwrap_or_default() };
                json!({ "leader": cluster.transfer_leader(request).await.map_err(status)?.into_inner().leader })
            }
            Cluster::Revoke { identity, issued_before, force, forget } => {
                let (role, name) =
                    identity.split_once('/').ok_or_else(|| CliError::Usage(format!("{identity}: write ROLE/NAME")))?;
                let (role, name, issued_before_s) = (role.to_owned(), name.to_owned(), issued_before.unwrap_or(0));
                revoke(channel, proto::RevokeRequest { role, name, issued_before_s, force, forget }, format).await?
            }
            Cluster::Status | Cluster::Revocations | Cluster::Restore { .. } => unreachable!("answered above"),
        };
        print(format, &report, None)
    })
}

/// Revokes the certificates of an identity, or removes the revocation.
async fn revoke(channel: Channel, request: proto::RevokeRequest, format: Format) -> Result<Value, CliError> {
    let proto::RevokeRequest { role, name, forget, .. } = request.clone();
    let answer = ClusterClient::new(channel.clone()).revoke(request).await;
    let answer = answer.map_err(|status| CliError::status(&status))?.into_inner();
    let issued_before = if forget { 0.into() } else { time(format, answer.issued_before_s) };
    let mut report = json!({ "identity": format!("{role}/{name}"), "issued_before": issued_before });
    if !answer.warning.is_empty() {
        report["warning"] = answer.warning.into();
    } else if role == Role::Voter.as_str() && !forget {
        // The identity is revoked already: a failure here only costs the warning.
        let known = KvClient::new(channel).status(proto::StatusRequest {}).await;
        if let Some(warning) = known.ok().and_then(|known| no_member(&known.into_inner().members, &name)) {
            report["warning"] = warning;
        }
    }
    Ok(report)
}

/// Prints all revocations.
async fn list_revocations(connect: &Connect, format: Format) -> Result<(), CliError> {
    let found = revocations::scan(&connect.client()?).await?;
    let row = |one: &Revocation| {
        let identity = format!("{}/{}", one.role, one.name);
        json!({ "identity": identity, "issued_before": time(format, one.issued_before_ms / 1000) })
    };
    if found.is_empty() && format == Format::Text {
        return print_text("no certificate is revoked; `cinnabar machine list` shows revoked machines\n");
    }
    let answer = json!({ "revocations": found.iter().map(row).collect::<Vec<_>>() });
    show(format, &answer, Some(("revocations", &["identity", "issued_before"])))
}

/// Seconds since 1970: a number for programs, a date for people.
fn time(format: Format, at_s: u64) -> Value {
    match format {
        Format::Json => at_s.into(),
        Format::Text => rfc3339(at_s).into(),
    }
}

/// The warning for a revoked voter that is no member: it has left, or its name is misspelt.
fn no_member(members: &[proto::Member], name: &str) -> Option<Value> {
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    (!names.contains(&name)).then(|| format!("no voter is called {name}: there are {}", names.join(", ")).into())
}

fn membership(answer: proto::MembershipResponse) -> Value {
    let mut report = json!({ "voters": answer.voters });
    if answer.node_id > 0 {
        report["node_id"] = answer.node_id.into();
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revoked_voter_that_is_no_member_is_warned_of() {
        let members = ["v1", "v2"].map(|name| proto::Member { name: name.to_owned(), ..Default::default() });
        assert_eq!(no_member(&members, "v2"), None);
        assert_eq!(no_member(&members, "v3").unwrap(), "no voter is called v3: there are v1, v2");
    }

    #[test]
    fn people_read_dates_and_programs_read_seconds() {
        assert_eq!(time(Format::Json, 1_800_000_000), 1_800_000_000);
        assert_eq!(time(Format::Text, 1_800_000_000), "2027-01-15T08:00:00Z");
    }
}
