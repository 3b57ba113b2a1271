//! `Cluster/Revoke`: writes revocations, after a check that the cluster can continue without the revoked certificates.
//! Operators request them; the authority only restores those that a restore has lost.

use std::sync::Arc;
use std::time::Duration;

use cinnabar_kv_api::limits::REVOCATIONS_MAX;
use cinnabar_kv_api::{ClientId, Condition, Op, Write, proto, revocations};
use cinnabar_runtime::pki::BACKDATE_S;
use cinnabar_runtime::{ClusterId, Identity, PeerInfo, Revocation, Role};
use futures::future::join_all;
use tonic::{Request, Status};

use super::access::caller;
use super::leader::write_as;
use crate::node::{Core, Node};
use crate::raft::{self, Voter};
use crate::state::Outcome;

/// Longest wait until this node's copy has the new record.
const APPLIED_WAIT: Duration = Duration::from_secs(1);

/// Revokes certificates, or removes a revocation, for an operator.
///
/// # Errors
/// `INVALID_ARGUMENT` if the request names no identity, or a time in the future; `FAILED_PRECONDITION` if it would lock
/// out the caller or lose the quorum; `RESOURCE_EXHAUSTED` if there are too many revocations; `ABORTED` if another
/// operator was faster.
pub async fn revoke(
    node: &Arc<Node>,
    core: &Core,
    voter: &Arc<Voter>,
    request: &Request<proto::RevokeRequest>,
) -> Result<proto::RevokeResponse, Status> {
    let (caller, peer) = (caller(request)?, request.extensions().get::<PeerInfo>());
    let request = request.get_ref();
    if caller.role == Role::Authority && (request.force || request.forget) {
        return Err(Status::permission_denied("`force` and `forget` are for operators"));
    }
    let subject = subject(node.cluster(), request)?;
    let key = revocations::key(&subject);
    let record = core.local.get(key.as_bytes())?.record;
    let mod_index = record.as_ref().map_or(0, |record| record.mod_index);
    let mut conditions = vec![Condition { key: key.clone(), mod_index }];
    if request.forget {
        // Do this even if this copy has no record: it may be behind, and the condition detects that.
        write(node, core, voter, caller, conditions, Op::Delete { key }).await?;
        tracing::warn!(%subject, %caller, "a revocation was removed");
        return Ok(proto::RevokeResponse::default());
    }

    // Certificates contain whole seconds. The current second is over before the answer, so certificates that are issued
    // after the answer are valid.
    let now_ms = node.env.clock.unix_ms();
    let next_s = now_ms / 1000 + 1;
    // Issuers' clocks may be ahead by as much as certificates are backdated.
    if request.issued_before_s > next_s + BACKDATE_S {
        return Err(invalid("issued_before_s", &"it is in the future, by this node's clock"));
    }
    let standing = record.and_then(|record| revocations::read(key.as_bytes(), &record.value).ok());
    let asked_s = if request.issued_before_s == 0 { next_s } else { request.issued_before_s };
    // The time of a revocation only moves forward: revoked certificates stay revoked.
    let issued_before_ms = standing.map_or(0, |standing| standing.issued_before_ms).max(asked_s * 1000);
    let revocation = Revocation { role: subject.role, name: subject.name.clone(), issued_before_ms };
    let certificate = peer.and_then(|peer| peer.certificate.as_deref()).unwrap_or_default();
    if !request.force && revocation.covers(caller, certificate) {
        return Err(Status::failed_precondition(
            "this would revoke the certificate that you use: issue another one, use it, and revoke only the older ones \
             with --issued-before; or force it",
        ));
    }
    if subject.role == Role::Voter {
        // Read this before the data that the check depends on.
        conditions.extend(others_unchanged(core, voter, &subject)?);
    }
    let mut revoked =
        crate::revocations::read(&core.local, now_ms).map_err(|error| Status::data_loss(error.to_string()))?;
    if mod_index == 0 && revoked.len() >= REVOCATIONS_MAX {
        return Err(Status::resource_exhausted(format!(
            "{REVOCATIONS_MAX} identities have revoked certificates: forget those whose certificates have expired"
        )));
    }
    revoked.push(revocation);
    let warning = if subject.role == Role::Voter {
        check_quorum(node, voter, subject.name.as_str(), &revoked, request.force).await?
    } else {
        String::new()
    };
    // A revocation of certificates from long ago, written back after a restore, needs no wait.
    let over_ms = issued_before_ms.min(next_s * 1000);
    tokio::time::sleep(Duration::from_millis(over_ms.saturating_sub(node.env.clock.unix_ms()))).await;
    let value = revocations::value(issued_before_ms).into();
    write(node, core, voter, caller, conditions, Op::Put { key, value }).await?;
    tracing::warn!(%subject, issued_before_ms, %caller, "certificates were revoked");
    Ok(proto::RevokeResponse { issued_before_s: issued_before_ms / 1000, warning })
}

