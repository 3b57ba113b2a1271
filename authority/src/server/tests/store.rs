//! A store for tests, which checks conditions but offers no other guarantee.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cinnabar_kv_api::proto::kv_server::{Kv, KvServer};
use cinnabar_kv_api::proto::namespaces_server::{Namespaces, NamespacesServer};
use cinnabar_kv_api::proto::*;
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Status, Streaming};

#[derive(Default)]
pub struct Inner {
    pub records: HashMap<Bytes, (Bytes, u64)>,
    pub index: u64,
    /// Number of calls of any kind.
    pub asked: u64,
    /// Every value that was ever sent, also by writes whose conditions failed: the log of a real store has these too.
    pub log: Vec<Bytes>,
    pub namespaces: Vec<Namespace>,
}

#[derive(Clone, Default)]
pub struct Store(pub Arc<Mutex<Inner>>);

impl Store {
    pub fn serve(&self, path: &Path) {
        let incoming = UnixListenerStream::new(UnixListener::bind(path).unwrap());
        let server = tonic::transport::Server::builder().add_service(KvServer::new(self.clone()));
        let server = server.add_service(NamespacesServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(incoming));
    }

    /// Number of calls, log index and number of records.
    pub fn touched(&self) -> (u64, u64, usize) {
        let inner = self.0.lock();
        (inner.asked, inner.index, inner.records.len())
    }
}

#[tonic::async_trait]
impl Kv for Store {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let mut inner = self.0.lock();
        inner.asked += 1;
        let found = inner.records.get(&request.into_inner().key).cloned();
        let (value, mod_index) = found.clone().unwrap_or_default();
        Ok(Response::new(GetResponse { found: found.is_some(), value, mod_index, ..Default::default() }))
    }

    async fn write(&self, request: Request<WriteRequest>) -> Result<Response<WriteResponse>, Status> {
        let request = request.into_inner();
        let mut inner = self.0.lock();
        inner.asked += 1;
        inner.index += 1;
        inner.log.extend(request.ops.iter().map(|op| op.value.clone()));
        let index = inner.index;
        for (n, condition) in request.conditions.iter().enumerate() {
            let actual = inner.records.get(&condition.key).map_or(0, |(_, mod_index)| *mod_index);
            if actual != condition.mod_index {
                let failed_condition = u32::try_from(n).unwrap();
                let unmet = WriteResponse { index, succeeded: false, failed_condition, actual_mod_index: actual };
                return Ok(Response::new(unmet));
            }
        }
        for op in request.ops {
            match op.kind() {
                op::Kind::Delete => drop(inner.records.remove(&op.key)),
                _ => drop(inner.records.insert(op.key, (op.value, index))),
            }
        }
        Ok(Response::new(WriteResponse { index, succeeded: true, ..Default::default() }))
    }

    /// Returns all records on one page.
    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let (mut inner, prefix) = (self.0.lock(), request.into_inner().prefix);
        inner.asked += 1;
        let found = inner.records.iter().filter(|(key, _)| key.starts_with(&prefix));
        let record = |(key, (value, mod_index)): (&Bytes, &(Bytes, u64))| Record {
            key: key.clone(),
            value: value.clone(),
            mod_index: *mod_index,
        };
        let (records, at_index) = (found.map(record).collect(), inner.index);
        Ok(Response::new(ScanResponse { records, at_index, ..Default::default() }))
    }

    async fn watch(&self, _: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("no watch here"))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let voter = Member { name: "v1".to_owned(), voter: true, ..Default::default() };
        Ok(Response::new(StatusResponse { members: vec![voter], ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Namespaces for Store {
    async fn list(&self, _: Request<ListNamespacesRequest>) -> Result<Response<ListNamespacesResponse>, Status> {
        Ok(Response::new(ListNamespacesResponse { namespaces: self.0.lock().namespaces.clone() }))
    }

    async fn create(&self, _: Request<SetNamespaceRequest>) -> Result<Response<Namespace>, Status> {
        Err(Status::permission_denied("not for the authority"))
    }

    async fn set(&self, _: Request<SetNamespaceRequest>) -> Result<Response<Namespace>, Status> {
        Err(Status::permission_denied("not for the authority"))
    }

    async fn remove(&self, _: Request<RemoveNamespaceRequest>) -> Result<Response<RemoveNamespaceResponse>, Status> {
        Err(Status::permission_denied("not for the authority"))
    }

    async fn publish(&self, _: Request<Streaming<PublishRequest>>) -> Result<Response<Publication>, Status> {
        Err(Status::permission_denied("not for the authority"))
    }

    async fn rollback(&self, _: Request<RollbackRequest>) -> Result<Response<Publication>, Status> {
        Err(Status::permission_denied("not for the authority"))
    }

    async fn history(&self, _: Request<HistoryOfRequest>) -> Result<Response<HistoryOfResponse>, Status> {
        Err(Status::permission_denied("not for the authority"))
    }

    async fn diff(&self, _: Request<DiffRequest>) -> Result<Response<DiffResponse>, Status> {
        Err(Status::permission_denied("not for the authority"))
    }
}
