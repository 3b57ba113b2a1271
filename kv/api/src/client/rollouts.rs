//! The client's calls of the service `Rollouts`.

use super::{Client, ClientError, Link};
use crate::proto::rollouts_client::RolloutsClient;
use crate::proto::{ForgetNodeRequest, RolloutStatus, RolloutStatusRequest, SteerRequest};

impl Client {
    /// The progress of a publish; with `id` 0, of the open one or else the last rollout.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn rollout_status(&self, namespace: &str, id: u64) -> Result<RolloutStatus, ClientError> {
        let status = self.call(&self.inner.voters, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = RolloutStatusRequest { namespace: namespace.to_owned(), id };
            async move { RolloutsClient::new(channel.clone()).status(request).await }
        });
        status.await
    }

    /// Takes one step of a rollout. Set `expected_index`, or a retry may take the step twice.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn steer_rollout(&self, request: SteerRequest) -> Result<(), ClientError> {
        let steered = self.call(&self.inner.voters, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = request.clone();
            async move { RolloutsClient::new(channel.clone()).steer(request).await }
        });
        steered.await.map(drop)
    }

    /// Removes the node `ROLE/NAME` from the registry of rollouts; returns the log index.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn forget_node(&self, node: &str) -> Result<u64, ClientError> {
        let forgotten = self.call(&self.inner.voters, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = ForgetNodeRequest { node: node.to_owned() };
            async move { RolloutsClient::new(channel.clone()).forget(request).await }
        });
        Ok(forgotten.await?.index)
    }
}
