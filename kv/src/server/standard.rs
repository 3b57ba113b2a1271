//! The standard services of gRPC: `grpc.health.v1`, which reports the same readiness as `/readyz`, and reflection.

use std::time::Duration;

use cinnabar_kv_api::proto::{FILE_DESCRIPTOR_SET, kv_server};
use cinnabar_runtime::{Health, Shutdown};
use futures::stream::{BoxStream, StreamExt, unfold};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::limits::{READ_REQUEST_BYTES_MAX, TICK_MS};

/// The services.
pub fn routes(health: Health, shutdown: Shutdown) -> Routes {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let v1 = reflection().build_v1().expect("the descriptors are generated");
    let v1alpha = reflection().build_v1alpha().expect("the descriptors are generated");
    Routes::new(HealthServer::new(Readiness { health, shutdown }).max_decoding_message_size(READ_REQUEST_BYTES_MAX))
        .add_service(v1.max_decoding_message_size(READ_REQUEST_BYTES_MAX))
        .add_service(v1alpha.max_decoding_message_size(READ_REQUEST_BYTES_MAX))
}

#[derive(Clone)]
struct Readiness {
    health: Health,
    shutdown: Shutdown,
}

impl Readiness {
    /// The empty name means the whole process.
    fn status(&self, service: &str) -> ServingStatus {
        if !service.is_empty() && service != kv_server::SERVICE_NAME {
            ServingStatus::ServiceUnknown
        } else if self.health.ready().is_ok() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }

    /// Waits for another status than `last`; none after a shutdown.
    async fn change(&self, service: &str, last: Option<ServingStatus>) -> Option<ServingStatus> {
        loop {
            let status = self.status(service);
            if Some(status) != last {
                return Some(status);
            }
            if self.shutdown.is_triggered() {
                return None;
            }
            let _ = tokio::time::timeout(Duration::from_millis(TICK_MS), self.shutdown.wait()).await;
        }
    }
}

#[tonic::async_trait]
impl health_server::Health for Readiness {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match self.status(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => {
                Err(Status::not_found(format!("service: use {} or the empty name", kv_server::SERVICE_NAME)))
            }
            status => Ok(Response::new(HealthCheckResponse { status: status.into() })),
        }
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let start: (Self, String, Option<ServingStatus>) = (self.clone(), request.into_inner().service, None);
        let changes = unfold(start, |(readiness, service, last)| async move {
            let status = readiness.change(&service, last).await?;
            Some((Ok(HealthCheckResponse { status: status.into() }), (readiness, service, Some(status))))
        });
        Ok(Response::new(changes.boxed()))
    }
}
