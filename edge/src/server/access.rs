//! Access table: the callers that may make each call. All other calls are refused.

use cinnabar_runtime::Role;
use cinnabar_runtime::grpc::{Rule, rule};

const EDGES: &[Role] = &[Role::Edge];
const NOBODY: &[Role] = &[];

/// The access table. The services themselves check the user of this machine, and the machine that requests a signature.
pub const ACCESS: &[Rule] = &[
    rule("/cinnabar.edge.v1.Signer/Sign", EDGES, true),
    rule("/cinnabar.edge.v1.Signer/SignStream", EDGES, true),
    rule("/cinnabar.edge.v1.Peer/Probe", EDGES, false),
    rule("/cinnabar.edge.v1.Tickets/Fetch", EDGES, false),
    rule("/cinnabar.edge.v1.Tickets/Watch", NOBODY, true),
    rule("/cinnabar.edge.v1.Agent/Certificates", NOBODY, true),
    rule("/cinnabar.edge.v1.Agent/ListCertificates", NOBODY, true),
    rule("/cinnabar.edge.v1.Agent/WatchCertificates", NOBODY, true),
    rule("/cinnabar.edge.v1.Agent/Secret", NOBODY, true),
    rule("/cinnabar.edge.v1.Agent/Explain", NOBODY, true),
    rule("/cinnabar.edge.v1.Agent/Status", NOBODY, true),
    rule("/cinnabar.edge.v1.Agent/SetDistance", NOBODY, true),
];

#[cfg(test)]
mod tests {
    use cinnabar_runtime::grpc;

    use super::*;

    fn allowed(path: &str, caller: Option<Role>) -> bool {
        grpc::allowed(ACCESS, path, caller)
    }

    #[test]
    fn only_peers_may_call_and_only_sign_probe_and_fetch_ticket_keys() {
        for rule in ACCESS {
            let only_peers = rule.path.contains(".Peer/") || rule.path.ends_with(".Tickets/Fetch");
            let peers = rule.path.contains(".Signer/") || only_peers;
            for role in Role::ALL {
                assert_eq!(allowed(rule.path, Some(role)), peers && role == Role::Edge, "{} {role}", rule.path);
            }
            assert_eq!(allowed(rule.path, None), !only_peers, "{}", rule.path);
        }
        for path in ["", "/", "/cinnabar.edge.v1.Signer/Decrypt", "/cinnabar.edge.v1.Signer/sign"] {
            assert!(!allowed(path, Some(Role::Edge)) && !allowed(path, None), "{path}");
        }
    }
}
