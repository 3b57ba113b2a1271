//! The operators' calls that replace the system keys.

use std::sync::Arc;

use cinnabar_authority_api::http::{RecordKeyRequest, RotationChange, RotationRequest, RotationStatus};
use cinnabar_authority_api::records::Because;

use super::answers::{Answer, Reply};
use super::machines::{machine_id, machine_ids};
use super::{Api, Request};
use crate::input::fields::{missing, unknown};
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
    let RotationRequest { because, machines, dry_run } = request.json()?;
    let machines = machine_ids(machines.iter().map(String::as_str))?;
    request.query.finish()?;
    let because = match (because.as_str(), machines.is_empty()) {
        ("routine", true) => Because::Routine,
        ("compromised", true) => Because::Compromised,
        ("machines", false) => Because::Machines(machines.into_iter().collect()),
        ("machines", true) => {
            return Err(missing("machines"));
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
    let RotationChange { change, mut machine, mut force } = request.json()?;
    let change = match change.as_str() {
        "pause" => Change::Pause,
        "resume" => Change::Resume,
        "exclude" => Change::Exclude(machine_id(&machine.take().ok_or_else(|| missing("machine"))?, "/machine")?),
        "finish" => Change::Finish { force: force.take().unwrap_or(false) },
        "cancel" => Change::Cancel,
        _ => {
            let detail = "`change` must be `pause`, `resume`, `exclude`, `finish` or `cancel`.";
            return Err(Problem::new(Code::InvalidField, detail).at("/change"));
        }
    };
    if let Some(unused) = machine.map(|_| "machine").or(force.map(|_| "force")) {
        return Err(unknown(unused));
    }
    request.query.finish()?;
    Answer::ok(&rotations(&request.api)?.change(&request.actor(), change).await?)
}

/// `POST /v1/rotation:record_key`
pub(super) async fn replace_record_key(request: Request) -> Reply<RotationStatus> {
    let RecordKeyRequest { at_once } = request.json()?;
    request.query.finish()?;
    let signers = request.api.signers.get();
    let signers = signers.ok_or_else(|| Problem::new(Code::Unavailable, "Rotations are not served here."))?;
    signers.replace(&request.actor(), at_once).await?;
    Answer::ok(&rotations(&request.api)?.status())
}
