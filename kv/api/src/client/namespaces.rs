//! The client's calls for namespaces: settings, whole tables and history.
//!
//! Invariant: a call that changes a namespace is sent once, to a voter that has just answered. That voter retries it
//! across changes of the leader.

use tonic::codegen::tokio_stream::Stream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{Client, ClientError, Link, is_passing, unreachable};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::proto;
use crate::proto::namespaces_client::NamespacesClient;

fn service(channel: &Channel) -> NamespacesClient<Channel> {
    NamespacesClient::new(channel.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl Client {
    /// Creates a namespace; absent settings get their defaults.
    ///
    /// # Errors
    /// [`ClientError`]. After [`ClientError::Unreachable`] it may still be created.
    pub async fn create_namespace(&self, request: proto::SetNamespaceRequest) -> Result<proto::Namespace, ClientError> {
        self.once(|mut voter| async move { voter.create(request).await }).await
    }

    /// Changes the settings that are present in the request.
    ///
    /// # Errors
    /// [`ClientError`]. After [`ClientError::Unreachable`] they may still be changed.
    pub async fn set_namespace(&self, request: proto::SetNamespaceRequest) -> Result<proto::Namespace, ClientError> {
        self.once(|mut voter| async move { voter.set(request).await }).await
    }

    /// Removes a namespace with its records and history.
    ///
    /// # Errors
    /// [`ClientError`]. After [`ClientError::Unreachable`] it may still be removed.
    pub async fn remove_namespace(&self, name: impl ToString) -> Result<proto::RemoveNamespaceResponse, ClientError> {
        let request = proto::RemoveNamespaceRequest { name: name.to_string() };
        self.once(|mut voter| async move { voter.remove(request).await }).await
    }

    /// Replaces a table by the records of the stream that `open` returns once a voter has answered. The deadline
    /// applies only to finding that voter.
    ///
    /// # Errors
    /// [`ClientError`]. After [`ClientError::Unreachable`] it may still be committed, if its `end` was sent.
    pub async fn publish<S>(&self, open: impl FnOnce() -> S) -> Result<proto::Publication, ClientError>
    where
        S: Stream<Item = proto::PublishRequest> + Send + 'static,
    {
        self.once(|mut voter| async move { voter.publish(open()).await }).await
    }

    /// Publishes the content that a namespace had after an index. The deadline applies only to finding a voter.
    ///
    /// # Errors
    /// [`ClientError`]. After [`ClientError::Unreachable`] it may still be committed.
    pub async fn rollback(&self, request: proto::RollbackRequest) -> Result<proto::Publication, ClientError> {
        self.once(|mut voter| async move { voter.rollback(request).await }).await
    }

    /// Lists the namespaces that this client may read.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn namespaces(
        &self,
        request: proto::ListNamespacesRequest,
    ) -> Result<proto::ListNamespacesResponse, ClientError> {
        self.call(&self.inner.copies, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = request.clone();
            async move { service(channel).list(request).await }
        })
        .await
    }

    /// Reads one page of the versions of a key, or of the changes of a namespace.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn history(&self, request: proto::HistoryOfRequest) -> Result<proto::HistoryOfResponse, ClientError> {
        self.call(&self.inner.copies, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = request.clone();
            async move { service(channel).history(request).await }
        })
        .await
    }

    /// Reads one page of the differences between two states of a namespace.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn diff(&self, request: proto::DiffRequest) -> Result<proto::DiffResponse, ClientError> {
        self.call(&self.inner.copies, self.inner.env.clock.now(), |Link { channel, .. }| {
            let request = request.clone();
            async move { service(channel).diff(request).await }
        })
        .await
    }

    /// Finds a voter that has a leader, and calls it once. The connection's keep-alive notices if it dies.
    async fn once<T, F>(&self, call: impl FnOnce(NamespacesClient<Channel>) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let started = self.inner.env.clock.now();
        let found = self.call(&self.inner.voters, started, |Link { channel, .. }| async move {
            let status = Self::kv(channel).status(proto::StatusRequest {}).await?.into_inner();
            match status.health.as_str() {
                "unassigned" | "no-state" | "no-leader" | "catching-up" => {
                    Err(Status::unavailable(format!("the health of {} is {}", status.node, status.health)))
                }
                _ => Ok(Response::new(service(channel))),
            }
        });
        let voter = found.await?;
        call(voter).await.map(Response::into_inner).map_err(|status| {
            if is_passing(&status) && status.code() != Code::ResourceExhausted {
                return unreachable(self.inner.env.clock.now().duration_since(started), status);
            }
            ClientError::Refused(Box::new(status))
        })
    }
}
