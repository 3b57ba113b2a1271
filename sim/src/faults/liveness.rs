//! Within ten simulated seconds after the last fault, the system has recovered: it has one leader, and every member and
//! every copy has applied the whole log and has the same state. The final read of all keys shows that reads and writes
//! succeed. Source: the issue that asked for this simulator; TigerBeetle's VOPR, which has such a second phase, too.

use std::collections::BTreeSet;

use super::input::Config;
use super::invariants::NodeView;

/// The voter that knows most of the cluster: its leader; if there is none, the most advanced voter.
pub fn newest(seen: &[NodeView]) -> Option<&NodeView> {
    let known = |node: &&NodeView| node.voter.as_ref().map(|voter| (voter.leads, node.point.applied.index, voter.term));
    seen.iter().max_by_key(known).filter(|newest| newest.voter.is_some())
}

/// Names of the cluster's members, according to that voter.
pub fn members(seen: &[NodeView]) -> BTreeSet<String> {
    let members = newest(seen).and_then(|newest| newest.voter.as_ref()).map(|voter| voter.members.iter().cloned());
    members.into_iter().flatten().collect()
}

/// Has the system recovered? Voters count only while they are members, copies always.
///
/// # Errors
/// A description of what is missing.
pub fn check(seen: &[NodeView], config: &Config) -> Result<(), String> {
    let voters = config.all_voters();
    let leaders: Vec<&NodeView> =
        seen.iter().filter(|node| node.voter.as_ref().is_some_and(|voter| voter.leads)).collect();
    let [leader] = leaders[..] else {
        let names: Vec<&str> = leaders.iter().map(|node| &*node.name).collect();
        return Err(format!("the leaders are {names:?}"));
    };
    let members = members(seen);
    let counted = |node: &&NodeView| node.host >= voters || members.contains(&node.name);
    let id = leader.voter.as_ref().map(|voter| voter.id);
    for node in seen.iter().filter(counted) {
        let (at, tip) = (node.point.applied.index, leader.point.applied.index);
        if at != tip || !node.has_state(&leader.point) {
            return Err(format!("{} is at entry {at}, the leader {} at {tip}", node.name, leader.name));
        }
        if !node.is_serving {
            return Err(format!("{} has nothing to serve", node.name));
        }
        if node.voter.as_ref().is_some_and(|voter| voter.knows_leader != id) {
            return Err(format!("{} does not follow {}", node.name, leader.name));
        }
    }
    let present: BTreeSet<&String> = seen.iter().map(|node| &node.name).collect();
    let copies = config.names().into_iter().take(config.nodes()).skip(voters);
    match copies.chain(members).find(|name| !present.contains(name)) {
        Some(missing) => Err(format!("{missing} has no copy")),
        None => Ok(()),
    }
}
