//! The operators' calls that replace the system keys.

use std::sync::Arc;

use cinnabar_authority_api::http::RotationStatus;
use cinnabar_authority_api::records::Because;

use super::answers::{Answer, Reply};
use super::machines::{machine_id, machine_ids};
use super::{Api, Request};
use crate::input::fields::Fields;
use crate::problem::{Code, Problem};
use crate::rotation::{Change, Rotations};

fn rotations(api: &Api) -> Result<&Arc<Rotations>, Problem> {
    api.rotations.get().ok_or_else(|| Problem::new(Code::Unavailable, "Rotations are not served here."))
}

/// `GET /v1/rotation`
pub(super) async fn status(request: Request) -> Reply<RotationStatus> {
    request.query.finish()?;
    Answer::ok(&rotations(&request.api)?.status())
}

/// `POST /v1/rotation:start`
pub(super) async fn start(request: Request) -> Reply<RotationStatus> {
    let mut fields = Fields::parse(&request.body)?;
    // An empty request must not replace the system keys.
    let because = fields.required_text("because")?;
    let machines = machine_ids(fields.texts("machines")?.iter().map(String::as_str))?;
    let dry_run = fields.flag("dry_run")?;
    fields.finish()?;
    request.query.finish()?;
    let because = match (because.as_str(), machines.is_empty()) {
        ("routine", true) => Because::Routine,
        ("compromised", true) => Because::Compromised,
        ("machines", false) => Because::Machines(machines.into_iter().collect()),
        ("machines", true) => {
            return Err(Problem::new(Code::MissingField, "`machines` is missing.").at("/machines"));
        }
        ("routine" | "compromised", false) => {
            let detail = "Machines are named only when the rotation is because of them.";
            return Err(Problem::new(Code::ExclusiveFields, detail).at("/machines"));
        }
        _ => {
            let detail = "`because` must be `routine`, `machines` or `compromised`.";
            return Err(Problem::new(Code::InvalidField, detail).at("/because"));
        }
    };
    Answer::ok(&rotations(&request.api)?.start(&request.actor(), because, dry_run).await?)
}

/// `POST /v1/rotation:change`
pub(super) async fn change(request: Request) -> Reply<RotationStatus> {
    let mut fields = Fields::parse(&request.body)?;
    let change = fields.required_text("change")?;
    let change = match change.as_str() {
        "pause" => Change::Pause,
        "resume" => Change::Resume,
        "exclude" => Change::Exclude(machine_id(&fields.required_text("machine")?, "/machine")?),
        "finish" => Change::Finish { force: fields.flag("force")? },
        "cancel" => Change::Cancel,
        _ => {
            let detail = "`change` must be `pause`, `resume`, `exclude`, `finish` or `cancel`.";
            return Err(Problem::new(Code::InvalidField, detail).at("/change"));
        }
    };
    fields.finish()?;
    request.query.finish()?;
    Answer::ok(&rotations(&request.api)?.change(&request.actor(), change).await?)
}

/// `POST /v1/rotation:record_key`
pub(super) async fn replace_record_key(request: Request) -> Reply<RotationStatus> {
    let mut fields = Fields::parse(&request.body)?;
    let at_once = fields.flag("at_once")?;
    fields.finish()?;
    request.query.finish()?;
    let signers = request.api.signers.get();
    let signers = signers.ok_or_else(|| Problem::new(Code::Unavailable, "Rotations are not served here."))?;
    signers.replace(&request.actor(), at_once).await?;
    Answer::ok(&rotations(&request.api)?.status())
}
