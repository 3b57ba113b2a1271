//! The operators' calls that replace the cluster's CA.

use cinnabar_authority_api::http::{CaEnd, CaRequest, CaView};
use cinnabar_authority_api::records::CaStep;

use super::Request;
use super::answers::{Answer, Reply};
use crate::problem::{Code, Problem};

/// `GET /v1/ca`
pub(super) async fn status(request: Request) -> Reply<CaView> {
    Answer::ok(&request.api.admin()?.cluster_ca.view())
}

/// `POST /v1/ca:start`
pub(super) async fn start(request: Request) -> Reply<CaView> {
    let CaRequest { hurried, stolen } = request.json()?;
    Answer::ok(&request.api.admin()?.cluster_ca.start(&request.actor(), hurried, stolen).await?)
}

/// `POST /v1/ca:cancel`
pub(super) async fn cancel(request: Request) -> Reply<CaView> {
    Answer::ok(&request.api.admin()?.cluster_ca.cancel(&request.actor()).await?)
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
    Answer::ok(&request.api.admin()?.cluster_ca.finish(&request.actor(), forced).await?)
}
