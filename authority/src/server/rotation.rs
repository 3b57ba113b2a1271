//! The operators' calls that replace the system keys.

use cinnabar_authority_api::http::{ExposedKeys, RecordKeyRequest, RotationChange, RotationRequest, RotationStatus};
use cinnabar_authority_api::records::Because;
use cinnabar_authority_api::{MachineId, RecordKey};

use super::Request;
use super::answers::{Answer, Reply};
use super::machines::{machine_id, machine_ids};
use crate::input::fields::{missing, unknown};
use crate::limits::EXPOSED_PAGE_NAMES;
use crate::problem::{Code, Problem};
use crate::records::exposed::{Suspect, exposed};
use crate::rotation::Change;

/// `GET /v1/rotation`
pub(super) async fn status(request: Request) -> Reply<RotationStatus> {
    Answer::ok(&request.api.admin()?.rotations.status())
}

/// `POST /v1/rotation:start`
pub(super) async fn start(request: Request) -> Reply<RotationStatus> {
    let RotationRequest { because, machines, dry_run } = request.json()?;
    let machines = machine_ids(machines.iter().map(String::as_str))?;
    let because = match (because.as_str(), machines.is_empty()) {
        ("routine", true) => Because::Routine,
        ("compromised", true) => Because::Compromised,
        ("machines", false) => Because::Machines(machines.into_iter().collect()),
        ("machines", true) => return Err(missing("machines")),
        ("routine" | "compromised", false) => {
            let detail = "Machines are named only when the rotation is because of them.";
            return Err(Problem::new(Code::ExclusiveFields, detail).at("/machines"));
        }
        _ => {
            let detail = "`because` must be `routine`, `machines` or `compromised`.";
            return Err(Problem::new(Code::InvalidField, detail).at("/because"));
        }
    };
    Answer::ok(&request.api.admin()?.rotations.start(&request.actor(), because, dry_run).await?)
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
    Answer::ok(&request.api.admin()?.rotations.change(&request.actor(), change).await?)
}

/// `POST /v1/rotation:record_key`
pub(super) async fn replace_record_key(request: Request) -> Reply<RotationStatus> {
    let RecordKeyRequest { at_once } = request.json()?;
    request.api.admin()?.signers.replace(&request.actor(), at_once).await?;
    Answer::ok(&request.api.admin()?.rotations.status())
}

/// `GET /v1/exposed_keys`: keys that may be known to the holder of the machines in the query, to a holder of the system
/// secret keys, or to anyone because of whom keys were replaced.
pub(super) async fn exposed_keys(request: Request) -> Reply<ExposedKeys> {
    let (machines, all) = (request.query.get("machines"), request.query.flag("all")?);
    let after = request.query.get("after").map(|text| {
        let wrong = |_| Problem::new(Code::InvalidField, "The parameter `after` is not from an earlier response.");
        RecordKey::parse(text.as_bytes()).map_err(wrong)
    });
    let after = after.transpose()?;
    let inventory = request.api.policies().inventory();
    let record_index = request.api.uploads.publisher.record_index().read();
    let suspect = match (machines, all) {
        (Some(_), true) => {
            let detail = "Name machines, or ask for all keys; not both.";
            return Err(Problem::new(Code::ExclusiveFields, detail));
        }
        (None, true) => Suspect::System,
        (Some(names), false) => Suspect::Machines(machine_ids(names.split(','))?),
        (None, false) => Suspect::Rotations,
    };
    if let Suspect::Machines(machines) = &suspect {
        // A mistyped name must not look like a machine that could open nothing.
        let is_known = |id: &&MachineId| {
            record_index.machines().contains_key(*id)
                || record_index.revoked().contains_key(*id)
                || inventory.machine(id).is_some()
        };
        if let Some(unknown) = machines.iter().find(|id| !is_known(id)) {
            return Err(Problem::new(Code::MachineUnknown, format!("There is no machine {unknown}.")));
        }
    }
    Answer::ok(&exposed(&record_index, &suspect, after.as_ref(), EXPOSED_PAGE_NAMES))
}
