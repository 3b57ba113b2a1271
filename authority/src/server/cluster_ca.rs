//! The operators' calls that replace the cluster's CA.

use std::sync::Arc;

use cinnabar_authority_api::http::{CaEnd, CaRequest, CaView};
use cinnabar_authority_api::records::CaStep;

use super::answers::{Answer, Reply};
use super::{Api, Request};
use crate::problem::{Code, Problem};
use crate::rotation::cluster_ca::ClusterCa;

fn cluster_ca(api: &Api) -> Result<&Arc<ClusterCa>, Problem> {
    api.cluster_ca.get().ok_or_else(|| Problem::new(Code::Unavailable, "The cluster's CA is not served here."))
}

/// `GET /v1/ca`
pub(super) async fn status(request: Request) -> Reply<CaView> {
    Answer::ok(&cluster_ca(&request.api)?.view())
}

/// `POST /v1/ca:start`
pub(super) async fn start(request: Request) -> Reply<CaView> {
    let CaRequest { hurried, stolen } = request.json()?;
    Answer::ok(&cluster_ca(&request.api)?.start(&request.actor(), hurried, stolen).await?)
}

/// `POST /v1/ca:cancel`
pub(super) async fn cancel(request: Request) -> Reply<CaView> {
    Answer::ok(&cluster_ca(&request.api)?.cancel(&request.actor()).await?)
}

/// `POST /v1/ca:finish`
pub(super) async fn finish(request: Request) -> Reply<CaView> {
    let forced = match request.json::<CaEnd>()?.force.as_deref() {
        None => None,
        Some("trust") => Some(CaStep::Trust),
        Some("issue") => Some(CaStep::Issue),
        Some(_) => {
            let detail = "`force` must be the step that is to end, `trust` or `issue`.";
            return Err(Problem::new(Code::InvalidField, detail).at("/force"));
        }
    };
    Answer::ok(&cluster_ca(&request.api)?.finish(&request.actor(), forced).await?)
}
