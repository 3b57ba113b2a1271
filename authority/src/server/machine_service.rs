//! The machines' calls over gRPC: each decodes a message, calls [`Machines`] and converts the error.
//!
//! Invariant: the identity and the key of the calling machine come from its certificate, never from a message.

use std::sync::Arc;

use cinnabar_authority_api::client::{CODE_METADATA, MESSAGE_BYTES_MAX};
use cinnabar_authority_api::proto;
use cinnabar_authority_api::proto::machine_server::{Machine, MachineServer};
use cinnabar_runtime::pki::REQUEST_BYTES_MAX;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::machines::Machines;
use crate::problem::Problem;
use crate::server::access::machine;

/// Largest accepted message in bytes: a signing request with room, or a full report.
pub const REQUEST_MESSAGE_BYTES_MAX: usize = 16 * 1024;
const _: () = assert!(REQUEST_BYTES_MAX < REQUEST_MESSAGE_BYTES_MAX);

/// The gRPC service for machines.
pub struct MachineService {
    machines: Arc<Machines>,
    authorities: Vec<String>,
}

impl MachineService {
    /// The service with its limits; put [`crate::server::access::guard`] before it. Machines get the addresses
    /// of the `authorities` with each response to a report.
    pub fn server(machines: Arc<Machines>, authorities: Vec<String>) -> MachineServer<Self> {
        MachineServer::new(Self { machines, authorities })
            .max_decoding_message_size(REQUEST_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

/// Converts a rejection to a gRPC status; the stable code is in the metadata.
pub fn status(problem: &Problem) -> Status {
    let code = match problem.status() {
        401 => tonic::Code::Unauthenticated,
        403 => tonic::Code::PermissionDenied,
        404 => tonic::Code::NotFound,
        409 => tonic::Code::FailedPrecondition,
        429 => tonic::Code::ResourceExhausted,
        503 => tonic::Code::Unavailable,
        500 => tonic::Code::Internal,
        _ => tonic::Code::InvalidArgument,
    };
    let message = match problem.advice() {
        Some(hint) => format!("{} {hint}", problem.detail()),
        None => problem.detail().to_owned(),
    };
    let mut status = Status::new(code, message);
    if let Ok(word) = MetadataValue::try_from(problem.code_str()) {
        status.metadata_mut().insert(CODE_METADATA, word);
    }
    status
}

#[tonic::async_trait]
impl Machine for MachineService {
    async fn renew(&self, request: Request<proto::RenewRequest>) -> Result<Response<proto::RenewResponse>, Status> {
        let caller = machine(&request)?;
        let renewed = self.machines.renew(&caller, &request.into_inner().certificate_request).await;
        renewed.map(Response::new).map_err(|problem| status(&problem))
    }

    async fn keys(&self, request: Request<proto::KeysRequest>) -> Result<Response<proto::KeysResponse>, Status> {
        let caller = machine(&request)?;
        let keys = self.machines.keys(&caller).await.map_err(|problem| status(&problem))?;
        let keys = keys
            .iter()
            .map(|key| proto::MachineKey { generation: key.generation.get(), key: key.key.expose().to_vec() });
        Ok(Response::new(proto::KeysResponse { keys: keys.collect() }))
    }

    async fn report(&self, request: Request<proto::ReportRequest>) -> Result<Response<proto::ReportResponse>, Status> {
        let caller = machine(&request)?;
        let report = request.into_inner().try_into();
        let report =
            report.map_err(|error: cinnabar_runtime::codec::CodecError| Status::invalid_argument(error.to_string()))?;
        self.machines.report(&caller, report).await.map_err(|problem| status(&problem))?;
        Ok(Response::new(proto::ReportResponse { authorities: self.authorities.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Code;

    #[test]
    fn every_rejection_keeps_its_code() {
        for code in Code::ALL {
            let outcome = status(&Problem::new(*code, "No."));
            assert_eq!(outcome.metadata().get(CODE_METADATA).unwrap(), code.as_str());
            assert_ne!(outcome.code(), tonic::Code::Ok);
        }
        let sealed = status(&Problem::new(Code::Sealed, "Sealed.").hint("Unseal."));
        assert_eq!((sealed.code(), sealed.message()), (tonic::Code::Unavailable, "Sealed. Unseal."));
    }
}
