//! Many writes of one client over one stream. Each is checked, counted and answered like a single call.
//!
//! Invariant: a client that reads no answers holds nothing that others need. Its proposals finish by themselves, and
//! its further requests are not read. Its unread answers stay in memory, so each caller may have only a few streams.

use std::sync::Arc;

use cinnabar_kv_api::limits::SESSION_ANSWERS_MAX;
use cinnabar_kv_api::proto::writes_server::Writes;
use cinnabar_kv_api::proto::{WriteAnswer, WriteRequest};
use cinnabar_runtime::{Caller, Members};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::access::caller;
use super::kv::KvService;
use crate::limits::WRITE_STREAMS;
use crate::metrics::count_limited;

/// gRPC service for streams of writes.
pub struct WritesService {
    kv: Arc<KvService>,
    streams: Members,
}

impl WritesService {
    /// Creates the service; `kv` does the writes.
    pub fn new(kv: Arc<KvService>) -> Self {
        Self { kv, streams: Members::new(WRITE_STREAMS) }
    }
}

#[tonic::async_trait]
impl Writes for WritesService {
    type StreamStream = BoxStream<'static, Result<WriteAnswer, Status>>;

    async fn stream(&self, request: Request<Streaming<WriteRequest>>) -> Result<Response<Self::StreamStream>, Status> {
        // Not `RESOURCE_EXHAUSTED`: a client would wait and ask again, although single calls work.
        let refused = |full| Status::failed_precondition(format!("streams of writes: {full}; use Kv/Write"));
        let permit = self.streams.try_admit(Caller::of(&request));
        let permit = permit.inspect_err(|_| count_limited("write_streams")).map_err(refused)?;
        let shared = Arc::new((self.kv.clone(), caller(&request)?.clone(), permit));
        // A stream that stayed open would prevent this server from ending.
        let stop = self.kv.node.shutdown.clone();
        let requests = request.into_inner().take_until(async move { stop.wait().await });
        let answers = requests.map_ok(move |request| {
            let (shared, sequence) = (shared.clone(), request.sequence);
            // Its own task: this stream is not polled while the client reads nothing, and a decoded request is large.
            let written = tokio::spawn(async move { shared.0.write_for(&shared.1, request).await });
            async move {
                Ok(match written.await.map_err(|error| Status::internal(error.to_string()))? {
                    Ok(response) => WriteAnswer { sequence, response: Some(response), ..WriteAnswer::default() },
                    Err(status) => {
                        let (code, message) = (status.code().into(), status.message().to_owned());
                        WriteAnswer { sequence, response: None, code, message }
                    }
                })
            }
        });
        Ok(Response::new(answers.try_buffer_unordered(SESSION_ANSWERS_MAX).boxed()))
    }
}
