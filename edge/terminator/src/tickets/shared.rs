//! The keys that the edge node shares with the other machines of its data center.
//!
//! Invariant: these keys are used only while the node confirms them. Without the node, this process would not learn of
//! their replacement after a revocation, so it drops them and uses its own.

use std::sync::Arc;

use aws_lc_rs::hmac;
use cinnabar_edge_api::client::EdgeClient;
use cinnabar_edge_api::limits::TICKET_KEYS_MAX;
use cinnabar_edge_api::proto::{self, WatchTicketKeysRequest};
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::{TicketKey, TicketKeys};
use crate::limits::{TICKET_KEYS_AGAIN, TICKET_KEYS_SILENCE_MAX};

/// Separates a key's name from every other use of the key.
const NAME_LABEL: &[u8] = b"cinnabar ticket name v1\0";

impl TicketKeys {
    /// Follows the edge node's keys, for ever.
    pub async fn follow(self: Arc<Self>, edge: EdgeClient) {
        loop {
            let mut client = edge.tickets();
            if let Ok(Ok(stream)) = timeout(TICKET_KEYS_SILENCE_MAX, client.watch(WatchTicketKeysRequest {})).await {
                let mut stream = stream.into_inner();
                while let Ok(Ok(Some(message))) = timeout(TICKET_KEYS_SILENCE_MAX, stream.message()).await {
                    self.share(message.keys.iter().take(TICKET_KEYS_MAX).filter_map(named).collect());
                }
            }
            self.share(Vec::new());
            sleep(TICKET_KEYS_AGAIN).await;
        }
    }
}

/// A key with its name. The name follows from the key, so that no sibling can give one key the name of another.
fn named(key: &proto::TicketKey) -> Option<TicketKey> {
    let secret: Zeroizing<[u8; 32]> = Zeroizing::new(key.secret[..].try_into().ok()?);
    let name = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &*secret), NAME_LABEL);
    Some(TicketKey { name: *name.as_ref().first_chunk()?, secret })
}
