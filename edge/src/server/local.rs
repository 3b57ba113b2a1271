//! Callers over the Unix socket; the kernel reports their user.
//!
//! Invariant: no user can use up the connections of another. Every user who can reach the socket's directory may
//! connect, so connections are counted for each user. Those of users that the configuration does not list are also
//! counted together. Above a limit, the newest connection is closed.

use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::rejection::RejectionCode;
use cinnabar_runtime::admission::{Admission, Full, Permit};
use cinnabar_runtime::local::LocalPeer;
use tonic::Request;

use crate::limits::{LISTED_CONNECTIONS_MAX, LOCAL_CONNECTIONS_MAX, LOCAL_CONNECTIONS_PER_USER_MAX};

/// The users of a list, by number; the user of this process if the list is empty.
pub fn users(listed: &[u32]) -> Vec<u32> {
    if listed.is_empty() { vec![rustix::process::getuid().as_raw()] } else { listed.to_vec() }
}

/// The caller's user. Refuses a user that is not listed.
///
/// # Errors
/// `NOT_PERMITTED`, also if the kernel does not report the user.
pub fn check_user<T>(request: &Request<T>, allowed: &[u32]) -> Result<u32, Rejection> {
    match request.extensions().get::<LocalPeer>().map(|peer| peer.user) {
        Some(uid) if allowed.contains(&uid) => Ok(uid),
        Some(uid) => {
            tracing::warn!(uid, "refused an unauthorised user");
            let message = format!("user {uid} is not authorised: list it in the edge node's configuration, [local]");
            Err(Rejection::new(RejectionCode::NotPermitted, message))
        }
        None => Err(Rejection::new(RejectionCode::NotPermitted, "unidentified caller")),
    }
}

/// Open connections by user. `listed` users have a share that nobody else can use.
pub struct Open {
    listed: Vec<u32>,
    of_listed: Admission<u32>,
    of_others: Admission<u32>,
}

impl Open {
    /// No open connections; `listed` are the users that may make requests.
    pub fn new(listed: Vec<u32>) -> Self {
        Self {
            listed,
            of_listed: Admission::new(LISTED_CONNECTIONS_MAX, LOCAL_CONNECTIONS_PER_USER_MAX),
            of_others: Admission::new(LOCAL_CONNECTIONS_MAX, LOCAL_CONNECTIONS_PER_USER_MAX),
        }
    }

    /// A permit for one more connection of this user.
    ///
    /// # Errors
    /// [`Full`], with the limit that was reached.
    pub fn try_admit(&self, user: u32) -> Result<Permit<u32>, Full> {
        if self.listed.contains(&user) { self.of_listed.try_admit(user) } else { self.of_others.try_admit(user) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncReadExt;
    use tokio::net::UnixStream;

    use super::*;
    use crate::testing::Cluster;

    #[test]
    fn users_that_are_not_listed_take_no_slot_of_the_terminator() {
        let open = Open::new(vec![33]);
        let others = (0..).map(|n| open.try_admit(1000 + n / u32::try_from(LOCAL_CONNECTIONS_PER_USER_MAX).unwrap()));
        let held: Vec<_> = others.map_while(Result::ok).collect();
        assert_eq!(held.len(), LOCAL_CONNECTIONS_MAX);
        assert!(open.try_admit(33).is_ok());
    }

    #[tokio::test]
    async fn a_user_has_a_bounded_number_of_connections() {
        let cluster = Cluster::new();
        let node = cluster.node("fra-1", "fra").start().await;
        let mut open = Vec::new();
        for _ in 0..LOCAL_CONNECTIONS_PER_USER_MAX {
            let mut stream = UnixStream::connect(&node.socket).await.unwrap();
            // The server first sends its HTTP/2 settings.
            assert!(stream.read(&mut [0; 64]).await.unwrap() > 0);
            open.push(stream);
        }
        let mut refused = UnixStream::connect(&node.socket).await.unwrap();
        assert_eq!(refused.read(&mut [0; 64]).await.unwrap(), 0, "the connection above the bound is closed");
        drop(open.pop());
        // The server needs a moment to notice the closed connection.
        while UnixStream::connect(&node.socket).await.unwrap().read(&mut [0; 64]).await.unwrap() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