fn invalid(field: &str, problem: &dyn std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{field}: {problem}"))
}

/// The identity whose certificates are to be revoked.
fn subject(cluster: &ClusterId, request: &proto::RevokeRequest) -> Result<Identity, Status> {
    let role = request.role.parse().map_err(|error| invalid("role", &error))?;
    let name = request.name.parse().map_err(|error| invalid("name", &error))?;
    Ok(Identity { cluster: cluster.clone(), role, name })
}

/// Conditions that hold while the other voters' revocations are the same as in this copy. Without them, two
/// simultaneous revocations, or one that this copy does not have yet, could lose the quorum.
fn others_unchanged(core: &Core, voter: &Voter, subject: &Identity) -> Result<Vec<Condition>, Status> {
    let mut conditions = Vec::new();
    for (member, _) in voter.members().into_values().filter(|(member, _)| member.name != subject.name.as_str()) {
        let name = member.name.parse().map_err(|error| Status::internal(format!("a member's name: {error}")))?;
        let key = revocations::key(&Identity { name, ..subject.clone() });
        let mod_index = core.local.get(key.as_bytes())?.record.map_or(0, |record| record.mod_index);
        conditions.push(Condition { key, mod_index });
    }
    Ok(conditions)
}

/// Writes a record of the cluster if the records that were read are unchanged; returns the entry's index.
///
/// # Errors
/// `ABORTED` if they have changed; the leader's status.
pub async fn write(
    node: &Arc<Node>,
    core: &Core,
    voter: &Arc<Voter>,
    caller: &Identity,
    conditions: Vec<Condition>,
    op: Op,
) -> Result<u64, Status> {
    let mut client = ClientId([0; 16]);
    node.env.rng.fill(&mut client.0).map_err(|error| Status::internal(error.to_string()))?;
    let write = Write { client, sequence: 1, answered_below: 1, conditions, ops: vec![op] };
    match write_as(node, voter, caller, write).await? {
        Outcome::Written { index } => {
            // The next request to this node must already see this revocation.
            let _ = core.local.wait_for(index, APPLIED_WAIT).await;
            Ok(index)
        }
        Outcome::Unmet { .. } => {
            Err(Status::aborted("another operator changed it at this moment, or this voter is behind; try again"))
        }
        other => Err(Status::unavailable(format!("it was not written; try again: {other:?}"))),
    }
}

/// Finds the voters that keep their connections: those that answer now, with a certificate that stays valid. Returns a
/// warning if a voter is cut off and the others are a quorum.
async fn check_quorum(
    node: &Arc<Node>,
    voter: &Arc<Voter>,
    name: &str,
    revoked: &[Revocation],
    force: bool,
) -> Result<String, Status> {
    let voters: Vec<_> = voter.members().into_iter().filter(|(_, (_, votes))| *votes).collect();
    let looked = voters.iter().map(|(id, (member, _))| async move {
        let ours = (*id == voter.id()).then(|| node.tls.certificate());
        let certificate = match ours {
            Some(certificate) => Some(certificate),
            None => presented(node, member).await,
        };
        let identity = Identity { role: Role::Voter, name: member.name.parse().ok()?, cluster: node.cluster().clone() };
        // A voter that was revoked a moment ago can still complete the handshake.
        certificate.filter(|certificate| !revoked.iter().any(|one| one.covers(&identity, certificate)))
    });
    let good = join_all(looked).await;
    let cut = good.iter().zip(&voters).any(|(good, (_, (member, _)))| good.is_none() && member.name == name);
    let (left, quorum) = (good.iter().flatten().count(), voters.len() / 2 + 1);
    if !cut {
        return Ok(String::new());
    }
    if left < quorum && !force {
        return Err(Status::failed_precondition(format!(
            "{left} of {} voters would be left, a quorum needs {quorum}: issue another certificate for {name} \
             first, replace that voter, or force it",
            voters.len()
        )));
    }
    Ok(format!(
        "{name} is still a member: it counts for the quorum and no voter answers it. Issue it another certificate, or \
         replace that voter"
    ))
}

/// The certificate that a member presents now.
async fn presented(node: &Node, member: &raft::Node) -> Option<Vec<u8>> {
    let name = member.name.parse().ok()?;
    let connection = node.tls.connect(&member.address, &[Role::Voter], Some(name), &*node.env.net).await.ok()?;
    connection.certificate().map(<[u8]>::to_vec)
}
