//! Callers over the Unix socket; the kernel reports their user.

use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::local::LocalPeer;
use tonic::Request;

/// The users of a list, by number; the user of this process if the list is empty.
pub fn users(listed: &[u32]) -> Vec<u32> {
    if listed.is_empty() { vec![rustix::process::getuid().as_raw()] } else { listed.to_vec() }
}

/// The caller's user. Refuses a user that is not listed.
///
/// # Errors
/// `NOT_PERMITTED`, also if the kernel does not report the user.
pub fn check_user<T>(request: &Request<T>, allowed: &[u32]) -> Result<u32, Rejection> {
    let peer = request.extensions().get::<LocalPeer>();
    check_uid(peer.ok_or_else(|| Rejection::new(RejectionCode::NotPermitted, "unidentified caller"))?.user, allowed)
}

/// As [`check_user`], for a known user.
pub(super) fn check_uid(uid: u32, allowed: &[u32]) -> Result<u32, Rejection> {
    if allowed.contains(&uid) {
        return Ok(uid);
    }
    tracing::warn!(uid, "refused an unauthorised user");
    let message = format!("user {uid} is not authorised: list it in the edge node's configuration, [local]");
    Err(Rejection::new(RejectionCode::NotPermitted, message))
}
